//! Tiered compilation: a program is interpreted from its load on, and gets machine code once it has processed enough
//! packets to repay the compilation. The interpreter and the machine code are the two *tiers*.
//!
//! ```text
//!   workers ─ count interpreted packets ─▶ COMPILE_AFTER_PACKETS ─▶ compiler thread
//!      ▲                                                                  │
//!      └───────────── each takes the code before its next batch ◀─────────┘
//! ```
//!
//! The program has one [`TieredCode`]. Each worker (a thread that processes packets) has a [`Tier`], its own view of
//! that:
//!
//! | `code` | `is_pending` | the worker |
//! | --- | --- | --- |
//! | `None` | true | interprets, and polls before each batch of packets |
//! | `Some` | false | runs machine code |
//! | `None` | false | interprets for good: the program is not to be compiled, or that has failed |
//!
//! A change of tier converts no state. Both tiers keep a packet's fields in the same array, which does not outlive the
//! packet, and only machine code fills the flow cache. A packet that waits in an egress queue takes a copy of all
//! fields that it still needs, so either tier can resume it.

use super::machine_code::MachineCode;
use super::program::Program;
use crate::LOG_TARGET;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Packets of all workers after which a program of [`Program::compile_tiered`] is compiled to machine code.
pub const COMPILE_AFTER_PACKETS: u64 = 8192;

/// The machine code of a program, shared by its workers.
#[derive(Debug, Default)]
pub(crate) struct TieredCode {
    /// Unset until the compilation has ended. `None` if the program stays interpreted.
    code: OnceLock<Option<Arc<MachineCode>>>,
    interpreted_packets: AtomicU64,
}

impl TieredCode {
    /// The result of a compilation at load.
    pub(crate) fn finished(code: Option<MachineCode>) -> Self {
        Self { code: OnceLock::from(code.map(Arc::new)), interpreted_packets: AtomicU64::new(0) }
    }
}

/// A worker's view of [`TieredCode`]. It changes only between batches, so a packet is never run by both tiers at once.
pub(crate) struct Tier {
    code: Option<Arc<MachineCode>>,
    /// Whether the program may still get machine code.
    is_pending: bool,
    /// The worker's received packets, as of its last report to the program.
    reported: u64,
}

impl Tier {
    /// The program's current tier.
    pub(crate) fn new(program: &Program) -> Self {
        let result = program.native.code.get();
        Self { code: result.cloned().flatten(), is_pending: result.is_none(), reported: 0 }
    }

    /// Leaves out the packets that the worker has received with earlier programs.
    pub(crate) fn ignore_packets_up_to(&mut self, received: u64) {
        self.reported = received;
    }

    /// The machine code; `None` while the worker interprets.
    #[inline]
    pub(crate) fn code(&self) -> Option<&MachineCode> {
        self.code.as_deref()
    }

    /// Whether the worker still has to [`poll`](Self::poll).
    #[inline]
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Reports the total of the worker's received packets, and takes the code if there is any.
    /// Returns whether the compilation has ended; the tier is final then.
    pub(crate) fn poll(&mut self, program: &Arc<Program>, received: u64) -> bool {
        if received > self.reported {
            program.count_interpreted(received - self.reported);
        }
        *self = Self { reported: received, ..Self::new(program) };
        !self.is_pending
    }
}

impl Program {
    /// Whether the program has been compiled to machine code. Otherwise it is interpreted.
    pub fn has_machine_code(&self) -> bool {
        self.native.code.get().is_some_and(Option::is_some)
    }

    /// Counts packets. The one call that reaches the threshold starts the compilation.
    fn count_interpreted(self: &Arc<Self>, packets: u64) {
        let before = self.native.interpreted_packets.fetch_add(packets, Ordering::Relaxed);
        if before < COMPILE_AFTER_PACKETS && before + packets >= COMPILE_AFTER_PACKETS {
            self.spawn_compiler();
        }
    }

    /// The thread is detached and keeps only the program alive, so neither a new program nor a shutdown waits for it.
    fn spawn_compiler(self: &Arc<Self>) {
        tracing::info!(target: LOG_TARGET, packets = COMPILE_AFTER_PACKETS, "compiling the program to machine code");
        let program = Arc::clone(self);
        let spawned = std::thread::Builder::new().name("dmux-compiler".to_owned()).spawn(move || {
            let code = program.native.code.get_or_init(|| super::native::machine_code(&program).map(Arc::new));
            if code.is_some() {
                tracing::info!(target: LOG_TARGET, "the program now runs as machine code");
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(target: LOG_TARGET, %error, "the compiler's thread cannot start, so the program stays interpreted, which is slower");
            self.native.code.get_or_init(|| None);
        }
    }
}
