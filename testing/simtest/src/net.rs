//! The simulated network between sites: latency, loss and partitions. It also has the other seeded delays, such as
//! those of disks.
//!
//! [`Net`] carries nothing itself. It has the current faults, and tells a sender how long its message takes, or that it
//! is lost. Datagrams may be lost or duplicated; streams, which stand for TCP, are only delayed. [`MemberTransport`]
//! carries Raft's calls on such streams.
//!
//! A *site* is one controller with its switch. The faults differ in the traffic that they affect:
//!
//! | fault | datagrams | Raft's calls | streams to other clusters |
//! | --- | --- | --- | --- |
//! | links cut, for one direction between two sites | lost | blocked | blocked |
//! | Raft cut, for one site | pass | blocked | blocked |
//! | port closed, for one site | pass | none to it; its own pass | no new ones to it |
//! | peering cut, for one cluster | pass | pass | blocked |
//! | call delay, for one site | pass | delayed from it | delayed from it |
//! | hung, for one site | pass | wait | wait |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_controller::peering::Connection;
use dmux_raft_store::{Call, CallFuture, Server, Transport, TransportError};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{mpsc, watch};

use crate::crash_points::{CrashPoint, CrashPoints};
use crate::topology::{self, Site};

/// Timeout for a connection to a peer that does not answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After this much silence, the store's transport replaces a connection (HTTP/2 pings over TCP).
const DEAD_AFTER: Duration = Duration::from_secs(3);
/// The time that the loss of a segment costs a stream.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(250);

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
    pub const NORMAL: Self =
        Self { loss: 0.0, duplicates: 0.0, jitter: Duration::from_millis(1), delay: Duration::ZERO };
}

/// The network. It also has the random generator that most parts of a run share.
pub struct Net(Mutex<State>);

struct State {
    random: StdRng,
    /// One-way latency between sites.
    latencies: BTreeMap<(Site, Site), Duration>,
    /// Pairs of sites: traffic from the first to the second is dropped.
    cut_links: BTreeSet<(Site, Site)>,
    /// Sites whose Raft connections are cut, while datagrams are not affected.
    raft_cut: BTreeSet<Site>,
    /// Sites whose Raft port is closed, while their own calls pass.
    closed_ports: BTreeSet<Site>,
    /// Maximum additional latency of calls from a site: stalled connections.
    call_delays: BTreeMap<Site, Duration>,
    /// Sites whose controller neither sends nor reads, while its connections stay open.
    hung: watch::Sender<BTreeSet<Site>>,
    datagram_faults: DatagramFaults,
    /// Maximum duration of a sync at the sites with slow disks.
    slow_disks: BTreeMap<Site, Duration>,
    /// The running members of Raft, by their addresses.
    members: BTreeMap<String, Member>,
    /// Clusters whose connections to their peers are cut.
    peering_cut: BTreeSet<usize>,
    /// The listeners for peers.
    listeners: BTreeMap<Site, PeerListener>,
}

/// A running member of Raft. `start_number` counts its starts, so that calls to an earlier process can be told apart.
#[derive(Clone)]
struct Member {
    site: Site,
    start_number: u64,
    server: Server,
}

/// A controller's listener for peers.
#[derive(Clone)]
pub struct PeerListener {
    /// The certificates that it presents.
    pub chain: Vec<Vec<u8>>,
    pub accepted: mpsc::Sender<Connection>,
}

fn set_contained<T: Ord>(set: &mut BTreeSet<T>, item: T, is_contained: bool) {
    if is_contained {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

impl State {
    /// A random duration below `most`.
    fn up_to(&mut self, most: Duration) -> Duration {
        most.mul_f64(self.random.random_range(0.0..1.0))
    }

    fn blocks_streams(&self, from: Site, to: Site) -> bool {
        let is_raft_cut = from != to && (self.raft_cut.contains(&from) || self.raft_cut.contains(&to));
        let clusters = [from, to].map(topology::cluster);
        let is_peering_cut =
            clusters[0] != clusters[1] && clusters.iter().any(|cluster| self.peering_cut.contains(cluster));
        is_raft_cut || is_peering_cut || self.cut_links.contains(&(from, to))
    }

    fn latency(&self, from: Site, to: Site) -> Duration {
        self.latencies.get(&(from, to)).copied().unwrap_or_default()
    }
}

impl Net {
    /// Creates sites with random latencies.
    pub fn new(seed: u64, sites: usize) -> Arc<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut latencies = BTreeMap::new();
        for a in 0..sites {
            latencies.insert((a, a), Duration::from_micros(200));
            for b in a + 1..sites {
                let latency = Duration::from_micros(random.random_range(2_000..30_000));
                latencies.extend([((a, b), latency), ((b, a), latency)]);
            }
        }
        Arc::new(Self(Mutex::new(State {
            random,
            latencies,
            cut_links: BTreeSet::new(),
            raft_cut: BTreeSet::new(),
            closed_ports: BTreeSet::new(),
            call_delays: BTreeMap::new(),
            hung: watch::Sender::default(),
            datagram_faults: DatagramFaults::NORMAL,
            slow_disks: BTreeMap::new(),
            members: BTreeMap::new(),
            peering_cut: BTreeSet::new(),
            listeners: BTreeMap::new(),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Sets the one-way latencies between sites.
    pub fn set_latencies(&self, latencies: impl IntoIterator<Item = (Site, Site, Duration)>) {
        let mut state = self.state();
        for (a, b, latency) in latencies {
            state.latencies.extend([((a, b), latency), ((b, a), latency)]);
        }
    }

    /// A seeded random number from a range.
    pub fn random_in(&self, range: std::ops::Range<u64>) -> u64 {
        if range.is_empty() { range.start } else { self.state().random.random_range(range) }
    }

    /// A seeded random index into a list of this length.
    pub fn random_index(&self, length: usize) -> usize {
        self.random_in(0..length as u64) as usize
    }

    /// Seeded random bytes.
    pub fn random_bytes(&self) -> [u8; 32] {
        self.state().random.random()
    }

    /// Drops all traffic from the first site to the second of each pair, or ends that.
    pub fn set_links_cut(&self, links: Vec<(Site, Site)>, is_cut: bool) {
        for link in links {
            set_contained(&mut self.state().cut_links, link, is_cut);
        }
    }

    /// Cuts the Raft connections of a site, or restores them. Routers and probes are not affected.
    pub fn set_raft_cut(&self, site: Site, is_raft_cut: bool) {
        set_contained(&mut self.state().raft_cut, site, is_raft_cut);
    }

    /// Closes a site's Raft port, or opens it.
    pub fn set_port_closed(&self, site: Site, is_closed: bool) {
        set_contained(&mut self.state().closed_ports, site, is_closed);
    }

    /// Cuts the connections between a cluster and its peers, or restores them. Datagrams are not affected.
    pub fn set_peering_cut(&self, cluster: usize, is_peering_cut: bool) {
        set_contained(&mut self.state().peering_cut, cluster, is_peering_cut);
    }

    /// Sets the listener that accepts the connections of peers at a site.
    pub fn listen_for_peers(&self, site: Site, listener: PeerListener) {
        self.state().listeners.insert(site, listener);
    }

    /// The listener for peers at a site, unless its port is closed.
    pub fn peer_listener(&self, site: Site) -> Option<PeerListener> {
        let state = self.state();
        if state.closed_ports.contains(&site) {
            return None;
        }
        state.listeners.get(&site).cloned()
    }

    /// Whether datagrams pass between two sites in both directions, without loss.
    pub fn is_lossless(&self, a: Site, b: Site) -> bool {
        let state = self.state();
        state.datagram_faults == DatagramFaults::NORMAL
            && !state.cut_links.contains(&(a, b))
            && !state.cut_links.contains(&(b, a))
    }

    /// Sets the maximum additional latency of a site's future calls.
    pub fn set_call_delay(&self, site: Site, time: Option<Duration>) {
        let mut state = self.state();
        match time {
            Some(time) => state.call_delays.insert(site, time),
            None => state.call_delays.remove(&site),
        };
    }

    /// Suspends or resumes the controller of a site.
    pub fn set_hung(&self, site: Site, is_hung: bool) {
        self.state().hung.send_modify(|sites| set_contained(sites, site, is_hung));
    }

    /// Waits while the controller of a site is suspended.
    pub async fn wait_while_hung(&self, site: Site) {
        let mut hung = self.state().hung.subscribe();
        // Never an error, because the sender lives as long as the network.
        let _ = hung.wait_for(|sites| !sites.contains(&site)).await;
    }

    /// Changes loss, duplication and jitter of datagrams.
    pub fn set_datagram_faults(&self, datagram_faults: DatagramFaults) {
        self.state().datagram_faults = datagram_faults;
    }

    /// Sets the maximum duration of a site's disk syncs.
    pub fn set_slow_disk(&self, site: Site, time: Option<Duration>) {
        let mut state = self.state();
        match time {
            Some(time) => state.slow_disks.insert(site, time),
            None => state.slow_disks.remove(&site),
        };
    }

    /// Ends all network and disk faults.
    pub fn heal(&self) {
        let mut state = self.state();
        state.cut_links.clear();
        state.raft_cut.clear();
        state.closed_ports.clear();
        state.peering_cut.clear();
        state.call_delays.clear();
        state.hung.send_replace(BTreeSet::new());
        state.datagram_faults = DatagramFaults::NORMAL;
        state.slow_disks.clear();
    }

    /// Duration of the next disk sync at a site.
    pub fn sync_time(&self, site: Site) -> Duration {
        let mut state = self.state();
        let most = state.slow_disks.get(&site).copied().unwrap_or(Duration::from_millis(2));
        most.mul_f64(state.random.random_range(0.2..1.0))
    }

    /// Latency of each copy of a datagram between two sites, or within one if `from == to`. Empty if it is lost.
    pub fn datagram_latencies(&self, from: Site, to: Site) -> Vec<Duration> {
        let mut state = self.state();
        if state.cut_links.contains(&(from, to)) {
            return Vec::new();
        }

        let faults = state.datagram_faults;
        let copies = if state.random.random_bool(faults.duplicates) { 2 } else { 1 };
        let is_lost = state.random.random_bool(faults.loss);
        let latency = state.latency(from, to) + faults.delay;
        let latencies = (0..copies).map(|_| latency + state.up_to(faults.jitter)).collect();
        if is_lost { Vec::new() } else { latencies }
    }

    /// Latency of a message in a stream, including retransmissions; `None` if it cannot arrive.
    pub fn stream_latency(&self, from: Site, to: Site) -> Option<Duration> {
        let mut state = self.state();
        if state.blocks_streams(from, to) {
            return None;
        }

        let call_delay = match state.call_delays.get(&from).copied() {
            Some(most) => state.up_to(most),
            None => Duration::ZERO,
        };
        let faults = state.datagram_faults;
        let jitter = state.up_to(faults.jitter);
        let retransmission = if state.random.random_bool(faults.loss) { RETRANSMISSION_DELAY } else { Duration::ZERO };
        Some(state.latency(from, to) + jitter + retransmission + call_delay)
    }

    /// The member that accepts calls at an address.
    fn member(&self, addr: &str) -> Option<Member> {
        let state = self.state();
        state.members.get(addr).filter(|member| !state.closed_ports.contains(&member.site)).cloned()
    }

    /// Whether the process with this number of starts still runs at an address.
    fn is_current(&self, addr: &str, start_number: u64) -> bool {
        self.state().members.get(addr).is_some_and(|m| m.start_number == start_number)
    }

    /// Removes a member whose process has stopped.
    pub fn unplug(&self, addr: &str) {
        self.state().members.remove(addr);
    }
}

/// Network connection of a member's process.
#[derive(Clone)]
pub struct MemberTransport {
    pub net: Arc<Net>,
    /// The member's site.
    pub site: Site,
    /// Number of the process's start.
    pub start_number: u64,
    /// The member's address.
    pub addr: String,
    /// A scenario may have planned a crash for the moment at which this member calls another one.
    pub crash_points: Arc<CrashPoints>,
}

impl Transport for MemberTransport {
    fn listen(&self, addr: &str, server: Server) {
        let member = Member { site: self.site, start_number: self.start_number, server };
        self.net.state().members.insert(addr.to_owned(), member);
    }

    fn carry(&self, addr: &str, call: Call) -> CallFuture {
        Box::pin(self.clone().call(addr.to_owned(), call))
    }
}

impl MemberTransport {
    /// Whether this member's process still runs, and is connected.
    fn is_current(&self) -> bool {
        self.net.is_current(&self.addr, self.start_number)
    }

    /// Carries a call to the member at an address, and its answer back.
    async fn call(self, addr: String, call: Call) -> <CallFuture as Future>::Output {
        self.net.wait_while_hung(self.site).await;
        let Some((target, latency)) = self.connect(&addr) else {
            tokio::time::sleep(CONNECT_TIMEOUT).await;
            return Err(TransportError::Unreached);
        };

        // A task delivers the call, because a message in flight arrives even if the caller no longer waits for the
        // answer.
        let arrival = tokio::spawn({
            let net = self.net.clone();
            let addr = addr.clone();
            let target = target.clone();
            async move {
                tokio::time::sleep(latency).await;
                net.wait_while_hung(target.site).await;
                if net.is_current(&addr, target.start_number) { Some(target.server.answer(call).await) } else { None }
            }
        });
        if latency > DEAD_AFTER {
            return Err(broken_after(DEAD_AFTER).await);
        }
        let Ok(Some(answer)) = arrival.await else { return Err(TransportError::Broken) };

        let latency_back = self.net.stream_latency(target.site, self.site);
        match latency_back {
            Some(latency) if self.net.is_current(&addr, target.start_number) => {
                if latency > DEAD_AFTER {
                    return Err(broken_after(DEAD_AFTER).await);
                }
                tokio::time::sleep(latency).await;
            }
            _ => return Err(broken_after(CONNECT_TIMEOUT).await),
        }

        self.net.wait_while_hung(self.site).await;
        if self.is_current() { Ok(answer) } else { Err(TransportError::Broken) }
    }

    /// The member at an address, and the latency to it. `None` if either machine is off, or the way is blocked.
    fn connect(&self, addr: &str) -> Option<(Member, Duration)> {
        let has_crashed = self.crash_points.crashes_at(self.site, CrashPoint::Proposed);
        let target = self.net.member(addr)?;
        if has_crashed || !self.is_current() || self.crash_points.has_crashed(target.site) {
            return None;
        }
        let latency = self.net.stream_latency(self.site, target.site)?;
        Some((target, latency))
    }
}

async fn broken_after(timeout: Duration) -> TransportError {
    tokio::time::sleep(timeout).await;
    TransportError::Broken
}
