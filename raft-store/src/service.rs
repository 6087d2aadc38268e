//! Raft's gRPC service for other members.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::ServerState;
use openraft::raft::VoteRequest;
use openraft::rt::WatchReceiver;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};

use crate::batcher::Batcher;
use crate::config::ElectionTimeouts;
use crate::election::{Candidate, PreVoteDecision, Voter};
use crate::error::StoreError;
use crate::format::Meta;
use crate::leadership;
use crate::members::Members;
use crate::request_handler::HandlerSlot;
use crate::rollback::Refusal;
use crate::state::Raft;
use crate::transport::proto::raft_server::Raft as RaftService;
use crate::transport::proto::{
    Envelope, HelloReply, HelloRequest, JoinRequest, MembershipReply, Message, Piece, PieceReply, PreVoteReply,
    PreVoteRequest, ProposeReply, ProposeRequest, ReadIndexReply, ReadIndexRequest, RemoveRequest, Removed,
    SetAddressRequest, SnapshotPart, TakeOverReply, TakeOverRequest, Voter as ProtoVoter, pre_vote_reply,
    read_index_reply,
};
use crate::transport::{
    AppendReply, Candidacy, Inbox, MAX_UPLOAD_BYTES, Outcome, PeerConnection, Peers, Remote, UploadError,
};
use crate::types::{Snapshot, SnapshotBytes, StoredMembership, Vote};
use crate::unsynced_appends::UnsyncedAppends;

/// Maximum deadline that a caller can set for the leader.
const MAX_WITHIN: Duration = Duration::from_secs(60);

pub(crate) struct Service {
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) ahead: Arc<UnsyncedAppends>,
    pub(crate) batcher: Batcher,
    pub(crate) members: Members,
    /// Checks that bytes decode as a command of the application, in a level up to the given one. Runs before a command
    /// enters the log, because a node that cannot decode an entry of the log has to stop.
    pub(crate) is_command: fn(&[u8], u8) -> Result<(), String>,
    /// The handler of requests from other members' applications.
    pub(crate) desk: HandlerSlot,
    /// Limits received snapshots to one at a time, which bounds the memory for them.
    pub(crate) receiving: Semaphore,
    pub(crate) inbox: Mutex<Inbox>,
    pub(crate) timeouts: ElectionTimeouts,
    /// The error that has stopped this member.
    pub(crate) failure: watch::Receiver<Option<StoreError>>,
}

fn within(ms: u32) -> Duration {
    Duration::from_millis(u64::from(ms)).min(MAX_WITHIN)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    postcard::from_bytes(bytes).map_err(|e| Status::invalid_argument(format!("the body does not decode: {e}")))
}

impl Service {
    /// Checks the envelope of a Raft message and decodes its body. Returns the sender too.
    async fn receive<T: DeserializeOwned>(&self, message: &Message) -> Result<(u64, T), Status> {
        let from = self.peers.check(message.envelope.clone()).await?;
        if !self.peers.ready() {
            return Err(Status::unavailable("this node has not contacted every bootstrap member yet"));
        }

        let body = match message.upload {
            Some(upload) => decode(&self.inbox.lock().take(upload)?)?,
            None => decode(&message.body)?,
        };
        Ok((from, body))
    }

    /// Whether the sender wants to found a cluster with this node, which has one without it. Recording its incarnation
    /// would keep it from joining with a new directory.
    fn is_from_other_founder(&self, hello: &HelloRequest) -> bool {
        let Some(envelope) = hello.envelope.as_ref().filter(|_| hello.is_founding) else { return false };
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let has_cluster = membership.nodes().next().is_some();
        let is_member = membership.membership().get_node(&envelope.from).is_some();
        has_cluster && !is_member && self.peers.incarnation_of(envelope.from) == 0
    }

    /// This node's standing, encoded for a rolled-back node.
    fn standing(&self) -> Result<Bytes, Status> {
        let membership = StoredMembership::clone(&self.raft.server_metrics().borrow_watched().membership_config);
        let standing = self.peers.rollback.standing(membership);
        postcard::to_stdvec(&standing).map(Bytes::from).map_err(|e| Status::internal(e.to_string()))
    }

    fn answer<T: Serialize>(&self, to: u64, body: &T) -> Result<Response<Message>, Status> {
        let body = postcard::to_stdvec(body).map_err(|e| Status::internal(e.to_string()))?;
        Ok(Response::new(Message { envelope: self.peers.envelope(to), body: body.into(), ..Message::default() }))
    }

    /// Checks the sender of a request that only members may send.
    async fn check_member(&self, envelope: Option<Envelope>) -> Result<u64, Status> {
        let from = self.peers.check(envelope).await?;
        self.peers.check_not_removed(from)?;
        Ok(from)
    }

    /// Whether this member has a leader: it received a message from one within the lease, or is the leader and a
    /// majority has confirmed that.
    fn is_led(&self) -> bool {
        let lease = self.timeouts.lease + self.peers.slowness().election_slack(Instant::now());
        if self.raft.server_metrics().borrow_watched().state == ServerState::Leader {
            let since = leadership::since_confirmation(&self.raft.metrics().borrow_watched());
            return since.is_none_or(|since| since < lease);
        }
        self.peers.contacts().is_led(lease)
    }
}

fn raft_failed(e: impl std::fmt::Display) -> Status {
    Status::unavailable(e.to_string())
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        Status::failed_precondition(refusal.to_string())
    }
}

impl From<UploadError> for Status {
    fn from(error: UploadError) -> Status {
        match error {
            UploadError::TooLarge => Status::resource_exhausted(error.to_string()),
            UploadError::Incomplete => Status::data_loss(error.to_string()),
        }
    }
}

/// Collects the data of a snapshot's stream. `crc` is that of the first part.
async fn receive_stream(mut parts: Streaming<SnapshotPart>, mut crc: Option<u32>) -> Result<Vec<u8>, Status> {
    let mut data = Vec::new();
    while let Some(part) = parts.next().await {
        let part = part?;
        if data.len() + part.data.len() > MAX_UPLOAD_BYTES {
            return Err(UploadError::TooLarge.into());
        }
        data.extend_from_slice(&part.data);
        crc = crc.or(part.crc);
    }

    if crc != Some(crc32fast::hash(&data)) {
        return Err(UploadError::Incomplete.into());
    }
    Ok(data)
}

#[tonic::async_trait]
impl RaftService for Service {
    async fn append(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let (from, rpc) = self.receive(request.get_ref()).await?;
        self.inbox.lock().expire(Instant::now());
        let applied = self.raft.data_metrics().borrow_watched().last_applied;
        self.peers.rollback.admit_append(&rpc, request.get_ref().previous_crc, applied)?;

        for confirmation in &request.get_ref().confirmations {
            if let Some(entry) = confirmation.log_id {
                self.peers.rollback.note_confirmation(confirmation.id, entry.into());
            }
        }

        if !rpc.entries.is_empty() {
            // The sync of the entries covers them at no cost.
            self.peers.rollback.save_confirmations();
        }

        let reply = AppendReply::from(self.raft.append_entries(rpc).await.map_err(raft_failed)?);
        // openraft answers a heartbeat at once, and the leader would count a member with a hanging disk for its majority.
        self.ahead.wait_for_running_sync().await.map_err(raft_failed)?;

        let mut answer = self.answer(from, &reply)?;
        if !matches!(reply, AppendReply::HigherVote(_)) {
            answer.get_mut().cannot_call_back = self.peers.contacts().led(from, request.get_ref().lacks_majority);
            if let Some(line) = PeerConnection::of(&request) {
                line.mark_leader(from);
            }
        }
        Ok(answer)
    }

    async fn pre_vote(&self, request: Request<PreVoteRequest>) -> Result<Response<PreVoteReply>, Status> {
        let request = request.into_inner();
        let id = self.peers.check(request.envelope).await?;
        if !self.peers.ready() {
            return Err(Status::unavailable("this node has not contacted every bootstrap member yet"));
        }
        if let Some(failure) = &*self.failure.borrow() {
            return Err(Status::unavailable(format!("this node has stopped: {failure}")));
        }
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let data = self.raft.data_metrics().borrow_watched().clone();
        let (last_log, applied) = (data.last_log, data.last_applied);
        let is_electing = self.peers.slowness().is_electing(Instant::now());
        let voter = Voter { last_log, applied, membership: &membership, is_led: self.is_led(), is_electing };
        let (last, member_by) = (request.last_log.map(Into::into), request.member_by.map(Into::into));
        let refused = |why: &str| Some(pre_vote_reply::Outcome::Refused(why.to_owned()));
        let outcome = match voter.decide_pre_vote(&Candidate { id, last_log: last, member_by }) {
            PreVoteDecision::Granted => match self.peers.rollback.memory().admit_candidate(last) {
                Ok(()) => None,
                Err(refusal) => refused(&refusal.to_string()),
            },
            PreVoteDecision::Led => refused("it has a leader"),
            PreVoteDecision::Electing => refused("it has voted in an election that is still under way"),
            PreVoteDecision::Behind => refused("its log has more entries"),
            PreVoteDecision::Removed => {
                let is_voter = |id: u64| membership.voter_ids().any(|voter| voter == id);
                let voters = membership.nodes().filter(|(id, _)| is_voter(**id));
                let voters = voters.map(|(&id, member)| ProtoVoter { id, addr: member.addr.clone() }).collect();
                Some(pre_vote_reply::Outcome::Removed(Removed { voters }))
            }
        };
        Ok(Response::new(PreVoteReply { outcome }))
    }

    async fn vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let (from, Candidacy { vote, last_log_id }) = self.receive(request.get_ref()).await?;
        let memory = self.peers.rollback.memory();
        memory.admit_candidate(last_log_id)?;
        memory.admit_leader(vote)?;

        // openraft's endless lease refuses every candidate, unless the request claims a hand-over and names this node's
        // vote. So each request makes that claim, and only the candidate's pre-vote protects a live leader. If this node
        // gets a new leader between the two calls, the claim is outdated, and the candidate is refused.
        let followed = self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(raft_failed)?;
        let rpc = VoteRequest { vote, last_log_id, leadership_transfer_from: Some(followed) };
        let reply = self.raft.vote(rpc).await.map_err(raft_failed)?;
        self.answer(from, &reply)
    }

    async fn send_piece(&self, request: Request<Piece>) -> Result<Response<PieceReply>, Status> {
        let piece = request.into_inner();
        let from = self.peers.check(piece.envelope).await?;
        let upload = piece.upload.ok_or_else(|| Status::invalid_argument("the piece names no upload"))?;
        let vote: Vote = decode(&piece.vote)?;
        self.peers.rollback.memory().admit_leader(vote)?;

        // A deposed leader must not displace the upload of the current one.
        let is_current = vote >= self.raft.server_metrics().borrow_watched().vote;
        if !is_current {
            return Ok(Response::new(PieceReply { received: 0, has_higher_vote: true }));
        }

        self.peers.contacts().led(from, piece.lacks_majority);
        let received = self.inbox.lock().add(Instant::now(), upload, piece.offset, &piece.data)?;
        Ok(Response::new(PieceReply { received, has_higher_vote: false }))
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotPart>>) -> Result<Response<Message>, Status> {
        let _one = self
            .receiving
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("another snapshot is being received: try again"))?;
        let mut parts = request.into_inner();
        let first = parts.next().await.ok_or_else(|| Status::invalid_argument("the snapshot is empty"))??;
        let from = self.peers.check(first.envelope).await?;
        let (vote, meta): (Vote, Meta) = decode(&first.header)?;
        self.peers.rollback.memory().admit_leader(vote)?;

        let is_current = vote >= self.raft.server_metrics().borrow_watched().vote;
        if is_current {
            let committed = self.raft.with_raft_state(|state| state.local_committed().copied()).await;
            self.peers.rollback.admit_snapshot(meta.last_log_id, committed.map_err(raft_failed)?)?;
        }

        let _sending = is_current.then(|| self.peers.contacts().snapshot_started());
        let data = match first.upload {
            Some(upload) => self.inbox.lock().take(upload)?,
            None => receive_stream(parts, first.crc).await?,
        };

        let snapshot = Snapshot { meta, snapshot: SnapshotBytes::Here(data) };
        let reply = self.raft.install_full_snapshot(vote, snapshot).await.map_err(raft_failed)?;
        self.answer(from, &reply)
    }

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let me = self.peers.me();
        if self.is_from_other_founder(request.get_ref()) {
            return Ok(Response::new(HelloReply { id: me.node_id, has_other_cluster: true, ..HelloReply::default() }));
        }

        let refused = match self.peers.check(request.get_ref().envelope.clone()).await {
            Ok(_) => String::new(),
            Err(status) => status.message().to_owned(),
        };
        // A node with an empty directory may have taken a retired id by mistake. It has recorded no incarnation.
        let is_retired = request
            .get_ref()
            .envelope
            .as_ref()
            .is_some_and(|envelope| envelope.to_incarnation != 0 && self.peers.is_retired(envelope.from));
        let of_both = self.peers.replaced_by.get().copied().filter(|_| refused.is_empty());
        let is_asked = request.get_ref().wants_standing && refused.is_empty();
        let standing = if is_asked { self.standing()? } else { Bytes::new() };
        let has_failed = self.failure.borrow().is_some();
        Ok(Response::new(HelloReply {
            id: me.node_id,
            incarnation: me.incarnation,
            refused,
            ready: self.peers.ready(),
            serves_application: true,
            replaced_by: if is_retired { me.node_id } else { of_both.unwrap_or(0) },
            lacks_quorum: has_failed || !leadership::has_quorum(&self.raft, &self.peers, self.timeouts),
            standing,
            has_other_cluster: false,
        }))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
        let request = request.into_inner();
        self.check_member(request.envelope).await?;
        let deadline = Instant::now() + within(request.within_ms);
        let propose = async |command: Bytes| {
            let outcome = match (self.is_command)(&command, self.peers.levels.newest()) {
                Ok(()) => self.batcher.submit(command, deadline).await,
                Err(why) => Outcome::Refused(format!("the leader cannot decode the command: {why}")),
            };
            ProposeReply { outcome: Some(outcome), more: Vec::new() }
        };
        let (first, more) = tokio::join!(propose(request.command), join_all(request.more.into_iter().map(&propose)));
        Ok(Response::new(ProposeReply { more, ..first }))
    }

    async fn read_index(&self, request: Request<ReadIndexRequest>) -> Result<Response<ReadIndexReply>, Status> {
        let request = request.into_inner();
        self.peers.check(request.envelope).await?;
        let outcome = match self.members.read_index(within(request.within_ms)).await {
            Ok(index) => read_index_reply::Outcome::Index(index),
            Err(why) => read_index_reply::Outcome::Failed(why),
        };
        Ok(Response::new(ReadIndexReply { outcome: Some(outcome) }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<MembershipReply>, Status> {
        let request = request.into_inner();
        let within = within(request.within_ms);
        Ok(Response::new(self.members.join(request, within).await))
    }

    async fn remove(&self, request: Request<RemoveRequest>) -> Result<Response<MembershipReply>, Status> {
        let request = request.into_inner();
        let from = self.peers.check(request.envelope).await?;
        // A node that removes itself repeats the request if the answer is lost.
        if request.id != from {
            self.peers.check_not_removed(from)?;
        }
        Ok(Response::new(self.members.remove(request.id, within(request.within_ms)).await))
    }

    async fn set_address(&self, request: Request<SetAddressRequest>) -> Result<Response<MembershipReply>, Status> {
        let request = request.into_inner();
        let from = self.check_member(request.envelope).await?;
        Ok(Response::new(self.members.set_address(from, &request.addr, within(request.within_ms)).await))
    }

    async fn take_over(&self, request: Request<TakeOverRequest>) -> Result<Response<TakeOverReply>, Status> {
        let request = request.into_inner();
        let from = self.check_member(request.envelope).await?;
        if self.raft.server_metrics().borrow_watched().current_leader != Some(from) {
            return Err(Status::failed_precondition(format!("it does not follow node {from}")));
        }
        self.peers.rollback.memory().may_lead()?;
        let remote = Remote { peers: self.peers.clone() };
        leadership::take_over(&self.raft, &remote, within(request.within_ms)).await.map_err(Status::aborted)?;
        Ok(Response::new(TakeOverReply {}))
    }

    async fn ask(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let Message { envelope, body, .. } = request.into_inner();
        let from = self.check_member(envelope).await?;
        let answering = self.desk.lock().clone();
        let answering = answering.ok_or_else(|| Status::unavailable("this node serves no requests yet"))?;
        let body = answering(from, body).await.map_err(Status::failed_precondition)?;
        Ok(Response::new(Message { envelope: self.peers.envelope(from), body, ..Message::default() }))
    }
}
