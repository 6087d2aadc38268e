//! The side of a router that faces other domains: neighbours, routes, and forwarding by trees.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use dmux_kit::router::Peer;
use ed25519_dalek::SigningKey;
use rand::Rng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::group_filter::{GroupFilter, Key};
use super::link::{INTERVAL, Link, Received};
use super::rate::RateLimiter;
use super::routes::{Domain, Routes};
use super::tree::{self, Tree};
use crate::DropReason;
use crate::ip::Packet;

/// Maximum number of neighbours. With more, copies that have left their tree would die out slowly.
pub const MAX_NEIGHBOURS: usize = 64;
/// Number of nearest routers that become neighbours unless some are configured.
const NEAREST: usize = 3;
/// Time for which a router counts as certified after its registration has ended, as it does when its gateway fails.
const REGISTRATION_GRACE: Duration = Duration::from_secs(30);
/// Mean interval of key exchanges with routers that call first, because anyone can forge their addresses.
const KEY_EXCHANGE_COST: Duration = Duration::from_millis(1);
/// Maximum number of cached trees.
const MAX_TREES: usize = 1 << 16;

/// Datagrams for other routers.
pub type Datagrams = Vec<(Domain, Vec<u8>)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NeighbourState {
    /// The gateway does not list it as a registered router.
    NotRegistered,
    /// It does not answer hellos.
    Silent,
    Established,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourStatus {
    pub address: Domain,
    pub state: NeighbourState,
    /// Packets for groups in this session.
    pub sent: u64,
    pub received: u64,
}

#[derive(Debug)]
struct Certified {
    public_key: [u8; 32],
    /// `None` while it is registered.
    left_at: Option<Duration>,
}

#[derive(Debug)]
struct Neighbour {
    link: Link,
    public_key: [u8; 32],
    sent: u64,
    received: u64,
}

#[derive(Debug)]
pub struct Backbone {
    own: Domain,
    key: SigningKey,
    /// Whether only the `wanted` routers may be neighbours.
    is_configured: bool,
    /// The routers to which this one sends hellos.
    wanted: BTreeSet<Domain>,
    certified: BTreeMap<Domain, Certified>,
    neighbours: BTreeMap<Domain, Neighbour>,
    routes: Routes,
    /// The trees of this domain's senders, by source and group. Transit routers have none.
    trees: HashMap<(IpAddr, IpAddr), Vec<(Domain, Tree)>>,
    key_exchanges: RateLimiter,
    random: StdRng,
    due: Duration,
}

impl Backbone {
    pub fn new(own: Domain, key: SigningKey, configured: &[Domain], random: StdRng) -> Self {
        Self {
            own,
            key,
            is_configured: !configured.is_empty(),
            wanted: configured.iter().copied().collect(),
            certified: BTreeMap::new(),
            neighbours: BTreeMap::new(),
            routes: Routes::new(own),
            trees: HashMap::new(),
            key_exchanges: RateLimiter::default(),
            random,
            due: Duration::ZERO,
        }
    }

    /// Uses a renewed key for later sessions.
    pub fn set_key(&mut self, key: SigningKey) {
        self.key = key;
    }

    /// Takes the list of the other registered routers.
    pub fn set_peers(&mut self, now: Duration, peers: &[Peer]) {
        self.due = self.due.min(now);
        for certified in self.certified.values_mut() {
            certified.left_at.get_or_insert(now);
        }
        let mut peers: Vec<_> = peers.iter().filter(|peer| peer.address != self.own).collect();
        for peer in &peers {
            self.certified.insert(peer.address, Certified { public_key: peer.public_key, left_at: None });
        }
        if !self.is_configured {
            // The ring of addresses connects all routers, also distant groups of them.
            let successor = peers.iter().map(|peer| peer.address).min_by_key(|address| (*address < self.own, *address));
            peers.sort_by_key(|peer| (peer.distance_us.unwrap_or(u32::MAX), peer.address));
            self.wanted = peers.iter().take(NEAREST).map(|peer| peer.address).chain(successor).collect();
        }
    }

    pub fn set_own_filter(&mut self, filter: GroupFilter) {
        self.routes.set_own_filter(filter);
    }

    fn new_neighbour(&mut self, now: Duration, address: Domain) -> Option<Neighbour> {
        let public_key = self.certified.get(&address)?.public_key;
        let link = Link::new(now, (self.own, &self.key), (address, &public_key), self.random.next_u64().max(1))?;
        Some(Neighbour { link, public_key, sent: 0, received: 0 })
    }

    /// Handles a datagram. Returns its packet, if it has one.
    pub fn receive<'a>(
        &mut self,
        now: Duration,
        from: Domain,
        datagram: &'a mut [u8],
        out: &mut Datagrams,
    ) -> Result<Option<(Tree, &'a [u8])>, DropReason> {
        let received = match self.neighbours.get_mut(&from) {
            Some(neighbour) => {
                let received = neighbour.link.receive(now, datagram)?;
                if let Received::Packet(tree, packet) = received {
                    neighbour.received += 1;
                    return Ok(Some((tree, packet)));
                }
                received
            }
            None => self.accept(now, from, datagram).ok_or(DropReason::NotANeighbour)?,
        };
        self.due = self.due.min(now);
        match received {
            Received::Nothing | Received::Packet(..) => Ok(None),
            Received::Answer(hello) => {
                out.push((from, hello));
                Ok(None)
            }
            Received::Established(hello) => {
                tracing::info!(neighbour = %from, "the session with a neighbour is established");
                self.routes.add_neighbour(from);
                out.push((from, hello));
                Ok(None)
            }
            Received::Updates(updates) => {
                self.trees.clear();
                let results = updates.into_iter().map(|update| self.routes.receive(from, update));
                results.fold(Ok(()), Result::and).map(|()| None)
            }
        }
    }

    /// Handles the datagram of a router that calls first.
    fn accept<'a>(&mut self, now: Duration, from: Domain, datagram: &'a mut [u8]) -> Option<Received<'a>> {
        let may_call =
            !self.is_configured && self.neighbours.len() < MAX_NEIGHBOURS && self.certified.contains_key(&from);
        if !may_call || !self.key_exchanges.admits(now, KEY_EXCHANGE_COST, INTERVAL) {
            return None;
        }
        let mut neighbour = self.new_neighbour(now, from)?;
        let received = neighbour.link.receive(now, datagram).ok()?;
        self.neighbours.insert(from, neighbour);
        Some(received)
    }

    /// Sends a packet of one of this domain's hosts to all domains with members. `bytes` has the TTL for them.
    pub fn originate(&mut self, packet: &Packet<'_>, bytes: &[u8], out: &mut Datagrams) {
        let Packet { source, destination: group, .. } = *packet;
        if self.trees.len() >= MAX_TREES {
            self.trees.clear();
        }
        let trees = self.trees.entry((source, group)).or_insert_with(|| {
            let keys = [None, Some(source)].map(|source| Key::new(group, source));
            tree::encode(self.routes.paths_to_members(keys), self.random.next_u64())
        });
        for (address, tree) in trees {
            if let Some(neighbour) = self.neighbours.get_mut(address) {
                out.extend(neighbour.send(tree.clone(), bytes).map(|datagram| (*address, datagram)));
            }
        }
    }

    /// Sends a packet in transit to the neighbours in its tree. Returns whether there is one.
    pub fn forward(&mut self, from: Domain, tree: &Tree, bytes: &[u8], out: &mut Datagrams) -> bool {
        let before = out.len();
        let others = self.neighbours.iter_mut().filter(|(address, _)| **address != from);
        out.extend(others.filter_map(|(to, neighbour)| Some((*to, neighbour.send(tree.towards(*to)?, bytes)?))));
        out.len() > before
    }

    /// Time of the next [`poll`](Self::poll).
    pub fn due(&self) -> Duration {
        self.due
    }

    /// Ends and begins sessions, and sends hellos, keepalives and updates.
    pub fn poll(&mut self, now: Duration, out: &mut Datagrams) {
        let late = now.saturating_sub(self.due);
        self.certified.retain(|_, certified| certified.left_at.is_none_or(|at| now < at + REGISTRATION_GRACE));
        self.neighbours.retain(|address, neighbour| {
            if late > INTERVAL {
                neighbour.link.stalled(late);
            }
            let is_certified = self.certified.get(address).is_some_and(|now| now.public_key == neighbour.public_key);
            let stays = is_certified && !neighbour.link.has_expired(now);
            if !stays && neighbour.link.is_established() {
                let cause = if is_certified { "it is silent" } else { "its key is no longer registered" };
                tracing::warn!(neighbour = %address, "the session with a neighbour has ended: {cause}");
                self.routes.remove_neighbour(*address);
                self.trees.clear();
            }
            stays
        });
        let missing: Vec<_> =
            self.wanted.iter().filter(|wanted| !self.neighbours.contains_key(wanted)).copied().collect();
        for address in missing {
            let neighbour = self.new_neighbour(now, address);
            self.neighbours.extend(neighbour.map(|neighbour| (address, neighbour)));
        }
        self.due = now + INTERVAL;
        for (&address, Neighbour { link, .. }) in &mut self.neighbours {
            let updates = std::iter::from_fn(|| self.routes.next_update(address));
            let datagrams = link.poll(now, self.wanted.contains(&address), updates);
            out.extend(datagrams.into_iter().map(|datagram| (address, datagram)));
            self.due = self.due.min(link.due(self.routes.has_pending(address)));
        }
    }

    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    pub fn cached_trees(&self) -> usize {
        self.trees.len()
    }

    pub fn neighbours(&self) -> Vec<NeighbourStatus> {
        let addresses: BTreeSet<_> = self.wanted.iter().chain(self.neighbours.keys()).copied().collect();
        let status = |address| match self.neighbours.get(&address) {
            Some(Neighbour { link, sent, received, .. }) => {
                let state = if link.is_established() { NeighbourState::Established } else { NeighbourState::Silent };
                NeighbourStatus { address, state, sent: *sent, received: *received }
            }
            None => NeighbourStatus { address, state: NeighbourState::NotRegistered, sent: 0, received: 0 },
        };
        addresses.into_iter().map(status).collect()
    }
}

impl Neighbour {
    fn send(&mut self, tree: Tree, packet: &[u8]) -> Option<Vec<u8>> {
        let datagram = self.link.seal_packet(tree, packet)?;
        self.sent += 1;
        Some(datagram)
    }
}
