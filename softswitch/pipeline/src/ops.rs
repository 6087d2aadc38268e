//! The instructions of a compiled program. `compile` generates them, `exec` interprets them, and `native` translates
//! them to machine code.
//!
//! All data of a packet is in *slots*: one array of 64-bit words with its fields, temporaries and constants. An
//! instruction works on one slot, or, if its name begins with `W`, on a *wide* number in two consecutive slots, the low
//! one first. Operands that do not fit an instruction are in lists of the `Program`.
//!
//! | field | meaning |
//! | --- | --- |
//! | `d` | the destination slot |
//! | `a`, `b` | the slots of the operands |
//! | `w` | a width in bits; the result is truncated to it, as P4 fields wrap |
//! | `k` | a constant number of bits to shift by |
//! | `t` | the target of a jump, as an index into the code; in `Apply` and `ApplyVia`, the table |
//! | `h` | an index into `Program::headers` |
//! | `ix` | an index into the list that the instruction names |
//!
//! The code is one list for the whole pipeline of P4's v1model. Four instructions mark its parts:
//!
//! ```text
//!   parser ─ ToIngress ─▶ ingress ─ ToEgress ─▶ egress ─ Leave ─▶ update of checksums ─ End ─▶ deparser
//! ```
//!
//! A primitive that copies the packet, such as `clone`, does not act at once. It writes its arguments to a *request
//! slot*, and an instruction at the end of ingress or egress carries the request out. A *replica* is one copy, for one
//! port of a multicast group or clone session.

mod operands;

pub(crate) use self::operands::{
    ActionCode, ActionTargets, ChecksumOp, HashOp, IndirectRuntime, KeyPart, Lookahead, NarrowSelect, Select,
    SelectCase, SelectFrom, SelectPart, TableAction, TableRuntime,
};
use crate::layout::Slot;

/// An instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    /// `d = a`
    Mov { d: Slot, a: Slot, w: u8 },
    /// `d = a + b`
    Add { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a - b`
    Sub { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a * b`
    Mul { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a & b`
    And { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a | b`
    Or { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a ^ b`
    Xor { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = !a`, bit by bit.
    Not { d: Slot, a: Slot, w: u8 },
    /// `d = a << b`. A shift by 64 or more gives 0.
    Shl { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a >> b`, unsigned. A shift by 64 or more gives 0.
    Shr { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a >> b`, signed. A shift by 64 or more leaves only the sign.
    Sar { d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = a << k`
    ShlI { d: Slot, a: Slot, k: u8, w: u8 },
    /// `d = a >> k`, unsigned.
    ShrI { d: Slot, a: Slot, k: u8, w: u8 },
    /// `d = a >> k`, signed.
    SarI { d: Slot, a: Slot, k: u8, w: u8 },
    /// `d = a / b`, unsigned. Division by 0 gives 0 (BMv2 leaves it undefined).
    Div { d: Slot, a: Slot, b: Slot },
    /// `d = a % b`, unsigned. Division by 0 gives 0.
    Rem { d: Slot, a: Slot, b: Slot },
    /// Sign-extends the low `w` bits of `a` to 64.
    Sext { d: Slot, a: Slot, w: u8 },
    /// `d = 1` if the comparison `cc` of `a` with `b` holds, else `d = 0`.
    Set { d: Slot, a: Slot, b: Slot, cc: Cc },

    /// `d = a`
    WMov { d: Slot, a: Slot, w: u8 },
    /// `d = a <op> b`
    WBin { op: WideOp, d: Slot, a: Slot, b: Slot, w: u8 },
    /// Shifts `a` by the single slot `b`.
    WShift { op: WideShift, d: Slot, a: Slot, b: Slot, w: u8 },
    /// `d = !a`, bit by bit.
    WNot { d: Slot, a: Slot, w: u8 },
    /// Sign-extends the low `w` bits of `a` to 128.
    WSext { d: Slot, a: Slot, w: u8 },
    /// As `Set`, with wide operands. `d` is a single slot.
    WSet { d: Slot, a: Slot, b: Slot, cc: Cc },
    /// Extends the unsigned single slot `a` to the wide `d`.
    ZExt { d: Slot, a: Slot },
    /// Extends the signed single slot `a` to the wide `d`.
    SExt { d: Slot, a: Slot },
    /// Clamps a signed 128-bit value to the range of an unsigned or signed number of `w` bits.
    WSat { d: Slot, a: Slot, w: u8, signed: bool },
    /// Clamps an unsigned 128-bit value to `w` bits.
    WSatU { d: Slot, a: Slot, w: u8 },

    /// Jumps to `t`.
    Jmp { t: u32 },
    /// Jumps if `a == 0`.
    BrZ { a: Slot, t: u32 },
    /// Jumps if `a != 0`.
    BrNz { a: Slot, t: u32 },
    /// Jumps if `a == b`.
    BrEq { a: Slot, b: Slot, t: u32 },
    /// Jumps if `a != b`.
    BrNe { a: Slot, b: Slot, t: u32 },
    /// Jumps if `a < b`, unsigned.
    BrLtU { a: Slot, b: Slot, t: u32 },
    /// Jumps if `a <= b`, unsigned.
    BrLeU { a: Slot, b: Slot, t: u32 },
    /// Jumps if `a < b`, signed.
    BrLtS { a: Slot, b: Slot, t: u32 },
    /// Jumps if `a <= b`, signed.
    BrLeS { a: Slot, b: Slot, t: u32 },

    /// `setValid`: makes an invalid header valid, with all fields 0.
    AddHeader { h: u16 },
    /// `setInvalid`
    RemoveHeader { h: u16 },
    /// Copies the header with the index `s`, and its validity, to the header with the index `d`.
    CopyHeader { d: u16, s: u16 },
    /// Computes `Program::hashes[ix]`.
    Hash { ix: u16 },
    /// Counts the packet in a cell of a counter array.
    Count { counter: u16, index: Slot },
    /// Meters the packet in a cell of a meter array, and writes its colour to `d`.
    Meter { meter: u16, index: Slot, d: Slot, w: u8 },
    /// `d = register[index]`, for a register of at most 64 bits.
    RegRead { reg: u16, index: Slot, d: Slot },
    /// `register[index] = a`, for a register of at most 64 bits.
    RegWrite { reg: u16, index: Slot, a: Slot },
    /// Limits the sent frame to `a` bytes.
    Truncate { a: Slot },
    /// Has the packet dropped after egress if `a` is 0.
    Assert { a: Slot },
    /// Reads the clock into `egress_global_timestamp`, unless the packet has done so. It precedes each read of that
    /// field in egress, so that other packets are spared the clock.
    EgressClock,

    /// `d = a` without truncation. The optimizer puts it in place of a `Mov` whose source is known to fit.
    Copy { d: Slot, a: Slot },

    /// Looks up the table `t`, and jumps to the code of the action that it has found. `ways` is the index of these jump
    /// targets in `Program::action_targets`.
    Apply { t: u16, ways: u32 },
    /// `Apply` for an indirect table, whose entries reach their action *via* a member or group of an action profile.
    /// Its targets have one more action, a no-op for empty groups.
    ApplyVia { t: u16, ways: u32 },
    /// From the parser and checksum verification to ingress.
    ToIngress,
    /// From ingress to egress; a packet may be dropped here.
    ToEgress,
    /// The packet's priority has no queue: it is dropped instead of entering egress.
    NoQueue,
    /// From egress to the deparser; a packet may be dropped here.
    Leave,
    /// Ends the packet's code. The deparser then emits the valid headers.
    End,
    /// Reports to a trace, or to a table's counts of hits, that the packet has reached `Program::marks[ix]`. Does not
    /// change the packet.
    Mark { ix: u32 },

    /// Clones the received frame to the clone session in its request slot (see `RequestSlots`). The copies are parsed
    /// again, up to `Cloned`. The packet continues, but enters egress after them.
    CloneIngress,
    /// P4's `digest`: sends the fields of the list in its request slot to the control plane.
    Learn,
    /// Restarts the packet as received and ends this run of it.
    Resubmit,
    /// Continues at `t` with a copy for each replica of the multicast group. The packet itself ends.
    Multicast { t: u32 },
    /// A copy of `CloneIngress` has been parsed: continues at `t` with a copy for each replica.
    Cloned { t: u32 },
    /// Continues at `t` with a copy for each replica of the clone session in its request slot. The packet itself
    /// continues here.
    CloneEgress { t: u32 },
    /// The packet that `End` produces is parsed again instead of being sent.
    Recirculate,

    /// Extracts a header of a fixed length. On failure it sets the parser error and jumps to `t`, as the other
    /// instructions of the parser do.
    Extract { h: u16, t: u32 },
    /// Reads `Program::lookaheads[ix]` without consuming it.
    Lookahead { ix: u16, t: u32 },
    /// Skips `a` bits.
    Advance { a: Slot, t: u32 },
    /// Fails with the parser error `a`.
    ParseFail { a: Slot, t: u32 },
    /// Jumps to the first matching case of `Program::selects[ix]`.
    Select { ix: u32 },
    /// Begins a state of a parser that has a loop. Fails if the packet has passed too many states.
    State { t: u32 },
    /// Compares `Program::checksums[ix]` with its field.
    VerifyChecksum { ix: u16 },
    /// Writes `Program::checksums[ix]` to its field.
    UpdateChecksum { ix: u16 },

    /// Evaluates the expression tree `Program::slow[ix]`, for an operation that no other instruction can express.
    Slow { ix: u32 },
    /// Extracts into a header stack, or a header of variable length, as `Program::slow_extracts[ix]` says. Jumps to `t`
    /// on failure.
    SlowExtract { ix: u32, t: u32 },
}

impl Op {
    /// The jump target, if the instruction has one. The targets of `Apply` and `Select` are not in the instruction, but
    /// in `Program::action_targets` and `Program::selects`.
    pub(crate) fn jump_target(mut self) -> Option<u32> {
        self.jump_target_mut().copied()
    }

    /// As [`jump_target`](Self::jump_target), for changing it.
    pub(crate) fn jump_target_mut(&mut self) -> Option<&mut u32> {
        match self {
            Self::Jmp { t }
            | Self::BrZ { t, .. }
            | Self::BrNz { t, .. }
            | Self::BrEq { t, .. }
            | Self::BrNe { t, .. }
            | Self::BrLtU { t, .. }
            | Self::BrLeU { t, .. }
            | Self::BrLtS { t, .. }
            | Self::BrLeS { t, .. }
            | Self::Extract { t, .. }
            | Self::Lookahead { t, .. }
            | Self::Advance { t, .. }
            | Self::SlowExtract { t, .. }
            | Self::ParseFail { t, .. }
            | Self::State { t }
            | Self::Multicast { t }
            | Self::Cloned { t }
            | Self::CloneEgress { t } => Some(t),
            _ => None,
        }
    }

    /// Whether the instruction has no effect except its result.
    pub(crate) fn is_pure(&self) -> bool {
        matches!(
            self,
            Self::Mov { .. }
                | Self::Copy { .. }
                | Self::Add { .. }
                | Self::Sub { .. }
                | Self::Mul { .. }
                | Self::And { .. }
                | Self::Or { .. }
                | Self::Xor { .. }
                | Self::Not { .. }
                | Self::Shl { .. }
                | Self::Shr { .. }
                | Self::Sar { .. }
                | Self::ShlI { .. }
                | Self::ShrI { .. }
                | Self::SarI { .. }
                | Self::Div { .. }
                | Self::Rem { .. }
                | Self::Sext { .. }
                | Self::Set { .. }
                | Self::WMov { .. }
                | Self::WBin { .. }
                | Self::WShift { .. }
                | Self::WNot { .. }
                | Self::WSext { .. }
                | Self::WSet { .. }
                | Self::ZExt { .. }
                | Self::SExt { .. }
                | Self::WSat { .. }
                | Self::WSatU { .. }
        )
    }

    /// Whether the instruction never continues with the next one.
    pub(crate) fn is_terminator(&self) -> bool {
        matches!(
            self,
            Self::Jmp { .. }
                | Self::Apply { .. }
                | Self::ApplyVia { .. }
                | Self::Select { .. }
                | Self::ParseFail { .. }
                | Self::End
                | Self::NoQueue
                | Self::Resubmit
                | Self::Multicast { .. }
                | Self::Cloned { .. }
        )
    }
}

/// A condition code: the comparison of two numbers. `U` is unsigned, `S` is signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Cc {
    Eq,
    Ne,
    LtU,
    LeU,
    LtS,
    LeS,
}

impl Cc {
    /// Whether `a` compares with `b` in this way.
    #[inline]
    pub(crate) fn holds(self, a: u64, b: u64) -> bool {
        match self {
            Self::Eq => a == b,
            Self::Ne => a != b,
            Self::LtU => a < b,
            Self::LeU => a <= b,
            Self::LtS => (a as i64) < b as i64,
            Self::LeS => a as i64 <= b as i64,
        }
    }
}

/// The operator of [`Op::WBin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WideOp {
    Add,
    Sub,
    Mul,
    And,
    Or,
    Xor,
    Div,
    Rem,
}

/// The direction of a shift: left, right with zeros, or right with the sign.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WideShift {
    Shl,
    Shr,
    Sar,
}
