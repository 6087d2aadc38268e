//! The headers of the frames that the controller exchanges with *endpoints*, the stations on its LANs. The switch
//! *punts* their frames, that is passes them to the controller.
//!
//! ```text
//!  │ Ethernet, perhaps with a VLAN tag │ substrate header, with the MLI │ length │ message │ padding │
//! ```
//!
//! The MLI (metalink identifier) is the number of a channel: 0 for discovery and attachment, or the control MLI for
//! requests. Requests must use the *provisioned* VLAN of their port, which carries the *metalinks*, the channels with a
//! promised rate.

use dmux_wire::metalink::{self, Decoded, Kind, ValueError};
use dmux_wire::{CONTROL_MLI, Ethernet, MLI_DISCOVERY, MacAddr, PuntReason, Substrate, Vlan, ethernet};

use super::Dropped;
use crate::arp_icmp::{Egress, Outgoing};
use crate::site::LanPort;

/// The length of a tagged Ethernet header and a substrate header.
const HEADERS_LEN: usize = 22;

/// A punted frame with a substrate header.
#[derive(Debug, Clone, Copy)]
pub(super) struct PuntedFrame<'a> {
    pub(super) src: MacAddr,
    pub(super) vlan: Option<Vlan>,
    pub(super) mli: u32,
    /// The content after the substrate header: length, message, padding.
    pub(super) rest: &'a [u8],
}

impl<'a> PuntedFrame<'a> {
    /// Parses a frame and checks its headers, including fields that the switch should have checked.
    pub(super) fn parse(lan_port: &LanPort, reason: PuntReason, frame: &'a [u8]) -> Result<Self, Dropped> {
        let mli = match reason {
            PuntReason::Discovery => MLI_DISCOVERY,
            PuntReason::MetalinkControl => CONTROL_MLI,
            other => return Err(Dropped::Reason(other)),
        };

        let (Ethernet { src, vlan, ether_type, .. }, payload) = Ethernet::parse(frame)?;
        if ether_type != ethernet::SUBSTRATE {
            return Err(dmux_wire::WireError::Unknown { what: "EtherType", value: ether_type.into() }.into());
        }
        let (substrate, rest) = Substrate::parse(payload)?;
        if substrate.mli != mli {
            return Err(Dropped::Mli(substrate.mli));
        }

        let is_station = !src.is_multicast() && src != MacAddr::ZERO && src != lan_port.mac;
        if !is_station {
            return Err(Dropped::Source(src));
        }
        let vid = vlan.map(|vlan| vlan.vid);
        if mli == CONTROL_MLI && vid != Some(lan_port.provisioned.get()) {
            return Err(Dropped::Vlan(vid));
        }
        Ok(Self { src, vlan, mli, rest })
    }

    /// Decodes the nonce and the message. The inner error is an invalid value in a readable message, which can still be
    /// answered with a refusal.
    pub(super) fn message(&self) -> Result<(u64, Result<Kind, ValueError>), Dropped> {
        let Decoded { nonce, kind } = metalink::decode(self.rest)?;
        Ok((nonce, kind))
    }
}

/// Builds the frame of a message to an endpoint.
pub(super) fn outgoing(lan_port: &LanPort, dst: MacAddr, vlan: Option<Vlan>, mli: u32, message: &[u8]) -> Outgoing {
    let mut frame = Vec::with_capacity(HEADERS_LEN + message.len());
    Ethernet { dst, src: lan_port.mac, vlan, ether_type: ethernet::SUBSTRATE }.emit(&mut frame);
    Substrate::new(mli).emit(&mut frame);
    frame.extend_from_slice(message);
    Outgoing { egress: Egress::Port(lan_port.port), frame }
}

/// The VLAN tag of frames to endpoints on the provisioned VLAN.
pub(super) fn provisioned(lan_port: &LanPort) -> Vlan {
    Vlan { pcp: lan_port.pcp.get(), dei: false, vid: lan_port.provisioned.get() }
}
