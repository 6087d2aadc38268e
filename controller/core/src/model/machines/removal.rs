//! The removal of a *machine*, a host that has joined the network by a token. One command ends all that the replicated
//! state has of it:
//!
//! 1. The invitations whose tokens it may have, so that it cannot return under another key.
//! 2. Its entry. Without an entry a key gets neither tunnels nor certificates.
//! 3. The registrations of routers and the *metalinks* (virtual links on access LANs) that depend on its key.
//! 4. If it runs a gateway: that gateway, with its routers, its access links, and all that its CA has certified.
//!
//! The machine still holds certificates, so a record of the removal makes all controllers refuse its key. Unlike a
//! revocation, that cannot be undone.

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::{Machine, MachinesState};
use crate::model::{Change, Fingerprint, Metalink, Model, Refusal, Reply};

/// Maximum records of removals. A further one replaces the oldest, so that a removal never fails for lack of room.
pub(crate) const MAX_REMOVED: usize = 4096;

/// The record of a removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedMachine {
    pub name: String,
    /// The host part of the address that it had inside the network.
    pub number: u16,
    /// The gateway that it ran.
    pub gateway: Option<GatewayId>,
    /// The log index of the removal.
    pub index: u64,
}

impl RemovedMachine {
    /// The address that it had inside the network.
    pub fn address(&self) -> std::net::Ipv4Addr {
        super::inner_address(self.number)
    }
}

impl MachinesState {
    pub(in crate::model) fn is_removed(&self, key: &Fingerprint) -> bool {
        self.removed.contains_key(key)
    }

    /// Adds the record of a removal at this log index.
    pub(in crate::model) fn record_removal(&mut self, key: Fingerprint, machine: Machine, index: u64) {
        if self.removed.len() >= MAX_REMOVED {
            // The records of gateways go last, because their certificates open the port of the Raft cluster.
            let oldest = self.removed.iter().min_by_key(|(_, removed)| (removed.gateway.is_some(), removed.index));
            if let Some((&oldest, _)) = oldest {
                self.removed.remove(&oldest);
            }
        }

        let gateway = machine.gateway();
        self.removed.insert(key, RemovedMachine { name: machine.name, number: machine.number, gateway, index });
    }
}

impl Model {
    /// The machine that a removal would end. `None` if it is removed already.
    pub(super) fn check_removal(&self, key: &Fingerprint) -> Result<Option<&Machine>, Refusal> {
        if self.state.machines.is_removed(key) {
            return Ok(None);
        }
        let Some(machine) = self.machines().get(key) else {
            return Err(Refusal::NoSuchMachine);
        };
        if let Some(own) = machine.gateway()
            && self.gateways().all(|gateway| gateway.id == own)
        {
            return Err(Refusal::LastGateway);
        }
        Ok(Some(machine))
    }

    /// Removes a machine. The reply counts the registrations and metalinks that end with its key and its gateway.
    pub(in crate::model) fn remove_machine(&mut self, at: u64, key: Fingerprint) -> Result<Reply, Refusal> {
        let Some(machine) = self.check_removal(&key)?.cloned() else {
            return Ok(Reply::revoked(0, 0));
        };

        // The invitations come first, because the machine's grants decide which of them end.
        self.withdraw_invitations_known_to(&key);
        let gateway = machine.gateway();
        self.state.machines.by_key.remove(&key);
        self.state.machines.record_removal(key, machine, self.state.applied);
        // The record takes the place of a revocation.
        self.state.revocations.remove(&key);

        let of_key = self.registrations_with_key(&key);
        let mut registrations = of_key.len();
        for (registration, sequence) in of_key {
            self.remove_registration(at, registration, sequence);
        }
        let mut metalinks = self.revoke_metalinks(at, &key);

        // A machine whose controller has never started has only the grant of a gateway.
        if let Some(gateway) = gateway
            && self.gateway(gateway).is_some()
        {
            // Each step removes what would make the next one refuse.
            registrations += self.remove_registrations_at(at, gateway);
            metalinks += self.remove_access_links_of(at, gateway)?;
            self.forget_machine_of_gateway(gateway);
            let certified = self.remove_certified_by_ended_cas(at);
            registrations += certified.registrations;
            metalinks += certified.metalinks;
            self.remove_gateway(at, gateway)?;
            // The gateway's CAs (its issuer) are gone, and the switches' entries for IPv6 depend on the issuers.
            self.record_change(Change::Ipv6);
        }
        Ok(Reply::revoked(registrations, metalinks))
    }

    /// Returns the number of registrations. Their routers get no penalty, and register again at other gateways.
    fn remove_registrations_at(&mut self, at: u64, gateway: GatewayId) -> usize {
        let owned: Vec<_> = self.registrations_at(gateway).map(|known| known.registration.clone()).collect();
        for registration in &owned {
            self.remove_registration(at, registration.key, registration.sequence);
        }
        owned.len()
    }

    /// Returns the number of metalinks that the access links had.
    fn remove_access_links_of(&mut self, at: u64, gateway: GatewayId) -> Result<usize, Refusal> {
        let metalinks: Vec<_> = self.metalinks_of(gateway).map(Metalink::id).collect();
        for &metalink in &metalinks {
            self.release_metalink(at, metalink)?;
        }

        let links: Vec<_> = self.access_links_of(gateway).map(|link| link.key.clone()).collect();
        for link in &links {
            self.remove_access_link(link)?;
        }
        Ok(metalinks.len())
    }

    /// Ends the issuer, the grant and the tokens of a gateway that is removed.
    pub(in crate::model) fn forget_machine_of_gateway(&mut self, gateway: GatewayId) {
        if let Some(issuer) = self.state.machines.issuers.remove(&gateway) {
            self.retire_issuer(issuer);
        }
        self.state.machines.hosts.remove(&gateway);
        self.state.machines.take_gateway_grant(gateway);
        self.state.machines.withdraw_made_at(gateway);
    }
}
