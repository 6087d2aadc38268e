//! An in-memory engine for crash tests and simulation, which keeps live and durable bytes apart.
//!
//! Every write appends to a history. A crash keeps the batches up to a chosen point of the history, at or after the
//! last sync. That is exactly what [`Engine`] guarantees for a real disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::{Engine, EngineError, Op, Pair, check_sizes};

/// A file write: the file's name and its content.
pub type FilePoint = (String, Vec<u8>);

/// A disk in memory whose power can be cut.
#[derive(Clone, Default)]
pub struct CrashEngine {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Default)]
struct Disk {
    live: BTreeMap<Vec<u8>, Vec<u8>>,
    files: BTreeMap<String, Vec<u8>>,
    /// All changes since the start that affect the state after a crash.
    history: Vec<Event>,
    closed: bool,
    /// Remaining operations before the power fails. `None`: it never fails.
    fuse: Option<u64>,
    /// Syncs and file writes fail.
    is_full: bool,
}

#[derive(Clone)]
enum Event {
    Batch(Vec<Op>),
    Sync,
    File(FilePoint),
}

impl CrashEngine {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure after `operations` more writes, syncs and file writes: the next operation fails, and
    /// all after it.
    pub fn cut_after(&self, operations: u64) {
        self.disk().fuse = Some(operations);
    }

    /// Simulates a full disk, on which syncs and file writes fail. The disks that [`after_crash`](Self::after_crash) and
    /// [`reopen`](Self::reopen) return have room.
    pub fn set_full(&self, is_full: bool) {
        self.disk().is_full = is_full;
    }

    /// Number of writes, syncs and file writes so far.
    pub fn operations(&self) -> usize {
        self.disk().history.len()
    }

    /// The possible disk states after a crash at this moment: one for each number of surviving unsynced batches, from
    /// none to all.
    pub fn after_crash(&self) -> Vec<CrashEngine> {
        let disk = self.disk();
        let last_sync = disk.history.iter().rposition(|e| matches!(e, Event::Sync)).map_or(0, |i| i + 1);
        let unsynced: Vec<usize> =
            (last_sync..disk.history.len()).filter(|&i| matches!(disk.history[i], Event::Batch(_))).collect();
        (0..=unsynced.len())
            .map(|survivors| {
                let lost = &unsynced[survivors..];
                let mut left = Disk::default();
                for (i, event) in disk.history.iter().enumerate() {
                    match event {
                        Event::Batch(ops) if !lost.contains(&i) => left.apply(ops.clone()),
                        Event::File((name, bytes)) => {
                            left.files.insert(name.clone(), bytes.clone());
                        }
                        Event::Batch(_) | Event::Sync => {}
                    }
                }
                // The surviving state is durable.
                left.history = left.as_history();
                CrashEngine { disk: Arc::new(Mutex::new(left)) }
            })
            .collect()
    }

    /// Flips one bit in the value of `key`, to simulate a faulty disk. Returns false if the key is missing.
    pub fn flip(&self, key: &[u8]) -> bool {
        let mut disk = self.disk();
        let Some(last) = disk.live.get_mut(key).and_then(|v| v.last_mut()) else { return false };
        *last ^= 1;
        disk.history = disk.as_history();
        true
    }

    /// Deletes `key`, to simulate data loss. Returns false if the key is missing.
    pub fn lose(&self, key: &[u8]) -> bool {
        let mut disk = self.disk();
        let lost = disk.live.remove(key).is_some();
        disk.history = disk.as_history();
        lost
    }

    /// Deletes the file `name`, to simulate data loss. Returns false if the file is missing.
    pub fn lose_file(&self, name: &str) -> bool {
        let mut disk = self.disk();
        let lost = disk.files.remove(name).is_some();
        disk.history = disk.as_history();
        lost
    }

    /// All keys, in order.
    pub fn keys(&self) -> Vec<Vec<u8>> {
        self.disk().live.keys().cloned().collect()
    }

    /// The same disk after an orderly stop and a restart.
    pub fn reopen(&self) -> CrashEngine {
        let disk = self.disk();
        let mut next = Disk { live: disk.live.clone(), files: disk.files.clone(), ..Disk::default() };
        next.history = next.as_history();
        CrashEngine { disk: Arc::new(Mutex::new(next)) }
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock()
    }
}

impl Disk {
    fn apply(&mut self, ops: Vec<Op>) {
        for op in ops {
            match op {
                Op::Put(key, value) => {
                    self.live.insert(key, value);
                }
                Op::Remove(key) => {
                    self.live.remove(&key);
                }
            }
        }
    }

    fn as_history(&self) -> Vec<Event> {
        let all = self.live.iter().map(|(k, v)| Op::Put(k.clone(), v.clone())).collect();
        let mut history = vec![Event::Batch(all)];
        history.extend(self.files.iter().map(|(n, b)| Event::File((n.clone(), b.clone()))));
        history.push(Event::Sync);
        history
    }

    fn alive(&self) -> Result<(), EngineError> {
        if self.closed { Err(EngineError::Closed) } else { Ok(()) }
    }

    fn has_room(&self) -> Result<(), EngineError> {
        if self.is_full { Err(EngineError::Io("no space left on the simulated disk".to_owned())) } else { Ok(()) }
    }

    /// Counts one operation. Fails if the power has failed.
    fn operate(&mut self) -> Result<(), EngineError> {
        self.alive()?;
        match &mut self.fuse {
            Some(0) => {
                self.closed = true;
                Err(EngineError::Closed)
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl Engine for CrashEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let disk = self.disk();
        disk.alive()?;
        Ok(disk.live.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, EngineError> {
        let disk = self.disk();
        disk.alive()?;
        let range = disk.live.range(from.to_vec()..to.to_vec());
        Ok(range.take(limit).map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    fn write(&self, batch: Vec<Op>) -> Result<(), EngineError> {
        check_sizes(&batch)?;
        let mut disk = self.disk();
        disk.operate()?;
        disk.history.push(Event::Batch(batch.clone()));
        disk.apply(batch);
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        let mut disk = self.disk();
        disk.operate()?;
        disk.has_room()?;
        disk.history.push(Event::Sync);
        Ok(())
    }

    fn write_file(&self, name: &str, bytes: &[u8]) -> Result<(), EngineError> {
        let mut disk = self.disk();
        disk.operate()?;
        disk.has_room()?;
        disk.history.push(Event::File((name.to_owned(), bytes.to_vec())));
        disk.files.insert(name.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, EngineError> {
        let disk = self.disk();
        disk.alive()?;
        Ok(disk.files.get(name).cloned())
    }

    fn is_in_memory(&self) -> bool {
        true
    }

    fn close(&self) {
        self.disk().closed = true;
    }
}
