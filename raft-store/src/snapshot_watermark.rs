//! The last log entry in the durable snapshot. Purging the log waits for it.
//!
//! openraft stores a snapshot from the leader in one task and purges the log in another. If the log were purged before
//! the snapshot is durable, a crash in between would lose both. openraft keeps that order too, but does not promise it.

use tokio::sync::watch;

use crate::engine::EngineError;
use crate::types::LogId;

/// The last log entry that a durable snapshot covers.
pub(crate) struct SnapshotWatermark(watch::Sender<Covered>);

struct Covered {
    last: Option<LogId>,
    /// The error of a later snapshot.
    failure: Option<EngineError>,
}

impl SnapshotWatermark {
    /// Starts with the last entry of the snapshot in the directory.
    pub(crate) fn new(last: Option<LogId>) -> SnapshotWatermark {
        SnapshotWatermark(watch::Sender::new(Covered { last, failure: None }))
    }

    /// A snapshot up to `last` is durable.
    pub(crate) fn advance(&self, last: Option<LogId>) {
        self.0.send_modify(|covered| covered.last = covered.last.max(last));
    }

    /// The last entry of the durable snapshot.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.0.borrow().last
    }

    /// A snapshot could not be stored: every waiting task gets the error.
    pub(crate) fn fail(&self, error: EngineError) {
        self.0.send_modify(|covered| covered.failure = Some(error));
    }

    /// Waits until a durable snapshot covers `upto`.
    ///
    /// # Errors
    /// The snapshot could not be stored.
    pub(crate) async fn wait_for(&self, upto: LogId) -> Result<(), EngineError> {
        let mut covered = self.0.subscribe();
        let there = covered.wait_for(|covered| covered.failure.is_some() || covered.last >= Some(upto)).await;
        let failure = there.map_err(|_| EngineError::Closed)?.failure.clone();
        failure.map_or(Ok(()), Err)
    }
}
