//! An operator's settings for the backend servers (*members*) of anycast groups: draining, and the weight.
//!
//! Members are not replicated, but these settings are. So they hold at each gateway where the server joins, and survive
//! restarts of the server and of controllers.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use serde::{Deserialize, Serialize};

use super::{Change, GroupAddress, Model, Refusal, Reply};

/// Maximum members with settings, in all groups together.
pub const MAX_MEMBER_SETTINGS: usize = 16_384;

/// An operator's settings of a group's member. The default has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberSettings {
    /// The member keeps its flows, and gets new ones only while the group has no other members.
    pub draining: bool,
    /// Replaces the weight with which the server joins. At least 1.
    pub weight: Option<u16>,
}

impl Model {
    /// The settings of a group's members, without those that have none.
    pub fn member_settings(&self, group: GroupAddress) -> &BTreeMap<SocketAddrV4, MemberSettings> {
        const NONE: &BTreeMap<SocketAddrV4, MemberSettings> = &BTreeMap::new();
        self.state.members.get(&group).unwrap_or(NONE)
    }

    /// The groups whose members have settings.
    pub fn groups_with_member_settings(
        &self,
    ) -> impl Iterator<Item = (GroupAddress, &BTreeMap<SocketAddrV4, MemberSettings>)> {
        self.state.members.iter().map(|(group, members)| (*group, members))
    }

    /// Starts or ends the draining of a member.
    pub(super) fn drain_member(
        &mut self,
        group: GroupAddress,
        member: SocketAddrV4,
        draining: bool,
    ) -> Result<Reply, Refusal> {
        self.change_member(group, member, |settings| settings.draining = draining)
    }

    /// Sets a member's weight. `None` or 0 restores the server's own weight.
    pub(super) fn set_member_weight(
        &mut self,
        group: GroupAddress,
        member: SocketAddrV4,
        weight: Option<u16>,
    ) -> Result<Reply, Refusal> {
        self.change_member(group, member, |settings| settings.weight = weight.filter(|weight| *weight > 0))
    }

    fn change_member(
        &mut self,
        group: GroupAddress,
        member: SocketAddrV4,
        change: impl FnOnce(&mut MemberSettings),
    ) -> Result<Reply, Refusal> {
        if self.group(group).is_none() {
            return Err(Refusal::NoSuchGroup);
        }

        let before = self.member_settings(group).get(&member).copied();
        let mut settings = before.unwrap_or_default();
        change(&mut settings);
        if settings == before.unwrap_or_default() {
            return Ok(Reply::Done);
        }

        let count: usize = self.state.members.values().map(BTreeMap::len).sum();
        if before.is_none() && count >= MAX_MEMBER_SETTINGS {
            return Err(Refusal::BadGroup(format!(
                "{MAX_MEMBER_SETTINGS} members are drained or have a weight from an operator already; undo one first"
            )));
        }

        // Default settings and groups without settings are not stored.
        let members = self.state.members.entry(group).or_default();
        if settings == MemberSettings::default() {
            members.remove(&member);
        } else {
            members.insert(member, settings);
        }
        if members.is_empty() {
            self.state.members.remove(&group);
        }
        self.record_change(Change::Group(group));
        Ok(Reply::Done)
    }
}
