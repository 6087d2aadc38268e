//! Free space of the data directory's file system, and whether the directory can be written again after a failure.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dmux_mechanisms::Backoff;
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
const TEST_FILE: &str = "write-test.tmp";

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

fn test_write(dir: &Path) -> io::Result<()> {
    let path = dir.join(TEST_FILE);
    let mut file = std::fs::File::create(&path)?;
    let written = file.write_all(TEST_FILE.as_bytes()).and_then(|()| file.sync_all());
    written.and(std::fs::remove_file(path))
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
