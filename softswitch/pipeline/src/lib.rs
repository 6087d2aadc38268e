//! The pipeline of the embedded switch: a compiler from BMv2 JSON to a flat program and then to machine code, and the
//! machine that runs it. It has no IO, and needs neither tokio nor gRPC.
//!
//! It runs P4 programs for the v1model architecture, and behaves as BMv2, P4's reference switch. *BMv2 JSON* is what
//! the P4 compiler p4c writes for that switch.
//!
//! **Not for direct use.** Applications use `dmux_softswitch::pipeline`, which has the overview and stays compatible.
//!
//! ```text
//!   BMv2 JSON ─ compile ─▶ Program ─▶ Dataplane: its tables ◀── a control plane's reads and writes
//!                             │            ▲ lookups
//!                             └────▶ Worker, one for each thread:  received frame ─▶ frames to send
//! ```
//!
//! | module | content |
//! | --- | --- |
//! | `compile` | from JSON to the instructions (`ops`) of a `program`; optimizer and verifier |
//! | `exec` | workers, the interpreter, the flow cache, copies of packets, traces |
//! | `native` | translation to machine code; `tiering` and `hot_paths` decide when it runs |
//! | `tables` | the data plane: tables, counters, meters and registers |
//! | `layout`, `tree` | where a packet's fields are stored; the program's expressions |
//! | `effects`, `liveness`, `folding` | analyses of instructions, for the optimizer and for `native` |
//! | `calc`, `hashes` | hashes and checksums |
//! | `replication`, `digest`, `queue`, `queues` | multicast and clones, messages to the controller, egress queues |
//! | `entry`, `info`, `error` | the types that a control plane sees |

mod calc;
mod compat;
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
pub mod internal;
mod json;
mod layout;
mod link_states;
mod liveness;
mod machine_code;
mod marks;
mod native;
mod numbers;
mod ops;
mod prefetch;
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
pub use numbers::{PIECE, pieces};
pub use program::Program;
pub use queues::EgressQueues;
pub use tables::{Clock, Dataplane, Idled, Txn};
pub use target::{DEFAULT_DROP_PORT, MAX_PRIORITIES, Target};
pub use tiering::COMPILE_AFTER_PACKETS;

/// The target of log events: the path under which applications and `RUST_LOG` know this crate.
const LOG_TARGET: &str = "dmux_softswitch::pipeline";
