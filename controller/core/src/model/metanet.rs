//! Metanets and their admission policies, with the operator's commands that add and remove them.
//!
//! A *metanet* is the network of one protocol, of one provider or of any. A host on an access LAN (an *endpoint*)
//! reaches it by a *metalink*: a virtual link with a promised rate. The metanet's policy says which endpoints get one
//! automatically, and up to which rate. Beyond that, the metanet's *owner*, the operator who runs it, can grant
//! metalinks by hand.

use std::collections::BTreeSet;
use std::ops::Bound;

use dmux_wire::{MacAddr, ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};

use super::access::MAX_RATE;
use super::{Destination, MAX_DESTINATIONS, Model, Refusal, Reply};

/// Maximum metanets: as many as there can be pairs of protocol and provider with routers.
pub const MAX_METANETS: usize = MAX_DESTINATIONS;
/// Maximum length of a metanet's name in bytes.
pub const MAX_METANET_NAME: usize = 64;
/// Maximum addresses on each of a metanet's lists, so that both fit into one command.
pub const MAX_LISTED: usize = 1024;

/// Admission policy for metalinks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// By the metanet's lists, up to this rate.
    Automatic {
        /// Maximum rate for one endpoint, in bit/s.
        up_to: u64,
    },
    /// The metanet's owner decides for each endpoint.
    ByOperator,
}

/// A metanet and its policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metanet {
    /// Protocol and provider; any provider if the metanet belongs to none in particular.
    pub id: Destination,
    /// Display name; at most [`MAX_METANET_NAME`] bytes.
    pub name: String,
    pub admission: Admission,
    /// If not empty, only these endpoints are admitted without the metanet owner.
    pub allow: BTreeSet<MacAddr>,
    /// Endpoints that are never admitted without the metanet owner.
    pub deny: BTreeSet<MacAddr>,
    /// Endpoints of one LAN may also exchange this metanet's frames directly, without a promised rate (`shared.rs`).
    pub multipoint: bool,
}

impl Metanet {
    /// A metanet for all endpoints, without multipoint metalinks.
    pub fn new(id: Destination, name: &str, admission: Admission) -> Self {
        Self { id, name: name.into(), admission, allow: BTreeSet::new(), deny: BTreeSet::new(), multipoint: false }
    }

    /// Maximum rate of an endpoint without the metanet owner's decision, in bit/s.
    ///
    /// # Errors
    /// [`Refusal::NotAdmitted`] if the endpoint is not admitted.
    pub(crate) fn admits(&self, mac: MacAddr) -> Result<u64, Refusal> {
        let refused = |why: &str| Err(Refusal::NotAdmitted(why.to_owned()));
        if self.deny.contains(&mac) {
            return refused("its deny list has the endpoint");
        }
        if !self.allow.is_empty() && !self.allow.contains(&mac) {
            return refused("its allow list does not have the endpoint");
        }
        match self.admission {
            Admission::ByOperator => refused("the owner of the metanet has to decide"),
            Admission::Automatic { up_to } => Ok(up_to),
        }
    }

    /// Validates the metanet. The error is a message for the user.
    pub fn check(&self) -> Result<(), String> {
        if self.id.protocol == ProtocolId(0) || self.id.provider == ProviderId(0) {
            return Err("protocol 0 and provider 0 are invalid; use provider 1 for any".into());
        }
        if self.name.is_empty() || self.name.len() > MAX_METANET_NAME {
            return Err(format!("its name has {} bytes; give 1 to {MAX_METANET_NAME}", self.name.len()));
        }
        if let Admission::Automatic { up_to } = self.admission
            && !(1..=MAX_RATE).contains(&up_to)
        {
            return Err(format!("{up_to} bit/s for an endpoint is not between 1 and {MAX_RATE}"));
        }

        for (list, addresses) in [("allow", &self.allow), ("deny", &self.deny)] {
            if addresses.len() > MAX_LISTED {
                return Err(format!("its {list} list has {} addresses; at most {MAX_LISTED}", addresses.len()));
            }
        }
        if let Some(mac) = self.allow.intersection(&self.deny).next() {
            return Err(format!("{mac} is on both lists"));
        }
        Ok(())
    }
}

/// A metanet's share of the capacity of all access links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MetanetUse {
    /// Number of its metalinks.
    pub metalinks: usize,
    /// Sum of their rates, in bit/s.
    pub rate: u64,
}

impl Model {
    /// The metanets, by protocol and provider.
    pub fn metanets(&self) -> impl ExactSizeIterator<Item = &Metanet> {
        self.state.access.metanets.values()
    }

    /// The metanets by protocol and provider, from a bound on.
    pub fn metanets_from(&self, from: Bound<Destination>) -> impl Iterator<Item = &Metanet> {
        self.state.access.metanets.range((from, Bound::Unbounded)).map(|(_, metanet)| metanet)
    }

    /// The metanet of a protocol and provider.
    pub fn metanet(&self, id: Destination) -> Option<&Metanet> {
        self.state.access.metanets.get(&id)
    }

    /// The capacity that a metanet uses.
    pub fn metanet_use(&self, id: Destination) -> MetanetUse {
        self.totals.metanet(id)
    }

    /// Adds a metanet, or replaces it. Existing metalinks meet the policy at their next renewal.
    pub(super) fn put_metanet(&mut self, metanet: &Metanet) -> Result<Reply, Refusal> {
        metanet.check().map_err(Refusal::BadMetanet)?;
        let metanets = &mut self.state.access.metanets;
        if metanets.len() >= MAX_METANETS && !metanets.contains_key(&metanet.id) {
            return Err(Refusal::TooManyMetanets(MAX_METANETS));
        }
        metanets.insert(metanet.id, metanet.clone());
        self.set_has_shared_mli(metanet.id, metanet.multipoint);
        Ok(Reply::Done)
    }

    /// Removes a metanet that has no metalinks, with the claims that wait for one.
    pub(super) fn remove_metanet(&mut self, id: Destination) -> Result<Reply, Refusal> {
        let MetanetUse { metalinks, .. } = self.totals.metanet(id);
        if metalinks > 0 {
            return Err(Refusal::MetanetInUse { metalinks });
        }

        self.state.access.metanets.remove(&id);
        self.set_has_shared_mli(id, false);
        self.state.access.waiting.retain(|_, waiting| {
            waiting.retain(|claim| claim.owner.metanet != id);
            !waiting.is_empty()
        });
        Ok(Reply::Done)
    }
}
