//! Netlink requests for the IPv6 addresses and routes of an interface (rtnetlink(7)).

use std::net::Ipv6Addr;

use dmux_kernel::netlink::{self, Netlink};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::autoconf::{CLIENT_PREFIX, Route};

/// An address with the length of its prefix.
pub(super) type Address = (Ipv6Addr, u8);

/// Whether an interface has an address.
pub(super) fn has_address(socket: &Netlink, address: Address, index: u32) -> bool {
    socket.get(&RouteNetlinkMessage::GetAddress(address_message(address, index))).is_ok()
}

/// Adds an address, or renews its lifetimes.
pub(super) fn set_address(
    address: Address,
    valid_s: u32,
    preferred_s: u32,
    flags: AddressFlags,
    index: u32,
) -> Vec<u8> {
    let mut lifetimes = CacheInfo::default();
    lifetimes.ifa_valid = valid_s;
    lifetimes.ifa_preferred = preferred_s;
    let mut message = address_message(address, index);
    message.attributes.extend([AddressAttribute::CacheInfo(lifetimes), AddressAttribute::Flags(flags)]);
    netlink::encode(&RouteNetlinkMessage::NewAddress(message), NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE)
}

pub(super) fn remove_address(address: Address, index: u32) -> Vec<u8> {
    netlink::encode(&RouteNetlinkMessage::DelAddress(address_message(address, index)), NLM_F_ACK)
}

/// `origin` is the route's `proto` in `ip route`.
pub(super) fn add_route(route: &Route, origin: RouteProtocol, index: u32) -> Vec<u8> {
    // Without NLM_F_REPLACE and NLM_F_EXCL: other interfaces keep routes to the same destination.
    netlink::encode(&RouteNetlinkMessage::NewRoute(route_message(route, origin, index)), NLM_F_ACK | NLM_F_CREATE)
}

pub(super) fn remove_route(route: &Route, origin: RouteProtocol, index: u32) -> Vec<u8> {
    netlink::encode(&RouteNetlinkMessage::DelRoute(route_message(route, origin, index)), NLM_F_ACK)
}

fn address_message((address, length): Address, index: u32) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet6;
    message.header.prefix_len = length;
    message.header.index = index;
    message.attributes = vec![AddressAttribute::Address(address.into())];
    message
}

fn route_message(route: &Route, origin: RouteProtocol, index: u32) -> RouteMessage {
    let (destination, length) = route.destination;
    let mut message = RouteMessage::default();
    message.header = RouteHeader {
        address_family: AddressFamily::Inet6,
        destination_prefix_length: length,
        table: RouteHeader::RT_TABLE_MAIN,
        protocol: origin,
        kind: RouteType::Unicast,
        ..RouteHeader::default()
    };
    message.attributes = vec![
        RouteAttribute::Destination(destination.into()),
        RouteAttribute::Oif(index),
        RouteAttribute::Priority(route.metric),
    ];
    if let Some(source) = route.source {
        message.header.source_prefix_length = CLIENT_PREFIX;
        message.attributes.push(RouteAttribute::Source(source.into()));
    }
    message
}
