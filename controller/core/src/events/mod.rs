//! Events for operators (`dmux watch`), computed as differences between two states. Nothing here does IO.
//!
//! The controller's event loop has three sources of differences:
//!
//! - [`Follower::follow`] compares the replicated state: the registrations of protocol routers, the gateways, and the
//!   configuration.
//! - [`observation_events`] compares this gateway's own observations: unreachable gateways, and routers that are
//!   suppressed for flapping.
//! - [`choice_events`] compares the gateways that this one has chosen for each *destination*, a pair of protocol and
//!   provider.
//!
//! The event loop creates the remaining kinds of [`ClusterEvent`] itself.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::GatewayId;

use crate::announce::health;
use crate::groups::MemberChange;
use crate::model::{Change, Destination, Endpoint, Gateway, MetalinkId, Model, Registered, RegistrationKey};
use crate::plan::State;
use crate::selection::{Choice, LocalState, Selection};

#[doc(hidden)]
pub use crate::compat::events::*;

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterEvent {
    /// A registration was added.
    Registered(Registered),
    /// A registration changed; the text lists the changes.
    Changed(Registered, String),
    /// A router's keepalives arrive at a different gateway, which has taken its registration over.
    Adopted {
        /// The previous gateway.
        from: GatewayId,
        /// The current registration.
        now: Registered,
    },
    /// A router registered again without changes.
    Renewed(Registered),
    /// A registration was removed by deregistration, expiry or revocation.
    Gone(Registered),
    /// A gateway was added.
    GatewayAdded(Gateway),
    /// A gateway's addresses or controller changed.
    GatewayChanged(Gateway),
    /// A gateway was removed.
    GatewayRemoved(Gateway),
    /// A gateway became reachable (`true`) or unreachable for this one's probes.
    Reachable(GatewayId, bool),
    /// A destination is served by a different gateway.
    Choice {
        destination: Destination,
        /// The previous choice.
        before: Option<Choice>,
        /// The current choice.
        now: Option<Choice>,
    },
    /// The state of the switch changed.
    Switch {
        before: State,
        now: State,
        /// The reason, or the updates that the switch refused.
        detail: String,
    },
    /// This gateway announces its anycast prefixes, or withdraws them.
    Announcement {
        before: health::State,
        now: health::State,
        /// The reason; empty if there is nothing to explain.
        detail: String,
    },
    /// A member of an anycast group joined at this gateway, left it, or changed its state.
    Member(MemberChange),
    /// A router of this gateway fell silent (`false`), or sends again.
    Liveness(RegistrationKey, bool),
    /// A router was suppressed for flapping (`true`), or is used again.
    Dampened(RegistrationKey, bool),
    /// The cluster's configuration was replaced; its version.
    Config(u64),
    /// The switch cannot be programmed for a metalink, the virtual link of a host (*endpoint*) on an access LAN. So its
    /// grant is rolled back.
    GivenBack { metalink: MetalinkId, endpoint: Endpoint, why: String },
    /// An endpoint exceeds its rate. At most one event a second for each metalink.
    Violation {
        /// The metalink; `None` for the control channel on which the endpoint negotiates its metalinks.
        metalink: Option<MetalinkId>,
        endpoint: Endpoint,
        /// Number of violations since the controller started.
        times: u64,
    },
}

/// Computes events from changes of the replicated state. The model's journal names the changed items, but not their old
/// values. So a follower holds a copy of all registrations and gateways, and exists only while there are subscribers.
#[derive(Debug)]
pub struct Follower {
    registrations: BTreeMap<RegistrationKey, Registered>,
    gateways: BTreeMap<GatewayId, Gateway>,
    config_version: u64,
    /// The Raft log index of the copied state.
    applied: u64,
}

impl Follower {
    /// Starts at this state.
    pub fn new(model: &Model) -> Self {
        Self {
            registrations: model.registrations().map(|known| (known.registration.key, known.clone())).collect(),
            gateways: model.gateways().map(|gateway| (gateway.id, gateway.clone())).collect(),
            config_version: model.config().version,
            applied: model.applied(),
        }
    }

    /// The log index of the last state.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Number of registrations and gateways in that state.
    pub fn counts(&self) -> (usize, usize) {
        (self.registrations.len(), self.gateways.len())
    }

    /// The events since the last state. The cost depends on the number of changes, unless the journal does not reach
    /// back that far.
    pub fn follow(&mut self, model: &Model) -> Vec<ClusterEvent> {
        let changes = match model.changes_after(self.applied) {
            Some(mut changes) => {
                // Several changes of the same item give one event.
                changes.sort_unstable();
                changes.dedup();
                changes
            }
            None => self.all_items(model),
        };

        let mut events = Vec::new();
        for change in changes {
            match change {
                Change::Registration(key) => events.extend(self.follow_registration(model, key)),
                Change::Gateway(id) => events.extend(self.follow_gateway(model, id)),
                Change::Config => events.extend(self.follow_config(model)),
                _ => {}
            }
        }
        self.applied = model.applied();
        events
    }

    /// Every item of the last state and of the new one, as if all had changed.
    fn all_items(&self, model: &Model) -> Vec<Change> {
        let mut gateways: BTreeSet<_> = self.gateways.keys().copied().collect();
        gateways.extend(model.gateways().map(|gateway| gateway.id));
        let mut registrations: BTreeSet<_> = self.registrations.keys().copied().collect();
        registrations.extend(model.registrations().map(|known| known.registration.key));

        let gateways = gateways.into_iter().map(Change::Gateway);
        let registrations = registrations.into_iter().map(Change::Registration);
        gateways.chain(registrations).chain([Change::Config]).collect()
    }

    /// Updates the copy of a registration. Returns the event, if it has changed.
    fn follow_registration(&mut self, model: &Model, key: RegistrationKey) -> Option<ClusterEvent> {
        let Some(now) = model.registration(&key).cloned() else {
            return self.registrations.remove(&key).map(ClusterEvent::Gone);
        };
        let Some(before) = self.registrations.insert(key, now.clone()) else {
            return Some(ClusterEvent::Registered(now));
        };

        if before == now {
            return None;
        }
        if before.registration.gateway != now.registration.gateway {
            return Some(ClusterEvent::Adopted { from: before.registration.gateway, now });
        }
        let changes = changed_attributes(&before, &now);
        if changes.is_empty() {
            Some(ClusterEvent::Renewed(now))
        } else {
            Some(ClusterEvent::Changed(now, changes.join(", ")))
        }
    }

    /// Updates the copy of a gateway. Returns the event, if it has changed.
    fn follow_gateway(&mut self, model: &Model, id: GatewayId) -> Option<ClusterEvent> {
        let Some(now) = model.gateway(id) else {
            return self.gateways.remove(&id).map(ClusterEvent::GatewayRemoved);
        };
        match self.gateways.insert(id, now.clone()) {
            None => Some(ClusterEvent::GatewayAdded(now.clone())),
            Some(before) if before == *now => None,
            Some(_) => Some(ClusterEvent::GatewayChanged(now.clone())),
        }
    }

    fn follow_config(&mut self, model: &Model) -> Option<ClusterEvent> {
        let version = model.config().version;
        if version == self.config_version {
            return None;
        }
        self.config_version = version;
        Some(ClusterEvent::Config(version))
    }
}

/// The changed attributes of a registration, apart from its time stamps.
fn changed_attributes(before: &Registered, now: &Registered) -> Vec<String> {
    let old = &before.registration;
    let new = &now.registration;

    let mut changes = Vec::new();
    if old.weight != new.weight {
        changes.push(format!("weight {} instead of {}", new.weight, old.weight));
    }
    if old.provider != new.provider {
        changes.push(format!("provider {} instead of {}", new.provider, old.provider));
    }
    if old.public_key != new.public_key {
        changes.push("another key".into());
    }
    match (old.draining, new.draining) {
        (None, Some(_)) => changes.push("it drains: no new clients".into()),
        (Some(_), None) => changes.push("it stopped draining".into()),
        _ => {}
    }
    if before.router != now.router {
        changes.push(format!("router index {} instead of {}", now.router, before.router));
    }
    changes
}

/// Events for gateways whose reachability changed, and for routers whose suppression did.
pub fn observation_events(before: &LocalState, now: &LocalState) -> Vec<ClusterEvent> {
    let gone = now.unreachable.difference(&before.unreachable).map(|&id| ClusterEvent::Reachable(id, false));
    let back = before.unreachable.difference(&now.unreachable).map(|&id| ClusterEvent::Reachable(id, true));
    let suppressed = now.dampened.difference(&before.dampened).map(|&key| ClusterEvent::Dampened(key, true));
    let reused = before.dampened.difference(&now.dampened).map(|&key| ClusterEvent::Dampened(key, false));
    gone.chain(back).chain(suppressed).chain(reused).collect()
}

/// The choice for each destination.
pub type Choices = BTreeMap<Destination, Choice>;

/// The choices of a selection, without its other state.
pub fn choices(selection: &Selection) -> Choices {
    selection.iter().map(|(destination, chosen)| (destination, chosen.choice.clone())).collect()
}

/// Events for destinations with a changed choice.
pub fn choice_events(before: &Choices, now: &Choices) -> Vec<ClusterEvent> {
    let gone = before.keys().filter(|&destination| !now.contains_key(destination));
    let mut events = Vec::new();
    for &destination in gone.chain(now.keys()) {
        let before = before.get(&destination);
        let now = now.get(&destination);
        if before != now {
            events.push(ClusterEvent::Choice { destination, before: before.cloned(), now: now.cloned() });
        }
    }
    events
}

#[cfg(test)]
mod tests;
