//! A packet in the queue, and the flow that it belongs to.
//!
//! The callers of `FairQueue` give each packet a [`Lane`]. The queue serves the flows of the lanes in turn.

use std::hash::{DefaultHasher, Hash, Hasher};

use dmux_host_base::ecn::Ecn;
use dmux_wire::ipv4::{TCP, UDP};
use dmux_wire::{Ipv6, ProtocolId};

const IPV6: ProtocolId = ProtocolId(41);
/// Bytes before a packet on the LAN: Ethernet, the VLAN tag and the substrate header.
const LAN_HEADERS: usize = 14 + 4 + 4;
/// Length to which Ethernet pads a tagged frame, without its checksum.
const MIN_FRAME: usize = 64;
/// Length of the two ports with which the headers of TCP and UDP begin.
const PORTS_LEN: usize = 4;

/// Length of the frame that carries a packet on the LAN. A metalink's rate counts these bytes.
pub fn frame_len(packet_len: usize) -> usize {
    (LAN_HEADERS + packet_len).max(MIN_FRAME)
}

/// A hash that is the same for all packets of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowId(u64);

impl FlowId {
    /// The flow of packets that cannot be told apart.
    pub const SHARED: Self = Self(0);
    /// The flow of own messages that do not fit into their lane.
    pub(super) const OWN_EXCESS: Self = Self(1);

    /// The flow of all packets with these fields.
    pub fn of(fields: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        fields.hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// The place of a packet in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// A message of dmux itself, such as a keepalive, a probe or a handshake. It is sent before all data, and as it is.
    Own,
    /// An IPv6 packet that begins at this offset.
    Ipv6 { flow: FlowId, start: usize },
    /// Data whose format dmux does not know.
    Opaque { flow: FlowId },
}

impl Lane {
    /// The lane of the data that begins at `start`. The packets of other protocols than IPv6 stay in their order.
    pub fn of_data(protocol: ProtocolId, bytes: &[u8], start: usize) -> Self {
        let packet = bytes.get(start..).unwrap_or_default();
        if protocol == IPV6
            && let Ok((header, payload)) = Ipv6::parse(packet)
        {
            return Self::Ipv6 { flow: flow_of_ipv6(&header, payload), start };
        }
        Self::Opaque { flow: FlowId::SHARED }
    }
}

fn flow_of_ipv6(header: &Ipv6, payload: &[u8]) -> FlowId {
    let hosts = (header.src, header.dst, header.next_header);
    match header.next_header {
        // Not the flow label, which Linux changes after a timeout.
        TCP | UDP => FlowId::of((hosts, payload.first_chunk::<PORTS_LEN>())),
        _ => FlowId::of((hosts, header.flow_label)),
    }
}

/// A packet for a metalink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    pub bytes: Vec<u8>,
    /// Bytes that the packet takes of the rate: [`frame_len`] of the form in which it will be sent.
    pub frame_len: usize,
    pub lane: Lane,
}

impl Packet {
    /// Marks the packet with "congestion experienced". `false` if its transport does not understand that.
    pub(super) fn mark_congestion(&mut self) -> bool {
        let Lane::Ipv6 { start, .. } = self.lane else { return false };
        let Some(packet) = self.bytes.get_mut(start..) else { return false };
        if matches!(Ecn::of(packet), None | Some(Ecn::NotEct)) {
            return false;
        }
        Ecn::Ce.set(packet);
        true
    }
}
