//! Conversion between the switch's packet messages and the types of the state machines.
//!
//! ```text
//!   switch ──PacketIn──▶ Punt::decode ──▶ Packet ──▶ the actor's subsystems
//!   switch ◀─PacketOut── packet_out ◀── Outgoing ◀── control, probe_request, and the state machines
//! ```
//!
//! The switch *punts* a frame to the controller together with its reason. Datagrams of dmux begin with a *shim* header,
//! whose kind has to fit that reason.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_p4rt::p4::v1;
use dmux_tables::{PacketInHeader, PacketOutHeader, PortId, Submit};
use dmux_wire::frame::{Datagram, UdpFrame, udp_frame};
use dmux_wire::icmpv4::Icmpv4Error;
use dmux_wire::internal::twin;
use dmux_wire::{
    DMUX_PORT, GatewayId, MacAddr, Origin, Probe, ProtocolId, ProviderId, PuntReason, Shim, ShimKind, WireError,
};
use thiserror::Error;

use crate::arp_icmp::{Egress, Outgoing};
use crate::internal::model::Destination;
use crate::internal::path_checks::frames::CheckReply;
use crate::internal::{ClockUnit, icmpv6};
use crate::probing::{ProbeRequest, Stamps};

/// Reason why a packet-in was ignored.
#[derive(Debug, Error)]
pub(crate) enum PuntError {
    #[error("its metadata is not that of the gateway program: {0}")]
    Metadata(#[from] dmux_tables::DecodeError),
    #[error("the frame does not match its punt reason: {0}")]
    Frame(#[from] WireError),
    #[error("a shim of kind {0:?} was punted for another reason")]
    Kind(ShimKind),
    #[error("the gateway program punts nothing for the reason {0}")]
    Reason(PuntReason),
}

/// A decoded packet-in.
#[derive(Debug)]
pub(crate) struct Punt<'a> {
    pub ingress_port: PortId,
    /// Time at which the switch received it, in µs of the switch's clock.
    pub t_in_us: u64,
    pub packet: Packet<'a>,
}

/// The contents of a packet-in.
#[derive(Debug)]
pub(crate) enum Packet<'a> {
    /// A message of the control protocol: a registration, a keepalive, a check or a poll.
    Control { from: SocketAddrV4, to: SocketAddrV4, message: &'a [u8] },
    /// An answer to a check of a member, or an ICMP error about a packet to a router or member.
    CheckReply { frame: &'a [u8], reply: CheckReply<'a> },
    /// An ARP request or reply, or a neighbour advertisement.
    Arp { frame: &'a [u8] },
    /// A frame that an endpoint of an access LAN has sent to the gateway itself.
    Endpoint { reason: PuntReason, frame: &'a [u8] },
    /// Another gateway's reply to a probe, with the four time stamps of the two switches.
    ProbeReply { from: Ipv4Addr, probe: Probe, stamps: Stamps },
    /// A packet that needs an ICMP error.
    Icmp { frame: &'a [u8], error: Icmpv4Error },
    /// A router's answer to a client at this gateway's own address, which is a `Probe` call of the operator API.
    Returned {
        router: SocketAddrV4,
        /// The remaining TTL of the datagram.
        ttl: u8,
        client: SocketAddrV4,
        packet: &'a [u8],
    },
    /// A packet that nothing receives.
    Unreachable { frame: &'a [u8] },
    /// A client's packet for a protocol and provider that no router serves.
    NoRoute { client: SocketAddrV4, protocol: ProtocolId, provider: ProviderId },
}

impl<'a> Punt<'a> {
    /// Decodes a packet-in of a switch with this clock.
    pub fn decode(packet: &'a v1::PacketIn, clock: ClockUnit) -> Result<Self, PuntError> {
        let header = PacketInHeader::decode(&packet.metadata)?;
        let frame = &packet.payload[..];
        Ok(Self {
            packet: Packet::decode(&header, frame, clock)?,
            ingress_port: header.ingress_port,
            t_in_us: clock.micros(header.t_in.micros()),
        })
    }
}

impl<'a> Packet<'a> {
    fn decode(header: &PacketInHeader, frame: &'a [u8], clock: ClockUnit) -> Result<Self, PuntError> {
        // Answers to checks have no reason of their own.
        let may_concern_checks = matches!(header.reason, PuntReason::Control | PuntReason::Unreachable);
        if may_concern_checks && let Some(reply) = CheckReply::parse(frame) {
            return Ok(Self::CheckReply { frame, reply });
        }

        match header.reason {
            PuntReason::Control => Self::control(frame),
            PuntReason::ProbeReply => Self::probe_reply(frame, header.t_in.micros(), clock),
            PuntReason::NoRoute => Self::no_route(frame),
            PuntReason::Return => Self::returned(frame),
            PuntReason::Arp | PuntReason::ArpReply => Ok(Self::Arp { frame }),
            PuntReason::Unreachable => Ok(Self::Unreachable { frame }),
            PuntReason::TtlExpired => Ok(Self::Icmp { frame, error: Icmpv4Error::TimeExceeded }),
            PuntReason::TooBig => {
                Ok(Self::Icmp { frame, error: Icmpv4Error::FragmentationNeeded { mtu: header.path_mtu } })
            }
            reason @ (PuntReason::Discovery | PuntReason::MetalinkControl) => Ok(Self::Endpoint { reason, frame }),
            reason => Err(PuntError::Reason(reason)),
        }
    }

    fn control(frame: &'a [u8]) -> Result<Self, PuntError> {
        let udp = UdpFrame::parse(frame)?;
        let datagram = datagram_of_kind(&udp, ShimKind::Control)?;
        Ok(Self::Control { from: udp.from, to: udp.to, message: datagram.payload })
    }

    /// `t_in` is the switch's time of the reply's arrival, in the unit of its clock.
    fn probe_reply(frame: &'a [u8], t_in: u64, clock: ClockUnit) -> Result<Self, PuntError> {
        let udp = UdpFrame::parse(frame)?;
        let (probe, _) = Probe::parse(datagram_of_kind(&udp, ShimKind::Probe)?.payload)?;
        let stamps =
            Stamps { out: probe.t_out, reflect_in: probe.t_reflect_in, reflect_out: probe.t_reflect_out, back: t_in };
        Ok(Self::ProbeReply { from: *udp.from.ip(), probe, stamps: clock.stamps(stamps) })
    }

    fn no_route(frame: &'a [u8]) -> Result<Self, PuntError> {
        if let Some(packet) = icmpv6::packet(frame) {
            let (header, payload) = dmux_wire::Ipv6::parse(packet)?;
            let (udp, payload) = dmux_wire::Udp::parse_v6(payload, header.src, header.dst)?;
            let (Shim { protocol, provider, .. }, _) = Shim::parse(payload)?;
            // Inside dmux, an IPv4 address stands in for an IPv6 client.
            let client = SocketAddrV4::new(twin::tunnel_client(header.src.into()), udp.src_port);
            return Ok(Self::NoRoute { client, protocol, provider });
        }

        let udp = UdpFrame::parse(frame)?;
        let Shim { protocol, provider, .. } = datagram_of_kind(&udp, ShimKind::Data)?.shim;
        Ok(Self::NoRoute { client: udp.from, protocol, provider })
    }

    fn returned(frame: &'a [u8]) -> Result<Self, PuntError> {
        let udp = UdpFrame::parse(frame)?;
        let datagram = datagram_of_kind(&udp, ShimKind::Return)?;
        let Some(Origin::Client { address, port, .. }) = datagram.origin else {
            return Err(PuntError::Kind(ShimKind::Return));
        };
        let client = SocketAddrV4::new(address, port);
        Ok(Self::Returned { router: udp.from, ttl: udp.ipv4.ttl, client, packet: datagram.payload })
    }
}

/// The datagram in a frame, if its shim has this kind.
fn datagram_of_kind<'a>(udp: &UdpFrame<'a>, kind: ShimKind) -> Result<Datagram<'a>, PuntError> {
    let datagram = Datagram::parse(udp.payload)?;
    if datagram.shim.kind == kind { Ok(datagram) } else { Err(PuntError::Kind(datagram.shim.kind)) }
}

/// A control message, in a frame that the switch routes.
pub(crate) fn control(from: SocketAddrV4, to: SocketAddrV4, message: &[u8]) -> Result<Outgoing, WireError> {
    let shim = Shim::of_no_protocol(ShimKind::Control);
    routed(from, to, &Datagram { shim, origin: None, payload: message }.to_vec())
}

/// A probe request, in a frame that the switch time-stamps and routes.
pub(crate) fn probe_request(origin: GatewayId, from: Ipv4Addr, request: &ProbeRequest) -> Result<Outgoing, WireError> {
    let mut payload = Vec::new();
    Probe::request(origin, request.sequence).emit(&mut payload);
    let shim = Shim::of_no_protocol(ShimKind::Probe);
    let payload = Datagram { shim, origin: None, payload: &payload }.to_vec();
    routed(SocketAddrV4::new(from, DMUX_PORT), SocketAddrV4::new(request.address, DMUX_PORT), &payload)
}

/// A client's packet to a service address, in a frame.
pub(crate) fn from_client(
    client: SocketAddrV4,
    service: Ipv4Addr,
    destination: Destination,
    packet: &[u8],
) -> Result<Vec<u8>, WireError> {
    let shim = Shim::new(ShimKind::Data, destination.protocol, destination.provider);
    let payload = Datagram { shim, origin: None, payload: packet }.to_vec();
    udp_frame(MacAddr::ZERO, MacAddr::ZERO, client, SocketAddrV4::new(service, DMUX_PORT), &payload)
}

/// The frame's UDP source port, if its source address is `own`.
pub(crate) fn sent_from(frame: &[u8], own: Ipv4Addr) -> Option<u16> {
    UdpFrame::parse(frame).ok().filter(|udp| *udp.from.ip() == own).map(|udp| udp.from.port())
}

/// A packet-out that the switch handles like a received frame.
pub(crate) fn as_received(frame: Vec<u8>) -> v1::PacketOut {
    let header = PacketOutHeader { egress_port: PortId::of::<0>(), submit_to_ingress: Submit::AsReceived };
    v1::PacketOut { payload: frame.into(), metadata: header.encode() }
}

fn routed(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Result<Outgoing, WireError> {
    // The switch sets the MAC addresses.
    let frame = udp_frame(MacAddr::ZERO, MacAddr::ZERO, from, to, payload)?;
    Ok(Outgoing { egress: Egress::Routed, frame })
}

/// The packet-out for a frame.
pub(crate) fn packet_out(outgoing: &Outgoing) -> v1::PacketOut {
    let header = match outgoing.egress {
        Egress::Port(port) => PacketOutHeader { egress_port: port, submit_to_ingress: Submit::OutOfPort },
        Egress::Routed => PacketOutHeader { egress_port: PortId::of::<0>(), submit_to_ingress: Submit::Routed },
    };
    v1::PacketOut { payload: outgoing.frame.clone().into(), metadata: header.encode() }
}
