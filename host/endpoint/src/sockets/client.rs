//! A connection of an application or a control daemon to the endpoint's Unix socket: its messages, and its user's
//! permissions.
//!
//! The server accepts the connection, and the server or a protocol's actor answers it. The kernel tells who has
//! connected (unix(7)), so a client cannot claim to be another user.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use dmux_kernel::socket::get_option;
use dmux_metanet::messages::{Addresses, Answer};
use dmux_metanet::{Refusal, RefusalCode, User, channel};
use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The socket option that reads the peer's supplementary groups (asm-generic/socket.h).
const SO_PEERGROUPS: libc::c_int = 59;
/// The kernel's maximum number of supplementary groups.
const MAX_GROUPS: usize = 65_536;
/// Size of the buffer for a group's entry with all its members, bytes.
const MAX_GROUP_ENTRY: usize = 1 << 20;

/// A non-blocking connection.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) connection: Socket,
    /// The process that has connected.
    pub(super) user: User,
}

impl Client {
    /// Takes an accepted connection, and reads its peer's credentials.
    pub(super) fn new(connection: Socket) -> io::Result<Self> {
        connection.set_nonblocking(true)?;
        let mut peer = [libc::ucred { pid: 0, uid: 0, gid: 0 }];
        get_option(connection.as_fd(), libc::SOL_SOCKET, libc::SO_PEERCRED, &mut peer)?;
        let [libc::ucred { pid, uid, gid }] = peer;
        Ok(Self { connection, user: User { uid, gid, pid } })
    }

    /// Answers the request. A connection gets only this one answer, so its buffer has room. A failure is only logged,
    /// because the client may have gone.
    pub(super) fn answer(&self, answer: Result<Addresses, Refusal>, descriptor: Option<BorrowedFd<'_>>) {
        if let Err(error) = channel::send(self.connection.as_fd(), &Answer::from(answer), descriptor) {
            tracing::debug!(%error, "cannot answer a request");
        }
    }

    /// Answers the request with a refusal.
    pub(super) fn refuse(&self, refusal: Refusal) {
        self.answer(Err(refusal), None);
    }

    /// Checks that the user is root, the endpoint's own, or in a group, given by name or number. The name is resolved
    /// each time, so a new group needs no restart. May block.
    pub(super) fn require_group(&self, group: &str, purpose: &str) -> Result<(), Refusal> {
        let uid = self.user.uid;
        if uid == 0 || uid == rustix::process::geteuid().as_raw() {
            return Ok(());
        }

        let gid = group_id(group);
        if gid.is_some_and(|gid| self.is_in_group(gid)) {
            return Ok(());
        }

        let remedy = if gid.is_some() { String::new() } else { format!("`groupadd --system {group}` and ") };
        let why = format!(
            "user {uid} may not {purpose}, because it is not in the group {group}: run {remedy}`usermod -aG {group} USER` \
             as root, and log in again"
        );
        Err(Refusal::new(RefusalCode::Denied, why))
    }

    fn is_in_group(&self, gid: libc::gid_t) -> bool {
        gid == self.user.gid || self.supplementary_groups().contains(&gid)
    }

    /// Empty if the kernel does not tell them.
    fn supplementary_groups(&self) -> Vec<libc::gid_t> {
        let mut groups = vec![0; MAX_GROUPS];
        let count = get_option(self.connection.as_fd(), libc::SOL_SOCKET, SO_PEERGROUPS, &mut groups);
        groups.truncate(count.unwrap_or(0));
        groups
    }
}

/// The next message of a connection, and the descriptor that came with it. Cancel safe.
pub(super) async fn receive<T: DeserializeOwned>(
    from: &AsyncFd<impl AsRawFd + AsFd>,
) -> io::Result<(T, Option<OwnedFd>)> {
    from.async_io(Interest::READABLE, |from| channel::receive(from.as_fd())).await
}

/// Sends a message. Cancel safe.
pub(super) async fn send(to: &AsyncFd<Socket>, message: &impl Serialize) -> io::Result<()> {
    to.async_io(Interest::WRITABLE, |to| channel::send(to.as_fd(), message, None)).await
}

/// The ID of a group that is given by name or number; `None` if there is no group of this name.
fn group_id(group: &str) -> Option<libc::gid_t> {
    if let Ok(number) = group.parse() {
        return Some(number);
    }

    let name = CString::new(group).ok()?;
    let mut buffer = vec![0; MAX_GROUP_ENTRY];
    // SAFETY: the entry has only integers and pointers, for which zero is valid.
    let mut entry = unsafe { std::mem::zeroed::<libc::group>() };
    let mut found = std::ptr::null_mut();
    // SAFETY: all pointers are live, and the buffer's size is given.
    unsafe { libc::getgrnam_r(name.as_ptr(), &raw mut entry, buffer.as_mut_ptr(), buffer.len(), &raw mut found) };

    if found.is_null() { None } else { Some(entry.gr_gid) }
}
