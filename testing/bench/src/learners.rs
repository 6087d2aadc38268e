//! Cost of learners for a cluster: three voters and a variable number of learners, in simulated time on one thread.
//!
//! The store is the real one, with a simulated network and disks in memory. CPU time includes all members.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dmux_raft_store::engine::{Engine, EngineError, Op, Pair};
use dmux_raft_store::{
    Call, CallFuture, Listen, Role, Server, Simulated, SnapshotPolicy, Start, Store, StoreConfig, Transport,
    TransportError,
};
use parking_lot::{Mutex, MutexGuard};

use crate::process::thread_cpu_time;
use crate::raft_node::{Map, Put};

const WITHIN: Duration = Duration::from_secs(60);
const ONE_WAY: Duration = Duration::from_millis(25);
const SYNC: Duration = Duration::from_millis(1);
/// Log entries between two snapshots. Each disk in memory holds this many, and each entry of a join contains the whole
/// membership.
const SNAPSHOT_EVERY: u64 = 50;
/// Number of measured changes, and the pause between them, so that each is replicated separately. They fit between two
/// snapshots, which are a hundred times rarer in a real cluster.
const CHANGES: u32 = 40;
const PAUSE: Duration = Duration::from_millis(200);
/// Size of a change, bytes; about that of a registration.
const BYTES: usize = 300;
const MEASURED: [usize; 6] = [0, 10, 100, 300, 1000, 3000];

#[derive(Default)]
struct Net {
    servers: Mutex<HashMap<String, Server>>,
    calls: AtomicU64,
    bytes: AtomicU64,
}

struct SimulatedTransport(Arc<Net>);

impl Transport for SimulatedTransport {
    fn listen(&self, addr: &str, server: Server) {
        lock(&self.0.servers).insert(addr.to_owned(), server);
    }

    fn carry(&self, addr: &str, call: Call) -> CallFuture {
        let (net, addr) = (self.0.clone(), addr.to_owned());
        Box::pin(async move {
            let server = lock(&net.servers).get(&addr).cloned();
            let server = server.ok_or(TransportError::Unreached)?;
            let (call, bytes) = call.weighed().await?;
            net.calls.fetch_add(1, Ordering::Relaxed);
            net.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            tokio::time::sleep(ONE_WAY).await;
            let answer = server.answer(call).await;
            tokio::time::sleep(ONE_WAY).await;
            Ok(answer)
        })
    }
}

/// A disk without a history, because a thousand of them must fit into memory.
#[derive(Default)]
struct Disk {
    map: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    files: Mutex<HashMap<String, Vec<u8>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Engine for Disk {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(lock(&self.map).get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, EngineError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        Ok(lock(&self.map).range::<[u8], _>(range).take(limit).map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    fn write(&self, batch: Vec<Op>) -> Result<(), EngineError> {
        let mut map = lock(&self.map);
        for op in batch {
            match op {
                Op::Put(key, value) => drop(map.insert(key, value)),
                Op::Remove(key) => drop(map.remove(&key)),
            }
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn write_file(&self, name: &str, bytes: &[u8]) -> Result<(), EngineError> {
        lock(&self.files).insert(name.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(lock(&self.files).get(name).cloned())
    }

    fn is_in_memory(&self) -> bool {
        true
    }

    fn close(&self) {}
}

/// Measures with increasing numbers of learners, up to `most`.
pub fn run(most: usize) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build()?;
    runtime.block_on(measure(most))
}

async fn measure(most: usize) -> Result<()> {
    let net = Arc::<Net>::default();
    let addr = |id: u64| SocketAddr::from(([127, 0, (id >> 8) as u8, id as u8], 51720));
    let open = async |id: u64, start| {
        let simulated = Simulated {
            engine: Arc::new(Disk::default()),
            sync_time: Arc::new(|| SYNC),
            wire: Arc::new(SimulatedTransport(net.clone())),
        };
        let mut config = StoreConfig::new(id, "simulated", Listen::Addr(addr(id)), start);
        config.snapshots = SnapshotPolicy { every: SNAPSHOT_EVERY, keep: 10 };
        Store::open_simulated(simulated, config, Map::default()).await
    };
    let members: BTreeMap<u64, String> = (1..=3).map(|id| (id, addr(id).to_string())).collect();
    let mut stores = Vec::new();
    for id in 1..=3 {
        stores.push(open(id, Start::Bootstrap { members: members.clone() }).await?);
    }
    for store in &stores {
        store.wait_ready(WITHIN).await?;
    }
    println!("learners  a join, ms of CPU  a change: calls     kB  ms of CPU   an idle second: calls  ms of CPU");
    for wanted in MEASURED.into_iter().filter(|n| *n <= most) {
        let (began, before) = (thread_cpu_time()?, stores.len() - 3);
        while stores.len() < wanted + 3 {
            let id = stores.len() as u64 + 1;
            let store = open(id, Start::Learn { seeds: vec![members[&1].clone()] }).await?;
            store
                .wait_for(WITHIN, |status| status.learners.contains_key(&id))
                .await
                .context("a learner does not join")?;
            stores.push(store);
        }
        let joined = (wanted - before).max(1) as f64;
        let join = (thread_cpu_time()? - began).as_secs_f64() * 1e3 / joined;
        tokio::time::sleep(PAUSE * 10).await;
        let count = || (net.calls.load(Ordering::Relaxed), net.bytes.load(Ordering::Relaxed));
        // CPU time of heartbeats, which is subtracted.
        let (idle, from) = (thread_cpu_time()?, count());
        tokio::time::sleep(PAUSE * CHANGES).await;
        let (idle, calls) = (thread_cpu_time()? - idle, count().0 - from.0);
        let idle_bytes = count().1 - from.1;
        let leader = stores.iter().find(|store| store.status().role == Role::Leader).context("nobody leads")?;
        let since =
            || leader.status().applied.zip(leader.status().snapshot).map(|(applied, snapshot)| applied - snapshot);
        for n in 0.. {
            if since().is_some_and(|entries| entries + u64::from(CHANGES) < SNAPSHOT_EVERY) {
                break;
            }
            leader.propose(Put { key: format!("{wanted}.{n}").into_bytes(), value: Vec::new() }, WITHIN).await?;
            tokio::time::sleep(PAUSE).await;
        }
        let (busy, from, real) = (thread_cpu_time()?, count(), Instant::now());
        for n in 0..CHANGES {
            let key = format!("{wanted}.{n}").into_bytes();
            leader.propose(Put { key, value: vec![b'x'; BYTES] }, WITHIN).await?;
            tokio::time::sleep(PAUSE).await;
        }
        let (busy, changes) = (thread_cpu_time()? - busy, f64::from(CHANGES));
        let each = |all: u64, idle: u64| all.saturating_sub(idle) as f64 / changes;
        let seconds = (PAUSE * CHANGES).as_secs_f64();
        println!(
            "{wanted:8}  {join:17.1}  {:15.0}  {:5.0}  {:9.1}  {:21.0}  {:9.1}   ({:.0} s)",
            each(count().0 - from.0, calls),
            each(count().1 - from.1, idle_bytes) / 1e3,
            busy.saturating_sub(idle).as_secs_f64() * 1e3 / changes,
            calls as f64 / seconds,
            idle.as_secs_f64() * 1e3 / seconds,
            real.elapsed().as_secs_f64(),
        );
    }
    Ok(())
}
