//! One run of a packet, to its deparsed frame in `Worker::out`.

use super::super::machine_code::{MachineCode, RECEIVED};
use super::super::program::Program;
use super::super::tables::{Dataplane, Side};
use super::deparse::{append_payload, deparse};
use super::interpreter::Machine;
use super::sampling::Sampler;
use super::slots::Slots;
use super::{Packet, RunResult, Verdict, Worker};
use std::sync::Arc;

/// The parts of a worker that its [`Machine`] does not borrow.
struct WorkerParts<'a> {
    program: &'a Arc<Program>,
    native: Option<&'a MachineCode>,
    sampler: &'a mut Sampler,
    out: &'a mut [u8],
}

impl Worker {
    /// Runs a received frame: on a hot path if it takes one, else in the general code.
    pub(super) fn run_received(
        &mut self,
        dp: &Dataplane,
        side: &Side,
        frame: &[u8],
        port: u16,
        now_us: u64,
        flags: u8,
    ) -> RunResult {
        let record = self.cache.begin(frame);
        // Only programs without hot paths have such slots.
        if !self.cleared.is_empty() {
            self.slots[self.cleared.clone()].fill(0);
        }
        let predicts = self.ahead.should_update();
        let pkt = Packet { flags, ..Packet::new(frame, port, now_us) };
        let (mut m, WorkerParts { program, native, sampler, out }) = self.machine(dp, side, pkt);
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
    pub(super) fn run_resumed(&mut self, dp: &Dataplane, side: &Side, pkt: Packet<'_>, from: u32) -> RunResult {
        // It takes other steps than the next packet of its flow.
        let record = self.cache.begin_shared();
        let (mut m, parts) = self.machine(dp, side, pkt);
        // SAFETY: the code is that of the worker's program, and the record is this packet's.
        unsafe { m.finish(parts.native, from, record, parts.out) }
    }

    #[inline(always)]
    fn machine<'a, 'f>(
        &'a mut self,
        dp: &'a Dataplane,
        side: &'a Side,
        pkt: Packet<'f>,
    ) -> (Machine<'a, 'f>, WorkerParts<'a>) {
        let m = Machine {
            p: &self.program,
            dp,
            side,
            // SAFETY: `slots` has `p.slots` elements, and `compile::check` has verified that no instruction uses a
            // higher one.
            s: unsafe { Slots::new(&mut self.slots) },
            pkt,
            scratch: &mut self.scratch,
            trace: &mut self.trace,
            work: &mut self.work,
            turn: None,
            cache: &mut self.cache,
            has_turn: false,
            stamps: side.stamps().as_ptr(),
            registers: dp.register_cells.as_ptr(),
            tallies: self.tallies.counts().as_ptr(),
        };
        let parts = WorkerParts {
            program: &self.program,
            native: self.tier.code(),
            sampler: &mut self.sampler,
            out: &mut self.out,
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
