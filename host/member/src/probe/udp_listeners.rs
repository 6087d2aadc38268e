//! Finds out from /proc/net/udp whether a UDP server of this host listens at an address, so that `probe` need not send
//! it a datagram. A listener is an IPv4 socket that is not connected.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_netdev::kernel;

/// The remote address and port of a socket that is not connected.
const NO_PEER: &str = "00000000:0000";

/// Whether a listener gets the datagrams to this address. False proves nothing: the server may be in a container, or
/// have an IPv6 socket.
pub(super) fn has_listener(address: SocketAddrV4) -> bool {
    if !address.ip().is_loopback() && !kernel::has(*address.ip()) {
        return false;
    }
    let table = fs::read_to_string("/proc/thread-self/net/udp").unwrap_or_default();
    let mut on_port = table.lines().filter_map(listener).filter(|bound| bound.port() == address.port());
    on_port.any(|bound| bound.ip().is_unspecified() || bound.ip() == address.ip())
}

/// The local address in a line such as `7: 0100007F:0035 00000000:0000 …`, unless the socket is connected.
fn listener(line: &str) -> Option<SocketAddrV4> {
    let mut columns = line.split_whitespace().skip(1);
    let (address, port) = columns.next()?.split_once(':')?;
    let peer = columns.next()?;
    if peer != NO_PEER {
        return None;
    }

    // The kernel prints the address as a number in its own byte order.
    let address = Ipv4Addr::from(u32::from_str_radix(address, 16).ok()?.to_ne_bytes());
    Some(SocketAddrV4::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn only_an_unconnected_socket_at_that_address_listens() {
        let socket = UdpSocket::bind("127.0.0.77:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let bound = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 77), port);
        assert!(has_listener(bound));
        assert!(!has_listener(SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 78), port)));

        socket.connect("127.0.0.1:9").unwrap();
        assert!(!has_listener(bound));
    }
}
