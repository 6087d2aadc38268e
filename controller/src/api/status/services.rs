//! The findings about routers and groups, from the replicated state and this gateway's observations. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_wire::ProviderId;
use dmux_wire::units::date;

use super::findings::Findings;
use crate::api::status_memory::RecentProtocols;
use crate::model::peering::{Lost, PeerCluster, RefusalCount};
use crate::model::{Destination, Group, Model, Registered, RegistrationKey};
use crate::problem::Problem;
use crate::selection::LocalState;

/// Time for which a refusal of a peer is a finding.
const REFUSAL_SHOWN_MS: u64 = 600_000;

/// Destinations without a router, and routers that are drained or suppressed.
pub(super) fn routers(
    findings: &mut Findings,
    model: &Model,
    local: &LocalState,
    recent: &RecentProtocols,
    now_ms: u64,
) {
    let configured = model.config().protocols.keys().map(|protocol| Destination::any(*protocol));
    let metanets = model.metanets().map(|metanet| metanet.id);
    let wanted: BTreeSet<_> = configured.chain(metanets).chain(recent.0.keys().copied()).collect();
    for destination in wanted {
        let mut routers = model.gateways_serving(destination).flat_map(|at| model.serving(destination, at));
        if routers.any(|router| local.is_live(&router.registration)) {
            continue;
        }
        let has_clients = recent.0.contains_key(&destination) || model.metanet_use(destination).metalinks > 0;
        let severity = if has_clients { Severity::Critical } else { Severity::Warning };
        findings.add(severity, Kind::NoRouter, None, || {
            let Destination { protocol, provider } = destination;
            let of = if provider == ProviderId::ANY { String::new() } else { format!(" of provider {provider}") };
            let remedy = format!("start one with `dmux router --protocol {protocol}`; `dmux router status` there shows why one is not registered");
            Problem::new(format!("protocol {protocol} has no live router{of}"), remedy)
        });
    }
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

/// Groups without a healthy member. Each is judged by one controller: by the first gateway of its prefix, because only
/// those gateways have its members, or else by the one that `answers` the operator.
pub(super) fn groups(findings: &mut Findings, model: &Model, local: &LocalState, answers: bool) {
    for Group { address, name, .. } in model.groups_from(Bound::Unbounded) {
        let is_judge = match model.anycast_prefix(*address.address.ip()).filter(|prefix| !prefix.shared) {
            Some(prefix) => prefix.gateways.first() == Some(&local.gateway),
            None => answers,
        };
        if !is_judge {
            continue;
        }
        let here = local.members.get(address).into_iter().flat_map(BTreeMap::values).map(|share| !share.silent);
        let elsewhere = local.elsewhere.get(address).into_iter().flat_map(BTreeMap::values);
        let is_healthy = here.chain(elsewhere.map(|count| count.silent() == 0)).max();
        let is_served_by_scope = model.scopes(*address).keys().any(|clients| clients.length() == 0);
        if is_healthy != Some(true) && !is_served_by_scope {
            findings.add(Severity::Critical, Kind::NoMember, None, || match is_healthy {
                None => Problem::new(
                    format!("group {name} ({address}) has no members"),
                    format!("`dmux member --group {address} --server ADDRESS:PORT …` on a server"),
                ),
                Some(_) => Problem::new(
                    format!("all members of group {name} ({address}) are drained or fail"),
                    format!("`dmux get members --group {address}` shows the state of each"),
                ),
            });
        }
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

pub(super) fn drained_members(findings: &mut Findings, model: &Model) {
    for (group, members) in model.groups_with_member_settings() {
        for (member, _) in members.iter().filter(|(_, settings)| settings.draining) {
            findings.add(Severity::Warning, Kind::Drained, None, || {
                let name = model.group(group).map_or("", |group| &group.name);
                let cause = format!("member {member} of group {name} ({group}) is drained");
                Problem::new(cause, format!("`dmux member undrain {group} {member}`"))
            });
        }
    }
}
