//! Expressions over the parts of a packet that vary within its flow, such as lengths, checksums and sequence numbers.
//! The [kernel path](super) forwards the packets of busy flows in eBPF, so that they need not be copied to the switch's
//! threads, the *workers*. What the P4 program does with the other, fixed parts is the same for the whole flow, so only
//! these expressions need code.
//!
//! A [recording](super::recording) builds them from the instructions of a packet's path, and the
//! [emitter](super::emitter) turns them into eBPF. They form a graph, in which a node refers to its operands by their
//! indices. The value of each node has 64 bits.
//!
//! A *path* is one way through the P4 program. All flows on it share one eBPF program, the *shape*, and each has its
//! own numbers in a map value, its *record*. The *scratch map* has the state of the current packet.

use std::ops::Range;

use dmux_kernel::bpf::uapi::*;

use super::maps::scratch;
use crate::ops::Cc;

/// The index of a node.
pub(super) type Id = usize;

/// A value, or an operation on earlier nodes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Node {
    /// A value that is the same for all flows on the path.
    Constant(u64),
    /// A value that is the same for all packets of one flow. In a [shape](super::shape), a word of the flow's record
    /// replaces it.
    Fixed(u64),
    /// A word of the flow's record; see [`maps`](super::maps).
    Record(usize),
    /// A word of the processor's scratch map.
    Scratch(usize),
    /// A word of the egress port.
    Port(usize),
    /// A field of `struct __sk_buff`.
    Context(i16),
    /// Bits of the received frame, within eight bytes.
    Bits(Range<usize>),
    /// An ALU operation of eBPF on 64 bits, such as `BPF_ADD`, and its operands.
    Binary(u8, Id, Id),
    /// 1 if the guard is satisfied, else 0.
    Compare(Guard),
    /// The Internet checksum of terms of up to 32 bits, each shifted left by up to 15.
    Checksum(Vec<(Id, u32)>),
    /// An element of a P4 register array: the register's number, and the index, which is within its bounds.
    Cell(u16, Id),
}

/// The length of the frame or segment that is examined.
pub(super) const LENGTH: Node = Node::Scratch(scratch::LENGTH);

/// A comparison, and the result that it must have. A packet that does not satisfy all guards of its flow goes to the
/// workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Guard {
    pub cc: Cc,
    pub operands: [Id; 2],
    pub holds: bool,
}

impl Node {
    /// Up to eight bytes of the received frame, as a big-endian number.
    pub fn bytes(bytes: Range<usize>) -> Self {
        Self::Bits(8 * bytes.start..8 * bytes.end)
    }

    /// The node with each operand replaced.
    pub fn map_operands(&self, mut replace: impl FnMut(Id) -> Id) -> Self {
        match self {
            Self::Binary(operation, a, b) => Self::Binary(*operation, replace(*a), replace(*b)),
            Self::Compare(guard) => Self::Compare(Guard { operands: guard.operands.map(replace), ..*guard }),
            Self::Checksum(terms) => {
                Self::Checksum(terms.iter().map(|(term, shift)| (replace(*term), *shift)).collect())
            }
            Self::Cell(register, index) => Self::Cell(*register, replace(*index)),
            leaf => leaf.clone(),
        }
    }

    /// Whether the node reads any of these bytes of the frame.
    pub fn overlaps(&self, bytes: &Range<usize>) -> bool {
        matches!(self, Self::Bits(bits) if bits.start < 8 * bytes.end && 8 * bytes.start < bits.end)
    }
}

/// A node, or the index of one.
pub(super) trait Operand {
    /// The index of the node, which is added to the graph if it has none.
    fn id(self, graph: &mut Graph) -> Id;
}

impl Operand for Id {
    fn id(self, _: &mut Graph) -> Id {
        self
    }
}

impl Operand for Node {
    fn id(self, graph: &mut Graph) -> Id {
        graph.add(self)
    }
}

/// Nodes, each after its operands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Graph {
    pub nodes: Vec<Node>,
}

impl Graph {
    /// Appends a node, and returns its index.
    pub fn add(&mut self, node: Node) -> Id {
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Appends an ALU operation of eBPF, such as `BPF_ADD`.
    pub fn binary(&mut self, operation: u8, a: impl Operand, b: impl Operand) -> Id {
        let node = Node::Binary(operation, a.id(self), b.id(self));
        self.add(node)
    }

    /// As [`binary`](Self::binary), with a constant as the second operand. Some operations that change nothing are left
    /// out.
    pub fn with_constant(&mut self, operation: u8, a: impl Operand, constant: u64) -> Id {
        match (operation, constant) {
            (BPF_LSH | BPF_RSH | BPF_ADD, 0) => a.id(self),
            _ => self.binary(operation, a, Node::Constant(constant)),
        }
    }

    /// A guard that is satisfied if the comparison holds.
    pub fn guard(&mut self, a: impl Operand, cc: Cc, b: impl Operand) -> Guard {
        Guard { cc, operands: [a.id(self), b.id(self)], holds: true }
    }

    /// An upper bound of a value's width in bits.
    pub fn width(&self, id: Id) -> u32 {
        match &self.nodes[id] {
            Node::Constant(value) => 64 - value.leading_zeros(),
            Node::Bits(bits) => bits.len() as u32,
            Node::Compare(_) => 1,
            Node::Checksum(_) => 16,
            Node::Binary(BPF_AND, _, mask) => self.width(*mask),
            Node::Binary(BPF_XOR, a, b) if matches!(self.nodes[*b], Node::Constant(_)) => {
                self.width(*a).max(self.width(*b))
            }
            _ => 64,
        }
    }

    /// The low `width` bits (1..=64) of a value.
    pub fn truncate(&mut self, id: Id, width: u32) -> Id {
        if self.width(id) <= width { id } else { self.with_constant(BPF_AND, id, u64::MAX >> (64 - width)) }
    }

    /// For each node, whether it has a property, or depends on a node that has.
    pub fn dependents_of(&self, has_property: impl Fn(&Node) -> bool) -> Vec<bool> {
        let mut is_dependent = Vec::with_capacity(self.nodes.len());
        for node in &self.nodes {
            let mut depends = has_property(node);
            // The mapping serves only to visit the operands.
            node.map_operands(|operand| {
                depends |= is_dependent[operand];
                operand
            });
            is_dependent.push(depends);
        }
        is_dependent
    }
}
