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
        let idle = usage_during(&net, stay_idle()).await?;

        let leader = stores.iter().find(|store| store.status().role == Role::Leader).context("nobody leads")?;
        move_past_snapshot(leader, wanted).await?;
        let real = Instant::now();
        let busy = usage_during(&net, make_changes(leader, wanted)).await?;

        let of_changes = busy.beyond(&idle);
        let changes = f64::from(CHANGES);
        println!(
            "{wanted:8}  {join:17.1}  {:15.0}  {:5.0}  {:9.1}  {:21.0}  {:9.1}   ({:.0} s)",
            of_changes.calls / changes,
            of_changes.bytes / changes / 1e3,
            of_changes.cpu_ms / changes,
            idle.calls / idle.seconds,
            idle.cpu_ms / idle.seconds,
            real.elapsed().as_secs_f64(),
        );
    }
    Ok(())
}

async fn stay_idle() -> Result<()> {
    tokio::time::sleep(PAUSE * CHANGES).await;
    Ok(())
}

/// Adds entries until the measured changes fit before the next snapshot.
async fn move_past_snapshot(leader: &Store<Map>, learners: usize) -> Result<()> {
    for n in 0.. {
        let status = leader.status();
        let entries = status.applied.zip(status.snapshot).map(|(applied, snapshot)| applied - snapshot);
        if entries.is_some_and(|entries| entries + u64::from(CHANGES) < SNAPSHOT_EVERY) {
            break;
        }
        leader.propose(Put { key: format!("{learners}.{n}").into_bytes(), value: Vec::new() }, WITHIN).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn make_changes(leader: &Store<Map>, learners: usize) -> Result<()> {
    for n in 0..CHANGES {
        let key = format!("{learners}.{n}").into_bytes();
        leader.propose(Put { key, value: vec![b'x'; BYTES] }, WITHIN).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// What the cluster has used in a period of simulated time.
#[derive(Debug, PartialEq)]
struct Usage {
    seconds: f64,
    calls: f64,
    bytes: f64,
    cpu_ms: f64,
}

impl Usage {
    /// This usage without that of an idle cluster over an equally long period. The measured periods differ in length,
    /// because each change waits for a round trip.
    fn beyond(&self, idle: &Self) -> Self {
        let periods = self.seconds / idle.seconds;
        Self {
            seconds: self.seconds,
            calls: self.calls - idle.calls * periods,
            bytes: self.bytes - idle.bytes * periods,
            cpu_ms: self.cpu_ms - idle.cpu_ms * periods,
        }
    }
}

async fn usage_during(net: &Net, work: impl Future<Output = Result<()>>) -> Result<Usage> {
    let began = tokio::time::Instant::now();
    let calls = net.calls.load(Ordering::Relaxed);
    let bytes = net.bytes.load(Ordering::Relaxed);
    let cpu = thread_cpu_time()?;

    work.await?;

    Ok(Usage {
        seconds: began.elapsed().as_secs_f64(),
        calls: (net.calls.load(Ordering::Relaxed) - calls) as f64,
        bytes: (net.bytes.load(Ordering::Relaxed) - bytes) as f64,
        cpu_ms: (thread_cpu_time()? - cpu).as_secs_f64() * 1e3,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_are_subtracted_for_the_whole_length_of_the_changes() {
        let idle = Usage { seconds: 8.0, calls: 80.0, bytes: 800.0, cpu_ms: 16.0 };
        let busy = Usage { seconds: 10.0, calls: 140.0, bytes: 3000.0, cpu_ms: 25.0 };
        assert_eq!(busy.beyond(&idle), Usage { seconds: 10.0, calls: 40.0, bytes: 2000.0, cpu_ms: 5.0 });
    }
}
