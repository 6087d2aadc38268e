//! The translation of [expressions](super::graph) to eBPF, and the building blocks of the programs in
//! [`code`](super::code): loads, comparisons, lookups and calls. These programs forward the packets of busy flows in
//! the kernel. The methods run once, when a program is built, and append instructions to it.
//!
//! | register | content |
//! | --- | --- |
//! | R1, R2 | the result of an expression, and its second operand |
//! | R6 | the packet |
//! | R7 | the *scratch map*: a map value for each processor, with the state of the current packet |
//! | R8 | the *record*: the map value with the numbers of the packet's flow |
//! | R9 | the map value of the egress port |
//!
//! Calls preserve R6 to R9. The result of each node of an expression stays in the scratch map, because the stack has
//! only 512 bytes, and writes to it cost barriers against speculation without CAP_PERFMON.
//!
//! A *guard* is a comparison that the packet must satisfy. Whatever fails at run time, a guard, a lookup or a call,
//! jumps to one label, [`Emitter::on_failure`].

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, RawFd};

use dmux_kernel::bpf::assembler::Register::{self, *};
use dmux_kernel::bpf::assembler::{self, Assembler, Label, Size};
use dmux_kernel::bpf::uapi::*;

use super::graph::{Graph, Guard, Id, Node, Operand};
use super::maps::{Maps, scratch, switch};
use crate::ops::Cc;

/// The packet's `struct __sk_buff`.
pub(super) const CONTEXT: Register = R6;
/// The processor's value of the scratch map.
pub(super) const SCRATCH: Register = R7;
/// The flow's record, once it has been looked up.
pub(super) const RECORD: Register = R8;
/// The egress port's value, once it has been looked up.
pub(super) const PORT: Register = R9;

/// The address of a word of the map value that a register points to.
pub(super) fn word(base: Register, number: usize) -> (Register, i16) {
    (base, 8 * number as i16)
}

/// The address of a byte of the headers that begin at this word of the scratch map.
pub(super) fn byte(headers: usize, at: usize) -> (Register, i16) {
    (SCRATCH, (8 * headers + at) as i16)
}

/// An eBPF program that is being written.
pub(super) struct Emitter<'a> {
    pub asm: Assembler,
    pub graph: Graph,
    pub maps: &'a Maps,
    /// The target of failed guards, lookups and calls.
    pub on_failure: Label,
    /// The map of each P4 register that the expressions read.
    pub registers: BTreeMap<u16, RawFd>,
    /// The nodes whose results are in the scratch map.
    computed: BTreeSet<Id>,
}

impl<'a> Emitter<'a> {
    /// Begins a program, with code that sets [`CONTEXT`] and [`SCRATCH`].
    pub fn new(maps: &'a Maps, graph: Graph) -> Self {
        let mut asm = Assembler::default();
        let on_failure = asm.label();
        asm.alu64(BPF_MOV, CONTEXT, R1);
        asm.map_value(R2, maps.switch_map, 8 * switch::ZERO as i32);
        let mut emitter = Self { asm, graph, maps, on_failure, registers: BTreeMap::new(), computed: BTreeSet::new() };
        emitter.lookup_key_at_r2(SCRATCH, maps.scratch.as_raw_fd());
        emitter
    }

    /// Loads the address of a map's value for the key that R2 points to.
    fn lookup_key_at_r2(&mut self, to: Register, map: RawFd) {
        self.asm.map(R1, map);
        self.asm.call(Helper::MapLookupElem);
        self.asm.jump64(BPF_JEQ, R0, 0, self.on_failure);
        self.asm.alu64(BPF_MOV, to, R0);
    }

    /// Loads the address of a value of an array.
    pub fn lookup(&mut self, to: Register, map: RawFd, index: impl Operand) {
        self.load(R1, index);
        self.asm.store(Size::U32, word(SCRATCH, scratch::KEY), R1);
        self.address(R2, word(SCRATCH, scratch::KEY));
        self.lookup_key_at_r2(to, map);
    }

    /// Loads an address.
    pub fn address(&mut self, to: Register, (base, offset): (Register, i16)) {
        self.asm.alu64(BPF_MOV, to, base);
        self.asm.alu64(BPF_ADD, to, i32::from(offset));
    }

    /// Calls a helper whose first argument is the packet, and which returns 0 on success. Its further arguments are in
    /// the registers from R2 on.
    pub fn call_on_packet(&mut self, helper: Helper) {
        self.asm.alu64(BPF_MOV, R1, CONTEXT);
        self.asm.call(helper);
        self.asm.jump32(BPF_JNE, R0, 0, self.on_failure);
    }

    /// Ends the program with a result.
    pub fn exit(&mut self, result: i32) {
        self.asm.alu32(BPF_MOV, R0, result);
        self.asm.exit();
    }

    /// Places a label. Code that jumps there may not have computed the same nodes.
    pub fn place(&mut self, label: Label) {
        self.asm.place(label);
        self.forget_results();
    }

    /// Has all nodes computed again, after a join or a change of their inputs.
    pub fn forget_results(&mut self) {
        self.computed.clear();
    }

    /// Writes a word of the scratch map.
    pub fn set_scratch(&mut self, number: usize, value: impl Operand) {
        self.load(R1, value);
        self.asm.store(Size::U64, word(SCRATCH, number), R1);
    }

    /// Continues only if a comparison holds.
    pub fn require(&mut self, a: impl Operand, cc: Cc, b: impl Operand) {
        let guard = self.graph.guard(a, cc, b);
        self.jump_unless(guard, self.on_failure);
    }

    /// Emits code that runs only if a comparison holds.
    pub fn when(&mut self, a: impl Operand, cc: Cc, b: impl Operand, code: impl FnOnce(&mut Self)) {
        let guard = self.graph.guard(a, cc, b);
        let after = self.asm.label();
        self.jump_unless(guard, after);
        code(self);
        self.place(after);
    }

    /// Jumps if a guard is not satisfied.
    pub fn jump_unless(&mut self, guard: Guard, target: Label) {
        let (if_true, if_false) = match guard.cc {
            Cc::Eq => (BPF_JEQ, BPF_JNE),
            Cc::Ne => (BPF_JNE, BPF_JEQ),
            Cc::LtU => (BPF_JLT, BPF_JGE),
            Cc::LeU => (BPF_JLE, BPF_JGT),
            Cc::LtS => (BPF_JSLT, BPF_JSGE),
            Cc::LeS => (BPF_JSLE, BPF_JSGT),
        };
        let second = self.load_both(guard.operands);
        self.asm.jump64(if guard.holds { if_false } else { if_true }, R1, second, target);
    }

    /// Loads the first node into R1. Returns the second as an immediate value, or in R2.
    fn load_both(&mut self, [a, b]: [Id; 2]) -> assembler::Operand {
        // The second is computed first, because that would overwrite R1.
        self.compute(b);
        self.load(R1, a);
        if let Node::Constant(value) = self.graph.nodes[b]
            && let Ok(small) = i32::try_from(value)
        {
            return small.into();
        }
        self.load(R2, b);
        R2.into()
    }

    /// Loads the value of a node into a register. Changes R0 to R5, unless the node has no operands or is computed.
    pub fn load(&mut self, to: Register, value: impl Operand) {
        let id = value.id(&mut self.graph);
        match self.graph.nodes[id].clone() {
            Node::Constant(value) | Node::Fixed(value) => self.asm.constant(to, value),
            Node::Record(number) => self.asm.load(Size::U64, to, word(RECORD, number)),
            Node::Scratch(number) => self.asm.load(Size::U64, to, word(SCRATCH, number)),
            Node::Port(number) => self.asm.load(Size::U64, to, word(PORT, number)),
            Node::Context(offset) => self.asm.load(Size::U32, to, (CONTEXT, offset)),
            Node::Bits(bits) => {
                self.asm.load(Size::U64, to, byte(scratch::RECEIVED, bits.start / 8));
                self.asm.network_order(to, 64);
                // The shifts drop the bits before and after the wanted ones.
                self.shift(BPF_LSH, to, bits.start % 8);
                self.shift(BPF_RSH, to, 64 - bits.len());
            }
            Node::Binary(..) | Node::Compare(_) | Node::Checksum(_) | Node::Cell(..) => {
                if self.compute(id) {
                    self.asm.alu64(BPF_MOV, to, R1);
                } else {
                    self.asm.load(Size::U64, to, word(SCRATCH, scratch::RESULTS + id));
                }
            }
        }
    }

    fn shift(&mut self, operation: u8, register: Register, by: usize) {
        if by != 0 {
            self.asm.alu64(operation, register, by as i32);
        }
    }

    /// Puts the result of a node into the scratch map and into R1. False if the node is there already, or has no
    /// operands.
    fn compute(&mut self, id: Id) -> bool {
        if !self.computed.insert(id) {
            return false;
        }

        let result = word(SCRATCH, scratch::RESULTS + id);
        match self.graph.nodes[id].clone() {
            Node::Binary(operation, a, b) => {
                let second = self.load_both([a, b]);
                self.asm.alu64(operation, R1, second);
            }
            Node::Compare(guard) => {
                // The verifier does not follow values through maps, so it checks the rest once for both results.
                let after = self.asm.label();
                self.asm.store(Size::U64, result, 0);
                self.jump_unless(guard, after);
                self.asm.store(Size::U64, result, 1);
                self.asm.place(after);
                self.asm.load(Size::U64, R1, result);
            }
            Node::Checksum(terms) => self.checksum(&terms),
            Node::Cell(register, index) => {
                self.lookup(R1, self.registers[&register], index);
                self.asm.load(Size::U64, R1, (R1, 0));
            }
            _ => return false,
        }
        self.asm.store(Size::U64, result, R1);
        true
    }

    /// Computes an Internet checksum in R1, of terms with their left shifts.
    fn checksum(&mut self, terms: &[(Id, u32)]) {
        // All terms are computed first, because that would overwrite the sum.
        for (term, _) in terms {
            self.compute(*term);
        }

        self.asm.alu64(BPF_MOV, R1, 0);
        for (term, shift) in terms {
            self.load(R2, *term);
            self.asm.alu64(BPF_LSH, R2, *shift as i32);
            self.asm.alu64(BPF_ADD, R1, R2);
        }

        // Five folds bring any sum down to 16 bits.
        for _ in 0..5 {
            self.asm.alu64(BPF_MOV, R2, R1);
            self.asm.alu64(BPF_RSH, R2, 16);
            self.asm.alu64(BPF_AND, R1, 0xffff);
            self.asm.alu64(BPF_ADD, R1, R2);
        }
        self.asm.alu64(BPF_XOR, R1, 0xffff);
    }
}
