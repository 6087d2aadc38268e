//! Parses and builds the frames of an endpoint, for the core, its connections and `multipoint.rs`.
//!
//! ```text
//!  Ethernet header │ VLAN tag │ substrate header with the MLI │ payload
//! ```
//!
//! The *MLI* says what the payload is. MLI 0 carries discovery and attachment, without a VLAN tag. The gateway's offer
//! names the VLAN for all other frames, and the *control MLI* for requests. Other MLIs name metalinks, and carry their
//! packets.

use dmux_wire::ethernet::Vlan;
use dmux_wire::metalink::{self, Kind, Offer};
use dmux_wire::{Ethernet, MLI_DISCOVERY, MacAddr, SUBSTRATE_LEN, Substrate, ethernet};

/// Length of a discovery with its padding, bytes. The answer may not be longer, and names as many metanets as fit.
const DISCOVER_LEN: usize = 512;
/// Length of the Ethernet header, the VLAN tag and the substrate header.
const MAX_HEADERS_LEN: usize = 14 + 4 + SUBSTRATE_LEN;

/// A parsed frame to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Incoming<'a> {
    /// Source address.
    pub(super) src: MacAddr,
    /// VLAN ID; `None` if untagged.
    pub(super) vid: Option<u16>,
    /// MLI of the metalink.
    pub(super) mli: u32,
    /// Whether the payload begins with a shim, the header that names its protocol between a gateway and a router.
    pub(super) has_shim: bool,
    /// Bytes after the substrate header.
    pub(super) payload: &'a [u8],
}

impl<'a> Incoming<'a> {
    /// Parses a frame; `None` unless it is a substrate frame with this endpoint as its unicast destination.
    pub(super) fn parse(frame: &'a [u8], own: MacAddr) -> Option<Self> {
        let (header, rest) = Ethernet::parse(frame).ok()?;
        if header.dst != own || header.ether_type != ethernet::SUBSTRATE {
            return None;
        }
        let (Substrate { mli, shim }, payload) = Substrate::parse(rest).ok()?;
        let vid = header.vlan.map(|vlan| vlan.vid);
        Some(Self { src: header.src, vid, mli, has_shim: shim, payload })
    }
}

/// The frame of a message on MLI 0. A broadcast, that is a discovery, is padded.
pub(super) fn discovery(own: MacAddr, to: MacAddr, nonce: u64, kind: &Kind) -> Vec<u8> {
    let mut frame = frame(own, to, None, Substrate::new(MLI_DISCOVERY), &message(nonce, kind));
    if to == MacAddr::BROADCAST {
        frame.resize(frame.len().max(DISCOVER_LEN), 0);
    }
    frame
}

/// The frame of a message on the control MLI.
pub(super) fn request(gateway: &Offer, own: MacAddr, nonce: u64, kind: &Kind) -> Vec<u8> {
    metaframe(gateway, own, Substrate::new(gateway.control_mli), &message(nonce, kind))
}

/// A frame to the gateway, in the VLAN and with the priority that its offer names.
pub(super) fn metaframe(gateway: &Offer, own: MacAddr, header: Substrate, payload: &[u8]) -> Vec<u8> {
    let vlan = Vlan { pcp: gateway.provisioned_pcp, dei: false, vid: gateway.provisioned_vid };
    frame(own, gateway.gateway_mac, Some(vlan), header, payload)
}

/// Encodes a message. Only an Attach with certificates could be too long, and their length was checked at loading; an
/// empty message is ignored by the gateway.
fn message(nonce: u64, kind: &Kind) -> Vec<u8> {
    metalink::encode(nonce, kind).unwrap_or_default()
}

/// A substrate frame with these headers.
pub(super) fn frame(src: MacAddr, dst: MacAddr, vlan: Option<Vlan>, header: Substrate, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(MAX_HEADERS_LEN + payload.len());
    Ethernet { dst, src, vlan, ether_type: ethernet::SUBSTRATE }.emit(&mut frame);
    header.emit(&mut frame);
    frame.extend(payload);
    frame
}
