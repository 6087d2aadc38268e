//! The table entries for filters of clients, and for ranges of ports. `gateway.rs` adds them to the plan.
//!
//! A *filter* allows or denies the clients from one prefix for a *service*: a protocol, or an anycast group (a
//! load-balanced address and port). The longest matching prefix decides.
//!
//! A group with a range of ports has all its entries at the first port. The table `group_ports` maps the range to that
//! port, by prefixes of the port number.

use std::net::Ipv4Addr;

use dmux_tables::internal::{
    GroupFilterAction, GroupFilterKey, GroupPortsAction, GroupPortsKey, Ipv6GroupFilterAction, Ipv6GroupFilterKey,
    Ipv6ProtocolFilterAction, Ipv6ProtocolFilterKey, Prefix, ProtocolFilterAction, ProtocolFilterKey,
};
use dmux_wire::Ipv4Prefix;
use dmux_wire::internal::{AnyPrefix, twin};

use super::Entry;
use super::entries::lpm;
use super::ipv6::{self, StandInOverlap};
use crate::model::filters::Service;
use crate::model::{GroupAddress, Model};

/// The entry of one filter. Its table depends on the kind of service and on the IP version of the clients.
#[doc(hidden)]
pub fn filter_entry(service: Service, clients: AnyPrefix, is_allowed: bool) -> Entry {
    // Takes a table's key and its type of actions. All four types have the same two variants.
    macro_rules! entry {
        ($key:expr, $action:ident) => {
            ($key, if is_allowed { $action::AllowClient } else { $action::DenyClient }).into()
        };
    }

    match (service, clients) {
        (Service::Protocol(protocol), AnyPrefix::V4(clients)) => {
            entry!(ProtocolFilterKey { protocol, client: lpm(clients) }, ProtocolFilterAction)
        }
        (Service::Protocol(protocol), AnyPrefix::V6(clients)) => {
            entry!(Ipv6ProtocolFilterKey { protocol, client: ipv6::lpm(clients) }, Ipv6ProtocolFilterAction)
        }
        (Service::Group(GroupAddress { address, transport }), _) => {
            let dst = *address.ip();
            let protocol = transport.number();
            let dst_port = address.port();
            match clients {
                AnyPrefix::V4(clients) => {
                    entry!(GroupFilterKey { dst, protocol, dst_port, client: lpm(clients) }, GroupFilterAction)
                }
                AnyPrefix::V6(clients) => entry!(
                    Ipv6GroupFilterKey { dst, protocol, dst_port, client: ipv6::lpm(clients) },
                    Ipv6GroupFilterAction
                ),
            }
        }
    }
}

/// The entries of all filters and ranges of ports.
pub(super) fn entries(model: &Model, has_ipv6: bool) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (&(service, clients), &is_allowed) in model.filters() {
        if has_ipv6 || clients.address().is_ipv4() {
            entries.extend(entries_of_filter(model, service, clients, is_allowed));
        }
    }

    for (&GroupAddress { address, transport }, &last_port) in model.last_ports() {
        let first_port = address.port();
        for (port, length) in port_prefixes(first_port, last_port) {
            let Some(dst_port) = Prefix::new(port, length) else { continue };
            let key = GroupPortsKey { dst: *address.ip(), protocol: transport.number(), dst_port };
            entries.push((key, GroupPortsAction::ToFirstPort { first: first_port }).into());
        }
    }
    entries
}

/// The entries of one filter.
///
/// The switch gives each IPv6 client a *stand-in*, an IPv4 address from a reserved range, and also looks that up in the
/// IPv4 filters. Only 0.0.0.0/0 is meant for those clients. So if another IPv4 prefix contains the range, a more
/// specific entry gives the range the verdict of 0.0.0.0/0.
fn entries_of_filter(model: &Model, service: Service, clients: AnyPrefix, is_allowed: bool) -> Vec<Entry> {
    let entry_as_given = filter_entry(service, clients, is_allowed);
    let AnyPrefix::V4(prefix) = clients else { return vec![entry_as_given] };
    match StandInOverlap::of(prefix) {
        StandInOverlap::None => vec![entry_as_given],
        // No IPv4 client has such an address.
        StandInOverlap::Inside => Vec::new(),
        StandInOverlap::Around => {
            let everybody = AnyPrefix::V4(Ipv4Prefix::containing(Ipv4Addr::UNSPECIFIED, 0));
            // A client without a matching filter is allowed.
            let is_everybody_allowed = model.filters().get(&(service, everybody)).copied().unwrap_or(true);
            vec![entry_as_given, filter_entry(service, AnyPrefix::V4(twin::STAND_INS), is_everybody_allowed)]
        }
    }
}

/// The fewest prefixes that cover a range, with their lengths.
fn port_prefixes(first: u16, last: u16) -> impl Iterator<Item = (u16, u8)> {
    let mut next = u32::from(first);
    std::iter::from_fn(move || {
        // The prefix has to be aligned, and must end within the range.
        let remaining = u32::from(last) + 1 - next;
        let free_bits = remaining.checked_ilog2()?.min(next.trailing_zeros());
        let prefix = (next as u16, (u16::BITS - free_bits) as u8);
        next += 1 << free_bits;
        Some(prefix)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn prefixes_cover_a_range_exactly() {
        for (first, last) in [(1, 65534), (1, 65535), (5000, 5001), (4096, 8191), (60000, 61000)] {
            let prefixes = || super::port_prefixes(first, last);
            assert!(
                prefixes()
                    .flat_map(|(port, length)| port..=port | u16::MAX.unbounded_shr(length.into()))
                    .eq(first..=last)
            );
            assert!(prefixes().count() <= 30);
        }
    }
}
