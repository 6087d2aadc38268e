//! Scopes of anycast groups, and the operator's commands that add and remove them.
//!
//! An anycast group is a load-balanced address and port, and its *members* are the backend servers. A *scope* makes an
//! exception for the clients from one prefix: they still send to the group's address, but the members of another group
//! (`to`) serve them.
//!
//! The IPv4 scopes are stored by group; the IPv6 scopes are in the state of `ipv6.rs`. Each family has its own limit.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dmux_wire::internal::Ipv6Prefix;

use super::ipv6::Ipv6View;
use super::{Change, GroupAddress, Ipv4Prefix, Model, Refusal, Reply};

/// Maximum scopes of all groups. Each has an entry in every switch that serves the group.
pub const MAX_SCOPES: usize = 4096;

/// The scopes of a group: for each client prefix, the group whose members serve it. The longest matching prefix
/// applies.
pub type Scopes = BTreeMap<Ipv4Prefix, GroupAddress>;

impl Model {
    /// The scopes of a group.
    pub fn scopes(&self, group: GroupAddress) -> &Scopes {
        const NONE: &Scopes = &Scopes::new();
        self.state.scopes.get(&group).unwrap_or(NONE)
    }

    /// The groups with scopes.
    pub fn scoped_groups(&self) -> impl Iterator<Item = (GroupAddress, &Scopes)> {
        self.state.scopes.iter().map(|(group, scopes)| (*group, scopes))
    }

    /// The group whose members get a client's new flows, if it has any members.
    pub fn scope_of(&self, group: GroupAddress, client: Ipv4Addr) -> Option<GroupAddress> {
        let scopes = self.scopes(group).iter().filter(|(clients, _)| clients.contains(client));
        scopes.max_by_key(|(clients, _)| clients.length()).map(|(_, to)| *to)
    }

    fn check_scope(&self, group: GroupAddress, to: GroupAddress) -> Result<(), Refusal> {
        if self.group(group).is_none() || self.group(to).is_none() {
            return Err(Refusal::NoSuchGroup);
        }
        if group == to || group.transport != to.transport {
            return Err(Refusal::BadGroup(format!(
                "its clients cannot go to {to}: give another group of its protocol"
            )));
        }
        Ok(())
    }

    /// Sends some IPv6 clients of a group to the members of `to`. `None` removes the scope.
    pub(super) fn set_ipv6_scope(
        &mut self,
        group: GroupAddress,
        clients: Ipv6Prefix,
        to: Option<GroupAddress>,
    ) -> Result<Reply, Refusal> {
        if let Some(to) = to {
            self.check_scope(group, to)?;
            let scopes = &mut self.state.ipv6.scopes;
            if scopes.len() >= MAX_SCOPES && !scopes.contains_key(&(group, clients)) {
                return Err(too_many_scopes());
            }
            scopes.insert((group, clients), to);
        } else {
            self.state.ipv6.scopes.remove(&(group, clients));
        }
        self.record_change(Change::Group(group));
        Ok(Reply::Done)
    }

    /// Sends some IPv4 clients of a group to the members of `to`.
    pub(super) fn put_scope(
        &mut self,
        group: GroupAddress,
        clients: Ipv4Prefix,
        to: GroupAddress,
    ) -> Result<Reply, Refusal> {
        self.check_scope(group, to)?;
        let count: usize = self.state.scopes.values().map(BTreeMap::len).sum();
        let scopes = self.state.scopes.entry(group).or_default();
        if count >= MAX_SCOPES && !scopes.contains_key(&clients) {
            return Err(too_many_scopes());
        }

        if scopes.insert(clients, to) != Some(to) {
            self.record_change(Change::Group(group));
        }
        Ok(Reply::Done)
    }

    /// Removes an IPv4 scope, if it exists.
    pub(super) fn remove_scope(&mut self, group: GroupAddress, clients: Ipv4Prefix) -> Result<Reply, Refusal> {
        self.retain_scopes(|visited, prefix, _| visited != group || *prefix != clients);
        Ok(Reply::Done)
    }

    /// Removes the scopes of a removed group, and those that refer to it.
    pub(super) fn forget_scopes(&mut self, gone: GroupAddress) {
        self.retain_scopes(|group, _, to| group != gone && *to != gone);
    }

    /// Keeps the IPv4 scopes for which `stays` holds. It gets the group, the clients, and the group that serves them.
    fn retain_scopes(&mut self, stays: impl Fn(GroupAddress, &Ipv4Prefix, &GroupAddress) -> bool) {
        let mut changed = Vec::new();
        self.state.scopes.retain(|group, scopes| {
            let before = scopes.len();
            scopes.retain(|clients, to| stays(*group, clients, to));
            if scopes.len() < before {
                changed.push(*group);
            }
            !scopes.is_empty()
        });

        for group in changed {
            self.record_change(Change::Group(group));
        }
    }

    /// Whether scopes of other groups refer to this one.
    pub fn is_scope(&self, group: GroupAddress) -> bool {
        Ipv6View(self).all_scopes().any(|(_, _, to)| to == group)
    }
}

fn too_many_scopes() -> Refusal {
    Refusal::BadGroup(format!("there are {MAX_SCOPES} scopes already; remove one first"))
}
