//! The production engine: records in memory, a [checkpoint](super::checkpoint) of them in sled, the changes since in a
//! [journal](super::journal), and small files.
//!
//! No write changes bytes that count: the journal grows at its end, and checkpoints and files are replaced by a rename.
//! The file [`confirmed`](super::confirmed) only serves to detect a loss.
//! So a full or failing disk stops the member and damages nothing. Opening writes nothing at all.

use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use bytes::Bytes;
use dmux_kernel::file::{Access, Replacement, create_directories};
use parking_lot::{Mutex, RecursiveRwLock, RwLock};

use super::checkpoint::{self, Records};
use super::confirmed::Confirmed;
use super::directory_lock::DirectoryLock;
use super::journal::{self, JOURNAL_BYTES, Journal};
use super::{Engine, EngineError, Op, Pair, check_sizes, create_private_dir, sync_dir};
use crate::error::{OpenStep, StoreError};

/// Maximum size of a small file. The largest one is a snapshot.
const MAX_FILE_BYTES: u64 = 1 << 30;
/// Key of the number of the last journal that the checkpoint includes.
const KEY_JOURNAL: &[u8] = b"j";

/// The records and files of a directory that this process has locked.
pub struct SledEngine {
    dir: PathBuf,
    /// The file lock on the directory, which is read-locked during each call. `None`: the engine is closed.
    lock: RecursiveRwLock<Option<DirectoryLock>>,
    memory: RwLock<Memory>,
    /// Locked during a sync.
    disk: Mutex<Disk>,
}

#[derive(Default)]
struct Memory {
    records: Records,
    /// Size of all values.
    bytes: usize,
    /// Changes since the last sync, in the journal's format.
    unsynced: Vec<u8>,
}

#[derive(Default)]
struct Disk {
    /// `None`: each sync writes a checkpoint.
    journal: Option<Journal>,
    /// Number of the newest journal, whether or not its file still exists.
    last_journal: u64,
    /// The thread that writes a checkpoint of a full journal.
    checkpointing: Option<JoinHandle<Result<(), EngineError>>>,
    /// The first error. The kernel may have dropped dirty pages since, so a later success would prove nothing.
    failure: Option<EngineError>,
}

impl Memory {
    fn apply(&mut self, op: Op) {
        let replaced = match op {
            Op::Put(key, value) => {
                self.bytes += value.len();
                self.records.insert(key, value.into())
            }
            Op::Remove(key) => self.records.remove(&key),
        };
        self.bytes -= replaced.map_or(0, |value| value.len());
    }
}

impl SledEngine {
    /// Opens or creates the store in `dir`.
    ///
    /// # Errors
    /// [`StoreError::InUse`], [`StoreError::Corrupt`] or [`StoreError::Io`].
    pub fn open(dir: &Path) -> Result<SledEngine, StoreError> {
        let io = |step| move |e: io::Error| StoreError::Io { step, dir: dir.to_owned(), error: e.to_string() };
        if !dir.exists() {
            let parent = dir.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
            create_directories(parent).map_err(io(OpenStep::Create))?;
            create_private_dir(dir).map_err(io(OpenStep::Create))?;
            // Sync the parent, because it stores the new directory's name.
            sync_dir(parent).map_err(io(OpenStep::Sync))?;
        }

        let lock = DirectoryLock::acquire(dir)?;
        let (memory, last_journal) = load(dir).map_err(|e| StoreError::of_engine(e, OpenStep::Read, dir))?;
        Ok(SledEngine {
            dir: dir.to_owned(),
            lock: RecursiveRwLock::new(Some(lock)),
            memory: RwLock::new(memory),
            disk: Mutex::new(Disk { last_journal, ..Disk::default() }),
        })
    }

    /// Whether a directory is known to have no records, and no trace of lost ones.
    pub(crate) fn is_absent(dir: &Path) -> bool {
        let had_journal = Confirmed::read(dir).is_ok_and(|confirmed| confirmed.journal > 0);
        matches!(checkpoint::find(dir), Ok(None)) && !had_journal
    }

    /// Runs `work` unless the engine is closed, and keeps it open meanwhile.
    fn while_open<T>(&self, work: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
        let lock = self.lock.read();
        if lock.is_none() {
            return Err(EngineError::Closed);
        }
        work()
    }

    /// Runs `work` unless earlier work on the disk has failed.
    fn on_disk(&self, work: impl FnOnce(&mut Disk) -> Result<(), EngineError>) -> Result<(), EngineError> {
        self.while_open(|| {
            let mut disk = self.disk.lock();
            if disk.failure.is_none() {
                disk.failure = work(&mut disk).err();
            }
            disk.failure.clone().map_or(Ok(()), Err)
        })
    }

    /// Writes a checkpoint with all changes, which replaces all journals.
    fn checkpoint_now(&self, disk: &mut Disk) -> Result<(), EngineError> {
        let records = {
            let mut memory = self.memory.write();
            memory.unsynced.clear();
            memory.records.clone()
        };
        write_checkpoint(&self.dir, records, disk.last_journal)
    }

    /// Stores all records anew after their files were deleted. Stopping instead would lose the only copy.
    fn write_again(&self, disk: &mut Disk) -> Result<(), EngineError> {
        tracing::error!(
            dir = %self.dir.display(),
            "files of the data directory were deleted while in use: the log is written again, but the snapshot may be \
             lost, so make a backup before the next restart"
        );
        // The new checkpoint replaces that one, which the deletion may have made fail.
        drop(disk.finish_checkpoint());
        disk.journal = None;
        create_private_dir(&self.dir).map_err(journal_failed)?;
        self.checkpoint_now(disk)?;
        disk.next_journal(&self.dir)
    }

    fn append_to_journal(&self, disk: &mut Disk) -> Result<(), EngineError> {
        if disk.checkpointing.as_ref().is_some_and(JoinHandle::is_finished) {
            disk.finish_checkpoint()?;
        }
        let Some(journal) = &mut disk.journal else { return Ok(()) };
        let (group, records) = {
            let mut memory = self.memory.write();
            let group = std::mem::take(&mut memory.unsynced);
            // A checkpoint writes all records, so a journal grows at least as large as they are.
            let is_full = journal.end + group.len() as u64 > JOURNAL_BYTES.max(memory.bytes as u64);
            let records = (is_full && disk.checkpointing.is_none()).then(|| memory.records.clone());
            (group, records)
        };
        if !group.is_empty() {
            journal.append(&group).map_err(journal_failed)?;
        }
        if journal.is_deleted() {
            return self.write_again(disk);
        }

        let Some(records) = records else { return Ok(()) };
        let full = disk.last_journal;
        disk.next_journal(&self.dir)?;
        let dir = self.dir.clone();
        let thread = std::thread::Builder::new().name("raft-checkpoint".to_owned());
        disk.checkpointing = Some(thread.spawn(move || write_checkpoint(&dir, records, full)).map_err(journal_failed)?);
        Ok(())
    }
}

impl Disk {
    fn next_journal(&mut self, dir: &Path) -> Result<(), EngineError> {
        let previous_end = self.journal.as_ref().map_or(0, |journal| journal.end);
        self.journal = Some(Journal::create(dir, self.last_journal + 1, previous_end).map_err(journal_failed)?);
        self.last_journal += 1;
        Ok(())
    }

    fn finish_checkpoint(&mut self) -> Result<(), EngineError> {
        let Some(thread) = self.checkpointing.take() else { return Ok(()) };
        thread.join().unwrap_or_else(|_| Err(EngineError::Io("the thread of a checkpoint has panicked".to_owned())))
    }
}

/// Reads the checkpoint and the journals after it. Returns the number of the last journal, too.
fn load(dir: &Path) -> Result<(Memory, u64), EngineError> {
    let mut records = checkpoint::read(dir)?;
    let included = records.remove(KEY_JOURNAL).map(|number| <[u8; 8]>::try_from(&number[..])).transpose();
    let included = included
        .map_err(|_| EngineError::Corrupt("the record with the number of the last journal is corrupt".to_owned()))?;
    let mut last = included.map_or(0, u64::from_le_bytes);
    let bytes = records.values().map(Bytes::len).sum();
    let mut memory = Memory { records, bytes, unsynced: Vec::new() };

    let confirmed = Confirmed::read(dir)?;
    let mut later = journal::numbers(dir).map_err(journal_failed)?;
    later.retain(|number| *number > last);
    for &number in &later {
        last += 1;
        if number != last {
            return Err(EngineError::Corrupt(format!("journal {last} is missing")));
        }
        let content = journal::read(dir, number, Some(&number) == later.last())?;
        confirmed.check_end(number, content.end)?;
        for op in content.changes {
            memory.apply(op);
        }
    }
    confirmed.check_last(last)?;
    Ok((memory, last))
}

/// Writes a checkpoint that includes the journals up to `last_journal`, and deletes these.
fn write_checkpoint(dir: &Path, mut records: Records, last_journal: u64) -> Result<(), EngineError> {
    records.insert(KEY_JOURNAL.to_vec(), Bytes::copy_from_slice(&last_journal.to_le_bytes()));
    checkpoint::write(dir, &records)?;
    let mut included = journal::numbers(dir).map_err(journal_failed)?;
    included.retain(|number| *number <= last_journal);
    included.into_iter().try_for_each(|number| std::fs::remove_file(journal::path(dir, number))).map_err(journal_failed)
}

fn journal_failed(error: io::Error) -> EngineError {
    EngineError::Io(format!("journal: {error}"))
}

impl Engine for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.while_open(|| Ok(self.memory.read().records.get(key).map(|value| value.to_vec())))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, EngineError> {
        self.while_open(|| {
            let memory = self.memory.read();
            let range = memory.records.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to.max(from))));
            Ok(range.take(limit).map(|(key, value)| (key.clone(), value.to_vec())).collect())
        })
    }

    fn write(&self, batch: Vec<Op>) -> Result<(), EngineError> {
        check_sizes(&batch)?;
        self.while_open(|| {
            let mut memory = self.memory.write();
            for op in batch {
                journal::encode(&op, &mut memory.unsynced);
                memory.apply(op);
            }
            Ok(())
        })
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.on_disk(|disk| match disk.journal {
            Some(_) => self.append_to_journal(disk),
            None if self.memory.read().unsynced.is_empty() => Ok(()),
            None => self.checkpoint_now(disk),
        })
    }

    fn has_journal(&self) -> bool {
        true
    }

    fn begin_journal(&self) -> Result<(), EngineError> {
        self.on_disk(|disk| {
            // Only the newest journal may end in an interrupted write, so none may remain before the new one.
            if !journal::numbers(&self.dir).map_err(journal_failed)?.is_empty() {
                self.checkpoint_now(disk)?;
            }
            disk.next_journal(&self.dir)
        })
    }

    fn end_journal(&self) -> Result<(), EngineError> {
        self.on_disk(|disk| {
            disk.finish_checkpoint()?;
            disk.journal = None;
            self.checkpoint_now(disk)
        })
    }

    fn write_file(&self, name: &str, bytes: &[u8]) -> Result<(), EngineError> {
        self.while_open(|| {
            let written = Replacement::of(&self.dir.join(name), Access::USUAL).by_only_writer().write(bytes);
            written.map_err(|error| EngineError::Io(format!("{name}: {error}")))
        })
    }

    fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, EngineError> {
        self.while_open(|| {
            let path = self.dir.join(name);
            match std::fs::metadata(&path) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(e) => return Err(EngineError::Io(format!("{name}: {e}"))),
                Ok(meta) if meta.len() > MAX_FILE_BYTES => {
                    return Err(EngineError::Corrupt(format!("{name} has {} bytes", meta.len())));
                }
                Ok(_) => {}
            }
            std::fs::read(&path).map(Some).map_err(|e| EngineError::Io(format!("{name}: {e}")))
        })
    }

    fn close(&self) {
        let mut lock = self.lock.write();
        let mut disk = self.disk.lock();
        // The next process must not meet the thread in the directory.
        if let Err(error) = disk.finish_checkpoint() {
            tracing::warn!(%error, "the last checkpoint has failed, so its journal stays");
        }
        disk.journal = None;
        *lock = None;
    }
}

impl Drop for SledEngine {
    fn drop(&mut self) {
        self.close();
    }
}
