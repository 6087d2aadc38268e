//! What the kernel knows about the sockets of other programs in this thread's network namespace (sock_diag(7)).

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use netlink_packet_core::{EmitWriter, Emitable, EncodeError, NetlinkMessagePayload};

use crate::netlink::Netlink;

/// Of linux/sock_diag.h, linux/inet_diag.h and net/tcp_states.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NO_COOKIE: [u8; 8] = [0xff; 8];
pub(crate) const TCP_ESTABLISHED: u8 = 1;
const TCP_CLOSE_WAIT: u8 = 8;
const TCP_LISTEN: u8 = 10;

/// The places of the fields of `struct inet_diag_msg`.
const FAMILY_AT: usize = 0;
const STATE_AT: usize = 1;
const SOURCE_AT: usize = 8;
const COOKIE_AT: usize = 44;
const RQUEUE_AT: usize = 56;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;

/// Names one socket for as long as the machine runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SocketCookie(pub u64);

/// Whether connections wait at some listener with this TCP port. It is much cheaper than [`unaccepted`].
pub fn has_backlog(port: u16) -> io::Result<bool> {
    let mut has_backlog = false;
    for_each_at(port, 1 << TCP_LISTEN, |listener| has_backlog |= listener.queued > 0)?;
    Ok(has_backlog)
}

/// The connections to an address that its program has not accepted yet.
pub fn unaccepted(server: SocketAddrV4) -> io::Result<BTreeSet<SocketCookie>> {
    let mut waiting = BTreeSet::new();
    for_each_at(server.port(), 1 << TCP_ESTABLISHED | 1 << TCP_CLOSE_WAIT, |socket| {
        // `accept` gives a socket its inode.
        if socket.inode == 0 && socket.address == *server.ip() {
            waiting.insert(socket.cookie);
        }
    })?;
    Ok(waiting)
}

/// Visits the TCP sockets with a local port. `states` has a bit for each state.
fn for_each_at(port: u16, states: u32, mut visit: impl FnMut(SocketInfo)) -> io::Result<()> {
    let netlink = Netlink::open(libc::NETLINK_SOCK_DIAG)?;

    // An IPv6 socket may get IPv4, too.
    for any in [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)] {
        let query = Query { states, local: SocketAddr::new(any, port), remote: SocketAddr::new(any, 0) };
        netlink.dump(&query, |answer| SocketInfo::parse(answer).into_iter().for_each(&mut visit))?;
    }
    Ok(())
}

/// The TCP socket with these ends, or else the one that listens at `local`.
pub(crate) fn tcp_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<SocketInfo> {
    let query = Query { states: u32::MAX, local, remote };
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
    cookie: SocketCookie,
    /// For a listener: the connections that wait.
    queued: u32,
}

impl SocketInfo {
    fn parse(answer: &[u8]) -> Option<Self> {
        let source = answer.get(SOURCE_AT..)?;
        let address = if i32::from(*answer.get(FAMILY_AT)?) == libc::AF_INET {
            IpAddr::from(*source.first_chunk::<4>()?)
        } else {
            IpAddr::from(*source.first_chunk::<16>()?).to_canonical()
        };

        Some(Self {
            state: *answer.get(STATE_AT)?,
            uid: number_at(answer, UID_AT)?,
            inode: number_at(answer, INODE_AT)?,
            address,
            cookie: SocketCookie(u64::from_ne_bytes(*answer.get(COOKIE_AT..)?.first_chunk()?)),
            queued: number_at(answer, RQUEUE_AT)?,
        })
    }
}

fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

/// `struct inet_diag_req_v2` for TCP. A dump ignores the addresses, and ports that are 0.
struct Query {
    /// A bit for each state.
    states: u32,
    local: SocketAddr,
    remote: SocketAddr,
}

impl NetlinkMessagePayload for Query {
    fn message_type(&self) -> u16 {
        SOCK_DIAG_BY_FAMILY
    }
}

impl Emitable for Query {
    fn emit_value(&self, query: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        let family = if self.local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        let any_interface = 0_u32;

        query.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
        query.extend(self.states.to_ne_bytes());
        query.extend(self.local.port().to_be_bytes());
        query.extend(self.remote.port().to_be_bytes());
        query.extend(padded(self.local.ip()));
        query.extend(padded(self.remote.ip()));
        query.extend(any_interface.to_ne_bytes());
        query.extend(NO_COOKIE);
        Ok(())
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
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::testing::until;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 79);

    #[test]
    fn a_connection_waits_until_it_is_accepted() {
        let listener = TcpListener::bind((ADDRESS, 0)).unwrap();
        let server = SocketAddrV4::new(ADDRESS, listener.local_addr().unwrap().port());
        let client = TcpStream::connect(server).unwrap();
        // The kernel may deliver packets a little later than the call that sends them returns.
        until(|| has_backlog(server.port()).unwrap());
        let waiting = unaccepted(server).unwrap();
        assert_eq!(waiting.len(), 1);

        let elsewhere = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 80), server.port());
        assert!(unaccepted(elsewhere).unwrap().is_empty());

        drop(client);
        assert_eq!(unaccepted(server).unwrap(), waiting, "also if its client has given up");

        let _accepted = listener.accept().unwrap();
        assert!(unaccepted(server).unwrap().is_empty());
    }
}
