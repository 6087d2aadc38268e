//! Calls to other members that do not come from openraft.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tonic::{Code, Request, Status};

use super::Dialer;
use super::link::TransportError;
use super::peers::Peers;
use super::proto::propose_reply::Outcome;
use super::proto::raft_client::RaftClient;
use super::proto::{
    HelloReply, HelloRequest, JoinRequest, LogId as ProtoLogId, MembershipReply, Message, PreVoteRequest, ProposeReply,
    ProposeRequest, ReadIndexRequest, RemoveRequest, SetAddressRequest, TakeOverRequest, membership_reply,
    pre_vote_reply, read_index_reply,
};
use super::tls::failure;
use crate::config::TlsConfig;
use crate::election::Candidate;
use crate::rollback::Standing;
use crate::types::LogId;

/// A member's answer to a pre-vote request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PreVote {
    Granted,
    /// Rejected, with the reason.
    Refused(String),
    /// No answer, with the reason.
    Unanswered(String),
    /// This node has been removed from the cluster. The current voters' addresses, by id.
    Removed(BTreeMap<u64, String>),
}

impl From<LogId> for ProtoLogId {
    fn from(id: LogId) -> Self {
        ProtoLogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
    }
}

impl From<ProtoLogId> for LogId {
    fn from(id: ProtoLogId) -> Self {
        crate::types::log_id(id.term, id.node, id.index)
    }
}

/// Returns the id of the node that listens at a member's address. The request is anonymous, so the node records
/// nothing.
///
/// # Errors
/// The reason why there is no answer or no connection.
pub async fn who_listens(addr: &str, tls: Option<&TlsConfig>, within: Duration) -> Result<u64, String> {
    let link = Dialer::new(tls, None).dial(addr).map_err(|e| e.to_string())?;
    let asked = RaftClient::new(link).hello(timed(HelloRequest::default(), within)).await;
    Ok(asked.map_err(|status| failure(&status))?.into_inner().id)
}

/// Calls to members by address.
#[derive(Clone)]
pub(crate) struct Remote {
    pub(crate) peers: Arc<Peers>,
}

/// `within` in whole milliseconds, at least 1.
fn millis(within: Duration) -> u32 {
    u32::try_from(within.as_millis()).unwrap_or(u32::MAX).max(1)
}

/// Network time of a call, beyond the deadline on the other side: the round trip between the farthest members.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(500);

/// Number, timeout and distance of the attempts to contact a member after its connection has closed.
const PROBE_ATTEMPTS: u32 = 5;
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const PROBE_PAUSE: Duration = Duration::from_millis(5);

pub(super) fn timed<T>(message: T, within: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(within + MAX_ROUND_TRIP);
    request
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |error| (*error).source())
}

/// Whether there was no connection, so that nothing was sent.
fn never_sent(status: &Status) -> bool {
    causes(status)
        .any(|error| error.is::<tonic::ConnectError>() || error.downcast_ref() == Some(&TransportError::Unreached))
}

/// Whether the connection was refused, so that no process listens.
fn is_refused(status: &Status) -> bool {
    let refused = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    causes(status).any(|error| error.downcast_ref().is_some_and(refused))
}

impl Remote {
    /// Forwards commands to member `id` at `addr`. Returns one outcome for each command.
    pub(crate) async fn propose(&self, id: u64, addr: &str, commands: Vec<Bytes>, within: Duration) -> Vec<Outcome> {
        let count = commands.len();
        let mut client = match self.peers.client(addr) {
            Ok(client) => client,
            Err(e) => return vec![Outcome::NotTaken(e.to_string()); count],
        };
        let mut commands = commands.into_iter();
        let request = ProposeRequest {
            envelope: self.peers.envelope(id),
            command: commands.next().unwrap_or_default(),
            within_ms: millis(within),
            more: commands.collect(),
        };
        let all = match client.propose(timed(request, within)).await.map(tonic::Response::into_inner) {
            Ok(ProposeReply { outcome, more }) => {
                let unclear = || Outcome::Unknown(format!("node {id} returned no outcome"));
                let outcomes = std::iter::once(outcome).chain(more.into_iter().map(|reply| reply.outcome));
                let ignored = || Outcome::NotTaken(format!("node {id} takes one command at a time"));
                let outcomes = outcomes.map(|outcome| outcome.unwrap_or_else(unclear));
                return outcomes.chain(std::iter::repeat_with(ignored)).take(count).collect();
            }
            // The service rejected the request before it read the commands.
            Err(s) if matches!(s.code(), Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented) => {
                Outcome::NotTaken(format!("node {id} refused: {}", s.message()))
            }
            Err(s) if never_sent(&s) => {
                Outcome::NotTaken(format!("node {id} at {addr} cannot be reached: {}", failure(&s)))
            }
            Err(s) => Outcome::Unknown(format!("node {id} at {addr} did not answer: {}", failure(&s))),
        };
        vec![all; count]
    }

    /// Gets the index that a linearizable read must wait for from leader `id`.
    pub(crate) async fn read_index(&self, id: u64, addr: &str, within: Duration) -> Result<u64, String> {
        let mut client = self.peers.client(addr).map_err(|e| e.to_string())?;
        let request = ReadIndexRequest { envelope: self.peers.envelope(id), within_ms: millis(within) };
        let reply = client.read_index(timed(request, within)).await.map_err(|s| failure(&s))?.into_inner();
        match reply.outcome {
            Some(read_index_reply::Outcome::Index(index)) => Ok(index),
            Some(read_index_reply::Outcome::Failed(why)) => Err(why),
            None => Err(format!("node {id} returned no index")),
        }
    }

    /// Sends a pre-vote request to member `id`.
    pub(crate) async fn pre_vote(&self, id: u64, addr: &str, candidate: Candidate, within: Duration) -> PreVote {
        let request = PreVoteRequest {
            envelope: self.peers.envelope(id),
            last_log: candidate.last_log.map(Into::into),
            member_by: candidate.member_by.map(Into::into),
        };
        let mut client = match self.peers.client(addr) {
            Ok(client) => client,
            Err(e) => return PreVote::Unanswered(e.to_string()),
        };
        let reply = client.pre_vote(timed(request, within)).await;
        match &reply {
            Err(status) if status.code() != Code::Unimplemented => self.peers.contacts().missed(id, &failure(status)),
            _ => self.peers.contacts().answered(id),
        }
        match reply.map(|reply| reply.into_inner().outcome) {
            Ok(None) => PreVote::Granted,
            Ok(Some(pre_vote_reply::Outcome::Refused(why))) => PreVote::Refused(why),
            Ok(Some(pre_vote_reply::Outcome::Removed(removed))) => {
                PreVote::Removed(removed.voters.into_iter().map(|voter| (voter.id, voter.addr)).collect())
            }
            // An older release without pre-votes. It decides in the election itself.
            Err(status) if status.code() == Code::Unimplemented => PreVote::Granted,
            Err(status) => PreVote::Unanswered(failure(&status)),
        }
    }

    /// Sends a request to the application of member `id`.
    pub(crate) async fn ask(&self, id: u64, addr: &str, question: Bytes, within: Duration) -> Result<Bytes, String> {
        let mut client = self.peers.client(addr).map_err(|e| e.to_string())?;
        let request = Message { envelope: self.peers.envelope(id), body: question, ..Message::default() };
        let answer = client.ask(timed(request, within)).await.map_err(|s| failure(&s))?.into_inner();
        self.peers.check_reply(answer.envelope.as_ref(), id)?;
        Ok(answer.body)
    }

    /// Exchanges incarnations with member `id`.
    pub(crate) async fn hello(&self, id: u64, addr: &str, within: Duration) -> Result<HelloReply, String> {
        self.call_hello(addr, self.hello_request(id), within).await
    }

    /// The same at the first start of a new cluster.
    pub(crate) async fn hello_as_founder(&self, id: u64, addr: &str, within: Duration) -> Result<HelloReply, String> {
        self.call_hello(addr, HelloRequest { is_founding: true, ..self.hello_request(id) }, within).await
    }

    pub(super) fn hello_request(&self, id: u64) -> HelloRequest {
        HelloRequest { envelope: self.peers.envelope(id), ..HelloRequest::default() }
    }

    async fn call_hello(&self, addr: &str, request: HelloRequest, within: Duration) -> Result<HelloReply, String> {
        let mut client = self.peers.client(addr).map_err(|e| e.to_string())?;
        Ok(client.hello(timed(request, within)).await.map_err(|s| failure(&s))?.into_inner())
    }

    /// Asks member `id` for its standing. `None`: it runs a release without standings.
    pub(crate) async fn standing(&self, id: u64, addr: &str, within: Duration) -> Result<Option<Standing>, String> {
        let request = HelloRequest { wants_standing: true, ..self.hello_request(id) };
        let reply = self.call_hello(addr, request, within).await?;

        if !reply.refused.is_empty() {
            return Err(reply.refused);
        }
        if reply.standing.is_empty() {
            return Ok(None);
        }
        postcard::from_bytes(&reply.standing).map(Some).map_err(|e| e.to_string())
    }

    /// Whether the process of member `id` has ended. A hanging process has not: the kernel still accepts connections
    /// for it.
    pub(crate) async fn has_process_ended(&self, id: u64, addr: &str) -> bool {
        let Ok(client) = self.peers.client(addr) else { return false };
        for _ in 0..PROBE_ATTEMPTS {
            let request = self.hello_request(id);
            match client.clone().hello(timed(request, PROBE_TIMEOUT)).await {
                Ok(_) => return false,
                Err(status) if is_refused(&status) => return true,
                // The closed connection, or one to a process that is just ending.
                Err(_) => tokio::time::sleep(PROBE_PAUSE).await,
            }
        }
        false
    }

    /// Sends this node's join request to the member at `addr`.
    pub(crate) async fn join(
        &self,
        addr: &str,
        request: JoinRequest,
        within: Duration,
    ) -> Result<MembershipReply, String> {
        let mut client = self.peers.client(addr).map_err(|e| e.to_string())?;
        Ok(client.join(timed(request, within)).await.map_err(|s| failure(&s))?.into_inner())
    }

    /// Requests from member `id` at `addr` that the membership records this node at `own`.
    pub(crate) async fn set_address(
        &self,
        id: u64,
        addr: &str,
        own: &str,
        within: Duration,
    ) -> Result<Option<membership_reply::Outcome>, String> {
        let mut client = self.peers.client(addr).map_err(|e| e.to_string())?;
        let request =
            SetAddressRequest { envelope: self.peers.envelope(id), addr: own.to_owned(), within_ms: millis(within) };
        Ok(client.set_address(timed(request, within)).await.map_err(|s| failure(&s))?.into_inner().outcome)
    }

    /// Whether node `id` answers at an address, with the directory that is recorded for it.
    pub(crate) async fn answers_at(&self, id: u64, addr: &str, within: Duration) -> bool {
        let Ok(mut client) = self.peers.client(addr) else { return false };
        let Ok(reply) = client.hello(timed(HelloRequest::default(), within)).await else { return false };
        reply.get_ref().id == id && reply.get_ref().incarnation == self.peers.incarnation_of(id)
    }

    /// Requests from voter `id` that it becomes the leader.
    pub(crate) async fn take_over(&self, id: u64, addr: &str, within: Duration) -> Result<(), String> {
        let mut client = self.peers.client(addr).map_err(|e| e.to_string())?;
        let request = TakeOverRequest { envelope: self.peers.envelope(id), within_ms: millis(within) };
        client.take_over(timed(request, within)).await.map(drop).map_err(|status| match status.code() {
            Code::Unimplemented => "it runs an earlier release".to_owned(),
            _ => failure(&status),
        })
    }

    /// Requests the removal of member `id` from the leader `leader`.
    pub(crate) async fn remove(
        &self,
        leader: u64,
        addr: &str,
        id: u64,
        within: Duration,
    ) -> Result<MembershipReply, String> {
        let mut client = self.peers.client(addr).map_err(|e| e.to_string())?;
        let request = RemoveRequest { envelope: self.peers.envelope(leader), id, within_ms: millis(within) };
        Ok(client.remove(timed(request, within)).await.map_err(|s| failure(&s))?.into_inner())
    }
}
