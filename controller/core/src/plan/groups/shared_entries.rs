//! The entries that several groups may share: those of flow addresses and of members.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{
    AnycastAddressAction, AnycastAddressKey, ForwardingMethod, Ipv6PeerAction, Ipv6PeerKey, MemberAction, MemberKey,
};

use super::choice::FlowTarget;
use crate::groups::Shares;
use crate::plan::{Entry, Key, Planner};

impl Planner {
    /// Adds a reference to an entry that several groups may share.
    pub(super) fn acquire_entry(&mut self, entry: Entry) {
        *self.groups.uses.entry(entry.key()).or_default() += 1;
        self.put(entry);
    }

    pub(super) fn release_entry(&mut self, key: &Key) {
        let Some(uses) = self.groups.uses.get_mut(key) else { return };
        *uses -= 1;
        if *uses == 0 {
            self.groups.uses.remove(key);
            self.remove(key);
        }
    }
}

/// The entries of the addresses that members see as flow sources.
pub(super) fn flow_entries((first, last): (Ipv4Addr, u8)) -> impl Iterator<Item = Entry> {
    (0..=last).map(move |number| {
        let dst = Ipv4Addr::from_bits(first.to_bits() + u32::from(number));
        let action = match last {
            0 => AnycastAddressAction::FlowAddress,
            _ => AnycastAddressAction::NumberedFlowAddress { number },
        };
        (AnycastAddressKey { dst }, action).into()
    })
}

pub(super) fn member_key(group: u16, end: SocketAddrV4) -> MemberKey {
    MemberKey { dst: *end.ip(), dst_port: end.port(), group }
}

/// The entry that keeps existing flows at their member.
pub(super) fn member_entry(group: u16, end: SocketAddrV4, how: FlowTarget) -> Entry {
    let action = match how.way {
        ForwardingMethod::Translated => MemberAction::KnownMember,
        ForwardingMethod::Proxy => MemberAction::KnownProxy,
        ForwardingMethod::Direct => MemberAction::KnownDirect,
    };
    (member_key(group, end), action).into()
}

/// The entries that accept the answers of direct members to IPv6 clients.
pub(super) fn ipv6_returners(shares: &Shares, dst: Ipv4Addr) -> Vec<Entry> {
    let direct = shares.iter().filter(|(_, share)| share.direct);
    direct
        .map(|(member, _)| (Ipv6PeerKey { src: *member.ip(), dst }, Ipv6PeerAction::FromDirectMember).into())
        .collect()
}
