//! A recording, divided into the values of its flow and a shape that many flows share.

use dmux_kernel::bpf::uapi::*;

use super::frame::*;
use super::graph::{Graph, Guard, Id, LENGTH, Node};
use super::maps::{MAX_NODES, record, scratch};
use super::offloads::{change, sum};
use super::recording::{Piece, Recording};
use crate::ops::Cc;

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Shape {
    pub graph: Graph,
    pub guards: Vec<Guard>,
    /// Guards on lengths and flags, in which the last segment of a packet differs from the others.
    pub segment_guards: Vec<Guard>,
    /// The sent headers, eight bytes at a time.
    pub words: Vec<Id>,
    /// Bytes of the headers.
    pub received: usize,
    pub sent: usize,
    pub transport: Transport,
    pub egress: Id,
    /// The sum of the pseudo header without the length.
    pub pseudo_header: Id,
    /// The values of [`scratch::CHANGES`], if the path suits offloads.
    pub changes: Option<[Id; 2]>,
}

/// A copy of the nodes that are used, without the flow's values.
struct Division<'a> {
    from: &'a Graph,
    to: Graph,
    ids: Vec<Option<Id>>,
    values: Vec<u64>,
}

impl Division<'_> {
    fn value(&mut self, value: u64) -> Id {
        self.values.push(value);
        self.to.add(Node::Record(record::VALUES + self.values.len() - 1))
    }

    fn node(&mut self, id: Id) -> Id {
        let copy = self.ids[id].unwrap_or_else(|| match &self.from.0[id] {
            Node::Fixed(value) => self.value(*value),
            node => {
                let node = node.map(|operand| self.node(operand));
                self.to.add(node)
            }
        });
        *self.ids[id].insert(copy)
    }

    fn guards(&mut self, guards: &[Guard]) -> Vec<Guard> {
        guards.iter().map(|guard| Guard { operands: guard.operands.map(|id| self.node(id)), ..*guard }).collect()
    }
}

impl Recording {
    /// The shape and the values; `None` if they are too large. `headers` are as received and as sent.
    pub fn divide(
        &mut self,
        [ingress, egress]: [u16; 2],
        headers @ [received, sent]: [&[u8]; 2],
    ) -> Option<(Shape, Vec<u64>)> {
        Transport::of(sent).filter(|_| sent.len() <= MAX_HEADERS)?;
        let suits_offloads = self.suits_offloads(headers);
        self.guards.push(self.graph.guard(Node::Constant(received.len() as u64), Cc::LeU, LENGTH));
        let differs =
            self.graph.depends(|node| *node == LENGTH || node.overlaps(&TOTAL_LENGTH) || node.overlaps(&FLAGS));
        let (segment_guards, guards): (Vec<_>, Vec<_>) = std::mem::take(&mut self.guards)
            .into_iter()
            .partition(|guard| guard.operands.iter().any(|id| differs[*id]) && !self.verifies_header(guard));

        for bytes in [PORTS, ADDRESSES, FRAGMENT.start..PROTOCOL.end, 8..TOTAL_LENGTH.start, 0..8] {
            self.require(Node::bytes(bytes.clone()), number(&received[bytes]));
        }
        self.require(Node::Scratch(scratch::INGRESS), ingress.into());
        self.guards.extend(guards);
        let words: Vec<_> = sent.chunks(8).enumerate().map(|(n, bytes)| self.word(64 * n, bytes)).collect();

        let mut division = Division {
            from: &self.graph,
            to: Graph::default(),
            ids: vec![None; self.graph.0.len()],
            values: Vec::new(),
        };
        let shape = Shape {
            guards: division.guards(&self.guards),
            segment_guards: division.guards(&segment_guards),
            words: words.into_iter().map(|word| division.node(word)).collect(),
            received: received.len(),
            sent: sent.len(),
            transport: self.transport,
            egress: division.value(egress.into()),
            pseudo_header: division.value(sum(&received[ADDRESSES]) + number(&received[PROTOCOL])),
            changes: suits_offloads.then(|| {
                [ADDRESSES, PORTS].map(|bytes| division.value((change(headers, bytes) as u16).to_be().into()))
            }),
            graph: division.to,
        };
        (shape.graph.0.len() <= MAX_NODES && record::VALUES + division.values.len() <= record::WORDS)
            .then_some((shape, division.values))
    }

    /// The 64 sent bits from `start` on, which were these bytes in the recorded packet.
    fn word(&mut self, start: usize, bytes: &[u8]) -> Id {
        let end = start + 64;
        let mut parts = Vec::new();
        let mut open = 0;
        let mut kept = 0;
        for Piece { bits, value } in self.pieces.iter().filter(|piece| piece.bits.start < end && start < piece.bits.end)
        {
            let mask = (u64::MAX >> bits.start.saturating_sub(start)) & (u64::MAX << end.saturating_sub(bits.end));
            open |= mask;
            if self.graph.0[*value] == Node::Bits(bits.clone()) {
                kept |= mask;
            } else {
                let shift = if bits.end > end { BPF_RSH } else { BPF_LSH };
                parts.push(self.graph.with(shift, *value, bits.end.abs_diff(end) as u64));
            }
        }
        if kept != 0 {
            parts.push(self.graph.with(BPF_AND, Node::Bits(start..end), kept));
        }

        let fixed = self.graph.add(Node::Fixed((number(bytes) << (64 - 8 * bytes.len())) & !open));
        parts.into_iter().fold(fixed, |word, part| self.graph.binary(BPF_OR, word, part))
    }
}
