//! Asks this machine's kernel how it would route a packet, without sending one. Connecting a UDP socket makes the
//! kernel choose a route and a source address.
//!
//! The checks of the entrance (the way by which clients reach the anycast addresses) need that to know from which
//! address they come, and whether they pass the site's router as a client's packets do.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};

use dmux_kernel::netlink::Netlink;
use dmux_kernel::route::Lookup;
use dmux_wire::DMUX_PORT;
use socket2::{Domain, Socket, Type};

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

/// Whether a router has told this machine to send straight to a gateway. Its packets then pass no firewall of that
/// router, and get lost if the gateway shares this machine's interface.
pub(crate) fn is_redirected(destination: IpAddr) -> bool {
    let route = Netlink::for_routing().and_then(|socket| Lookup::to(destination).run(&socket));
    route.is_ok_and(|route| route.is_redirected)
}
