//! The interpreter, and the [`Machine`] that holds the state of a packet's *run*, its pass through the program. The
//! interpreter runs a program until its machine code is compiled. After that, it still runs the single instructions
//! that machine code leaves to it, and samples of packets, to find the *hot paths*: the frequent ways through the
//! program, which get faster code of their own.
//!
//! The operands of [instructions](Op) are [slots](super::slots), the 64-bit words of the packet:
//!
//! | operand | meaning |
//! | --- | --- |
//! | `d` | the slot for the result |
//! | `a`, `b` | the slots with the inputs |
//! | `w` | the width in bits to which the result is truncated |
//! | `k` | a constant shift |
//! | `t` | the target of a jump, or the table of `Apply` |
//! | `h`, `ix` | an index into the program's headers, or into another of its lists |
//!
//! This file has the frequent instructions. The others are in [`rare`](super::rare), [`slow`](super::slow) and
//! [`copies`](super::copies).
//!
//! ```text
//!   parser ─ ToIngress ─▶ ingress ─ ToEgress ─▶ egress ─ Leave ─▶ checksums ─ End
//! ```
//! A packet's verdict is `Dropped` until `Leave` makes it `Sent`, so an instruction drops the packet by just ending the
//! run.

use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::MutexGuard;

use super::bytes::{extract, extract_field, read_bits, sign_extend_64};
use super::copies::DeferredQueue;
use super::flow_cache::FlowCache;
use super::scratch::Scratch;
use super::slots::Slots;
use super::trace::Trace;
use super::train::TrainReport;
use super::{ASSERT_FAILED, MAX_PARSER_STATES, Packet, Verdict, mask, wide_mask};
use crate::layout::FieldInWord;
use crate::machine_code::{HotCode, MachineCode, RECEIVED};
use crate::ops::{Op, Select, SelectFrom};
use crate::program::Program;
use crate::tables::{Dataplane, LookupResult, Side};

/// The state of one run of a packet, and all that its instructions may use.
pub(crate) struct Machine<'a, 'f> {
    pub program: &'a Program,
    /// The tables, counters, meters and registers.
    pub dataplane: &'a Dataplane,
    /// The one of the two copies of the tables that this batch of packets reads. A control plane writes the other.
    pub side: &'a Side,
    pub slots: Slots<'a>,
    pub packet: Packet<'f>,
    pub scratch: &'a mut Scratch,
    pub trace: &'a mut Trace,
    /// Gets the copies that the packet makes.
    pub deferred: &'a mut DeferredQueue,
    /// Locked from the first access to a register of [`Program::shared_registers`] until this run of the packet ends.
    pub register_lock: Option<MutexGuard<'a, ()>>,
    pub cache: &'a mut FlowCache,
    /// Whether `register_lock` is locked. This and the following fields have the forms that machine code can read.
    pub holds_register_lock: bool,
    /// The version of each table, by which machine code knows whether a lookup in the flow cache is still right.
    pub stamps: *const u64,
    /// The address of each register's cells.
    pub registers: *const usize,
    /// This worker's misses and hits of each table.
    pub tallies: *const [AtomicU64; 2],
    /// Null, unless the packet is the first of several TCP segments that run as one, a [train](super::train).
    pub train: *mut TrainReport,
}

/// The result of [`Machine::interpret`] at the end of a packet.
pub(crate) const STOP: u32 = u32::MAX;

impl Machine<'_, '_> {
    /// Runs a packet from an instruction or [`RECEIVED`] to its end, as machine code if there is any. The result is in
    /// `packet.verdict`.
    ///
    /// # Safety
    /// `native` is the code of this machine's program, and `record` is the cursor that its flow cache has returned for
    /// the packet.
    #[inline]
    pub(super) unsafe fn run(&mut self, native: Option<&MachineCode>, from: u32, record: *mut u64) {
        let slots = self.slots.address();
        let frame = self.packet.frame;
        if let Some(native) = native {
            // SAFETY: the slots and the frame are this machine's, and the caller guarantees the rest.
            let has_run = unsafe { native.run(ptr::from_mut(self).cast(), slots, frame, record, from) };
            if has_run {
                return;
            }
        }

        // There is no machine code, or it has no entry point at this instruction.
        let first = if from == RECEIVED { self.program.start } else { from };
        self.interpret::<false>(first);
    }

    /// Runs a received packet if it takes one of the hot paths; see [`HotCode::run`].
    ///
    /// # Safety
    /// As for [`run`](Self::run).
    #[inline]
    pub(super) unsafe fn run_hot(&mut self, code: Option<&HotCode>, record: *mut u64, out: &mut [u8]) -> Option<usize> {
        let slots = self.slots.address();
        let frame = self.packet.frame;
        // SAFETY: as in `run`.
        unsafe { code?.run(ptr::from_mut(self).cast(), slots, frame, record, out) }
    }

    /// Interprets the code from an instruction until the packet ends, or one instruction only. Returns the next one, or
    /// [`STOP`].
    pub(crate) fn interpret<const SINGLE_STEP: bool>(&mut self, from: u32) -> u32 {
        let code = self.program.code.as_slice();
        let slots = self.slots;
        assert!((from as usize) < code.len(), "the program has no instruction {from}");

        let instruction_at = |position: u32| {
            debug_assert!((position as usize) < code.len());
            // SAFETY: `from` is an instruction, and `compile::check` has verified that every jump target is one.
            unsafe { code.as_ptr().add(position as usize) }
        };
        let mut next = instruction_at(from);

        // Writes the result of a narrow instruction, truncated to its width.
        macro_rules! set_result {
            ($d:expr, $w:expr, $v:expr) => {
                slots.set($d, $v & mask($w))
            };
        }
        macro_rules! jump_if {
            ($cond:expr, $t:expr) => {
                if $cond {
                    next = instruction_at($t);
                }
            };
        }
        // Jumps to `$t` if a parser instruction fails.
        macro_rules! jump_on_failure {
            ($done:expr, $t:expr) => {
                if !$done {
                    next = instruction_at($t);
                }
            };
        }

        loop {
            // SAFETY: `next` is from `instruction_at`, or from the increment below after an instruction that is not the
            // last one, because the last one never continues with the next (see `compile::check`). The increment after
            // the last one is not dereferenced.
            let op = unsafe { &*next };
            next = next.wrapping_add(1);

            match *op {
                // Arithmetic.
                Op::Copy { d, a } => slots.set(d, slots.get(a)),
                Op::Mov { d, a, w } => set_result!(d, w, slots.get(a)),
                Op::Add { d, a, b, w } => set_result!(d, w, slots.get(a).wrapping_add(slots.get(b))),
                Op::Sub { d, a, b, w } => set_result!(d, w, slots.get(a).wrapping_sub(slots.get(b))),
                Op::Mul { d, a, b, w } => set_result!(d, w, slots.get(a).wrapping_mul(slots.get(b))),
                Op::And { d, a, b, w } => set_result!(d, w, slots.get(a) & slots.get(b)),
                Op::Or { d, a, b, w } => set_result!(d, w, slots.get(a) | slots.get(b)),
                Op::Xor { d, a, b, w } => set_result!(d, w, slots.get(a) ^ slots.get(b)),
                Op::Not { d, a, w } => set_result!(d, w, !slots.get(a)),
                Op::Shl { d, a, b, w } => {
                    let k = slots.get(b);
                    set_result!(d, w, if k < 64 { slots.get(a) << k } else { 0 });
                }
                Op::Shr { d, a, b, w } => {
                    let k = slots.get(b);
                    set_result!(d, w, if k < 64 { slots.get(a) >> k } else { 0 });
                }
                Op::Sar { d, a, b, w } => {
                    let k = slots.get(b).min(63);
                    set_result!(d, w, (slots.get(a) as i64 >> k) as u64);
                }
                Op::ShlI { d, a, k, w } => set_result!(d, w, slots.get(a).checked_shl(u32::from(k)).unwrap_or(0)),
                Op::ShrI { d, a, k, w } => set_result!(d, w, slots.get(a).checked_shr(u32::from(k)).unwrap_or(0)),
                Op::SarI { d, a, k, w } => set_result!(d, w, (slots.get(a) as i64 >> k.min(63)) as u64),
                Op::Div { d, a, b } => slots.set(d, slots.get(a).checked_div(slots.get(b)).unwrap_or(0)),
                Op::Rem { d, a, b } => slots.set(d, slots.get(a).checked_rem(slots.get(b)).unwrap_or(0)),
                Op::Sext { d, a, w } => slots.set(d, sign_extend_64(slots.get(a), u32::from(w))),
                Op::Set { d, a, b, cc } => slots.set(d, u64::from(cc.holds(slots.get(a), slots.get(b)))),

                // Branches.
                Op::Jmp { t } => next = instruction_at(t),
                Op::BrZ { a, t } => jump_if!(slots.get(a) == 0, t),
                Op::BrNz { a, t } => jump_if!(slots.get(a) != 0, t),
                Op::BrEq { a, b, t } => jump_if!(slots.get(a) == slots.get(b), t),
                Op::BrNe { a, b, t } => jump_if!(slots.get(a) != slots.get(b), t),
                Op::BrLtU { a, b, t } => jump_if!(slots.get(a) < slots.get(b), t),
                Op::BrLeU { a, b, t } => jump_if!(slots.get(a) <= slots.get(b), t),
                Op::BrLtS { a, b, t } => jump_if!((slots.get(a) as i64) < slots.get(b) as i64, t),
                Op::BrLeS { a, b, t } => jump_if!(slots.get(a) as i64 <= slots.get(b) as i64, t),

                // Tables.
                Op::Apply { t, ways } => next = instruction_at(self.apply(usize::from(t), ways as usize)),
                Op::ApplyVia { t, ways } => next = instruction_at(self.apply_indirect(usize::from(t), ways as usize)),

                // The parser.
                Op::Extract { h, t } => jump_on_failure!(self.extract(usize::from(h)), t),
                Op::Select { ix } => next = instruction_at(self.select(ix as usize)),
                Op::Lookahead { ix, t } => jump_on_failure!(self.lookahead(ix), t),
                Op::Advance { a, t } => jump_on_failure!(self.advance(slots.get(a)), t),
                Op::ParseFail { a, t } => {
                    slots.set(self.program.parser_error_slot, slots.get(a));
                    next = instruction_at(t);
                }
                Op::SlowExtract { ix, t } => jump_on_failure!(self.slow_extract(ix), t),
                Op::State { t } => jump_on_failure!(self.enter_parser_state(), t),

                // The stages of the pipeline, and the ways in which a run ends.
                Op::ToIngress => self.enter_ingress(),
                Op::ToEgress => {
                    // A packet with flags may have to wait, for its clones or in an egress queue. It is then resumed at
                    // the next instruction.
                    if self.packet.flags != 0 {
                        // SAFETY: both are within the code.
                        let at = unsafe { next.offset_from(code.as_ptr()) };
                        if !self.enter_egress_with_flags(at as u32) {
                            return STOP;
                        }
                    } else if !self.enter_egress() {
                        return STOP;
                    }
                }
                Op::Leave => {
                    if !self.leave_egress() {
                        return STOP;
                    }
                }
                Op::End => return STOP,
                Op::NoQueue => {
                    self.drop_for_missing_queue();
                    return STOP;
                }
                Op::Resubmit => {
                    self.resubmit();
                    return STOP;
                }
                Op::Multicast { t } => {
                    self.multicast(t);
                    return STOP;
                }
                Op::Cloned { t } => {
                    self.replicate_parsed_clone(t);
                    return STOP;
                }

                // All variants are listed, because a match without a default arm needs no bounds check for its jump
                // table.
                Op::AddHeader { .. }
                | Op::RemoveHeader { .. }
                | Op::CopyHeader { .. }
                | Op::Hash { .. }
                | Op::Count { .. }
                | Op::Meter { .. }
                | Op::RegRead { .. }
                | Op::RegWrite { .. }
                | Op::Truncate { .. }
                | Op::Assert { .. }
                | Op::EgressClock
                | Op::CloneIngress
                | Op::CloneEgress { .. }
                | Op::Learn
                | Op::Recirculate
                | Op::VerifyChecksum { .. }
                | Op::UpdateChecksum { .. }
                | Op::Mark { .. }
                | Op::WMov { .. }
                | Op::WBin { .. }
                | Op::WShift { .. }
                | Op::WNot { .. }
                | Op::WSext { .. }
                | Op::WSet { .. }
                | Op::ZExt { .. }
                | Op::SExt { .. }
                | Op::WSat { .. }
                | Op::WSatU { .. }
                | Op::Slow { .. } => self.run_rare(op),
            }

            if SINGLE_STEP {
                // SAFETY: both are within `code`, or one past its end.
                return unsafe { next.offset_from(code.as_ptr()) } as u32;
            }
        }
    }

    /// Counts a parser state. False if there have been too many.
    #[inline(always)]
    fn enter_parser_state(&mut self) -> bool {
        self.packet.states += 1;
        if self.packet.states > MAX_PARSER_STATES {
            return self.parse_error(self.program.errors.timeout);
        }
        true
    }

    /// Shows the results of the parser and of the checksums to the program.
    #[inline(always)]
    fn enter_ingress(&mut self) {
        let slots = self.slots;
        slots.set_metadata(self.program.std_meta.parser_error, slots.get(self.program.parser_error_slot));
        slots.set_metadata(self.program.std_meta.checksum_error, slots.get(self.program.checksum_error_slot));
        slots.set(self.program.exit_slot, 0);
    }

    /// Ends ingress. False if the program has dropped the packet.
    #[inline(always)]
    fn enter_egress(&mut self) -> bool {
        let port = self.slots.metadata(self.program.std_meta.egress_spec);
        if port == u64::from(self.program.target.drop_port) {
            return false;
        }
        self.start_egress(port);
        true
    }

    /// Sets the egress metadata of a packet that was not queued.
    #[inline(always)]
    pub(super) fn start_egress(&mut self, port: u64) {
        let slots = self.slots;
        let std_meta = &self.program.std_meta;
        self.packet.port = port as u16;
        self.packet.priority = slots.metadata(std_meta.priority) as u8;
        slots.set_metadata(std_meta.egress_port, port);
        // BMv2 sets the drop port + 1, which wraps to 0 in nine bits.
        slots.set_metadata(std_meta.egress_spec, u64::from(self.program.target.drop_port) + 1);
        slots.set_metadata(std_meta.packet_length, self.packet.length);
        slots.set_metadata(std_meta.enq_timestamp, self.packet.now_us);
        slots.set(self.program.exit_slot, 0);
    }

    /// Ends egress, and gives the packet its verdict. False if it is dropped.
    #[inline(always)]
    fn leave_egress(&mut self) -> bool {
        if self.packet.flags & ASSERT_FAILED != 0 {
            self.packet.verdict = Verdict::AssertFailed;
            return false;
        }
        if self.slots.metadata(self.program.std_meta.egress_spec) == u64::from(self.program.target.drop_port) {
            return false;
        }
        self.packet.verdict = Verdict::Sent;
        true
    }

    /// Looks up a table, writes the arguments of the action to its parameter slots, and returns the position of its
    /// code. `targets` is the index of these positions in the program.
    #[inline(always)]
    fn apply(&mut self, table: usize, targets: usize) -> u32 {
        let found = self.find(table);
        self.enter_action(table, targets, found)
    }

    /// As `apply`, for an indirect table.
    #[inline(never)]
    fn apply_indirect(&mut self, table: usize, targets: usize) -> u32 {
        let found = self.find_indirect(table);
        self.enter_action(table, targets, found)
    }

    /// Writes the arguments of an action to its parameter slots, and returns the position of its code.
    #[inline(always)]
    pub(super) fn enter_action(&self, table: usize, targets: usize, found: LookupResult<'_>) -> u32 {
        let actions = &self.program.table_runtimes[table].actions;
        let targets = &self.program.action_targets[targets];
        let index = found.action as usize;
        let (Some(action), Some(code)) = (actions.get(index), targets.actions.get(index)) else {
            return targets.no_action;
        };

        for (slot, word) in (action.param_base..action.param_base + action.param_words).zip(found.args) {
            self.slots.set(slot, word.load(Ordering::Relaxed));
        }
        if found.hit { code.on_hit } else { code.on_miss }
    }

    /// Extracts a header of fixed length. False if the frame is too short.
    #[inline(always)]
    fn extract(&mut self, index: usize) -> bool {
        let header = &self.program.headers[index];
        let Some(bytes) = self.packet.frame.get(self.packet.parsed..self.packet.parsed + header.bytes as usize) else {
            return self.parse_error(self.program.errors.packet_too_short);
        };

        extract(header, bytes, self.slots);
        self.slots.set(header.valid, 1);
        self.slots.set(header.origin, self.packet.parsed as u64 + 1);
        self.packet.parsed += header.bytes as usize;
        true
    }

    /// The position of the next parser state.
    #[inline(always)]
    fn select(&mut self, index: usize) -> u32 {
        let select = &self.program.selects[index];
        let Some(narrow) = &select.narrow else { return self.wide_select(select) };
        let mut key = 0;
        for FieldInWord { slot, mask, shift } in &narrow.parts {
            key |= (self.slots.get(*slot) & mask) << shift;
        }
        narrow.cases.iter().find(|case| key & case.mask == case.value).map_or(select.default, |case| case.target)
    }

    /// As [`select`](Self::select), for a key of more than 64 bits or with a lookahead.
    #[inline(never)]
    fn wide_select(&self, select: &Select) -> u32 {
        let mut key = 0u128;
        for part in &select.parts {
            let value = match part.from {
                SelectFrom::Slot { slot, width } if width <= 64 => u128::from(self.slots.get(slot) & mask(width as u8)),
                SelectFrom::Slot { slot, width } => self.slots.wide(slot) & wide_mask(width as u8),
                // Bits after the end of the packet read 0 (BMv2 reads out of bounds).
                SelectFrom::Lookahead { bit_offset, width } => {
                    read_bits(self.packet.frame, self.packet.parsed * 8 + bit_offset as usize, width)
                }
            };
            key = key.checked_shl(part.bits).unwrap_or(0) | value;
        }
        select.cases.iter().find(|case| key & case.mask == case.value).map_or(select.default, |case| case.target)
    }

    /// Reads unparsed bits into a field. False if the frame is too short.
    fn lookahead(&mut self, index: u16) -> bool {
        let lookahead = &self.program.lookaheads[usize::from(index)];
        let unparsed = self.packet.frame.len() - self.packet.parsed;
        if unparsed * 8 < (lookahead.bit_offset + lookahead.width) as usize {
            return self.parse_error(self.program.errors.packet_too_short);
        }

        let start = self.packet.parsed * 8 + lookahead.bit_offset as usize;
        extract_field(lookahead.dst, self.packet.frame, start, lookahead.width, self.slots);
        true
    }

    /// Skips bits. False unless they are whole bytes within the frame.
    fn advance(&mut self, bits: u64) -> bool {
        if !bits.is_multiple_of(8) {
            return self.parse_error(self.program.errors.invalid_argument);
        }
        let unparsed = (self.packet.frame.len() - self.packet.parsed) as u64;
        if bits / 8 > unparsed {
            return self.parse_error(self.program.errors.packet_too_short);
        }

        self.packet.parsed += (bits / 8) as usize;
        true
    }
}
