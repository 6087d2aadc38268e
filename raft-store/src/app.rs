//! The deterministic state machine that a user of this crate implements.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A deterministic state machine, replicated to every node of the cluster.
///
/// `apply` must be a pure function of the state and the command: no clock, no randomness, no iteration over a map of
/// unspecified order, no IO. Times are part of the commands.
pub trait Application: Send + Sync + Sized + 'static {
    /// A command: proposed, replicated and applied. An enum with fewer than 255 variants if the application has format
    /// levels.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of `apply`, returned to the proposer.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
    /// Version of the bytes that `snapshot` writes. A snapshot of a newer version is refused; `restore` gets an older
    /// one with its version.
    const SNAPSHOT_VERSION: u16;
    /// The first level of the format of commands, replies and snapshots. Applications without levels have this one only.
    const FIRST_LEVEL: u8 = 0;
    /// The newest level that this program supports. It reads and writes every level from the first to this one.
    const NEWEST_LEVEL: u8 = Self::FIRST_LEVEL;

    /// Applies one command. `index` is its position in the replicated log. It never decreases, and commands that were
    /// proposed at the same time may share it. The order is the same on every node.
    fn apply(&mut self, index: u64, command: Self::Command) -> Self::Reply;

    /// What the store calls for each command. An application overrides it to reply with more than `Reply` can say:
    /// [`Store::propose_as`](crate::Store::propose_as) returns that, and `Reply` must decode from it as well.
    fn apply_and_reply(&mut self, index: u64, command: Self::Command) -> impl Serialize + DeserializeOwned + use<Self> {
        self.apply(index, command)
    }

    /// Serializes the whole state. The state is read-locked during the call, so it should take milliseconds.
    fn snapshot(&self) -> Vec<u8>;

    /// The inverse of `snapshot`, for bytes of `version` (at most `SNAPSHOT_VERSION`).
    ///
    /// # Errors
    /// The bytes are not a valid snapshot.
    fn restore(version: u16, bytes: &[u8]) -> Result<Self, RestoreError>;

    /// Called once when the state of a backup becomes that of a new cluster. `nonce` is random.
    fn on_backup_restored(&mut self, _nonce: u64) {}

    /// The cluster's format level, a part of the state. [`Application::snapshot`] writes in this level, and `apply`
    /// behaves like a program that supports no newer one.
    fn level(&self) -> u8 {
        Self::FIRST_LEVEL
    }

    /// The command that raises the cluster's level. The store proposes it when every member supports the level.
    fn raise(_level: u8) -> Option<Self::Command> {
        None
    }

    /// Appends a command or a reply to `out`, in the format of a level.
    ///
    /// # Errors
    /// The feature that the level lacks, as a message for the user.
    fn encode<T: Serialize + DeserializeOwned>(value: &T, _level: u8, out: Vec<u8>) -> Result<Vec<u8>, String> {
        postcard::to_extend(value, out).map_err(|e| e.to_string())
    }

    /// The inverse of `encode`.
    ///
    /// # Errors
    /// The bytes are not a valid value.
    fn decode<T: DeserializeOwned>(bytes: &[u8], _level: u8) -> Result<T, String> {
        postcard::from_bytes(bytes).map_err(|e| e.to_string())
    }
}

/// The reason why a snapshot does not decode.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the snapshot does not decode: {0}")]
pub struct RestoreError(pub String);
