//! Routes of the kernel, as `ip route` adds, removes, lists and looks them up (rtnetlink(7)).

use std::io;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteScope, RouteType};

use crate::netlink::{self, IfExists, Netlink};
use crate::prefix::{Family, Prefix};

/// Length of `struct rtmsg`, which the attributes follow.
const HEADER_LEN: usize = 12;

/// The table of ordinary routes, and the one with the machine's own addresses, which the kernel searches first.
pub const MAIN_TABLE: u32 = libc::RT_TABLE_MAIN as u32;
pub const LOCAL_TABLE: u32 = libc::RT_TABLE_LOCAL as u32;

/// Of linux/in_route.h.
const RTCF_REDIRECTED: RouteFlags = RouteFlags::from_bits_retain(0x0004_0000);

/// Who has added a route or a rule: `proto` in the output of `ip`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Protocol(pub u8);

impl Protocol {
    /// In a removal, it matches all protocols.
    pub const UNSPECIFIED: Self = Self(libc::RTPROT_UNSPEC);
    pub const KERNEL: Self = Self(libc::RTPROT_KERNEL);
    /// The default of `ip route add`.
    pub const BOOT: Self = Self(libc::RTPROT_BOOT);
    pub const STATIC: Self = Self(libc::RTPROT_STATIC);
    /// `RTPROT_RA`, which `libc` lacks.
    pub const ROUTER_ADVERTISEMENT: Self = Self(9);
}

/// A unicast route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub destination: Prefix,
    /// Only for packets from this prefix. IPv6 only.
    pub source: Option<Prefix>,
    /// Index of the outgoing interface.
    pub interface: Option<u32>,
    pub gateway: Option<IpAddr>,
    /// The source address of this machine's own packets: `src`.
    pub preferred_source: Option<IpAddr>,
    pub metric: Option<u32>,
    pub table: u32,
    pub protocol: Protocol,
    /// Whether the destinations are on the link itself: `scope link`.
    pub has_link_scope: bool,
}

impl Route {
    /// A route of the main table that has no interface and no gateway yet.
    pub fn new(destination: Prefix, protocol: Protocol) -> Self {
        Self {
            destination,
            source: None,
            interface: None,
            gateway: None,
            preferred_source: None,
            metric: None,
            table: MAIN_TABLE,
            protocol,
            has_link_scope: false,
        }
    }

    /// A route of the main table to destinations on the link of an interface.
    pub fn on_link(destination: Prefix, interface: u32, protocol: Protocol) -> Self {
        Self { interface: Some(interface), has_link_scope: true, ..Self::new(destination, protocol) }
    }

    /// The routes of one protocol in all tables; of both families with `None`. Other types than unicast, such as
    /// blackholes, are listed without their type.
    pub fn list(socket: &Netlink, family: Option<Family>, protocol: Protocol) -> io::Result<Vec<Self>> {
        let mut query = RouteMessage::default();
        query.header.address_family = family.map(Family::in_header).unwrap_or_default();

        let mut routes = Vec::new();
        socket.dump(&RouteNetlinkMessage::GetRoute(query), |payload| routes.extend(Self::parse(payload, protocol)))?;
        Ok(routes)
    }

    /// Fails with `EEXIST` if the kernel has the very same route.
    pub fn add(&self, socket: &Netlink, if_exists: IfExists) -> io::Result<()> {
        socket.create(&RouteNetlinkMessage::NewRoute(self.message()), if_exists)
    }

    /// Fails with `ESRCH` if the kernel has no such route.
    pub fn remove(&self, socket: &Netlink) -> io::Result<()> {
        socket.change(&RouteNetlinkMessage::DelRoute(self.message()))
    }

    /// As [`remove`](Self::remove), for a [listed](Self::list) route: others may have given it any scope and type.
    pub fn remove_listed(&self, socket: &Netlink) -> io::Result<()> {
        let mut message = self.message();
        // These two match any.
        message.header.scope = RouteScope::Nowhere;
        message.header.kind = RouteType::Unspec;
        socket.change(&RouteNetlinkMessage::DelRoute(message))
    }

    fn message(&self) -> RouteMessage {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        header.address_family = self.destination.family().in_header();
        header.destination_prefix_length = self.destination.length;
        header.source_prefix_length = self.source.map_or(0, |source| source.length);
        header.protocol = self.protocol.0.into();
        header.scope = if self.has_link_scope { RouteScope::Link } else { RouteScope::Universe };
        header.kind = RouteType::Unicast;

        let attributes = &mut message.attributes;
        attributes.push(RouteAttribute::Destination(self.destination.address.into()));
        attributes.extend(self.interface.map(RouteAttribute::Oif));
        attributes.extend(self.metric.map(RouteAttribute::Priority));
        attributes.extend(self.source.map(|source| RouteAttribute::Source(source.address.into())));
        attributes.extend(self.gateway.map(|gateway| RouteAttribute::Gateway(gateway.into())));
        attributes.extend(self.preferred_source.map(|source| RouteAttribute::PrefSource(source.into())));

        // The header has only a byte for the table.
        match u8::try_from(self.table) {
            Ok(table) => header.table = table,
            Err(_) => attributes.push(RouteAttribute::Table(self.table)),
        }
        message
    }

    /// `None` for the routes of other protocols, whose attributes are not read: a table may have a million of them.
    fn parse(payload: &[u8], protocol: Protocol) -> Option<Self> {
        let header = netlink::route_header(payload).ok()?;
        if u8::from(header.protocol) != protocol.0 {
            return None;
        }

        // A default route has no attribute with its destination.
        let mut route = Self::new(Prefix::all(Family::parse(header.address_family.into())?), protocol);
        route.destination.length = header.destination_prefix_length;
        route.table = header.table.into();
        route.has_link_scope = header.scope == RouteScope::Link;

        for (kind, value) in netlink::attributes(payload, HEADER_LEN) {
            match kind {
                libc::RTA_DST => route.destination.address = netlink::ip_address(value)?,
                libc::RTA_SRC => {
                    route.source = Some(Prefix::new(netlink::ip_address(value)?, header.source_prefix_length));
                }
                libc::RTA_OIF => route.interface = netlink::number(value),
                libc::RTA_GATEWAY => route.gateway = netlink::ip_address(value),
                libc::RTA_PREFSRC => route.preferred_source = netlink::ip_address(value),
                libc::RTA_PRIORITY => route.metric = netlink::number(value),
                libc::RTA_TABLE => route.table = netlink::number(value)?,
                _ => {}
            }
        }
        Some(route)
    }
}

/// The question where the kernel would send a packet, as `ip route get`. No packet is sent.
#[derive(Debug, Clone, Copy)]
pub struct Lookup {
    pub destination: IpAddr,
    /// `None` for a packet of this machine.
    pub arrival: Option<Arrival>,
    /// Asks for the route as its table has it (`fibmatch`), and not for the one that the kernel derives for this packet.
    pub wants_table_entry: bool,
}

/// Where a packet of another machine comes from.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    pub source: IpAddr,
    /// Index of the incoming interface.
    pub interface: u32,
}

/// The answer to a [`Lookup`].
#[derive(Debug, Clone, Copy)]
pub struct FoundRoute {
    pub delivery: Delivery,
    pub prefix_length: u8,
    /// Index of the outgoing interface.
    pub interface: Option<u32>,
    /// The source address of this machine's own packets.
    pub source: Option<IpAddr>,
    pub gateway: Option<IpAddr>,
    /// Whether it has several next hops, which `gateway` does not name.
    pub is_multipath: bool,
    /// Whether an ICMP redirect has made it.
    pub is_redirected: bool,
}

/// What a route does with its packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// This machine receives them.
    Local,
    /// It sends them to one other machine.
    Unicast,
    /// Anything else, such as multicast or a blackhole.
    Other,
}

impl Lookup {
    /// The lookup for a packet of this machine.
    pub fn to(destination: impl Into<IpAddr>) -> Self {
        Self { destination: destination.into(), arrival: None, wants_table_entry: false }
    }

    /// Fails without a route.
    pub fn run(&self, socket: &Netlink) -> io::Result<FoundRoute> {
        let answer = socket.get(&RouteNetlinkMessage::GetRoute(self.message()))?;
        let header = netlink::route_header(&answer)?;

        // IPv6 has no flag for redirects, and marks their routes as cloned.
        let redirected = if self.destination.is_ipv4() { RTCF_REDIRECTED } else { RouteFlags::Cloned };
        let mut found = FoundRoute {
            delivery: match header.kind {
                RouteType::Local | RouteType::Anycast => Delivery::Local,
                RouteType::Unicast => Delivery::Unicast,
                _ => Delivery::Other,
            },
            prefix_length: header.destination_prefix_length,
            interface: None,
            source: None,
            gateway: None,
            is_multipath: false,
            is_redirected: header.flags.contains(redirected),
        };

        for (kind, value) in netlink::attributes(&answer, HEADER_LEN) {
            match kind {
                libc::RTA_OIF => found.interface = netlink::number(value),
                libc::RTA_PREFSRC => found.source = netlink::ip_address(value),
                libc::RTA_GATEWAY => found.gateway = netlink::ip_address(value),
                libc::RTA_MULTIPATH => found.is_multipath = true,
                _ => {}
            }
        }
        Ok(found)
    }

    fn message(&self) -> RouteMessage {
        let destination = Prefix::host(self.destination);
        let mut query = RouteMessage::default();
        query.header.address_family = destination.family().in_header();
        query.header.destination_prefix_length = destination.length;
        query.attributes.push(RouteAttribute::Destination(self.destination.into()));

        if let Some(Arrival { source, interface }) = self.arrival {
            query.header.source_prefix_length = Prefix::host(source).length;
            query.attributes.extend([RouteAttribute::Source(source.into()), RouteAttribute::Iif(interface)]);
        }
        if self.wants_table_entry {
            query.header.flags = RouteFlags::FibMatch;
        }
        query
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use netlink_packet_core::DefaultNla;

    use super::*;

    const HEADER: usize = size_of::<libc::nlmsghdr>();
    const OURS: Protocol = Protocol(211);

    fn route() -> Route {
        let destination = Prefix::new(Ipv4Addr::new(198, 51, 100, 0), 24);
        Route { gateway: Some(Ipv4Addr::new(10, 0, 1, 1).into()), ..Route::new(destination, OURS) }
    }

    fn request(route: &Route, more: &[RouteAttribute]) -> Vec<u8> {
        let mut message = route.message();
        message.attributes.splice(..0, more.iter().cloned());
        netlink::encode(&RouteNetlinkMessage::NewRoute(message), 0).unwrap()
    }

    /// rtnetlink(7): `struct rtmsg`.
    #[test]
    fn worked_bytes_of_a_request() {
        let source = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 1);
        let route = Route {
            source: Some(Prefix::new(source, 64)),
            interface: Some(5),
            metric: Some(2048),
            ..Route::new(Prefix::all(Family::Ipv6), Protocol::ROUTER_ADVERTISEMENT)
        };

        let bytes = request(&route, &[]);
        assert_eq!(bytes.len(), 16 + 12 + 20 + 8 + 8 + 20);
        assert_eq!(bytes[16..28], [10, 0, 64, 0, 254, 9, 0, 1, 0, 0, 0, 0]);
        assert_eq!(bytes[68..], source.octets());
    }

    #[test]
    fn requests_are_parsed_like_the_kernels_routes() {
        let other = Route { table: 51_705, metric: Some(7), ..Route::on_link(Prefix::all(Family::Ipv6), 5, OURS) };
        let both = [request(&route(), &[]), request(&other, &[])].concat();
        let parsed: Vec<_> = netlink::messages(&both).map(|message| Route::parse(message.payload(), OURS)).collect();
        assert_eq!(parsed, [Some(route()), Some(other)]);
    }

    #[test]
    fn routes_of_other_protocols_are_not_listed() {
        assert_eq!(Route::parse(&request(&route(), &[])[HEADER..], Protocol::STATIC), None);
    }

    #[test]
    fn unknown_and_malformed_attributes_do_not_hide_a_route() {
        let odd = [libc::RTA_METRICS, libc::RTA_CACHEINFO, libc::RTA_MULTIPATH, 999];
        let bytes = request(&route(), &odd.map(|kind| RouteAttribute::Other(DefaultNla::new(kind, vec![0xff; 3]))));
        assert_eq!(Route::parse(&bytes[HEADER..], OURS), Some(route()));
    }

    #[test]
    fn truncated_messages_cause_no_panic() {
        let bytes = request(&route(), &[]);
        for length in 0..bytes.len() {
            assert_eq!(netlink::messages(&bytes[..length]).count(), 0);
            let _ = Route::parse(&bytes[HEADER..length.max(HEADER)], OURS);
        }
        // A length of zero would otherwise repeat for ever.
        assert_eq!(netlink::messages(&[0; 64]).count(), 0);
    }

    #[test]
    fn the_loopback_address_is_delivered_locally() {
        let found = Lookup::to(Ipv4Addr::LOCALHOST).run(&Netlink::for_routing().unwrap()).unwrap();
        assert_eq!(found.delivery, Delivery::Local);
        assert_eq!(found.source, Some(Ipv4Addr::LOCALHOST.into()));
    }
}
