//! openraft's network: one [`Connection`] for each peer.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use super::append_stream::AppendStream;
use super::peers::{Client, Peers};
use super::pieces::Pace;
use super::proto::{Confirmation, Message, Piece, SnapshotPart, Upload};
use super::tls::failure;
use super::{AppendReply, Candidacy};
use crate::config::{LONGEST_CALL, LONGEST_VOTE};
use crate::error::StoreError;
use crate::format::Meta;
use crate::status::Member;
use crate::types::{Entry, NodeId, Snapshot, SnapshotBytes, TypeConfig, Vote};
use crate::unsynced_appends::UnsyncedAppends;

/// Pause before the next call to an unreachable peer.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(100);
/// Time without progress after which an upload that has begun is given up. openraft would start over, perhaps with a
/// newer snapshot.
const STALLED_AFTER: Duration = Duration::from_secs(20);
/// Size of a part of a snapshot's stream, for members that take no pieces.
const SNAPSHOT_PART_BYTES: usize = 256 << 10;
/// Maximum number of such parts prepared ahead of the connection.
const PARTS_AHEAD: usize = 4;

type RpcError = RPCError<TypeConfig>;
pub(super) type Append = AppendEntriesRequest<TypeConfig>;
/// The outcome of an append: the last entry that the member has stored, its refusal, or a failed call.
pub(super) type Answer = Result<AppendResult<TypeConfig>, RpcError>;

/// Creates a [`Connection`] for each member that openraft calls.
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
    /// The entries that are ahead of this node's disk. Their commit is not sent before they are durable.
    pub(crate) ahead: Arc<UnsyncedAppends>,
    /// Stops this node.
    pub(crate) failure: watch::Sender<Option<StoreError>>,
    /// They outlast the connections, which openraft replaces for each leadership and each change of a member's address.
    pub(crate) paces: Paces,
}

/// The size of the pieces for each member.
#[derive(Default)]
pub(crate) struct Paces(BTreeMap<NodeId, Arc<Mutex<Pace>>>);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Connection {
        self.peers.note(target, node.incarnation);
        Connection {
            peers: self.peers.clone(),
            ahead: self.ahead.clone(),
            failure: self.failure.clone(),
            pace: self.paces.0.entry(target).or_default().clone(),
            target,
            addr: node.addr.clone(),
        }
    }
}

/// openraft's connection to one member.
#[derive(Clone)]
pub(crate) struct Connection {
    peers: Arc<Peers>,
    ahead: Arc<UnsyncedAppends>,
    failure: watch::Sender<Option<StoreError>>,
    pace: Arc<Mutex<Pace>>,
    target: NodeId,
    addr: String,
}

/// What was sent ahead of a message.
enum Uploaded {
    /// The message is small, or the member runs a release without pieces.
    Nothing,
    All(Upload),
    /// The member does not follow this node.
    HigherVote(Vote),
}

/// The reason why a call failed: an unreachable peer (pause before the next try), or another one.
enum Failure {
    Unreachable(String),
    Other(String),
}

impl From<Failure> for RpcError {
    fn from(f: Failure) -> Self {
        match f {
            Failure::Unreachable(e) => RPCError::Unreachable(Unreachable::from_string(e)),
            Failure::Other(e) => RPCError::Network(NetworkError::from_string(e)),
        }
    }
}

impl From<Failure> for StreamingError<TypeConfig> {
    fn from(f: Failure) -> Self {
        match f {
            Failure::Unreachable(e) => StreamingError::Unreachable(Unreachable::from_string(e)),
            Failure::Other(e) => StreamingError::Network(NetworkError::from_string(e)),
        }
    }
}

fn other(what: impl ToString) -> Failure {
    Failure::Other(what.to_string())
}

fn from_status(status: &Status) -> Failure {
    let error = failure(status);
    match status.code() {
        // A refused incarnation will be refused again, so pause before the next try.
        Code::Unavailable | Code::FailedPrecondition | Code::Unimplemented => Failure::Unreachable(error),
        _ => Failure::Other(error),
    }
}

impl Connection {
    fn client(&self) -> Result<Client, Failure> {
        self.peers.client_of_member(self.target, &self.addr).map_err(|e| Failure::Unreachable(e.to_string()))
    }

    fn message(&self, body: &impl Serialize) -> Result<Message, Failure> {
        let body = postcard::to_stdvec(body).map_err(other)?;
        let envelope = self.peers.envelope(self.target);
        let lacks_majority = self.peers.contacts().lacks_majority();
        Ok(Message { envelope, body: body.into(), lacks_majority, ..Message::default() })
    }

    fn open<T: DeserializeOwned>(&self, reply: &Message) -> Result<T, Failure> {
        self.peers
            .check_reply(reply.envelope.as_ref(), self.target)
            .map_err(|e| Failure::Unreachable(e.to_string()))?;
        // The answer itself may have told this node that it was rolled back.
        self.peers.rollback.memory().may_lead().map_err(|e| Failure::Unreachable(e.to_string()))?;
        postcard::from_bytes(&reply.body).map_err(other)
    }

    /// A call with the timeout `within`. openraft itself waits for ever for the answer to an append or a vote.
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

    /// Sends as many of the entries as the link carries in a few seconds.
    pub(super) async fn append(&self, mut rpc: Append) -> Answer {
        self.ahead.wait_durable(rpc.leader_commit).await.map_err(other)?;

        let fitting = fitting_entries(&rpc.entries, self.pace.lock().append_bytes());
        rpc.entries.truncate(fitting);
        let last = rpc.last_log_id();

        let mut message = self.message(&rpc)?;
        if !self.peers.rollback.has_match(self.target, rpc.vote) {
            message.previous_crc = rpc.prev_log_id.and_then(|previous| self.peers.rollback.crc_of(previous));
        }
        if let Some(committed) = rpc.leader_commit {
            for (id, entry) in self.peers.rollback.confirmations(rpc.vote, committed) {
                message.confirmations.push(Confirmation { id, log_id: Some(entry.into()) });
            }
        }
        match self.upload_if_large(rpc.vote, &message.body).await? {
            Uploaded::Nothing => {}
            Uploaded::All(upload) => message = Message { body: Bytes::new(), upload: Some(upload), ..message },
            Uploaded::HigherVote(vote) => return Ok(Err(AppendError::HigherVote(vote))),
        }

        let stored = match self.open(&self.call_append(message).await?)? {
            AppendReply::Success => last,
            AppendReply::PartialSuccess(stored) => stored,
            AppendReply::HigherVote(vote) => return Ok(Err(AppendError::HigherVote(vote))),
            AppendReply::Conflict => {
                let log_id = rpc.prev_log_id.ok_or_else(|| other("it reports a conflict before the first entry"))?;
                return Ok(Err(AppendError::Conflict { log_id, hint: None }));
            }
        };
        if let Some(stored) = stored {
            self.peers.rollback.note_match(self.target, rpc.vote, stored);
        }
        Ok(Ok(stored))
    }

    async fn call_append(&self, message: Message) -> Result<Message, Failure> {
        let bytes = message.body.len();
        let began = Instant::now();
        let reply = self.client()?.append(self.request(message, LONGEST_CALL)).await;
        match reply {
            Ok(_) => self.pace.lock().append_answered(bytes, began.elapsed()),
            Err(_) => self.pace.lock().failed(bytes),
        }

        let reply = self.record_reachability(reply)?;
        self.peers.contacts().set_cannot_call_back(self.target, reply.cannot_call_back);
        Ok(reply)
    }

    /// Sends bytes ahead in pieces, if they are too many for one message.
    async fn upload_if_large(&self, vote: Vote, bytes: &Bytes) -> Result<Uploaded, Failure> {
        if bytes.len() <= self.pace.lock().piece_bytes() {
            return Ok(Uploaded::Nothing);
        }
        let upload = Upload::of(bytes);
        let encoded_vote = postcard::to_stdvec(&vote).map_err(other)?.into();
        let empty = Piece { vote: encoded_vote, upload: Some(upload), ..Piece::default() };

        let mut last_progress = None;
        loop {
            let Err(status) = self.continue_upload(&empty, bytes, &mut last_progress).await else {
                return Ok(Uploaded::All(upload));
            };
            match status.code() {
                Code::Unimplemented => return Ok(Uploaded::Nothing),
                Code::Aborted => return self.higher_vote(vote).await.map(Uploaded::HigherVote),
                _ => {}
            }

            self.peers.contacts().missed(self.target, &failure(&status));
            let is_refused = matches!(status.code(), Code::FailedPrecondition | Code::ResourceExhausted);
            let is_stalled = last_progress.is_none_or(|at| at.elapsed() >= STALLED_AFTER);
            if is_refused || is_stalled {
                return Err(from_status(&status));
            }
            tokio::time::sleep(UNREACHABLE_PAUSE).await;
        }
    }

    /// Gets the vote of a member that has dropped a piece, so that openraft ends this node's term.
    async fn higher_vote(&self, vote: Vote) -> Result<Vote, Failure> {
        let heartbeat = Append { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        match self.open(&self.call_append(self.message(&heartbeat)?).await?)? {
            AppendReply::HigherVote(higher) => Ok(higher),
            _ => Err(other("it has dropped a piece")),
        }
    }

    /// Sends the pieces that the member lacks. `empty` is the upload's piece without data.
    async fn continue_upload(
        &self,
        empty: &Piece,
        bytes: &Bytes,
        last_progress: &mut Option<Instant>,
    ) -> Result<(), Status> {
        let (mut received, mut round_trip) = self.send_piece(empty.clone()).await?;
        while received < bytes.len() {
            let end = bytes.len().min(received + self.pace.lock().piece_bytes());
            let length = end - received;
            let piece = Piece { offset: received as u64, data: bytes.slice(received..end), ..empty.clone() };
            let (now_received, took) = self.send_piece(piece).await.inspect_err(|_| self.pace.lock().failed(length))?;
            if now_received < end {
                return Err(Status::failed_precondition("it has begun to receive another upload"));
            }
            received = now_received;
            *last_progress = Some(Instant::now());

            // Smaller pieces would not help against the queues of other traffic, or a busy CPU.
            if Pace::is_late(took, round_trip) {
                (received, round_trip) = self.send_piece(empty.clone()).await?;
            }
            self.pace.lock().piece_answered(length, took, round_trip);
        }
        Ok(())
    }

    /// Returns the number of bytes that the member has, and the time that the call took.
    async fn send_piece(&self, mut piece: Piece) -> Result<(usize, Duration), Status> {
        piece.envelope = self.peers.envelope(self.target);
        piece.lacks_majority = self.peers.contacts().lacks_majority();
        let mut client =
            self.peers.client_of_member(self.target, &self.addr).map_err(|e| Status::unavailable(e.to_string()))?;

        let began = Instant::now();
        let reply = client.send_piece(self.request(piece, LONGEST_CALL)).await?.into_inner();
        self.peers.contacts().answered(self.target);
        if reply.has_higher_vote {
            return Err(Status::aborted("it has a higher vote"));
        }
        Ok((usize::try_from(reply.received).unwrap_or(usize::MAX), began.elapsed()))
    }

    /// The bytes of this node's snapshot. A node that cannot read them stops, so that another leader sends its own.
    async fn read(&self, snapshot: SnapshotBytes) -> Result<Vec<u8>, Failure> {
        match snapshot.bytes().await {
            Ok(bytes) => bytes.ok_or_else(|| other("a newer snapshot has arrived")),
            Err(error) => {
                let unreadable = StoreError::Raft(format!("the snapshot cannot be read: {error}"));
                // An error of the engine is there already, and says more.
                self.failure.send_modify(|failure| {
                    failure.get_or_insert(unreadable);
                });
                Err(other(error))
            }
        }
    }

    /// Sends a snapshot in pieces, or as a stream if it is small or the member takes no pieces.
    async fn send_snapshot(
        &self,
        vote: Vote,
        meta: &Meta,
        data: Bytes,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, Failure> {
        let header = postcard::to_stdvec(&(vote, meta)).map_err(other)?.into();
        let uploaded = self.upload_if_large(vote, &data).await?;
        let first = SnapshotPart { envelope: self.peers.envelope(self.target), header, ..SnapshotPart::default() };

        let reply = match uploaded {
            Uploaded::Nothing => self.stream_snapshot(first, data, option).await?,
            Uploaded::All(upload) => {
                let only = tokio_stream::once(SnapshotPart { upload: Some(upload), ..first });
                self.record_reachability(self.client()?.snapshot(self.request(only, option.hard_ttl())).await)?
            }
            Uploaded::HigherVote(vote) => return Ok(SnapshotResponse::new(vote)),
        };
        self.open(&reply)
    }

    async fn stream_snapshot(&self, first: SnapshotPart, data: Bytes, option: RPCOption) -> Result<Message, Failure> {
        let bytes = data.len();
        let (tx, rx) = tokio::sync::mpsc::channel(PARTS_AHEAD);
        let cut = async move {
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
        self.record_reachability(reply).inspect_err(|_| self.pace.lock().failed(bytes))
    }
}

/// The number of entries from the start whose commands fit into `max_bytes`. The first one always counts.
fn fitting_entries(entries: &[Entry], max_bytes: usize) -> usize {
    let mut bytes = 0;
    for (count, entry) in entries.iter().enumerate() {
        if let openraft::EntryPayload::Normal(proposal) = &entry.payload {
            bytes += proposal.commands.iter().map(|command| command.0.len()).sum::<usize>();
        }
        if bytes > max_bytes {
            return count.max(1);
        }
    }
    entries.len()
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotBytes;

    async fn append_entries(&mut self, rpc: Append, _option: RPCOption) -> Answer {
        self.append(rpc).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Answer>, RpcError>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let answers = AppendStream::new(self.clone(), appends.boxed()).into_answers();
        std::future::ready(Ok(answers)).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let candidacy = Candidacy { vote: rpc.vote, last_log_id: rpc.last_log_id };
        let request = self.request(self.message(&candidacy)?, LONGEST_VOTE);
        let reply = self.record_reachability(self.client()?.vote(request).await)?;
        Ok(self.open(&reply)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let send = async {
            let data = self.read(snapshot.snapshot).await?;
            Ok(self.send_snapshot(vote, &snapshot.meta, data.into(), option).await?)
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = send => reply,
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE)))
    }
}
