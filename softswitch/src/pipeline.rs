//! The pipeline: a compiler from BMv2 JSON to a flat program and then to machine code, and the machine that runs it.
//!
//! ```text
//!  JSON ── Program::compile ──▶ Program (immutable, shared)
//!                                  │ Dataplane::new
//!   control plane ── write(|txn| …) ──▶ Dataplane (tables, counters, meters, registers; shared)
//!                                  ▲
//!   frame ── Worker::process ──────┘──▶ out(port, frame)      one Worker per thread
//! ```
//!
//! The pipeline is independent of the P4 program: tables, actions and fields are those that the JSON defines. A program
//! with an unsupported feature is rejected at load with a [`LoadError`] that names the feature.

// No glob, so that `internal` and later additions do not become public by accident.
pub use dmux_softswitch_pipeline::{
    ActionCall, ActionInfo, ActionIx, ActionSet, Batch, COMPILE_AFTER_PACKETS, Clock, ColourCounts, CounterInfo,
    CounterValue, CrcParams, DEFAULT_DROP_PORT, Dataplane, EgressQueues, EntrySpec, EntryView, FlowCacheStats,
    FlowCaching, GroupMember, GroupSpec, HeaderType, IdleState, Idled, IndirectAction, KeyField, LearnList, LoadError,
    MAX_CACHED_FLOWS, MAX_COPIES, MAX_FRAME, MAX_PASSES, MAX_PRIORITIES, MAX_TRACE_BYTES, Marking, MatchKind,
    MatchValue, MeterConfig, MeterInfo, MeterUnit, Outcome, PIECE, PREFETCH_DISTANCE, ParamInfo, ProfileInfo,
    ProfileIx, ProfileLimits, Program, RegisterInfo, Selection, SizeBy, TableError, TableInfo, TableIx, Target, Txn,
    ValueSetInfo, Watch, WeightedCall, Worker, WorkerStats, pieces,
};
pub use dmux_softswitch_pipeline::{digest, queue, replication};

pub(crate) use dmux_softswitch_pipeline::internal;

#[doc(hidden)]
pub use crate::compat::pipeline::*;
