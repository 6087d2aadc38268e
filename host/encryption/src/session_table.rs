//! A router's sessions, and their limits. `router.rs` keeps them here.
//!
//! The limits count sessions by *source*: an IPv4 address with all its ports, or a metalink. A source at its own limit
//! loses its longest idle session to its new one. When the table is full, the source with the most sessions loses one.
//! So a source that floods the table harms only itself. The client of an evicted session starts a handshake after its
//! next packet.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::Origin;

use super::session::Session;

/// Maximum number of sessions of all sources.
const MAX_SESSIONS: usize = 100_000;
/// Maximum number of sessions of one source: enough for the subscribers behind an address of a carrier-grade NAT.
pub(super) const MAX_SESSIONS_PER_SOURCE: usize = 1000;
/// A session ends after this much silence. Clients send a keepalive every 20 s.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(180);
/// Replaces [`SESSION_TIMEOUT`] while the table is at least half full.
const SHORT_SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// Interval of the search for sessions that have ended.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// An origin without the parts that a host can choose freely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Source {
    Address(Ipv4Addr),
    Metalink { gateway: u16, mli: u32 },
}

impl From<Origin> for Source {
    fn from(origin: Origin) -> Self {
        match origin {
            Origin::Client { address, .. } => Self::Address(address),
            Origin::Metalink { mli, gateway } => Self::Metalink { gateway: gateway.0, mli },
        }
    }
}

/// A session and its client.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) session: Session,
    /// Origin of the handshake.
    pub(super) origin: Origin,
    /// Time of the last authentic packet.
    pub(super) heard: Duration,
}

/// All sessions, by identifier and by source. Pure.
#[derive(Debug)]
pub(super) struct SessionTable {
    capacity: usize,
    by_id: HashMap<u32, Client>,
    by_source: HashMap<Source, Vec<u32>>,
    /// The sources, ordered by their number of sessions.
    by_count: BTreeSet<(usize, Source)>,
    /// Time of the last search for sessions that have ended.
    swept: Duration,
}

impl Default for SessionTable {
    fn default() -> Self {
        Self {
            capacity: MAX_SESSIONS,
            by_id: HashMap::new(),
            by_source: HashMap::new(),
            by_count: BTreeSet::new(),
            swept: Duration::ZERO,
        }
    }
}

impl SessionTable {
    /// The number of sessions.
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The origin of a session's handshake.
    pub(super) fn origin(&self, id: u32) -> Option<Origin> {
        self.by_id.get(&id).map(|client| client.origin)
    }

    /// A session whose keys may still be used.
    pub(super) fn usable(&mut self, now: Duration, id: u32) -> Option<&mut Client> {
        self.by_id.get_mut(&id).filter(|client| !client.session.has_ended(now))
    }

    /// Whether [`insert`](Self::insert) would accept a session of this source.
    pub(super) fn has_room(&self, source: Source) -> bool {
        self.len() < self.capacity || self.displaced_by(source).is_some()
    }

    /// Adds a session, in place of another one if a limit is reached. Drops it if there is no room.
    pub(super) fn insert(&mut self, client: Client) {
        let source = Source::from(client.origin);
        if !self.has_room(source) {
            return;
        }

        if let Some(loser) = self.displaced_by(source)
            && let Some(evicted) = self.longest_idle(loser)
        {
            self.remove(evicted);
        }

        let id = client.session.id();
        self.by_id.insert(id, client);
        self.change(source, |ids| ids.push(id));
    }

    /// Removes the sessions that have ended, and so erases their keys.
    pub(super) fn expire(&mut self, now: Duration) {
        if now < self.swept + SWEEP_INTERVAL {
            return;
        }
        self.swept = now;

        let timeout = if self.len() < self.capacity / 2 { SESSION_TIMEOUT } else { SHORT_SESSION_TIMEOUT };
        let has_ended = |client: &Client| now >= client.heard + timeout || client.session.has_ended(now);
        let ended: Vec<u32> = self.by_id.iter().filter(|(_, client)| has_ended(client)).map(|(id, _)| *id).collect();
        for id in ended {
            self.remove(id);
        }
    }

    /// The source that loses a session to a new one of `source`.
    fn displaced_by(&self, source: Source) -> Option<Source> {
        let own = self.by_source.get(&source).map_or(0, Vec::len);
        if own >= MAX_SESSIONS_PER_SOURCE {
            return Some(source);
        }
        if self.len() < self.capacity {
            return None;
        }

        match self.by_count.last() {
            // With a difference of one, the two sources would only change places.
            Some((most, largest)) if *most > own + 1 => Some(*largest),
            // The clients of a full table must still be able to renew their keys.
            _ if own > 0 => Some(source),
            _ => None,
        }
    }

    fn longest_idle(&self, source: Source) -> Option<u32> {
        self.by_source.get(&source)?.iter().copied().min_by_key(|id| self.by_id.get(id).map(|client| client.heard))
    }

    fn remove(&mut self, id: u32) {
        if let Some(client) = self.by_id.remove(&id) {
            self.change(client.origin.into(), |ids| ids.retain(|other| *other != id));
        }
    }

    /// Changes the sessions of a source in both of its indices.
    fn change(&mut self, source: Source, change: impl FnOnce(&mut Vec<u32>)) {
        let mut ids = self.by_source.remove(&source).unwrap_or_default();
        self.by_count.remove(&(ids.len(), source));
        change(&mut ids);
        if !ids.is_empty() {
            self.by_count.insert((ids.len(), source));
            self.by_source.insert(source, ids);
        }
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::ServiceIndex;

    use super::*;
    use crate::session::KEY_LIFETIME;
    use crate::session::tests::session;

    /// A session from the host with this number. It was last used `id` milliseconds after the start.
    fn client(host: u8, id: u32) -> Client {
        let address = Ipv4Addr::new(198, 18, 0, host);
        let origin = Origin::Client { address, port: id as u16, service: ServiceIndex(1) };
        Client { session: session(id), origin, heard: Duration::from_millis(id.into()) }
    }

    fn ids(table: &SessionTable) -> Vec<u32> {
        let ids: BTreeSet<u32> = table.by_id.keys().copied().collect();
        assert_eq!(table.by_count.iter().map(|(count, _)| count).sum::<usize>(), ids.len());
        ids.into_iter().collect()
    }

    #[test]
    fn a_source_at_its_limit_loses_its_own_longest_idle_session() {
        let mut table = SessionTable::default();
        table.insert(client(1, 0));
        let limit = MAX_SESSIONS_PER_SOURCE as u32;
        (1..=limit).for_each(|id| table.insert(client(2, id)));
        table.usable(Duration::ZERO, 1).unwrap().heard = Duration::from_secs(5);
        table.insert(client(2, limit + 1));
        assert_eq!((table.len(), &ids(&table)[..3]), (MAX_SESSIONS_PER_SOURCE + 1, &[0, 1, 3][..]));
    }

    #[test]
    fn a_full_table_takes_from_the_source_with_the_most_sessions() {
        let mut table = SessionTable { capacity: 4, ..SessionTable::default() };
        for (host, id, expected) in [
            (1, 0, &[0][..]),
            (2, 1, &[0, 1]),
            (2, 2, &[0, 1, 2]),
            (2, 3, &[0, 1, 2, 3]),
            (3, 4, &[0, 2, 3, 4]),
            (2, 5, &[0, 3, 4, 5]),
            (4, 6, &[0, 4, 5, 6]),
            // Each source has one session: a new source gets none, and the others can renew theirs.
            (5, 7, &[0, 4, 5, 6]),
            (3, 8, &[0, 5, 6, 8]),
        ] {
            table.insert(client(host, id));
            assert_eq!(ids(&table), expected, "{id}");
        }
    }

    #[test]
    fn sessions_end_by_silence_and_by_age() {
        let mut table = SessionTable::default();
        table.insert(client(1, 0));
        table.insert(client(1, 1));
        table.usable(Duration::ZERO, 1).unwrap().heard = KEY_LIFETIME;
        table.expire(SESSION_TIMEOUT);
        assert_eq!(ids(&table), [1]);
        assert!(table.usable(KEY_LIFETIME, 1).is_none(), "also before the next sweep");
        table.expire(KEY_LIFETIME);
        assert!(ids(&table).is_empty() && table.by_source.is_empty());
    }
}
