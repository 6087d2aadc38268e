//! The encryption between *peers*: IPv6 routers with the same prefix. Pure; `peers.rs` calls it.
//!
//! A [`Mesh`] keeps an encrypted session with each peer in its set `wanted`, and queues the datagrams for that in its
//! `output`. `peers.rs` sets `wanted`. The peers' public keys come from the gateway's list of routers. All times count
//! from the creation of the sessions.
//!
//! Peers of earlier releases have no encryption, and cannot say so. So a router sends *beacons*, datagrams of one byte,
//! to each peer without a session. A peer that runs and sends none gets its messages in the clear, unless encryption is
//! required.
//!
//! ```text
//!  Unknown ── a message in the clear, or no beacon for two seconds ──▶ Clear
//!     └────────── a session ──▶ Encrypted (for good) ◀── a session ──────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::Peer;
use dmux_overlay::mesh::{Content, Datagrams, Listener, Mesh, ONLY_WANTED, Protocol};
use ed25519_dalek::SigningKey;
use rand::SeedableRng;
use rand::rngs::StdRng;

/// The first byte of all datagrams of sessions. Alone it is a beacon, which needs no list of keys.
/// Messages in the clear begin with 1 (`peer_messages.rs`).
const VERSION: u8 = 2;
const SESSIONS: Protocol = Protocol { name: "ipv6", interval: Duration::from_millis(200) };
/// Time without a beacon after which a running peer is of an earlier release.
const BEACON_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a list after which the gateway's controller counts as too old to list keys.
const LIST_TIMEOUT: Duration = Duration::from_secs(15);

/// How a peer gets its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// It gets none yet.
    Unknown {
        /// The last time at which it sent a beacon, or was not registered.
        since: Duration,
    },
    Clear,
    Encrypted,
}

/// The states of all peers. The mesh reports its sessions here.
#[derive(Debug, Default)]
struct States {
    all: BTreeMap<Ipv4Addr, State>,
    /// Peers that can get messages from now on.
    new: Vec<Ipv4Addr>,
}

impl Listener for States {
    type Update = ();

    fn changed(&mut self, peer: Ipv4Addr, is_established: bool) {
        // This holds also after a session has ended, so that lost datagrams cannot turn the encryption off.
        self.all.insert(peer, State::Encrypted);
        if is_established {
            self.new.push(peer);
        }
    }
}

/// A router's sessions with its peers.
#[derive(Debug)]
pub(super) struct PeerSessions {
    /// It carries only packets here, so the type of its routing updates is `()`.
    pub mesh: Mesh<()>,
    states: States,
    is_required: bool,
    /// The routers in the gateway's list; `None` before the first list.
    registered: Option<BTreeSet<Ipv4Addr>>,
    /// Time of the next beacons.
    beacon_at: Duration,
}

impl PeerSessions {
    /// `own` and `key` are those of the router. No peer gets messages in the clear if encryption `is_required`. `seed`
    /// must be random.
    pub fn new(own: Ipv4Addr, key: SigningKey, is_required: bool, seed: [u8; 32]) -> Self {
        let mesh = Mesh::new(SESSIONS, own, key, ONLY_WANTED, StdRng::from_seed(seed));
        Self { mesh, states: States::default(), is_required, registered: None, beacon_at: Duration::ZERO }
    }

    /// Takes over the gateway's list of routers, with their keys.
    pub fn set_registered(&mut self, now: Duration, routers: &[Peer]) {
        self.mesh.set_peers(now, routers);
        self.registered = Some(routers.iter().map(|router| router.address).collect());
    }

    /// Whether the gateway lists no routers, so that no session can come about. Beacons then do not delay the fallback
    /// to the clear.
    fn gets_no_key_list(&self, now: Duration) -> bool {
        self.registered.is_none() && now >= LIST_TIMEOUT
    }

    /// A peer that has become able to get messages since the last call.
    pub fn take_new_peer(&mut self) -> Option<Ipv4Addr> {
        self.states.new.pop()
    }

    fn is_clear(&self, peer: Ipv4Addr) -> bool {
        self.states.all.get(&peer) == Some(&State::Clear)
    }

    /// Uses no encryption with a peer, unless it is required or the peer has had a session.
    fn fall_back_to_clear(&mut self, peer: Ipv4Addr) {
        let is_unknown = matches!(self.states.all.get(&peer), Some(State::Unknown { .. }));
        if is_unknown && !self.is_required {
            tracing::warn!(
                neighbour = %peer,
                "packets to a neighbouring router are in the clear, because it offers no encryption: upgrade it"
            );
            self.states.all.insert(peer, State::Clear);
            self.states.new.push(peer);
        }
    }

    /// The datagram for a message. `None` while the peer cannot get any.
    pub fn seal(&mut self, peer: Ipv4Addr, message: &[u8]) -> Option<Vec<u8>> {
        if self.is_clear(peer) {
            return Some(message.to_vec());
        }

        // The mesh appends the sealed message to its output, whose earlier datagrams stay for `poll`.
        let queued = self.mesh.output.len();
        self.mesh.send(peer, &(), message);
        let (_, sealed) = self.mesh.output.drain(queued..).next()?;
        Some(with_version(&sealed))
    }

    /// The message in a datagram, if it has one that is accepted.
    pub fn open<'a>(&mut self, now: Duration, peer: Ipv4Addr, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        let [VERSION, sealed @ ..] = datagram else {
            self.fall_back_to_clear(peer);
            return if self.is_clear(peer) { Some(datagram) } else { None };
        };

        // The peer supports encryption, so the wait for a session goes on, as long as this router can get its key.
        if !self.gets_no_key_list(now)
            && let Some(State::Unknown { since }) = self.states.all.get_mut(&peer)
        {
            *since = now;
        }

        match self.mesh.receive(now, peer, sealed, &mut self.states).ok()? {
            Content::Packet(message) => Some(message),
            Content::Updates(_) => None,
        }
    }

    /// The datagrams that are due: those of the sessions, and beacons.
    pub fn poll(&mut self, now: Duration) -> Datagrams {
        if now >= self.mesh.due() {
            self.mesh.poll(now, &mut self.states);
        }
        if now >= self.beacon_at {
            self.beacon_at = now + SESSIONS.interval;
            for peer in self.mesh.wanted.clone() {
                self.check_beacon_timeout(now, peer);
                self.queue_beacon(peer);
            }
        }
        self.mesh.output.drain(..).map(|(to, datagram)| (to, with_version(&datagram))).collect()
    }

    /// Falls back to the clear with a peer that may be running, and has sent no beacon for too long.
    fn check_beacon_timeout(&mut self, now: Duration, peer: Ipv4Addr) {
        let may_run = self.gets_no_key_list(now) || self.registered.as_ref().is_some_and(|all| all.contains(&peer));
        let state = self.states.all.entry(peer).or_insert(State::Unknown { since: now });
        let State::Unknown { since } = state else { return };
        if !may_run {
            *since = now;
        } else if now >= *since + BEACON_TIMEOUT {
            self.fall_back_to_clear(peer);
        }
    }

    /// Queues a beacon for a peer without a session. It is empty until `poll` adds the version.
    fn queue_beacon(&mut self, peer: Ipv4Addr) {
        let has_session = self.mesh.established().any(|other| other == peer);
        if !has_session {
            self.mesh.output.push((peer, Vec::new()));
        }
    }
}

fn with_version(datagram: &[u8]) -> Vec<u8> {
    [&[VERSION], datagram].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2)];

    /// Two routers after 15 s, between which datagrams have passed for some seconds.
    fn routers(is_required: bool, passing: u64) -> [PeerSessions; 2] {
        let key = |n: usize| SigningKey::from_bytes(&[n as u8; 32]);
        let mut both = [0, 1].map(|n| {
            let mut router = PeerSessions::new(ADDRESSES[n], key(n), is_required, [n as u8; 32]);
            router.mesh.wanted.insert(ADDRESSES[1 - n]);
            router.set_registered(
                Duration::ZERO,
                &[Peer::new(ADDRESSES[1 - n], 1, 2, 1, key(1 - n).verifying_key().to_bytes())],
            );
            router
        });
        for (step, n) in (0..1_500).zip([0, 1].into_iter().cycle()) {
            let now = Duration::from_millis(10 * step);
            for (_, mut datagram) in both[n].poll(now).into_iter().filter(|_| now.as_secs() < passing) {
                both[1 - n].open(now, ADDRESSES[n], &mut datagram);
            }
        }
        both
    }

    #[test]
    fn only_a_peer_that_has_never_offered_encryption_gets_messages_in_the_clear() {
        let now = Duration::from_secs(15);
        let [mut a, mut b] = routers(false, 15);
        let mut sealed = a.seal(ADDRESSES[1], b"secret").unwrap();
        assert!(!sealed.windows(6).any(|part| part == b"secret"));
        assert_eq!(b.open(now, ADDRESSES[0], &mut sealed), Some(&b"secret"[..]));

        for (is_required, passing, is_clear) in [(false, 0, true), (true, 0, false), (false, 1, false)] {
            let [mut a, _] = routers(is_required, passing);
            assert_eq!(a.seal(ADDRESSES[1], b"secret"), is_clear.then(|| b"secret".to_vec()));
            assert_eq!(a.open(now, ADDRESSES[1], &mut [1, 0]).is_some(), is_clear);
        }
    }
}
