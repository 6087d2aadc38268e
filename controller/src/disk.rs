//! Free space of the data directory's file system, and test writes: for `dmux status`, and for the return after a failure.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dmux_mechanisms::Backoff;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::problem::Problem;

/// Free space below which operators are warned.
const LOW_SPACE: u64 = 256 << 20;
/// Free space that a start needs: a journal, and two checkpoints of a small cluster.
const SPACE_TO_START: u64 = 32 << 20;
/// Interval of the checks of the free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval of the test writes after a failure.
const WRITE_TEST_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between two restarts of the store. A disk may pass the test write and fail the store's.
const RESTART_PAUSE: Backoff = Backoff { min: Duration::from_secs(5), max: Duration::from_secs(600) };
/// Pause between the test writes for `dmux status`. An idle store writes nothing, and would not notice a fault.
const ROUTINE_TEST_PAUSE: Duration = Duration::from_secs(10);
/// Duration of a test write from which the disk may be why a controller has no quorum.
const SLOW_WRITE: Duration = Duration::from_secs(2);

/// Bytes that an unprivileged process may write to the file system of a directory, which need not exist yet.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    let existing = dir.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("."));
    let status = rustix::fs::statvfs(existing).ok()?;
    status.f_bavail.checked_mul(status.f_frsize)
}

/// The problem if the file system of the data directory is nearly full.
pub(crate) fn low_space(dir: &Path) -> Option<Problem> {
    let free = free_bytes(dir).filter(|free| *free < LOW_SPACE)?;
    Some(Problem {
        cause: format!("the disk of {} has only {} MiB free", dir.display(), free >> 20),
        remedy: "free some space, because a controller with a full disk leaves the quorum".into(),
    })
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
    /// `None` between two tests.
    pub running_for: Option<Duration>,
    pub succeeded_ago: Option<Duration>,
    /// Why the last one has failed.
    pub error: Option<String>,
}

impl WriteTest {
    pub fn is_slow(&self) -> bool {
        self.running_for.is_some_and(|time| time >= SLOW_WRITE)
    }
}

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
            // A thread of its own, because the runtime would wait for a blocking task at its end, also on a disk that hangs.
            let (done, result) = oneshot::channel();
            let dir = dir.to_owned();
            let spawned = std::thread::Builder::new().spawn(move || done.send(test_write(&dir)));
            let result = match spawned {
                Ok(_) => result.await.unwrap_or_else(|error| Err(io::Error::other(error))),
                Err(error) => Err(error),
            };

            let succeeded_at = if result.is_ok() { Some(Instant::now()) } else { None };
            let error = result.err().map(|error| error.to_string());
            *self.0.lock() = WriteTimes { running_since: None, succeeded_at, error };
            tokio::time::sleep(ROUTINE_TEST_PAUSE).await;
        }
    }

    pub fn latest(&self) -> WriteTest {
        let times = self.0.lock();
        WriteTest {
            running_for: times.running_since.map(|since| since.elapsed()),
            succeeded_ago: times.succeeded_at.map(|at| at.elapsed()),
            error: times.error.clone(),
        }
    }
}

/// Watches the data directory of a running controller, across restarts of its store.
#[derive(Debug)]
pub(crate) struct DiskWatch {
    dir: PathBuf,
    next_space_check: Instant,
    is_low: bool,
    /// The time of the next test write; `None` while the store writes.
    next_write_test: Option<Instant>,
    restart_pause: Duration,
    last_restart: Option<Instant>,
}

impl DiskWatch {
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            next_space_check: Instant::now(),
            is_low: false,
            next_write_test: None,
            restart_pause: RESTART_PAUSE.min,
            last_restart: None,
        }
    }

    /// Logs when the space becomes low.
    pub fn check_space(&mut self) {
        if Instant::now() < self.next_space_check {
            return;
        }
        self.next_space_check = Instant::now() + SPACE_CHECK_INTERVAL;
        let warning = low_space(&self.dir);
        if let Some(warning) = warning.as_ref().filter(|_| !self.is_low) {
            tracing::warn!("{warning}");
        }
        self.is_low = warning.is_some();
    }

    /// Handles a store that has stopped after a failed write. Returns whether to open it again now.
    pub async fn may_restart(&mut self, error: &impl std::fmt::Display) -> bool {
        let now = Instant::now();
        let Some(due) = self.next_write_test else {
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
        let is_writable = tokio::task::spawn_blocking(test).await.unwrap_or(false);
        if is_writable {
            tracing::info!(dir = %self.dir.display(), "the data directory can be written again: returning to the cluster");
            self.next_write_test = None;
            self.last_restart = Some(now);
        }
        is_writable
    }
}
