//! The side of a multicast router that faces other routers: its neighbours, their routes, and forwarding by trees.
//! `Router` passes it the datagrams of neighbours, and the packets that its own hosts send.
//!
//! A *domain* is one router with its hosts, and is named by that router's address. Neighbours exchange routes, each
//! with a Bloom filter of the groups that have members in its domain. From these, the sender's router computes a
//! packet's *tree*: the paths to all domains with members. The tree travels in the packet's header, so routers in
//! transit need no state for groups.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use dmux_kit::router::Peer;
use dmux_overlay::mesh::{self, Content, Mesh, ONLY_WANTED};
use ed25519_dalek::SigningKey;
use rand::Rng;
use rand::rngs::StdRng;

use super::group_filter::Key;
use super::routes::{Domain, Routes, Update};
use super::tree::{self, Tree};
use crate::DropReason;
use crate::ip::Packet;

/// Maximum number of neighbours. A tree is a Bloom filter, so each neighbour is a chance for a false positive, which
/// sends a stray copy. With more neighbours, such copies would die out slowly.
pub const MAX_NEIGHBOURS: usize = 64;
/// Number of nearest routers that become neighbours unless some are configured.
const NEAREST: usize = 3;
/// Maximum number of cached trees.
const MAX_TREES: usize = 1 << 16;
/// The name in the sessions' keys, and the interval of their keepalives.
const SESSIONS: mesh::Protocol = mesh::Protocol { name: "frm", interval: Duration::from_millis(250) };

/// The routes, and the trees that are made from them.
#[derive(Debug)]
pub struct Routing {
    pub routes: Routes,
    /// The cached trees of this domain's senders, by source and group. Each tree has the neighbour that gets it.
    pub trees: HashMap<(IpAddr, IpAddr), Vec<(Domain, Tree)>>,
}

/// The mesh of sessions reports each neighbour that comes or goes, and fetches the route updates for each.
impl mesh::Listener for Routing {
    type Update = Update;

    fn changed(&mut self, neighbour: Domain, is_established: bool) {
        self.trees.clear();
        if is_established {
            self.routes.add_neighbour(neighbour);
        } else {
            self.routes.remove_neighbour(neighbour);
        }
    }

    fn has_updates(&self, neighbour: Domain) -> bool {
        self.routes.has_pending(neighbour)
    }

    fn next_update(&mut self, neighbour: Domain) -> Option<Update> {
        self.routes.next_update(neighbour)
    }
}

/// The sessions with the neighbours, and the routes that they have sent.
#[derive(Debug)]
pub struct Backbone {
    own: Domain,
    /// Whether the operator has named the neighbours. Otherwise the router selects them.
    is_configured: bool,
    pub mesh: Mesh<Update>,
    pub routing: Routing,
    /// The seed of the hashes in a tree. It changes with each new tree, so that trees have different false positives.
    salt: u64,
}

impl Backbone {
    /// With `configured` neighbours the router accepts no others. Without any, it selects some and accepts all.
    pub fn new(own: Domain, key: SigningKey, configured: &[Domain], mut random: StdRng) -> Self {
        let is_configured = !configured.is_empty();
        let salt = random.next_u64();
        // The mesh accepts routers that it has not selected only while it has fewer neighbours than this.
        let accepts_below = if is_configured { ONLY_WANTED } else { MAX_NEIGHBOURS };
        let mut mesh = Mesh::new(SESSIONS, own, key, accepts_below, random);
        mesh.wanted.extend(configured);
        Self { own, is_configured, mesh, routing: Routing { routes: Routes::new(own), trees: HashMap::new() }, salt }
    }

    /// Takes the list of the registered routers. Unless neighbours are configured, the nearest ones become neighbours.
    pub fn set_peers(&mut self, now: Duration, peers: &[Peer]) {
        self.mesh.set_peers(now, peers);
        if self.is_configured {
            return;
        }

        // Each router also selects the one with the next address. This ring connects distant groups of routers.
        let mut peers: Vec<_> = peers.iter().filter(|peer| peer.address != self.own).collect();
        // Higher addresses sort first, so the successor of the highest address is the lowest.
        let successor = peers.iter().map(|peer| peer.address).min_by_key(|address| (*address < self.own, *address));

        peers.sort_by_key(|peer| (peer.distance_us.unwrap_or(u32::MAX), peer.address));
        self.mesh.wanted = peers.iter().take(NEAREST).map(|peer| peer.address).chain(successor).collect();
    }

    /// Handles a neighbour's datagram. If it carries a packet, returns the bytes of the tree and the packet.
    pub fn receive<'a>(
        &mut self,
        now: Duration,
        from: Domain,
        datagram: &'a mut [u8],
    ) -> Result<Option<&'a [u8]>, DropReason> {
        match self.mesh.receive(now, from, datagram, &mut self.routing)? {
            Content::Packet(packet) => Ok(Some(packet)),
            Content::Updates(updates) => {
                // All updates are applied, and the first error counts.
                let mut result = Ok(());
                for update in updates {
                    self.routing.trees.clear();
                    result = result.and(self.routing.routes.receive(from, update));
                }
                result.map(|()| None)
            }
        }
    }

    /// Sends a packet of one of this domain's hosts to all domains with members. `bytes` is the packet with its TTL
    /// decremented. Its trees are computed once, and are cached until a route changes.
    pub fn originate(&mut self, packet: &Packet<'_>, bytes: &[u8]) {
        let Packet { source, destination: group, .. } = *packet;
        let Routing { routes, trees } = &mut self.routing;
        if trees.len() >= MAX_TREES {
            trees.clear();
        }

        let trees = trees.entry((source, group)).or_insert_with(|| {
            // Members have joined either the whole group, or only some of its sources.
            let whole_group = Key::new(group, None);
            let this_source = Key::new(group, Some(source));
            let paths = routes.paths_to_members([whole_group, this_source]);

            // Any random number will do as the first salt: the complement has no meaning of its own.
            self.salt = dmux_wire::splitmix::finalise(self.salt);
            let first_salt = !self.salt;

            // Salts are tried until no false positive takes a stray copy to the hosts of one of the checked domains.
            // In a larger network the other domains go unchecked, so their hosts may get a packet twice.
            let checked_domains = routes.known_domains(tree::MAX_CHECKED);
            tree::encode(paths, &checked_domains, first_salt)
        });
        for (neighbour, tree) in trees.iter() {
            self.mesh.send(*neighbour, tree, bytes);
        }
    }

    /// Sends a packet in transit to the neighbours in its tree. Returns whether there is one.
    pub fn forward(&mut self, from: Domain, tree: &Tree, bytes: &[u8]) -> bool {
        let others = self.mesh.established().filter(|neighbour| *neighbour != from);
        // `towards` gives the header for a neighbour, or `None` if the edge to it is not in the tree.
        let next: Vec<_> = others.filter_map(|neighbour| Some((neighbour, tree.towards(neighbour)?))).collect();
        for (neighbour, tree) in &next {
            self.mesh.send(*neighbour, tree, bytes);
        }
        !next.is_empty()
    }
}
