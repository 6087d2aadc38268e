//! The findings about the clients of one gateway. Pure.
//!
//! Each controller makes them for its own gateway, so the result does not depend on which one an operator asks. Gateways
//! with the same problem use the same cause. One that knows more appends it after a colon.

use std::collections::BTreeSet;
use std::ops::Bound;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_wire::{DMUX_PORT, ProviderId};

use super::findings::Findings;
use super::has_gateways_of_up;
use crate::actor::client_view::{ClientView, GroupFault};
use crate::api::names::GatewayNames;
use crate::api::status_memory::RecentProtocols;
use crate::internal::Ipv6View;
use crate::internal::{NOT_EXPIRED, Server};
use crate::machines::JOIN_PORT;
use crate::model::{Destination, Group, GroupAddress, Model, Registration, RegistrationKey};
use crate::problem::Problem;

pub(super) const AFTER_REFUSAL: &str = "do as the refusal says; the daemon retries by itself";

/// The services that clients may ask this gateway for.
#[derive(Debug, Default)]
pub(super) struct Offers {
    pub protocols: Vec<Offer<Destination>>,
    pub groups: Vec<Offer<GroupAddress>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Offer<T> {
    pub service: T,
    pub state: Supply<T>,
}

/// Who serves the clients of an offer, according to the plan.
#[derive(Debug, Clone, Copy)]
pub(super) enum Supply<T> {
    /// The routers or members of this service. It is another one if a scope takes all clients.
    By(T),
    /// It has a finding.
    Failing,
}

pub(super) struct Clients<'a> {
    pub model: &'a Model,
    pub view: &'a ClientView,
    pub names: &'a GatewayNames,
    /// The severity of a failure: a warning while the gateway gets no clients.
    pub outage: Severity,
}

impl Clients<'_> {
    pub fn check(&self, findings: &mut Findings, recent: &RecentProtocols) -> Offers {
        self.reports(findings);
        Offers { protocols: self.routers(findings, recent), groups: self.groups(findings) }
    }

    fn own_name(&self) -> String {
        self.names.name(self.view.local.gateway)
    }

    fn routers_of(&self, destination: Destination) -> impl Iterator<Item = &Registration> {
        let routers = self.model.gateways_serving(destination).flat_map(move |at| self.model.serving(destination, at));
        routers.map(|router| &router.registration)
    }

    /// Drained and suppressed routers count, because they serve while there are no others.
    fn is_served(&self, destination: Destination) -> bool {
        self.routers_of(destination)
            .any(|router| self.view.local.dead.get(&router.key).is_none_or(|died_at| router.sequence > *died_at))
    }

    fn routers(&self, findings: &mut Findings, recent: &RecentProtocols) -> Vec<Offer<Destination>> {
        let Self { model, view, .. } = self;
        let configured = model.config().protocols.keys().map(|protocol| Destination::any(*protocol));
        let metanets = model.metanets().map(|metanet| metanet.id);
        let providers = model
            .destinations()
            .map(|(destination, _)| destination)
            .filter(|of| self.is_served(Destination::any(of.protocol)));
        let wanted: BTreeSet<_> = configured.chain(metanets).chain(recent.0.keys().copied()).chain(providers).collect();

        let mut offers = Vec::new();
        for destination in wanted {
            if self.is_served(destination) {
                offers.push(Offer { service: destination, state: Supply::By(destination) });
                continue;
            }
            offers.push(Offer { service: destination, state: Supply::Failing });

            let failed = self.routers_of(destination).next();
            let has_clients = failed.is_some()
                || recent.0.contains_key(&destination)
                || view.unrouted.contains(&destination.protocol);
            let severity = match (model.metanet_use(destination).metalinks, has_clients) {
                (1.., _) => Severity::Critical,
                (0, true) => self.outage,
                (0, false) => Severity::Warning,
            };
            findings.add(severity, Kind::NoRouter, failed.map(|_| view.local.gateway), || {
                self.no_router(destination, failed)
            });
        }
        offers
    }

    fn no_router(&self, Destination { protocol, provider }: Destination, failed: Option<&Registration>) -> Problem {
        let ClientView { local, diagnosis, .. } = self.view;
        let of = if provider == ProviderId::ANY { String::new() } else { format!(" of provider {provider}") };
        let cause = format!("protocol {protocol} has no live router{of}");
        let own = self.own_name();

        let is_registered = |router: &&Registration| {
            router.gateway != local.gateway || local.dead.get(&router.key) == Some(&NOT_EXPIRED)
        };
        if let Some(Registration { name, key, .. }) = failed.filter(is_registered) {
            let address =
                self.model.gateway(local.gateway).map_or_else(String::new, |gateway| gateway.unicast.to_string());
            return Problem::new(
                format!("{cause}: {name} ({}) is registered, but answers no checks of {own}", key.router),
                format!("if it runs, let routes and firewalls pass UDP between it and {address}:{DMUX_PORT}"),
            );
        }

        let refused = diagnosis.refused.iter().find_map(|(server, why)| match server {
            Server::Router(key) if key.protocol == protocol => {
                Some(format!("{cause}: {own} refuses {}: {why}", key.router))
            }
            _ => None,
        });
        match refused {
            Some(cause) => Problem::new(cause, AFTER_REFUSAL.to_owned()),
            None if has_gateways_of_up(self.model) => Problem::new(
                cause,
                format!(
                    "let a machine join by `dmux invite router --protocol {protocol}`, or for IPv6 run `dmux up --ipv6` on a gateway; if a router has joined, see `dmux status` there"
                ),
            ),
            None => Problem::new(
                cause,
                format!(
                    "start one with `dmux router --protocol {protocol}`; if one runs, its messages reach no gateway: see `dmux router status` there"
                ),
            ),
        }
    }

    fn groups(&self, findings: &mut Findings) -> Vec<Offer<GroupAddress>> {
        let Self { model, view, .. } = self;
        let of_scopes: BTreeSet<_> = Ipv6View(model).all_scopes().map(|(.., to)| to).collect();
        let has_members = |group| view.local.members.contains_key(group) || view.local.elsewhere.contains_key(group);

        let mut offers = Vec::new();
        for group @ Group { address, .. } in
            model.groups_from(Bound::Unbounded).filter(|group| model.serves(view.local.gateway, group.address))
        {
            let fault = view.groups.get(address).copied();
            let scope_of_all =
                model.scopes(*address).iter().find(|(clients, to)| clients.length() == 0 && has_members(to));
            let state = match scope_of_all {
                Some((_, to)) => Supply::By(*to),
                None if fault.is_none() && has_members(address) => Supply::By(*address),
                None => Supply::Failing,
            };
            offers.push(Offer { service: *address, state });
            if matches!(state, Supply::By(_)) {
                continue;
            }

            let severity = match fault {
                Some(GroupFault::LastResort) => Severity::Warning,
                // The clients of a scope without members get those of their own group.
                None | Some(GroupFault::NoneUsable) if of_scopes.contains(address) => Severity::Warning,
                _ => self.outage,
            };
            findings.add(severity, Kind::NoMember, None, || self.no_member(group, fault));
        }
        offers
    }

    fn no_member(&self, Group { address, name, .. }: &Group, fault: Option<GroupFault>) -> Problem {
        let own = self.own_name();
        let list = format!("`dmux get members --group {address}` shows the state of each");
        let refused = self.view.diagnosis.refused.iter().find_map(|(server, why)| match server {
            Server::Member(group, member) if group == address => Some((member, why)),
            _ => None,
        });
        let (cause, remedy) = match (fault, refused) {
            (None, None) if has_gateways_of_up(self.model) => (
                format!("group {name} ({address}) has no members"),
                format!("let a server join by `dmux invite member --group {address}`; if that fails, check that TCP {JOIN_PORT} reaches this gateway; if one has joined, see `dmux status` there"),
            ),
            (None, None) => (format!("group {name} ({address}) has no members"), format!("`dmux member --group {address} --server ADDRESS:PORT …` on a server")),
            (None, Some((member, why))) => (format!("group {name} ({address}) has no members: {own} refuses {member}: {why}"), AFTER_REFUSAL.to_owned()),
            (Some(GroupFault::LastResort | GroupFault::Failing), _) => (format!("all members of group {name} ({address}) are drained or fail"), list),
            (Some(GroupFault::NoneUsable), _) => (format!("{own}: all members of group {name} ({address}) are closed, or beyond its distance limit"), list),
            (Some(GroupFault::Through(gateway)), _) => (
                format!("{own}: clients of group {name} ({address}) get no answer through {}", self.names.name(gateway)),
                "if its members are healthy, let the network pass IP protocol 4 between the gateways, and answers from the group's address".to_owned(),
            ),
        };
        Problem::new(cause, remedy)
    }

    /// Problems that routers report.
    fn reports(&self, findings: &mut Findings) {
        let ClientView { local, diagnosis, .. } = self.view;
        let router = |key @ RegistrationKey { protocol, router }: &RegistrationKey| {
            let name = self.model.registration(key).map_or("", |known| &known.registration.name);
            format!("router {name} ({router}) of protocol {protocol}")
        };
        for (key, report) in &diagnosis.problems {
            let severity = if report.affects_clients { Severity::Critical } else { Severity::Warning };
            findings.add(severity, Kind::RouterProblem, Some(local.gateway), || {
                Problem::new(
                    format!("{} reports: {:?}", router(key), report.problem),
                    "see the status and the log of its program".to_owned(),
                )
            });
        }
    }
}
