//! The flat program: instructions over slots, and the tables that they refer to by index.
//!
//! Narrow instructions operate on one slot (64 bits), `W…` ones on two (128 bits). `w` is a width: the result is
//! truncated to that many bits, as P4 fields wrap.

mod operands;

use super::layout::Slot;
pub(crate) use operands::{
    ActionTargets, ChecksumOp, HashOp, IndirectRuntime, KeyPart, Lookahead, NarrowSelect, Select, SelectFrom,
    SelectPart, TableAction, TableRuntime,
};

/// An instruction. Jump targets are indices into the code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    Mov {
        d: Slot,
        a: Slot,
        w: u8,
    },
    Add {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    Sub {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    Mul {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    And {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    Or {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    Xor {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    Not {
        d: Slot,
        a: Slot,
        w: u8,
    },
    /// A shift by 64 or more gives 0 (or the sign, for `Sar`).
    Shl {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    Shr {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    Sar {
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    ShlI {
        d: Slot,
        a: Slot,
        k: u8,
        w: u8,
    },
    ShrI {
        d: Slot,
        a: Slot,
        k: u8,
        w: u8,
    },
    SarI {
        d: Slot,
        a: Slot,
        k: u8,
        w: u8,
    },
    /// Division by 0 gives 0 (BMv2 leaves it undefined).
    Div {
        d: Slot,
        a: Slot,
        b: Slot,
    },
    Rem {
        d: Slot,
        a: Slot,
        b: Slot,
    },
    /// Sign-extends the low `w` bits to 64.
    Sext {
        d: Slot,
        a: Slot,
        w: u8,
    },
    /// `d = a <cc> b`
    Set {
        d: Slot,
        a: Slot,
        b: Slot,
        cc: Cc,
    },

    WMov {
        d: Slot,
        a: Slot,
        w: u8,
    },
    WBin {
        op: WideOp,
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    /// Shift by the narrow slot `b`.
    WShift {
        op: WideShift,
        d: Slot,
        a: Slot,
        b: Slot,
        w: u8,
    },
    WNot {
        d: Slot,
        a: Slot,
        w: u8,
    },
    WSext {
        d: Slot,
        a: Slot,
        w: u8,
    },
    WSet {
        d: Slot,
        a: Slot,
        b: Slot,
        cc: Cc,
    },
    /// Narrow to wide, unsigned and signed.
    ZExt {
        d: Slot,
        a: Slot,
    },
    SExt {
        d: Slot,
        a: Slot,
    },
    /// Clamps a signed 128-bit value to an unsigned (`w` bits) or signed range.
    WSat {
        d: Slot,
        a: Slot,
        w: u8,
        signed: bool,
    },
    /// Clamps an unsigned 128-bit value to `w` bits.
    WSatU {
        d: Slot,
        a: Slot,
        w: u8,
    },

    Jmp {
        t: u32,
    },
    BrZ {
        a: Slot,
        t: u32,
    },
    BrNz {
        a: Slot,
        t: u32,
    },
    BrEq {
        a: Slot,
        b: Slot,
        t: u32,
    },
    BrNe {
        a: Slot,
        b: Slot,
        t: u32,
    },
    BrLtU {
        a: Slot,
        b: Slot,
        t: u32,
    },
    BrLeU {
        a: Slot,
        b: Slot,
        t: u32,
    },
    BrLtS {
        a: Slot,
        b: Slot,
        t: u32,
    },
    BrLeS {
        a: Slot,
        b: Slot,
        t: u32,
    },

    AddHeader {
        h: u16,
    },
    RemoveHeader {
        h: u16,
    },
    CopyHeader {
        d: u16,
        s: u16,
    },
    Hash {
        ix: u16,
    },
    Count {
        counter: u16,
        index: Slot,
    },
    Meter {
        meter: u16,
        index: Slot,
        d: Slot,
        w: u8,
    },
    RegRead {
        reg: u16,
        index: Slot,
        d: Slot,
    },
    RegWrite {
        reg: u16,
        index: Slot,
        a: Slot,
    },
    Truncate {
        a: Slot,
    },
    Assert {
        a: Slot,
    },
    /// Writes the egress timestamp, once per packet, at its first use.
    EgressClock,

    /// A copy without truncation: the source is known to fit.
    Copy {
        d: Slot,
        a: Slot,
    },

    /// Looks up a table and jumps to the code of the actionby the [`ActionTargets`].
    Apply {
        t: u16,
        ways: u32,
    },
    /// `Apply` for an indirect table: the member or group of the entry is resolved in the table's profile. Its ways
    /// have one more action, a no-op for empty groups.
    ApplyVia {
        t: u16,
        ways: u32,
    },
    /// From the parser and checksum verification to ingress.
    ToIngress,
    /// From ingress to egress; a packet may be dropped here.
    ToEgress,
    /// The packet's priority has no queue: it is dropped instead of entering egress.
    NoQueue,
    /// From egress to the deparser; a packet may be dropped here.
    Leave,
    /// The packet is complete.
    End,
    /// Reports the packet's position (see `Program::marks`). Does not change the packet.
    Mark {
        ix: u32,
    },

    /// Clones the received frame to the clone session in its slot. The copies are parsed again, up to `Cloned`. The
    /// packet continues, but enters egress after them.
    CloneIngress,
    /// Sends the sample of the digest in its slot to the control plane.
    Learn,
    /// Restarts the packet as received and ends this run of it.
    Resubmit,
    /// Continues at `t` with a copy for each replica of the multicast group. The packet itself ends.
    Multicast {
        t: u32,
    },
    /// A copy of `CloneIngress` has been parsed: continues at `t` with a copy for each replica.
    Cloned {
        t: u32,
    },
    /// Continues at `t` with a copy for each replica of the clone session in its slot. The packet itself continues
    /// here.
    CloneEgress {
        t: u32,
    },
    /// The packet that `End` produces is parsed again instead of being sent.
    Recirculate,

    /// Parser instructions jump to `t` on failure.
    Extract {
        h: u16,
        t: u32,
    },
    Lookahead {
        ix: u16,
        t: u32,
    },
    /// Skips the number of bits in the slot.
    Advance {
        a: Slot,
        t: u32,
    },
    ParseFail {
        a: Slot,
        t: u32,
    },
    Select {
        ix: u32,
    },
    /// Entry of a parser state.
    State {
        t: u32,
    },
    /// Compares the checksum `ix` with its field.
    VerifyChecksum {
        ix: u16,
    },
    UpdateChecksum {
        ix: u16,
    },

    /// Evaluates the tree `Program::slow[ix]`.
    Slow {
        ix: u32,
    },
    /// Extracts as described by `Program::slow_extracts[ix]`; jumps to `t` on failure.
    SlowExtract {
        ix: u32,
        t: u32,
    },
}

impl Op {
    /// The jump target, if the instruction has one (those of `Apply` and `Select` are in `Program::action_targets` and
    /// `Program::selects`).
    pub(crate) fn target(&mut self) -> Option<&mut u32> {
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
    pub(crate) fn ends(&self) -> bool {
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WideShift {
    Shl,
    Shr,
    Sar,
}
