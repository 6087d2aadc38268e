//! `GetGateways`: the gateways of the cluster, and the reachability of their controllers and switches.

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
use crate::api::public_addresses::PublicAddresses;
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;
use crate::model::{Gateway, Model, NodeId};
use crate::probing::PeerView;

/// Deadline for a sign of life from another controller.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// Maximum number of other controllers that contribute probe results while this gateway's switch cannot probe.
const MAX_PROBE_SOURCES: usize = 3;

impl DmuxService {
    /// The gateways, by id. [`MAX_GATEWAYS`](crate::model::MAX_GATEWAYS) of them fit into one message.
    pub(crate) async fn gateways(&self, local: bool) -> v1::Gateways {
        let own = self.config.gateway_id();
        let has_ipv6 = self.current.borrow().routing.ipv6.is_some();
        let mut public = PublicAddresses::known_here(&self.store, own, has_ipv6);
        let mut answering = None;
        if !local {
            let (members, ()) =
                tokio::join!(self.store.reachable_members(ANSWER_WITHIN), public.ask_other_gateways(&self.store, own));
            answering = Some(members);
        }

        let switch =
            own_switch(&self.snapshot.borrow(), self.session().map(|session| session.arbitration().is_primary()));
        let reports = match &answering {
            Some(answering) => self.gateway_reports(answering, switch != Reachable).await,
            None => Vec::new(),
        };
        let raft = self.store.status();
        let seen = ControllerView {
            node: self.config.node,
            switch,
            raft: &raft,
            answering: answering.as_ref(),
            peers: &self.snapshot.borrow().peers.clone(),
            reports: &reports,
        };
        let gateways = self.store.read(|r| gateways(r, &seen, |gateway| public.of_gateway(gateway)));
        let foreign =
            self.store.read(|r| r.foreign_sites().map(|(alias, at)| self.foreign_gateway(r, alias, at)).collect());
        v1::Gateways { gateways, level: raft.level.into(), held_back_by: raft.held_back_by, foreign }
    }

    /// `GetGateways` answers of other controllers: the leader's if a node does not answer, because the leader receives
    /// heartbeats from all nodes; and those of up to [`MAX_PROBE_SOURCES`] if `probes` are needed.
    pub(crate) async fn gateway_reports(&self, answering: &BTreeSet<NodeId>, probes: bool) -> Vec<GatewayReport> {
        let leader = self.store.status().leader;
        let others: Vec<_> = self.store.read(|r| {
            let others = r.gateways().filter(|gateway| gateway.node != self.config.node);
            others.map(|gateway| (gateway.id, gateway.node)).collect()
        });
        let one_is_silent = others.iter().any(|(_, node)| !answering.contains(node));
        let mut sources = if probes { MAX_PROBE_SOURCES } else { 0 };
        let asked = others.into_iter().filter(|(_, node)| answering.contains(node)).filter(|(_, node)| {
            let for_silence = one_is_silent && leader == Some(*node);
            let for_probes = !for_silence && sources > 0;
            sources -= usize::from(for_probes);
            for_silence || for_probes
        });
        let requests: JoinSet<_> = asked
            .map(|(id, node)| {
                let mut client = DmuxClient::new(PeerChannel::at(&self.store, node, ANSWER_WITHIN));
                async move {
                    let request = GetRequest { local: true, ..GetRequest::default() };
                    let gateways = client.get_gateways(request).await.ok()?.into_inner().gateways;
                    let gateways = gateways.into_iter().map(|gateway| (gateway.id, gateway)).collect();
                    Some(GatewayReport { by: id, by_leader: leader == Some(node), gateways })
                }
            })
            .collect();
        requests.join_all().await.into_iter().flatten().collect()
    }
}

/// The `GetGateways` answer of another controller, by gateway id.
pub(crate) struct GatewayReport {
    /// The gateway of that controller.
    by: GatewayId,
    by_leader: bool,
    gateways: BTreeMap<u32, v1::Gateway>,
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

/// `accepts`: whether the switch has this controller as its primary; `None` without a session.
fn own_switch(snapshot: &Snapshot, accepts: Option<bool>) -> SwitchReachability {
    match (snapshot.silent_since, accepts) {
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
        if let Some(peer) = self.peers.get(&gateway.id).filter(|_| self.switch == Reachable) {
            return (if peer.reachable { Reachable } else { Unreachable }, None);
        }
        let reported = self.reports.iter().filter_map(|report| {
            let seen = report.gateways.get(&gateway.id.0.into()).filter(|seen| !seen.unasked)?;
            let by_probes = if seen.reachable { Reachable } else { Unreachable };
            // Older releases have no `switch`.
            let switch = if seen.switch.is_empty() { by_probes } else { seen.switch() };
            Some((switch, report.by))
        });
        // A fault that its own controller reports comes first, because it names the reason. One successful probe
        // outweighs failed ones, because only the path from one prober may be down.
        let best = reported.max_by_key(|(switch, by)| match (*by == gateway.id, *switch == Reachable) {
            (true, false) => 3,
            (false, true) => 2,
            (false, false) => 1,
            (true, true) => 0,
        });
        best.map_or((Unknown, None), |(switch, by)| (switch, Some(by)))
    }
}

/// Time since the leader last received a heartbeat response from the controller of a gateway.
pub(crate) fn silent_ms(raft: &Status, reports: &[GatewayReport], gateway: &Gateway) -> Option<u64> {
    if raft.role == Role::Leader {
        return raft.contacts.get(&gateway.node)?.heard_ms;
    }
    reports.iter().find(|report| report.by_leader)?.gateways.get(&gateway.id.0.into())?.silent_ms
}

fn gateways(
    model: &Model,
    seen: &ControllerView<'_>,
    public_addresses: impl Fn(GatewayId) -> Vec<String>,
) -> Vec<v1::Gateway> {
    let told = |g: &Gateway| {
        let peer = seen.peers.get(&g.id);
        let role = if g.node == seen.node { own_role(seen.raft) } else { role(seen.raft, seen.answering, g.node) };
        let (switch, by) = seen.switch_of(g);
        let silent = |ms: &u64| match seen.answering {
            Some(_) => role == NodeRole::Silent,
            // The caller is another controller, which learns from its leader which nodes are silent.
            None => g.node != seen.node && Duration::from_millis(*ms) > 2 * ANSWER_WITHIN,
        };
        v1::Gateway {
            id: g.id.0.into(),
            name: g.name.clone(),
            address: g.unicast.to_string(),
            node: g.node,
            api: g.api.clone(),
            role: role.into(),
            epoch: model.owner(g.id).map_or(0, |o| o.epoch),
            rtt_us: peer.and_then(|p| p.rtt).map(|d| d.as_micros() as u32),
            reachable: matches!(switch, Reachable | Unknown),
            unasked: switch == Unknown,
            switch: switch.into(),
            drained: model.is_gateway_drained(g.id),
            switch_by: by.map_or(0, |by| by.0.into()),
            silent_ms: silent_ms(seen.raft, seen.reports, g).filter(silent),
            public_addresses: public_addresses(g.id),
        }
    };
    model.gateways().map(told).collect()
}

/// The role of this controller. A leader without a majority is "cut off", because there may be another leader.
fn own_role(raft: &Status) -> NodeRole {
    // Only a leader has this time.
    if raft.role == Role::Candidate && raft.quorum_ack_ms.is_some() { NodeRole::CutOff } else { node_role(raft.role) }
}

/// The role of another controller.
fn role(raft: &Status, answering: Option<&BTreeSet<NodeId>>, node: NodeId) -> NodeRole {
    let voter = raft.voters.contains_key(&node);
    let answers = answering.map(|answering| answering.contains(&node));
    match answers {
        _ if !voter && !raft.learners.contains_key(&node) => NodeRole::Other,
        Some(false) => NodeRole::Silent,
        _ if raft.leader == Some(node) => NodeRole::Leader,
        Some(true) => node_role(if voter { Role::Follower } else { Role::Learner }),
        // Only the leader is known without a check.
        None => NodeRole::Other,
    }
}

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
    use crate::model::Command;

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
