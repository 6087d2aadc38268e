//! What the kernel knows about the sockets of other programs in this thread's network namespace (sock_diag(7)).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use netlink_packet_core::{NetlinkSerializable, NlasIterator};

use crate::netlink::Netlink;

/// Of linux/sock_diag.h, linux/inet_diag.h and net/tcp_states.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKMEMINFO: u16 = 7;
const SK_MEMINFO_DROPS: usize = 8;
const NO_COOKIE: [u8; 8] = [0xff; 8];
pub(crate) const TCP_ESTABLISHED: u8 = 1;
/// Also the state of a UDP socket that is not connected.
const TCP_CLOSE: u8 = 7;
const TCP_LISTEN: u8 = 10;

/// The length of `struct inet_diag_req_v2`.
const QUERY_LEN: usize = 56;
/// The length of `struct inet_diag_msg`, and the places of its fields.
const ANSWER_LEN: usize = 72;
const FAMILY_AT: usize = 0;
const STATE_AT: usize = 1;
const SOURCE_AT: usize = 8;
const RQUEUE_AT: usize = 56;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;

/// What waits for a server's program to take it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Backlog {
    /// Connections that it has not accepted, or bytes of datagrams that it has not read.
    pub waiting: u64,
    /// Packets that its sockets have dropped, mostly for lack of room.
    pub drops: u64,
}

/// The backlog of the sockets that accept connections to an address.
pub fn tcp_backlog(server: SocketAddrV4) -> io::Result<Backlog> {
    backlog(server, libc::IPPROTO_TCP as u8, TCP_LISTEN)
}

/// The backlog of the sockets that take anybody's datagrams to an address.
pub fn udp_backlog(server: SocketAddrV4) -> io::Result<Backlog> {
    backlog(server, libc::IPPROTO_UDP as u8, TCP_CLOSE)
}

fn backlog(server: SocketAddrV4, protocol: u8, state: u8) -> io::Result<Backlog> {
    let netlink = Netlink::open(libc::NETLINK_SOCK_DIAG)?;
    let mut total = Backlog::default();

    // An IPv6 socket may get IPv4, too.
    for any in [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)] {
        let local = SocketAddr::new(any, server.port());
        let query = Query { protocol, states: 1 << state, local, remote: SocketAddr::new(any, 0) };
        netlink.dump(&query, |answer| {
            let Some(socket) = SocketInfo::parse(answer) else { return };
            if socket.address.is_unspecified() || socket.address == *server.ip() {
                total.waiting += socket.backlog.waiting;
                total.drops += socket.backlog.drops;
            }
        })?;
    }
    Ok(total)
}

/// The TCP socket with these ends, or else the one that listens at `local`.
pub(crate) fn tcp_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<SocketInfo> {
    let query = Query { protocol: libc::IPPROTO_TCP as u8, states: u32::MAX, local, remote };
    let answer = Netlink::open(libc::NETLINK_SOCK_DIAG)?.get(&query)?;
    SocketInfo::parse(&answer).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// `struct inet_diag_msg`.
pub(crate) struct SocketInfo {
    pub state: u8,
    pub uid: u32,
    pub inode: u32,
    /// Its local address.
    address: IpAddr,
    backlog: Backlog,
}

impl SocketInfo {
    fn parse(answer: &[u8]) -> Option<Self> {
        let (fixed, attributes) = answer.split_first_chunk::<ANSWER_LEN>()?;
        let source = &fixed[SOURCE_AT..];
        let address = if i32::from(fixed[FAMILY_AT]) == libc::AF_INET {
            IpAddr::from(*source.first_chunk::<4>()?)
        } else {
            IpAddr::from(*source.first_chunk::<16>()?).to_canonical()
        };

        let mut backlog = Backlog { waiting: number_at(fixed, RQUEUE_AT)?.into(), drops: 0 };
        for attribute in NlasIterator::new(attributes).map_while(Result::ok) {
            if attribute.kind() == INET_DIAG_SKMEMINFO {
                let drops = number_at(attribute.value(), SK_MEMINFO_DROPS * size_of::<u32>());
                backlog.drops = drops.unwrap_or_default().into();
            }
        }

        let uid = number_at(fixed, UID_AT)?;
        let inode = number_at(fixed, INODE_AT)?;
        Some(Self { state: fixed[STATE_AT], uid, inode, address, backlog })
    }
}

fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

/// `struct inet_diag_req_v2`. A dump ignores the addresses, and ports that are 0.
struct Query {
    protocol: u8,
    /// A bit for each state.
    states: u32,
    local: SocketAddr,
    remote: SocketAddr,
}

impl NetlinkSerializable for Query {
    fn message_type(&self) -> u16 {
        SOCK_DIAG_BY_FAMILY
    }

    fn buffer_len(&self) -> usize {
        QUERY_LEN
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let family = if self.local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        let extensions = 1 << (INET_DIAG_SKMEMINFO - 1);
        let any_interface = 0_u32;

        let mut query = vec![family as u8, self.protocol, extensions, 0];
        query.extend(self.states.to_ne_bytes());
        query.extend(self.local.port().to_be_bytes());
        query.extend(self.remote.port().to_be_bytes());
        query.extend(padded(self.local.ip()));
        query.extend(padded(self.remote.ip()));
        query.extend(any_interface.to_ne_bytes());
        query.extend(NO_COOKIE);
        buffer.copy_from_slice(&query);
    }
}

fn padded(address: IpAddr) -> [u8; 16] {
    match address.to_canonical() {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::time::{Duration, Instant};

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 79);

    /// The kernel may deliver packets a little later than the call that sends them returns.
    fn until(is_so: impl Fn() -> bool) {
        let began = Instant::now();
        while !is_so() {
            assert!(began.elapsed() < Duration::from_secs(30));
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_connection_waits_until_it_is_accepted() {
        let listener = TcpListener::bind((ADDRESS, 0)).unwrap();
        let server = SocketAddrV4::new(ADDRESS, listener.local_addr().unwrap().port());
        let _client = TcpStream::connect(server).unwrap();
        until(|| tcp_backlog(server).unwrap().waiting == 1);

        let elsewhere = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 80), server.port());
        assert_eq!(tcp_backlog(elsewhere).unwrap().waiting, 0);

        listener.accept().unwrap();
        assert_eq!(tcp_backlog(server).unwrap().waiting, 0);
    }

    #[test]
    fn datagrams_wait_until_they_are_read_and_are_dropped_without_room() {
        let socket = UdpSocket::bind((ADDRESS, 0)).unwrap();
        socket2::SockRef::from(&socket).set_recv_buffer_size(1).unwrap();
        let server = SocketAddrV4::new(ADDRESS, socket.local_addr().unwrap().port());
        socket.send_to(b"one", server).unwrap();
        until(|| udp_backlog(server).unwrap().waiting > 0);
        socket.recv(&mut [0]).unwrap();
        assert_eq!(udp_backlog(server).unwrap(), Backlog::default());

        for _ in 0..100 {
            socket.send_to(&[0; 1000], server).unwrap();
        }
        until(|| udp_backlog(server).unwrap().drops > 0);
    }
}
