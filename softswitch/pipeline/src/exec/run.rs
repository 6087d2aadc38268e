//! One run of a packet: its pass through the program, up to the deparsed frame in `Worker::out`. [`Batch::process`]
//! calls it for a received frame, and [`deferred`](super::deferred) for each copy or restart of that frame.
//!
//! ```text
//!   received ─▶ hot path ─ the packet takes another way ─▶ general code ─▶ deparser ─▶ RunResult
//!                  └─────────────── it has emitted the headers itself ─────────────────────▲
//! ```
//! A hot path is machine code for one way through the program, and has no effect on a packet that leaves it. The
//! general code is the machine code of the whole program, or the interpreter while there is none.
//!
//! Both work on a [`Machine`], which borrows what a run needs from the worker. That includes the *slots*, the 64-bit
//! words that hold the packet's fields. `record` is the flow's place in the flow cache, from which machine code reuses
//! the lookups of the previous packet. The `sampler` has the code of the hot paths, and finds new ones among the
//! packets that miss them.

use std::sync::Arc;
use std::sync::atomic::AtomicU8;

use super::deparse::{append_payload, deparse};
use super::interpreter::Machine;
use super::sampling::Sampler;
use super::slots::Slots;
use super::train::Trains;
use super::{Batch, Packet, RunResult, Verdict};
use crate::machine_code::{MachineCode, RECEIVED};
use crate::program::Program;

/// The parts of a worker that its [`Machine`] does not borrow, so that a caller can use them beside it.
pub(super) struct WorkerParts<'a> {
    program: &'a Arc<Program>,
    /// The machine code of the whole program.
    native: Option<&'a MachineCode>,
    pub(super) sampler: &'a mut Sampler,
    pub(super) trains: &'a mut Trains,
    pub(super) sent_priority: &'a AtomicU8,
    /// The buffer for the deparsed frame.
    pub(super) out: &'a mut [u8],
}

/// Machine code and the interpreter index the data plane's arrays without checks. So runs are methods of a batch, in
/// which worker and data plane have the same program.
impl Batch<'_, '_> {
    /// Runs a received frame: on a hot path if it takes one, else in the general code.
    pub(super) fn run_received(&mut self, frame: &[u8], port: u16, now_us: u64) -> RunResult {
        // Only tests have the kernel run frames from here.
        if self.worker.forced_kernel_path.is_some()
            && let Some(result) = self.run_in_kernel(frame, port, now_us)
        {
            return result;
        }

        let worker = &mut *self.worker;
        let flags = self.flags;
        let record = worker.cache.begin(frame);
        // Fields start as 0. Machine code mostly sees to that itself; the range is not empty only while the program is
        // interpreted, or if it is very large.
        if !worker.cleared_slots.is_empty() {
            worker.slots[worker.cleared_slots.clone()].fill(0);
        }

        // The prefetcher reads the positions of headers from the slots, which hot paths do not write.
        let may_take_hot_path = flags == 0 && !worker.prefetcher.should_update();
        let packet = Packet { flags, ..Packet::new(frame, port, now_us) };
        let (mut machine, WorkerParts { program, native, sampler, out, .. }) = self.machine(packet);

        if may_take_hot_path {
            // SAFETY: the code is that of the worker's program, and the record is this packet's.
            let mut header_len = unsafe { machine.run_hot(sampler.code.as_deref(), record, out) };
            if header_len.is_none() && sampler.note_miss(program, &mut machine) {
                // The sample has brought new code, which only happens in tests.
                machine.reset_to_received();
                // SAFETY: as above.
                header_len = unsafe { machine.run_hot(sampler.code.as_deref(), record, out) };
            }
            if let Some(header_len) = header_len {
                sampler.hits += 1;
                let is_sent = machine.packet.verdict == Verdict::Sent;
                let length = if is_sent { append_payload(&machine.packet, out, header_len) } else { 0 };
                return RunResult { sent: 0..length, ..RunResult::without_frame(&machine.packet) };
            }
        }

        machine.reset_to_received();
        // SAFETY: as above.
        unsafe { machine.finish(native, RECEIVED, record, out) }
    }

    /// Runs a deferred packet from an instruction.
    pub(super) fn run_resumed(&mut self, packet: Packet<'_>, from: u32) -> RunResult {
        // Its lookups differ from those of the next packet of its flow, so they stay out of that flow's cache record.
        let record = self.worker.cache.begin_shared();
        let (mut machine, parts) = self.machine(packet);
        // SAFETY: the code is that of the worker's program, and the record is this packet's.
        unsafe { machine.finish(parts.native, from, record, parts.out) }
    }

    /// Divides the worker into a machine for one run of a packet, and the rest.
    #[inline(always)]
    pub(super) fn machine<'f>(&mut self, packet: Packet<'f>) -> (Machine<'_, 'f>, WorkerParts<'_>) {
        let worker = &mut *self.worker;
        let machine = Machine {
            program: &worker.program,
            dataplane: self.dataplane,
            side: &self.side,
            // SAFETY: `slots` has `slot_count` elements, and `compile::check` has verified that no instruction uses a
            // higher one.
            slots: unsafe { Slots::new(&mut worker.slots) },
            packet,
            scratch: &mut worker.scratch,
            trace: &mut worker.trace,
            deferred: &mut worker.deferred,
            register_lock: None,
            cache: &mut worker.cache,
            holds_register_lock: false,
            stamps: self.side.stamps().as_ptr(),
            registers: self.dataplane.register_cells.as_ptr(),
            tallies: worker.tallies.counts().as_ptr(),
            train: std::ptr::null_mut(),
        };

        let parts = WorkerParts {
            program: &worker.program,
            native: worker.tier.code(),
            sampler: &mut worker.sampler,
            trains: &mut worker.trains,
            sent_priority: &worker.sent_priority,
            out: &mut worker.out,
        };
        (machine, parts)
    }
}

impl Machine<'_, '_> {
    /// Runs the general code from an instruction, and the deparser.
    ///
    /// # Safety
    /// As for [`run`](Self::run).
    #[inline]
    unsafe fn finish(
        &mut self,
        native: Option<&MachineCode>,
        from: u32,
        record: *mut u64,
        out: &mut [u8],
    ) -> RunResult {
        // SAFETY: guaranteed by the caller.
        unsafe { self.run(native, from, record) };
        self.register_lock = None;
        if self.packet.verdict != Verdict::Sent {
            return RunResult::without_frame(&self.packet);
        }

        // SAFETY: the packet has just run in these slots.
        let length = unsafe { deparse(self.program, native, self.slots, &self.packet, out) };
        RunResult { sent: 0..length, ..RunResult::without_frame(&self.packet) }
    }
}
