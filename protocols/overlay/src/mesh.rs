//! The sessions of a router with its neighbours, which are registered routers of its protocol. FRM's router and i3's
//! server each have one [`Mesh`], and learn of its sessions as its [`Listener`].
//!
//! Routers register at a *gateway* of dmux, which lists the *registered* routers with their keys. A router is
//! *certified* while it is listed, and for a short time afterwards. The protocol names the routers that it *wants* as
//! neighbours. Each neighbour has a *link*, which repeats its handshake until that has led to a *session*.
//!
//! A neighbour that falls silent is first *suspect*, after a few missing keepalives, and later *dead*. The session with
//! a suspect neighbour ends at once if something can take its place, and otherwise when it is dead.
//!
//! A session carries *packets*, which may be lost, and *updates*: the protocol's own messages, such as routes, which
//! arrive once and in order.
//!
//! ```text
//!  no link ── wanted, or it calls first ──▶ link in its handshake ──▶ session
//!     ▲                                          │ timeout              │ timeout, or its key is no longer certified
//!     └──────────────────────────────────────────┴──────────────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::Peer;
use dmux_mechanisms::{Backoff, RateLimiter, Verdict};
use ed25519_dalek::SigningKey;
use rand::Rng;
use rand::rngs::StdRng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::link::{Link, Received};
pub use crate::link::{Protocol, Rejection};

/// Time for which a router counts as certified after its registration has ended, as it does when its gateway fails.
const REGISTRATION_GRACE: Duration = Duration::from_secs(30);
/// Time after which a link without a session is replaced. It grows with each failure, because a handshake takes several
/// round trips, which may be slow.
const HANDSHAKE_TIMEOUT: Backoff = Backoff { min: Duration::from_secs(2), max: Duration::from_secs(8) };
/// Mean interval of key exchanges with routers that call first, because anyone can forge their addresses.
const KEY_EXCHANGE_COST: Duration = Duration::from_millis(1);

/// The value of `accepts_below` in [`Mesh::new`] for a mesh that has links only to the routers that it wants.
pub const ONLY_WANTED: usize = 0;

/// Datagrams for other routers.
pub type Datagrams = Vec<(Ipv4Addr, Vec<u8>)>;

/// The state of the link to a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NeighbourState {
    /// The gateway does not list it as a registered router.
    NotRegistered,
    /// It completes no handshake.
    Silent,
    Established,
}

/// A neighbour in a router's status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourStatus {
    pub address: Ipv4Addr,
    pub state: NeighbourState,
    /// Packets in this session.
    pub sent: u64,
    pub received: u64,
}

/// The part of a protocol that the mesh tells of its sessions, and asks for updates. It listens to the mesh's events,
/// not on a socket.
pub trait Listener {
    /// A message that reaches the neighbour once, and in order.
    type Update: Clone + Serialize + DeserializeOwned;

    /// A session has begun, or ended.
    fn changed(&mut self, neighbour: Ipv4Addr, is_established: bool);

    /// Whether this router can take over the work of a lost neighbour even if it has no other one. If not, it keeps a
    /// suspect neighbour until that is dead, unless another neighbour is alive.
    fn can_serve_alone(&self) -> bool {
        false
    }

    /// Whether [`next_update`](Self::next_update) may have an update for this neighbour.
    fn has_updates(&self, _for: Ipv4Addr) -> bool {
        false
    }

    /// The next update for this neighbour. It is asked for only when it can be sent.
    fn next_update(&mut self, _for: Ipv4Addr) -> Option<Self::Update> {
        None
    }
}

/// The content of a neighbour's datagram.
#[derive(Debug)]
pub enum Content<'a, Update> {
    Packet(&'a [u8]),
    /// Empty for datagrams of the session itself.
    Updates(Vec<Update>),
}

/// A router with which sessions are allowed.
#[derive(Debug)]
struct Certified {
    public_key: [u8; 32],
    /// The end of its registration; `None` while it is registered.
    left_at: Option<Duration>,
    /// Number of handshakes that have timed out since the last session.
    failed_handshakes: u32,
}

#[derive(Debug)]
struct Neighbour<Update> {
    link: Link<Update>,
    /// The end of the link, unless it has a session by then.
    handshake_until: Duration,
    public_key: [u8; 32],
    sent: u64,
    received: u64,
}

/// The links of one router. `Update` is the type of the messages that arrive reliably and in order.
#[derive(Debug)]
pub struct Mesh<Update> {
    /// The protocol's name, and the interval of its keepalives.
    protocol: Protocol,
    own: Ipv4Addr,
    /// The key of this router's certificate, for the next sessions.
    pub key: SigningKey,
    /// The routers with which this one begins handshakes.
    pub wanted: BTreeSet<Ipv4Addr>,
    /// Other routers are accepted while there are fewer neighbours than this.
    accepts_below: usize,
    certified: BTreeMap<Ipv4Addr, Certified>,
    neighbours: BTreeMap<Ipv4Addr, Neighbour<Update>>,
    key_exchanges: RateLimiter,
    random: StdRng,
    /// Time of the next poll.
    due: Duration,
    /// The datagrams that the caller has to send.
    pub output: Datagrams,
}

impl<Update: Clone + Serialize + DeserializeOwned> Mesh<Update> {
    /// A mesh without neighbours. Routers that call first are accepted while there are fewer than `accepts_below`
    /// links.
    pub fn new(protocol: Protocol, own: Ipv4Addr, key: SigningKey, accepts_below: usize, random: StdRng) -> Self {
        Self {
            protocol,
            own,
            key,
            wanted: BTreeSet::new(),
            accepts_below,
            certified: BTreeMap::new(),
            neighbours: BTreeMap::new(),
            key_exchanges: RateLimiter::default(),
            random,
            due: Duration::ZERO,
            output: Datagrams::new(),
        }
    }

    /// Takes the list of the registered routers.
    pub fn set_peers(&mut self, now: Duration, peers: &[Peer]) {
        self.due = self.due.min(now);

        // All routers count as having left, and then the listed ones are entered anew.
        for certified in self.certified.values_mut() {
            certified.left_at.get_or_insert(now);
        }
        for peer in peers.iter().filter(|peer| peer.address != self.own) {
            let failed_handshakes = self.certified.get(&peer.address).map_or(0, |known| known.failed_handshakes);
            self.certified
                .insert(peer.address, Certified { public_key: peer.public_key, left_at: None, failed_handshakes });
        }
    }

    /// A new link to a router. `None` unless it is certified with a valid key.
    fn new_neighbour(&mut self, now: Duration, address: Ipv4Addr) -> Option<Neighbour<Update>> {
        let Certified { public_key, failed_handshakes, .. } = *self.certified.get(&address)?;
        // The nonce is never 0, which in a handshake's message stands for a nonce that is still unknown.
        let nonce = self.random.next_u64().max(1);
        let link = Link::new(now, self.protocol, (self.own, &self.key), (address, &public_key), nonce)?;
        let handshake_until = now + HANDSHAKE_TIMEOUT.nth(failed_handshakes);
        Some(Neighbour { link, handshake_until, public_key, sent: 0, received: 0 })
    }

    /// Handles a datagram of another router, which is decrypted in place.
    pub fn receive<'a>(
        &mut self,
        now: Duration,
        from: Ipv4Addr,
        datagram: &'a mut [u8],
        listener: &mut impl Listener<Update = Update>,
    ) -> Result<Content<'a, Update>, Rejection> {
        let received = match self.neighbours.get_mut(&from) {
            Some(neighbour) => neighbour.link.receive(now, datagram)?,
            None => self.accept(now, from, datagram).ok_or(Rejection::NotANeighbour)?,
        };

        let mut updates = Vec::new();
        match received {
            Received::Packet(packet) => {
                self.neighbours.entry(from).and_modify(|neighbour| neighbour.received += 1);
                return Ok(Content::Packet(packet));
            }
            Received::Nothing => {}
            Received::Updates(received) => updates = received,
            Received::Answer(answer) => self.output.push((from, answer)),
            Received::Established(answer) => {
                let forward_secrecy =
                    self.neighbours.get(&from).is_some_and(|known| !known.link.lacks_forward_secrecy());
                tracing::info!(neighbour = %from, forward_secrecy, "the session with a neighbour is established");
                let is_established = true;
                listener.changed(from, is_established);
                self.output.push((from, answer));
            }
        }

        // An acknowledgement or updates may be due now.
        self.due = self.due.min(now);
        Ok(Content::Updates(updates))
    }

    /// Handles the datagram of a router that calls first.
    fn accept<'a>(&mut self, now: Duration, from: Ipv4Addr, datagram: &'a mut [u8]) -> Option<Received<'a, Update>> {
        let may_call = self.neighbours.len() < self.accepts_below && self.certified.contains_key(&from);
        let burst = self.protocol.interval;
        if !may_call || !self.key_exchanges.admits(now, KEY_EXCHANGE_COST, burst) {
            return None;
        }

        // The new link is kept only if it takes the datagram as a part of its handshake.
        let mut neighbour = self.new_neighbour(now, from)?;
        let received = neighbour.link.receive(now, datagram).ok()?;
        self.neighbours.insert(from, neighbour);
        Some(received)
    }

    /// Sends a packet, which is lost without a session.
    pub fn send(&mut self, to: Ipv4Addr, header: &impl Serialize, payload: &[u8]) {
        if let Some(neighbour) = self.neighbours.get_mut(&to)
            && let Some(datagram) = neighbour.link.seal_packet(header, payload)
        {
            neighbour.sent += 1;
            self.output.push((to, datagram));
        }
    }

    /// The neighbours with a session.
    pub fn established(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.neighbours.iter().filter(|(_, neighbour)| neighbour.link.is_established()).map(|(address, _)| *address)
    }

    /// The wanted neighbours that are registered, and have no session.
    pub fn unreachable(&self) -> Vec<Ipv4Addr> {
        let is_registered =
            |address: &Ipv4Addr| self.certified.get(address).is_some_and(|known| known.left_at.is_none());
        let has_session =
            |address: &Ipv4Addr| self.neighbours.get(address).is_some_and(|neighbour| neighbour.link.is_established());
        self.wanted.iter().copied().filter(|address| is_registered(address) && !has_session(address)).collect()
    }

    /// Time of the next [`poll`](Self::poll).
    pub fn due(&self) -> Duration {
        self.due
    }

    /// Ends and begins sessions, and sends the handshakes' messages, keepalives and updates.
    pub fn poll(&mut self, now: Duration, listener: &mut impl Listener<Update = Update>) {
        self.certified.retain(|_, certified| certified.left_at.is_none_or(|at| now < at + REGISTRATION_GRACE));
        self.end_links(now, listener);

        let missing: Vec<_> =
            self.wanted.iter().filter(|wanted| !self.neighbours.contains_key(wanted)).copied().collect();
        for address in missing {
            if let Some(neighbour) = self.new_neighbour(now, address) {
                self.neighbours.insert(address, neighbour);
            }
        }

        self.due = now + self.protocol.interval;
        for (&address, Neighbour { link, .. }) in &mut self.neighbours {
            let updates = std::iter::from_fn(|| listener.next_update(address));
            // Only the link to a wanted neighbour begins a handshake. The others just answer.
            let wants_session = self.wanted.contains(&address);
            let datagrams = link.poll(now, wants_session, updates);
            self.output.extend(datagrams.into_iter().map(|datagram| (address, datagram)));

            // The next poll is when a link has something to send, or when its neighbour would become suspect or dead.
            self.due = self.due.min(link.due(listener.has_updates(address)));
            if let Some(due) = link.verdict_due(now) {
                self.due = self.due.min(due);
            }
        }
    }

    /// Ends the links to neighbours that are no longer certified, that complete no handshake, or that are silent.
    fn end_links(&mut self, now: Duration, listener: &mut impl Listener<Update = Update>) {
        for neighbour in self.neighbours.values_mut() {
            // If this poll is late, the delay does not count as the neighbour's silence.
            neighbour.link.discount_own_stall(now, self.due);
        }

        // A suspect neighbour is dropped only if something can take its place. Otherwise it is kept until it is dead.
        let is_alive = |link: &Link<Update>| link.is_established() && link.verdict(now) == Verdict::Alive;
        let has_alternative = listener.can_serve_alone() || self.neighbours.values().any(|other| is_alive(&other.link));
        let ending_verdict = if has_alternative { Verdict::Suspect } else { Verdict::Dead };

        // A link in its handshake ends quietly. The end of a session has a cause, and the listener learns of it.
        self.neighbours.retain(|address, Neighbour { link, handshake_until, public_key, .. }| {
            let certified = self.certified.get_mut(address).filter(|known| known.public_key == *public_key);
            let cause = match certified {
                None if !link.is_established() => return false,
                None => "its key is no longer registered",
                Some(certified) if !link.is_established() => {
                    if now < *handshake_until {
                        return true;
                    }
                    certified.failed_handshakes = certified.failed_handshakes.saturating_add(1);
                    return false;
                }
                Some(certified) => {
                    certified.failed_handshakes = 0;
                    // Verdicts are ordered: alive, suspect, dead.
                    if link.verdict(now) < ending_verdict {
                        return true;
                    }
                    "it is silent"
                }
            };
            tracing::warn!(neighbour = %address, "the session with a neighbour has ended: {cause}");
            let is_established = false;
            listener.changed(*address, is_established);
            false
        });
    }

    /// The wanted neighbours, and all others with a link.
    pub fn status(&self) -> Vec<NeighbourStatus> {
        let addresses: BTreeSet<_> = self.wanted.iter().chain(self.neighbours.keys()).copied().collect();
        addresses.into_iter().map(|address| self.status_of(address)).collect()
    }

    fn status_of(&self, address: Ipv4Addr) -> NeighbourStatus {
        // Each poll gives a link to all wanted routers that are certified, so one without a link is not.
        let Some(Neighbour { link, sent, received, .. }) = self.neighbours.get(&address) else {
            return NeighbourStatus { address, state: NeighbourState::NotRegistered, sent: 0, received: 0 };
        };
        let state = if link.is_established() { NeighbourState::Established } else { NeighbourState::Silent };
        NeighbourStatus { address, state, sent: *sent, received: *received }
    }
}
