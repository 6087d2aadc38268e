//! The [kernel path](super) forwards the packets of busy flows in eBPF, so that they need not be copied to the switch's
//! threads, the *workers*. It repeats what the P4 program did with one packet of the flow, its *path*, from a
//! [recording](super::recording): expressions for the bits that vary within the flow, and *guards*, the comparisons by
//! which the program decided.
//!
//! This file proves that a path also suits packets with *offloads*. The TCP or UDP checksum of such a packet is
//! incomplete, and its segments do not exist yet: the kernel or a NIC finishes both later. Without the proof, such
//! packets stay with the workers.
//!
//! A path suits offloads if it
//! - changes only bytes that are the same in all packets of the flow, such as addresses and ports;
//! - keeps both checksums right;
//! - and decides nothing by a field that the kernel has yet to write.
//!
//! Checksums are linear (RFC 1624): in one's complement arithmetic, which is modulo 0xffff, each bit adds a fixed
//! weight. So a checksum that is right in the recorded packet, and has the right weight for each varying bit, is right
//! in all packets.

use std::ops::Range;

use dmux_kernel::bpf::uapi::BPF_XOR;

use super::frame::*;
use super::graph::{Graph, Guard, Id, Node};
use super::recording::{Recording, VaryingBits};
use crate::hashes::{fold_to_16_bits, sum16};
use crate::ops::Cc;

const MODULUS: u64 = 0xffff;
const MINUS_ONE: u64 = MODULUS - 1;

/// The one's complement sum of 16-bit words. It is 0 over bytes that contain their own correct checksum.
pub(super) fn sum(bytes: &[u8]) -> u64 {
    u64::from(fold_to_16_bits(sum16(bytes))) % MODULUS
}

/// The amount by which the path has changed the sum over some bytes.
pub(super) fn change_of_sum(headers: Headers<'_>, bytes: Range<usize>) -> u64 {
    (sum(&headers.sent[bytes.clone()]) + MODULUS - sum(&headers.received[bytes])) % MODULUS
}

/// The weight of each bit of the received headers in a linear expression. Bits that do not vary keep the weight 0,
/// because they only add a constant.
struct Weights([u16; 8 * MAX_HEADERS]);

impl Weights {
    /// Adds `factor` times the number in these bits.
    fn add(&mut self, bits: Range<usize>, factor: u64) {
        for (power, bit) in bits.rev().enumerate() {
            if byte_varies(bit / 8) {
                // 2^16 is 1 in this arithmetic.
                let weight = u64::from(self.0[bit]) + (factor << (power % 16));
                self.0[bit] = (weight % MODULUS) as u16;
            }
        }
    }
}

/// Whether a value is a constant plus `factor` times the sum over these bytes.
fn is_sum(graph: &Graph, value: Id, factor: u64, bytes: Range<usize>) -> bool {
    // The expected sum is subtracted, so all weights must come to 0.
    let mut weights = Weights([0; 8 * MAX_HEADERS]);
    weights.add(8 * bytes.start..8 * bytes.end, factor * MINUS_ONE);

    // Each node passes its factor in the value on to its operands, which come before it in the graph.
    let mut factors = vec![0; value + 1];
    factors[value] = 1;
    for id in (0..=value).rev() {
        let factor = factors[id] % MODULUS;
        if factor == 0 {
            continue;
        }

        // The complement of a word is its negative.
        let negated = MODULUS - factor;
        match &graph.nodes[id] {
            Node::Constant(_) | Node::Fixed(_) => {}
            Node::Bits(bits) => weights.add(bits.clone(), factor),
            Node::Checksum(terms) => {
                for (term, shift) in terms {
                    factors[*term] += negated << shift;
                }
            }
            Node::Binary(BPF_XOR, word, mask) if is_complement(graph, *word, *mask) => factors[*word] += negated,
            // Other operations are not known to be linear.
            _ => return false,
        }
    }

    weights.0.iter().all(|weight| *weight == 0)
}

/// Whether the exclusive-or of these operands is the complement of a 16-bit word.
fn is_complement(graph: &Graph, word: Id, mask: Id) -> bool {
    graph.nodes[mask] == Node::Constant(0xffff) && graph.width(word) <= 16
}

impl Recording {
    /// Whether the path suits packets with offloads. `headers` are those of the recorded packet.
    pub fn suits_offloads(&self, headers: Headers<'_>) -> bool {
        self.is_right_in_recorded_packet(headers)
            && self.sends_all_varying_bits(headers)
            && self.sent_varying.iter().all(|varying| self.keeps_meaning(varying))
            && self.decides_by_written_fields()
    }

    /// Whether the packet has kept its layout, and its checksums were updated correctly.
    fn is_right_in_recorded_packet(&self, headers: Headers<'_>) -> bool {
        let Headers { received, sent } = headers;
        if sent.len() != received.len() || Transport::of(sent) != Some(self.transport) {
            return false;
        }

        let has_right_ip_checksums = sum(&received[IP]) == 0 && sum(&sent[IP]) == 0;
        // These bytes are those that the TCP or UDP checksum covers, and the checksum itself.
        has_right_ip_checksums && change_of_sum(headers, ADDRESSES.start..sent.len()) == 0
    }

    /// Whether the path replaces no varying bit with a fixed one.
    fn sends_all_varying_bits(&self, headers: Headers<'_>) -> bool {
        let computed_bits = self.sent_varying.iter().flat_map(|varying| varying.bits.clone());
        let computed = computed_bits.filter(|bit| byte_varies(bit / 8)).count();
        let varying_bytes = (0..headers.received.len()).filter(|byte| byte_varies(*byte)).count();
        computed == 8 * varying_bytes
    }

    /// Whether some sent bits are the received ones at the same position, or a checksum that varies as it should.
    fn keeps_meaning(&self, varying: &VaryingBits) -> bool {
        let position = Node::Bits(varying.bits.clone());
        if self.graph.nodes[varying.value] == position {
            return true;
        }

        // An incremental update adds a constant to the received checksum. That of IPv4 may also be computed anew.
        let transport_checksum = self.transport.checksum();
        if position == Node::bytes(IP_CHECKSUM) {
            self.is_ip_checksum(varying.value) || is_sum(&self.graph, varying.value, 1, IP_CHECKSUM)
        } else if position == Node::bytes(transport_checksum.clone()) {
            is_sum(&self.graph, varying.value, 1, transport_checksum)
        } else {
            false
        }
    }

    /// Whether a value varies as the checksum of the IPv4 header does, in which only length and identification vary.
    fn is_ip_checksum(&self, value: Id) -> bool {
        is_sum(&self.graph, value, MINUS_ONE, TOTAL_LENGTH.start..IDENTIFICATION.end)
    }

    /// Whether each guard can be checked before the kernel has finished the packet.
    fn decides_by_written_fields(&self) -> bool {
        let is_unwritten = self.graph.dependents_of(|node| self.reads_unwritten_field(node));
        for guard in &self.guards {
            if !guard.operands.iter().any(|id| is_unwritten[*id]) {
                continue;
            }
            let will_hold = match self.transport {
                Transport::Tcp => self.verifies_header(guard),
                Transport::Udp => self.excludes_zero(guard),
            };
            if !will_hold {
                return false;
            }
        }
        true
    }

    /// Whether a node reads the checksum, or a field that each TCP segment has of its own.
    fn reads_unwritten_field(&self, node: &Node) -> bool {
        if node.overlaps(&self.transport.checksum()) {
            return true;
        }
        let options_and_payload = Transport::Tcp.end()..MAX_HEADERS;
        let segment_fields = [IDENTIFICATION, IP_CHECKSUM, SEQUENCE, options_and_payload];
        self.transport == Transport::Tcp && segment_fields.iter().any(|field| node.overlaps(field))
    }

    /// Whether a guard verifies the IPv4 header. Then it holds for all segments if it does for their packet.
    pub fn verifies_header(&self, guard: &Guard) -> bool {
        let [computed, field] = guard.operands;
        let requires_equal = guard.cc == Cc::Eq && guard.holds;
        requires_equal && self.graph.nodes[field] == Node::bytes(IP_CHECKSUM) && self.is_ip_checksum(computed)
    }

    /// Whether a guard excludes the UDP checksum 0, as received or as sent. Offloads never write that value.
    fn excludes_zero(&self, guard: &Guard) -> bool {
        let [value, zero] = guard.operands;
        let requires_unequal = matches!((guard.cc, guard.holds), (Cc::Ne, true) | (Cc::Eq, false));
        if !requires_unequal || self.graph.nodes[zero] != Node::Constant(0) {
            return false;
        }

        let field = Node::bytes(Transport::Udp.checksum());
        let is_sent_checksum =
            |varying: &VaryingBits| varying.value == value && Node::Bits(varying.bits.clone()) == field;
        self.graph.nodes[value] == field || self.sent_varying.iter().any(is_sent_checksum)
    }
}
