//! The table entries that several anycast groups may need at once.
//!
//! | entry | purpose |
//! | --- | --- |
//! | of a *flow address*, to which the sources of flows are translated | The switch recognises the answers by it |
//! | of a *member*, a backend server, or of another gateway | Existing flows stay there only while it has this entry |
//! | of a *direct* member, which uses direct server return | Accepts its answers to IPv6 clients |
//!
//! Such an entry is counted by reference: each group *acquires* it, and it leaves the plan when the last group
//! *releases* it. `one_group.rs` and `joins.rs` do both.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{
    AnycastAddressAction, AnycastAddressKey, ForwardingMethod, Ipv6PeerAction, Ipv6PeerKey, MemberAction, MemberKey,
};

use crate::groups::Shares;
use crate::plan::{Entry, Key, Planner};

/// The range of addresses that members see as the sources of their flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FlowAddresses {
    pub first: Ipv4Addr,
    /// The number of addresses, minus one.
    pub last_index: u8,
}

impl FlowAddresses {
    /// The entries by which the switch recognises the members' answers to these addresses.
    pub(super) fn entries(self) -> impl Iterator<Item = Entry> {
        (0..=self.last_index).map(move |index| self.entry(index))
    }

    fn entry(self, index: u8) -> Entry {
        let dst = Ipv4Addr::from_bits(self.first.to_bits() + u32::from(index));
        let action = if self.last_index == 0 {
            AnycastAddressAction::FlowAddress
        } else {
            AnycastAddressAction::NumberedFlowAddress { number: index }
        };
        (AnycastAddressKey { dst }, action).into()
    }
}

impl Planner {
    /// Adds a reference to an entry that several groups may share.
    pub(super) fn acquire_entry(&mut self, entry: Entry) {
        *self.groups.reference_counts.entry(entry.key()).or_default() += 1;
        self.put(entry);
    }

    /// Drops a reference to an entry, and removes the entry with its last reference.
    pub(super) fn release_entry(&mut self, key: &Key) {
        let Some(uses) = self.groups.reference_counts.get_mut(key) else { return };
        *uses -= 1;
        if *uses == 0 {
            self.groups.reference_counts.remove(key);
            self.remove(key);
        }
    }
}

/// The key of a [`member_entry`].
pub(super) fn member_key(group_number: u16, address: SocketAddrV4) -> MemberKey {
    MemberKey { dst: *address.ip(), dst_port: address.port(), group: group_number }
}

/// The entry that keeps existing flows at their member, or at another gateway.
pub(super) fn member_entry(group_number: u16, address: SocketAddrV4, method: ForwardingMethod) -> Entry {
    let action = match method {
        ForwardingMethod::Translated => MemberAction::KnownMember,
        ForwardingMethod::Proxy => MemberAction::KnownProxy,
        ForwardingMethod::Direct => MemberAction::KnownDirect,
    };
    (member_key(group_number, address), action).into()
}

/// The entries that accept the answers of direct members to IPv6 clients. Such a member tunnels them to `gateway`.
pub(super) fn ipv6_answer_entries(shares: &Shares, gateway: Ipv4Addr) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (member, share) in shares {
        if share.direct {
            let key = Ipv6PeerKey { src: *member.ip(), dst: gateway };
            entries.push((key, Ipv6PeerAction::FromDirectMember).into());
        }
    }
    entries
}
