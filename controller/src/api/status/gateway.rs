//! For `dmux status`: runs all checks of this controller's own gateway. `mod.rs` calls it for each request, and
//! periodically for the metrics.
//!
//! ```text
//!   the actor, the switch, Raft ──▶ OwnChecks, Clients, … ──▶ findings: problems whose cause is known
//!             │                                                  ▲
//!             └──▶ Facts ──▶ Ledger: a verdict on each promise ──┘
//! ```
//!
//! A promise is something that a gateway has to do, such as reaching a next hop. One without recent evidence becomes a
//! finding, unless a known cause explains it. So the promises are judged after the other checks.
//!
//! The actor is the task that plans the switch's entries and watches routers and members. The agent is the daemon on
//! the gateway's machine that has the tunnels to joined machines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_api::states::{AnnouncementState, FindingKind as Kind, NextHopState, Severity};
use dmux_api::v1;
use dmux_metrics::build_info::VERSION;
use dmux_p4rt::port_faults::PortFaults;
use dmux_wire::ProtocolId;
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;

use super::clients::{Clients, Offers, joined_router};
use super::findings::Findings;
use super::own::OwnChecks;
use super::promises::{AgentState, Facts, Ledger, Queues, is_cut_off};
use super::tunnels::Servers;
use super::{priorities, services, versions};
use crate::actor::client_view::ClientView;
use crate::actor::evidence::Evidence;
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::agent_hop::{agent_port, has_one_address};
use crate::api::backend;
use crate::api::names::GatewayNames;
use crate::api::services::DmuxService;
use crate::api::status_memory::RecentProtocols;
use crate::certificates::Expiry;
use crate::config::AnnounceVia;
use crate::disk::WriteTest;
use crate::internal::Ipv6View;
use crate::internal::machines::{MachinesView, Standing};
use crate::internal::model::{Destination, Model};
use crate::internal::statistics::ListedMember;
use crate::machines::internal::Additions;

/// Deadline for the actor.
const ACTOR_DEADLINE: Duration = Duration::from_millis(700);
/// Deadline for the switch. It is short, so that a hung one does not make its controller count as silent.
const SWITCH_DEADLINE: Duration = Duration::from_millis(300);
/// Maximum number of protocols in [`GatewayStatus::unknown_protocols`].
const MAX_UNKNOWN_PROTOCOLS: usize = 3;
const RENEW_CERTIFICATE: &str = "`dmux ca renew --ca DIR --cert FILE` for it or its provider; on a machine that has joined, see \
                                 `sudo journalctl -u dmux-agent`";

/// Which checks a controller makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    OwnGateway,
    /// Also those of the replicated state that are the same at every controller, which only the one that the operator
    /// asks should report.
    WithCluster,
}

/// The result of all checks of one gateway.
#[derive(Debug, Default)]
pub(super) struct GatewayStatus {
    pub findings: Findings,
    pub ledger: Ledger,
    /// The versions of the controller, the switch and the agents that this gateway knows.
    pub programs: Vec<v1::Program>,
    /// The protocols that clients ask for, but that nobody seems to offer. Strangers can ask for any, so that is no
    /// fault.
    pub unknown_protocols: Vec<ProtocolId>,
    /// The gateway may get clients.
    pub is_announcing: bool,
}

/// Whether a protocol has had a router lately, or a machine has joined as its router.
fn is_offered(model: &Model, recent: &RecentProtocols, protocol: ProtocolId) -> bool {
    recent.0.contains_key(&Destination::any(protocol)) || joined_router(model, protocol).is_some()
}

/// The actor's answers.
struct Observed {
    /// Without the link to an agent, which has a promise of its own, and is no substitute for a router.
    next_hops: Vec<v1::NextHop>,
    /// The servers of anycast groups that have joined at this gateway.
    members: Vec<ListedMember>,
    /// Which routers are dead, which groups have faults, and who was refused.
    view: ClientView,
    /// What has been seen to pass the switch, and when.
    evidence: Evidence,
}

/// The answers of the switch to dmux's own queries. A field is `None` if the switch does not support its query.
#[derive(Debug, Default)]
struct SwitchReport {
    port_faults: Option<BTreeMap<u32, PortFaults>>,
    release: Option<String>,
    /// Whether each port has a link.
    links: Option<BTreeMap<u32, bool>>,
}

/// What is known without the actor.
struct Readings {
    /// The certificates that others have shown to this controller.
    certificates: Vec<Expiry>,
    /// Other voters have a quorum, and this node has none.
    is_left_out: bool,
    /// The reason why one of those voters refuses this node.
    refusal: Option<String>,
    switch: SwitchReport,
    /// The switch has not answered in time, so `switch` is empty.
    is_switch_silent: bool,
    /// The result of the checks of the queues that give metalinks priority; the default if they have timed out.
    priorities: priorities::Findings,
    disk: WriteTest,
}

/// The results of the first checks, on which later ones depend.
#[derive(Clone, Copy)]
struct Health {
    /// The gateway has not withdrawn its prefixes, so it may get clients.
    is_announcing: bool,
    /// The severity of a fault that fails clients. It is only a warning while the gateway gets none.
    outage: Severity,
    is_switch_down: bool,
    is_disk_failing: bool,
    /// `None` if the gateway has no agent.
    agent: Option<AgentState>,
}

/// What the checks of services and the promises both need.
struct CheckContext<'a> {
    /// This gateway's name.
    name: &'a str,
    names: &'a GatewayNames,
    observed: &'a Observed,
    health: Health,
    extent: Extent,
}

impl DmuxService {
    /// Runs all checks.
    pub(super) async fn gateway_status(&self, names: &GatewayNames, extent: Extent) -> GatewayStatus {
        let (readings, observed) = self.gather().await;
        let mut findings = Findings::default();
        let name = names.name(self.config.gateway_id());
        let programs = self.programs(&name, &readings.switch);

        // The checks that need no answer of the actor.
        let mut own = OwnChecks { controller: self, name: &name, findings: &mut findings };
        self.check_controller_and_machine(&mut own, &readings);
        let mut health = self.check_health(&mut own);
        let is_announcing = health.is_announcing;
        let Some(observed) = observed else {
            own.report_silent_actor(ACTOR_DEADLINE);
            return GatewayStatus { findings, programs, is_announcing, ..GatewayStatus::default() };
        };

        // A switch that has just frozen loses its next hops before it counts as hanging.
        let has_lost_next_hop = observed.next_hops.iter().any(|hop| hop.state() == NextHopState::Unreachable);
        if !health.is_switch_down && readings.is_switch_silent && has_lost_next_hop {
            own.report_hung_switch(health.outage);
            health.is_switch_down = true;
        }
        own.check_members(&observed.members, &observed.view.diagnosis);
        if !health.is_switch_down {
            own.check_ipv6(&observed.members);
        }

        // Only a switch that reports no links can suffer from offloaded checksums: dmux's own switch completes them,
        // and a Tofino gets none.
        let may_get_bad_checksums = readings.switch.links.is_none() && !health.is_switch_down;
        self.remember_protocols(&observed.view.unrouted);
        let context = CheckContext { name: &name, names, observed: &observed, health, extent };
        let ledger = self.check_services_and_promises(&context, readings, &mut findings);
        if may_get_bad_checksums {
            OwnChecks { controller: self, name: &name, findings: &mut findings }.check_checksums();
        }

        let unknown_protocols = self.unknown_protocols(&observed.view.unrouted);
        GatewayStatus { findings, ledger, programs, unknown_protocols, is_announcing }
    }

    /// The checks that need no answer of the actor, and that either may be critical or have a result for later checks.
    fn check_health(&self, own: &mut OwnChecks<'_>) -> Health {
        let is_announcing = own.check_announcement();
        let outage = if is_announcing { Severity::Critical } else { Severity::Warning };
        own.check_replacement(outage);
        self.store.read(|model| own.check_features(model, outage));

        let is_disk_failing = own.check_disk();
        let agent = own.check_agent(outage);
        let is_switch_down = own.check_switch(outage);
        Health { is_announcing, outage, is_switch_down, is_disk_failing, agent }
    }

    /// Runs [`Self::check_services`], and then judges the promises. Both see the same version of the replicated state.
    fn check_services_and_promises(
        &self,
        context: &CheckContext<'_>,
        readings: Readings,
        findings: &mut Findings,
    ) -> Ledger {
        let CheckContext { name, names, observed, health, .. } = *context;
        let Observed { next_hops, members, view, evidence } = observed;
        let Health { outage, is_switch_down, is_disk_failing, agent, .. } = health;
        let Readings { switch, priorities, disk, .. } = readings;

        let file = self.current_config.borrow().clone();
        let gateway = self.config.gateway_id();
        let queues = self.queues(&priorities);
        let announcement = self.announcement.to_message(gateway, &self.wall).state();
        let speaks_bgp = self.announcement.via == Some(AnnounceVia::Bgp);
        let entrance = self.status_memory.entrance.passages(speaks_bgp && announcement == AnnouncementState::Announced);
        let from_agent = self.status_memory.agent_additions.lock().clone();

        self.known_state.read(|model| {
            let offers = self.check_services(model, context, &from_agent, findings);
            let facts = Facts {
                name,
                names,
                site: &file.site,
                outage,
                evidence,
                is_switch_down,
                ports_down: view.local.ports_down.iter().copied().collect(),
                ports_of_switch: switch.links.as_ref().map(|links| links.keys().copied().collect()),
                next_hops: next_hops.clone(),
                // Without [announce], the site's routers go on sending clients here.
                keeps_ipv6_clients: Ipv6View(model).announced_prefix().is_some() && self.announcement.via.is_none(),
                probed: evidence.paths.keys().copied().filter(|id| model.foreign_gateway(*id).is_none()).collect(),
                unreachable: view.local.unreachable.iter().copied().collect(),
                offers,
                keepalive: Duration::from_millis(model.config().timers.keepalive_ms.into()),
                routers: model.registrations().len(),
                members: members.len(),
                has_metalinks: model.metalinks_of(gateway).next().is_some(),
                queues,
                announcement,
                entrance,
                agent,
                public_groups: if has_one_address(&file.site) { Some(model.public_group_address()) } else { None },
                port_tests: &from_agent.port_tests,
                disk,
                is_disk_failing,
            };
            let mut ledger = Ledger::of(&facts, gateway, findings);
            reveal_ipv6_addresses(model, findings, &mut ledger);
            ledger
        })
    }

    /// Checks the protocols and anycast groups, with their routers and members. Returns those that clients may ask this
    /// gateway for.
    fn check_services(
        &self,
        model: &Model,
        context: &CheckContext<'_>,
        from_agent: &Additions,
        findings: &mut Findings,
    ) -> Offers {
        let CheckContext { name, names, observed, health, extent } = *context;
        let Observed { members, view, evidence, .. } = observed;

        let mut of_clients = Findings::default();
        let clients = Clients { model, view, names, outage: health.outage };
        let offers = clients.check(&mut of_clients, &self.status_memory.protocols.lock());
        // If nothing passes the switch, routers and members only seem to fail.
        if !is_cut_off(health.is_switch_down, evidence) {
            findings.extend(of_clients.into_list());
        }

        let servers = Servers { gateway: self.config.gateway_id(), name, offers: &offers, members };
        for machine in model.trusted_machines() {
            if from_agent.silent_servers.contains(&machine.address()) {
                servers.check_silent(findings, machine);
            }
        }

        services::check_groups_at_peers(findings, model);
        services::check_drained_members(findings, model, members);
        if extent == Extent::WithCluster {
            services::check_routers(findings, model, self.wall.unix_ms());
            services::check_peers(findings, model, self.wall.unix_ms());
        }
        offers
    }

    /// Asks all sources at once, each with a deadline, so that the report comes in time even if one of them hangs. The
    /// second result is `None` if the actor has not answered.
    async fn gather(&self) -> (Readings, Option<Observed>) {
        let (certificates, is_left_out, observed, switch, priorities) = tokio::join!(
            self.status_memory.seen_certificates(&self.inputs, &self.store, self.wall.now()),
            self.is_left_out(),
            timeout(ACTOR_DEADLINE, self.actor_observations()),
            timeout(SWITCH_DEADLINE, self.ask_switch()),
            timeout(SWITCH_DEADLINE, priorities::check(self))
        );
        let refusal = if is_left_out { self.store.refusal_by_voter(ACTOR_DEADLINE).await } else { None };

        let readings = Readings {
            certificates,
            is_left_out,
            refusal,
            is_switch_silent: switch.is_err(),
            switch: switch.unwrap_or_default(),
            priorities: priorities.unwrap_or_default(),
            disk: self.status_memory.write_tests.latest(self.store.sync_times().running_for),
        };
        (readings, observed.ok().and_then(Result::ok))
    }

    /// The checks whose findings are only warnings, and whose results no later check needs.
    fn check_controller_and_machine(&self, own: &mut OwnChecks<'_>, readings: &Readings) {
        own.check_controller();
        own.check_access_links();
        own.check_user_tables();
        self.store.read(|model| own.check_founders(model.config()));
        own.check_kernel_rules();
        own.check_interfaces();
        own.check_quorum(readings.is_left_out, readings.refusal.as_deref(), &readings.disk);

        if let Some(port_faults) = &readings.switch.port_faults {
            own.check_ports(port_faults);
        }
        for problem in &readings.priorities.problems {
            own.warn(Kind::NoPriority, &problem.cause, &problem.remedy);
        }
        for cause in readings.certificates.iter().filter_map(|certificate| certificate.cause(self.wall.now())) {
            own.warn(Kind::Certificate, &cause, RENEW_CERTIFICATE);
        }
    }

    /// The first of the `unrouted` protocols that nobody seems to offer.
    fn unknown_protocols(&self, unrouted: &BTreeSet<ProtocolId>) -> Vec<ProtocolId> {
        self.known_state.read(|model| {
            let recent = self.status_memory.protocols.lock();
            let unknown = unrouted.iter().filter(|protocol| !is_offered(model, &recent, **protocol));
            unknown.take(MAX_UNKNOWN_PROTOCOLS).copied().collect()
        })
    }

    async fn actor_observations(&self) -> Result<Observed, Status> {
        let (mut next_hops, members, view, evidence) = tokio::try_join!(
            backend::ask_actor(&self.inputs, Input::NextHops),
            backend::ask_actor(&self.inputs, |reply| Input::Membership(Membership::ListMembers(reply))),
            backend::ask_actor(&self.inputs, Input::Clients),
            backend::ask_actor(&self.inputs, Input::Evidence),
        )?;
        let port_to_agent = agent_port(&self.current_config.borrow().site).map(u32::from);
        next_hops.retain(|hop| Some(hop.port) != port_to_agent);
        Ok(Observed { next_hops, members, view, evidence })
    }

    async fn ask_switch(&self) -> SwitchReport {
        let Some(session) = self.session() else { return SwitchReport::default() };
        let (port_faults, release, links) =
            tokio::join!(session.read_port_faults(), session.read_release(), session.read_port_states());
        SwitchReport {
            port_faults: port_faults.ok().flatten(),
            release: release.ok().flatten(),
            links: links.ok().flatten(),
        }
    }

    /// Whether other voters have a quorum, and this node has none.
    async fn is_left_out(&self) -> bool {
        if self.store.has_quorum() {
            return false;
        }
        let voters = self.store.status().voters.into_keys().filter(|node| *node != self.config.node);
        join_all(voters.map(|node| self.store.member_has_quorum(node, ACTOR_DEADLINE))).await.contains(&true)
    }

    /// The state of the queues that give metalinks their priority.
    fn queues(&self, findings: &priorities::Findings) -> Queues {
        if !findings.problems.is_empty() {
            return Queues::Faulty;
        }
        if !priorities::has_promised_rates(self) {
            return Queues::Unused;
        }
        if self.current_config.borrow().routing.has_priority_queues {
            return Queues::Vouched;
        }
        if findings.has_read_switch { Queues::InOrder } else { Queues::Unread }
    }

    /// The versions of this controller, of its switch if that is one of dmux, and of the agents that have called here.
    fn programs(&self, gateway: &str, switch: &SwitchReport) -> Vec<v1::Program> {
        let mut programs = vec![versions::program(gateway, "controller", VERSION)];
        match switch {
            SwitchReport { release: Some(version), .. } => programs.push(versions::program(gateway, "switch", version)),
            // dmux's switch, of a release that reports no version.
            SwitchReport { port_faults: Some(_), .. } => programs.push(versions::program(gateway, "switch", "")),
            SwitchReport { .. } => {}
        }

        for (key, version) in self.status_memory.agent_versions.recent() {
            let name = self.store.read(|r| match MachinesView(r).standing(&key) {
                Standing::Trusted(machine) => Some(machine.name.clone()),
                _ => None,
            });
            programs.extend(name.map(|name| versions::program(&name, "agent", &version)));
        }
        programs
    }
}

/// A group that has only an IPv6 address is stored under a hidden IPv4 address, which is replaced in all texts.
fn reveal_ipv6_addresses(model: &Model, findings: &mut Findings, ledger: &mut Ledger) {
    let view = Ipv6View(model);
    findings.rewrite(|text| view.revealed(text));
    for promise in &mut ledger.listed {
        promise.subject = view.revealed(&promise.subject);
        promise.evidence = view.revealed(&promise.evidence);
    }
}
