//! The CAs of the gateways that machines can join. Each such gateway runs two, one for machines and one for
//! controllers, and publishes them as its [`Issuer`]. All controllers trust the published CAs.
//!
//! | state of an issuer | cause | its CAs |
//! | --- | --- | --- |
//! | trusted | its gateway has published it | are accepted |
//! | revoked | the key of its gateway's machine is revoked | are refused until the revocation is undone |
//! | retired | its gateway was removed, or has published other CAs | are refused |
//!
//! A revoked or retired issuer has *ended*. The routers and links that it has certified end with it (`certified.rs`).

use std::collections::BTreeSet;

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::{MAX_ISSUERS, Machine, MachineRefusal};
use crate::model::{Change, Fingerprint, Level, Model, Refusal};

/// Maximum retired issuers that are remembered. An issuer matters only while an outdated file still has its CAs.
const MAX_RETIRED_ISSUERS: usize = 128;

/// The public part of a gateway's CAs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuer {
    /// The address or name of its machine.
    pub host: String,
    /// The key of `machines_authority`.
    pub fingerprint: Fingerprint,
    /// Certificates in PEM.
    pub machines_authority: String,
    pub controllers_authority: String,
    /// Clients reach the gateway at its machine's address, and not by anycast.
    pub has_one_address: bool,
}

#[doc(hidden)]
impl Model {
    /// The issuers, without those of revoked machines.
    pub fn issuers(&self) -> impl Iterator<Item = (GatewayId, &Issuer)> {
        let revoked = self.revoked_gateways();
        let all = self.state.machines.issuers.iter().map(|(gateway, issuer)| (*gateway, issuer));
        all.filter(move |(gateway, _)| !revoked.contains(gateway))
    }

    /// The gateways whose machines are revoked.
    pub(super) fn revoked_gateways(&self) -> BTreeSet<GatewayId> {
        let revoked_machines = self.revocations().filter_map(|(key, _)| self.machines().get(key));
        revoked_machines.filter_map(Machine::gateway).collect()
    }

    /// The keys of the CAs for machines of removed and revoked gateways, unless a trusted gateway publishes the same
    /// CA.
    pub(in crate::model) fn ended_issuer_keys(&self) -> BTreeSet<Fingerprint> {
        let state = &self.state.machines;
        let all = state.retired_issuers.iter().chain(state.issuers.values());
        let mut ended: BTreeSet<_> = all.map(|issuer| issuer.fingerprint).collect();
        for (_, trusted) in self.issuers() {
            ended.remove(&trusted.fingerprint);
        }
        ended
    }

    /// Publishes a gateway's issuer. A previous one with other CAs is retired.
    pub(super) fn put_issuer(&mut self, at: u64, gateway: GatewayId, issuer: &Issuer) -> Result<(), Refusal> {
        self.known_gateway(gateway)?;
        let others = self.issuers().filter(|(other, _)| *other != gateway).count();
        if others >= MAX_ISSUERS {
            return Err(MachineRefusal::TooManySites.into());
        }

        let replaced = self.state.machines.issuers.insert(gateway, issuer.clone());
        if let Some(replaced) = replaced
            && !has_same_authorities(&replaced, issuer)
        {
            self.retire_issuer(replaced);
            self.remove_certified_by_ended_cas(at);
        }
        // The plan for IPv6 depends on `has_one_address`.
        self.record_change(Change::Ipv6);
        Ok(())
    }

    /// Records that an issuer's CAs have ended, so that controllers refuse them even if a file still has them.
    pub(super) fn retire_issuer(&mut self, issuer: Issuer) {
        let keeps_retired_issuers = self.level() >= Level::V25;
        if !keeps_retired_issuers {
            return;
        }
        let retired = &mut self.state.machines.retired_issuers;
        retired.retain(|known| !has_same_authorities(known, &issuer));
        if retired.len() >= MAX_RETIRED_ISSUERS {
            retired.remove(0);
        }
        retired.push(issuer);
    }
}

fn has_same_authorities(one: &Issuer, other: &Issuer) -> bool {
    one.machines_authority == other.machines_authority && one.controllers_authority == other.controllers_authority
}
