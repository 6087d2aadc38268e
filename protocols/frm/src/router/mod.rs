//! A multicast router. With its hosts it forms one *domain*. It has no IO: `dmux frm` and the simulation drive it
//! through [`daemon::Router`].
//!
//! ```text
//!  a host's packet ─────── originate ─┬─▶ this domain's members
//!                                     └─▶ neighbours, with a tree of the paths to all domains with members
//!  a neighbour's packet ── forward ───┬─▶ this domain's members, if the tree says so
//!                                     └─▶ the next neighbours in the tree
//! ```
//!
//! `hosts` and `members` face the hosts. `backbone`, `routes` and `tree` face the other domains.
//!
//! A packet's *tree* is a Bloom filter of the links that it is to take, which travels in its header. So only the
//! sender's router needs to know where a group has members.

mod backbone;
mod group_filter;
mod hosts;
mod members;
mod routes;
mod tree;

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::{Peer, ReturnPath};
use dmux_overlay::encoding::{decode, encode};
use dmux_overlay::hosts::Messages;
use dmux_overlay::mesh::{Datagrams, NeighbourStatus};
use dmux_overlay::{count, daemon};
use ed25519_dalek::SigningKey;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::ip::Packet;
use crate::message::ToHost;
use crate::{DropReason, Drops, igmp};
use backbone::Backbone;
pub use backbone::MAX_NEIGHBOURS;
use hosts::Hosts;
use tree::Tree;

/// The settings of a router.
#[derive(Debug, Clone)]
pub struct Config {
    pub address: Ipv4Addr,
    /// The key of the router's certificate.
    pub key: SigningKey,
    /// The only neighbours. Without any, the router selects some, and accepts all registered routers.
    pub neighbours: Vec<Ipv4Addr>,
    /// Maximum sending rate of each host, bit/s.
    pub host_rate: u64,
}

/// The state and the counters of a router, for its operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub address: Ipv4Addr,
    pub hosts: usize,
    /// Groups with members in this domain.
    pub groups: usize,
    pub neighbours: Vec<NeighbourStatus>,
    /// Other domains with a route.
    pub domains: usize,
    /// Memory of all routes and group filters.
    pub route_bytes: usize,
    /// Cached trees of this domain's senders.
    pub trees: usize,
    /// Packets from hosts, and copies to hosts.
    pub from_hosts: u64,
    pub to_hosts: u64,
    pub dropped: Drops,
}

/// The protocol's state on one router. Times are monotonic, from any common start.
#[derive(Debug)]
pub struct Router {
    address: Ipv4Addr,
    hosts: Hosts,
    backbone: Backbone,
    from_hosts: u64,
    to_hosts: u64,
    dropped: Drops,
}

impl Router {
    /// `seed` must be secret, and new at each start.
    pub fn new(config: Config, seed: [u8; 32]) -> Self {
        let mut random = StdRng::from_seed(seed);
        let cookie_secret = random.random();
        let instance = random.next_u32();
        let filter_salt = random.next_u64();
        Self {
            address: config.address,
            hosts: Hosts::new(cookie_secret, instance, filter_salt, config.host_rate),
            backbone: Backbone::new(config.address, config.key, &config.neighbours, random),
            from_hosts: 0,
            to_hosts: 0,
            dropped: Drops::new(),
        }
    }

    /// Sends the packet of one of this domain's hosts to all members of its group.
    fn originate(&mut self, sender: ReturnPath, packet: &Packet<'_>) -> Result<(), DropReason> {
        let bytes = decremented(packet)?;
        self.from_hosts += 1;
        self.backbone.originate(packet, &bytes);
        self.deliver(packet, &bytes, Some(sender));
        Ok(())
    }

    /// Handles a neighbour's packet, whose header is its tree.
    fn forward(&mut self, from: Ipv4Addr, bytes: &[u8]) -> Result<(), DropReason> {
        let (tree, bytes): (Tree, _) = decode(bytes)?;
        tree.check()?;
        let packet = Packet::parse(bytes).filter(|packet| !igmp::is_control(packet)).ok_or(DropReason::Malformed)?;
        let bytes = decremented(&packet)?;

        let is_transit = self.backbone.forward(from, &tree, &bytes);
        if tree.reaches_hosts() {
            let has_members = self.deliver(&packet, &bytes, None);
            if !has_members {
                return Err(DropReason::NoMembers);
            }
        } else if !is_transit {
            // The tree neither ends here nor goes on, so a false positive of its Bloom filter has brought the packet.
            return Err(DropReason::OffTree);
        }
        Ok(())
    }

    /// Copies a packet to this domain's members, except for its sender. Returns whether there is one.
    fn deliver(&mut self, packet: &Packet<'_>, bytes: &[u8], sender: Option<ReturnPath>) -> bool {
        let paths: Vec<_> = self.hosts.members.receivers(packet).filter(|path| Some(*path) != sender).collect();
        if paths.is_empty() {
            return false;
        }
        self.to_hosts += paths.len() as u64;
        self.hosts.output.push((paths, encode(&ToHost::Packet { instance: self.hosts.instance }, bytes)));
        true
    }
}

impl daemon::Router for Router {
    const PROTOCOL: u16 = crate::PROTOCOL;
    const PORT: u16 = 51702;
    const OWN_PORT: u16 = 51708;
    type Status = Status;

    /// Missing neighbours affect hosts only if none is left, because routes may lead around them otherwise.
    fn unreachable(&self) -> (Vec<Ipv4Addr>, bool) {
        let is_isolated = self.backbone.mesh.established().next().is_none();
        let missing = self.backbone.mesh.unreachable();
        (missing, is_isolated)
    }

    fn set_key(&mut self, key: SigningKey) {
        self.backbone.mesh.key = key;
    }

    fn set_peers(&mut self, now: Duration, peers: &[Peer]) {
        self.backbone.set_peers(now, peers);
    }

    fn receive_from_host(&mut self, now: Duration, path: ReturnPath, message: &[u8]) {
        let result = match self.hosts.receive(now, path, message) {
            Ok(Some(packet)) => self.originate(path, &packet),
            Ok(None) => Ok(()),
            Err(reason) => Err(reason),
        };
        count(&mut self.dropped, result);
    }

    fn receive_from_router(&mut self, now: Duration, from: Ipv4Addr, datagram: &mut [u8]) {
        let result = match self.backbone.receive(now, from, datagram) {
            Ok(Some(bytes)) => self.forward(from, bytes),
            Ok(None) => Ok(()),
            Err(reason) => Err(reason),
        };
        count(&mut self.dropped, result);
    }

    fn due(&self) -> Duration {
        // A change of this domain's groups is announced at once.
        if self.hosts.members.filter.has_changed() { Duration::ZERO } else { self.backbone.mesh.due() }
    }

    fn poll(&mut self, now: Duration) {
        self.hosts.expire(now);
        let Backbone { mesh, routing, .. } = &mut self.backbone;
        if let Some(filter) = self.hosts.members.filter.take_change() {
            routing.routes.set_own_filter(filter);
        }
        mesh.poll(now, routing);
    }

    fn output(&mut self) -> (&mut Messages, &mut Datagrams) {
        (&mut self.hosts.output, &mut self.backbone.mesh.output)
    }

    fn status(&self) -> Status {
        let Backbone { mesh, routing, .. } = &self.backbone;
        Status {
            address: self.address,
            hosts: self.hosts.count(),
            groups: self.hosts.members.group_count(),
            neighbours: mesh.status(),
            domains: routing.routes.domain_count(),
            route_bytes: routing.routes.bytes(),
            trees: routing.trees.len(),
            from_hosts: self.from_hosts,
            to_hosts: self.to_hosts,
            dropped: self.dropped.clone(),
        }
    }
}

/// A copy of a packet with its TTL decremented.
fn decremented(packet: &Packet<'_>) -> Result<Vec<u8>, DropReason> {
    if packet.ttl > 1 { Ok(packet.with_ttl(packet.ttl - 1)) } else { Err(DropReason::TtlExpired) }
}
