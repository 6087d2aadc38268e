//! Storage engines: an ordered map with atomic batches, and a few small files, with explicit syncs.
//!
//! Everything above this trait (the log, the vote, snapshots) is the same on every engine. [`SledEngine`] is the
//! production engine. [`CrashEngine`] keeps live and durable bytes apart, so that tests and simulations can cut the
//! power.

mod checkpoint;
mod confirmed;
mod crash;
mod directory_lock;
mod journal;
mod sled;
mod watched;

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use crate::error::{OpenStep, StoreError};

pub use self::crash::{CrashEngine, FilePoint};
pub use self::sled::SledEngine;
pub(crate) use self::watched::WatchedEngine;

/// Largest value that an engine must accept. A page of sled has up to 17 values, and stays below a quarter of a segment
/// with these. Earlier releases do not sync larger pages.
pub const MAX_VALUE_BYTES: usize = 112 * 1024;

/// A failed operation of an engine.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// The stored bytes are corrupt.
    #[error("damaged: {0}")]
    Corrupt(String),
    /// The operating system returned an error.
    #[error("{0}")]
    Io(String),
    /// The engine was closed, or its simulated power has failed.
    #[error("the engine is closed")]
    Closed,
    /// A value larger than [`MAX_VALUE_BYTES`].
    #[error("a record of {0} bytes is above the limit of {MAX_VALUE_BYTES}")]
    TooLarge(usize),
}

impl StoreError {
    /// An engine's error in a step of opening or writing a directory.
    pub(crate) fn of_engine(error: EngineError, step: OpenStep, dir: &Path) -> StoreError {
        match error {
            EngineError::Corrupt(what) => StoreError::Corrupt { dir: dir.to_owned(), what },
            other => StoreError::Io { step, dir: dir.to_owned(), error: other.to_string() },
        }
    }
}

/// One change of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Set a key.
    Put(Vec<u8>, Vec<u8>),
    /// Remove a key. A missing key is not an error.
    Remove(Vec<u8>),
}

/// Key and value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// An ordered map with atomic batches, and small files.
///
/// After a loss of power the map holds a prefix of the batches written, and at least those that a `sync` covered.
pub trait Engine: Send + Sync + 'static {
    /// The value of `key`.
    ///
    /// # Errors
    /// [`EngineError`].
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// Returns up to `limit` pairs with `from <= key < to`, in order.
    ///
    /// # Errors
    /// [`EngineError`].
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, EngineError>;

    /// Applies `batch` atomically. Visible on return, durable only after `sync`.
    ///
    /// # Errors
    /// [`EngineError`].
    fn write(&self, batch: Vec<Op>) -> Result<(), EngineError>;

    /// Makes everything that was written before the call durable. After one failure every later call must fail: the
    /// kernel may have dropped the dirty pages after a failed fsync, so a later success proves nothing.
    ///
    /// # Errors
    /// [`EngineError`].
    fn sync(&self) -> Result<(), EngineError>;

    /// Replaces the file `name` atomically. Durable on return.
    ///
    /// # Errors
    /// [`EngineError`].
    fn write_file(&self, name: &str, bytes: &[u8]) -> Result<(), EngineError>;

    /// The content of the file `name`.
    ///
    /// # Errors
    /// [`EngineError`].
    fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, EngineError>;

    /// Whether calls return at once, so that they need no blocking thread.
    fn is_in_memory(&self) -> bool {
        false
    }

    /// Whether the engine has a journal, which [`Engine::begin_journal`] starts.
    fn has_journal(&self) -> bool {
        false
    }

    /// Starts the journal. Until [`Engine::end_journal`], releases without support for journals cannot find all
    /// changes.
    ///
    /// # Errors
    /// [`EngineError`].
    fn begin_journal(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Moves all changes out of the journal, to where every release finds them. Without a journal this is a sync.
    ///
    /// # Errors
    /// [`EngineError`].
    fn end_journal(&self) -> Result<(), EngineError> {
        self.sync()
    }

    /// Releases the directory. Every later call fails with [`EngineError::Closed`].
    fn close(&self);
}

/// Makes the entries of a directory durable.
fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Creates a directory that only this user may read, because a store has the operators' changes and all registrations.
fn create_private_dir(dir: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Checks the sizes of values before a write. Used by every engine.
fn check_sizes(batch: &[Op]) -> Result<(), EngineError> {
    for op in batch {
        if let Op::Put(_, value) = op
            && value.len() > MAX_VALUE_BYTES
        {
            return Err(EngineError::TooLarge(value.len()));
        }
    }
    Ok(())
}
