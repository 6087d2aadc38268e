//! Applies a changed admission policy to the metalinks that exist already.
//!
//! A *metalink* is a virtual link with a promised rate, from a host (*endpoint*) to the network of one protocol
//! (*metanet*). The metanet's *policy* says which endpoints get one, and up to which rate. A metalink has a lease,
//! which `metalink.rs` renews again and again.
//!
//! A metalink is *automatic* if the policy has admitted it. Each of its renewals is judged by the policy of that
//! moment, like a new request. A metalink that an operator has granted is exempt, because that is the way to make an
//! exception from the policy.

use dmux_wire::MacAddr;

use super::{Level, Metalink, MetalinkId, Metanet, Model, Refusal};

/// What a metanet's policy does to an automatic metalink at its next renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyEffect {
    /// The metalink is renewed as it is.
    Keeps,
    /// The metalink is renewed with this rate, in bit/s.
    LowersTo(u64),
    /// The metalink is removed.
    Ends,
}

impl PolicyEffect {
    /// The effect on an automatic metalink of this endpoint, with this rate in bit/s.
    pub fn of(metanet: &Metanet, mac: MacAddr, rate: u64) -> Self {
        match metanet.admits(mac) {
            Ok(up_to) if rate <= up_to => Self::Keeps,
            Ok(up_to) => Self::LowersTo(up_to),
            Err(_) => Self::Ends,
        }
    }

    /// The effect of the present policy on a metalink, automatic or not.
    pub fn at_next_renewal(model: &Model, metalink: &Metalink) -> Self {
        if is_automatic(model, metalink.id()) { model.effect_of_policy(metalink) } else { Self::Keeps }
    }
}

/// Whether the policy applies to a metalink's renewals. Before format version 27 it applied to none.
pub fn is_automatic(model: &Model, id: MetalinkId) -> bool {
    model.state.access.automatic.contains(&id)
}

impl Model {
    /// The effect that the present policy has on a metalink if it is automatic.
    fn effect_of_policy(&self, metalink: &Metalink) -> PolicyEffect {
        // A metanet cannot be removed while it has metalinks.
        let Some(metanet) = self.metanet(metalink.metanet) else { return PolicyEffect::Keeps };
        PolicyEffect::of(metanet, metalink.endpoint.mac, metalink.rate)
    }

    /// Records whether the policy has admitted a metalink's latest claim.
    pub(super) fn set_automatic(&mut self, id: MetalinkId, is_automatic: bool) {
        if is_automatic && self.level() >= Level::V27 {
            self.state.access.automatic.insert(id);
        } else {
            self.state.access.automatic.remove(&id);
        }
    }

    /// Exempts a metalink that an operator has raised to a rate which the policy would not grant.
    pub(super) fn exempt_if_above_policy(&mut self, metalink: &Metalink) {
        if self.effect_of_policy(metalink) != PolicyEffect::Keeps {
            self.set_automatic(metalink.id(), false);
        }
    }

    /// Classifies the metalinks of an older format version, which has not recorded who granted them. Only those within
    /// the policy count as automatic, so that an upgrade ends none.
    pub(super) fn find_automatic_metalinks(&mut self) {
        let metalinks = self.state.access.metalinks.values();
        let admitted = metalinks.filter(|metalink| self.effect_of_policy(metalink) == PolicyEffect::Keeps);
        self.state.access.automatic = admitted.map(Metalink::id).collect();
    }

    /// The rate with which a metalink is renewed, in bit/s. Removes the metalink if the policy no longer admits it.
    pub(super) fn enforce_policy(&mut self, at: u64, metalink: &Metalink) -> Result<u64, Refusal> {
        match PolicyEffect::at_next_renewal(self, metalink) {
            PolicyEffect::Keeps => Ok(metalink.rate),
            PolicyEffect::LowersTo(rate) => Ok(rate),
            PolicyEffect::Ends => {
                self.remove_metalink(at, metalink.id(), None);
                Err(Refusal::NoLongerAdmitted)
            }
        }
    }
}
