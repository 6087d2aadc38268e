//! `GetStatus`: the problems of the cluster. Each controller checks its own gateway, and the answering one the rest.
//!
//! | module | content |
//! | --- | --- |
//! | `own` | a controller, its switch, announcement, next hops and members |
//! | `clients` | the routers and members that this gateway's clients get |
//! | `priorities` | ports that cannot keep the promises of metalinks |
//! | `kernel_queues` | for `priorities`: the queues of `dmux site queues` |
//! | `services` | routers, groups and peers of the whole cluster |
//! | `findings` | the list |

mod clients;
mod findings;
mod ipv6;
mod kernel_queues;
mod own;
mod priorities;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{Finding, GetRequest, StatusReport};
use dmux_p4rt::port_faults::PortFaults;
use dmux_wire::{GatewayId, ProtocolId};
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use self::clients::Clients;
use self::findings::Findings;
use self::own::OwnChecks;
use super::backend;
use super::names::GatewayNames;
use super::services::DmuxService;
use super::status_memory::RecentProtocols;
use crate::actor::client_view::ClientView;
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::Input;
use crate::calls::PeerChannel;
use crate::internal::Ipv6View;
use crate::model::{Model, NodeId};
use crate::problem::Problem;

/// Deadline for the other controllers, and for this one's actor. `dmux status` ends within 2 s.
const PEER_DEADLINE: Duration = Duration::from_millis(1100);
const ACTOR_DEADLINE: Duration = Duration::from_millis(700);
/// Deadline for the switch. It is short, so that a hung one does not make its controller count as silent.
const SWITCH_DEADLINE: Duration = Duration::from_millis(300);
/// Interval at which protocols are remembered, and findings are counted for the metrics.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the controller stops.
pub(super) async fn refresh(service: Arc<DmuxService>) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        service.remember_protocols(&BTreeSet::new());
        if service.config.metrics.is_some() {
            let names = service.store.read(|r| GatewayNames::of(r));
            let (findings, _) = service.own_findings(&names, true).await;
            *service.status.counts.lock() = findings.counts();
        }
    }
}

impl DmuxService {
    pub(super) async fn status_report(&self, local: bool) -> StatusReport {
        let names = self.store.read(|r| GatewayNames::of(r));
        let ((mut findings, is_announcing), peers) =
            tokio::join!(self.own_findings(&names, !local), self.ask_peers(local));
        let raft = self.store.status();
        let gateways: BTreeMap<_, _> = self.store.read(|r| r.gateways().map(|g| (g.node, g.id)).collect());
        let mut report = self.state.read(|model| StatusReport {
            reported_by: self.config.gateway.name.clone(),
            leader: raft.leader.map_or_else(String::new, |node| node_name(&names, node, gateways.get(&node).copied())),
            nodes: (raft.voters.len() + raft.learners.len()) as u32,
            answering: 1,
            gateways: model.gateways().count() as u32,
            announcing: is_announcing.into(),
            routers: model.registrations().len() as u64,
            groups: if local { 0 } else { model.groups_from(Bound::Unbounded).count() as u64 },
            findings: Vec::new(),
            notes: self.own_notes(),
        });
        for (node, answer) in peers {
            let gateway = gateways.get(&node).copied();
            let peer = Peer { node, gateway, name: node_name(&names, node, gateway) };
            self.add_peer(&peer, answer, &mut findings, &mut report);
        }
        if !local && report.announcing == 0 {
            findings.add(Severity::Critical, Kind::NoGateway, None, || {
                Problem::new("no gateway announces the anycast prefixes".into(), "mend or undrain one gateway".into())
            });
        }
        StatusReport { findings: findings.into_list(), ..report }
    }

    /// What this gateway's owner has left open, or has opened.
    fn own_notes(&self) -> Vec<String> {
        let mut notes = self.status.agent_additions.lock().notes.clone();
        let file = self.current.borrow();
        if file.issuer.is_some() && file.admin_group.is_none() {
            notes.push(
                "every user of its machine can change the network; `sudo dmux up --admin-group` there ends that".into(),
            );
        }
        notes.into_iter().map(|note| format!("{}: {note}", self.config.gateway.name)).collect()
    }

    /// The findings without other controllers, and whether this gateway may get clients. `answers`: the operator has
    /// asked this controller, so it also checks the services.
    async fn own_findings(&self, names: &GatewayNames, answers: bool) -> (Findings, bool) {
        let mut findings = Findings::default();
        let name = names.name(self.config.gateway_id());
        let mut own = OwnChecks { service: self, name: &name, findings: &mut findings };
        own.controller();
        own.access_links();
        own.kernel_rules();
        let is_announcing = own.announcement();
        let outage = if is_announcing { Severity::Critical } else { Severity::Warning };
        own.replacement(outage);
        let is_switch_down = own.switch(outage);
        own.groups(outage);
        own.filters(outage);
        own.agent(outage);
        let observed = async {
            tokio::try_join!(
                backend::actor(&self.inputs, Input::NextHops),
                backend::actor(&self.inputs, |reply| Input::Membership(Membership::ListMembers(reply))),
                backend::actor(&self.inputs, Input::Clients),
            )
        };
        let (certificates, is_left_out, observed, ports, queues) = tokio::join!(
            self.status.seen_certificates(&self.inputs, &self.store, self.wall.now()),
            self.is_left_out(),
            tokio::time::timeout(ACTOR_DEADLINE, observed),
            tokio::time::timeout(SWITCH_DEADLINE, self.port_faults()),
            tokio::time::timeout(SWITCH_DEADLINE, priorities::problems(self))
        );
        for problem in queues.unwrap_or_default() {
            own.warn(Kind::NoPriority, &problem.cause, &problem.remedy);
        }
        for cause in certificates.iter().filter_map(|certificate| certificate.cause(self.wall.now())) {
            own.warn(Kind::Certificate, &cause, "`dmux ca renew --ca DIR --cert FILE` for it or its provider; on a machine that has joined, see `journalctl -u dmux-agent`");
        }
        own.quorum(is_left_out);
        let is_switch_silent = ports.is_err();
        own.ports(&ports.ok().flatten().unwrap_or_default());
        let Ok(Ok((hops, members, view))) = observed else {
            own.unanswered(ACTOR_DEADLINE);
            return (findings, is_announcing);
        };
        // A switch that is down passes neither ARP nor checks, so it is the only cause.
        if !is_switch_down {
            // An agent has findings of its own, and is no substitute for a router.
            let cable = crate::agent_hop::agent_port(&self.current.borrow().site).map(u32::from);
            let routers = hops.into_iter().filter(|hop| Some(hop.port) != cable);
            let (of_ipv6, hops): (Vec<_>, Vec<_>) = routers.partition(|hop| hop.ipv6);
            own.next_hops(&hops, is_switch_silent, outage);
            own.ipv6(&of_ipv6, &members);
        }
        own.members(&members, &view.diagnosis);

        self.remember_protocols(&view.unrouted);
        self.state.read(|model| {
            if !is_switch_down {
                Clients { model, view: &view, names, outage }.check(&mut findings, &self.status.protocols.lock());
            }
            services::groups_at_peers(&mut findings, model);
            if answers {
                let now_ms = self.wall.unix_ms();
                services::routers(&mut findings, model, now_ms);
                services::drained_members(&mut findings, model);
                services::peers(&mut findings, model, now_ms);
            }
            findings.rewrite(|text| Ipv6View(model).revealed(text));
        });
        (findings, is_announcing)
    }

    fn remember_protocols(&self, unrouted: &BTreeSet<ProtocolId>) {
        let changed =
            self.state.read(|model| self.status.protocols.lock().update(model, unrouted, self.wall.unix_ms()));
        if let Some(protocols) = changed {
            RecentProtocols::save(&self.config.data, &protocols);
        }
    }

    /// Whether other voters have a quorum, and this node has none.
    async fn is_left_out(&self) -> bool {
        let voters =
            self.store.status().voters.into_keys().filter(|node| *node != self.config.node && !self.store.has_quorum());
        join_all(voters.map(|node| self.store.member_has_quorum(node, ACTOR_DEADLINE))).await.contains(&true)
    }

    /// `None` if the switch does not report them.
    async fn port_faults(&self) -> Option<BTreeMap<u32, PortFaults>> {
        self.session()?.read_port_faults().await.ok()?
    }

    /// The reports of all other nodes, and of the gateways' nodes that have left the cluster.
    async fn ask_peers(&self, local: bool) -> BTreeMap<NodeId, Result<StatusReport, Status>> {
        if local {
            return BTreeMap::new();
        }
        let raft = self.store.status();
        let others = raft.voters.keys().chain(raft.learners.keys()).filter(|node| **node != raft.id);
        let deadline = tokio::time::Instant::now() + PEER_DEADLINE;
        // Bounded by the number of nodes.
        let calls: JoinSet<_> = others
            .map(|&node| {
                let mut peer = DmuxClient::new(PeerChannel::at(&self.store, node, PEER_DEADLINE));
                async move {
                    let call = peer.get_status(GetRequest { local: true, ..GetRequest::default() });
                    let answer = tokio::time::timeout_at(deadline, call).await;
                    let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("")));
                    (node, answer.map(tonic::Response::into_inner))
                }
            })
            .collect();
        let removed = self.store.read(|r| r.gateways().map(|gateway| gateway.node).collect::<Vec<_>>());
        let removed =
            removed.into_iter().filter(|node| *node != raft.id).map(|node| (node, Err(Status::not_found(""))));
        // The answers of members replace these entries.
        removed.chain(calls.join_all().await).collect()
    }

    fn silence_remedy(&self, node: NodeId) -> &'static str {
        match self.store.status().contacts.get(&node).and_then(|contact| contact.heard_ms) {
            Some(ms) if Duration::from_millis(ms) < PEER_DEADLINE => {
                "its own calls arrive, so open its cluster port, or check its load"
            }
            _ => "start it (`systemctl restart dmux-controller`), or open its cluster port",
        }
    }

    fn add_peer(
        &self,
        peer: &Peer,
        answer: Result<StatusReport, Status>,
        all: &mut Findings,
        report: &mut StatusReport,
    ) {
        let Peer { node, gateway, name } = peer;
        let snapshot = self.snapshot.borrow();
        let can_probe = self.session.borrow().is_some() && snapshot.silent_since.is_none();
        let probed = gateway.and_then(|gateway| snapshot.peers.get(&gateway)).filter(|_| can_probe);
        let mut is_unreachable = probed.is_some_and(|probed| !probed.reachable);
        match answer {
            Ok(theirs) => {
                report.answering += 1;
                report.announcing += theirs.announcing;
                report.notes.extend(theirs.notes);
                is_unreachable &= theirs.findings.iter().all(|finding| finding.kind() != Kind::SwitchDown);
                all.extend(theirs.findings);
            }
            Err(status) => {
                report.answering += u32::from(status.code() == Code::Unimplemented);
                report.announcing += u32::from(gateway.is_some() && !is_unreachable);
                let machine = self.store.read(|r| machine_of_up(r, *gateway));
                let (severity, kind, cause, remedy) = match status.code() {
                    Code::Unimplemented => (
                        Severity::Unknown,
                        Kind::Unchecked,
                        "its controller runs an earlier release, which reports no status".to_owned(),
                        "upgrade it; until then `dmux get switches` and the other lists show its state".to_owned(),
                    ),
                    Code::NotFound if let Some(machine) = &machine => (
                        Severity::Warning,
                        Kind::ControllerSilent,
                        format!("its node {node} has left the cluster"),
                        format!("`dmux machine remove {machine}`; a new gateway can then join with a token"),
                    ),
                    _ if let Some(machine) = &machine => (
                        Severity::Warning,
                        Kind::ControllerSilent,
                        "its controller does not answer".to_owned(),
                        format!(
                            "run `dmux up` there, and open its cluster port; if it is lost for good, `dmux machine remove {machine}`"
                        ),
                    ),
                    Code::NotFound => (
                        Severity::Warning,
                        Kind::ControllerSilent,
                        format!("its node {node} has left the cluster"),
                        format!(
                            "let a new machine join with `--replaces {node}`, `dmux gateway hand-over {name} --to NODE`, or `dmux gateway remove {name}`"
                        ),
                    ),
                    _ => (
                        Severity::Warning,
                        Kind::ControllerSilent,
                        "its controller does not answer".to_owned(),
                        format!(
                            "{}; if it is lost for good, let a new machine join with `dmux controller --join … --replaces {node}`",
                            self.silence_remedy(*node)
                        ),
                    ),
                };
                all.add(severity, kind, *gateway, || Problem::new(format!("{name}: {cause}"), remedy));
            }
        }
        if is_unreachable {
            all.add(Severity::Warning, Kind::GatewayUnreachable, *gateway, || {
                let cause = format!("{name}: its switch does not answer the probes of {}", report.reported_by);
                Problem::new(
                    cause,
                    "check that its switch runs, and the routes between the gateways' addresses".to_owned(),
                )
            });
        }
    }
}

/// The critical findings about the clients of a gateway that announces, for simulated clusters.
pub(crate) fn failing_clients(
    model: &Model,
    view: &ClientView,
    recent: &mut RecentProtocols,
    now_ms: u64,
) -> Vec<Finding> {
    let mut findings = Findings::default();
    recent.update(model, &view.unrouted, now_ms);
    Clients { model, view, names: &GatewayNames::of(model), outage: Severity::Critical }.check(&mut findings, recent);
    findings.into_list().into_iter().filter(|finding| finding.severity() == Severity::Critical).collect()
}

/// Whether `dmux up` or `dmux join` has made a gateway, so that remedies should name tokens and not hand-made files.
fn has_gateways_of_up(model: &Model) -> bool {
    model.issuers().any(|(_, issuer)| issuer.has_one_address)
}

/// The name of the machine of such a gateway.
fn machine_of_up(model: &Model, gateway: Option<GatewayId>) -> Option<String> {
    let (gateway, _) = model.issuers().find(|(id, issuer)| Some(*id) == gateway && issuer.has_one_address)?;
    let machine = model.machines().values().find(|machine| machine.gateway() == Some(gateway))?;
    Some(machine.name.clone())
}

/// Another controller.
struct Peer {
    node: NodeId,
    gateway: Option<GatewayId>,
    name: String,
}

fn node_name(names: &GatewayNames, node: NodeId, gateway: Option<GatewayId>) -> String {
    gateway.map_or_else(|| format!("node {node}"), |gateway| names.name(gateway))
}
