//! Log entries that are written, but not durable on this node's disk yet.
//!
//! openraft goes on while the disk syncs, so an entry may be committed by the other members before this disk has it.
//! Until then the entry is not applied here, and no message with its commit index leaves. That has these uses:
//!
//! - A leader with a hanging disk falls silent at its next commit, so the followers elect another one.
//! - A node has every entry that it calls committed, also after a loss of power. `rollback` relies on that.
//!
//! A follower's answers wait for the sync too, so that one with a hanging disk does not count for the leader's majority.
//! At most one append is ahead of the disk.

use tokio::sync::watch;

use crate::engine::EngineError;
use crate::types::LogId;

/// The first entry that the disk does not have yet, or the error that prevents durability.
#[derive(Debug)]
pub(crate) struct UnsyncedAppends(watch::Sender<Result<Option<LogId>, EngineError>>);

impl Default for UnsyncedAppends {
    fn default() -> UnsyncedAppends {
        UnsyncedAppends(watch::channel(Ok(None)).0)
    }
}

impl UnsyncedAppends {
    /// Entries from `first` on are written, and wait for their sync.
    pub(crate) fn begin(&self, first: LogId) {
        drop(self.0.send_replace(Ok(Some(first))));
    }

    /// The disk has the entries, or failed.
    pub(crate) fn complete(&self, durable: Result<(), EngineError>) {
        drop(self.0.send_replace(durable.map(|()| None)));
    }

    /// Waits until every written entry is durable.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn wait_all_durable(&self) -> Result<(), EngineError> {
        self.wait(Option::is_none).await
    }

    /// Waits until the entries that are written now are durable. Later ones need not be.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn wait_for_running_sync(&self) -> Result<(), EngineError> {
        let running = self.0.borrow().clone()?;
        self.wait(|first| running.is_none() || *first != running).await
    }

    /// Waits until every entry up to `committed` is durable.
    ///
    /// # Errors
    /// The disk failed.
    pub(crate) async fn wait_durable(&self, committed: Option<LogId>) -> Result<(), EngineError> {
        self.wait(|first| first.is_none_or(|first| committed < Some(first))).await
    }

    async fn wait(&self, is_enough: impl Fn(&Option<LogId>) -> bool) -> Result<(), EngineError> {
        let mut ahead = self.0.subscribe();
        let there = ahead.wait_for(|ahead| ahead.as_ref().map_or(true, &is_enough)).await;
        there.map_err(|_| EngineError::Closed)?.clone().map(drop)
    }
}
