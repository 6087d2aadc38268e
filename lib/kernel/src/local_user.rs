//! The user at the other end of a TCP connection within this machine, for servers that admit only one group of users.
//!
//! TCP has no `SO_PEERCRED`, so this asks the kernel for the owner of the client's socket (sock_diag(7)).

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_core::NetlinkSerializable;
use nix::unistd::{Group, Uid, User};

use crate::netlink::Netlink;

/// Of linux/sock_diag.h, linux/inet_diag.h and net/tcp_states.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NO_COOKIE: [u8; 8] = [0xff; 8];
const TCP_ESTABLISHED: u8 = 1;
/// The length of `struct inet_diag_req_v2`.
const QUERY_LEN: usize = 56;
/// The places of `idiag_state`, `idiag_uid` and `idiag_inode` in `struct inet_diag_msg`.
const STATE_AT: usize = 1;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;

/// Whether a connection from `client` to `server` is that of root, of this process's user, or of a member of a group.
/// Any doubt counts as no.
///
/// The group's members are looked up at each call, so that a new member need not log in again.
pub fn is_admitted(client: SocketAddr, server: SocketAddr, group: &str) -> bool {
    let Ok(user) = owner(client, server) else { return false };
    user.is_root() || user == Uid::effective() || is_member(user, group)
}

fn is_member(user: Uid, group: &str) -> bool {
    let Ok(Some(user)) = User::from_uid(user) else { return false };
    let Ok(Some(group)) = Group::from_name(group) else { return false };
    user.gid == group.gid || group.mem.contains(&user.name)
}

fn owner(client: SocketAddr, server: SocketAddr) -> io::Result<Uid> {
    let answer = Netlink::open(libc::NETLINK_SOCK_DIAG)?.get(&SocketQuery { local: client, remote: server })?;
    let number_at = |at: usize| answer.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes);

    // The kernel reports root as the owner of a socket that its process has closed, and falls back to a listener.
    let is_open = answer.get(STATE_AT) == Some(&TCP_ESTABLISHED) && number_at(INODE_AT).is_some_and(|inode| inode != 0);
    match number_at(UID_AT) {
        Some(user) if is_open => Ok(Uid::from_raw(user)),
        _ => Err(io::ErrorKind::NotConnected.into()),
    }
}

/// The query for one TCP socket: `struct inet_diag_req_v2`.
struct SocketQuery {
    local: SocketAddr,
    remote: SocketAddr,
}

impl NetlinkSerializable for SocketQuery {
    fn message_type(&self) -> u16 {
        SOCK_DIAG_BY_FAMILY
    }

    fn buffer_len(&self) -> usize {
        QUERY_LEN
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let family = if self.local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        let all_states = u32::MAX;
        let any_interface = 0_u32;

        let mut query = vec![family as u8, libc::IPPROTO_TCP as u8, 0, 0];
        query.extend(all_states.to_ne_bytes());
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
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_has_an_owner_only_while_its_client_keeps_it_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(owner(client, server).unwrap(), Uid::effective());
        assert!(is_admitted(client, server, "no such group"));

        drop(stream);
        assert!(!is_admitted(client, server, "no such group"));
    }

    #[test]
    fn a_listener_is_not_taken_for_a_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stranger = "127.0.0.1:9".parse().unwrap();
        assert!(!is_admitted(listener.local_addr().unwrap(), stranger, "root"));
    }

    #[test]
    fn a_user_is_a_member_of_its_primary_group() {
        assert!(is_member(Uid::from_raw(0), "root"));
        assert!(!is_member(Uid::from_raw(65_534), "root"));
    }
}
