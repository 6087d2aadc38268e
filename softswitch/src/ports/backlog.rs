//! Sparse flows first, as in fq_codel (RFC 8290 §3): while costly packets wait in a receive ring, a cheap one overtakes
//! them unless an earlier packet of its own flow waits.
//!
//! Linux sizes a connection's packets by its smallest round trip (`tcp_tso_rtt_log`). After a handshake that has waited
//! behind other connections they are a tenth as large, and cost as much each. A SYN counts as costly: the server's round
//! trip begins only with it, so handshakes that have begun end before more begin.

use std::collections::VecDeque;

use dmux_wire::ethernet::{IPV4, IPV6};
use dmux_wire::ipv4::TCP;
use dmux_wire::splitmix::mix;

use super::packet::ETHERNET_LEN;

/// Hash buckets of flows. A collision only keeps a packet in its place.
const BUCKETS: usize = 1024;
const UDP: u8 = libc::IPPROTO_UDP as u8;
const TCP_FLAGS_AT: usize = 13;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// The flag "more fragments", and the fragment offset.
const FRAGMENT: u16 = 0x3fff;

/// The packets at the head of a ring that have been examined.
pub(super) struct Backlog {
    /// Number of packets that have left the head.
    head: u64,
    /// For each examined packet, whether it has overtaken.
    examined: VecDeque<bool>,
    /// For each bucket, the value of `head` from which none of its examined packets waits.
    clear_from: Box<[u64]>,
    /// The same for packets of an unknown flow, such as fragments. No packet overtakes them.
    barrier: u64,
}

impl Backlog {
    pub(super) fn new() -> Self {
        Self { head: 0, examined: VecDeque::new(), clear_from: vec![0; BUCKETS].into(), barrier: 0 }
    }

    /// The distance of the next packet to examine from the head.
    pub(super) fn examined(&self) -> usize {
        self.examined.len()
    }

    /// Examines the next packet, of which `frame` is the start. Returns whether it is to be delivered now.
    pub(super) fn overtakes(&mut self, frame: &[u8], is_long: bool) -> bool {
        let is_cheap = !is_long && !is_syn(frame);
        let is_open = self.barrier <= self.head;
        let (clear_from, may_overtake) = match bucket(frame) {
            Some(bucket) => (&mut self.clear_from[bucket], is_cheap && is_open),
            None => (&mut self.barrier, false),
        };
        let overtakes = may_overtake && *clear_from <= self.head;
        self.examined.push_back(overtakes);
        if !overtakes {
            *clear_from = self.head + self.examined.len() as u64;
        }
        overtakes
    }

    /// Whether the packet at this distance from the head has been delivered.
    #[inline]
    pub(super) fn has_overtaken(&self, distance: usize) -> bool {
        self.examined.get(distance) == Some(&true)
    }

    /// Removes the packet at the head, examined or not.
    #[inline]
    pub(super) fn advance(&mut self) {
        self.head += 1;
        self.examined.pop_front();
    }
}

pub(super) fn is_udp(frame: &[u8]) -> bool {
    split_ip(frame).is_some_and(|(_, protocol, _)| protocol == UDP)
}

/// The addresses, protocol and payload of an IP packet that is no fragment and has no options.
#[inline]
fn split_ip(frame: &[u8]) -> Option<(&[u8], u8, &[u8])> {
    let ([.., high, low], packet) = frame.split_first_chunk::<ETHERNET_LEN>()?;
    match u16::from_be_bytes([*high, *low]) {
        IPV4 => {
            let (ip, payload) = packet.split_first_chunk::<20>()?;
            let is_plain = ip[0] == 0x45 && u16::from_be_bytes([ip[6], ip[7]]) & FRAGMENT == 0;
            is_plain.then_some((&ip[12..], ip[9], payload))
        }
        IPV6 => packet.split_first_chunk::<40>().map(|(ip, payload)| (&ip[8..], ip[6], payload)),
        _ => None,
    }
}

/// Whether a frame opens a TCP connection.
#[inline]
pub(super) fn is_syn(frame: &[u8]) -> bool {
    let Some((_, TCP, segment)) = split_ip(frame) else { return false };
    segment.get(TCP_FLAGS_AT).is_some_and(|flags| flags & (SYN | ACK) == SYN)
}

fn bucket(frame: &[u8]) -> Option<usize> {
    let (addresses, TCP | UDP, payload) = split_ip(frame)? else { return None };
    let ports = u32::from_ne_bytes(*payload.first_chunk()?);
    let hash =
        addresses.as_chunks().0.iter().fold(mix(ports.into()), |hash, word| mix(hash ^ u64::from_ne_bytes(*word)));
    Some(hash as usize % BUCKETS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(port: u8, flags: u8) -> Vec<u8> {
        let ip = [0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
        [&[2; 12][..], &IPV4.to_be_bytes(), &ip, &[0, port, 0, 80], &[0; 9], &[flags], &[0; 6]].concat()
    }

    #[test]
    fn a_handshake_overtakes_bulk_and_new_connections() {
        let mut backlog = Backlog::new();
        assert!(!backlog.overtakes(&segment(1, ACK), true));
        assert!(!backlog.overtakes(&segment(2, SYN), false));
        assert!(backlog.overtakes(&segment(3, SYN | ACK), false));
        assert!(backlog.overtakes(&segment(4, ACK), false));
        assert!(!backlog.overtakes(&segment(1, ACK), false), "its flow waits");
    }

    #[test]
    fn nothing_overtakes_a_packet_of_an_unknown_flow() {
        let mut fragment = segment(1, ACK);
        fragment[ETHERNET_LEN + 7] = 1;
        let truncated = (0..38).map(|length| segment(1, ACK)[..length].to_vec());
        for unknown in truncated.chain([fragment]) {
            let mut backlog = Backlog::new();
            assert!(!backlog.overtakes(&unknown, false));
            assert!(!backlog.overtakes(&segment(2, ACK), false));
            backlog.advance();
            assert!(backlog.overtakes(&segment(3, ACK), false));
        }
    }

    #[test]
    fn each_packet_is_delivered_once_and_in_the_order_of_its_flow() {
        const PACKETS: usize = 5000;
        let flow = |n: usize| mix(n as u64) as u8 % 16;
        let mut backlog = Backlog::new();
        let mut delivered = Vec::new();
        for head in 0..PACKETS {
            let arrived = PACKETS.min(head + mix(!head as u64) as usize % 20);
            for n in head + backlog.examined()..arrived {
                delivered.extend(backlog.overtakes(&segment(flow(n), ACK), n % 3 == 0).then_some(n));
            }
            delivered.extend((!backlog.has_overtaken(0)).then_some(head));
            backlog.advance();
        }
        assert!(!delivered.is_sorted());
        let mut sent: Vec<_> = (0..PACKETS).collect();
        sent.sort_by_key(|n| flow(*n));
        delivered.sort_by_key(|n| flow(*n));
        assert_eq!(delivered, sent);
    }
}
