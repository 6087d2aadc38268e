//! The controller's queries about *machines*, the hosts that have joined the network by the token of an *invitation*.
//!
//! The API uses them to decide whom it serves, and to tell an operator beforehand what a removal or withdrawal would
//! end. The event loop uses them to learn which CAs to refuse. An *issuer* is the pair of CAs that a gateway runs; it
//! is *retired* once the gateway is removed or has replaced them.
//!
//! These are no methods of [`Model`], because its public methods cannot change after a release.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::GatewayId;

use super::invitations::TokenMaker;
use super::removal::RemovedMachine;
use super::{Issuer, Machine, MachineInvitation};
use crate::model::{Fingerprint, GroupAddress, Level, Model, Refusal};

/// The status of a machine's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing<'a> {
    /// The machine has joined. Only such a key is served.
    Trusted(&'a Machine),
    /// An operator has revoked the key, and can undo that.
    Revoked,
    /// The machine was removed for good.
    Removed,
    /// No machine has the key.
    Unknown,
}

/// The machines of a model.
#[derive(Clone, Copy)]
pub struct MachinesView<'a>(pub &'a Model);

impl<'a> MachinesView<'a> {
    /// The status of a machine's key.
    pub fn standing(self, key: &Fingerprint) -> Standing<'a> {
        if self.0.state.machines.is_removed(key) {
            return Standing::Removed;
        }
        if self.0.is_key_refused(key) {
            return Standing::Revoked;
        }
        match self.0.machines().get(key) {
            Some(machine) => Standing::Trusted(machine),
            None => Standing::Unknown,
        }
    }

    /// The records of the latest removals, by key.
    pub fn removed(self) -> &'a BTreeMap<Fingerprint, RemovedMachine> {
        &self.0.state.machines.removed
    }

    /// The revoked keys, and then those of removed machines.
    pub fn refused_keys(self) -> impl Iterator<Item = &'a Fingerprint> {
        self.0.state.revocations.keys().chain(self.removed().keys())
    }

    /// The machine that a removal would end. `None` if it is removed already.
    pub fn check_removal(self, key: &Fingerprint) -> Result<Option<&'a Machine>, Refusal> {
        self.0.check_removal(key)
    }

    /// The invitations by which a further machine can join at this time, in ms since the Unix epoch.
    pub fn open_invitations(self, at: u64) -> impl Iterator<Item = (&'a Fingerprint, &'a MachineInvitation)> {
        self.0.machine_invitations().iter().filter(move |(_, invitation)| invitation.is_open(at))
    }

    /// The maker of an invitation. `None` for one from before format version 25.
    pub fn maker(self, id: &Fingerprint) -> Option<&'a TokenMaker> {
        self.0.state.machines.token_holders.get(id).map(|holders| &holders.maker)
    }

    /// The open invitations that end when a key is revoked, or its machine is removed.
    pub fn invitations_ending_with(self, key: &Fingerprint, at: u64) -> Vec<Fingerprint> {
        let revocations_end_invitations = self.0.level() >= Level::V25;
        if !revocations_end_invitations || self.standing(key) == Standing::Removed {
            return Vec::new();
        }
        let known = self.0.invitations_known_to(key);
        self.open_invitations(at).map(|(id, _)| *id).filter(|id| known.contains(id)).collect()
    }

    /// The open invitations that end when a group is withdrawn from a machine. `None` if it does not have the grant.
    pub fn check_withdrawal(
        self,
        key: &Fingerprint,
        group: GroupAddress,
        at: u64,
    ) -> Result<Option<Vec<Fingerprint>>, Refusal> {
        let Some(ways_back) = self.0.check_withdrawal(key, group)? else { return Ok(None) };
        Ok(Some(self.open_invitations(at).map(|(id, _)| *id).filter(|id| ways_back.contains(id)).collect()))
    }

    /// The issuers that are retired, and those of revoked machines, as the controller of gateway `own` sees them.
    ///
    /// A revoked gateway goes on trusting its own issuer. It may be the leader, and must then still reach the
    /// controllers that it has certified, to tell them of the revocation.
    pub fn ended_issuers(self, own: GatewayId) -> Vec<&'a Issuer> {
        let state = &self.0.state.machines;
        let mut ended: Vec<_> = state.retired_issuers.iter().collect();
        for gateway in self.0.revoked_gateways() {
            if gateway != own {
                ended.extend(state.issuers.get(&gateway));
            }
        }
        ended
    }

    /// The keys of those issuers' CAs for machines, unless a trusted gateway publishes the same CA. Each revoked key
    /// counts too, because it may be that of a CA.
    pub fn ended_authorities(self, own: GatewayId) -> BTreeSet<Fingerprint> {
        let mut ended: BTreeSet<_> = self.ended_issuers(own).iter().map(|issuer| issuer.fingerprint).collect();
        for (_, issuer) in self.0.issuers() {
            ended.remove(&issuer.fingerprint);
        }
        ended.extend(self.0.state.revocations.keys());
        ended
    }
}
