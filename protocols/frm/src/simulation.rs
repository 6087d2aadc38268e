//! Multicast routers and their hosts in simulated time, for tests and for `dmux-bench multicast`. Both run their real
//! code, while the network and the hosts' kernels are simulated. A seed determines a run.
//!
//! A *domain* is one router with its hosts. Domains and hosts are numbered from 0. Each step of time collects the
//! datagrams that all machines have queued, and delivers those that are not lost.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_kit::router::{PATH_LEN, Peer, ReturnPath};
use dmux_overlay::daemon::Router as _;
use ed25519_dalek::SigningKey;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::host::Host;
use crate::identity::Identity;
use crate::igmp::{self, Change};
use crate::ip::{self, Packet};
use crate::router::{Config, Router};
use crate::scope::Scope;

/// The delay of each link, which is also the step of time.
pub const DELAY: Duration = Duration::from_millis(5);
/// Maximum sending rate of a host, bit/s.
pub const HOST_RATE: u64 = 50_000_000;

/// A datagram in flight.
#[derive(Debug)]
enum Datagram {
    ToRouter { host: usize, bytes: Vec<u8> },
    ToHost { path: ReturnPath, bytes: Vec<u8> },
    BetweenRouters { from: usize, to: usize, bytes: Vec<u8> },
}

/// A host with the part of its kernel that answers queries.
#[derive(Debug)]
pub struct SimulatedHost {
    pub host: Host,
    /// The router that its packets reach, and its return path.
    pub domain: usize,
    pub path: ReturnPath,
    source: Ipv4Addr,
    /// The record of each group, for the answers to queries.
    joined: BTreeMap<Ipv4Addr, Vec<u8>>,
    /// The packets for its programs.
    pub received: Vec<Vec<u8>>,
}

/// The machines, and the network between them.
#[derive(Debug)]
pub struct Simulation {
    pub now: Duration,
    /// `None` while a router is dead.
    pub routers: Vec<Option<Router>>,
    pub hosts: Vec<SimulatedHost>,
    /// Probability that a datagram is lost.
    pub loss: f64,
    /// Datagrams from the first domain to the second are lost.
    pub blocked: Vec<(usize, usize)>,
    /// The lengths of the datagrams between routers, if this is `Some`.
    pub backbone_lengths: Option<Vec<usize>>,
    /// The pairs of domains that are configured as neighbours.
    links: Vec<(usize, usize)>,
    /// All routers, as the cluster would list them.
    peers: Vec<Peer>,
    in_flight: VecDeque<Datagram>,
    random: StdRng,
}

/// The address of a domain's router.
pub fn address(domain: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + domain as u32)
}

/// The key of a router or a host.
pub fn key(number: usize) -> SigningKey {
    let mut seed = [1; 32];
    seed[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
    SigningKey::from_bytes(&seed)
}

/// A *return path*, which is the address at which a router reaches a host, for each number. Numbers that differ only in
/// their lowest 16 bits get paths with the same public IP address, like hosts behind one NAT.
pub fn path(number: usize) -> ReturnPath {
    let mut path = [0; PATH_LEN];

    // A path ends with the host's address, its port, and two more bytes. The number's lowest 16 bits become the port.
    path[PATH_LEN - 10..PATH_LEN - 2].copy_from_slice(&(number as u64).to_be_bytes());
    ReturnPath(path)
}

impl Simulation {
    /// Domains with these links. Without any, the routers select their neighbours.
    pub fn new(domains: usize, links: &[(usize, usize)], seed: u64) -> Self {
        // These parts of a peer mean nothing in the simulation.
        const PORT: u16 = 1;
        const PROVIDER: u32 = 2;
        const GATEWAY: u16 = 1;
        let peer = |domain| Peer::new(address(domain), PORT, PROVIDER, GATEWAY, key(domain).verifying_key().to_bytes());
        let mut simulation = Self {
            now: Duration::ZERO,
            routers: (0..domains).map(|_| None).collect(),
            hosts: Vec::new(),
            loss: 0.0,
            blocked: Vec::new(),
            backbone_lengths: None,
            links: links.to_vec(),
            peers: (0..domains).map(peer).collect(),
            in_flight: VecDeque::new(),
            random: StdRng::seed_from_u64(seed),
        };
        (0..domains).for_each(|domain| simulation.start_router(domain, key(domain)));
        simulation
    }

    /// Starts a router anew, with this private key. The other routers accept it only if that is the domain's [`key`].
    pub fn start_router(&mut self, domain: usize, key: SigningKey) {
        let ends = self.links.iter().flat_map(|&(a, b)| [(a, b), (b, a)]);
        let neighbours = ends.filter(|(own, _)| *own == domain).map(|(_, other)| address(other)).collect();
        let config = Config { address: address(domain), key, neighbours, host_rate: HOST_RATE };
        let mut router = Router::new(config, self.random.random());
        router.set_peers(self.now, &self.peers);
        self.routers[domain] = Some(router);
    }

    /// Returns the number of the new host.
    pub fn add_host(&mut self, domain: usize, identity: &Identity, scope: Scope) -> usize {
        let number = self.hosts.len();
        self.hosts.push(SimulatedHost {
            host: Host::new(identity.clone(), scope, self.random.random()),
            domain,
            // Each host gets a public IP address of its own.
            path: path(number << 16),
            source: identity.sources.ipv4,
            joined: BTreeMap::new(),
            received: Vec::new(),
        });
        number
    }

    /// Sets the sources of a group that a host's programs want: `Exclude` without sources joins, `Include` leaves.
    pub fn listen(&mut self, host: usize, group: Ipv4Addr, mode: Change, sources: &[Ipv4Addr]) {
        let SimulatedHost { host, joined, .. } = &mut self.hosts[host];
        let report = igmp::report(mode, group, sources);
        host.receive_from_kernel(self.now, &report);
        if mode == Change::Include && sources.is_empty() {
            joined.remove(&group);
        } else {
            joined.insert(group, report);
        }
    }

    /// Lets a host's application send a UDP datagram to a group.
    pub fn send(&mut self, host: usize, group: Ipv4Addr, ttl: u8, payload: &[u8]) {
        let SimulatedHost { host, source, .. } = &mut self.hosts[host];
        host.receive_from_kernel(self.now, &ip::udp(*source, group, ttl, payload));
    }

    /// Sends a packet that reaches the host's router at once. Returns the number of its copies for other routers.
    pub fn send_at_once(&mut self, host: usize, group: Ipv4Addr, payload: &[u8]) -> usize {
        self.send(host, group, u8::MAX, payload);
        let domain = self.hosts[host].domain;
        let before = self.queued_for_routers(domain);
        if let Some(bytes) = self.hosts[host].host.output.to_router.pop() {
            self.arrive(Datagram::ToRouter { host, bytes });
        }
        self.queued_for_routers(domain) - before
    }

    fn queued_for_routers(&mut self, domain: usize) -> usize {
        let Some(router) = &mut self.routers[domain] else { return 0 };
        let (_, to_routers) = router.output();
        to_routers.len()
    }

    /// Lets this much time pass.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.collect_from_hosts();
            self.collect_from_routers();
            self.now += DELAY;
            while let Some(datagram) = self.in_flight.pop_front() {
                if !self.random.random_bool(self.loss) {
                    self.arrive(datagram);
                }
            }
        }
    }

    /// Runs the hosts' timers, plays their kernels, and takes their datagrams.
    fn collect_from_hosts(&mut self) {
        for (number, SimulatedHost { host, joined, received, .. }) in self.hosts.iter_mut().enumerate() {
            if self.now >= host.due() {
                host.poll(self.now);
            }

            for bytes in std::mem::take(&mut host.output.to_kernel) {
                match Packet::parse(&bytes).filter(igmp::is_control) {
                    // The simulated kernel has only IPv4 groups.
                    Some(query) if query.source.is_ipv6() => {}
                    Some(_) => joined.values().for_each(|report| host.receive_from_kernel(self.now, report)),
                    None => received.push(bytes),
                }
            }

            for bytes in host.output.to_router.drain(..) {
                self.in_flight.push_back(Datagram::ToRouter { host: number, bytes });
            }
        }
    }

    /// Runs the routers' timers, and takes their datagrams.
    fn collect_from_routers(&mut self) {
        for (from, router) in self.routers.iter_mut().enumerate() {
            let Some(router) = router else { continue };
            if self.now >= router.due() {
                router.poll(self.now);
            }

            let (to_hosts, to_routers) = router.output();
            for (to, bytes) in to_routers.drain(..) {
                if let Some(lengths) = &mut self.backbone_lengths {
                    lengths.push(bytes.len());
                }
                let to = (to.to_bits() - address(0).to_bits()) as usize;
                self.in_flight.push_back(Datagram::BetweenRouters { from, to, bytes });
            }
            for (paths, bytes) in to_hosts.drain(..) {
                self.in_flight.extend(paths.into_iter().map(|path| Datagram::ToHost { path, bytes: bytes.clone() }));
            }
        }
    }

    fn arrive(&mut self, datagram: Datagram) {
        match datagram {
            Datagram::ToRouter { host, bytes } => {
                let SimulatedHost { domain, path, .. } = self.hosts[host];
                if let Some(router) = &mut self.routers[domain] {
                    router.receive_from_host(self.now, path, &bytes);
                }
            }
            Datagram::ToHost { path, bytes } => {
                if let Some(simulated) = self.hosts.iter_mut().find(|simulated| simulated.path == path) {
                    simulated.host.receive_from_router(self.now, &bytes);
                }
            }
            Datagram::BetweenRouters { from, to, mut bytes } => {
                if let Some(router) = &mut self.routers[to]
                    && !self.blocked.contains(&(from, to))
                {
                    router.receive_from_router(self.now, address(from), &mut bytes);
                }
            }
        }
    }
}
