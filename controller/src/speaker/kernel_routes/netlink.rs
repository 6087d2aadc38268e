//! Requests to the kernel's routing table (rtnetlink(7)).

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::Ipv4Addr;

use dmux_kernel::netlink::{self, Netlink};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteMessageBuffer, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::RouteTable;
use crate::model::Ipv4Prefix;

/// Identifies our routes (`proto 211` in `ip route`). Free in /etc/iproute2/rt_protos.
const PROTOCOL: u8 = 211;

/// A route of this module in the main table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub(super) prefix: Ipv4Prefix,
    /// `None` only for routes that others added with our protocol number.
    pub(super) gateway: Option<Ipv4Addr>,
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.prefix)?;
        self.gateway.map_or(Ok(()), |gateway| write!(f, " via {gateway}"))
    }
}

/// The kernel's main routing table.
pub(super) struct MainTable(Netlink);

impl MainTable {
    pub(super) fn open() -> io::Result<Self> {
        Netlink::open(libc::NETLINK_ROUTE).map(Self)
    }

    /// Sends a request, and returns whether the kernel's answer is success instead of `expected`.
    fn change(&self, message: &RouteNetlinkMessage, flags: u16, expected: i32) -> io::Result<bool> {
        match self.0.request(&netlink::encode(message, NLM_F_ACK | flags)) {
            Ok(()) => Ok(true),
            Err(error) if error.raw_os_error() == Some(expected) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl RouteTable for MainTable {
    fn routes(&mut self) -> io::Result<BTreeSet<Route>> {
        let mut query = RouteMessage::default();
        query.header.address_family = AddressFamily::Inet;
        let mut routes = BTreeSet::new();
        self.0.dump(&RouteNetlinkMessage::GetRoute(query), |payload| routes.extend(parse_route(payload)))?;
        Ok(routes)
    }

    fn add(&mut self, route: &Route) -> io::Result<bool> {
        let message = route_message(route, RouteScope::Universe, RouteType::Unicast);
        // Without NLM_F_EXCL and NLM_F_REPLACE: routes of others to the same prefix stay.
        self.change(&RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE, libc::EEXIST)
    }

    fn remove(&mut self, route: &Route) -> io::Result<bool> {
        // This scope and type match any.
        let message = route_message(route, RouteScope::NoWhere, RouteType::Unspec);
        self.change(&RouteNetlinkMessage::DelRoute(message), 0, libc::ESRCH)
    }
}

fn route_message(route: &Route, scope: RouteScope, kind: RouteType) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header = RouteHeader {
        address_family: AddressFamily::Inet,
        destination_prefix_length: route.prefix.length(),
        table: RouteHeader::RT_TABLE_MAIN,
        protocol: RouteProtocol::from(PROTOCOL),
        scope,
        kind,
        ..RouteHeader::default()
    };
    message.attributes.push(RouteAttribute::Destination(route.prefix.address().into()));
    message.attributes.extend(route.gateway.map(|gateway| RouteAttribute::Gateway(gateway.into())));
    message
}

/// A route of ours. `None` for all others, whose attributes are not read: the table may have a million of them.
fn parse_route(payload: &[u8]) -> Option<Route> {
    let message = RouteMessageBuffer::new_checked(payload).ok()?;
    let is_ours = message.protocol() == PROTOCOL
        && message.table() == RouteHeader::RT_TABLE_MAIN
        && AddressFamily::from(message.address_family()) == AddressFamily::Inet;
    if !is_ours {
        return None;
    }
    // Other attributes stay unparsed, so that one which the library misreads cannot hide the route.
    let address = |kind| {
        let attribute = message.attributes().flatten().find(|attribute| attribute.kind() == kind)?;
        attribute.value().first_chunk::<4>().copied().map(Ipv4Addr::from)
    };
    let destination = address(libc::RTA_DST).unwrap_or(Ipv4Addr::UNSPECIFIED);
    let prefix = Ipv4Prefix::new(destination, message.destination_prefix_length()).ok()?;
    Some(Route { prefix, gateway: address(libc::RTA_GATEWAY) })
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::DefaultNla;

    use super::*;

    const HEADER: usize = size_of::<libc::nlmsghdr>();

    fn route() -> Route {
        let prefix = Ipv4Prefix::new(Ipv4Addr::new(198, 51, 100, 0), 24).unwrap();
        Route { prefix, gateway: Some(Ipv4Addr::new(10, 0, 1, 1)) }
    }

    fn request(more: &[RouteAttribute]) -> Vec<u8> {
        let mut message = route_message(&route(), RouteScope::Universe, RouteType::Unicast);
        message.attributes.splice(..0, more.iter().cloned());
        netlink::encode(&RouteNetlinkMessage::NewRoute(message), 0)
    }

    #[test]
    fn requests_are_parsed_like_the_kernels_routes() {
        let bytes = request(&[]);
        let twice = [&bytes[..], &bytes[..]].concat();
        let parsed: Vec<_> = netlink::messages(&twice).map(|message| parse_route(message.payload())).collect();
        assert_eq!(parsed, [Some(route()), Some(route())]);
    }

    #[test]
    fn routes_of_others_are_left_alone() {
        let bytes = request(&[]);
        // Address family, table and protocol
        for at in [0, 4, 5] {
            let mut bytes = bytes.clone();
            bytes[HEADER + at] = 10;
            assert_eq!(parse_route(&bytes[HEADER..]), None);
        }
    }

    #[test]
    fn unknown_and_malformed_attributes_do_not_hide_a_route() {
        let odd = [libc::RTA_METRICS, libc::RTA_CACHEINFO, libc::RTA_MULTIPATH, 999];
        let bytes = request(&odd.map(|kind| RouteAttribute::Other(DefaultNla::new(kind, vec![0xff; 3]))));
        assert_eq!(parse_route(&bytes[HEADER..]), Some(route()));
    }

    #[test]
    fn truncated_messages_cause_no_panic() {
        let bytes = request(&[]);
        for length in 0..bytes.len() {
            assert_eq!(netlink::messages(&bytes[..length]).count(), 0);
            let _ = parse_route(&bytes[HEADER..length.max(HEADER)]);
        }
        // A length of zero would otherwise repeat for ever.
        assert_eq!(netlink::messages(&[0; 64]).count(), 0);
    }
}
