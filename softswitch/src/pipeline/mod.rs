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

mod calc;
mod compile;
pub mod digest;
mod effects;
mod entry;
mod error;
mod exec;
mod folding;
mod hashes;
mod hot_paths;
mod info;
mod json;
mod layout;
mod link_states;
mod liveness;
mod machine_code;
mod marks;
mod native;
mod numbers;
mod ops;
mod program;
pub mod queue;
mod queues;
pub mod replication;
mod steps;
mod tables;
mod target;
mod tiering;
mod tree;

pub use entry::{
    ActionCall, ActionSet, ColourCounts, CounterValue, EntrySpec, EntryView, GroupMember, GroupSpec, IdleState,
    IndirectAction, MatchValue, MeterConfig, Outcome, ProfileLimits, Selection, SizeBy, Watch, WeightedCall,
};
pub use error::{LoadError, TableError};
pub use exec::{
    Batch, FlowCacheStats, FlowCaching, MAX_CACHED_FLOWS, MAX_COPIES, MAX_FRAME, MAX_PASSES, MAX_TRACE_BYTES,
    PREFETCH_DISTANCE, Worker, WorkerStats,
};
pub use hashes::CrcParams;
pub use info::{
    ActionInfo, ActionIx, CounterInfo, HeaderType, KeyField, LearnList, MatchKind, MeterInfo, MeterUnit, ParamInfo,
    ProfileInfo, ProfileIx, RegisterInfo, TableInfo, TableIx, ValueSetInfo,
};
pub use marks::Marking;
pub(crate) use numbers::cut_number;
pub use numbers::{PIECE, pieces};
pub use program::Program;
pub use queues::EgressQueues;
pub use tables::{Clock, Dataplane, Idled, Txn};
pub use target::{DEFAULT_DROP_PORT, MAX_PRIORITIES, Target};
pub use tiering::COMPILE_AFTER_PACKETS;

#[doc(hidden)]
pub use crate::compat::pipeline::*;
