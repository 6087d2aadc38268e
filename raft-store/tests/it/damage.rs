//! Every file of a single node's directory, damaged in every way: the node has all that it had confirmed, or is refused.
//!
//! A single node is the hard case, because no other one can tell it what it has lost.

use std::net::TcpListener;
use std::path::Path;

use dmux_raft_store::{Listen, SnapshotPolicy, Start, StoppedNode, Store, StoreConfig, StoreError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::files::Files;
use crate::common::{Kv, SOON, put, timing};

const SEED: u64 = 105;
const SECTOR: usize = 512;

#[derive(Debug, Clone, Copy)]
enum Damage {
    Cut {
        length: usize,
    },
    Zeroed {
        from: usize,
        length: usize,
    },
    Flipped {
        byte: usize,
        bit: u8,
    },
    Deleted,
    /// Replaced by its content at one of the earlier times.
    Older {
        copy: usize,
    },
}

/// The directory of a node, and copies of it at earlier times.
struct History {
    earlier: Vec<Files>,
    last: Files,
}

async fn start(dir: &Path) -> Result<Store<Kv>, StoreError> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // As in a unit file that keeps --bootstrap, with which an empty directory would be no error.
    let members = [(1, listener.local_addr().unwrap().to_string())].into();
    let mut config = StoreConfig::new(1, dir, Listen::Bound(listener), Start::Bootstrap { members });
    config.timing = timing();
    config.snapshots = SnapshotPolicy { every: 25, keep: 5 };
    Store::open(config, Kv::default()).await
}

/// Runs a node three times. Returns its history up to a kill, and up to an orderly stop.
async fn histories() -> (History, History) {
    let dir = tempfile::tempdir().unwrap();
    let mut copies = Vec::new();
    for run in 0..3 {
        let store = start(dir.path()).await.unwrap();
        for batch in 0..2 {
            let mut index = 0;
            for n in 0..9 {
                let command = put(&format!("{run}.{batch}.{n}"), &"v".repeat(n * 150));
                index = store.propose(command, SOON).await.unwrap().0;
            }
            // A copy is not atomic, so it waits for the last writes.
            store.wait_for(SOON, |status| index < status.snapshot.unwrap_or(0) + 25).await.unwrap();
            assert!(store.persist(index, SOON).await);
            copies.push(Files::of(dir.path()));
        }
        store.shutdown().await;
        copies.push(Files::of(dir.path()));
    }

    let stopped = copies.pop().unwrap();
    let (killed, earlier) = copies.split_last().unwrap();
    (History { earlier: earlier.to_vec(), last: killed.clone() }, History { earlier: copies, last: stopped })
}

/// The damages of a file: at the edges of its used part, and at random places in it.
fn damages(bytes: &[u8], earlier: usize, random: &mut StdRng) -> Vec<Damage> {
    let mut damages = vec![Damage::Deleted];
    damages.extend((0..earlier).map(|copy| Damage::Older { copy }));

    let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return damages };
    let random_places = (0..dmux_tiers::size(2, 150)).map(|_| random.random_range(0..=last));
    for at in [0, last].into_iter().chain(random_places).collect::<Vec<_>>() {
        damages.push(Damage::Cut { length: at });
        damages.push(Damage::Flipped { byte: at, bit: random.random_range(0..8) });
        damages.push(Damage::Zeroed { from: at / SECTOR * SECTOR, length: SECTOR });
        damages.push(Damage::Zeroed { from: at, length: bytes.len() });
    }
    damages
}

fn damaged(history: &History, name: &Path, damage: Damage) -> Files {
    let mut files = history.last.clone();
    let mut bytes = files.0.remove(name).unwrap();
    match damage {
        Damage::Cut { length } => bytes.truncate(length),
        Damage::Zeroed { from, length } => {
            let end = bytes.len().min(from + length);
            bytes[from..end].fill(0);
        }
        Damage::Flipped { byte, bit } => bytes[byte] ^= 1 << bit,
        Damage::Deleted => return files,
        Damage::Older { copy } => bytes = history.earlier[copy].0.get(name).cloned().unwrap_or(bytes),
    }
    files.0.insert(name.to_owned(), bytes);
    files
}

/// Starts a node on these files. Returns whether it was refused.
async fn assert_whole_or_refused(files: &Files, confirmed: &Kv, what: &str) -> bool {
    let dir = tempfile::tempdir().unwrap();
    files.restore(dir.path());
    match start(dir.path()).await {
        Ok(store) => {
            store.linearizable(SOON).await.unwrap_or_else(|error| panic!("{what}: {error}"));
            assert!(store.read(|state| state == confirmed), "{what}: confirmed writes are lost in silence");
            store.shutdown().await;
            false
        }
        Err(error) => {
            assert!(matches!(error, StoreError::Corrupt { .. }), "{what}: {error}");
            assert!(Files::of(dir.path()) == *files || !files.0.contains_key(Path::new("LOCK")), "{what}: changed");
            true
        }
    }
}

async fn state_of(files: &Files) -> Kv {
    let dir = tempfile::tempdir().unwrap();
    files.restore(dir.path());
    let store = start(dir.path()).await.unwrap();
    store.linearizable(SOON).await.unwrap();
    store.shutdown().await;
    store.read(Kv::clone)
}

async fn damage_every_file(history: &History) {
    let confirmed = state_of(&history.last).await;
    assert_eq!(confirmed.map.len(), 3 * 2 * 9);

    let mut random = StdRng::seed_from_u64(SEED);
    let mut refusals = 0;
    for (name, bytes) in &history.last.0 {
        for damage in damages(bytes, history.earlier.len(), &mut random) {
            let files = damaged(history, name, damage);
            if files != history.last {
                let what = format!("{}, {damage:?}", name.display());
                refusals += usize::from(assert_whole_or_refused(&files, &confirmed, &what).await);
            }
        }
    }
    assert!(refusals > 0);

    for (copy, earlier) in history.earlier.iter().enumerate() {
        let mut files = history.last.clone();
        files.0.retain(|name, _| !name.starts_with("sled"));
        files.0.extend(earlier.0.clone().into_iter().filter(|(name, _)| name.starts_with("sled")));
        assert_whole_or_refused(&files, &confirmed, &format!("the folder sled of copy {copy}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_damage_after_a_kill_loses_a_write_in_silence() {
    let (killed, _) = histories().await;
    damage_every_file(&killed).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn no_damage_after_an_orderly_stop_loses_a_write_in_silence() {
    let (_, stopped) = histories().await;
    damage_every_file(&stopped).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_remedy_of_a_shortened_journal_keeps_the_rest() {
    let (history, _) = histories().await;
    let journal = Path::new("journal-3");
    let shortened = damaged(&history, journal, Damage::Older { copy: history.earlier.len() - 1 });
    let dir = tempfile::tempdir().unwrap();
    shortened.restore(dir.path());

    let refusal = StoppedNode::open(dir.path()).err().unwrap().to_string();
    assert!(refusal.contains("deleting the file `confirmed` accepts the loss"), "{refusal}");
    std::fs::remove_file(dir.path().join("confirmed")).unwrap();
    StoppedNode::open(dir.path()).unwrap();
}
