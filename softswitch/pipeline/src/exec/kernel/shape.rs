//! The [kernel path](super) forwards the packets of busy flows in eBPF, so that they need not be copied to the switch's
//! threads, the *workers*. It works from a [*recording*](super::recording) of one packet's path through the P4 program:
//! expressions for the sent headers, and *guards*, the comparisons that another packet must satisfy to take that path.
//! This file divides a recording into a *shape* that many flows share, and the values of its own flow, which go into
//! that flow's map value, its *record*.
//!
//! A recording has the flow's own values, such as its addresses and the arguments of its table entries, in `Fixed`
//! nodes. The shape has a word of the flow's record in place of each. So all flows on one path through the P4 program
//! have equal shapes, and the kernel needs only one [eBPF program](super::code::shape) for them.
//!
//! ```text
//!   recording:  destination == Fixed(10.0.0.7)   ─▶   shape:  destination == Record(3)      values:  [10.0.0.7]
//! ```

use std::ops::Range;

use dmux_kernel::bpf::uapi::*;

use super::frame::*;
use super::graph::{Graph, Guard, Id, LENGTH, Node};
use super::maps::{MAX_NODES, record, scratch};
use super::offloads::{change_of_sum, sum};
use super::recording::{Recording, VaryingBits};
use crate::ops::Cc;

/// The bytes that are the same in all packets of a record, in parts of at most eight. Those in which flows differ most
/// come first.
const FIXED_BYTES: [Range<usize>; 5] = [PORTS, ADDRESSES, FRAGMENT.start..PROTOCOL.end, 8..TOTAL_LENGTH.start, 0..8];

/// What the kernel does with the packets on one path. Each [`Id`] is a node of `graph`.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Shape {
    pub graph: Graph,
    /// The conditions under which a packet takes the path.
    pub guards: Vec<Guard>,
    /// Guards on lengths and TCP flags. For a packet that the kernel will cut into segments they are checked twice,
    /// because the last segment differs from the others in these.
    pub segment_guards: Vec<Guard>,
    /// The sent headers, eight bytes at a time.
    pub words: Vec<Id>,
    /// Bytes of the received headers.
    pub received: usize,
    /// Bytes of the sent headers, which replace them.
    pub sent: usize,
    pub transport: Transport,
    /// The egress port.
    pub egress: Id,
    /// The sum of the pseudo header without the length.
    pub pseudo_header: Id,
    /// The amounts by which the path changes the sum of the addresses and that of the ports, for [`scratch::CHANGES`].
    /// `None` if the path cannot take packets whose checksum the kernel is still to finish.
    pub checksum_changes: Option<[Id; 2]>,
}

/// A shape with the values of one flow.
pub(super) struct FlowShape {
    pub shape: Shape,
    /// The words of the record from [`record::VALUES`] on.
    pub values: Vec<u64>,
}

/// Copies the nodes of a recording that are used, and moves the flow's values out of them.
struct ShapeBuilder<'a> {
    from: &'a Graph,
    to: Graph,
    /// For each node of `from`, its copy in `to`.
    copies: Vec<Option<Id>>,
    values: Vec<u64>,
}

impl<'a> ShapeBuilder<'a> {
    fn new(from: &'a Graph) -> Self {
        Self { from, to: Graph::default(), copies: vec![None; from.nodes.len()], values: Vec::new() }
    }

    /// Gives a value the next word of the record, and returns the node that reads it.
    fn add_value(&mut self, value: u64) -> Id {
        let word = record::VALUES + self.values.len();
        self.values.push(value);
        self.to.add(Node::Record(word))
    }

    /// Copies a node with its operands, unless that has been done.
    fn copy_node(&mut self, id: Id) -> Id {
        if let Some(copy) = self.copies[id] {
            return copy;
        }

        let copy = match &self.from.nodes[id] {
            Node::Fixed(value) => self.add_value(*value),
            node => {
                let node = node.map_operands(|operand| self.copy_node(operand));
                self.to.add(node)
            }
        };
        self.copies[id] = Some(copy);
        copy
    }

    fn copy_guards(&mut self, guards: &[Guard]) -> Vec<Guard> {
        guards.iter().map(|guard| Guard { operands: guard.operands.map(|id| self.copy_node(id)), ..*guard }).collect()
    }

    /// Adds the change of the checksum's sum by some bytes, in the byte order in which the kernel takes it.
    fn add_checksum_change(&mut self, headers: Headers<'_>, bytes: Range<usize>) -> Id {
        let change = change_of_sum(headers, bytes) as u16;
        self.add_value(change.to_be().into())
    }
}

impl Recording {
    /// The shape and the values; `None` if they are too large, or the kernel cannot send such a frame. The ports and
    /// the headers are those of the recorded packet.
    pub fn split_off_flow_values(&mut self, ingress: u16, egress: u16, headers: Headers<'_>) -> Option<FlowShape> {
        let Headers { received, sent } = headers;
        if Transport::of(sent).is_none() || sent.len() > MAX_HEADERS {
            return None;
        }
        let suits_offloads = self.suits_offloads(headers);

        // A packet must have all of the headers, and belong to the flow. The latter is checked first.
        self.guards.push(self.graph.guard(Node::Constant(received.len() as u64), Cc::LeU, LENGTH));
        let segment_guards = self.take_segment_guards();
        let path_guards = std::mem::take(&mut self.guards);
        self.require_same_flow(ingress, received);
        self.guards.extend(path_guards);

        let words: Vec<_> =
            sent.chunks(8).enumerate().map(|(index, bytes)| self.sent_word(64 * index, bytes)).collect();

        let mut builder = ShapeBuilder::new(&self.graph);
        let guards = builder.copy_guards(&self.guards);
        let segment_guards = builder.copy_guards(&segment_guards);
        let words = words.into_iter().map(|word| builder.copy_node(word)).collect();
        let egress = builder.add_value(egress.into());
        let pseudo_header = builder.add_value(sum(&received[ADDRESSES]) + big_endian(&received[PROTOCOL]));
        let checksum_changes = if suits_offloads {
            Some([builder.add_checksum_change(headers, ADDRESSES), builder.add_checksum_change(headers, PORTS)])
        } else {
            None
        };

        let ShapeBuilder { to: graph, values, .. } = builder;
        if graph.nodes.len() > MAX_NODES || record::VALUES + values.len() > record::WORDS {
            return None;
        }
        let shape = Shape {
            graph,
            guards,
            segment_guards,
            words,
            received: received.len(),
            sent: sent.len(),
            transport: self.transport,
            egress,
            pseudo_header,
            checksum_changes,
        };
        Some(FlowShape { shape, values })
    }

    /// Removes the guards that must be checked for each kind of segment, and returns them.
    fn take_segment_guards(&mut self) -> Vec<Guard> {
        let differs =
            self.graph.dependents_of(|node| *node == LENGTH || node.overlaps(&TOTAL_LENGTH) || node.overlaps(&FLAGS));

        let mut segment_guards = Vec::new();
        for guard in std::mem::take(&mut self.guards) {
            let depends_on_segment = guard.operands.iter().any(|id| differs[*id]);
            if depends_on_segment && !self.verifies_header(&guard) {
                segment_guards.push(guard);
            } else {
                self.guards.push(guard);
            }
        }
        segment_guards
    }

    /// Adds the guards that tell this flow from others with the same record.
    fn require_same_flow(&mut self, ingress: u16, received: &[u8]) {
        for bytes in FIXED_BYTES {
            self.require(Node::bytes(bytes.clone()), big_endian(&received[bytes]));
        }
        self.require(Node::Scratch(scratch::INGRESS), ingress.into());
    }

    /// The expression for the 64 sent bits from `start` on, which were these bytes in the recorded packet.
    fn sent_word(&mut self, start: usize, bytes: &[u8]) -> Id {
        let end = start + 64;
        let mut parts = Vec::new();
        // Masks of the word's bits that vary, and of those among them that are sent where they were received.
        let mut varying = 0;
        let mut unmoved = 0;

        for VaryingBits { bits, value } in &self.sent_varying {
            if bits.end <= start || end <= bits.start {
                continue;
            }
            let mask = (u64::MAX >> bits.start.saturating_sub(start)) & (u64::MAX << end.saturating_sub(bits.end));
            varying |= mask;
            if self.graph.nodes[*value] == Node::Bits(bits.clone()) {
                unmoved |= mask;
            } else {
                let shift = if bits.end > end { BPF_RSH } else { BPF_LSH };
                parts.push(self.graph.with_constant(shift, *value, bits.end.abs_diff(end) as u64));
            }
        }
        if unmoved != 0 {
            parts.push(self.graph.with_constant(BPF_AND, Node::Bits(start..end), unmoved));
        }

        // The other bits are as in the recorded packet.
        let recorded = big_endian(bytes) << (64 - 8 * bytes.len());
        let mut word = self.graph.add(Node::Fixed(recorded & !varying));
        for part in parts {
            word = self.graph.binary(BPF_OR, word, part);
        }
        word
    }
}
