//! Members in processes: this test binary with an environment variable. They read numbered commands from standard
//! input, one a line and many at once, and print each answer with its number.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use dmux_raft_store::engine::SledEngine;
use dmux_raft_store::{Listen, SnapshotPolicy, Start, Store, StoreConfig, Timing, TlsConfig};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use super::disk::{Disk, DiskFaults};
use crate::common::{Kv, SOON, put};

const NODE_ENV: &str = "DMUX_FAULTS_NODE";
/// Timeout of a node's requests.
const WITHIN: Duration = Duration::from_secs(1);

/// The entry point of a node's process, not a test.
#[test]
fn node_process() {
    let Ok(spec) = std::env::var(NODE_ENV) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run(serde_json::from_str(&spec).unwrap()));
}

/// The settings of a node.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct Spec {
    pub id: u64,
    pub dir: PathBuf,
    pub listen: String,
    pub members: BTreeMap<u64, String>,
    pub heartbeat_ms: u64,
    pub election_slot: Option<u64>,
    pub tls: Option<Pem>,
}

/// A `TlsConfig` as strings, for JSON.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct Pem {
    pub cert: String,
    pub key: String,
    pub ca: String,
    pub name: String,
}

impl From<TlsConfig> for Pem {
    fn from(tls: TlsConfig) -> Pem {
        let [cert, key, ca] = [tls.cert_pem, tls.key_pem, tls.ca_pem].map(|pem| String::from_utf8(pem).unwrap());
        Pem { cert, key, ca, name: tls.server_name }
    }
}

impl From<Pem> for TlsConfig {
    fn from(pem: Pem) -> TlsConfig {
        let [cert_pem, key_pem, ca_pem] = [pem.cert, pem.key, pem.ca].map(String::into_bytes);
        TlsConfig { cert_pem, key_pem, ca_pem, server_name: pem.name }
    }
}

async fn run(spec: Spec) {
    let listen = Listen::Addr(spec.listen.parse().unwrap());
    let advertise = spec.members[&spec.id].clone();
    let mut config = StoreConfig::new(spec.id, &spec.dir, listen, Start::Bootstrap { members: spec.members });
    config.advertise = Some(advertise);
    config.tls = spec.tls.map(TlsConfig::from);
    let heartbeat = Duration::from_millis(spec.heartbeat_ms);
    config.timing = Timing { heartbeat, election_slot: spec.election_slot };
    // Small, so that faults also hit snapshots and purges.
    config.snapshots = SnapshotPolicy { every: 200, keep: 50 };
    let trouble = Arc::<DiskFaults>::default();
    let opened = SledEngine::open(&spec.dir).map(|sled| Disk { sled, trouble: trouble.clone() });
    let store = match opened {
        Ok(disk) => Store::open_on(Arc::new(disk), config, Kv::default()).await,
        Err(e) => Err(e),
    };
    let store = match store {
        Ok(store) => store,
        Err(e) => return println!("0 refused {e}"),
    };
    println!("0 up");
    let (lines, mut commands) = tokio::sync::mpsc::channel::<String>(64);
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock().lines().map_while(Result::ok);
        input.try_for_each(|line| lines.blocking_send(line)).ok();
    });
    while let Some(line) = commands.recv().await {
        let (store, trouble) = (store.clone(), trouble.clone());
        tokio::spawn(async move {
            let words: Vec<&str> = line.split(' ').collect();
            println!("{} {}", words[0], answer(&store, &trouble, &words[1..]).await);
        });
    }
}

async fn answer(store: &Store<Kv>, trouble: &DiskFaults, words: &[&str]) -> String {
    match words {
        ["put", key, value] => match store.propose(put(key, value), WITHIN).await {
            Ok((_, count)) => format!("ok {count}"),
            Err(e) => format!("failed {e}"),
        },
        ["get", key] => match store.linearizable(WITHIN).await {
            Ok(_) => {
                let found = store.read(|kv| kv.map.get(*key).cloned());
                found.map_or_else(|| "ok 0".to_owned(), |(count, value)| format!("ok {count} {value}"))
            }
            Err(e) => format!("failed {e}"),
        },
        ["leader"] => format!("ok {}", store.status().leader.unwrap_or(0)),
        ["slow", ms] => {
            trouble.slow.store(ms.parse().unwrap(), Ordering::Relaxed);
            "ok".to_owned()
        }
        ["full"] => {
            trouble.full.store(true, Ordering::Relaxed);
            "ok".to_owned()
        }
        _ => panic!("what is {words:?}"),
    }
}

type Waiting = Arc<Mutex<HashMap<u64, Sender<String>>>>;

/// A node's process, with its pending commands.
pub struct Node {
    child: Mutex<Child>,
    stdin: Mutex<ChildStdin>,
    waiting: Waiting,
    next: AtomicU64,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Node {
    /// Starts a node and waits until it is up.
    ///
    /// # Errors
    /// The node's error.
    pub fn start(spec: &Spec) -> Result<Node, String> {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "faults::process::node_process", "--nocapture"])
            .env(NODE_ENV, serde_json::to_string(spec).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (up, started) = channel();
        let waiting = Waiting::new(Mutex::new(HashMap::from([(0, up)])));
        let (answered, stdout) = (waiting.clone(), BufReader::new(child.stdout.take().unwrap()));
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                // The test harness prints "test node_process ... " without a newline before the first answer, and lines
                // of its own.
                let line = line.rsplit(" ... ").next().unwrap_or_default();
                let Some((id, answer)) = line.split_once(' ') else { continue };
                let waits = id.parse().ok().and_then(|id: u64| answered.lock().remove(&id));
                if let Some(waits) = waits {
                    waits.send(answer.to_owned()).ok();
                }
            }
            // Dropping the senders ends the pending commands.
            answered.lock().clear();
        });
        let stdin = Mutex::new(child.stdin.take().unwrap());
        let node = Node { child: Mutex::new(child), stdin, waiting, next: AtomicU64::new(1) };
        match wait(&started).as_deref() {
            Some("up") => Ok(node),
            answer => Err(answer.unwrap_or("it ended").to_owned()),
        }
    }

    /// Runs a command on the node. Returns the answer after "ok", or `None` if the command failed or the process ended.
    pub fn ask(&self, command: &str) -> Option<String> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (tx, rx) = channel();
        self.waiting.lock().insert(id, tx);
        if writeln!(self.stdin.lock(), "{id} {command}").is_err() {
            self.waiting.lock().remove(&id);
        }
        let answer = wait(&rx)?;
        answer.strip_prefix("ok").map(|rest| rest.trim().to_owned())
    }

    /// The leader in the node's view. 0: none.
    pub fn leader(&self) -> u64 {
        self.ask("leader").map_or(0, |id| id.parse().unwrap())
    }

    pub fn kill(&self) {
        let mut child = self.child.lock();
        child.kill().ok();
        child.wait().ok();
    }

    /// Stops or continues the process.
    pub fn pause(&self, paused: bool) {
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        kill_process(Pid::from_child(&self.child.lock()), signal).unwrap();
    }
}

/// Waits for an answer. `None`: the process has ended.
fn wait(answer: &Receiver<String>) -> Option<String> {
    match answer.recv_timeout(SOON * 2) {
        Ok(answer) => Some(answer),
        Err(RecvTimeoutError::Disconnected) => None,
        Err(RecvTimeoutError::Timeout) => panic!("a node neither answers nor ends"),
    }
}

/// The non-empty files of a node. The lock file is empty.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for dir in [dir.to_owned(), dir.join("sled")] {
        let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
        files.extend(
            entries.filter(|e| e.metadata().unwrap().is_file() && e.metadata().unwrap().len() > 0).map(|e| e.path()),
        );
    }
    files.sort();
    files
}
