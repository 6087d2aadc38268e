//! Faults of real processes and directories under load: the clients' view is linearizable, and no acknowledged write is
//! lost.
//!
//! The test prints its seed. `DMUX_SEED=n` repeats the same faults, but not the same timing of the processes.

mod disk;
mod failed_writes;
mod failing_calls;
mod history;
mod hung;
mod node;
mod process;
mod robustness;
mod source_address;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use history::{Event, Request};
use node::{Entry, Spec};
use parking_lot::{Mutex, RwLock};
use process::Node;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use crate::common::{SOON, cluster_ip};

const CLIENTS: u64 = 6;
const KEYS: u64 = 5;
/// Timeout of a node's requests.
const WITHIN: Duration = Duration::from_secs(1);

struct Cluster {
    _dir: TempDir,
    specs: BTreeMap<u64, Spec>,
    nodes: RwLock<BTreeMap<u64, Arc<Node>>>,
    events: Mutex<Vec<Event>>,
}

impl Cluster {
    /// Starts three nodes with settings that `with` changes.
    fn start(heartbeat_ms: u64, with: impl Fn(Spec) -> Spec) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let ip = cluster_ip();
        let listeners: Vec<TcpListener> =
            (0..3).map(|_| TcpListener::bind(SocketAddr::from((ip, 0))).unwrap()).collect();
        let addrs: BTreeMap<u64, SocketAddr> = (1..).zip(listeners.iter().map(|l| l.local_addr().unwrap())).collect();
        drop(listeners);

        let members: BTreeMap<u64, String> = addrs.iter().map(|(&id, addr)| (id, addr.to_string())).collect();
        let mut specs = BTreeMap::new();
        for (id, addr) in addrs {
            let spec = Spec {
                id,
                dir: dir.path().join(id.to_string()),
                listen: addr,
                advertise: addr,
                source: None,
                entry: Entry::Bootstrap { members: members.clone() },
                heartbeat_ms,
                election_slot: None,
                tls: None,
                within: WITHIN,
            };
            specs.insert(id, with(spec));
        }
        let nodes = specs.iter().map(|(&id, spec)| (id, Arc::new(Node::start(spec).unwrap()))).collect();
        Cluster { _dir: dir, specs, nodes: RwLock::new(nodes), events: Mutex::default() }
    }

    fn node(&self, id: u64) -> Option<Arc<Node>> {
        self.nodes.read().get(&id).cloned()
    }

    fn kill(&self, id: u64) {
        let node = self.nodes.write().remove(&id).unwrap();
        node.kill();
    }

    fn restart(&self, id: u64) -> Result<(), String> {
        let node = Node::start(&self.specs[&id])?;
        self.nodes.write().insert(id, Arc::new(node));
        Ok(())
    }

    fn leader(&self) -> u64 {
        let deadline = Instant::now() + SOON;
        loop {
            let nodes = self.nodes.read().clone();
            // A restarted node has no leader at first.
            let said: Vec<u64> = nodes.values().map(|node| node.leader()).collect();
            let agreed = |id: &u64| said.iter().filter(|other| *other == id).count() == nodes.len();
            if let Some(id) = nodes.keys().copied().find(agreed) {
                return id;
            }
            assert!(Instant::now() < deadline, "nobody leads");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// A client with one request at a time, to a random running node.
    fn client(&self, number: u64, seed: u64, stop: &AtomicBool) {
        let mut random = StdRng::seed_from_u64(seed ^ number);
        for n in 0.. {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let (id, key) = (random.random_range(1..=3), format!("k{}", random.random_range(0..KEYS)));
            let writes = random.random_bool(0.5);
            match self.node(id) {
                Some(node) => self.request(&node, key, writes.then(|| format!("{number}.{n}"))),
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    fn request(&self, node: &Node, key: String, writes: Option<String>) {
        let event = match writes {
            Some(value) => Some(node.put(key, value, 0)),
            None => node.get(key),
        };
        self.events.lock().extend(event);
    }

    /// Time from `at` until the first acknowledgement of a write that began later.
    fn next_write(&self, at: Instant) -> Duration {
        let deadline = Instant::now() + SOON;
        loop {
            let events = self.events.lock();
            let after = events.iter().rev().take_while(|e| e.ended > at);
            let written =
                after.filter(|e| e.began > at && matches!(e.what, Request::Put(_, Some(_)))).map(|e| e.ended).min();
            drop(events);
            match written {
                Some(written) => return written - at,
                None => assert!(Instant::now() < deadline, "no write was acknowledged in time"),
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Runs clients during `faults`, then reads every key on every node and checks the history.
    fn under_load(&self, seed: u64, faults: impl FnOnce()) {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for number in 0..CLIENTS {
                let stop = &stop;
                scope.spawn(move || self.client(number, seed, stop));
            }
            self.next_write(Instant::now());
            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(faults));
            stop.store(true, Ordering::Relaxed);
            done.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
        for id in 1..=3 {
            let node = self.node(id).unwrap();
            (0..KEYS).for_each(|key| self.request(&node, format!("k{key}"), None));
        }
        let events = self.events.lock();
        let acknowledged = events.iter().filter(|e| matches!(e.what, Request::Put(_, Some(_)))).count();
        let unknown = events.iter().filter(|e| matches!(e.what, Request::Put(_, None))).count();
        println!("{} requests, {acknowledged} writes acknowledged, {unknown} without an answer", events.len());
        assert!(acknowledged > 20, "the cluster acknowledged writes between the faults");
        assert_eq!(history::check(&events), Ok(()), "seed {seed}");
    }
}

fn chosen_seed() -> Option<u64> {
    std::env::var("DMUX_SEED").ok().map(|seed| seed.parse().unwrap())
}

fn seed() -> u64 {
    let seed = chosen_seed().unwrap_or_else(rand::random::<u64>);
    println!("seed {seed}");
    seed
}

/// Prints the figures of docs/benchmarks.md if `DMUX_TEST_KILLS=100`.
#[test]
fn leaders_that_are_killed_are_replaced_and_nothing_acknowledged_is_lost() {
    let kills = std::env::var("DMUX_TEST_KILLS").ok().map_or(6, |kills| kills.parse().unwrap());
    let cluster = Cluster::start(100, |spec| spec);
    cluster.under_load(seed(), || {
        let mut times = Vec::new();
        for n in 0..kills {
            let leader = cluster.leader();
            let at = Instant::now();
            cluster.kill(leader);
            times.push(cluster.next_write(at));
            // Restart every third one at once, while the leader still has the log entries that it lacks.
            std::thread::sleep(Duration::from_millis(if n % 3 == 0 { 0 } else { 300 }));
            cluster.restart(leader).unwrap();
        }
        times.sort_unstable();
        let at = |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)];
        println!(
            "from a kill to the next write, {kills} times: p50 {:?}, p99 {:?}, longest {:?}",
            at(50),
            at(99),
            at(100)
        );
    });
}
