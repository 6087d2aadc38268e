//! The `Nodes` service, behind `dmux get nodes`, `dmux node …` and `dmux gateway remove`
//! (proto/dmux/api/v1/nodes.proto).
//!
//! A node is a controller's membership in Raft, as a voter or as a learner. Only the leader knows how far each node has
//! got, and only it can change votes or hand over its leadership, so other nodes forward such calls to it.
//!
//! `GetNodes` combines three sources: Raft's view, preferably the leader's; a report from each node about its
//! certificates, clock and disk; and each node's release. A node that does not answer is listed as "silent". The
//! service also makes backups of the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_api::states::NodeRole;
use dmux_api::v1::nodes_client::NodesClient;
use dmux_api::v1::nodes_server::Nodes;
use dmux_api::v1::{self, GetRequest};
use dmux_metrics::build_info;
use dmux_raft_store::{MemberError, Role, Store};
use futures_util::future::join_all;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::{Code, Request, Response, Status};

use super::gateway_removal::GatewayRemoval;
use crate::actor::clock::WallClock;
use crate::actor::cluster::clock_offsets::{self, Comparison, Offset, Reading, Reference};
use crate::actor::inbox::Input;
use crate::api::audit;
use crate::api::backend::{catch_up_with_cluster, wait_for_quorum};
use crate::api::other_controllers::ANSWER_WITHIN;
use crate::api::parts::{self, Parts};
use crate::api::proposal::OUTCOME_UNKNOWN;
use crate::api::status_memory::StatusMemory;
use crate::calls::PeerChannel;
use crate::certificates::Endings;
use crate::config::ControllerConfig;
use crate::disk;
use crate::internal::model::{Model, NodeId};
use crate::replicated::Replicated;

/// Size of a backup's parts, in bytes.
const BACKUP_PART: usize = 256 << 10;
/// Maximum wait of a backup for a quorum, and then for this copy of the state to catch up. Twice this is below the
/// timeout of `dmux`.
const MAX_BACKUP_WAIT: Duration = Duration::from_secs(2);
/// The version of all releases without `GetBuild`.
const FIRST_VERSION: &str = "0.1.0";

/// The implementation of the `Nodes` service.
#[derive(Clone)]
pub(crate) struct NodesService {
    pub config: Arc<ControllerConfig>,
    pub store: Store<Replicated>,
    pub wall: WallClock,
    /// Deadline of a proposal, and of a membership change.
    pub proposal_deadline: Duration,
    /// Expiry of this controller's certificates.
    pub expiries: Endings,
    pub status_memory: Arc<StatusMemory>,
    /// The inbox of the controller's central task, which knows the certificates that others have shown.
    pub inputs: mpsc::Sender<Input>,
    /// The last comparison of the controllers' clocks.
    pub clocks: watch::Receiver<Comparison>,
}

/// The part of a node's state that only its own controller has.
#[derive(Default)]
struct NodeReport {
    certificates: Vec<v1::Certificate>,
    clock: Option<Reading>,
    disk: Option<v1::Disk>,
}

impl NodesService {
    /// A client of the leader, if that is another node.
    fn client_of_leader(&self, deadline: Duration) -> Option<NodesClient<PeerChannel>> {
        let status = self.store.status();
        let leader = status.leader.filter(|leader| *leader != status.id)?;
        Some(NodesClient::new(PeerChannel::at(&self.store, leader, deadline)))
    }

    /// The list as the leader sees it. If no leader can be reached, it is the list of this node.
    /// A request with `local` is not forwarded, so a forwarded one cannot go in a circle.
    async fn leaders_view(&self, request: GetRequest) -> v1::NodeList {
        // A leader that hangs remains the leader until the next election, so the deadline is short.
        if !request.local
            && let Some(mut leader) = self.client_of_leader(2 * ANSWER_WITHIN)
            && let Ok(answer) = leader.get_nodes(GetRequest { local: true, ..request }).await
        {
            return answer.into_inner();
        }
        // A node whose cluster was replaced by a forced new one never has a quorum again, so it seeks none.
        if request.local || self.store.status().leader.is_some() || self.store.replaced_by().is_some() {
            return self.own_view().await;
        }

        // The others may have a leader whose calls do not reach this node.
        let voters = self.store.status().voters.into_keys().filter(|id| *id != self.config.node);
        let (own, others) = tokio::join!(self.own_view(), join_all(voters.map(|id| self.view_of_voter(id, request))));
        others.into_iter().flatten().find(|list| list.quorum).unwrap_or(own)
    }

    /// The list of another voter, if that voter has a quorum.
    async fn view_of_voter(&self, id: NodeId, request: GetRequest) -> Option<v1::NodeList> {
        if !self.store.member_has_quorum(id, ANSWER_WITHIN).await {
            return None;
        }
        let mut voter = NodesClient::new(PeerChannel::at(&self.store, id, 2 * ANSWER_WITHIN));
        let answer = voter.get_nodes(GetRequest { local: true, ..request }).await;
        answer.ok().map(Response::into_inner)
    }

    /// The release that each node runs; `None` for a node that does not answer.
    async fn builds(&self) -> BTreeMap<NodeId, Option<v1::Build>> {
        let status = self.store.status();
        let mut calls = JoinSet::new();
        for id in other_members(&status) {
            let peer = PeerChannel::at(&self.store, id, ANSWER_WITHIN);
            calls.spawn(async move { (id, build_of(peer).await) });
        }

        let mut builds = BTreeMap::from_iter(calls.join_all().await);
        builds.insert(status.id, Some(own_build()));
        builds
    }

    /// The list as this node sees it, with the report of each node.
    async fn own_view(&self) -> v1::NodeList {
        let (answering, mut reports) = tokio::join!(self.store.reachable_members(ANSWER_WITHIN), self.reports());
        let status = self.store.status();
        let mut list = self.store.read(|r| nodes(r, &status, &answering));

        // Each node's clock is shown as its offset from a reference. Before the first comparison of the clocks, this
        // machine's clock is the only one available, and takes the place of the leader's.
        let reference =
            self.clocks.borrow().reference.unwrap_or_else(|| Reference::Leader(clock_offsets::read_own(&self.wall)));
        for node in &mut list.nodes {
            let NodeReport { certificates, clock, disk } = reports.remove(&node.id).unwrap_or_default();
            node.certificates = certificates;
            node.disk = disk;
            node.clock = clock.map(|clock| clock_message(reference.compare(clock)));
        }
        list
    }

    /// The reports of all nodes. One that does not answer has an empty report.
    async fn reports(&self) -> BTreeMap<NodeId, NodeReport> {
        let status = self.store.status();
        let mut calls = JoinSet::new();
        for id in other_members(&status) {
            let peer = PeerChannel::at(&self.store, id, ANSWER_WITHIN);
            let store = self.store.clone();
            let wall = self.wall.clone();
            calls.spawn(async move { (id, report_of(id, peer, &store, &wall).await) });
        }

        let own = NodeReport {
            certificates: self.own_certificates().await,
            clock: Some(clock_offsets::read_own(&self.wall)),
            disk: Some(self.own_disk()),
        };
        let mut reports = BTreeMap::from_iter(calls.join_all().await);
        reports.insert(status.id, own);
        reports
    }

    /// The free space of the data directory, and the most serious warning about it.
    fn own_disk(&self) -> v1::Disk {
        let dir = &self.config.data;
        let free_bytes = self.status_memory.free_space.bytes();
        let failure = self.store.failure().map(|failure| disk::unwritable_warning(&failure));
        let low_space = disk::low_space(dir, free_bytes).map(|problem| problem.to_string());
        let warning = failure.or(self.store.rollback_warning()).or(low_space).unwrap_or_default();
        v1::Disk { free_bytes, warning }
    }

    /// The expiry of this controller's certificates, and of those that others have shown to it.
    async fn own_certificates(&self) -> Vec<v1::Certificate> {
        let of_others = self.status_memory.seen_certificates(&self.inputs, &self.store, self.wall.now()).await;
        let own = self.expiries.read();

        let mut certificates = Vec::new();
        for expiry in own.iter().chain(&of_others) {
            certificates.push(v1::Certificate {
                file: expiry.file.clone(),
                ends_at_ms: expiry.at.as_millis() as u64,
                warning: expiry.warning(self.wall.now()).unwrap_or_default(),
            });
        }
        certificates
    }
}

/// The voters and learners, except this node.
fn other_members(status: &dmux_raft_store::Status) -> impl Iterator<Item = NodeId> {
    status.voters.keys().chain(status.learners.keys()).copied().filter(|id| *id != status.id)
}

/// Asks another node for all parts of its report at once.
async fn report_of(id: NodeId, peer: PeerChannel, store: &Store<Replicated>, wall: &WallClock) -> NodeReport {
    let mut certificates_client = NodesClient::new(peer);
    let mut disk_client = certificates_client.clone();
    let (certificates, disk, clock) = tokio::join!(
        certificates_client.get_certificates(v1::GetCertificatesRequest {}),
        disk_client.get_disk(v1::GetDiskRequest {}),
        clock_offsets::read(store, id, wall)
    );

    let certificates = certificates.map(|answer| answer.into_inner().certificates).unwrap_or_default();
    NodeReport { certificates, clock, disk: disk.ok().map(Response::into_inner) }
}

fn clock_message(offset: Offset) -> v1::ClockOffset {
    let mut message = v1::ClockOffset { offset_ms: offset.ms, warning: String::new() };
    if offset.is_wrong {
        message.warning = format!("its clock is {offset}: set it, and keep it synchronised by NTP");
    }
    message
}

fn own_build() -> v1::Build {
    v1::Build { version: build_info::VERSION.into(), commit: build_info::commit().into() }
}

async fn build_of(peer: PeerChannel) -> Option<v1::Build> {
    match NodesClient::new(peer).get_build(v1::GetBuildRequest {}).await {
        Ok(build) => Some(build.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => {
            Some(v1::Build { version: FIRST_VERSION.into(), commit: "unknown".into() })
        }
        Err(_) => None,
    }
}

/// The list from Raft's status alone, without the nodes' reports and builds.
fn nodes(model: &Model, status: &dmux_raft_store::Status, answering: &BTreeSet<NodeId>) -> v1::NodeList {
    let is_reachable = |id: NodeId| id == status.id || answering.contains(&id);

    let mut nodes = Vec::new();
    for (&id, member) in status.voters.iter().chain(&status.learners) {
        let gateway = model.gateways().find(|gateway| gateway.node == id);
        let contact = status.contacts.get(&id).copied().unwrap_or_default();
        let role = if is_reachable(id) { role_of_reachable(status, id) } else { NodeRole::Silent };
        let is_this_node_as_leader = id == status.id && status.role == Role::Leader;
        nodes.push(v1::Node {
            id,
            role: role.into(),
            votes: status.voters.contains_key(&id),
            address: member.addr.clone(),
            silent_ms: if is_reachable(id) { None } else { contact.heard_ms },
            behind: if is_this_node_as_leader { Some(0) } else { contact.behind },
            gateway: gateway.map_or(0, |gateway| gateway.id.0.into()),
            name: gateway.map(|gateway| gateway.name.clone()).unwrap_or_default(),
            ..Default::default()
        });
    }
    nodes.sort_by_key(|node| node.id);

    let reachable_voters = status.voters.keys().filter(|id| is_reachable(**id)).count();
    let has_majority = reachable_voters * 2 > status.voters.len();
    v1::NodeList { nodes, quorum: has_majority && status.leader.is_some(), told_by: status.id }
}

fn role_of_reachable(status: &dmux_raft_store::Status, id: NodeId) -> NodeRole {
    if status.leader == Some(id) {
        NodeRole::Leader
    } else if !status.voters.contains_key(&id) {
        NodeRole::Learner
    } else if status.leader.is_none() {
        NodeRole::Candidate
    } else {
        NodeRole::Follower
    }
}

/// The gRPC status of a failed change of the membership.
pub(in crate::api) fn status_of(error: MemberError) -> Status {
    match error {
        MemberError::Refused(why) => Status::failed_precondition(why),
        other => Status::unavailable(format!("{other}. {OUTCOME_UNKNOWN}")),
    }
}

#[tonic::async_trait]
impl Nodes for NodesService {
    async fn get_nodes(&self, request: Request<GetRequest>) -> Result<Response<v1::NodeList>, Status> {
        // The builds are not left to the leader, because during an upgrade it may not report them.
        let (mut list, mut builds) = tokio::join!(self.leaders_view(request.into_inner()), self.builds());
        for node in &mut list.nodes {
            node.build = builds.remove(&node.id).flatten().or(node.build.take());
        }
        Ok(Response::new(list))
    }

    async fn get_build(&self, _: Request<v1::GetBuildRequest>) -> Result<Response<v1::Build>, Status> {
        Ok(Response::new(own_build()))
    }

    async fn get_certificates(
        &self,
        _: Request<v1::GetCertificatesRequest>,
    ) -> Result<Response<v1::Certificates>, Status> {
        Ok(Response::new(v1::Certificates { certificates: self.own_certificates().await }))
    }

    async fn get_clock(&self, _: Request<v1::GetClockRequest>) -> Result<Response<v1::Clock>, Status> {
        Ok(Response::new(v1::Clock { unix_ms: self.wall.machine_ms() }))
    }

    async fn get_disk(&self, _: Request<v1::GetDiskRequest>) -> Result<Response<v1::Disk>, Status> {
        Ok(Response::new(self.own_disk()))
    }

    async fn hand_over_leadership(
        &self,
        request: Request<v1::HandOverLeadershipRequest>,
    ) -> Result<Response<v1::HandOverLeadershipReply>, Status> {
        let request = request.into_inner();
        let to = if request.to == 0 { None } else { Some(request.to) };
        audit::note_change(&format!("leadership: to {}", to.map_or("any voter".to_owned(), |to| format!("node {to}"))));

        wait_for_quorum(&self.store, self.proposal_deadline).await?;
        if let Some(mut leader) = self.client_of_leader(self.proposal_deadline + ANSWER_WITHIN) {
            return leader.hand_over_leadership(request).await;
        }

        let to = self.store.hand_over_leadership(to, self.proposal_deadline).await.map_err(|error| match error {
            MemberError::Refused(why) => Status::failed_precondition(why),
            other => Status::unavailable(format!("{other}; `dmux get nodes` shows the leader")),
        })?;
        Ok(Response::new(v1::HandOverLeadershipReply { from: self.config.node, to }))
    }

    async fn set_vote(&self, request: Request<v1::SetVoteRequest>) -> Result<Response<v1::SetVoteReply>, Status> {
        let v1::SetVoteRequest { id, votes } = request.into_inner();
        audit::note_change(&format!("node {id}: {}", if votes { "a vote" } else { "no vote" }));

        wait_for_quorum(&self.store, self.proposal_deadline).await?;
        if let Some(mut leader) = self.client_of_leader(self.proposal_deadline + ANSWER_WITHIN) {
            return leader.set_vote(v1::SetVoteRequest { id, votes }).await;
        }
        self.store.set_voter(id, votes, self.proposal_deadline).await.map_err(status_of)?;
        Ok(Response::new(v1::SetVoteReply {}))
    }

    async fn remove_node(&self, request: Request<v1::NodeName>) -> Result<Response<v1::RemoveNodeReply>, Status> {
        let id = request.into_inner().id;
        audit::note_change(&format!("node {id}: removed"));
        let status = self.store.status();
        if !status.voters.contains_key(&id) && !status.learners.contains_key(&id) {
            return Err(Status::not_found(format!(
                "node {id} is not a member of the cluster; `dmux get nodes` shows all"
            )));
        }

        wait_for_quorum(&self.store, self.proposal_deadline).await?;
        // Unlike a change of votes, the store itself forwards this to the leader.
        self.store.remove_member(id, self.proposal_deadline).await.map_err(status_of)?;
        Ok(Response::new(v1::RemoveNodeReply {}))
    }

    type BackupStream = Parts<v1::BackupPart>;

    async fn backup(&self, _: Request<v1::BackupRequest>) -> Result<Response<Parts<v1::BackupPart>>, Status> {
        let is_current = catch_up_with_cluster(&self.store, self.proposal_deadline.min(MAX_BACKUP_WAIT)).await.is_ok();
        let backup = self.store.local_backup().map_err(|e| Status::unavailable(e.to_string()))?;
        let mut warning = String::new();
        if !is_current {
            let node = self.config.node;
            warning = format!("no quorum: this is the copy of node {node}, which may lack the latest changes");
        }

        let starts = (0..backup.len()).step_by(BACKUP_PART);
        Ok(parts::stream(starts.map(move |start| {
            let end = backup.len().min(start + BACKUP_PART);
            // Only the first part has the warning.
            v1::BackupPart { data: backup[start..end].to_vec(), warning: std::mem::take(&mut warning) }
        })))
    }

    async fn remove_gateway(
        &self,
        request: Request<v1::RemoveGatewayRequest>,
    ) -> Result<Response<v1::RemoveGatewayReply>, Status> {
        let removal = GatewayRemoval {
            config: &self.config,
            store: &self.store,
            wall: &self.wall,
            proposal_deadline: self.proposal_deadline,
        };
        removal.run(request.into_inner()).await.map(Response::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_raft_store::{Contact, Member};

    #[test]
    fn a_silent_node_does_not_count_for_the_majority() {
        let member = |id: NodeId| (id, Member { addr: format!("192.0.2.{id}:51720"), incarnation: 1 });
        let status = dmux_raft_store::Status {
            id: 1,
            role: Role::Leader,
            leader: Some(1),
            term: 1,
            last_log: Some(9),
            applied: Some(9),
            snapshot: None,
            voters: [1, 2, 3].map(member).into(),
            learners: [4].map(member).into(),
            level: 15,
            held_back_by: Vec::new(),
            quorum_ack_ms: Some(10),
            contacts: [(3, Contact { heard_ms: Some(7000), behind: Some(5) })].into(),
            failure: None,
        };
        let seen = |answering: &[NodeId]| nodes(&Model::new(), &status, &answering.iter().copied().collect());
        let list = seen(&[2, 4]);
        let roles: Vec<_> = list.nodes.iter().map(|node| (node.role.as_str(), node.votes)).collect();
        assert_eq!(roles, [("leader", true), ("follower", true), ("silent", true), ("learner", false)]);
        assert_eq!((list.nodes[2].silent_ms, list.nodes[2].behind, list.quorum), (Some(7000), Some(5), true));
        assert!(!seen(&[4]).quorum, "a learner is not a voter");
    }
}
