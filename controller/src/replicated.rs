//! The adapter between the model and the replicated log. `dmux-raft-store` replicates commands of any [`Application`];
//! this makes dmux's [`Model`] one.
//!
//! A *level* is a version of the formats of commands and replies. The cluster raises its level only when all
//! controllers know the next one, so everything is encoded for the cluster's present level.

use std::ops::Deref;
use std::time::Duration;

use dmux_raft_store::{Application, RestoreError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::internal;
use crate::internal::model::{Command, Level, Model};

/// Maximum time for which the acknowledgement of a change waits until this controller has it for a restart without a
/// quorum. The change is committed by then, so it is acknowledged even if the leader has just become unreachable.
pub(crate) const PERSIST_WITHIN: Duration = Duration::from_secs(1);

/// The replicated state of dmux.
#[derive(Debug, Clone, Default)]
pub struct Replicated(pub Model);

impl Deref for Replicated {
    type Target = Model;

    fn deref(&self) -> &Model {
        &self.0
    }
}

impl Application for Replicated {
    type Command = Command;
    // The released copy of the reply, because users see this type. dmux itself uses `apply_and_reply` and `propose_as`.
    type Reply = crate::model::Reply;
    // Version of the envelope. The model's snapshots inside have their own version.
    const SNAPSHOT_VERSION: u16 = 1;
    const FIRST_LEVEL: u8 = Level::FIRST.0;
    const NEWEST_LEVEL: u8 = Level::NEWEST.0;

    fn apply(&mut self, index: u64, command: Command) -> Self::Reply {
        self.0.apply(index, &command).downgraded_to(self.0.level())
    }

    fn apply_and_reply(&mut self, index: u64, command: Command) -> impl Serialize + DeserializeOwned + use<> {
        self.0.apply_command(index, &command).downgraded_to(self.0.level())
    }

    fn snapshot(&self) -> Vec<u8> {
        match self.0.snapshot() {
            Ok(bytes) => bytes,
            Err(error) => {
                // All readers refuse an empty snapshot, so it cannot be mistaken for the state.
                tracing::error!(%error, "the replicated state cannot be encoded");
                Vec::new()
            }
        }
    }

    fn restore(_version: u16, bytes: &[u8]) -> Result<Self, RestoreError> {
        Model::restore(bytes).map(Self).map_err(|e| RestoreError(e.to_string()))
    }

    fn on_backup_restored(&mut self, nonce: u64) {
        self.0.mark_restored(nonce);
    }

    fn level(&self) -> u8 {
        self.0.level().0
    }

    fn raise(level: u8) -> Option<Command> {
        Some(Command::RaiseLevel { level: Level(level) })
    }

    fn encode<T: Serialize + DeserializeOwned>(value: &T, level: u8, out: Vec<u8>) -> Result<Vec<u8>, String> {
        internal::encode(value, Level(level), out).map_err(|e| e.to_string())
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8], level: u8) -> Result<T, String> {
        internal::decode(bytes, Level(level)).map_err(|e| e.to_string())
    }
}
