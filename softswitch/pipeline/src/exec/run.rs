//! One run of a packet, to its deparsed frame in `Worker::out`.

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

/// The parts of a worker that its [`Machine`] does not borrow.
pub(super) struct WorkerParts<'a> {
    program: &'a Arc<Program>,
    native: Option<&'a MachineCode>,
    pub(super) sampler: &'a mut Sampler,
    pub(super) trains: &'a mut Trains,
    pub(super) sent_priority: &'a AtomicU8,
    pub(super) out: &'a mut [u8],
}

/// Machine code and the interpreter index the data plane's arrays without checks. So runs are methods of a batch, in
/// which worker and data plane have the same program.
impl Batch<'_, '_> {
    /// Runs a received frame: on a hot path if it takes one, else in the general code.
    pub(super) fn run_received(&mut self, frame: &[u8], port: u16, now_us: u64) -> RunResult {
        if self.worker.forced.is_some()
            && let Some(result) = self.run_in_kernel(frame, port, now_us)
        {
            return result;
        }

        let w = &mut *self.worker;
        let flags = self.flags;
        let record = w.cache.begin(frame);
        // Only programs without hot paths have such slots.
        if !w.cleared.is_empty() {
            w.slots[w.cleared.clone()].fill(0);
        }
        let predicts = w.ahead.should_update();
        let pkt = Packet { flags, ..Packet::new(frame, port, now_us) };
        let (mut m, WorkerParts { program, native, sampler, out, .. }) = self.machine(pkt);
        // The prefetcher reads the positions of headers from the slots, which hot paths do not write.
        if flags == 0 && !predicts {
            // SAFETY: the code is that of the worker's program, and the record is this packet's.
            let mut headers = unsafe { m.run_hot(sampler.code.as_deref(), record, out) };
            if headers.is_none() && sampler.missed(program, &mut m) {
                m.restart();
                // SAFETY: as above.
                headers = unsafe { m.run_hot(sampler.code.as_deref(), record, out) };
            }
            if let Some(headers) = headers {
                sampler.hits += 1;
                let length = if m.pkt.verdict == Verdict::Sent { append_payload(&m.pkt, out, headers) } else { 0 };
                return RunResult { sent: 0..length, ..RunResult::without_frame(&m.pkt) };
            }
        }
        m.restart();
        // SAFETY: as above.
        unsafe { m.finish(native, RECEIVED, record, out) }
    }

    /// Runs a deferred packet from an instruction.
    pub(super) fn run_resumed(&mut self, pkt: Packet<'_>, from: u32) -> RunResult {
        // It takes other steps than the next packet of its flow.
        let record = self.worker.cache.begin_shared();
        let (mut m, parts) = self.machine(pkt);
        // SAFETY: the code is that of the worker's program, and the record is this packet's.
        unsafe { m.finish(parts.native, from, record, parts.out) }
    }

    #[inline(always)]
    pub(super) fn machine<'f>(&mut self, pkt: Packet<'f>) -> (Machine<'_, 'f>, WorkerParts<'_>) {
        let w = &mut *self.worker;
        let m = Machine {
            p: &w.program,
            dp: self.dp,
            side: &self.side,
            // SAFETY: `slots` has `p.slots` elements, and `compile::check` has verified that no instruction uses a
            // higher one.
            s: unsafe { Slots::new(&mut w.slots) },
            pkt,
            scratch: &mut w.scratch,
            trace: &mut w.trace,
            work: &mut w.work,
            turn: None,
            cache: &mut w.cache,
            has_turn: false,
            stamps: self.side.stamps().as_ptr(),
            registers: self.dp.register_cells.as_ptr(),
            tallies: w.tallies.counts().as_ptr(),
            train: std::ptr::null_mut(),
        };
        let parts = WorkerParts {
            program: &w.program,
            native: w.tier.code(),
            sampler: &mut w.sampler,
            trains: &mut w.trains,
            sent_priority: &w.sent_priority,
            out: &mut w.out,
        };
        (m, parts)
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
        self.turn = None;
        if self.pkt.verdict != Verdict::Sent {
            return RunResult::without_frame(&self.pkt);
        }
        // SAFETY: the packet has just run in these slots.
        let length = unsafe { deparse(self.p, native, self.s, &self.pkt, out) };
        RunResult { sent: 0..length, ..RunResult::without_frame(&self.pkt) }
    }
}
