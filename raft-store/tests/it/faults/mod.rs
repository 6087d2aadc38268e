//! Faults of real processes and directories under load: the clients' view is linearizable, and no acknowledged write is
//! lost.
//!
//! The test prints its seed. `DMUX_SEED=n` repeats the same faults, but not the same timing of the processes.

mod disk;
mod failed_writes;
mod failing_calls;
mod history;
mod hung;
mod process;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

use history::{Event, Request};
use parking_lot::{Mutex, RwLock};
use process::{Node, Spec, files};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use crate::common::SOON;
use crate::common::relay::Relay;

const CLIENTS: u64 = 6;
const KEYS: u64 = 5;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// kill -9 and a restart, at once or after the election of another leader.
    Killed,
    /// kill -9 of all nodes at once, as in a power failure.
    AllKilled,
    /// SIGSTOP and SIGCONT: the process resumes as if no time had passed.
    Paused,
    /// An asymmetric partition: the node reaches the others, and they cannot reach it.
    Deaf,
    SlowDisk,
    FullDisk,
    /// One bit of its files is flipped while the node is down.
    Flipped,
}

struct Cluster {
    _dir: TempDir,
    specs: BTreeMap<u64, Spec>,
    nodes: RwLock<BTreeMap<u64, Arc<Node>>>,
    events: Mutex<Vec<Event>>,
}

impl Cluster {
    /// Starts three nodes that reach each other through `relays`, or directly if `relays` returns `None`.
    fn start(heartbeat_ms: u64, relays: impl Fn(SocketAddr) -> Option<SocketAddr>) -> Cluster {
        Cluster::start_as(heartbeat_ms, relays, |spec| spec)
    }

    /// Starts three nodes with settings that `with` changes.
    fn start_as(
        heartbeat_ms: u64,
        relays: impl Fn(SocketAddr) -> Option<SocketAddr>,
        with: impl Fn(Spec) -> Spec,
    ) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        // Each cluster has its own address in 127/8, so that no other process takes the ports while a node is down.
        static CLUSTERS: AtomicU8 = AtomicU8::new(1);
        let (pid, own) = (std::process::id(), CLUSTERS.fetch_add(1, Ordering::Relaxed));
        let ip = Ipv4Addr::new(127, 1 + u8::try_from(pid % 199).unwrap(), u8::try_from(pid / 199 % 250).unwrap(), own);
        let listeners: Vec<TcpListener> =
            (0..3).map(|_| TcpListener::bind(SocketAddr::from((ip, 0))).unwrap()).collect();
        let addrs: BTreeMap<u64, SocketAddr> = (1..).zip(listeners.iter().map(|l| l.local_addr().unwrap())).collect();
        drop(listeners);
        let members: BTreeMap<u64, String> =
            addrs.iter().map(|(&id, &addr)| (id, relays(addr).unwrap_or(addr).to_string())).collect();
        let spec = |(&id, addr): (&u64, &SocketAddr)| {
            let (dir, listen) = (dir.path().join(id.to_string()), addr.to_string());
            let members = members.clone();
            (id, with(Spec { id, dir, listen, members, heartbeat_ms, election_slot: None, tls: None }))
        };
        let specs: BTreeMap<u64, Spec> = addrs.iter().map(spec).collect();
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
        let began = Instant::now();
        let what = match writes {
            Some(value) => {
                let answer = node.ask(&format!("put {key} {value}"));
                Request::Put(value, answer.map(|count| count.parse().unwrap()))
            }
            None => {
                let Some(answer) = node.ask(&format!("get {key}")) else { return };
                let (count, value) = answer.split_once(' ').unwrap_or((&answer, ""));
                Request::Get(count.parse().unwrap(), Some(value.to_owned()).filter(|value| !value.is_empty()))
            }
        };
        self.events.lock().push(Event { key, what, began, ended: Instant::now() });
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

fn seed() -> u64 {
    let seed = std::env::var("DMUX_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(rand::random::<u64>);
    println!("seed {seed}");
    seed
}

/// Prints the figures of docs/benchmarks.md if `DMUX_TEST_KILLS=100`.
#[test]
fn leaders_that_are_killed_are_replaced_and_nothing_acknowledged_is_lost() {
    let kills = std::env::var("DMUX_TEST_KILLS").ok().map_or(6, |kills| kills.parse().unwrap());
    let cluster = Cluster::start(100, |_| None);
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

#[test]
fn histories_are_linearizable_under_node_failures() {
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let relays: Mutex<Vec<Relay>> = Mutex::default();
    let cluster = Cluster::start(50, |addr| {
        let relay = runtime.block_on(Relay::to(addr, Duration::ZERO));
        let at = relay.addr;
        relays.lock().push(relay);
        Some(at)
    });
    let relays = relays.into_inner();
    cluster.under_load(seed, || {
        let single = [Fault::Killed, Fault::Paused, Fault::Deaf, Fault::SlowDisk, Fault::FullDisk, Fault::Flipped];
        let mut faults = [&single[..], &single, &[Fault::AllKilled]].concat();
        while !faults.is_empty() {
            let fault = faults.swap_remove(random.random_range(0..faults.len()));
            // Mostly the leader, because the loss of a follower has less effect.
            let id = if random.random_bool(0.7) { cluster.leader() } else { random.random_range(1..=3) };
            let time = Duration::from_millis(random.random_range(0..1200));
            println!("node {id}: {fault:?} for {time:?}");
            inject(&cluster, &relays[usize::try_from(id - 1).unwrap()], id, fault, time, &mut random);
            println!("the next write after {:?}", cluster.next_write(Instant::now()));
        }
    });
}

fn inject(cluster: &Cluster, way: &Relay, id: u64, fault: Fault, time: Duration, random: &mut StdRng) {
    let node = cluster.node(id).unwrap();
    match fault {
        Fault::Killed => {
            cluster.kill(id);
            std::thread::sleep(time);
            cluster.restart(id).unwrap();
        }
        Fault::AllKilled => {
            (1..=3).for_each(|id| cluster.kill(id));
            std::thread::sleep(time);
            (1..=3).for_each(|id| cluster.restart(id).unwrap());
        }
        Fault::Paused => {
            node.pause(true);
            std::thread::sleep(time);
            node.pause(false);
        }
        Fault::Deaf => {
            way.block(true);
            std::thread::sleep(time);
            way.block(false);
        }
        Fault::SlowDisk => {
            node.ask("slow 200");
            std::thread::sleep(time);
            node.ask("slow 0");
        }
        Fault::FullDisk => {
            node.ask("full");
            std::thread::sleep(time);
            cluster.kill(id);
            cluster.restart(id).unwrap();
        }
        Fault::Flipped => {
            cluster.kill(id);
            let dir = &cluster.specs[&id].dir;
            let whole_files: BTreeMap<PathBuf, Vec<u8>> =
                files(dir).into_iter().map(|file| (file.clone(), std::fs::read(file).unwrap())).collect();
            let (file, whole) = whole_files.iter().nth(random.random_range(0..whole_files.len())).unwrap();
            let written: Vec<usize> = (0..whole.len()).filter(|&at| whole[at] != 0).collect();
            let mut damaged = whole.clone();
            damaged[written[random.random_range(0..written.len())]] ^= 1 << random.random_range(0..8);
            std::fs::write(file, damaged).unwrap();
            // A flipped bit in unused bytes is harmless. Every other one is detected, and the damaged directory stays
            // unchanged.
            if let Err(refusal) = cluster.restart(id) {
                assert!(refusal.contains("is damaged"), "{}: {refusal}", file.display());
                files(dir).iter().for_each(|file| std::fs::remove_file(file).unwrap());
                whole_files.iter().for_each(|(file, bytes)| std::fs::write(file, bytes).unwrap());
                cluster.restart(id).unwrap();
            }
        }
    }
}
