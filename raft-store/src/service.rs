//! Raft's gRPC service for other members.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::ServerState;
use openraft::raft::AppendEntriesResponse;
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
use crate::transport::proto::raft_server::Raft as RaftService;
use crate::transport::proto::{
    Envelope, HelloReply, HelloRequest, JoinRequest, MembershipReply, Message, PreVoteReply, PreVoteRequest,
    ProposeReply, ProposeRequest, ReadIndexReply, ReadIndexRequest, RemoveRequest, Removed, SetAddressRequest,
    SnapshotPart, TakeOverReply, TakeOverRequest, Voter as ProtoVoter, pre_vote_reply, read_index_reply,
};
use crate::transport::{Outcome, PeerConnection, Peers, Remote};
use crate::types::{Raft, SnapshotBytes, Vote};

/// Maximum deadline that a caller can set for the leader.
const MAX_WITHIN: Duration = Duration::from_secs(60);
/// Maximum size of a received snapshot.
const MAX_SNAPSHOT_BYTES: usize = 256 << 20;

pub(crate) struct Service {
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    pub(crate) batcher: Batcher,
    pub(crate) members: Members,
    /// Checks that bytes decode as a command of the application, in a level up to the given one. Runs before a command
    /// enters the log, because a node that cannot decode an entry of the log has to stop.
    pub(crate) is_command: fn(&[u8], u8) -> Result<(), String>,
    /// The handler of requests from other members' applications.
    pub(crate) desk: HandlerSlot,
    /// Limits received snapshots to one at a time, which bounds the memory for them.
    pub(crate) receiving: Semaphore,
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
        let from = self.peers.check(message.envelope).await?;
        if !self.peers.ready() {
            return Err(Status::unavailable("this node has not contacted every bootstrap member yet"));
        }
        Ok((from, decode(&message.body)?))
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
        if self.raft.server_metrics().borrow().state == ServerState::Leader {
            let acknowledged = self.raft.data_metrics().borrow().millis_since_quorum_ack;
            return acknowledged.is_none_or(|ms| Duration::from_millis(ms) < lease);
        }
        self.peers.contacts().is_led(lease)
    }
}

fn raft_failed(e: impl std::fmt::Display) -> Status {
    Status::unavailable(e.to_string())
}

#[tonic::async_trait]
impl RaftService for Service {
    async fn append(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let (from, rpc) = self.receive(request.get_ref()).await?;
        let reply = self.raft.append_entries(rpc).await.map_err(raft_failed)?;
        let mut answer = self.answer(from, &reply)?;
        if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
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
        let membership = self.raft.server_metrics().borrow().membership_config.clone();
        let data = self.raft.data_metrics().borrow().clone();
        let (last_log, applied) = (data.last_log, data.last_applied);
        let is_electing = self.peers.slowness().is_electing(Instant::now());
        let voter = Voter { last_log, applied, membership: &membership, is_led: self.is_led(), is_electing };
        let (last, member_by) = (request.last_log.map(Into::into), request.member_by.map(Into::into));
        let refused = |why: &str| Some(pre_vote_reply::Outcome::Refused(why.to_owned()));
        let outcome = match voter.decide_pre_vote(&Candidate { id, last_log: last, member_by }) {
            PreVoteDecision::Granted => None,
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
        let (from, rpc) = self.receive(request.get_ref()).await?;
        let reply = self.raft.vote(rpc).await.map_err(raft_failed)?;
        self.answer(from, &reply)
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
        let is_current = vote >= self.raft.server_metrics().borrow().vote;
        let _sending = is_current.then(|| self.peers.contacts().snapshot_started());
        let mut data = Vec::new();
        let mut crc = first.crc;
        while let Some(part) = parts.next().await {
            let part = part?;
            if data.len() + part.data.len() > MAX_SNAPSHOT_BYTES {
                return Err(Status::resource_exhausted(format!(
                    "the snapshot has more than {MAX_SNAPSHOT_BYTES} bytes"
                )));
            }
            data.extend_from_slice(&part.data);
            crc = crc.or(part.crc);
        }
        if crc != Some(crc32fast::hash(&data)) {
            return Err(Status::data_loss("the received snapshot is incomplete or corrupt"));
        }
        let snapshot = openraft::Snapshot { meta, snapshot: Box::new(SnapshotBytes::Here(data)) };
        let reply = self.raft.install_full_snapshot(vote, snapshot).await.map_err(raft_failed)?;
        self.answer(from, &reply)
    }

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let refused = match self.peers.check(request.get_ref().envelope).await {
            Ok(_) => String::new(),
            Err(status) => status.message().to_owned(),
        };
        let me = self.peers.me();
        // A node with an empty directory may have taken a retired id by mistake. It has recorded no incarnation.
        let is_retired = request
            .get_ref()
            .envelope
            .is_some_and(|envelope| envelope.to_incarnation != 0 && self.peers.is_retired(envelope.from));
        let of_both = self.peers.replaced_by.get().copied().filter(|_| refused.is_empty());
        let has_failed = self.failure.borrow().is_some();
        Ok(Response::new(HelloReply {
            id: me.node_id,
            incarnation: me.incarnation,
            refused,
            ready: self.peers.ready(),
            serves_application: true,
            replaced_by: if is_retired { me.node_id } else { of_both.unwrap_or(0) },
            lacks_quorum: has_failed || !leadership::has_quorum(&self.raft, &self.peers, self.timeouts),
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
        if self.raft.server_metrics().borrow().current_leader != Some(from) {
            return Err(Status::failed_precondition(format!("it does not follow node {from}")));
        }
        let remote = Remote { peers: self.peers.clone() };
        leadership::take_over(&self.raft, &remote, within(request.within_ms)).await.map_err(Status::aborted)?;
        Ok(Response::new(TakeOverReply {}))
    }

    async fn ask(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        let Message { envelope, body, .. } = request.into_inner();
        let from = self.check_member(envelope).await?;
        let answering = self.desk.lock().clone();
        let answering = answering.ok_or_else(|| Status::unavailable("this node answers no questions yet"))?;
        let body = answering(from, body).await.map_err(Status::failed_precondition)?;
        Ok(Response::new(Message { envelope: self.peers.envelope(from), body, ..Message::default() }))
    }
}
