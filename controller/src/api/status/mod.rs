//! `GetStatus`, behind `dmux status`: the problems of the cluster. Each problem is a finding, with a severity, a cause
//! and a remedy.
//!
//! A gateway is a switch with its controller. Each controller checks its own gateway. The one that the operator asks
//! collects the other controllers' reports, adds a finding for each that does not answer, and merges the lists.
//!
//! | module | content |
//! | --- | --- |
//! | `gateway` | gathers the facts about this gateway, and runs the checks below |
//! | `promises` | what a gateway has to do, and whether it has been seen to |
//! | `own` | the causes that a controller can name: in itself, its switch, its announcement and its members |
//! | `switch_advice` | the remedies for a switch that cannot be used |
//! | `founders` | first nodes whose files disagree about the cluster's addresses |
//! | `clients` | the routers and members that this gateway's clients get |
//! | `entrance` | the checks that this machine makes as a client |
//! | `features`, `ipv6` | settings that this gateway cannot carry out |
//! | `interfaces` | interfaces of this machine whose MTU is too small |
//! | `priorities` | ports that cannot keep the rates of metalinks |
//! | `kernel_queues` | for `priorities`: the queues of `dmux site queues` |
//! | `services` | routers, groups and peers of the whole cluster |
//! | `tunnels` | joined servers that do not answer |
//! | `user_tables` | entries of users' tables that the switch lacks |
//! | `versions` | programs that an upgrade has not reached |
//! | `findings` | the list |
//! | `merging` | one list from those of all gateways |
//!
//! Beside the findings, a report has notes, which are no faults, and promises: the duties of a gateway, each with the
//! evidence that it works. `programs` are the running processes of dmux, with their versions.

mod clients;
mod entrance;
mod features;
mod findings;
mod founders;
mod gateway;
mod interfaces;
mod ipv6;
mod kernel_queues;
mod merging;
mod own;
mod priorities;
mod promises;
mod services;
mod switch_advice;
mod tunnels;
mod user_tables;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{Finding, GetRequest, StatusReport};
use dmux_wire::{GatewayId, ProtocolId};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::{Code, Response};

use self::clients::Clients;
use self::findings::Findings;
use self::gateway::{Extent, GatewayStatus};
use self::merging::merged;
use super::names::GatewayNames;
use super::services::DmuxService;
use super::status_memory::RecentProtocols;
use crate::actor::client_view::ClientView;
use crate::calls::PeerChannel;
use crate::disk;
use crate::internal::model::{Model, NodeId};
use crate::problem::Problem;

/// Deadline for the other controllers. `dmux status` ends within 2 s.
const PEER_DEADLINE: Duration = Duration::from_millis(1100);
/// Time in which a controller tries to catch up with the log, on request.
const CATCH_UP_WITHIN: Duration = Duration::from_millis(500);
/// Interval at which protocols are remembered, and findings are counted for the metrics.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The background work for the status: tests of the disk and of the entrance, and the counts for the metrics. Runs
/// until the controller stops.
pub(super) async fn refresh(controller: Arc<DmuxService>) {
    let status = &controller.status_memory;
    let data = &controller.config.data;
    tokio::join!(
        status.write_tests.run(data),
        status.free_space.run(data),
        status.store_protocols(data),
        entrance::check(&controller),
        count_findings(&controller)
    );
}

async fn count_findings(controller: &DmuxService) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        // Only the actor knows the protocols whose clients get no router, and `gateway_status` adds those.
        let unrouted = BTreeSet::new();
        controller.remember_protocols(&unrouted);
        if controller.config.metrics.is_some() {
            let names = controller.store.read(|r| GatewayNames::of(r));
            let GatewayStatus { findings, ledger, .. } = controller.gateway_status(&names, Extent::WithCluster).await;
            *controller.status_memory.finding_counts.lock() = findings.counts();
            *controller.status_memory.promise_counts.lock() = ledger.counts;
        }
    }
}

impl DmuxService {
    /// The report about the whole cluster, or only about this gateway if the request has `local`.
    pub(super) async fn status_report(&self, request: GetRequest) -> StatusReport {
        let names = self.store.read(|r| GatewayNames::of(r));
        let own = async {
            if request.up_to_date {
                // Without a quorum, the own copy is the best there is.
                let _ = self.store.linearizable(CATCH_UP_WITHIN).await;
            }
            let extent = if request.local { Extent::OwnGateway } else { Extent::WithCluster };
            self.gateway_status(&names, extent).await
        };
        let (own, peers) = tokio::join!(own, self.ask_other_controllers(request));
        let mut report = self.own_report(&names, own, request);
        if request.local {
            return report;
        }

        let gateways: BTreeMap<_, _> = self.store.read(|r| r.gateways().map(|g| (g.node, g.id)).collect());
        let mut findings = Findings::default();
        for (node, answer) in peers {
            let gateway = gateways.get(&node).copied();
            let peer = OtherNode { node, gateway, name: node_name(&names, node, gateway) };
            match answer {
                Ok(theirs) => add_report(&mut report, &peer, theirs),
                Err(why) => self.add_missing_report(&peer, why, &mut findings, &mut report),
            }
        }
        if report.announcing == 0 {
            findings.add(Severity::Critical, Kind::NoGateway, None, || {
                Problem::new("no gateway announces the anycast prefixes".into(), "mend or undrain one gateway".into())
            });
        }

        report.findings = merged(findings, report.findings);
        report.promises.sort_by_key(|promise| promise.state());
        for sentences in [&mut report.unchecked, &mut report.notes] {
            sentences.sort_unstable();
            sentences.dedup();
        }
        report.programs = versions::merged(report.programs);
        report.notes.extend(versions::note(&report.programs));
        report
    }

    /// The report about this gateway alone.
    fn own_report(&self, names: &GatewayNames, own: GatewayStatus, request: GetRequest) -> StatusReport {
        let GatewayStatus { findings, ledger, programs, unknown_protocols, is_announcing } = own;
        let raft = self.store.status();
        let mut notes = self.own_notes();
        for protocol in unknown_protocols {
            notes.push(format!("clients ask for protocol {protocol}, for which no router has registered"));
        }

        self.known_state.read(|model| {
            let gateway_of = |node| model.gateways().find(|gateway| gateway.node == node).map(|gateway| gateway.id);
            StatusReport {
                reported_by: self.config.gateway.name.clone(),
                leader: raft.leader.map_or_else(String::new, |node| node_name(names, node, gateway_of(node))),
                nodes: (raft.voters.len() + raft.learners.len()) as u32,
                answering: 1,
                gateways: model.gateways().count() as u32,
                announcing: is_announcing.into(),
                routers: model.registrations().len() as u64,
                groups: if request.local { 0 } else { model.groups_from(Bound::Unbounded).count() as u64 },
                findings: findings.into_list(),
                notes,
                working: ledger.working(),
                unchecked: ledger.unchecked.iter().map(ToString::to_string).collect(),
                promises: if request.with_promises { ledger.listed } else { Vec::new() },
                programs,
            }
        })
    }

    /// Remarks that are no faults: those of the gateway's agent, a slow disk, and a local API that every user may
    /// change.
    fn own_notes(&self) -> Vec<String> {
        let mut notes = self.status_memory.agent_additions.lock().notes.clone();
        notes.extend(disk::slow_syncs(self.store.sync_times().repeated).map(|problem| problem.to_string()));
        let file = self.current_config.borrow();
        if file.issuer.is_some() && file.admin_group.is_none() {
            notes.push(
                "every user of its machine can change the network; `sudo dmux up --admin-group` there ends that".into(),
            );
        }
        notes.into_iter().map(|note| format!("{}: {note}", self.config.gateway.name)).collect()
    }

    /// Updates the protocols that have had routers lately. `unrouted` are those whose clients get no router.
    fn remember_protocols(&self, unrouted: &BTreeSet<ProtocolId>) {
        let changed = self
            .known_state
            .read(|model| self.status_memory.protocols.lock().update(model, unrouted, self.wall.unix_ms()));
        if let Some(protocols) = changed {
            self.status_memory.protocols_to_store.send_replace(protocols);
        }
    }

    /// The reports of all other nodes, and of the gateways' nodes that have left the cluster.
    async fn ask_other_controllers(&self, request: GetRequest) -> BTreeMap<NodeId, Result<StatusReport, NoReport>> {
        if request.local {
            return BTreeMap::new();
        }
        let raft = self.store.status();
        let others = raft.voters.keys().chain(raft.learners.keys()).filter(|node| **node != raft.id);
        let deadline = Instant::now() + PEER_DEADLINE;
        // Bounded by the number of nodes.
        let mut calls = JoinSet::new();
        for &node in others {
            let peer = PeerChannel::at(&self.store, node, PEER_DEADLINE);
            calls.spawn(async move { (node, report_of(peer, request, deadline).await) });
        }

        // The node of a gateway counts as having left, unless it is a member, whose answer then replaces this entry.
        let mut reports = BTreeMap::new();
        for node in self.store.read(|r| r.gateways().map(|gateway| gateway.node).collect::<Vec<_>>()) {
            if node != raft.id {
                reports.insert(node, Err(NoReport::HasLeft));
            }
        }
        reports.extend(calls.join_all().await);
        reports
    }

    /// The first remedy for a controller that does not answer. If Raft still hears from that node, it runs, and only
    /// the calls towards it fail.
    fn silence_remedy(&self, node: NodeId) -> &'static str {
        match self.store.status().contacts.get(&node).and_then(|contact| contact.heard_ms) {
            Some(ms) if Duration::from_millis(ms) < PEER_DEADLINE => {
                "its own calls arrive, so open its cluster port, or check its load"
            }
            _ => "start it (`systemctl restart dmux-controller`), or open its cluster port",
        }
    }

    /// Adds the finding about a controller whose report is missing.
    fn add_missing_report(&self, peer: &OtherNode, why: NoReport, findings: &mut Findings, report: &mut StatusReport) {
        let OtherNode { node, gateway, name } = peer;
        let snapshot = self.snapshot.borrow().clone();
        // This gateway probes the others through its own switch, so the results count only while that answers.
        let can_probe = self.session.borrow().is_some() && snapshot.silent_since.is_none();
        let probed = gateway.and_then(|gateway| snapshot.peers.get(&gateway));
        let is_unreachable = can_probe && probed.is_some_and(|probed| !probed.reachable);
        // Its gateway counts as announcing, unless the probes show that its switch is down.
        if gateway.is_some() && !is_unreachable {
            report.announcing += 1;
        }

        if why == NoReport::EarlierRelease {
            report.answering += 1;
            report.programs.push(versions::program(name, "controller", ""));
            let cause = format!("{name}: its controller runs an earlier release, which reports no status");
            let remedy = "upgrade it; until then `dmux get switches` and the other lists show its state";
            return findings.add(Severity::Unknown, Kind::Unchecked, *gateway, || Problem::new(cause, remedy.into()));
        }

        let has_left = why == NoReport::HasLeft;
        let cause = if has_left {
            format!("{name}: its node {node} has left the cluster")
        } else {
            format!("{name}: its controller does not answer")
        };
        let remedy = match self.store.read(|r| machine_of_one_address_gateway(r, *gateway)) {
            Some(machine) if has_left => {
                format!("`dmux machine remove {machine}`; a new gateway can then join with a token")
            }
            Some(machine) => format!(
                "run `dmux up` there, and open its cluster port; if it is lost for good, `dmux machine remove {machine}`"
            ),
            None if has_left => format!(
                "let a new machine join with `--replaces {node}`, `dmux gateway hand-over {name} --to NODE`, or `dmux gateway remove {name}`"
            ),
            None => format!(
                "{}; if it is lost for good, let a new machine join with `dmux controller --join … --replaces {node}`",
                self.silence_remedy(*node)
            ),
        };
        findings.add(Severity::Warning, Kind::ControllerSilent, *gateway, || Problem::new(cause, remedy));
    }
}

/// The reason why the report of a node is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NoReport {
    /// The node of a gateway is no member of the cluster any more.
    HasLeft,
    /// Its controller does not have `GetStatus`.
    EarlierRelease,
    NoAnswer,
}

/// Asks another controller about its own gateway.
async fn report_of(peer: PeerChannel, request: GetRequest, deadline: Instant) -> Result<StatusReport, NoReport> {
    let mut client = DmuxClient::new(peer);
    let call = client.get_status(GetRequest { local: true, ..request });
    let Ok(answer) = tokio::time::timeout_at(deadline, call).await else { return Err(NoReport::NoAnswer) };
    answer.map(Response::into_inner).map_err(|status| match status.code() {
        Code::Unimplemented => NoReport::EarlierRelease,
        Code::NotFound => NoReport::HasLeft,
        _ => NoReport::NoAnswer,
    })
}

/// Adds the report of another controller about its gateway.
fn add_report(all: &mut StatusReport, peer: &OtherNode, theirs: StatusReport) {
    // Promises and `programs` came with the same release, whose controllers list at least themselves. So an empty list
    // means an earlier release.
    if theirs.programs.is_empty() {
        all.programs.push(versions::program(&peer.name, "controller", ""));
        all.unchecked.push("the promises of gateways with an earlier release".to_owned());
    }

    all.answering += 1;
    all.announcing += theirs.announcing;
    all.working += theirs.working;
    all.findings.extend(theirs.findings);
    all.notes.extend(theirs.notes);
    all.unchecked.extend(theirs.unchecked);
    all.promises.extend(theirs.promises);
    all.programs.extend(theirs.programs);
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

/// Whether the cluster has a gateway that is reached at its machine's address, as `dmux up` and `dmux join` make them.
/// Remedies should then name tokens, and not hand-made files.
fn has_one_address_gateways(model: &Model) -> bool {
    model.issuers().any(|(_, issuer)| issuer.has_one_address)
}

/// The name of a gateway's machine, if `dmux up` or `dmux join` has made that gateway.
fn machine_of_one_address_gateway(model: &Model, gateway: Option<GatewayId>) -> Option<String> {
    let (gateway, _) = model.issuers().find(|(id, issuer)| Some(*id) == gateway && issuer.has_one_address)?;
    let machine = model.machines().values().find(|machine| machine.gateway() == Some(gateway))?;
    Some(machine.name.clone())
}

/// Another controller.
struct OtherNode {
    node: NodeId,
    gateway: Option<GatewayId>,
    name: String,
}

fn node_name(names: &GatewayNames, node: NodeId, gateway: Option<GatewayId>) -> String {
    gateway.map_or_else(|| format!("node {node}"), |gateway| names.name(gateway))
}
