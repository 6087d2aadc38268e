//! How this machine's kernel would send a check. No packet is sent to find that out.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};

use dmux_kernel::netlink::{self, Netlink};
use dmux_wire::DMUX_PORT;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use socket2::{Domain, Socket, Type};

/// Of linux/in_route.h. IPv6 has no such flag, and marks the route that a redirect has made as cloned.
const RTCF_REDIRECTED: RouteFlags = RouteFlags::from_bits_retain(0x0004_0000);

/// This machine's address towards a destination, if it has a route.
pub(crate) fn source_to(destination: IpAddr) -> Option<IpAddr> {
    let any = if destination.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, DMUX_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// This machine's address in the network of a neighbour, if it is attached to that network.
pub(crate) fn source_beside(neighbour: Ipv4Addr) -> Option<IpAddr> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).ok()?;
    dmux_kernel::socket::set_option(&socket, libc::SOL_SOCKET, libc::SO_DONTROUTE, &1_i32).ok()?;
    socket.connect(&SocketAddrV4::new(neighbour, DMUX_PORT).into()).ok()?;
    Some(socket.local_addr().ok()?.as_socket()?.ip())
}

/// Whether a router has told this machine to send straight to a gateway. Its packets then pass no firewall of that router,
/// and get lost if the gateway shares this machine's interface.
pub(crate) fn is_redirected(destination: IpAddr) -> bool {
    let (family, length, flag) = match destination {
        IpAddr::V4(_) => (AddressFamily::Inet, Ipv4Addr::BITS, RTCF_REDIRECTED),
        IpAddr::V6(_) => (AddressFamily::Inet6, Ipv6Addr::BITS, RouteFlags::Cloned),
    };
    let mut query = RouteMessage::default();
    query.header.address_family = family;
    query.header.destination_prefix_length = length as u8;
    query.attributes.push(RouteAttribute::Destination(destination.into()));

    let route = Netlink::open(libc::NETLINK_ROUTE).and_then(|kernel| kernel.get(&RouteNetlinkMessage::GetRoute(query)));
    route.and_then(|route| netlink::route_header(&route)).is_ok_and(|header| header.flags.contains(flag))
}
