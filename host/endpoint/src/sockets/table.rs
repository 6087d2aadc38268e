//! The table in which a protocol's actor keeps its sockets, and the limits of their number. No IO, no clock.
//!
//! To the kernel, a socket of the protocol is a UDP socket in a private network namespace. So it has a cookie and a UDP
//! port besides the address of its protocol, and the table finds it by each of the three.

use std::collections::HashMap;

use dmux_metanet::{Address, Refusal, RefusalCode, SocketId, User};

/// Maximum number of sockets of a protocol. Each has a UDP port of its namespace.
pub const MAX_SOCKETS: usize = 60_000;
/// Maximum number of one user's sockets of a protocol, so that others get some.
pub const MAX_SOCKETS_PER_USER: usize = MAX_SOCKETS / 2;
/// The lowest port of a socket. Lower ports would require CAP_NET_BIND_SERVICE.
const FIRST_PORT: u16 = 1024;

/// A socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// Its number in the calls to the control daemon.
    pub(super) id: SocketId,
    /// The kernel's number of the socket.
    pub(super) cookie: u64,
    /// Its UDP port in the private namespace.
    pub(super) port: u16,
    /// The process that has opened it.
    pub(super) user: User,
    /// Position of its queue in the registration.
    pub(super) queue: usize,
    /// Its address, once it is bound.
    pub(super) local: Option<Address>,
    /// Its peer's address, once it is connected.
    pub(super) remote: Option<Address>,
}

/// The open sockets of one protocol.
#[derive(Debug, Default)]
pub(super) struct SocketTable {
    by_cookie: HashMap<u64, Entry>,
    /// Cookies by port, and by local address.
    by_port: HashMap<u16, u64>,
    by_address: HashMap<Vec<u8>, u64>,
    /// The number of sockets by user ID. Users without sockets have no entry.
    per_user: HashMap<u32, usize>,
    /// The port that was handed out last.
    last_port: u16,
}

impl SocketTable {
    /// Checks that the user may open another socket.
    pub(super) fn admit(&self, uid: u32) -> Result<(), Refusal> {
        if self.by_cookie.len() >= MAX_SOCKETS {
            let why = format!("the protocol has {MAX_SOCKETS} sockets on this host: close some");
            return Err(Refusal::new(RefusalCode::Limit, why));
        }
        if self.per_user.get(&uid).is_some_and(|&count| count >= MAX_SOCKETS_PER_USER) {
            let why = format!("user {uid} has {MAX_SOCKETS_PER_USER} sockets of the protocol: close some");
            return Err(Refusal::new(RefusalCode::Limit, why));
        }
        Ok(())
    }

    /// The next free port. There is one, because there are more ports than [`MAX_SOCKETS`]. Ports are used in turn, so
    /// that a closed socket's port is reused as late as possible.
    pub(super) fn next_port(&mut self) -> u16 {
        loop {
            self.last_port = self.last_port.wrapping_add(1).max(FIRST_PORT);
            if !self.by_port.contains_key(&self.last_port) {
                return self.last_port;
            }
        }
    }

    /// Adds a socket, or replaces the entry with its cookie.
    pub(super) fn insert(&mut self, entry: Entry) {
        self.remove(entry.cookie);
        self.by_port.insert(entry.port, entry.cookie);
        if let Some(local) = &entry.local {
            self.by_address.insert(local.bytes.clone(), entry.cookie);
        }
        *self.per_user.entry(entry.user.uid).or_default() += 1;
        self.by_cookie.insert(entry.cookie, entry);
    }

    /// Removes the socket with this cookie, and returns its entry.
    pub(super) fn remove(&mut self, cookie: u64) -> Option<Entry> {
        let entry = self.by_cookie.remove(&cookie)?;
        self.by_port.remove(&entry.port);
        if let Some(local) = &entry.local {
            self.by_address.remove(&local.bytes);
        }

        let count = self.per_user.remove(&entry.user.uid).unwrap_or(0);
        if count > 1 {
            self.per_user.insert(entry.user.uid, count - 1);
        }
        Some(entry)
    }

    /// The socket with this cookie.
    pub(super) fn get(&self, cookie: u64) -> Option<&Entry> {
        self.by_cookie.get(&cookie)
    }

    /// The socket with this UDP port.
    pub(super) fn at_port(&self, port: u16) -> Option<&Entry> {
        self.get(*self.by_port.get(&port)?)
    }

    /// The socket that is bound to this address.
    pub(super) fn at_address(&self, address: &Address) -> Option<&Entry> {
        self.get(*self.by_address.get(&address.bytes)?)
    }

    /// The UDP ports of all sockets, in no order.
    pub(super) fn ports(&self) -> impl ExactSizeIterator<Item = u16> + '_ {
        self.by_port.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(table: &mut SocketTable, cookie: u64, uid: u32) -> Result<Entry, Refusal> {
        table.admit(uid)?;
        let (id, port, user) = (SocketId(cookie), table.next_port(), User { uid, gid: 0, pid: 1 });
        let entry = Entry { id, cookie, port, user, queue: 0, local: None, remote: None };
        table.insert(entry.clone());
        Ok(entry)
    }

    #[test]
    fn one_user_cannot_take_all_sockets() {
        let (mut table, mut cookies) = (SocketTable::default(), 0..);
        let mut fill = |table: &mut SocketTable, uid| cookies.find_map(|n| open(table, n, uid).err()).unwrap().message;
        assert_eq!(fill(&mut table, 1), "user 1 has 30000 sockets of the protocol: close some");
        assert_eq!(fill(&mut table, 2), "the protocol has 60000 sockets on this host: close some");
        assert_eq!(table.ports().len(), MAX_SOCKETS);
        table.remove(0);
        assert!(table.admit(1).is_ok() && table.admit(2).is_err());
    }

    #[test]
    fn ports_are_used_in_turn_and_addresses_end_with_their_sockets() {
        let mut table = SocketTable::default();
        let local = Address { bytes: vec![1], text: "1".into() };
        let first = Entry { local: Some(local.clone()), ..open(&mut table, 7, 0).unwrap() };
        table.insert(first.clone());
        assert_eq!((table.at_address(&local), table.at_port(FIRST_PORT)), (Some(&first), Some(&first)));
        let round: Vec<_> = (FIRST_PORT..=u16::MAX).map(|_| table.next_port()).collect();
        assert_eq!((round[0], &round[round.len() - 2..]), (FIRST_PORT + 1, &[u16::MAX, FIRST_PORT + 1][..]));
        assert_eq!(table.remove(7), Some(first));
        assert!(table.at_address(&local).is_none() && table.per_user.is_empty());
    }
}
