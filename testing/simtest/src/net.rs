//! The simulated network between sites: latency, loss and partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_controller::peering::Connection;
use dmux_raft_store::{Call, CallFuture, Server, Transport, TransportError};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{mpsc, watch};

use crate::crash_points::{CrashPoints, FaultPoint};
use crate::topology::{self, Site};

/// Timeout for a connection to a peer that does not answer.
const CONNECT: Duration = Duration::from_secs(1);
/// After this much silence, the store's transport replaces a connection (HTTP/2 pings over TCP).
const DEAD_AFTER: Duration = Duration::from_secs(3);

/// Loss, duplication and jitter of datagrams.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct DatagramFaults {
    /// Share of datagrams that are lost.
    pub loss: f64,
    /// Share of datagrams that arrive twice.
    pub duplicates: f64,
    /// Maximum additional latency, which causes reordering.
    pub jitter: Duration,
    /// Additional latency of every datagram.
    pub delay: Duration,
}

impl DatagramFaults {
    /// Normal conditions.
    pub const FAIR: Self = Self { loss: 0.0, duplicates: 0.0, jitter: Duration::from_millis(1), delay: Duration::ZERO };
}

/// The network. It is the only source of a run's random numbers after the start.
pub struct Net(Mutex<State>);

struct State {
    random: StdRng,
    /// One-way latency between sites.
    distances: BTreeMap<(Site, Site), Duration>,
    /// Pairs of sites: traffic from the first to the second is dropped.
    cut: BTreeSet<(Site, Site)>,
    /// Sites whose Raft connections are cut, while datagrams are not affected.
    severed: BTreeSet<Site>,
    /// Sites whose Raft port is closed, while their own calls pass.
    closed: BTreeSet<Site>,
    /// Maximum additional latency of calls from a site: stalled connections.
    stalls: BTreeMap<Site, Duration>,
    /// Sites whose controller neither sends nor reads, while its connections stay open.
    hung: watch::Sender<BTreeSet<Site>>,
    weather: DatagramFaults,
    slow_disks: BTreeMap<Site, Duration>,
    members: BTreeMap<String, Member>,
    /// Clusters whose connections to their peers are cut.
    isolated: BTreeSet<usize>,
    /// The listeners for peers.
    listeners: BTreeMap<Site, PeerListener>,
}

#[derive(Clone)]
struct Member {
    site: Site,
    boot: u64,
    server: Server,
}

/// A controller's listener for peers.
#[derive(Clone)]
pub struct PeerListener {
    pub chain: Vec<Vec<u8>>,
    pub accepted: mpsc::Sender<Connection>,
}

impl State {
    fn way(&self, from: Site, to: Site) -> Duration {
        self.distances.get(&(from, to)).copied().unwrap_or_default()
    }
}

impl Net {
    /// Creates sites with random latencies.
    pub fn new(seed: u64, sites: usize) -> Arc<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut distances = BTreeMap::new();
        for a in 0..sites {
            distances.insert((a, a), Duration::from_micros(200));
            for b in a + 1..sites {
                let way = Duration::from_micros(random.random_range(2_000..30_000));
                distances.extend([((a, b), way), ((b, a), way)]);
            }
        }
        Arc::new(Self(Mutex::new(State {
            random,
            distances,
            cut: BTreeSet::new(),
            severed: BTreeSet::new(),
            closed: BTreeSet::new(),
            stalls: BTreeMap::new(),
            hung: watch::Sender::default(),
            weather: DatagramFaults::FAIR,
            slow_disks: BTreeMap::new(),
            members: BTreeMap::new(),
            isolated: BTreeSet::new(),
            listeners: BTreeMap::new(),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Sets the one-way latencies between sites.
    pub fn put_apart(&self, ways: impl IntoIterator<Item = (Site, Site, Duration)>) {
        let mut state = self.state();
        for (a, b, way) in ways {
            state.distances.extend([((a, b), way), ((b, a), way)]);
        }
    }

    /// A random number from a range.
    pub fn pick(&self, range: std::ops::Range<u64>) -> u64 {
        if range.is_empty() { range.start } else { self.state().random.random_range(range) }
    }

    /// Random bytes.
    pub fn bytes(&self) -> [u8; 32] {
        self.state().random.random()
    }

    /// Drops all traffic from one site to another, or ends that.
    pub fn cut(&self, from: Site, to: Site, cut: bool) {
        let mut state = self.state();
        if cut {
            state.cut.insert((from, to))
        } else {
            state.cut.remove(&(from, to))
        };
    }

    /// Cuts the Raft connections of a site, or restores them. Routers and probes are not affected.
    pub fn sever(&self, site: Site, severed: bool) {
        let mut state = self.state();
        if severed {
            state.severed.insert(site)
        } else {
            state.severed.remove(&site)
        };
    }

    /// Closes a site's Raft port, or opens it.
    pub fn close_port(&self, site: Site, closed: bool) {
        let mut state = self.state();
        if closed {
            state.closed.insert(site)
        } else {
            state.closed.remove(&site)
        };
    }

    /// Cuts the connections between a cluster and its peers, or restores them. Datagrams are not affected.
    pub fn isolate(&self, cluster: usize, is_isolated: bool) {
        let mut state = self.state();
        if is_isolated {
            state.isolated.insert(cluster)
        } else {
            state.isolated.remove(&cluster)
        };
    }

    pub fn listen_for_peers(&self, site: Site, listener: PeerListener) {
        self.state().listeners.insert(site, listener);
    }

    /// The listener for peers at a site, unless its port is closed.
    pub fn peer_listener(&self, site: Site) -> Option<PeerListener> {
        let state = self.state();
        state.listeners.get(&site).filter(|_| !state.closed.contains(&site)).cloned()
    }

    /// Whether datagrams pass between two sites in both directions, without loss.
    pub fn connects(&self, a: Site, b: Site) -> bool {
        let state = self.state();
        state.weather == DatagramFaults::FAIR && !state.cut.contains(&(a, b)) && !state.cut.contains(&(b, a))
    }

    /// Sets the maximum additional latency of a site's future calls.
    pub fn stall(&self, site: Site, time: Option<Duration>) {
        let mut state = self.state();
        match time {
            Some(time) => state.stalls.insert(site, time),
            None => state.stalls.remove(&site),
        };
    }

    /// Suspends or resumes the controller of a site.
    pub fn hang(&self, site: Site, hung: bool) {
        self.state().hung.send_modify(|sites| {
            if hung {
                sites.insert(site)
            } else {
                sites.remove(&site)
            };
        });
    }

    /// Waits while the controller of a site is suspended.
    pub async fn runs(&self, site: Site) {
        let mut hung = self.state().hung.subscribe();
        // Never an error, because the sender lives as long as the network.
        let _ = hung.wait_for(|sites| !sites.contains(&site)).await;
    }

    /// Changes loss, duplication and jitter of datagrams.
    pub fn weather(&self, weather: DatagramFaults) {
        self.state().weather = weather;
    }

    /// Sets the maximum duration of a site's disk syncs.
    pub fn slow_disk(&self, site: Site, time: Option<Duration>) {
        let mut state = self.state();
        match time {
            Some(time) => state.slow_disks.insert(site, time),
            None => state.slow_disks.remove(&site),
        };
    }

    /// Ends all network and disk faults.
    pub fn heal(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.severed.clear();
        state.closed.clear();
        state.isolated.clear();
        state.stalls.clear();
        state.hung.send_replace(BTreeSet::new());
        state.weather = DatagramFaults::FAIR;
        state.slow_disks.clear();
    }

    /// Duration of the next disk sync at a site.
    pub fn sync_time(&self, site: Site) -> Duration {
        let mut state = self.state();
        let most = state.slow_disks.get(&site).copied().unwrap_or(Duration::from_millis(2));
        most.mul_f64(state.random.random_range(0.2..1.0))
    }

    /// Latency of each copy of a datagram between two sites, or within one if `from == to`. Empty if it is lost.
    pub fn datagram(&self, from: Site, to: Site) -> Vec<Duration> {
        let mut state = self.state();
        if state.cut.contains(&(from, to)) {
            return Vec::new();
        }
        let weather = state.weather;
        let copies = 1 + usize::from(state.random.random_bool(weather.duplicates));
        let lost = state.random.random_bool(weather.loss);
        let way = state.way(from, to) + weather.delay;
        let times = (0..copies).map(|_| way + weather.jitter.mul_f64(state.random.random_range(0.0..1.0)));
        let times: Vec<_> = times.collect();
        if lost { Vec::new() } else { times }
    }

    /// Latency of a message in a stream, including retransmissions; `None` if it cannot arrive.
    pub fn stream(&self, from: Site, to: Site) -> Option<Duration> {
        let mut state = self.state();
        let severed = from != to && [from, to].iter().any(|site| state.severed.contains(site));
        let clusters = [from, to].map(topology::cluster);
        let is_isolated = clusters[0] != clusters[1] && clusters.iter().any(|cluster| state.isolated.contains(cluster));
        if severed || is_isolated || state.cut.contains(&(from, to)) {
            return None;
        }
        let stall = match state.stalls.get(&from).copied() {
            Some(most) => most.mul_f64(state.random.random_range(0.0..1.0)),
            None => Duration::ZERO,
        };
        let weather = state.weather;
        let jitter = weather.jitter.mul_f64(state.random.random_range(0.0..1.0));
        let again = if state.random.random_bool(weather.loss) { Duration::from_millis(250) } else { Duration::ZERO };
        Some(state.way(from, to) + jitter + again + stall)
    }

    /// The member that accepts calls at an address.
    fn member(&self, addr: &str) -> Option<Member> {
        let state = self.state();
        state.members.get(addr).filter(|member| !state.closed.contains(&member.site)).cloned()
    }

    fn is_current(&self, addr: &str, boot: u64) -> bool {
        self.state().members.get(addr).is_some_and(|m| m.boot == boot)
    }

    /// Removes a member whose process has stopped.
    pub fn unplug(&self, addr: &str) {
        self.state().members.remove(addr);
    }
}

/// Network connection of a member's process.
pub struct MemberTransport {
    pub net: Arc<Net>,
    /// The member's site.
    pub site: Site,
    /// Number of the process's start.
    pub boot: u64,
    /// The member's address.
    pub addr: String,
    /// Crash points.
    pub traps: Arc<CrashPoints>,
}

impl Transport for MemberTransport {
    fn listen(&self, addr: &str, server: Server) {
        let member = Member { site: self.site, boot: self.boot, server };
        self.net.state().members.insert(addr.to_owned(), member);
    }

    fn carry(&self, addr: &str, call: Call) -> CallFuture {
        let (net, from, own, boot, addr) = (self.net.clone(), self.site, self.addr.clone(), self.boot, addr.to_owned());
        let traps = self.traps.clone();
        Box::pin(async move {
            net.runs(from).await;
            let dies = traps.reached(from, FaultPoint::Proposed);
            let target =
                net.member(&addr).filter(|target| net.is_current(&own, boot) && !dies && !traps.is_dead(target.site));
            let way = target.as_ref().and_then(|t| net.stream(from, t.site));
            let (Some(target), Some(way)) = (target, way) else {
                // The peer's machine is off or unreachable.
                tokio::time::sleep(CONNECT).await;
                return Err(TransportError::Unreached);
            };
            // A message in flight arrives even if the caller no longer waits for the answer.
            let (there, server) = (net.clone(), target.server.clone());
            let (to, its_boot) = (addr.clone(), target.boot);
            let arrival = tokio::spawn(async move {
                tokio::time::sleep(way).await;
                there.runs(target.site).await;
                if there.is_current(&to, its_boot) { Some(server.answer(call).await) } else { None }
            });
            if way > DEAD_AFTER {
                tokio::time::sleep(DEAD_AFTER).await;
                return Err(TransportError::Broken);
            }
            let Ok(Some(answer)) = arrival.await else { return Err(TransportError::Broken) };
            let back = net.stream(target.site, from).filter(|_| net.is_current(&addr, target.boot));
            match back {
                Some(way) if way <= DEAD_AFTER => tokio::time::sleep(way).await,
                Some(_) => {
                    tokio::time::sleep(DEAD_AFTER).await;
                    return Err(TransportError::Broken);
                }
                None => {
                    tokio::time::sleep(CONNECT).await;
                    return Err(TransportError::Broken);
                }
            }
            net.runs(from).await;
            if net.is_current(&own, boot) { Ok(answer) } else { Err(TransportError::Broken) }
        })
    }
}
