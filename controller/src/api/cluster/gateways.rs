//! `GetGateways`: the gateways of the cluster, and the reachability of their controllers and switches.
//!
//! The replicated state lists the gateways. Their reachability has three sources:
//!
//! - A controller is reachable if it answers a short check. The Raft leader also knows for how long it has not.
//! - Another gateway's switch is reachable if it answers the probes that this gateway sends through its own switch.
//! - While the own switch cannot probe, a few other controllers are asked for their results. Their answers are the
//!   reports. If reports disagree, [`ReportPriority`] decides.
//!
//! A gateway is a switch with its controller, and a node is that controller's membership in Raft. "Silent" means that a
//! controller, or the own switch, does not answer. `peers` are the other gateways that this one probes; `foreign` ones
//! belong to other operators' clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_api::states::SwitchReachability::{Reachable, Unknown, Unreachable};
use dmux_api::states::{NodeRole, SwitchReachability};
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use dmux_raft_store::{Role, Status};
use dmux_wire::GatewayId;
use tokio::task::JoinSet;

use crate::actor::inbox::Snapshot;
use crate::api::other_controllers::ANSWER_WITHIN;
use crate::api::public_addresses::PublicAddresses;
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;
use crate::internal::model::{Gateway, Model, NodeId};
use crate::probing::PeerView;

/// Maximum number of other controllers that contribute probe results while this gateway's switch cannot probe.
const MAX_PROBE_SOURCES: usize = 3;

impl DmuxService {
    /// The gateways, by id. With `local`, no other controller is asked.
    /// [`MAX_GATEWAYS`](crate::internal::model::MAX_GATEWAYS) of them fit into one message.
    pub(crate) async fn gateways(&self, local: bool) -> v1::Gateways {
        let own = self.config.gateway_id();
        let has_ipv6 = self.current_config.borrow().routing.ipv6.is_some();
        let mut public = PublicAddresses::known_here(&self.store, own, has_ipv6);
        let mut answering = None;
        if !local {
            let (members, ()) =
                tokio::join!(self.store.reachable_members(ANSWER_WITHIN), public.ask_other_gateways(&self.store, own));
            answering = Some(members);
        }

        let is_primary = self.session().map(|session| session.arbitration().is_primary());
        let switch = own_switch(&self.snapshot.borrow(), is_primary);
        let needs_probes = switch != Reachable;
        let reports = match &answering {
            Some(answering) => self.gateway_reports(answering, needs_probes).await,
            None => Vec::new(),
        };

        let raft = self.store.status();
        let view = ControllerView {
            node: self.config.node,
            switch,
            raft: &raft,
            answering: answering.as_ref(),
            peers: &self.snapshot.borrow().peers.clone(),
            reports: &reports,
        };
        let gateways = self.store.read(|r| gateways(r, &view, |gateway| public.of_gateway(gateway)));
        let foreign =
            self.store.read(|r| r.foreign_sites().map(|(alias, at)| self.foreign_gateway(r, alias, at)).collect());
        v1::Gateways { gateways, level: raft.level.into(), held_back_by: raft.held_back_by, foreign }
    }

    /// `GetGateways` answers of other controllers: the leader's if a node does not answer, because the leader receives
    /// heartbeats from all nodes; and those of up to [`MAX_PROBE_SOURCES`] others if this controller `needs_probes`.
    pub(crate) async fn gateway_reports(&self, answering: &BTreeSet<NodeId>, needs_probes: bool) -> Vec<GatewayReport> {
        let leader = self.store.status().leader;
        let others: Vec<_> =
            self.store.read(|r| r.gateways().filter(|gateway| gateway.node != self.config.node).cloned().collect());
        let is_any_silent = others.iter().any(|gateway| !answering.contains(&gateway.node));

        let mut probe_sources_left = if needs_probes { MAX_PROBE_SOURCES } else { 0 };
        let mut requests = JoinSet::new();
        for gateway in others.iter().filter(|gateway| answering.contains(&gateway.node)) {
            let is_leader = leader == Some(gateway.node);
            let is_asked_about_silence = is_leader && is_any_silent;
            if !is_asked_about_silence {
                if probe_sources_left == 0 {
                    continue;
                }
                probe_sources_left -= 1;
            }
            let peer = PeerChannel::at(&self.store, gateway.node, ANSWER_WITHIN);
            requests.spawn(report_of(peer, gateway.id, is_leader));
        }
        requests.join_all().await.into_iter().flatten().collect()
    }
}

/// Asks the controller of gateway `by`. `None` if the call fails.
async fn report_of(peer: PeerChannel, by: GatewayId, by_leader: bool) -> Option<GatewayReport> {
    let request = GetRequest { local: true, ..GetRequest::default() };
    let answer = DmuxClient::new(peer).get_gateways(request).await.ok()?.into_inner();
    let gateways = answer.gateways.into_iter().map(|gateway| (gateway.id, gateway)).collect();
    Some(GatewayReport { by, by_leader, gateways })
}

/// The `GetGateways` answer of another controller, by gateway id.
pub(crate) struct GatewayReport {
    /// The gateway of that controller.
    by: GatewayId,
    by_leader: bool,
    gateways: BTreeMap<u32, v1::Gateway>,
}

impl GatewayReport {
    /// The state of a gateway's switch according to this report. `None` if the reporting controller does not know it.
    fn switch_of(&self, gateway: GatewayId) -> Option<SwitchReachability> {
        let listed = self.gateways.get(&gateway.0.into())?;
        // `unasked` means that the reporting controller has no result for this switch.
        if listed.unasked {
            return None;
        }
        // Older releases have no `switch`.
        if listed.switch.is_empty() {
            return Some(if listed.reachable { Reachable } else { Unreachable });
        }
        Some(listed.switch())
    }
}

/// How much a report about a switch counts if reports disagree, in rising order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ReportPriority {
    /// The switch's own controller reaches it, which says nothing about the switch's uplinks.
    OwnControllerReaches,
    ProbeFails,
    /// One successful probe outweighs failed ones, because only the path from one prober may be down.
    ProbeSucceeds,
    /// A fault that the switch's own controller reports comes first, because it names the reason.
    OwnControllerReportsFault,
}

impl ReportPriority {
    fn of(switch: SwitchReachability, is_by_own_controller: bool) -> Self {
        match switch {
            Reachable if is_by_own_controller => Self::OwnControllerReaches,
            Reachable => Self::ProbeSucceeds,
            _ if is_by_own_controller => Self::OwnControllerReportsFault,
            _ => Self::ProbeFails,
        }
    }
}

/// Observations of the answering controller, in addition to the replicated state.
pub(crate) struct ControllerView<'a> {
    /// The node of the answering controller.
    pub node: NodeId,
    /// The state of this gateway's switch. Only a reachable switch can probe others.
    pub switch: SwitchReachability,
    pub raft: &'a Status,
    /// Nodes with a controller that answers; `None` if that was not checked.
    pub answering: Option<&'a BTreeSet<NodeId>>,
    /// Probe results of the other gateways' switches.
    pub peers: &'a BTreeMap<GatewayId, PeerView>,
    pub reports: &'a [GatewayReport],
}

/// The state of this gateway's switch. `is_primary`: whether the switch has this controller as its P4Runtime primary;
/// `None` without a session.
fn own_switch(snapshot: &Snapshot, is_primary: Option<bool>) -> SwitchReachability {
    match (snapshot.silent_since, is_primary) {
        (_, None) => SwitchReachability::Disconnected,
        (Some(_), _) => SwitchReachability::NoAnswer,
        (None, Some(false)) => SwitchReachability::RefusesController,
        (None, Some(true)) => Reachable,
    }
}

impl ControllerView<'_> {
    /// The state of a gateway's switch, and the gateway of the controller that reports it, if another controller does.
    fn switch_of(&self, gateway: &Gateway) -> (SwitchReachability, Option<GatewayId>) {
        if gateway.node == self.node {
            return (self.switch, None);
        }
        if self.switch == Reachable
            && let Some(probed) = self.peers.get(&gateway.id)
        {
            return (if probed.reachable { Reachable } else { Unreachable }, None);
        }

        let reported = self.reports.iter().filter_map(|report| Some((report.switch_of(gateway.id)?, report.by)));
        match reported.max_by_key(|(switch, by)| ReportPriority::of(*switch, *by == gateway.id)) {
            Some((switch, by)) => (switch, Some(by)),
            None => (Unknown, None),
        }
    }

    /// The time for which a gateway's controller has not been heard, if it counts as silent.
    fn silence_ms(&self, gateway: &Gateway, role: NodeRole) -> Option<u64> {
        let ms = silent_ms(self.raft, self.reports, gateway)?;
        let is_silent = match self.answering {
            Some(_) => role == NodeRole::Silent,
            // A `local` request checks no controller, so the time alone decides. It comes from a controller that asks
            // its leader which nodes are silent.
            None => gateway.node != self.node && Duration::from_millis(ms) > 2 * ANSWER_WITHIN,
        };
        if is_silent { Some(ms) } else { None }
    }
}

/// Time since the leader last received a heartbeat response from the controller of a gateway.
pub(crate) fn silent_ms(raft: &Status, reports: &[GatewayReport], gateway: &Gateway) -> Option<u64> {
    if raft.role == Role::Leader {
        return raft.contacts.get(&gateway.node)?.heard_ms;
    }
    reports.iter().find(|report| report.by_leader)?.gateways.get(&gateway.id.0.into())?.silent_ms
}

/// The message of each gateway.
fn gateways(
    model: &Model,
    view: &ControllerView<'_>,
    public_addresses: impl Fn(GatewayId) -> Vec<String>,
) -> Vec<v1::Gateway> {
    let mut messages = Vec::new();
    for gateway in model.gateways() {
        let is_own = gateway.node == view.node;
        let role = if is_own { own_role(view.raft) } else { role(view.raft, view.answering, gateway.node) };
        let (switch, reported_by) = view.switch_of(gateway);
        let round_trip = view.peers.get(&gateway.id).and_then(|probed| probed.rtt);

        messages.push(v1::Gateway {
            id: gateway.id.0.into(),
            name: gateway.name.clone(),
            address: gateway.unicast.to_string(),
            node: gateway.node,
            api: gateway.api.clone(),
            role: role.into(),
            epoch: model.owner(gateway.id).map_or(0, |owner| owner.epoch),
            rtt_us: round_trip.map(|rtt| rtt.as_micros() as u32),
            reachable: matches!(switch, Reachable | Unknown),
            unasked: switch == Unknown,
            switch: switch.into(),
            drained: model.is_gateway_drained(gateway.id),
            switch_by: reported_by.map_or(0, |by| by.0.into()),
            silent_ms: view.silence_ms(gateway, role),
            public_addresses: public_addresses(gateway.id),
        });
    }
    messages
}

/// The role of this controller. A leader without a majority is "cut off", because there may be another leader.
fn own_role(raft: &Status) -> NodeRole {
    // The store reports a leader without a majority as a candidate. Only a leader has `quorum_ack_ms`.
    if raft.role == Role::Candidate && raft.quorum_ack_ms.is_some() { NodeRole::CutOff } else { node_role(raft.role) }
}

/// The role of another controller.
fn role(raft: &Status, answering: Option<&BTreeSet<NodeId>>, node: NodeId) -> NodeRole {
    let is_voter = raft.voters.contains_key(&node);
    if !is_voter && !raft.learners.contains_key(&node) {
        return NodeRole::Other;
    }

    let is_leader = raft.leader == Some(node);
    let Some(answering) = answering else {
        // Only the leader is known without a check.
        return if is_leader { NodeRole::Leader } else { NodeRole::Other };
    };
    if !answering.contains(&node) {
        NodeRole::Silent
    } else if is_leader {
        NodeRole::Leader
    } else if is_voter {
        NodeRole::Follower
    } else {
        NodeRole::Learner
    }
}

/// A Raft role as the API names it.
pub(crate) fn node_role(role: Role) -> NodeRole {
    match role {
        Role::Leader => NodeRole::Leader,
        Role::Follower => NodeRole::Follower,
        Role::Candidate => NodeRole::Candidate,
        Role::Learner => NodeRole::Learner,
        Role::Stopped => NodeRole::Stopped,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use dmux_raft_store::Member;

    use super::*;
    use crate::internal::model::Command;

    fn raft() -> Status {
        let members = |ids: &[u64]| ids.iter().map(|&id| (id, Member::default())).collect();
        Status {
            id: 1,
            role: Role::Follower,
            leader: Some(2),
            term: 1,
            last_log: None,
            applied: None,
            snapshot: None,
            voters: members(&[1, 2, 3]),
            learners: members(&[4]),
            level: 0,
            held_back_by: Vec::new(),
            contacts: BTreeMap::new(),
            quorum_ack_ms: None,
            failure: None,
        }
    }

    #[test]
    fn a_member_has_a_role_only_while_it_answers() {
        let raft = raft();
        let roles = |answering: Option<&BTreeSet<u64>>| [2, 3, 4, 5].map(|node| role(&raft, answering, node).as_str());
        assert_eq!(roles(Some(&[2, 3, 4].into())), ["leader", "follower", "learner", ""]);
        assert_eq!(roles(Some(&[].into())), ["silent", "silent", "silent", ""]);
        assert_eq!(roles(None), ["leader", "", "", ""]);
    }

    /// Node 1 of gateway 1 answers, with reports from the controllers of gateways 2 and 3.
    #[test]
    fn a_controller_without_a_switch_uses_the_probes_of_others() {
        let model = {
            let mut model = Model::new();
            for id in 1..=5 {
                let unicast = Ipv4Addr::new(192, 0, 2, id as u8);
                let gateway =
                    Gateway { id: GatewayId(id), name: String::new(), unicast, api: String::new(), node: id.into() };
                model.apply_command(id.into(), &Command::PutGateway { at: 0, gateway });
            }
            model
        };
        let report = |by, seen: &[(u32, SwitchReachability)]| GatewayReport {
            by: GatewayId(by),
            by_leader: by == 2,
            gateways: BTreeMap::from_iter(seen.iter().map(|&(id, switch)| {
                let silent_ms = Some(u64::from(id) * 1000);
                let reachable = switch == Reachable;
                let unasked = switch == Unknown;
                (id, v1::Gateway { id, switch: switch.into(), reachable, unasked, silent_ms, ..v1::Gateway::default() })
            })),
        };
        let reports = [
            report(2, &[(1, Unreachable), (2, Reachable), (3, Unreachable), (4, Unreachable), (5, Unknown)]),
            report(
                3,
                &[(1, Unreachable), (2, Reachable), (3, SwitchReachability::NoAnswer), (4, Reachable), (5, Unknown)],
            ),
        ];
        let (raft, answering) = (raft(), [2, 3].into());
        let probed = PeerView { rtt: None, loss_permille: 0, distance: None, reachable: false, watched: false };
        let peers = (2..=5).map(|id| (GatewayId(id), probed)).collect();
        let seen = |switch| ControllerView {
            node: 1,
            switch,
            raft: &raft,
            answering: Some(&answering),
            peers: &peers,
            reports: &reports,
        };
        let blind = gateways(&model, &seen(SwitchReachability::Disconnected), |_| Vec::new());
        let told: Vec<_> = blind.iter().map(|g| (g.switch(), g.switch_by, g.reachable, g.unasked)).collect();
        let expected = [
            (SwitchReachability::Disconnected, 0, false, false),
            (Reachable, 3, true, false),
            (SwitchReachability::NoAnswer, 3, false, false),
            (Reachable, 3, true, false),
            (Unknown, 0, true, true),
        ];
        assert_eq!(told, expected);
        assert_eq!(blind.iter().map(|g| g.silent_ms).collect::<Vec<_>>(), [None, None, None, Some(4000), None]);
        let own = gateways(&model, &seen(Reachable), |_| Vec::new());
        assert!(own[1..].iter().all(|g| !g.reachable && g.switch_by == 0), "its own probes count");
    }
}
