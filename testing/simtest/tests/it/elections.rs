//! Elections on slow disks and starved CPUs, and the time of a failover without them. The nodes are bare stores, so
//! that minutes of simulated time take little CPU time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use dmux_raft_store::engine::CrashEngine;
use dmux_raft_store::{
    Application, Call, CallFuture, Listen, RestoreError, Server, Simulated, Start, Store, StoreConfig, Timing,
    Transport, TransportError,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, advance, sleep, sleep_until};

use crate::common::{first, seeds, simulated};

/// The controllers' default.
const HEARTBEAT: Duration = Duration::from_millis(200);
const LATENCY: Duration = Duration::from_millis(2);
const FAST_SYNC: Duration = Duration::from_millis(2);
const SLOW_SYNC: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_secs(60);
/// The election timeout of the last of three voters, which is up to 3.15 s, and the election itself.
const FAILOVER: Duration = Duration::from_millis(3_300);
/// A stall of all nodes, longer than the election timeouts of the first two voters.
const STALL: Duration = Duration::from_millis(2_600);
/// A sync on starved CPUs: it needs a second thread, so it rarely ends before the next stall.
const STARVED_SYNC: Duration = Duration::from_millis(400);

/// The number of applied commands.
#[derive(Clone, Default)]
struct Counter(u64);

impl Application for Counter {
    type Command = u64;
    type Reply = u64;
    const SNAPSHOT_VERSION: u16 = 1;

    fn apply(&mut self, _index: u64, step: u64) -> u64 {
        self.0 += step;
        self.0
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.to_le_bytes().to_vec()
    }

    fn restore(_version: u16, bytes: &[u8]) -> Result<Self, RestoreError> {
        let bytes = bytes.try_into().map_err(|_| RestoreError("a counter has 8 bytes".to_owned()))?;
        Ok(Counter(u64::from_le_bytes(bytes)))
    }
}

/// The network and the disks of all nodes.
#[derive(Default)]
struct Environment {
    servers: BTreeMap<u64, Server>,
    isolated: BTreeSet<u64>,
    /// Addresses at which a node no longer listens.
    vacated: BTreeSet<SocketAddr>,
    sync_times: BTreeMap<u64, Duration>,
    /// The time from which each node sends and receives again after a stall.
    resumes: BTreeMap<u64, Instant>,
}

/// One node's end of the network.
struct Port {
    id: u64,
    environment: Arc<Mutex<Environment>>,
}

impl Transport for Port {
    fn listen(&self, _addr: &str, server: Server) {
        self.environment.lock().servers.insert(self.id, server);
    }

    fn carry(&self, addr: &str, call: Call) -> CallFuture {
        let addr: SocketAddr = addr.parse().unwrap();
        let to = u64::from(addr.port());
        let environment = self.environment.lock();
        let is_cut = environment.isolated.contains(&self.id) || environment.isolated.contains(&to);
        let server = environment.servers.get(&to).filter(|_| !environment.vacated.contains(&addr)).cloned();
        let resumes = environment.resumes.get(&self.id).max(environment.resumes.get(&to)).copied();
        Box::pin(async move {
            if let Some(resumes) = resumes {
                sleep_until(resumes).await;
            }
            sleep(LATENCY).await;
            if is_cut {
                return Err(TransportError::Unreached);
            }
            let answer = server.ok_or(TransportError::Unreached)?.answer(call).await;
            sleep(LATENCY).await;
            Ok(answer)
        })
    }
}

/// The address of a node. Its port is the node's id.
fn address(id: u64) -> SocketAddr {
    ([127, 0, 0, 1], u16::try_from(id).unwrap()).into()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Leader {
    id: u64,
    term: u64,
}

struct Cluster {
    environment: Arc<Mutex<Environment>>,
    nodes: BTreeMap<u64, Store<Counter>>,
    disks: BTreeMap<u64, CrashEngine>,
}

impl Cluster {
    /// Bootstraps the voters `1..=size`.
    async fn start(size: u64, sync_time: Duration) -> Cluster {
        let mut cluster = Cluster { environment: Arc::default(), nodes: BTreeMap::new(), disks: BTreeMap::new() };
        cluster.set_sync_time(1..=size, sync_time);

        let members: BTreeMap<u64, String> = (1..=size).map(|id| (id, address(id).to_string())).collect();
        for id in 1..=size {
            cluster.open(address(id), CrashEngine::new(), Start::Bootstrap { members: members.clone() }).await;
        }
        cluster
    }

    async fn open(&mut self, addr: SocketAddr, disk: CrashEngine, start: Start) {
        let id = u64::from(addr.port());
        let mut config = StoreConfig::new(id, format!("node{id}"), Listen::Addr(addr), start);
        config.timing = Timing { heartbeat: HEARTBEAT, ..Timing::default() };

        let environment = self.environment.clone();
        let simulated = Simulated {
            engine: Arc::new(disk.clone()),
            wire: Arc::new(Port { id, environment: environment.clone() }),
            sync_time: Arc::new(move || environment.lock().sync_times[&id]),
        };
        self.nodes.insert(id, Store::open_simulated(simulated, config, Counter::default()).await.unwrap());
        self.disks.insert(id, disk);
    }

    /// Bootstraps on fast disks, and waits until node 1 leads and the disks are idle.
    async fn led_by_node_1(size: u64) -> Cluster {
        let cluster = Cluster::start(size, FAST_SYNC).await;
        assert_eq!(cluster.elects_within(MINUTE).await.id, 1);
        sleep(Duration::from_secs(2)).await;
        cluster
    }

    fn set_sync_time(&self, ids: impl IntoIterator<Item = u64>, time: Duration) {
        self.environment.lock().sync_times.extend(ids.into_iter().map(|id| (id, time)));
    }

    /// Cuts these nodes off from all others, and connects the rest.
    fn isolate(&self, ids: impl IntoIterator<Item = u64>) {
        self.environment.lock().isolated = ids.into_iter().collect();
    }

    fn connected(&self) -> Vec<Store<Counter>> {
        let isolated = self.environment.lock().isolated.clone();
        self.nodes.values().filter(|node| !isolated.contains(&node.id())).cloned().collect()
    }

    fn terms(&self) -> Vec<u64> {
        self.connected().iter().map(|node| node.status().term).collect()
    }

    /// The connected leader that all connected nodes report.
    fn leader(&self) -> Option<Leader> {
        let statuses: Vec<_> = self.connected().iter().map(Store::status).collect();
        let leader = statuses.iter().find(|status| status.leader == Some(status.id))?;
        let is_agreed = statuses.iter().all(|status| status.leader == leader.leader && status.term == leader.term);
        is_agreed.then_some(Leader { id: leader.id, term: leader.term })
    }

    async fn elects_within(&self, limit: Duration) -> Leader {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            assert!(Instant::now() < deadline, "no leader within {limit:?}; the terms are {:?}", self.terms());
            sleep(HEARTBEAT / 4).await;
        }
    }

    /// Writes at all connected nodes for a minute. Every write must succeed, and no node may leave the leader's term.
    async fn keeps(&self, leader: Leader) {
        let end = Instant::now() + MINUTE;
        let mut writers = JoinSet::new();
        for node in self.connected() {
            writers.spawn(async move {
                while Instant::now() < end {
                    node.propose(1, MINUTE).await.unwrap();
                    sleep(Duration::from_millis(rand::random_range(0..2_000))).await;
                }
            });
        }
        writers.join_all().await;

        assert!(self.terms().iter().all(|term| *term == leader.term), "{leader:?} is deposed: {:?}", self.terms());
    }

    /// Stalls all nodes again and again, until the result is dropped. After each stall they resume in a random order.
    fn starve(&self) -> JoinSet<()> {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        self.set_sync_time(ids.clone(), STARVED_SYNC);

        let environment = self.environment.clone();
        let mut stalls = JoinSet::new();
        stalls.spawn(async move {
            loop {
                sleep(rand::random_range(HEARTBEAT..HEARTBEAT * 2)).await;
                for id in &ids {
                    let resumes = Instant::now() + STALL + rand::random_range(Duration::ZERO..HEARTBEAT);
                    environment.lock().resumes.insert(*id, resumes);
                }
                advance(STALL).await;
            }
        });
        stalls
    }
}

fn with_seeds<F: Future<Output = ()>>(run: impl FnOnce() -> F + Copy + Send + 'static) {
    for seed in seeds(first(30)) {
        assert!(simulated(seed, run).is_some(), "DMUX_SIM_SEED={seed} fails");
    }
}

#[test]
fn a_new_cluster_on_slow_disks_elects_a_leader_and_keeps_it() {
    with_seeds(|| async {
        let cluster = Cluster::start(3, SLOW_SYNC).await;
        let leader = cluster.elects_within(MINUTE).await;
        cluster.keeps(leader).await;
    });
}

#[test]
fn a_leader_stays_when_all_disks_become_slow() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(3).await;
        let leader = cluster.leader().unwrap();
        cluster.set_sync_time(1..=3, SLOW_SYNC);
        cluster.keeps(leader).await;

        // By now the nodes have measured their disks, and do not take a slow write for a loss of the quorum.
        let node = cluster.nodes[&1].clone();
        let write = tokio::spawn(async move { node.propose(1, MINUTE).await });
        while !write.is_finished() {
            assert_eq!(cluster.leader(), Some(leader));
            sleep(HEARTBEAT / 4).await;
        }
    });
}

#[test]
fn slow_disks_replace_a_lost_leader_and_keep_the_new_one() {
    for size in [3, 5] {
        for sync_time in [Duration::from_millis(600), SLOW_SYNC] {
            with_seeds(move || async move {
                let cluster = Cluster::led_by_node_1(size).await;
                cluster.set_sync_time(1..=size, sync_time);
                cluster.isolate([1]);
                let leader = cluster.elects_within(MINUTE).await;
                cluster.keeps(leader).await;
            });
        }
    }
}

#[test]
fn a_majority_of_a_slow_and_a_fast_disk_elects_a_leader_and_keeps_it() {
    for slow in [2, 3] {
        with_seeds(move || async move {
            let cluster = Cluster::led_by_node_1(3).await;
            cluster.set_sync_time([slow], SLOW_SYNC);
            cluster.isolate([1]);
            let leader = cluster.elects_within(MINUTE).await;
            cluster.keeps(leader).await;
        });
    }
}

#[test]
fn a_leader_stays_when_the_cpus_become_starved() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(3).await;
        let terms = cluster.terms();
        let _stalls = cluster.starve();
        sleep(MINUTE * 5).await;
        assert_eq!(cluster.terms(), terms);
    });
}

#[test]
fn starved_cpus_replace_a_lost_leader_and_keep_the_new_one() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(3).await;
        let _stalls = cluster.starve();
        cluster.isolate([1]);
        let leader = cluster.elects_within(MINUTE * 3).await;
        sleep(MINUTE * 5).await;
        assert_eq!(cluster.terms(), [leader.term; 2]);
    });
}

#[test]
fn a_failover_is_quick_after_a_long_partition() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(3).await;
        cluster.isolate([2]);
        sleep(MINUTE * 3).await;
        cluster.isolate([1]);
        cluster.elects_within(FAILOVER).await;
    });
}

#[test]
fn an_election_is_quick_after_a_long_time_without_a_quorum() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(3).await;
        cluster.isolate(1..=3);
        sleep(MINUTE * 3).await;
        cluster.isolate([1]);
        cluster.elects_within(FAILOVER).await;
    });
}

#[test]
fn a_failover_is_quick_after_a_single_stall() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(3).await;
        advance(STALL * 3).await;
        sleep(HEARTBEAT * 2).await;
        cluster.isolate([cluster.elects_within(FAILOVER).await.id]);
        cluster.elects_within(FAILOVER).await;
    });
}

#[test]
fn a_failover_is_quick_again_after_the_disks_have_recovered() {
    with_seeds(|| async {
        let cluster = Cluster::start(3, SLOW_SYNC).await;
        let leader = cluster.elects_within(MINUTE).await;
        cluster.keeps(leader).await;
        cluster.set_sync_time(1..=3, FAST_SYNC);
        sleep(MINUTE).await;
        cluster.isolate([leader.id]);
        cluster.elects_within(FAILOVER).await;
    });
}

#[test]
fn fast_followers_quickly_replace_a_leader_whose_disk_hangs() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(3).await;
        cluster.set_sync_time([1], MINUTE * 60);
        assert!(cluster.nodes[&1].propose(1, FAILOVER).await.is_err());
        assert_eq!(cluster.nodes[&3].status().leader, Some(2));
    });
}

#[test]
fn a_follower_whose_disk_hangs_does_not_count_for_the_majority() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(2).await;
        cluster.set_sync_time([2], MINUTE * 60);
        assert!(cluster.nodes[&1].propose(1, FAILOVER).await.is_err());
        assert!(!cluster.nodes[&1].has_quorum());
    });
}

/// Two voters, of which node 2 has just been elected. Node 1 has voted, has lost power before it got the new leader's
/// first entry, and now starts at another address, which is returned.
async fn new_leader_with_a_moved_voter() -> (Cluster, SocketAddr) {
    let mut cluster = Cluster::led_by_node_1(2).await;
    let old = cluster.nodes[&1].clone();
    let last_log = cluster.nodes[&2].status().last_log;
    tokio::spawn(async move { old.hand_over_leadership(Some(2), FAILOVER).await });
    cluster.nodes[&2].wait_for(MINUTE, |status| status.last_log > last_log).await.unwrap();

    let disk = cluster.disks[&1].after_crash().into_iter().next().unwrap();
    cluster.set_sync_time([1], MINUTE * 60);
    cluster.environment.lock().vacated.insert(address(1));
    sleep(FAILOVER).await;

    let moved = SocketAddr::from((Ipv4Addr::new(127, 0, 0, 2), 1));
    cluster.set_sync_time([1], FAST_SYNC);
    cluster.open(moved, disk, Start::Existing).await;
    (cluster, moved)
}

async fn assert_commits_with_node_1_at(leader: &Store<Counter>, addr: SocketAddr) {
    let recorded = leader.wait_for(MINUTE, |status| status.voters[&1].addr == addr.to_string()).await;
    assert!(recorded.is_some(), "{:?}", leader.status());
    leader.propose(1, MINUTE).await.unwrap();
}

#[test]
fn a_new_leader_commits_its_first_entry_with_a_voter_that_has_moved() {
    with_seeds(|| async {
        let (cluster, moved) = new_leader_with_a_moved_voter().await;
        assert_commits_with_node_1_at(&cluster.nodes[&2], moved).await;
    });
}

#[test]
fn a_moved_voter_reports_its_address_again_if_it_was_too_slow_for_the_first_attempt() {
    // With some of these times, the voter answers the leader only after the 10 s that a change of address may take.
    for sync_seconds in 4..=12 {
        with_seeds(move || async move {
            let (cluster, moved) = new_leader_with_a_moved_voter().await;
            cluster.set_sync_time([1], Duration::from_secs(sync_seconds));
            sleep(Duration::from_secs(15)).await;

            cluster.set_sync_time([1], FAST_SYNC);
            assert_commits_with_node_1_at(&cluster.nodes[&2], moved).await;
        });
    }
}

#[test]
fn the_only_voter_is_always_confirmed() {
    with_seeds(|| async {
        let cluster = Cluster::led_by_node_1(1).await;
        assert_eq!(cluster.nodes[&1].status().quorum_ack_ms, Some(0));
    });
}

#[test]
fn a_follower_reports_its_first_leader_only_with_the_voters() {
    with_seeds(|| async {
        let cluster = Cluster::start(3, FAST_SYNC).await;
        let led = cluster.nodes[&3].wait_for(MINUTE, |status| status.leader.is_some()).await.unwrap();
        assert_eq!(led.voters.len(), 3);
    });
}
