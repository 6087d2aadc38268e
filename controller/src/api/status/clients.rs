//! The findings of `dmux status` about the clients of one gateway: protocols without a live router, and anycast groups
//! without a usable member. Pure.
//!
//! A router is a daemon that serves one protocol's tunnelled packets. A group is a load-balanced address and port, and
//! its members are its servers. A finding is a problem with a severity, a cause and a remedy.
//!
//! Each controller makes the findings for its own gateway, so the result does not depend on which one an operator asks.
//! Gateways with the same problem use the same cause, so that their findings are merged. One that knows more appends it
//! after a colon.
//!
//! The checks also return the offers: each service that clients may ask for, with who serves it. `promises/` then looks
//! for evidence that those servers work.

use std::collections::BTreeSet;
use std::ops::Bound;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId};

use super::findings::Findings;
use super::has_one_address_gateways;
use crate::actor::client_view::{ClientView, GroupFault};
use crate::api::names::GatewayNames;
use crate::api::status_memory::RecentProtocols;
use crate::internal::model::{Destination, Group, GroupAddress, Model, Registration, RegistrationKey};
use crate::internal::{Ipv6View, NOT_EXPIRED, Server};
use crate::machines::{Grant, JOIN_PORT, Machine};
use crate::problem::Problem;

/// The remedy for a router or member that this gateway refuses.
pub(super) const AFTER_REFUSAL: &str = "do as the refusal says; the daemon retries by itself";

/// The services that clients may ask this gateway for.
#[derive(Debug, Default)]
pub(super) struct Offers {
    pub protocols: Vec<Offer<Destination>>,
    pub groups: Vec<Offer<GroupAddress>>,
}

/// A protocol or a group, with who serves its clients.
#[derive(Debug, Clone, Copy)]
pub(super) struct Offer<T> {
    pub service: T,
    pub supply: Supply<T>,
}

/// Who serves the clients of an offer, according to the plan.
#[derive(Debug, Clone, Copy)]
pub(super) enum Supply<T> {
    /// The routers or members of this service. It is another one if a scope takes all clients.
    By(T),
    /// Nobody serves it well, which a finding reports.
    Failing,
}

/// The inputs of the checks.
pub(super) struct Clients<'a> {
    pub model: &'a Model,
    /// What this controller has observed of routers and members.
    pub view: &'a ClientView,
    pub names: &'a GatewayNames,
    /// The severity of a failure: a warning while the gateway gets no clients.
    pub outage: Severity,
}

/// The first machine that has joined as a router of this protocol, and is not revoked.
pub(super) fn joined_router(model: &Model, wanted: ProtocolId) -> Option<&Machine> {
    let is_wanted = |grant: &Grant| matches!(grant, Grant::Router { protocol, .. } if *protocol == wanted);
    model.trusted_machines().find(|machine| machine.grants.iter().any(is_wanted))
}

impl Clients<'_> {
    /// Adds all findings. `recent` are the protocols that have had routers lately.
    pub fn check(&self, findings: &mut Findings, recent: &RecentProtocols) -> Offers {
        self.check_reports(findings);
        Offers { protocols: self.check_routers(findings, recent), groups: self.check_groups(findings) }
    }

    fn own_name(&self) -> String {
        self.names.name(self.view.local.gateway)
    }

    fn routers_of(&self, destination: Destination) -> impl Iterator<Item = &Registration> {
        let routers = self.model.gateways_serving(destination).flat_map(move |at| self.model.serving(destination, at));
        routers.map(|router| &router.registration)
    }

    /// Whether a router of the destination is alive. Drained and suppressed routers count, because they serve while
    /// there are no others.
    fn is_served(&self, destination: Destination) -> bool {
        // `dead` has the routers whose keepalives or answers to checks are missing, each with the sequence number of
        // its registration at that time. A router that has registered again since has a higher one, and is alive.
        let dead = &self.view.local.dead;
        self.routers_of(destination)
            .any(|router| dead.get(&router.key).is_none_or(|died_at| router.sequence > *died_at))
    }

    /// The destinations that should have a router. A destination is a protocol, for one provider or for any.
    fn expected_destinations(&self, recent: &RecentProtocols) -> BTreeSet<Destination> {
        let model = self.model;
        let mut expected = BTreeSet::new();
        expected.extend(model.config().protocols.keys().map(|protocol| Destination::any(*protocol)));
        expected.extend(model.metanets().map(|metanet| metanet.id));
        expected.extend(recent.0.keys().copied());

        // A router that hangs or fails at its first start has never registered, so only its machine's grant tells of
        // it. Without a grant, a protocol that clients ask for may be one that the operator does not want to offer.
        for &protocol in &self.view.unrouted {
            if joined_router(model, protocol).is_some() {
                expected.insert(Destination::any(protocol));
            }
        }

        // While a whole protocol is down, its providers need no findings of their own.
        let registered = model.destinations().map(|(destination, _)| destination);
        expected.extend(registered.filter(|destination| self.is_served(Destination::any(destination.protocol))));
        expected
    }

    fn check_routers(&self, findings: &mut Findings, recent: &RecentProtocols) -> Vec<Offer<Destination>> {
        let Self { model, view, .. } = self;
        let mut offers = Vec::new();
        for destination in self.expected_destinations(recent) {
            if self.is_served(destination) {
                offers.push(Offer { service: destination, supply: Supply::By(destination) });
                continue;
            }
            offers.push(Offer { service: destination, supply: Supply::Failing });

            let failed = self.routers_of(destination).next();
            // It has had a router lately, or clients ask for it and get none (`unrouted`).
            let has_clients = failed.is_some()
                || recent.0.contains_key(&destination)
                || view.unrouted.contains(&destination.protocol);
            let severity = if model.metanet_use(destination).metalinks > 0 {
                // Hosts on LANs have leased links (metalinks) to this destination. Unlike clients, they stay at their
                // gateway even if it announces nothing.
                Severity::Critical
            } else if has_clients {
                self.outage
            } else {
                Severity::Warning
            };
            findings.add(severity, Kind::NoRouter, failed.map(|_| view.local.gateway), || {
                self.no_router(destination, failed)
            });
        }
        offers
    }

    /// The most specific explanation of a destination without a live router. `failed` is one of its dead routers.
    fn no_router(&self, Destination { protocol, provider }: Destination, failed: Option<&Registration>) -> Problem {
        let ClientView { local, diagnosis, .. } = self.view;
        let of = if provider == ProviderId::ANY { String::new() } else { format!(" of provider {provider}") };
        let cause = format!("protocol {protocol} has no live router{of}");
        let own = self.own_name();

        // A router that still renews its registration, but is dead by this gateway's checks. `NOT_EXPIRED` marks such a
        // router of this gateway.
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
        if let Some(cause) = refused {
            return Problem::new(cause, AFTER_REFUSAL.to_owned());
        }

        // For a single provider, the machine may be one of another provider, whose router works.
        let joined = if provider == ProviderId::ANY { joined_router(self.model, protocol) } else { None };
        let remedy = match joined {
            Some(Machine { name, .. }) => format!(
                "machine {name} has joined as its router, so see `dmux status` and `dmux router status` there; if that machine is gone for good, remove it with `dmux machine remove`"
            ),
            None if has_one_address_gateways(self.model) => format!(
                "let a machine join by `dmux invite router --protocol {protocol}`, or for IPv6 run `dmux up --ipv6` on a gateway; if a router has joined, see `dmux status` there"
            ),
            None => format!(
                "start one with `dmux router --protocol {protocol}`; if one runs, its messages reach no gateway: see `dmux router status` there"
            ),
        };
        Problem::new(cause, remedy)
    }

    fn check_groups(&self, findings: &mut Findings) -> Vec<Offer<GroupAddress>> {
        let Self { model, view, .. } = self;
        let scope_targets: BTreeSet<_> = Ipv6View(model).all_scopes().map(|(.., to)| to).collect();
        // `members` are those at this gateway, and `elsewhere` those that other gateways have reported.
        let has_members = |group| view.local.members.contains_key(group) || view.local.elsewhere.contains_key(group);

        let mut offers = Vec::new();
        for group in model.groups_from(Bound::Unbounded) {
            let address = &group.address;
            if !model.serves(view.local.gateway, *address) {
                continue;
            }

            // A scope sends a prefix of the group's clients to another group, and that prefix may be /0.
            let fault = view.groups.get(address).copied();
            let scope_of_all =
                model.scopes(*address).iter().find(|(clients, to)| clients.length() == 0 && has_members(to));
            let supply = match scope_of_all {
                Some((_, to)) => Supply::By(*to),
                None if fault.is_none() && has_members(address) => Supply::By(*address),
                None => Supply::Failing,
            };
            offers.push(Offer { service: *address, supply });
            if matches!(supply, Supply::By(_)) {
                continue;
            }

            let severity = match fault {
                Some(GroupFault::LastResort) => Severity::Warning,
                // The clients of a scope without members get those of their own group.
                None | Some(GroupFault::NoneUsable) if scope_targets.contains(address) => Severity::Warning,
                _ => self.outage,
            };
            findings.add(severity, Kind::NoMember, None, || self.no_member(group, fault));
        }
        offers
    }

    /// The explanation of a group without a usable member. `fault` is `None` if the group has no members at all.
    fn no_member(&self, group: &Group, fault: Option<GroupFault>) -> Problem {
        let Some(fault) = fault else { return self.empty_group(group) };
        let Group { address, name, .. } = group;
        let own = self.own_name();
        let see_members = format!("`dmux get members --group {address}` shows the state of each");

        match fault {
            GroupFault::LastResort | GroupFault::Failing => {
                Problem::new(format!("all members of group {name} ({address}) are drained or fail"), see_members)
            }
            GroupFault::NoneUsable => Problem::new(
                format!("{own}: all members of group {name} ({address}) are closed, or beyond its distance limit"),
                see_members,
            ),
            GroupFault::Through(gateway) => Problem::new(
                format!("{own}: clients of group {name} ({address}) get no answer through {}", self.names.name(gateway)),
                "if its members are healthy, let the network pass IP protocol 4 between the gateways, and answers from \
                 the group's address"
                    .to_owned(),
            ),
        }
    }

    fn empty_group(&self, Group { address, name, .. }: &Group) -> Problem {
        let cause = format!("group {name} ({address}) has no members");
        let refused = self.view.diagnosis.refused.iter().find_map(|(server, why)| match server {
            Server::Member(group, member) if group == address => Some((member, why)),
            _ => None,
        });
        if let Some((member, why)) = refused {
            return Problem::new(
                format!("{cause}: {} refuses {member}: {why}", self.own_name()),
                AFTER_REFUSAL.to_owned(),
            );
        }

        let remedy = if has_one_address_gateways(self.model) {
            format!(
                "let a server join by `dmux invite member --group {address}`; if that fails, check that TCP {JOIN_PORT} \
                 reaches this gateway; if one has joined, see `dmux status` there"
            )
        } else {
            format!("`dmux member --group {address} --server ADDRESS:PORT …` on a server")
        };
        Problem::new(cause, remedy)
    }

    /// Problems that routers report.
    fn check_reports(&self, findings: &mut Findings) {
        let ClientView { local, diagnosis, .. } = self.view;
        for (key, report) in &diagnosis.problems {
            let severity = if report.affects_clients { Severity::Critical } else { Severity::Warning };
            findings.add(severity, Kind::RouterProblem, Some(local.gateway), || {
                let RegistrationKey { protocol, router } = key;
                let name = self.model.registration(key).map_or("", |known| &known.registration.name);
                Problem::new(
                    format!("router {name} ({router}) of protocol {protocol} reports: {:?}", report.problem),
                    "see the status and the log of its application".to_owned(),
                )
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::Finding;
    use dmux_wire::GatewayId;

    use super::*;
    use crate::api::status::failing_clients;
    use crate::internal::Diagnosis;
    use crate::internal::model::{Command, Fingerprint, Level};
    use crate::machines::{MachineChange, MachineInvitation};
    use crate::selection::LocalState;

    const MACHINE: Fingerprint = Fingerprint([1; 32]);

    fn apply(model: &mut Model, command: &Command) {
        assert_eq!(model.apply_command(model.applied() + 1, command).refusal(), None);
    }

    /// A network in which a machine has joined as a router of protocol 41, and no router has registered.
    fn with_joined_router() -> Model {
        let id = Fingerprint([2; 32]);
        let grants = ["router 41:2".parse().unwrap()].into();
        let invitation = MachineInvitation { grants, expires_at: 1, uses_left: 1 };
        let join = MachineChange::Join { id, key: MACHINE, public_key: MACHINE.0, name: "attic".into() };

        let mut model = Model::new();
        apply(&mut model, &Command::RaiseLevel { level: Level::NEWEST });
        apply(&mut model, &MachineChange::Invite { id, invitation }.at(0));
        apply(&mut model, &join.at(0));
        model
    }

    /// The critical findings while clients ask for these protocols in vain.
    fn outages(model: &Model, unrouted: &[ProtocolId]) -> Vec<Finding> {
        let view = ClientView {
            local: LocalState::new(GatewayId(1)),
            groups: [].into(),
            unrouted: unrouted.iter().copied().collect(),
            diagnosis: Diagnosis::default(),
        };
        failing_clients(model, &view, &mut RecentProtocols::default(), 0)
    }

    #[test]
    fn a_joined_router_that_has_never_registered_is_missed_once_clients_ask_for_it() {
        let model = with_joined_router();
        assert!(outages(&model, &[]).is_empty());

        let [outage] = &outages(&model, &[ProtocolId(41)])[..] else { panic!("not exactly one finding") };
        assert_eq!(outage.cause, "protocol 41 has no live router");
        assert!(outage.remedy.starts_with("machine attic has joined"), "{}", outage.remedy);
    }

    #[test]
    fn a_protocol_that_no_trusted_machine_routes_is_no_outage() {
        let mut model = with_joined_router();
        assert!(outages(&model, &[ProtocolId(253)]).is_empty());

        apply(&mut model, &Command::Revoke { at: 0, fingerprint: MACHINE, note: String::new() });
        assert!(outages(&model, &[ProtocolId(41)]).is_empty());
    }
}
