//! The proof that a path suits packets with offloads, whose checksum is incomplete and whose segments do not exist yet.
//!
//! Such a path changes only fixed bytes, keeps both checksums right, and decides nothing by a field that the kernel has
//! yet to write. Checksums are linear (RFC 1624), so one that is right in the recorded packet, and has the right weight
//! for each varying bit, is right in all.

use std::ops::Range;

use dmux_kernel::bpf::uapi::BPF_XOR;

use super::frame::*;
use super::graph::{Graph, Guard, Id, Node};
use super::recording::{Piece, Recording};
use crate::hashes::{fold, sum16};
use crate::ops::Cc;

const MODULUS: u64 = 0xffff;
const MINUS_ONE: u64 = MODULUS - 1;

pub(super) fn sum(bytes: &[u8]) -> u64 {
    u64::from(fold(sum16(bytes))) % MODULUS
}

/// The change of the sum over some bytes.
pub(super) fn change([received, sent]: [&[u8]; 2], bytes: Range<usize>) -> u64 {
    (sum(&sent[bytes.clone()]) + MODULUS - sum(&received[bytes])) % MODULUS
}

/// Whether a value is a constant plus `factor` times the sum over these bytes, in one's complement arithmetic.
fn is_sum(graph: &Graph, value: Id, factor: u64, bytes: Range<usize>) -> bool {
    let mut factors = vec![0; value + 1];
    factors[value] = 1;
    let mut weights = [0; 8 * MAX_HEADERS];
    let mut add = |bits: Range<usize>, factor: u64| {
        for (power, bit) in bits.rev().enumerate().filter(|(_, bit)| varies(bit / 8)) {
            weights[bit] = ((u64::from(weights[bit]) + (factor << (power % 16))) % MODULUS) as u16;
        }
    };
    add(8 * bytes.start..8 * bytes.end, factor * MINUS_ONE);

    for id in (0..=value).rev() {
        let factor = factors[id] % MODULUS;
        match &graph.0[id] {
            _ if factor == 0 => {}
            Node::Constant(_) | Node::Fixed(_) => {}
            Node::Bits(bits) => add(bits.clone(), factor),
            Node::Checksum(terms) => {
                terms.iter().for_each(|(term, shift)| factors[*term] += (MODULUS - factor) << shift)
            }
            Node::Binary(BPF_XOR, a, b) if graph.0[*b] == Node::Constant(0xffff) && graph.width(*a) <= 16 => {
                factors[*a] += MODULUS - factor
            }
            _ => return false,
        }
    }
    weights == [0; 8 * MAX_HEADERS]
}

impl Recording {
    fn is_ip_checksum(&self, value: Id) -> bool {
        is_sum(&self.graph, value, MINUS_ONE, TOTAL_LENGTH.start..IDENTIFICATION.end)
    }

    /// Whether a guard verifies the IPv4 header. Then it holds for all segments if it does for their packet.
    pub fn verifies_header(&self, guard: &Guard) -> bool {
        let [sum, field] = guard.operands;
        (guard.cc, guard.holds) == (Cc::Eq, true)
            && self.graph.0[field] == Node::bytes(IP_CHECKSUM)
            && self.is_ip_checksum(sum)
    }

    /// Whether a guard excludes the UDP checksum 0, which offloads never write.
    fn excludes_zero(&self, guard: &Guard) -> bool {
        let [value, zero] = guard.operands;
        let field = Node::bytes(Transport::Udp.checksum());
        let is_sent = |piece: &Piece| piece.value == value && Node::Bits(piece.bits.clone()) == field;
        matches!((guard.cc, guard.holds), (Cc::Ne, true) | (Cc::Eq, false))
            && self.graph.0[zero] == Node::Constant(0)
            && (self.graph.0[value] == field || self.pieces.iter().any(is_sent))
    }

    fn keeps_meaning(&self, piece: &Piece) -> bool {
        let place = Node::Bits(piece.bits.clone());
        let is_updated =
            |field: Range<usize>| place == Node::bytes(field.clone()) && is_sum(&self.graph, piece.value, 1, field);
        self.graph.0[piece.value] == place
            || (place == Node::bytes(IP_CHECKSUM) && self.is_ip_checksum(piece.value))
            || is_updated(IP_CHECKSUM)
            || is_updated(self.transport.checksum())
    }

    /// `headers` are those of the recorded packet, as received and as sent.
    pub fn suits_offloads(&self, headers @ [received, sent]: [&[u8]; 2]) -> bool {
        let is_right = sent.len() == received.len()
            && Transport::of(sent) == Some(self.transport)
            && headers.iter().all(|headers| sum(&headers[IP]) == 0)
            && change(headers, ADDRESSES.start..sent.len()) == 0;
        let open_bits = self.pieces.iter().flat_map(|piece| piece.bits.clone()).filter(|bit| varies(bit / 8)).count();
        let keeps_all = open_bits == 8 * (0..received.len()).filter(|byte| varies(*byte)).count();

        let checksum = self.transport.checksum();
        let is_tcp = self.transport == Transport::Tcp;
        let of_segments = [IDENTIFICATION, IP_CHECKSUM, SEQUENCE, Transport::Tcp.end()..MAX_HEADERS];
        let unwritten = self.graph.depends(|node| {
            node.overlaps(&checksum) || (is_tcp && of_segments.iter().any(|field| node.overlaps(field)))
        });
        let is_decidable = |guard: &Guard| {
            !guard.operands.iter().any(|id| unwritten[*id])
                || if is_tcp { self.verifies_header(guard) } else { self.excludes_zero(guard) }
        };
        is_right
            && keeps_all
            && self.pieces.iter().all(|piece| self.keeps_meaning(piece))
            && self.guards.iter().all(is_decidable)
    }
}
