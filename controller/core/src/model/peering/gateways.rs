//! The gateways of *peers*, which are other operators' clusters: their ids here, and which of them exchange probes with
//! this cluster's gateways.
//!
//! A peer's gateway is *foreign*. Its id may be in use here too, so it gets an *alias*: a gateway id that is free in
//! this cluster. The routers that are imported from it are registered at that alias.
//!
//! Gateways measure their distances by probes, which the receiving switch *reflects*: it sends them back, if the prober
//! is in its table `probe_peer`. If that table has too little room for all foreign gateways, the switch reflects only
//! one in every *stride*. A hash of both addresses chooses the pairs, so both clusters know them without further
//! messages.
//!
//! An *offer* is a router that a peer exports. A changed gateway can make offers usable or unusable, so the methods
//! here have them reconsidered (`imports.rs`).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dmux_wire::GatewayId;
use dmux_wire::splitmix::mix;

use super::{ClusterId, ForeignGateway, MAX_PEERS, PeeringRefusal, Reason};
use crate::model::{Change, Gateway, MAX_GATEWAY_NAME, MAX_GATEWAYS, Model, is_host};

/// Number of foreign gateways up to which each switch answers the probes of all.
pub const MAX_REFLECTED: usize = 2_048;

/// The size of the switches' table `probe_peer`.
const PROBE_PEERS: usize = 4_096;

/// Each peer may fill five quarters of its expected part of `probe_peer`, and this many entries more, because a hash
/// chooses unevenly.
const SPARE_ENTRIES: usize = 8;

const _: () = assert!(MAX_GATEWAYS + MAX_REFLECTED * 5 / 4 + MAX_PEERS * SPARE_ENTRIES <= PROBE_PEERS);

/// Maximum number of foreign gateways that one gateway probes, so that peers do not slow its own probes down.
const MAX_PROBED: usize = 128;

/// Both clusters compute this, so it must never change.
fn pair_hash(prober: Ipv4Addr, reflector: Ipv4Addr) -> u64 {
    mix(u64::from(prober.to_bits()) << 32 | u64::from(reflector.to_bits()))
}

/// Whether the switch at `reflector` answers the probes from `prober`.
fn is_reflected(prober: Ipv4Addr, reflector: Ipv4Addr, stride: u32) -> bool {
    pair_hash(prober, reflector).is_multiple_of(stride.into())
}

#[doc(hidden)]
impl Model {
    /// The stride with which the switches of this cluster reflect. A power of two, so that a larger stride keeps a part
    /// of the pairs.
    pub(super) fn probe_stride(&self) -> u32 {
        self.state.peering.foreign.len().div_ceil(MAX_REFLECTED).next_power_of_two() as u32
    }

    /// The foreign gateways whose probes the switch at this address answers.
    pub fn reflected_gateways(&self, own: Ipv4Addr) -> impl Iterator<Item = Ipv4Addr> {
        let stride = self.probe_stride();
        self.peers().flat_map(move |peer| {
            let addresses = peer.gateways.values().filter_map(|alias| Some(self.foreign_gateway(*alias)?.unicast));
            // See `SPARE_ENTRIES`.
            let max_entries = peer.gateways.len() * 5 / 4 / stride as usize + SPARE_ENTRIES;
            addresses.filter(move |prober| is_reflected(*prober, own, stride)).take(max_entries)
        })
    }

    /// The foreign gateways with imported routers, by alias.
    pub fn foreign_sites(&self) -> impl Iterator<Item = (GatewayId, &ForeignGateway)> {
        // Without peers there is no need to look at each gateway.
        let has_foreign = !self.state.peering.foreign.is_empty();
        let with_routers = self.index.gateways().take_while(move |_| has_foreign);
        with_routers.filter_map(|alias| Some((alias, self.foreign_gateway(alias)?)))
    }

    /// The foreign gateways that the gateway at this address probes. Peers have equal shares of the limit.
    pub fn probed_gateways(&self, own: Ipv4Addr) -> Vec<(GatewayId, Ipv4Addr)> {
        let mut by_peer: BTreeMap<ClusterId, Vec<(GatewayId, Ipv4Addr)>> = BTreeMap::new();
        for (alias, gateway) in self.foreign_sites() {
            let Some(peer) = self.peer(gateway.peer) else { continue };
            if is_reflected(own, gateway.unicast, peer.description.probe_stride) {
                by_peer.entry(gateway.peer).or_default().push((alias, gateway.unicast));
            }
        }

        // The order is pseudorandom, so that the gateways of this cluster do not all probe the same ones.
        for gateways in by_peer.values_mut() {
            gateways.sort_unstable_by_key(|&(alias, unicast)| (pair_hash(unicast, own), alias));
        }

        // The peers take turns: the first gateway of each, then the second of each.
        let turns = by_peer.values().map(Vec::len).max().unwrap_or(0);
        let in_turns = (0..turns).flat_map(|turn| by_peer.values().filter_map(move |gateways| gateways.get(turn)));
        in_turns.take(MAX_PROBED).copied().collect()
    }

    /// Refuses an address of a peer's gateway or router that belongs to this cluster.
    pub(super) fn check_foreign_address(&self, address: Ipv4Addr) -> Result<(), PeeringRefusal> {
        let own = self.index.gateway_at(address).and_then(|id| self.gateway(id));
        let why = if !is_host(address) {
            "is not an address that a host can have".to_owned()
        } else if self.config().dmux_prefix.contains(address) || self.anycast_prefix(address).is_some() {
            "lies in an anycast prefix of this cluster".to_owned()
        } else if let Some(own) = own {
            format!("is the address of gateway {}", own.name)
        } else {
            return Ok(());
        };
        Err(Reason::Address.because(format!("{address} {why}")))
    }

    /// Checks a gateway that a peer exports. Addresses are unique, because they identify the replies to probes.
    pub fn check_foreign_gateway(&self, gateway: &ForeignGateway) -> Result<(), PeeringRefusal> {
        self.check_foreign_address(gateway.unicast)?;
        let holder = self.index.gateway_at(gateway.unicast).and_then(|alias| self.foreign_gateway(alias));
        if holder.is_some_and(|holder| (holder.peer, holder.id) != (gateway.peer, gateway.id)) {
            return Err(Reason::Address.because(format!("{} is the address of another gateway", gateway.unicast)));
        }
        if gateway.name.len() > MAX_GATEWAY_NAME {
            return Err(Reason::Malformed.because(format!("a gateway's name has more than {MAX_GATEWAY_NAME} bytes")));
        }
        Ok(())
    }

    /// Adds or changes a peer's gateway, unless it is invalid or exceeds the limit. The caller then reconsiders the
    /// peer's offers, which updates their registrations.
    pub(super) fn put_foreign_gateway(&mut self, gateway: ForeignGateway) {
        let Some(peer) = self.peer(gateway.peer) else { return };
        let known = peer.gateways.get(&gateway.id).copied();
        let has_room = known.is_some() || peer.gateways.len() < MAX_GATEWAYS;
        if !has_room || self.check_foreign_gateway(&gateway).is_err() {
            return;
        }

        let alias = known.unwrap_or_else(|| self.take_free_alias());
        self.insert_foreign(alias, gateway);
    }

    fn insert_foreign(&mut self, alias: GatewayId, gateway: ForeignGateway) {
        let unicast = gateway.unicast;
        if let Ok(peer) = self.peer_mut(gateway.peer) {
            peer.gateways.insert(gateway.id, alias);
        }
        let old = self.state.peering.foreign.insert(alias, gateway);
        self.index.set_gateway_address(alias, old.map(|old| old.unicast), Some(unicast));
        self.record_change(Change::Gateway(alias));
    }

    /// Removes a peer's gateway, by the peer's id of it, and the routers that were imported from it.
    pub(super) fn remove_foreign_gateway(&mut self, at: u64, peer: ClusterId, id: GatewayId) {
        let Ok(peer) = self.peer_mut(peer) else { return };
        if let Some(alias) = peer.gateways.remove(&id) {
            self.release_alias(at, alias);
        }
    }

    /// Releases an alias that its peer no longer has. The routers leave first, because they would count as own ones.
    fn release_alias(&mut self, at: u64, alias: GatewayId) {
        let keys: Vec<_> = self.index.keys_at(alias).copied().collect();
        for key in keys {
            self.reconsider_offers(at, key);
        }

        let old = self.state.peering.foreign.remove(&alias);
        self.index.set_gateway_address(alias, old.map(|old| old.unicast), None);
        self.record_change(Change::Gateway(alias));
    }

    /// The next free alias. Aliases descend from 65,535, because operators number their gateways from 1.
    fn take_free_alias(&mut self) -> GatewayId {
        loop {
            let alias = GatewayId(self.state.peering.last_alias.wrapping_sub(1));
            self.state.peering.last_alias = alias.0;
            if alias.0 != 0 && self.gateway(alias).is_none() && self.foreign_gateway(alias).is_none() {
                return alias;
            }
        }
    }

    /// Takes the id and the address of a gateway of this cluster away from foreign gateways, before it is added.
    pub(in crate::model) fn displace_foreign_gateways(&mut self, at: u64, own: &Gateway) {
        let holder = self.index.gateway_at(own.unicast).and_then(|alias| self.foreign_gateway(alias));
        if let Some(&ForeignGateway { peer, id, .. }) = holder {
            self.remove_foreign_gateway(at, peer, id);
        }

        // A foreign gateway whose alias is the new id moves to another alias.
        if let Some(foreign) = self.foreign_gateway(own.id).cloned() {
            let alias = self.take_free_alias();
            self.insert_foreign(alias, foreign);
            self.release_alias(at, own.id);
        }
    }

    /// Removes the foreign gateways whose addresses have become this cluster's, and reconsiders all offers.
    pub(in crate::model) fn recheck_addresses_of_peers(&mut self, at: u64) {
        let foreign = self.state.peering.foreign.values();
        let lost = foreign.filter(|gateway| self.check_foreign_address(gateway.unicast).is_err());
        let lost: Vec<_> = lost.map(|gateway| (gateway.peer, gateway.id)).collect();
        for (peer, id) in lost {
            self.remove_foreign_gateway(at, peer, id);
        }
        self.reconsider_all_offers(at);
    }

    /// Withdraws the address at which a removed gateway listened for peers, with its CAs. Offers may have depended on
    /// those.
    pub(in crate::model) fn remove_listener(&mut self, at: u64, gateway: GatewayId) {
        if self.state.peering.listeners.remove(&gateway).is_some() {
            self.reconsider_all_offers(at);
        }
    }
}
