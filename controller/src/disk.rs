//! Free space of the data directory's file system, and test writes: for `dmux status`, and for the return after a
//! failure.
//!
//! A disk may hang for any time. So a running controller uses files only on threads that nothing else needs, one access
//! of each kind at a time, and under no lock that others need. Whoever answers a request uses the last result, or waits
//! with a deadline.
//!
//! | type | job |
//! | --- | --- |
//! | [`FreeSpace`] | measures the free space each second |
//! | [`WriteTests`] | writes a small file from time to time, to see whether the disk works |
//! | [`DiskWatch`] | decides when to reopen the Raft store after a failed write |
//! | [`LastText`] | reads a file, and falls back to its last text while the disk hangs |

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::problem::Problem;

/// Free space below which operators are warned.
const LOW_SPACE: u64 = 256 << 20;
/// Free space that a start needs: a journal, and two checkpoints of a small cluster.
const SPACE_TO_START: u64 = 32 << 20;
/// Interval of the checks of the free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the test writes after a failure.
const WRITE_TEST_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between two restarts of the store. A disk may pass the test write and fail the store's.
const RESTART_PAUSE: Backoff = Backoff { min: Duration::from_secs(5), max: Duration::from_secs(600) };
/// Pause between the test writes for `dmux status`. An idle store writes nothing, and would not notice a fault.
const ROUTINE_TEST_PAUSE: Duration = Duration::from_secs(10);
/// Duration of a write from which the disk may be why a controller has no quorum.
const SLOW_WRITE: Duration = Duration::from_secs(2);
/// Duration of repeated syncs from which `dmux status` calls the disk slow.
const SLOW_SYNC: Duration = Duration::from_millis(500);
/// Time after which [`LastText`] stops waiting for the disk. The agent daemon, whose requests need such files, waits
/// four times as long for its answer.
const READ_WITHIN: Duration = Duration::from_millis(500);

/// Runs a file access on a thread of its own, because the runtime would wait for a blocking task at its end, also on a
/// disk that hangs.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    access: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name("disk".to_owned()).spawn(move || drop(done.send(access())))?;
    result.await.map_err(io::Error::other)?
}

/// Runs a rare file access for which only the calling task waits: the thread's other tasks move to another one.
pub(crate) fn in_this_task<T>(access: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(access),
        _ => access(),
    }
}

/// A file that answers need: its text, or the last one while the disk hangs.
#[derive(Debug, Default)]
pub(crate) struct LastText {
    text: Arc<Mutex<Option<String>>>,
    /// Held by the thread that reads, so that a hanging disk holds only one thread.
    reading: Arc<tokio::sync::Mutex<()>>,
}

impl LastText {
    /// `None` if the file cannot be read.
    pub async fn read(&self, file: &Path) -> Option<String> {
        let text = self.text.clone();
        let file = file.to_owned();
        let refresh = async {
            let turn = self.reading.clone().lock_owned().await;
            on_own_thread(move || {
                let new = std::fs::read_to_string(file).ok();
                *text.lock() = new;
                drop(turn);
                Ok(())
            })
            .await
        };
        // Each failure leaves the last text.
        let _ = timeout(READ_WITHIN, refresh).await;
        self.text.lock().clone()
    }
}

/// Bytes that an unprivileged process may write to the file system of a directory, which need not exist yet.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    let existing = dir.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("."));
    let status = rustix::fs::statvfs(existing).ok()?;
    status.f_bavail.checked_mul(status.f_frsize)
}

/// The problem if the file system of the data directory is nearly full.
pub(crate) fn low_space(dir: &Path, free: Option<u64>) -> Option<Problem> {
    let free = free.filter(|free| *free < LOW_SPACE)?;
    Some(Problem {
        cause: format!("the disk of {} has only {} MiB free", dir.display(), free >> 20),
        remedy: "free some space, because a controller with a full disk leaves the quorum".into(),
    })
}

/// The note about a disk on which several recent syncs have taken this long, if that is slow.
pub(crate) fn slow_syncs(repeated: Duration) -> Option<Problem> {
    if repeated < SLOW_SYNC {
        return None;
    }
    Some(Problem {
        cause: format!(
            "its disk is slow, with syncs of {} ms, which delays changes and failovers",
            repeated.as_millis()
        ),
        remedy: "find what else uses that disk, or move the data directory to a faster one".into(),
    })
}

/// The last measurement of [`free_bytes`].
#[derive(Debug, Default)]
pub(crate) struct FreeSpace(Mutex<Option<u64>>);

impl FreeSpace {
    /// Waits for the disk.
    pub fn measure(dir: &Path) -> Self {
        Self(Mutex::new(free_bytes(dir)))
    }

    /// `None` if the file system cannot be read.
    pub fn bytes(&self) -> Option<u64> {
        *self.0.lock()
    }

    /// Measures until it is dropped, and logs when the space becomes low.
    pub async fn run(&self, dir: &Path) {
        let mut was_low = false;
        loop {
            let problem = low_space(dir, self.bytes());
            if !was_low && let Some(problem) = &problem {
                tracing::warn!("{problem}");
            }
            was_low = problem.is_some();

            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
            let dir = dir.to_owned();
            let free = on_own_thread(move || Ok(free_bytes(&dir))).await;
            *self.0.lock() = free.ok().flatten();
        }
    }
}

/// The message about a failed write of the store.
pub(crate) fn unwritable_warning(error: &impl std::fmt::Display) -> String {
    format!("{error}; the controller serves from its copy of the state, and returns to the cluster once it can write")
}

/// The file has no name, so a crash leaves nothing behind.
fn test_write(dir: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(dir)?;
    file.write_all(b"test")?;
    file.sync_all()
}

/// What the routine test writes have shown.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteTest {
    /// The age of the oldest write that has not finished: a test, or a sync of the store.
    pub running_for: Option<Duration>,
    pub succeeded_ago: Option<Duration>,
    /// Why the last one has failed.
    pub error: Option<String>,
}

impl WriteTest {
    /// Whether a write has been running for so long that the disk may be why there is no quorum.
    pub fn is_slow(&self) -> bool {
        self.running_for.is_some_and(|time| time >= SLOW_WRITE)
    }
}

/// Writes a small file from time to time, so that `dmux status` knows whether the disk works.
#[derive(Debug, Default)]
pub(crate) struct WriteTests(Mutex<WriteTimes>);

#[derive(Debug, Default)]
struct WriteTimes {
    running_since: Option<Instant>,
    succeeded_at: Option<Instant>,
    error: Option<String>,
}

impl WriteTests {
    /// Runs until it is dropped.
    pub async fn run(&self, dir: &Path) {
        loop {
            self.0.lock().running_since = Some(Instant::now());
            let dir = dir.to_owned();
            let result = on_own_thread(move || test_write(&dir)).await;

            let succeeded_at = if result.is_ok() { Some(Instant::now()) } else { None };
            let error = result.err().map(|error| error.to_string());
            *self.0.lock() = WriteTimes { running_since: None, succeeded_at, error };
            tokio::time::sleep(ROUTINE_TEST_PAUSE).await;
        }
    }

    /// `syncing_for`: the age of the store's sync that has not finished.
    pub fn latest(&self, syncing_for: Option<Duration>) -> WriteTest {
        let times = self.0.lock();
        WriteTest {
            running_for: times.running_since.map(|since| since.elapsed()).max(syncing_for),
            succeeded_ago: times.succeeded_at.map(|at| at.elapsed()),
            error: times.error.clone(),
        }
    }
}

/// Watches the data directory of a running controller, across restarts of its store.
#[derive(Debug)]
pub(crate) struct DiskWatch {
    dir: PathBuf,
    /// The time of the next test write; `None` while the store writes.
    next_write_test: Option<Instant>,
    /// The pause between the last failure and its first test write.
    restart_pause: Duration,
    last_restart: Option<Instant>,
}

impl DiskWatch {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, next_write_test: None, restart_pause: RESTART_PAUSE.min, last_restart: None }
    }

    /// Handles a store that has stopped after a failed write. Returns whether to open it again now.
    pub async fn may_restart(&mut self, error: &impl std::fmt::Display) -> bool {
        let now = Instant::now();
        let Some(due) = self.next_write_test else {
            // The failure is new.
            tracing::error!("{}", unwritable_warning(error));
            let has_failed_again = self.last_restart.is_some_and(|at| now < at + RESTART_PAUSE.max);
            self.restart_pause =
                if has_failed_again { RESTART_PAUSE.after(self.restart_pause) } else { RESTART_PAUSE.min };
            self.next_write_test = Some(now + self.restart_pause);
            return false;
        };
        if now < due {
            return false;
        }

        self.next_write_test = Some(now + WRITE_TEST_INTERVAL);
        let dir = self.dir.clone();
        let test = move || free_bytes(&dir).is_none_or(|free| free >= SPACE_TO_START) && test_write(&dir).is_ok();
        let is_writable = on_own_thread(move || Ok(test())).await.unwrap_or(false);
        if is_writable {
            tracing::info!(dir = %self.dir.display(), "the data directory can be written again: returning to the cluster");
            self.next_write_test = None;
            self.last_restart = Some(now);
        }
        is_writable
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn a_disk_is_called_slow_with_the_time_of_its_syncs() {
        assert!(slow_syncs(SLOW_SYNC / 2).is_none());
        assert!(slow_syncs(Duration::from_millis(600)).unwrap().cause.contains("600 ms"));
    }

    #[tokio::test]
    async fn a_read_that_hangs_yields_the_last_text() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.crt");
        std::fs::write(&file, "first").unwrap();
        let last = LastText::default();
        last.read(&file).await;
        // A busy machine may have missed the deadline.
        drop(last.reading.lock().await);

        // Opening a pipe waits for a writer.
        std::fs::remove_file(&file).unwrap();
        mkfifoat(CWD, &file, Mode::RWXU).unwrap();
        for _ in 0..2 {
            assert_eq!(last.read(&file).await.as_deref(), Some("first"));
        }

        std::fs::write(&file, "second").unwrap();
        drop(last.reading.lock().await);
        assert_eq!(last.text.lock().as_deref(), Some("second"));
    }
}
