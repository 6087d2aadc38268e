//! The active metalinks of an endpoint, derived from its events. Pure.

use std::collections::BTreeMap;

use dmux_host_access::{ActiveMetalink, Event};
use dmux_wire::metalink::{MetanetId, Offer};
use dmux_wire::{MacAddr, Vlan};

/// All that the kernel needs to send and receive the frames of a metalink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metalink {
    pub gateway_mac: MacAddr,
    pub vlan: Vlan,
    /// Maximum length of a packet.
    pub mtu: u16,
    pub mli: u32,
    /// Rate of whole frames, bit/s.
    pub rate: u64,
}

/// Follows the events of an endpoint.
#[derive(Debug, Default)]
pub struct MetalinkTracker {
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
            Event::Gone { held, .. } => drop(self.active.remove(&held.metanet)),
            _ => {}
        }
        let Some(gateway) = &self.gateway else { return BTreeMap::new() };
        let (gateway_mac, mtu) = (gateway.gateway_mac, gateway.mtu);
        let vlan = Vlan { pcp: gateway.provisioned_pcp, dei: false, vid: gateway.provisioned_vid };
        let metalink =
            |active: &ActiveMetalink| Metalink { gateway_mac, vlan, mtu, mli: active.mli, rate: active.rate };
        self.active.iter().map(|(metanet, active)| (*metanet, metalink(active))).collect()
    }
}
