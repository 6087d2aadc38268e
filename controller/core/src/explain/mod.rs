//! Explains where the packets of a client go (`dmux explain`).
//!
//! A client asks for a *destination*, a pair of protocol and provider, and the gateway sends it to one of the protocol
//! routers for that. The answer to a [`Question`] has two parts:
//!
//! - A [`Walk`] finds the table entries that a packet of the client hits, and so its router. It works on the entries
//!   that the controller wants in the switch (the *plan*), or on those that the switch has.
//! - [`explain`] gives a [`Reason`] why each other router of the protocol does not get the client. It retraces the
//!   decisions of `selection/`: health first, then distance, and last the hash *bucket* of the client's address.
//!
//! A client may also be a host on an access LAN, whose packets arrive by a virtual link: a *metalink*, numbered by its
//! *MLI*. Nothing here does IO or changes state.

mod lookup;
mod metalink;
mod outcome;
mod presence;
mod walk;

use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::{GatewayId, ProtocolId, ProviderId};

pub use lookup::{Hop, Lookup};
pub use metalink::{Metaframe, all_not_programmed, not_programmed};
pub use outcome::Outcome;
pub use presence::{ClientSeen, Leaving, Presence};
pub use walk::Walk;

use crate::model::{Destination, Fingerprint, Model, Policy, Registered, RegistrationKey, RevokedRouter};
use crate::selection::{Choice, Distance, Distances, LocalState, Members, margin_us, members};

/// Maximum rejected routers in an explanation; the rest are counted.
pub const MAX_REJECTED: usize = 256;

/// The packets to explain. A packet from a metalink counts as the tunnelled packet into which the switch converts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question {
    /// The client's address. 0.x.y.z represents the metalink with that MLI.
    pub client: Ipv4Addr,
    /// The client's UDP port, which matters only for ECMP routes. For a metalink, the gateway id.
    pub client_port: u16,
    /// The destination service address. For a metalink, the gateway's own address.
    pub service: Ipv4Addr,
    /// The requested protocol and provider.
    pub destination: Destination,
    /// Path by which the packet arrives.
    pub way: Ingress,
}

/// Path by which a packet arrives at the switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ingress {
    /// Tunnelled, from the network: the table `source_guard` checks its source.
    Outside,
    /// Tunnelled, from the controller or translated from IPv6: skips `source_guard`.
    Controller,
    /// From a metalink.
    Metalink(Metaframe),
}

/// Reason why a router does not get the client's packets. The first applicable reason, in the order of selection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The client requests a different provider.
    OtherProvider { asked: ProviderId },
    /// Its keepalives no longer arrive at this gateway, so it counts as dead.
    Silent,
    /// Suppressed for flapping (RFC 2439).
    Dampened,
    /// Its gateway does not answer probes, and there are routers at a gateway that does.
    Suspect,
    /// It drains: it keeps its clients and gets no new ones, and this client would be new.
    Draining,
    /// The chosen router is closer, by the distance to its gateway or, depending on the policy, by the total distance.
    Farther {
        /// Difference of the distances.
        by: Duration,
    },
    /// Closer than the chosen router, but by less than the hysteresis.
    NotMarkedlyCloser {
        /// Difference of the distances.
        by: Duration,
    },
    /// Its distance is unknown, and that of the chosen router is known.
    Unmeasured,
    /// As far as the chosen router.
    AsFar,
    /// In the chosen set, but the client's bucket belongs to a different router.
    OtherBucket {
        /// The client's bucket.
        bucket: u16,
    },
    /// It gets the new clients of the bucket, but this client stays at the draining router.
    KeptByDraining,
    /// A key of its certificates is revoked, which ended its registration.
    Revoked { key: Fingerprint },
    /// It should be chosen, but the plan is not updated yet.
    NotPlannedYet,
}

impl Reason {
    /// A stable identifier for programs.
    pub fn code(&self) -> &'static str {
        match self {
            Self::OtherProvider { .. } => "other_provider",
            Self::Silent => "silent",
            Self::Dampened => "dampened",
            Self::Suspect => "suspect",
            Self::Draining => "draining",
            Self::Farther { .. } => "farther",
            Self::NotMarkedlyCloser { .. } => "not_markedly_closer",
            Self::Unmeasured => "unmeasured",
            Self::AsFar => "as_far",
            Self::OtherBucket { .. } => "other_bucket",
            Self::KeptByDraining => "kept_by_draining",
            Self::Revoked { .. } => "revoked",
            Self::NotPlannedYet => "not_planned_yet",
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |d: &Duration| d.as_secs_f64() * 1000.0;
        match self {
            Self::OtherProvider { asked } => write!(f, "the client requests provider {asked}"),
            Self::Silent => f.write_str("its keepalives have stopped, or it answers no checks"),
            Self::Dampened => f.write_str("it flapped, and is dampened for a while"),
            Self::Suspect => f.write_str("its gateway does not answer"),
            Self::Draining => f.write_str("it drains: it gets no new clients"),
            Self::Farther { by } => write!(f, "it is farther by {:.3} ms", ms(by)),
            Self::NotMarkedlyCloser { by } => {
                write!(f, "it is closer by {:.3} ms, which is too little for a change of the chosen one", ms(by))
            }
            Self::Unmeasured => f.write_str("its distance is not known"),
            Self::AsFar => f.write_str("it is no closer than the chosen one"),
            Self::OtherBucket { bucket } => write!(f, "bucket {bucket} of the set belongs to another router"),
            Self::KeptByDraining => {
                f.write_str("it gets the new clients of the bucket, but this one stays at the draining router")
            }
            Self::Revoked { key } => write!(f, "key {key} of its certificates is revoked"),
            Self::NotPlannedYet => f.write_str("it has just become a candidate: the plan is being changed"),
        }
    }
}

/// A router that was not chosen, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejected {
    pub registered: Registered,
    pub reason: Reason,
}

/// The result of selection for one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The router that gets the client's packets.
    pub chosen: Option<Registered>,
    /// The protocol's selection policy, which defines "closer" and "farther".
    pub policy: Policy,
    /// Round trip to the chosen gateway; `None` if it is this gateway, or if it is unknown.
    pub distance: Option<Duration>,
    /// All other routers of the protocol: first those of the chosen gateway, then by distance. At most
    /// [`MAX_REJECTED`].
    pub rejected: Vec<Rejected>,
    /// Number of routers omitted from `rejected`.
    pub left_out: usize,
    /// Routers of the protocol that are suppressed for flapping, are not registered, and cannot register yet. At most
    /// [`MAX_REJECTED`].
    pub held_out: Vec<RegistrationKey>,
    /// Routers of the protocol that a revocation removed, each with the revoked key. At most [`MAX_REJECTED`].
    pub revoked: Vec<(RevokedRouter, Fingerprint)>,
}

/// Gives a reason for every router of the protocol. `planned` is the walk of the client's packet through the plan, and
/// `choice` the selection for the destination.
pub fn explain(
    model: &Model,
    local: &LocalState,
    destination: Destination,
    choice: Option<&Choice>,
    planned: &Walk,
) -> Explanation {
    let protocol = destination.protocol;
    let policy = model.config().protocol(protocol).policy;
    let distances = Distances::new(model, local);

    let mut routers = routers_by_distance(model, protocol, choice, &distances);
    let planned_router = planned.router();
    let chosen_position = routers.iter().position(|registered| Some(registered.router) == planned_router);
    let chosen = chosen_position.map(|position| routers.remove(position));

    // `choice.pool` has the chosen gateways, and the members are their routers that share the clients.
    let members = choice.map(|choice| members(model, local, destination, &choice.pool)).unwrap_or_default();
    let finder =
        ReasonFinder { model, local, distances: &distances, destination, policy, choice, members, chosen, planned };
    let mut rejected = Vec::new();
    for &registered in routers.iter().take(MAX_REJECTED) {
        rejected.push(Rejected { registered: registered.clone(), reason: finder.reason(registered) });
    }

    let is_held_out = |key: &&RegistrationKey| key.protocol == protocol && model.registration(key).is_none();
    let revoked = model.revoked_routers(protocol).take(MAX_REJECTED);
    Explanation {
        chosen: chosen.cloned(),
        policy,
        distance: choice.and_then(|choice| round_trip(model, &distances, choice.gateway)),
        rejected,
        left_out: routers.len().saturating_sub(MAX_REJECTED),
        held_out: local.dampened.iter().filter(is_held_out).take(MAX_REJECTED).copied().collect(),
        revoked: revoked.map(|(key, router)| (router.clone(), *key)).collect(),
    }
}

/// All routers of a protocol: first those at the chosen gateways, then by the distance of their gateways.
fn routers_by_distance<'a>(
    model: &'a Model,
    protocol: ProtocolId,
    choice: Option<&Choice>,
    distances: &Distances,
) -> Vec<&'a Registered> {
    let any_provider = Destination::any(protocol);
    let mut gateways: Vec<GatewayId> = model.gateways_serving(any_provider).collect();
    gateways.sort_by_key(|&gateway| {
        let is_chosen = choice.is_some_and(|choice| choice.pool.contains(&gateway));
        (!is_chosen, distances.to(gateway), gateway)
    });
    gateways.into_iter().flat_map(|gateway| model.serving(any_provider, gateway)).collect()
}

/// The distance to a gateway, without the margin that selection adds if it is in another operator's cluster. `None` for
/// this gateway, and if it is unknown.
fn round_trip(model: &Model, distances: &Distances, gateway: GatewayId) -> Option<Duration> {
    match distances.to(gateway) {
        // A gateway that answers no probes has `u64::MAX` if it was never measured.
        Distance::Measured(us) | Distance::Suspect(us) if us != u64::MAX => {
            Some(Duration::from_micros(us.saturating_sub(margin_us(model, gateway))))
        }
        _ => None,
    }
}

/// Inputs for the search of a reason.
struct ReasonFinder<'a> {
    model: &'a Model,
    local: &'a LocalState,
    distances: &'a Distances,
    destination: Destination,
    policy: Policy,
    choice: Option<&'a Choice>,
    /// The routers that share the clients.
    members: Members,
    chosen: Option<&'a Registered>,
    planned: &'a Walk,
}

impl ReasonFinder<'_> {
    fn reason(&self, registered: &Registered) -> Reason {
        let registration = &registered.registration;
        if !Destination::served_by(registration).contains(&self.destination) {
            return Reason::OtherProvider { asked: self.destination.provider };
        }
        if self.local.dampened.contains(&registration.key) {
            return Reason::Dampened;
        }
        if !self.local.is_live(registration) {
            return Reason::Silent;
        }

        let reason = match self.choice {
            None => Reason::NotPlannedYet,
            Some(_) if self.members.get(&registration.key).is_some() => self.reason_by_bucket(registered),
            Some(choice) => self.reason_by_distance(registered, choice),
        };
        let is_close_enough = matches!(reason, Reason::OtherBucket { .. } | Reason::NotPlannedYet);
        if is_close_enough && registration.draining.is_some() { Reason::Draining } else { reason }
    }

    /// The reason for a router that shares the destination's clients, but does not get this client.
    fn reason_by_bucket(&self, registered: &Registered) -> Reason {
        let succeeds_draining_router = self.planned.leaving().is_some_and(|leaving| leaving.heir == registered.router);
        if succeeds_draining_router {
            return Reason::KeptByDraining;
        }
        match self.planned.bucket() {
            Some(bucket) => Reason::OtherBucket { bucket },
            None => Reason::NotPlannedYet,
        }
    }

    /// The reason for a live router that gets none of the destination's clients, by the distance that the policy
    /// compares.
    fn reason_by_distance(&self, registered: &Registered, choice: &Choice) -> Reason {
        match self.chosen {
            Some(chosen) if self.policy == Policy::ClosestRouter => {
                reason_from_distances(self.total_distance(registered), self.total_distance(chosen))
            }
            _ => reason_from_distances(
                self.distances.to(registered.registration.gateway),
                self.distances.to(choice.gateway),
            ),
        }
    }

    /// The total distance to a router through its gateway, as in [`Policy::ClosestRouter`].
    fn total_distance(&self, registered: &Registered) -> Distance {
        let registration = &registered.registration;
        let rtt_us = self.model.router_rtt(&registration.key).map(u64::from);
        self.distances.to(registration.gateway).plus_router(rtt_us)
    }
}

/// The reason that follows from the distances of a rejected router and the chosen one.
fn reason_from_distances(rejected: Distance, chosen: Distance) -> Reason {
    let micros = Duration::from_micros;
    match (rejected, chosen) {
        (Distance::Suspect(rejected_us), Distance::Suspect(chosen_us))
        | (Distance::Measured(rejected_us), Distance::Measured(chosen_us)) => match rejected_us.cmp(&chosen_us) {
            std::cmp::Ordering::Less => Reason::NotMarkedlyCloser { by: micros(chosen_us - rejected_us) },
            std::cmp::Ordering::Equal => Reason::AsFar,
            std::cmp::Ordering::Greater => Reason::Farther { by: micros(rejected_us - chosen_us) },
        },
        (Distance::Suspect(_), _) => Reason::Suspect,
        (Distance::Measured(rejected_us), Distance::Own) => Reason::Farther { by: micros(rejected_us) },
        (Distance::Unknown, Distance::Unknown) => Reason::AsFar,
        (Distance::Unknown, _) => Reason::Unmeasured,
        // Selection prefers such a distance without hysteresis, so the plan is not updated yet.
        (Distance::Own | Distance::Measured(_), _) => Reason::NotPlannedYet,
    }
}

#[cfg(test)]
mod tests;
