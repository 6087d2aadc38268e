//! The lock that keeps a store's directory from being opened twice, by this process or by another.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;

use crate::error::{OpenStep, StoreError};

const LOCK_FILE: &str = "LOCK";

/// An exclusive lock on a directory. Dropping it unlocks the directory at once.
pub(super) struct DirectoryLock {
    file: File,
}

impl DirectoryLock {
    /// Locks `dir`, or fails with [`StoreError::InUse`] if somebody has it locked.
    pub(super) fn acquire(dir: &Path) -> Result<DirectoryLock, StoreError> {
        let failed = |e: io::Error| StoreError::Io { step: OpenStep::Open, dir: dir.to_owned(), error: e.to_string() };
        let file = open_lock_file(&dir.join(LOCK_FILE)).map_err(failed)?;

        match file.try_lock() {
            Ok(()) => Ok(DirectoryLock { file }),
            Err(TryLockError::WouldBlock) => Err(StoreError::InUse { dir: dir.to_owned() }),
            Err(TryLockError::Error(error)) => Err(failed(error)),
        }
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process shares it between fork and exec.
        if let Err(error) = self.file.unlock() {
            tracing::warn!(%error, "cannot unlock the directory");
        }
    }
}

/// Opens the lock file. Reading suffices for a lock, so a directory on a read-only file system opens, too.
fn open_lock_file(path: &Path) -> io::Result<File> {
    let writable = OpenOptions::new().create(true).truncate(false).write(true).open(path);
    writable.or_else(|error| File::open(path).map_err(|_| error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_lock_is_free_while_a_child_process_has_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::acquire(dir.path()).unwrap();
        // A clone shares the lock, as the copy of a forked child does.
        let _inherited = lock.file.try_clone().unwrap();
        assert!(matches!(DirectoryLock::acquire(dir.path()), Err(StoreError::InUse { .. })));

        drop(lock);
        assert!(DirectoryLock::acquire(dir.path()).is_ok());
    }
}
