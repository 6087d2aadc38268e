//! The gateways that get the segments of unknown TCP connections (p4src/arch/v1model/second_chance.p4).
//!
//! After a change of anycast routes, a gateway may receive a segment of a connection whose state another gateway has.
//! It tunnels the segment to the other gateways in turn, and each one that does not know the connection returns it.
//! `one_group.rs` plans that order for each anycast group, as a linked list whose key `after` is the gateway tried
//! last:
//!
//! ```text
//! after 0.0.0.0 ──▶ try A      after A ──▶ try B      after B: no entry
//! ```
//!
//! The switch keeps a flow at a gateway only while the table `member` has that gateway with the flow's number. Ordinary
//! flows have the group's *tunnel number*. Flows that only try a gateway have its *search number*, so that they can be
//! moved on without the others.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{ForwardingMethod, SecondChanceAction, SecondChanceKey};

use super::choice::OtherGateway;
use super::shared_entries::member_entry;
use crate::groups::{search_number, tunnel_number};
use crate::model::{GroupAddress, Transport};
use crate::plan::Entry;

/// Maximum gateways that a segment visits: the closest ones. It is half of `LAST_MARK` in the P4 program.
const MAX_TRIES: usize = 8;

/// The entries of a group whose flows may be at `others`. There are none if only one gateway can have its flows.
/// `group_number` tells the groups apart in the table `member`.
pub(super) fn entries(
    group: GroupAddress,
    group_number: u16,
    mut others: Vec<OtherGateway>,
    has_members_here: bool,
) -> Vec<Entry> {
    let is_at_one_gateway = others.len() + usize::from(has_members_here) < 2;
    if group.transport != Transport::Tcp || is_at_one_gateway {
        return Vec::new();
    }

    others.sort_unstable_by_key(|other| (other.distance, other.address));
    others.truncate(MAX_TRIES);
    // These are tried in the order of their addresses. An order by distance or state would change during a drain, and
    // a segment on its way would skip a gateway. Suspects, which answer no probes, come last: they return no segment.
    others.sort_unstable_by_key(|other| (other.is_suspect(), other.address));

    let mut entries = Vec::new();
    let mut after = Ipv4Addr::UNSPECIFIED;
    for other in others {
        // A gateway that answers no probes gets no entry for the search number, so the flows that were trying it search
        // again. They reach it last, and then wait for its return as ordinary flows do.
        let number = if other.is_suspect() { tunnel_number(group) } else { search_number(group) };
        if !other.is_suspect() {
            let address = SocketAddrV4::new(other.address, number);
            entries.push(member_entry(group_number, address, ForwardingMethod::Proxy));
        }

        let key = SecondChanceKey { dst: *group.address.ip(), dst_port: group.address.port(), after };
        entries.push((key, SecondChanceAction::TryGateway { dst: other.address, number }).into());
        after = other.address;
    }
    entries
}
