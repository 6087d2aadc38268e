//! Whether a program listens at the address of a [`SocketSink`](super::SocketSink).
//!
//! Only a refused datagram (ICMP "port unreachable") shows that the program is missing. The kernel's table of sockets
//! shows when to send a probe for that, and when the program is back. So a program in the table gets no probes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Consecutive probes without a refusal that show a program outside the table. They span two seconds, because other
/// hosts send one ICMP error per second.
const MIN_ACCEPTED_PROBES: u8 = 8;
/// The UDP sockets of this network namespace (proc_net(5)).
const SOCKET_TABLES: [&str; 2] = ["/proc/thread-self/net/udp", "/proc/thread-self/net/udp6"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The program's socket was in the table at the last check.
    Listed,
    /// The program is not in the table, and no datagram was refused: it is in a container, or on another host.
    Unlisted,
    /// A datagram was refused. With the number of probes since.
    Missing { probes: u8 },
}

/// The presence of the program. Pure.
#[derive(Debug)]
pub(super) struct Presence {
    state: State,
    due: Duration,
}

impl Presence {
    /// `is_local`: whether the program has an address of this host.
    pub(super) fn new(is_local: bool) -> Self {
        Self { state: if is_local { State::Listed } else { State::Unlisted }, due: Duration::ZERO }
    }

    pub(super) fn is_missing(&self) -> bool {
        matches!(self.state, State::Missing { .. })
    }

    /// Time of the next [`check`](Self::check).
    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// Handles a refused packet or probe.
    pub(super) fn refused(&mut self) {
        self.state = State::Missing { probes: 0 };
    }

    /// Handles a datagram of the program, which saves a check. It does not end an absence, because it may be older than
    /// the refusal.
    pub(super) fn received(&mut self, now: Duration) {
        if self.state == State::Listed {
            self.due = now + CHECK_INTERVAL;
        }
    }

    /// Handles a look at the table of sockets. Returns whether to send a probe.
    pub(super) fn check(&mut self, now: Duration, is_listed: bool) -> bool {
        self.due = now + CHECK_INTERVAL;
        let (state, probes) = match self.state {
            _ if is_listed => (State::Listed, false),
            State::Listed => (State::Unlisted, true),
            State::Missing { probes } if probes < MIN_ACCEPTED_PROBES => (State::Missing { probes: probes + 1 }, true),
            State::Missing { .. } | State::Unlisted => (State::Unlisted, false),
        };
        self.state = state;
        probes
    }
}

/// Whether a socket of this host receives the datagrams from port `own` to `program`.
pub(crate) fn is_listed(program: SocketAddr, own: u16) -> bool {
    let mut tables = SOCKET_TABLES.iter().filter_map(|path| std::fs::read_to_string(path).ok());
    tables.any(|table| table.lines().filter_map(endpoints).any(|socket| receives(socket, program, own)))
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

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn a_listed_program_gets_no_probes() {
        let mut presence = Presence::new(true);
        assert!(!presence.check(NOW, true));
        assert!(presence.check(NOW, false) && !presence.is_missing(), "only a refusal counts");
        presence.refused();
        assert!(presence.check(NOW, false) && presence.is_missing());
        assert!(!presence.check(NOW, true) && !presence.is_missing());
    }

    #[test]
    fn a_program_on_another_host_is_back_when_no_probes_are_refused() {
        let mut presence = Presence::new(false);
        assert!(!presence.check(NOW, false));
        // That host refuses one probe per second.
        for _ in 0..5 {
            presence.refused();
            assert!((0..4).all(|_| presence.check(NOW, false) && presence.is_missing()));
        }
        let probes = (0..100).filter(|_| presence.check(NOW, false)).count();
        assert_eq!((probes, presence.is_missing()), (4, false));
    }

    #[test]
    fn the_table_has_the_sockets_that_would_receive_a_datagram() {
        let program = UdpSocket::bind("127.41.9.1:0").unwrap();
        let address = program.local_addr().unwrap();
        assert!(is_listed(address, 1000));
        assert!(!is_listed(SocketAddr::from(([127, 41, 9, 2], address.port())), 1000));
        program.connect("127.41.9.1:1000").unwrap();
        assert!(is_listed(address, 1000) && !is_listed(address, 1001));
        drop(program);
        assert!(!is_listed(address, 1000));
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
