//! The user at the other end of a TCP connection within this machine, for servers that admit only one group of users.
//!
//! TCP has no `SO_PEERCRED`, so this asks the kernel for the owner of the client's socket (sock_diag(7)).

use std::io;
use std::net::SocketAddr;

use nix::unistd::{Group, Uid, User};

use crate::sock_diag::{self, TCP_ESTABLISHED};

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
    let socket = sock_diag::tcp_socket(client, server)?;

    // The kernel reports root as the owner of a socket that its process has closed, and falls back to a listener.
    if socket.state != TCP_ESTABLISHED || socket.inode == 0 {
        return Err(io::ErrorKind::NotConnected.into());
    }
    Ok(Uid::from_raw(socket.uid))
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_has_an_owner_only_while_its_client_keeps_it_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(owner(client, server).unwrap(), Uid::effective());
        assert!(is_admitted(client, server, "no such group"));

        // Closing is not enough while a child of another test has a copy of the descriptor, between fork and exec.
        stream.shutdown(Shutdown::Both).unwrap();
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
