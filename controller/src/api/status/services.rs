//! The findings about routers, groups and peers that follow from the replicated state. Pure.

use std::ops::Bound;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_wire::units::date;

use super::findings::Findings;
use crate::internal::statistics::ListedMember;
use crate::model::peering::{Lost, PeerCluster, RefusalCount};
use crate::model::{Group, Model, Registered, RegistrationKey};
use crate::problem::Problem;

/// Time for which a refusal of a peer is a finding.
const REFUSAL_SHOWN_MS: u64 = 600_000;

/// Routers that are drained or suppressed.
pub(super) fn routers(findings: &mut Findings, model: &Model, now_ms: u64) {
    for (key @ RegistrationKey { protocol, router }, _) in model.suppressed(now_ms) {
        let registration = model.registration(&key).map(|known| &known.registration);
        findings.add(Severity::Warning, Kind::RouterSuppressed, registration.map(|known| known.gateway), || {
            let name = registration.map_or_else(|| router.to_string(), |known| format!("{} ({router})", known.name));
            let cause = format!("router {name} of protocol {protocol} is suppressed, because it has changed too often");
            Problem::new(cause, format!("`dmux router clear-penalty {router}`, once it is stable"))
        });
    }
    // The draining of a peer's router is that cluster's business.
    let is_own =
        |known: &&Registered| !model.is_imported(&known.registration) || model.is_drained(&known.registration.key);
    for Registered { registration, .. } in model.draining().filter(is_own) {
        findings.add(Severity::Warning, Kind::Drained, Some(registration.gateway), || {
            let RegistrationKey { protocol, router } = registration.key;
            let remedy = match model.is_drained(&registration.key) {
                true => format!("`dmux router undrain {router}`"),
                false => "it drains at its own request; SIGUSR1 to its `dmux router` ends that".to_owned(),
            };
            Problem::new(format!("router {} ({router}) of protocol {protocol} is drained", registration.name), remedy)
        });
    }
}

/// Peers whose exports do not arrive, or were refused recently.
pub(super) fn peers(findings: &mut Findings, model: &Model, now_ms: u64) {
    for peer @ PeerCluster { name, .. } in model.peers() {
        if let Some(Lost { since, why }) = &peer.lost {
            findings.add(Severity::Warning, Kind::PeerLost, None, || {
                let expiry = date(since.saturating_add(peer.settings.expire_after_ms.into()));
                let imports =
                    if peer.has_imports() { format!("; its imports expire at {expiry}") } else { String::new() };
                let remedy = format!(
                    "check the path to {}, or `dmux peer remove {name}`",
                    peer.description.addresses.join(", ")
                );
                Problem::new(format!("peer {name} is not connected: {why}{imports}"), remedy)
            });
        }
        let recent = peer.refusals.values().filter(|refusal| refusal.at.saturating_add(REFUSAL_SHOWN_MS) > now_ms);
        let is_other = |refusal: &&RefusalCount| peer.lost.as_ref().is_none_or(|lost| lost.why != refusal.text);
        if let Some(last) = recent.filter(is_other).max_by_key(|refusal| refusal.at) {
            findings.add(Severity::Warning, Kind::PeerRefused, None, || {
                let remedy = format!("ask its operator, or change the imports with `dmux peer set {name}`");
                Problem::new(format!("peer {name} was refused: {}", last.text), remedy)
            });
        }
    }
}

/// The members of this gateway that an operator has drained. The setting outlasts its member, and is no fault by itself.
pub(super) fn drained_members(findings: &mut Findings, model: &Model, members: &[ListedMember]) {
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

/// Groups whose clients a peer gets, and refuses.
pub(super) fn groups_at_peers(findings: &mut Findings, model: &Model) {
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
