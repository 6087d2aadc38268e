//! openraft's network: one [`Connection`] for each peer.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{AnyError, OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tonic::{Code, Request, Status};

use super::peers::{Client, Peers};
use super::proto::{Message, SnapshotPart};
use super::tls::failure;
use crate::format::Meta;
use crate::runtime::{LONGEST_CALL, LONGEST_VOTE};
use crate::status::Member;
use crate::types::{LogId, NodeId, TypeConfig, Vote};
use crate::unsynced_appends::UnsyncedAppends;

/// Pause before the next call to an unreachable peer.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(100);
/// Size of a snapshot's piece in one message.
const SNAPSHOT_PART_BYTES: usize = 256 << 10;
/// Maximum number of pieces prepared ahead of the connection.
const PARTS_AHEAD: usize = 4;

type RpcError = RPCError<NodeId, Member, RaftError<NodeId>>;

/// Time after which a pending heartbeat yields to entries that the member lacked before.
const YIELD_HEARTBEAT_AFTER: Duration = Duration::from_millis(10);
/// Number of times that a message without entries yields to other tasks before it is sent: the last entry's proposer
/// gets its answer, and may propose the next entry.
const YIELDS_BEFORE_EMPTY_APPEND: usize = 8;

/// Creates a [`Connection`] for each member that openraft calls.
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
    /// Watches the last entry in this node's log.
    pub(crate) appended: watch::Receiver<Option<LogId>>,
    /// The commands that are ahead of this node's disk. Their commit is not sent before they are durable.
    pub(crate) ahead: Arc<UnsyncedAppends>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Connection {
        self.peers.note(target, node.incarnation);
        let (peers, appended, ahead) = (self.peers.clone(), self.appended.clone(), self.ahead.clone());
        Connection { peers, appended, ahead, target, addr: node.addr.clone(), is_stream: false }
    }
}

/// openraft's connection to one member.
#[derive(Clone)]
pub(crate) struct Connection {
    peers: Arc<Peers>,
    appended: watch::Receiver<Option<LogId>>,
    ahead: Arc<UnsyncedAppends>,
    target: NodeId,
    addr: String,
    /// Whether the connection has carried an append before. For reads, openraft confirms the leadership over
    /// connections that carry a single append.
    is_stream: bool,
}

/// The reason why a call failed: an unreachable peer (pause before the next try), or another one.
enum Failure {
    Unreachable(AnyError),
    Other(AnyError),
}

impl From<Failure> for RpcError {
    fn from(f: Failure) -> Self {
        match f {
            Failure::Unreachable(e) => RPCError::Unreachable(Unreachable::from(e)),
            Failure::Other(e) => RPCError::Network(NetworkError::from(e)),
        }
    }
}

impl From<Failure> for StreamingError<TypeConfig, Fatal<NodeId>> {
    fn from(f: Failure) -> Self {
        match f {
            Failure::Unreachable(e) => StreamingError::Unreachable(Unreachable::from(e)),
            Failure::Other(e) => StreamingError::Network(NetworkError::from(e)),
        }
    }
}

fn other(what: impl ToString) -> Failure {
    Failure::Other(AnyError::error(what))
}

fn from_status(status: &Status) -> Failure {
    let error = AnyError::error(failure(status));
    match status.code() {
        // A refused incarnation will be refused again, so pause before the next try.
        Code::Unavailable | Code::FailedPrecondition | Code::Unimplemented => Failure::Unreachable(error),
        _ => Failure::Other(error),
    }
}

impl Connection {
    fn client(&self) -> Result<Client, Failure> {
        self.peers.client(&self.addr).map_err(|e| Failure::Unreachable(AnyError::new(&e)))
    }

    fn message(&self, body: &impl Serialize) -> Result<Message, Failure> {
        let body = postcard::to_stdvec(body).map_err(other)?;
        let envelope = self.peers.envelope(self.target);
        let lacks_majority = self.peers.contacts().lacks_majority();
        Ok(Message { envelope, body: body.into(), lacks_majority, cannot_call_back: false })
    }

    fn open<T: DeserializeOwned>(&self, reply: &Message) -> Result<T, Failure> {
        self.peers
            .check_reply(reply.envelope.as_ref(), self.target)
            .map_err(|e| Failure::Unreachable(AnyError::error(e)))?;
        postcard::from_bytes(&reply.body).map_err(other)
    }

    /// A call with the timeout `within`. openraft's own timeouts for appends and votes are unsuitable, because they
    /// depend on the heartbeat and not on the distance to the member.
    fn request<T>(&self, message: T, within: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(within);
        request
    }

    /// Records whether the member answered.
    fn record_reachability<T>(&self, reply: Result<tonic::Response<T>, Status>) -> Result<T, Failure> {
        match reply {
            Ok(reply) => {
                self.peers.contacts().answered(self.target);
                Ok(reply.into_inner())
            }
            Err(status) => {
                self.peers.contacts().missed(self.target, &failure(&status));
                Err(from_status(&status))
            }
        }
    }

    async fn append(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> Result<AppendEntriesResponse<NodeId>, Failure> {
        self.ahead.wait_durable(rpc.leader_commit).await.map_err(other)?;
        let request = self.request(self.message(rpc)?, LONGEST_CALL);
        let reply = self.record_reachability(self.client()?.append(request).await)?;
        self.peers.contacts().set_cannot_call_back(self.target, reply.cannot_call_back);
        self.open(&reply)
    }

    async fn send_snapshot(&self, vote: Vote, meta: &Meta, data: Bytes, option: RPCOption) -> Result<Message, Failure> {
        let header = postcard::to_stdvec(&(vote, meta)).map_err(other)?;
        let envelope = self.peers.envelope(self.target);
        let (tx, rx) = tokio::sync::mpsc::channel(PARTS_AHEAD);
        let cut = async move {
            let first = SnapshotPart { envelope, header: header.into(), data: Bytes::new(), crc: None };
            if tx.send(first).await.is_err() {
                return;
            }
            // Computed piece by piece, because writes use this thread and would wait for a long computation.
            let mut crc = crc32fast::Hasher::new();
            for at in (0..data.len()).step_by(SNAPSHOT_PART_BYTES) {
                let piece = data.slice(at..data.len().min(at + SNAPSHOT_PART_BYTES));
                crc.update(&piece);
                if tx.send(SnapshotPart { data: piece, ..SnapshotPart::default() }).await.is_err() {
                    return;
                }
            }
            // If the receiver was dropped, the call has failed and reports the reason.
            let _ = tx.send(SnapshotPart { crc: Some(crc.finalize()), ..SnapshotPart::default() }).await;
        };
        let mut client = self.client()?;
        let request = self.request(tokio_stream::wrappers::ReceiverStream::new(rx), option.hard_ttl());
        let (reply, ()) = tokio::join!(client.snapshot(request), cut);
        self.record_reachability(reply)
    }
}

impl RaftNetwork<TypeConfig> for Connection {
    /// openraft has one append in flight to a member, and sends each commit index in an empty append. The next entries
    /// would wait for its answer, so the empty append is abandoned when there are entries. It arrives all the same,
    /// unless it was not sent yet: then the entries' append contains the commit index.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError> {
        let gives_way = std::mem::replace(&mut self.is_stream, true) && rpc.entries.is_empty();
        if !gives_way {
            return Ok(self.append(&rpc).await?);
        }
        let before = rpc.prev_log_id;
        let has_all = *self.appended.borrow_and_update() == before;
        for _ in 0..if has_all { YIELDS_BEFORE_EMPTY_APPEND } else { 0 } {
            tokio::task::yield_now().await;
            if self.appended.has_changed().unwrap_or(false) {
                return Err(other("entries follow").into());
            }
        }
        let connection = self.clone();
        let call = tokio::spawn(async move { connection.append(&rpc).await });
        let entries_wait = async {
            if !has_all {
                tokio::time::sleep(YIELD_HEARTBEAT_AFTER).await;
            }
            self.appended.wait_for(|last| *last > before).await.is_ok()
        };
        tokio::select! {
            reply = call => Ok(reply.map_err(other)??),
            _ = entries_wait => Err(other("entries wait").into()),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<NodeId>, _option: RPCOption) -> Result<VoteResponse<NodeId>, RpcError> {
        let request = self.request(self.message(&rpc)?, LONGEST_VOTE);
        let reply = self.record_reachability(self.client()?.vote(request).await)?;
        Ok(self.open(&reply)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        let send = async {
            let data = snapshot.snapshot.bytes().await?.ok_or_else(|| other("a newer snapshot has arrived"))?;
            let reply = self.send_snapshot(vote, &snapshot.meta, data.into(), option).await?;
            Ok::<_, StreamingError<TypeConfig, Fatal<NodeId>>>(reply)
        };
        let reply = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = send => reply,
        };
        Ok(self.open(&reply?)?)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE))
    }
}
