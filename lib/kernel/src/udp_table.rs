//! The kernel's table of UDP sockets, which shows whether a program listens without sending anything to it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The UDP sockets of this network namespace (proc_net(5)).
const SOCKET_TABLES: [&str; 2] = ["/proc/thread-self/net/udp", "/proc/thread-self/net/udp6"];

/// Whether a socket of this host receives the datagrams from port `own` to `program`.
pub fn is_listed(program: SocketAddr, own: u16) -> bool {
    sockets().into_iter().any(|socket| receives(socket, program, own))
}

/// Whether datagrams to `program` are received, but only by sockets that are bound to all addresses.
pub fn has_only_wildcard_listeners(program: SocketAddr) -> bool {
    const ANY_CLIENT: u16 = 0;
    let listeners: Vec<_> = sockets().into_iter().filter(|&socket| receives(socket, program, ANY_CLIENT)).collect();
    !listeners.is_empty() && listeners.iter().all(|(local, _)| local.ip().is_unspecified())
}

/// The local and the remote endpoint of each socket.
fn sockets() -> Vec<(SocketAddr, SocketAddr)> {
    let tables = SOCKET_TABLES.map(|path| std::fs::read_to_string(path).unwrap_or_default());
    tables.iter().flat_map(|table| table.lines()).filter_map(endpoints).collect()
}

fn receives((local, remote): (SocketAddr, SocketAddr), program: SocketAddr, own: u16) -> bool {
    let has_address = match local.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => program.ip().to_canonical().is_ipv4(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => true,
        address => address.to_canonical() == program.ip().to_canonical(),
    };
    has_address && local.port() == program.port() && [0, own].contains(&remote.port())
}

/// The local and the remote endpoint in a line of a table.
fn endpoints(line: &str) -> Option<(SocketAddr, SocketAddr)> {
    let mut columns = line.split_whitespace().skip(1).map(endpoint);
    Some((columns.next()??, columns.next()??))
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in the host's byte order.
fn endpoint(column: &str) -> Option<SocketAddr> {
    const WORD_DIGITS: usize = 8;
    let (address, port) = column.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..address.len()).step_by(WORD_DIGITS) {
        octets.extend(u32::from_str_radix(address.get(start..start + WORD_DIGITS)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::testing::until;

    #[test]
    fn the_table_has_the_sockets_that_would_receive_a_datagram() {
        let program = UdpSocket::bind("127.41.9.1:0").unwrap();
        let address = program.local_addr().unwrap();
        assert!(is_listed(address, 1000));
        assert!(!is_listed(SocketAddr::from(([127, 41, 9, 2], address.port())), 1000));
        program.connect("127.41.9.1:1000").unwrap();
        assert!(is_listed(address, 1000) && !is_listed(address, 1001));

        // A child of another test has a copy of the descriptor between its fork and its exec.
        drop(program);
        until(|| !is_listed(address, 1000));
    }

    #[test]
    fn a_socket_on_all_addresses_is_told_from_one_on_a_single_address() {
        let at = |socket: &UdpSocket| SocketAddr::from(([127, 41, 9, 3], socket.local_addr().unwrap().port()));
        assert!(has_only_wildcard_listeners(at(&UdpSocket::bind("0.0.0.0:0").unwrap())));
        assert!(!has_only_wildcard_listeners(at(&UdpSocket::bind("127.41.9.3:0").unwrap())));
        assert!(!has_only_wildcard_listeners(at(&UdpSocket::bind("127.41.9.4:0").unwrap())));
    }

    #[test]
    fn wildcard_sockets_receive_for_their_address_families() {
        let receives = |local: &str, program: &str| {
            let socket = (local.parse().unwrap(), "[::]:0".parse().unwrap());
            receives(socket, program.parse().unwrap(), 1000)
        };
        assert!(receives("0.0.0.0:6000", "127.0.0.1:6000") && receives("[::]:6000", "127.0.0.1:6000"));
        assert!(receives("[::ffff:127.0.0.1]:6000", "127.0.0.1:6000"));
        assert!(!receives("0.0.0.0:6000", "[::1]:6000") && !receives("[::]:6001", "[::1]:6000"));
        let loopback = format!("{}{:08X}:1770", "0".repeat(24), u32::from_ne_bytes([0, 0, 0, 1]));
        assert_eq!(endpoint(&loopback), "[::1]:6000".parse().ok());
    }
}
