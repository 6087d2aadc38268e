//! The types by which the reconciler and its caller talk to each other.
//!
//! The reconciler makes the contents of a switch equal to the *plan*, but does no IO. It returns an [`Action`], the
//! controller performs that by P4Runtime, and reports the outcome as an [`Event`]. Operators see its [`Status`].
//!
//! A *read-back* reads the whole switch. *Punts* are packets to the controller, and *fixtures* are multicast groups and
//! subscriptions to digests.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use dmux_wire::PuntReason;
use thiserror::Error;

use super::super::diff::Update;
use super::super::{Entry, FixtureKey, Key, MeterRate, PuntRate, StaticEntity};

/// Options of a reconciler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReconcilerOptions {
    /// Maximum updates in one write. A failover waits for at most one write, however many updates are queued.
    pub batch: usize,
    /// Pause before the first retry of a refused update; doubles with each refusal.
    pub retry_min: Duration,
    /// Maximum pause between retries.
    pub retry_max: Duration,
    /// Interval between audits (read-backs) of a switch that is in sync.
    pub audit_every: Duration,
}

impl Default for ReconcilerOptions {
    fn default() -> Self {
        Self {
            batch: 1_000,
            retry_min: Duration::from_millis(100),
            retry_max: Duration::from_secs(30),
            audit_every: Duration::from_secs(60),
        }
    }
}

/// A table entry that a read-back returned and that the bindings of our program cannot decode.
#[derive(Debug, Clone, PartialEq)]
pub struct UnknownEntry {
    /// The entry as read.
    pub entry: dmux_p4rt::p4::v1::TableEntry,
    /// The decoding error.
    pub why: String,
}

/// The contents of a switch.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ReadBack {
    /// Entries of our program's tables, by key.
    pub entries: BTreeMap<Key, Entry>,
    /// The meters of the entries that have one, as programmed by the target. A configuration that this controller
    /// cannot have written reads as all zeros.
    pub meters: BTreeMap<Key, MeterRate>,
    /// Entries that this controller cannot have written.
    pub foreign: Vec<UnknownEntry>,
    /// Configured meter cells.
    pub punt_rates: BTreeMap<PuntReason, PuntRate>,
    /// All multicast groups, also of other clients, and the enabled digests of [`DIGESTS`](super::super::DIGESTS).
    pub fixtures: BTreeMap<FixtureKey, StaticEntity>,
}

/// The switch's error for an update.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message} (code {code})")]
pub struct UpdateError {
    /// A value of `google.rpc.Code`.
    pub code: i32,
    /// The switch's error message.
    pub message: String,
}

impl UpdateError {
    /// Whether a retry is expected to fail too, because the switch has no room or does not support the update.
    pub fn is_permanent(&self) -> bool {
        const INVALID_ARGUMENT: i32 = 3;
        const RESOURCE_EXHAUSTED: i32 = 8;
        const OUT_OF_RANGE: i32 = 11;
        const UNIMPLEMENTED: i32 = 12;

        matches!(self.code, INVALID_ARGUMENT | RESOURCE_EXHAUSTED | OUT_OF_RANGE | UNIMPLEMENTED)
    }
}

/// The outcome of an action, or a change of the connection.
#[derive(Debug, Clone)]
pub enum Event {
    /// The stream is up and this controller is the primary.
    Connected,
    /// The stream is down, or another controller is the primary.
    Disconnected { why: String },
    /// Whether the switch runs our pipeline.
    Pipeline(Result<bool, String>),
    /// The outcome of setting the pipeline.
    PipelineSet(Result<(), String>),
    /// The contents of the switch.
    ReadBack(Result<ReadBack, String>),
    /// The outcome of each update, in order. An error means that the whole write failed and its effect is unknown.
    Written(Result<Vec<Result<(), UpdateError>>, String>),
}

/// The next action for the caller.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Wait for an event, a change of the plan, or this time.
    Wait {
        /// When to call [`Reconciler::next_action`](super::Reconciler::next_action) again.
        until: Option<Duration>,
    },
    /// Compare the switch's pipeline with ours.
    CheckPipeline,
    /// Set our pipeline.
    SetPipeline,
    /// Read all tables, meters and fixtures.
    ReadBack,
    /// Write these updates, in any order, and report the outcome of each.
    Write(Vec<Update>),
}

/// Synchronisation state of a switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Not connected, or this controller is not primary.
    Disconnected,
    /// Checks which pipeline the switch runs, or sets ours.
    Pipeline,
    /// Reads the switch's contents.
    Reading,
    /// Writes the differences.
    Writing,
    /// Reads back to verify the writes.
    Verifying,
    /// In sync, except for updates that the switch refuses; they are retried.
    Refused,
    /// In sync with the plan.
    Synced,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Disconnected => "disconnected",
            Self::Pipeline => "pipeline",
            Self::Reading => "reading",
            Self::Writing => "writing",
            Self::Verifying => "verifying",
            Self::Refused => "refused",
            Self::Synced => "synced",
        })
    }
}

/// Status of the synchronisation, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The synchronisation state.
    pub state: State,
    /// The current error or the refused updates; empty if there are none.
    pub detail: String,
    /// Number of entries in the switch, as far as known.
    pub entries: usize,
    /// Number of updates to write.
    pub pending: usize,
    /// Number of refused updates that wait for their retry.
    pub refused: usize,
    /// Number of completed synchronisations after a connect.
    pub resyncs: u64,
    /// Duration of the last one, from `Connected` to the read-back that matched the plan.
    pub last_resync: Option<Duration>,
}
