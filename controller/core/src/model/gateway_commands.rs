//! The commands about gateways: adding, removing, draining and handing over a gateway, claiming its switch, and
//! recording its measurements. `apply.rs` calls them, and `gateway.rs` has the types.
//!
//! A *gateway* is a switch with its controller, and a *node* is that controller's membership in Raft. Two rules keep
//! two controllers from writing to one switch:
//!
//! - A gateway belongs to one node. Only that node may change it or claim its switch, until it is handed over.
//! - Each new claim gets a higher *epoch*, which is a part of the P4Runtime election id. So the switch itself refuses
//!   the previous claimant.
//!
//! A *peer* is another operator's cluster, whose gateways are *foreign*. They borrow free gateway ids here
//! (`peering/`). `at` is a command's time stamp, in ms since the Unix epoch.

use std::net::Ipv4Addr;

use dmux_wire::GatewayId;

use super::gateway::MAX_API_ADDRESS;
use super::{
    Change, Config, Gateway, Latency, LatencySample, Level, MAX_GATEWAY_NAME, MAX_GATEWAYS, Model, NodeId, Refusal,
    Reply, SwitchOwner,
};
use crate::coordinates::Coordinate;

impl Model {
    /// The gateway, or the refusal of a command that names an unknown one.
    pub(super) fn known_gateway(&self, id: GatewayId) -> Result<&Gateway, Refusal> {
        self.state.gateways.get(&id).ok_or(Refusal::UnknownGateway(id))
    }

    /// Adds a gateway, or replaces it.
    pub(super) fn put_gateway(&mut self, at: u64, gateway: &Gateway) -> Result<Reply, Refusal> {
        let id = gateway.id;
        if self.state.gateways.get(&id) == Some(gateway) {
            return Ok(Reply::Done);
        }

        let is_new = !self.state.gateways.contains_key(&id);
        if !is_new {
            self.check_gateway_node(id, gateway.node)?;
        }
        check_gateway(gateway, &self.state.config)?;
        if let Some(known) = self.anycast_prefix(gateway.unicast) {
            let why = format!("its unicast address {} lies in the anycast prefix {}", gateway.unicast, known.prefix);
            return Err(Refusal::BadGateway { gateway: id, why });
        }
        if let Some(other) = self.gateways().find(|other| other.unicast == gateway.unicast && other.id != id) {
            return Err(Refusal::AddressTaken { address: gateway.unicast, by: other.id });
        }
        if is_new && self.state.gateways.len() >= MAX_GATEWAYS {
            return Err(Refusal::TooManyGateways(MAX_GATEWAYS));
        }

        // A peer's gateway or router may have had the id or the address so far.
        self.displace_foreign_gateways(at, gateway);
        let old = self.state.gateways.insert(id, gateway.clone());
        self.index.set_gateway_address(id, old.map(|old| old.unicast), Some(gateway.unicast));
        self.record_change(Change::Gateway(id));
        // The routers that peers offer are checked again, against the new address.
        self.reconsider_all_offers(at);
        Ok(Reply::Done)
    }

    /// Only a gateway's own node may change it. Before format version 16, any node could.
    fn check_gateway_node(&self, id: GatewayId, node: NodeId) -> Result<(), Refusal> {
        let holder = self.known_gateway(id)?.node;
        if holder != node && self.level() >= Level::V16 {
            return Err(Refusal::GatewayTaken { gateway: id, node: holder });
        }
        Ok(())
    }

    /// Transfers a gateway from one node to another.
    pub(super) fn hand_over(&mut self, id: GatewayId, from: NodeId, to: NodeId) -> Result<Reply, Refusal> {
        let gateway = self.state.gateways.get_mut(&id).ok_or(Refusal::UnknownGateway(id))?;
        if gateway.node == to {
            return Ok(Reply::Done);
        }
        if gateway.node != from {
            return Err(Refusal::GatewayTaken { gateway: id, node: gateway.node });
        }

        gateway.node = to;
        self.record_change(Change::Gateway(id));
        Ok(Reply::Done)
    }

    /// Removes a gateway that has neither registrations of routers nor access links (LANs), with all that refers to it.
    /// An unused id counts as removed already, so the command can be repeated.
    pub(super) fn remove_gateway(&mut self, at: u64, id: GatewayId) -> Result<Reply, Refusal> {
        let is_of_peer = self.foreign_gateway(id).is_some();
        if is_of_peer {
            return Err(Refusal::UnknownGateway(id));
        }
        let registrations = self.index.count_at(id);
        if registrations > 0 {
            return Err(Refusal::GatewayInUse { gateway: id, registrations });
        }
        let links = self.access_links_of(id).count();
        if links > 0 {
            return Err(Refusal::GatewayHasAccessLinks { gateway: id, links });
        }

        let Some(removed) = self.state.gateways.remove(&id) else { return Ok(Reply::Done) };
        self.index.set_gateway_address(id, Some(removed.unicast), None);
        // The gateway no longer listens for peers, and its CAs end with all that they have certified.
        self.remove_listener(at, id);
        self.forget_machine_of_gateway(id);
        self.remove_certified_by_ended_cas(at);
        self.forget_user_entries(id);

        // The record of the switch's last claim (`state.owners`) stays: if epochs restarted, a deposed controller
        // could write again.
        self.state.latencies.retain(|&(from, to), _| from != id && to != id);
        self.state.coordinates.remove(&id);
        self.state.drained.remove(&id);
        self.state.access.uplinks.remove(&id);
        for known in self.state.prefixes.values_mut() {
            known.gateways.remove(&id);
        }

        self.record_change(Change::Gateway(id));
        Ok(Reply::Done)
    }

    /// Starts or ends an operator's draining of a gateway: it withdraws its anycast prefixes, so that clients use other
    /// gateways.
    pub(super) fn drain_gateway(&mut self, id: GatewayId, draining: bool) -> Result<Reply, Refusal> {
        self.known_gateway(id)?;
        let drained = &mut self.state.drained;
        let has_changed = if draining { drained.insert(id) } else { drained.remove(&id) };
        if has_changed {
            self.record_change(Change::Gateway(id));
        }
        Ok(Reply::Done)
    }

    /// Makes a node the only writer of a gateway's switch, under a new epoch. A repeated claim gets the same epoch
    /// again. `claim` is a random number that tells a repetition from the claim of a restarted controller.
    pub(super) fn claim_switch(&mut self, gateway: GatewayId, node: NodeId, claim: u64) -> Result<Reply, Refusal> {
        self.check_gateway_node(gateway, node)?;
        let epoch = match self.state.owners.get(&gateway) {
            Some(owner) if owner.node == node && owner.claim == claim => {
                return Ok(Reply::Claimed { epoch: owner.epoch });
            }
            Some(owner) => owner.epoch.saturating_add(1),
            None => 1,
        };
        self.state.owners.insert(gateway, SwitchOwner { node, epoch, claim });
        self.record_change(Change::Owner(gateway));
        Ok(Reply::Claimed { epoch })
    }

    /// Records those of a gateway's measurements that differ significantly from the recorded ones.
    pub(super) fn record_latencies(
        &mut self,
        at: u64,
        from: GatewayId,
        samples: &[LatencySample],
    ) -> Result<Reply, Refusal> {
        self.known_gateway(from)?;
        for sample in samples {
            // A gateway may have been removed since the report was sent. The other samples still count.
            let to = sample.to;
            if to == from || !self.state.gateways.contains_key(&to) {
                continue;
            }
            if let Some(old) = self.state.latencies.get(&(from, to)) {
                // A slightly older time stamp is from a retried command. A much older one counts, because it means that
                // the gateway's clock was set back.
                let is_late_retry = at < old.measured_at && old.measured_at - at <= Latency::MAX_RETRY_DELAY_MS;
                if is_late_retry || !old.is_news(sample) {
                    continue;
                }
            }

            let loss_permille = sample.loss_permille.min(1000);
            self.state.latencies.insert((from, to), Latency { rtt_us: sample.rtt_us, loss_permille, measured_at: at });
            self.record_change(Change::Latency(from, to));
        }
        Ok(Reply::Done)
    }

    /// Records a gateway's network coordinate.
    pub(super) fn record_coordinate(&mut self, from: GatewayId, coordinate: Coordinate) -> Result<Reply, Refusal> {
        self.known_gateway(from)?;
        if !coordinate.is_sane() {
            let why = "its network coordinate is farther from the origin than anything on Earth".into();
            return Err(Refusal::BadGateway { gateway: from, why });
        }
        if self.state.coordinates.insert(from, coordinate) != Some(coordinate) {
            self.record_change(Change::Coordinate(from));
        }
        Ok(Reply::Done)
    }
}

fn check_gateway(gateway: &Gateway, config: &Config) -> Result<(), Refusal> {
    let bad = |why: String| Err(Refusal::BadGateway { gateway: gateway.id, why });
    if gateway.name.len() > MAX_GATEWAY_NAME {
        return bad(format!("its name has {} bytes; at most {MAX_GATEWAY_NAME}", gateway.name.len()));
    }
    if gateway.api.len() > MAX_API_ADDRESS {
        return bad(format!("its API address has {} bytes; at most {MAX_API_ADDRESS}", gateway.api.len()));
    }
    if config.dmux_prefix.contains(gateway.unicast) {
        return bad(format!(
            "its unicast address {} lies in the anycast prefix {}, which every gateway announces",
            gateway.unicast, config.dmux_prefix
        ));
    }
    if !is_host(gateway.unicast) {
        return bad(format!("{} is not an address that a host can have", gateway.unicast));
    }
    Ok(())
}

/// Whether a packet on the Internet may come from this address (RFC 1122 §3.2.1.3).
pub(crate) fn is_host(address: Ipv4Addr) -> bool {
    let [first, ..] = address.octets();
    let is_this_network = first == 0;
    let is_multicast_or_reserved = first >= 224;
    !is_this_network && !address.is_loopback() && !is_multicast_or_reserved
}
