//! The gateways that get the segments of unknown TCP connections (p4src/arch/v1model/second_chance.p4).
//!
//! After a change of routes, a gateway may receive a segment of a connection that another gateway has. It tunnels the
//! segment to the other gateways in turn, and each one that does not know the connection returns it. The entries form a
//! linked list: the key `after` is the gateway that was tried last, or 0.0.0.0 at the start.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{ForwardingMethod, SecondChanceAction, SecondChanceKey};

use super::choice::OtherGateway;
use super::shared_entries::member_entry;
use crate::groups::{search_number, tunnel_number};
use crate::model::{GroupAddress, Transport};
use crate::plan::Entry;

/// Maximum gateways that a segment visits: the closest ones. Half of the program's `LAST_MARK`.
const MAX_TRIES: usize = 8;

/// The entries of a group whose flows may be at `others`.
pub(super) fn entries(
    group: GroupAddress,
    group_number: u16,
    mut others: Vec<OtherGateway>,
    has_members_here: bool,
) -> Vec<Entry> {
    let has_one_place = others.len() + usize::from(has_members_here) < 2;
    if group.transport != Transport::Tcp || has_one_place {
        return Vec::new();
    }

    others.sort_unstable_by_key(|other| (other.distance, other.address));
    others.truncate(MAX_TRIES);
    // An order by distance or state would change during a drain, and a segment on its way would skip a gateway.
    // Those that do not answer come last, because they return no segment.
    others.sort_unstable_by_key(|other| (other.is_suspect(), other.address));

    let mut entries = Vec::new();
    let mut after = Ipv4Addr::UNSPECIFIED;
    for other in others {
        // When a gateway stops answering, the entry of its search number goes. The flows that were trying it then search again,
        // and wait for it only after all other gateways have returned their segment.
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
