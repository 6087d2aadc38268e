//! For `Explain`: the controller's decision about a packet, as a message. It names the router that the plan gives the
//! client, and the reason against each other router of the protocol. `explain.rs` adds what it has read from the
//! switch. Pure.
//!
//! A router is a daemon that serves one protocol's clients. The plan is the set of entries that the controller wants
//! the switch to have, and a walk is the series of lookups that the packet makes in them. A hash puts each client into
//! a bucket, and each bucket has one router. A router is "suspect" if its gateway does not answer. A peer is another
//! operator's cluster, from which the chosen router may be imported.

use dmux_api::v1;
use dmux_wire::GatewayId;

use crate::actor::routers::explain::PlannedPath;
use crate::internal::explain::{self, Outcome, Presence, Question, Walk};
use crate::internal::model::Model;
use crate::messages::to_considered;
use crate::selection::{LocalState, client_hash};

/// A tick of the switch's idle times is 2 to the power of this number, in µs.
const TICK_BITS: u32 = 20;

/// The part of the answer that follows from the plan of gateway `own`.
pub(super) fn explanation(model: &Model, own: GatewayId, question: Question, plan: &PlannedPath) -> v1::Explanation {
    let Question { client, client_port, service: anycast_address, destination, .. } = question;
    let PlannedPath { local, choice, .. } = plan;
    // `there` is the walk of the client's packet, as opposed to that of its answer.
    let walk = &plan.planned.there;
    let explained = explain::explain(model, local, destination, choice.as_ref(), walk);
    let peer = explained.chosen.as_ref().and_then(|chosen| model.peer_at(chosen.registration.gateway));

    v1::Explanation {
        gateway: own.0.into(),
        gateway_name: model.gateway(own).map(|gateway| gateway.name.clone()).unwrap_or_default(),
        client: client.to_string(),
        client_port: client_port.into(),
        protocol: destination.protocol.0.into(),
        provider: destination.provider.0,
        service: anycast_address.to_string(),

        client_hash: client_hash(client).into(),
        bucket: walk.bucket().map(Into::into),
        chosen: explained.chosen.as_ref().map(to_considered),
        distance_us: explained.distance.and_then(|distance| u32::try_from(distance.as_micros()).ok()),
        policy: explained.policy.to_string(),
        suspect: choice.as_ref().is_some_and(|choice| choice.suspect),
        peer: peer.map(|peer| peer.name.clone()).unwrap_or_default(),
        peer_margin_ms: peer.map_or(0, |peer| peer.settings.margin_ms),
        draining: walk.leaving().map(|leaving| draining(model, leaving)),
        next_gateway: plan.backup.as_ref().map(|backup| backup.gateway.0.into()),
        left_out: explained.left_out as u64,
        rejected: rejected_routers(explained),

        planned_outcome: outcome(walk, local),
        switch_state: plan.switch.to_string(),
        applied: plan.applied,
        ..Default::default()
    }
}

/// The routers that the client does not get: the registered ones, then those that may not register yet, then revoked
/// ones.
fn rejected_routers(explained: explain::Explanation) -> Vec<v1::Rejected> {
    let mut rejected = Vec::new();
    for explain::Rejected { registered, reason, .. } in explained.rejected {
        let router = Some(to_considered(&registered));
        rejected.push(v1::Rejected { router, reason: reason.code().into(), detail: reason.to_string() });
    }

    // These have flapped, and are not registered at present.
    for key in explained.held_out {
        rejected.push(v1::Rejected {
            router: Some(v1::Considered { address: key.router.to_string(), ..Default::default() }),
            reason: explain::Reason::Dampened.code().into(),
            detail: "it is dampened because it flapped, and may not register yet".into(),
        });
    }

    for (registration, key) in explained.revoked {
        let router = Some(v1::Considered {
            address: registration.key.router.to_string(),
            name: registration.name,
            provider: registration.provider.0,
            gateway: registration.gateway.0.into(),
            ..Default::default()
        });
        let reason = explain::Reason::Revoked { key };
        rejected.push(v1::Rejected { router, reason: reason.code().into(), detail: reason.to_string() });
    }
    rejected
}

/// The draining router in the client's bucket. It keeps its present clients, and another router, its heir, gets the new
/// ones. The switch tells them apart by the time of each client's last packet, which is in the register `cell`.
fn draining(model: &Model, leaving: explain::Leaving) -> v1::Draining {
    let router_at = |index| model.registrations().find(|registered| registered.router == index).map(to_considered);
    let silent_ms = match leaving.presence {
        Presence::Present { silent } | Presence::Idle { silent } => Some(silent.as_millis() as u64),
        Presence::Learning | Presence::New | Presence::Unknown => None,
    };
    v1::Draining {
        router: router_at(leaving.router),
        heir: router_at(leaving.heir),
        client: leaving.presence.code().into(),
        silent_ms,
        idle_ms: (u64::from(leaving.idle) << TICK_BITS) / 1000,
        cell: leaving.cell,
        cell_read: false,
    }
}

/// What happens to the packet at the end of a walk through the tables, as text. It mentions a port without a link and a
/// next hop that does not answer, which the tables do not show.
pub(super) fn outcome(walk: &Walk, local: &LocalState) -> String {
    let Some(outcome) = walk.outcome() else { return String::new() };
    if let Some(port) = outcome.port()
        && local.ports_down.contains(&port)
    {
        return format!("{outcome}; port {port} has no link");
    }

    if let Outcome::Sent { neighbour, .. } = outcome
        && let Some(hop) = local.next_hops.values().find(|hop| !hop.is_reachable && hop.mac == Some(neighbour))
    {
        return format!("{outcome}; {} does not answer ARP requests", hop.address);
    }
    outcome.to_string()
}
