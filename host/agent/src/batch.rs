//! The IP packets of one read, in a buffer that the relay uses again. Pure.
//!
//! The *relay*, the agent's loop, fills a batch from one source, and then forwards its packets one by one. One source
//! is the *public ports*, at which a gateway's machine takes the clients of servers. Their sockets give only payloads,
//! so this module also builds the headers around those.
//!
//! A *large segment* is a TCP segment with the data of several that fit the tunnels. It passes the gateway's switch as
//! one frame, which is cheaper, and the relay cuts it afterwards.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use dmux_wire::internal::TcpSegment;
use dmux_wire::ipv4::{TCP, UDP};
use dmux_wire::udp::UDP_LEN;
use dmux_wire::{Ipv4, Ipv6, Udp};

use super::drops::DropReason;
use super::packet::{self, PARTS_PER_LARGE_SEGMENT};

/// Packets that are read from one source before the others get their turn.
pub(super) const BATCH: usize = 64;

/// The fields of a new IP header, of either family.
#[derive(Debug, Clone, Copy)]
pub(super) struct IpHeader {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// DSCP and ECN.
    pub tos: u8,
}

impl IpHeader {
    /// Appends the header for a payload of this protocol and length.
    pub fn emit(self, protocol: u8, length: usize, out: &mut Vec<u8>) -> Result<(), DropReason> {
        self.emit_numbered(0, protocol, length, out)
    }

    fn emit_numbered(
        self,
        identification: u16,
        protocol: u8,
        length: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), DropReason> {
        match (self.source, self.destination) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                Ok(Ipv4 { tos: self.tos, identification, ..Ipv4::new(from, to, protocol) }.emit(length, out)?)
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                Ok(Ipv6 { traffic_class: self.tos, ..Ipv6::new(from, to, protocol) }.emit(length, out)?)
            }
            _ => Err(DropReason::NoRoute),
        }
    }
}

/// Appends an IP packet with a UDP datagram.
pub(super) fn emit_datagram(
    from: SocketAddr,
    to: SocketAddr,
    payload: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), DropReason> {
    IpHeader { source: from.ip(), destination: to.ip(), tos: 0 }.emit(UDP, UDP_LEN + payload.len(), out)?;

    let ports = Udp { src_port: from.port(), dst_port: to.port() };
    match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => Ok(ports.emit_v4(from, to, payload, out)?),
        (IpAddr::V6(from), IpAddr::V6(to)) => Ok(ports.emit_v6(from, to, payload, out)?),
        _ => Err(DropReason::NoRoute),
    }
}

/// Packets from one source.
#[derive(Debug, Default)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    /// The place of each packet in `bytes`.
    packets: Vec<Range<usize>>,
    /// The IPv4 identification of the next TCP segment. Only segments with consecutive numbers can be coalesced again.
    identification: u16,
    /// Whether [`push_segment`](Self::push_segment) makes large segments.
    pub keeps_large_segments: bool,
    /// A reason for each received packet that could not be added. The sources fill this, and the relay empties it.
    pub dropped: Vec<DropReason>,
}

impl Batch {
    /// Whether the source has had its turn. Further packets can still be added.
    pub fn is_full(&self) -> bool {
        self.packets.len() >= BATCH
    }

    /// Adds a copy of a packet.
    pub fn push(&mut self, packet: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(packet);
        self.packets.push(start..self.bytes.len());
    }

    /// Adds the packet that a function appends to a buffer.
    pub fn push_with(&mut self, emit: impl FnOnce(&mut Vec<u8>) -> Result<(), DropReason>) -> Result<(), DropReason> {
        let start = self.bytes.len();
        emit(&mut self.bytes)?;
        self.packets.push(start..self.bytes.len());
        Ok(())
    }

    /// Adds a packet with a UDP datagram.
    pub fn push_datagram(&mut self, from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Result<(), DropReason> {
        self.push_with(|out| emit_datagram(from, to, payload, out))
    }

    /// Adds a TCP segment, which the kernel may have coalesced, as large segments or as packets that fit the tunnels.
    pub fn push_segment(&mut self, ip: IpHeader, whole: TcpSegment<'_>) -> Result<(), DropReason> {
        let max_payload = packet::max_payload(whole.options);
        let longest = if self.keeps_large_segments { PARTS_PER_LARGE_SEGMENT * max_payload } else { max_payload };
        for large in packet::split_segment(whole, longest) {
            // Each part into which the relay cuts this segment later needs an identification of its own.
            let identification = self.identification;
            let parts_after_cut = large.payload.len().div_ceil(max_payload).max(1);
            self.identification = identification.wrapping_add(parts_after_cut as u16);
            self.push_with(|out| {
                ip.emit_numbered(identification, TCP, large.wire_len(), out)?;
                Ok(large.emit(ip.source, ip.destination, out)?)
            })?;
        }
        Ok(())
    }

    /// Calls `each` with all packets, and removes them.
    pub fn drain(&mut self, mut each: impl FnMut(&mut [u8])) {
        for range in self.packets.drain(..) {
            each(&mut self.bytes[range]);
        }
        self.bytes.clear();
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::internal::Tcp;

    use super::*;

    #[test]
    fn a_coalesced_segment_is_split_and_only_its_last_part_ends_the_stream() {
        let ip = IpHeader { source: [192, 0, 2, 1].into(), destination: [192, 0, 2, 3].into(), tos: 0 };
        let header = Tcp { sequence: u32::MAX, flags: Tcp::ACK | Tcp::PSH | Tcp::FIN, ..Tcp::default() };
        let mut batch = Batch::default();
        batch.push_segment(ip, TcpSegment { header, options: &[], payload: &[7; 3000] }).unwrap();

        let mut lengths = Vec::new();
        let mut headers = Vec::new();
        batch.drain(|packet| {
            let bytes = Ipv4::parse(packet).unwrap().payload;
            assert!(Tcp::has_valid_checksum(bytes, ip.source, ip.destination));
            let part = Tcp::parse(bytes).unwrap();
            lengths.push(part.payload.len());
            headers.push(part.header);
        });

        let first = Tcp { flags: Tcp::ACK, ..header };
        assert_eq!(lengths, [1340, 1340, 320]);
        assert_eq!(headers, [first, Tcp { sequence: 1339, ..first }, Tcp { sequence: 2679, ..header }]);
    }
}
