//! Expressions over the parts of a packet that vary within its flow.

use std::ops::Range;

use dmux_kernel::bpf::uapi::*;

use super::maps::scratch;
use crate::ops::Cc;

/// The index of a node.
pub(super) type Id = usize;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Node {
    Constant(u64),
    /// A value of one flow. In a shape, a word of the record replaces it.
    Fixed(u64),
    /// Words of the [maps](super::maps).
    Record(usize),
    Scratch(usize),
    Port(usize),
    /// A field of `struct __sk_buff`.
    Context(i16),
    /// Bits of the received frame, within eight bytes.
    Bits(Range<usize>),
    /// An operation of eBPF on 64 bits.
    Binary(u8, Id, Id),
    Compare(Guard),
    /// The Internet checksum of terms of up to 32 bits, each shifted left by up to 15.
    Checksum(Vec<(Id, u32)>),
    /// A register, and the index of an existing cell.
    Cell(u16, Id),
}

pub(super) const LENGTH: Node = Node::Scratch(scratch::LENGTH);

/// A comparison, and the result that it must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Guard {
    pub cc: Cc,
    pub operands: [Id; 2],
    pub holds: bool,
}

impl Node {
    pub fn bytes(bytes: Range<usize>) -> Self {
        Self::Bits(8 * bytes.start..8 * bytes.end)
    }

    /// The node with other operands.
    pub fn map(&self, mut f: impl FnMut(Id) -> Id) -> Self {
        match self {
            Self::Binary(operation, a, b) => Self::Binary(*operation, f(*a), f(*b)),
            Self::Compare(guard) => Self::Compare(Guard { operands: guard.operands.map(f), ..*guard }),
            Self::Checksum(terms) => Self::Checksum(terms.iter().map(|(term, shift)| (f(*term), *shift)).collect()),
            Self::Cell(register, index) => Self::Cell(*register, f(*index)),
            leaf => leaf.clone(),
        }
    }

    /// Whether these are bits of any of these bytes.
    pub fn overlaps(&self, bytes: &Range<usize>) -> bool {
        matches!(self, Self::Bits(bits) if bits.start < 8 * bytes.end && 8 * bytes.start < bits.end)
    }
}

/// A node, or the index of one.
pub(super) trait Operand {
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
pub(super) struct Graph(pub Vec<Node>);

impl Graph {
    pub fn add(&mut self, node: Node) -> Id {
        self.0.push(node);
        self.0.len() - 1
    }

    pub fn binary(&mut self, operation: u8, a: impl Operand, b: impl Operand) -> Id {
        let node = Node::Binary(operation, a.id(self), b.id(self));
        self.add(node)
    }

    /// An operation with a constant.
    pub fn with(&mut self, operation: u8, a: impl Operand, constant: u64) -> Id {
        match (operation, constant) {
            (BPF_LSH | BPF_RSH | BPF_ADD, 0) => a.id(self),
            _ => self.binary(operation, a, Node::Constant(constant)),
        }
    }

    pub fn guard(&mut self, a: impl Operand, cc: Cc, b: impl Operand) -> Guard {
        Guard { cc, operands: [a.id(self), b.id(self)], holds: true }
    }

    /// An upper bound of a value's width.
    pub fn width(&self, id: Id) -> u32 {
        match &self.0[id] {
            Node::Constant(value) => 64 - value.leading_zeros(),
            Node::Bits(bits) => bits.len() as u32,
            Node::Compare(_) => 1,
            Node::Checksum(_) => 16,
            Node::Binary(BPF_AND, _, mask) => self.width(*mask),
            Node::Binary(BPF_XOR, a, b) if matches!(self.0[*b], Node::Constant(_)) => {
                self.width(*a).max(self.width(*b))
            }
            _ => 64,
        }
    }

    /// The low 1 to 64 bits.
    pub fn cut(&mut self, id: Id, width: u32) -> Id {
        if self.width(id) <= width { id } else { self.with(BPF_AND, id, u64::MAX >> (64 - width)) }
    }

    /// For each node, whether it depends on one with a property.
    pub fn depends(&self, has_property: impl Fn(&Node) -> bool) -> Vec<bool> {
        let mut all = Vec::with_capacity(self.0.len());
        for node in &self.0 {
            let mut depends = has_property(node);
            node.map(|operand| {
                depends |= all[operand];
                operand
            });
            all.push(depends);
        }
        all
    }
}
