//! The findings of `dmux status` that follow from the replicated state: about protocol routers, anycast groups, and
//! peers, which are other operators' clusters. Pure.
//!
//! A finding is a problem with a severity, a cause and a remedy. A router is a daemon that serves one protocol's
//! clients; it is suppressed while it flaps. A group is a load-balanced address and port, and its members are its
//! servers. A drained router or member gets no new clients. A peer exports its routers to this cluster, and is "lost"
//! while it is not connected.

use std::ops::Bound;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_wire::units::date;

use super::findings::Findings;
use crate::internal::model::peering::{Lost, PeerCluster, RefusalCount};
use crate::internal::model::{Group, Model, Registered, Registration, RegistrationKey};
use crate::internal::statistics::ListedMember;
use crate::problem::Problem;

/// Time for which a refusal of a peer is a finding.
const REFUSAL_SHOWN_MS: u64 = 600_000;

/// Routers that are drained or suppressed.
pub(super) fn check_routers(findings: &mut Findings, model: &Model, now_ms: u64) {
    for (key, _) in model.suppressed(now_ms) {
        let registration = model.registration(&key).map(|known| &known.registration);
        let gateway = registration.map(|known| known.gateway);
        findings.add(Severity::Warning, Kind::RouterSuppressed, gateway, || suppressed_router(key, registration));
    }

    for Registered { registration, .. } in model.draining() {
        // The draining of a peer's router is that cluster's business, unless an operator of this one has asked for it.
        let is_by_operator = model.is_drained(&registration.key);
        if is_by_operator || !model.is_imported(registration) {
            let gateway = Some(registration.gateway);
            findings.add(Severity::Warning, Kind::Drained, gateway, || drained_router(registration, is_by_operator));
        }
    }
}

/// A suppressed router need not be registered.
fn suppressed_router(
    RegistrationKey { protocol, router }: RegistrationKey,
    registration: Option<&Registration>,
) -> Problem {
    let name = match registration {
        Some(known) => format!("{} ({router})", known.name),
        None => router.to_string(),
    };
    let cause = format!("router {name} of protocol {protocol} is dampened, because it has changed too often");
    Problem::new(cause, format!("`dmux router clear-penalty {router}`, once it is stable"))
}

fn drained_router(registration: &Registration, is_by_operator: bool) -> Problem {
    let RegistrationKey { protocol, router } = registration.key;
    let remedy = if is_by_operator {
        format!("`dmux router undrain {router}`")
    } else {
        "it drains at its own request; SIGUSR1 to its `dmux router` ends that".to_owned()
    };
    Problem::new(format!("router {} ({router}) of protocol {protocol} is drained", registration.name), remedy)
}

/// Peers whose exports do not arrive, or were refused recently.
pub(super) fn check_peers(findings: &mut Findings, model: &Model, now_ms: u64) {
    for peer in model.peers() {
        if let Some(lost) = &peer.lost {
            findings.add(Severity::Warning, Kind::PeerLost, None, || lost_peer(peer, lost));
        }
        if let Some(refusal) = last_recent_refusal(peer, now_ms) {
            findings.add(Severity::Warning, Kind::PeerRefused, None, || {
                let name = &peer.name;
                let remedy = format!("ask its operator, or change the imports with `dmux peer set {name}`");
                Problem::new(format!("peer {name} was refused: {}", refusal.text), remedy)
            });
        }
    }
}

fn lost_peer(peer: &PeerCluster, Lost { since, why }: &Lost) -> Problem {
    let name = &peer.name;
    let mut cause = format!("peer {name} is not connected: {why}");
    if peer.has_imports() {
        let expiry = date(since.saturating_add(peer.settings.expire_after_ms.into()));
        cause += &format!("; its imports expire at {expiry}");
    }

    let addresses = peer.description.addresses.join(", ");
    Problem::new(cause, format!("check the path to {addresses}, or `dmux peer remove {name}`"))
}

/// A refusal that is also the reason why the peer is lost is left out, because that finding has its text.
fn last_recent_refusal(peer: &PeerCluster, now_ms: u64) -> Option<&RefusalCount> {
    let recent = peer.refusals.values().filter(|refusal| refusal.at.saturating_add(REFUSAL_SHOWN_MS) > now_ms);
    let unreported = recent.filter(|refusal| peer.lost.as_ref().is_none_or(|lost| lost.why != refusal.text));
    unreported.max_by_key(|refusal| refusal.at)
}

/// The members of this gateway that an operator has drained. Only present members are reported, because the setting
/// stays after its member has left.
pub(super) fn check_drained_members(findings: &mut Findings, model: &Model, members: &[ListedMember]) {
    for &ListedMember { group, member, .. } in members {
        if model.member_settings(group).get(&member).is_some_and(|settings| settings.draining) {
            findings.add(Severity::Warning, Kind::Drained, None, || {
                let name = model.group(group).map_or("", |group| &group.name);
                let cause = format!("member {member} of group {name} ({group}) is drained");
                Problem::new(cause, format!("`dmux member undrain {group} {member}`"))
            });
        }
    }
}

/// Groups in a prefix that a peer announces, too. Some of their clients then arrive at that peer, which refuses them.
pub(super) fn check_groups_at_peers(findings: &mut Findings, model: &Model) {
    for Group { address, name, .. } in model.groups_from(Bound::Unbounded) {
        if let Some((peer, remedy)) = model.peer_at_group(*address) {
            findings.add(Severity::Critical, Kind::GroupUnserved, None, || {
                let cause = format!(
                    "peer {} announces {}, too, and refuses the clients of group {name} ({address})",
                    peer.name, peer.description.prefix
                );
                Problem::new(cause, remedy.to_owned())
            });
        }
    }
}
