//! A disk that fails at each of its writes in turn, while a store opens, writes snapshots, purges its log and closes.
//! The directory is never called damaged, and has every acknowledged command afterwards.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dmux_raft_store::{Listen, SnapshotPolicy, Start, Store, StoreConfig, StoreError};
use serde::{Deserialize, Serialize};

use super::failing_calls::{self, Failing, MARK};
use crate::common::{Kv, SOON, put, timing};

const RUN_ENV: &str = "DMUX_FAILED_WRITES";
/// Commands of each process: enough for two snapshots.
const COMMANDS: usize = 8;
const SNAPSHOTS: SnapshotPolicy = SnapshotPolicy { every: 4, keep: 1 };
const NEVER: Failing = Failing { first: u64::MAX, last: u64::MAX, errno: libc::EIO };

#[derive(Serialize, Deserialize)]
struct Run {
    dir: PathBuf,
    /// Prefix of the keys.
    name: String,
    failing: Failing,
    /// The process ends without closing the store, which leaves a journal.
    is_killed: bool,
}

async fn open(dir: &Path) -> Result<Store<Kv>, StoreError> {
    let start = Start::Bootstrap { members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]) };
    let mut config = StoreConfig::new(1, dir, Listen::Addr(([127, 0, 0, 1], 0).into()), start);
    config.advertise = Some("127.0.0.1:1".to_owned());
    config.timing = timing();
    config.snapshots = SNAPSHOTS;
    Store::open(config, Kv::default()).await
}

/// The entry point of a store's process, not a test.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn store_process() {
    let Ok(run) = std::env::var(RUN_ENV) else { return };
    let run: Run = serde_json::from_str(&run).unwrap();
    // SAFETY: no memory is passed. The signal ends a process that hangs.
    unsafe { libc::alarm(3 * SOON.as_secs() as u32) };
    failing_calls::arm(run.failing);
    match open(&run.dir).await {
        Ok(store) => {
            for key in (0..COMMANDS).map(|n| format!("{}{n}", run.name)) {
                let stopped = async {
                    while store.failure().is_none() {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                };
                tokio::select! {
                    Ok(_) = store.propose(put(&key, ""), SOON) => println!("\nacknowledged {key}"),
                    () = stopped => break,
                }
            }
            if run.is_killed {
                std::process::exit(0);
            }
            store.shutdown().await;
            assert!(matches!(store.failure(), None | Some(StoreError::Io { .. })), "{:?}", store.failure());
        }
        Err(error) => assert!(matches!(error, StoreError::Io { .. }), "{error}"),
    }
    println!("\ncalls {}", failing_calls::calls());
}

/// Runs a process. Returns the keys of its acknowledged commands, and the number of its calls.
fn process(dir: &Path, name: &str, failing: Failing, is_killed: bool) -> (Vec<String>, u64) {
    let run = Run { dir: dir.to_owned(), name: name.to_owned(), failing, is_killed };
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "faults::failed_writes::store_process", "--nocapture"])
        .env(RUN_ENV, serde_json::to_string(&run).unwrap())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{failing:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    let values = |word| printed.lines().filter_map(move |line| line.strip_prefix(word));
    (values("acknowledged ").map(str::to_owned).collect(), values("calls ").map(|n| n.parse::<u64>().unwrap()).sum())
}

/// Each call fails in one of three ways. With `DMUX_TEST_ALL_ERRORS=1`, in all three.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn a_failed_write_damages_nothing() {
    let folder = tempfile::Builder::new().prefix(MARK).tempdir().unwrap();
    let original = folder.path().join("original");
    let (mut stored, _) = process(&original, "closed", NEVER, false);
    stored.extend(process(&original, "killed", NEVER, true).0);
    assert_eq!(stored.len(), 2 * COMMANDS);
    let dir = folder.path().join("copy");
    let copy = || assert!(Command::new("cp").arg("-r").arg(&original).arg(&dir).status().unwrap().success());
    copy();
    let (_, calls) = process(&dir, "counted", NEVER, false);
    assert!(calls > 50, "only {calls} calls are replaced");
    println!("{calls} calls");
    let has_all_errors = std::env::var("DMUX_TEST_ALL_ERRORS").is_ok();
    let mut interrupted = 0;
    for first in 0..calls {
        // A full disk, one error, and a disk that takes no more changes, which is also what a crash leaves.
        let errors = [(libc::ENOSPC, u64::MAX), (libc::EIO, first), (libc::EROFS, u64::MAX)];
        for (_, (errno, last)) in (0..).zip(errors).filter(|(n, _)| has_all_errors || *n == first % 3) {
            std::fs::remove_dir_all(&dir).unwrap();
            copy();
            let failing = Failing { first, last, errno };
            let (acknowledged, _) = process(&dir, "new", failing, false);
            interrupted += usize::from(acknowledged.len() < COMMANDS);
            let store = open(&dir).await.unwrap_or_else(|error| panic!("{failing:?}: {error}"));
            store.linearizable(SOON).await.unwrap();
            let missing = stored.iter().chain(&acknowledged).find(|key| store.read(|kv| !kv.map.contains_key(*key)));
            assert_eq!(missing, None, "{failing:?}");
            store.shutdown().await;
        }
    }
    assert!(interrupted > 20, "only {interrupted} processes have met a failure");
}
