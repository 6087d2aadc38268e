//! The active metalinks of an endpoint, derived from its events. No IO, no clock.
//!
//! A *metanet* is the network of one protocol, and a *metalink* the endpoint's link to it, through a gateway on the
//! access LAN. `dmux endpoint` passes each event to a [`MetalinkTracker`], and the result to
//! `SocketService::set_metalinks`.

use std::collections::BTreeMap;

use dmux_host_access::{ActiveMetalink, Event};
use dmux_wire::metalink::{MetanetId, Offer};
use dmux_wire::{MacAddr, Vlan};

/// All that the kernel needs to send and receive the frames of a metalink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metalink {
    pub gateway_mac: MacAddr,
    /// The VLAN tag of its frames.
    pub vlan: Vlan,
    /// Maximum length of a packet.
    pub mtu: u16,
    /// The metalink's number in the substrate header, which each of its frames has after the Ethernet header.
    pub mli: u32,
    /// Rate of whole frames, bit/s.
    pub rate: u64,
}

/// Follows the events of an endpoint.
#[derive(Debug, Default)]
pub struct MetalinkTracker {
    /// The offer of the gateway that was found last. It has what all metalinks share.
    gateway: Option<Offer>,
    active: BTreeMap<MetanetId, ActiveMetalink>,
}

impl MetalinkTracker {
    /// Returns the metalinks after this event.
    pub fn on(&mut self, event: &Event) -> BTreeMap<MetanetId, Metalink> {
        match event {
            Event::Found(offer) => self.gateway = Some(offer.clone()),
            Event::Connected(active) | Event::Adjusted(active) | Event::Renewed(active) => {
                self.active.insert(active.metanet, *active);
            }
            Event::Gone { held: ended, .. } => {
                self.active.remove(&ended.metanet);
            }
            _ => {}
        }

        let mut metalinks = BTreeMap::new();
        let Some(gateway) = &self.gateway else { return metalinks };
        // Metalinks between an endpoint and its gateway are *provisioned* ones, and have a VLAN of their own.
        let vlan = Vlan { pcp: gateway.provisioned_pcp, dei: false, vid: gateway.provisioned_vid };
        for (&metanet, active) in &self.active {
            let metalink = Metalink {
                gateway_mac: gateway.gateway_mac,
                vlan,
                mtu: gateway.mtu,
                mli: active.mli,
                rate: active.rate,
            };
            metalinks.insert(metanet, metalink);
        }
        metalinks
    }
}
