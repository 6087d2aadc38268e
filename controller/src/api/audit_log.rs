//! The audit log's file, and its latest entries in memory. The log has a line of JSON for each change that an operator
//! has requested at this controller, and for each machine that joins or leaves here. A thread of its own writes the
//! file, so that no call waits long for the disk.
//!
//! ```text
//!   audit layer, joins ─▶ record ─┬─▶ the latest entries ─▶ GetChanges
//!                                 └─▶ queue ─▶ thread ─▶ DATA/changes.jsonl ─▶ the next start
//! ```

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The file in the data directory.
const FILE: &str = "changes.jsonl";
/// Maximum size of a log file, in bytes. A full file is renamed, and replaces the one older file that is kept.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Maximum number of changes in an answer, and of those that wait for the disk.
pub(super) const MAX_CHANGES: usize = 1000;
/// Time for which the answer to a change waits for its entry in the file.
const WRITE_WITHIN: Duration = Duration::from_millis(200);

/// A line of the audit log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LogEntry {
    /// Ms since the Unix epoch.
    pub at_ms: u64,
    /// A remote operator's name or a machine's address. Empty for a call at the local API.
    #[serde(default)]
    pub by: String,
    /// The name of the gRPC method.
    pub call: String,
    /// The description of the change.
    #[serde(default)]
    pub what: String,
    /// The error message. Empty if the call has succeeded.
    #[serde(default)]
    pub refused: String,
}

/// An entry on its way to the file.
struct Unwritten {
    entry: LogEntry,
    done: oneshot::Sender<()>,
}

/// A handle that is cheap to clone. The thread ends after the last one, when its queue is empty.
#[derive(Clone)]
pub(crate) struct AuditLog {
    /// The oldest first.
    latest: Arc<Mutex<VecDeque<LogEntry>>>,
    queue: SyncSender<Unwritten>,
}

impl AuditLog {
    /// Reads the entries of earlier processes.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn open(data: &Path) -> io::Result<Self> {
        let file = data.join(FILE);
        let latest = Arc::new(Mutex::new(read(&file)));
        let (queue, unwritten) = sync_channel(MAX_CHANGES);
        std::thread::Builder::new().name("audit-log".to_owned()).spawn(move || write_all(&file, &unwritten))?;
        Ok(Self { latest, queue })
    }

    /// Adds an entry. It is in the file afterwards, unless the disk fails or hangs.
    pub(super) async fn record(&self, entry: LogEntry) {
        self.remember(entry.clone());

        let (done, written) = oneshot::channel();
        if self.queue.try_send(Unwritten { entry, done }).is_err() {
            tracing::warn!("a change is not written to the history, because {MAX_CHANGES} others wait for the disk");
        }
        // The thread logs a failure.
        let _ = timeout(WRITE_WITHIN, written).await;
    }

    fn remember(&self, entry: LogEntry) {
        let mut latest = self.latest.lock();
        if latest.len() == MAX_CHANGES {
            latest.pop_front();
        }
        latest.push_back(entry);
    }

    /// The last changes that were requested at this controller, the oldest first.
    pub(super) fn latest(&self) -> Vec<LogEntry> {
        self.latest.lock().iter().cloned().collect()
    }
}

/// The file to which a full log is rotated.
fn older(file: &Path) -> PathBuf {
    file.with_extension("old.jsonl")
}

/// The latest intact entries of both files.
fn read(file: &Path) -> VecDeque<LogEntry> {
    let contents = [older(file), file.to_owned()].map(|file| fs::read(file).unwrap_or_default());
    // A zero byte ends a line, too, because a crash may leave zeros in place of a line's end.
    let lines = contents.iter().flat_map(|bytes| bytes.split(|byte| matches!(byte, b'\n' | 0)));

    let mut entries = VecDeque::new();
    let mut damaged = 0;
    for line in lines.rev().filter(|line| !line.is_empty()) {
        match serde_json::from_slice(line) {
            Ok(entry) => entries.push_front(entry),
            Err(_) => damaged += 1,
        }
        if entries.len() == MAX_CHANGES {
            break;
        }
    }
    if damaged > 0 {
        tracing::warn!(file = %file.display(), damaged, "the history of changes has damaged lines, which are left out");
    }
    entries
}

/// The body of the log's thread.
fn write_all(file: &Path, queue: &Receiver<Unwritten>) {
    for Unwritten { entry, done } in queue {
        if let Err(error) = append(file, &entry) {
            tracing::warn!(%error, call = entry.call, by = entry.by, "a change could not be written to the history");
        }
        // The caller may have stopped waiting.
        let _ = done.send(());
    }
}

fn append(path: &Path, entry: &LogEntry) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|known| known.len() > MAX_FILE_BYTES) {
        fs::rename(path, older(path))?;
    }
    let mut file = File::options().create(true).read(true).append(true).open(path)?;

    // A line that a crash or a full disk has cut must not spoil this one.
    let mut line = if ends_within_line(&file)? { vec![b'\n'] } else { Vec::new() };
    serde_json::to_writer(&mut line, entry)?;
    line.push(b'\n');
    file.write_all(&line)
}

fn ends_within_line(file: &File) -> io::Result<bool> {
    let Some(offset) = file.metadata()?.len().checked_sub(1) else { return Ok(false) };
    let mut last = [0];
    file.read_exact_at(&mut last, offset)?;
    Ok(last != *b"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(at_ms: u64) -> LogEntry {
        LogEntry { at_ms, by: "ann".into(), call: "Drain".into(), what: String::new(), refused: String::new() }
    }

    /// The times of the entries that a start finds after the second of three was damaged, and before the third was
    /// added.
    fn survivors(damage: impl Fn(&mut Vec<u8>, usize)) -> Vec<Vec<u64>> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        append(&file, &entry(1)).unwrap();
        let second_line = fs::read(&file).unwrap().len();
        append(&file, &entry(2)).unwrap();
        let intact = fs::read(&file).unwrap();

        let mut all = Vec::new();
        for at in second_line..intact.len() {
            let mut bytes = intact.clone();
            damage(&mut bytes, at);
            fs::write(&file, bytes).unwrap();
            append(&file, &entry(3)).unwrap();
            all.push(read(&file).iter().map(|entry| entry.at_ms).collect());
        }
        all
    }

    #[test]
    fn damage_loses_neither_earlier_nor_later_entries() {
        let cut = survivors(|bytes, at| bytes.truncate(at));
        let zeroed = survivors(|bytes, at| bytes[at..].fill(0));
        let flipped = survivors(|bytes, at| bytes[at] ^= 0x80);
        for times in [cut, zeroed, flipped].concat() {
            assert!(times == [1, 3] || times == [1, 2, 3], "{times:?}");
        }
    }

    #[test]
    fn a_start_finds_the_latest_entries_of_both_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        let last = MAX_CHANGES as u64;
        for at_ms in 0..last {
            append(&older(&file), &entry(at_ms)).unwrap();
        }
        append(&file, &entry(last)).unwrap();

        let log = AuditLog::open(dir.path()).unwrap();
        assert!(log.latest().iter().map(|entry| entry.at_ms).eq(1..=last));
        log.remember(entry(last + 1));
        assert!(log.latest().iter().map(|entry| entry.at_ms).eq(2..=last + 1));
    }
}
