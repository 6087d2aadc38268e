//! [`Store`]: the handle of a member.

mod backup;
mod builder;
mod opening;
mod reachability;
mod requests;
mod status;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::rt::WatchReceiver;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use crate::app::Application;
use crate::batcher::{Batcher, MAX_COMMAND_BYTES};
use crate::config::{ElectionTimeouts, TlsConfig};
use crate::engine::Engine;
use crate::error::{MemberError, ProposeError, ReadError, StoreError};
use crate::flusher::Flusher;
use crate::levels;
use crate::member_runtime::MemberRuntime;
use crate::member_server::{MountSlot, RaftListener};
use crate::members::{self, Members};
use crate::open::close;
use crate::request_handler::HandlerSlot;
use crate::state::{Raft, Shared};
use crate::transport::proto::{Applied, membership_reply};
use crate::transport::{Outcome, Remote};

pub use self::builder::StoreBuilder;

/// Pause before the next attempt to find a leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The same without a quorum, which may be missing for days.
const NO_QUORUM_PAUSE: Duration = Duration::from_millis(200);
/// Maximum deadline of a call. Longer ones are shortened to it.
const MAX_WITHIN: Duration = Duration::from_secs(60);
/// Time in which a new cluster's leader receives the levels of all members. Until then the cluster has the first level.
const RAISE_LEVEL_TIMEOUT: Duration = Duration::from_secs(1);

/// A member of the cluster, running in this process. Cheap to clone.
pub struct Store<A: Application> {
    inner: Arc<Inner<A>>,
}

impl<A: Application> Clone for Store<A> {
    fn clone(&self) -> Self {
        Store { inner: self.inner.clone() }
    }
}

struct Inner<A> {
    raft: Raft,
    shared: Arc<Shared<A>>,
    /// `batcher` is used if this node is the leader, `forwarder` if another one is.
    batcher: Batcher,
    forwarder: Batcher,
    members: Members,
    remote: Remote,
    engine: Arc<dyn Engine>,
    flusher: Flusher,
    addr: SocketAddr,
    desk: HandlerSlot,
    mounted: MountSlot,
    failure: watch::Sender<Option<StoreError>>,
    stopped: AtomicBool,
    /// `None` in a simulated network and after shutdown.
    entrance: Mutex<Option<RaftListener>>,
    /// Dropping it stops the transport's server.
    serving: Mutex<Option<oneshot::Sender<()>>>,
    /// The task that raises the cluster's level.
    raise_level_task: AbortHandle,
    patience: ElectionTimeouts,
    /// The task that bootstraps or joins, and then runs elections.
    background: Mutex<Option<AbortHandle>>,
    /// The runtime of all tasks, so it must be dropped last. Not set in a simulation, which has its own runtime.
    home: OnceLock<MemberRuntime>,
}

impl<A> Drop for Inner<A> {
    fn drop(&mut self) {
        // All other tasks end when their channels close. This one would retry for ever.
        if let Some(task) = self.background.lock().take() {
            task.abort();
        }
        self.raise_level_task.abort();
    }
}

impl<A: Application> Store<A> {
    /// This node's id.
    pub fn id(&self) -> u64 {
        self.inner.remote.peers.me().node_id
    }

    /// The address that the transport listens on.
    pub fn addr(&self) -> SocketAddr {
        self.inner.addr
    }

    /// Replicates and applies a command. Works on any node, which forwards it to the leader.
    ///
    /// Returns the command's log index and the application's reply, after a majority has it on disk and the leader has
    /// applied it. This node's own copy may lag: wait on [`Store::changed`] for the index if that matters.
    ///
    /// A command is applied at most once. It is retried only if no log can have it (no leader, or no connection). If
    /// its outcome is unknown, because the leader was lost with it, the call returns [`ProposeError::Unknown`] at once;
    /// idempotent commands can simply be proposed again.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose(&self, command: A::Command, within: Duration) -> Result<(u64, A::Reply), ProposeError> {
        self.propose_as(command, within).await
    }

    /// As [`propose`](Self::propose), for the reply of [`Application::apply_and_reply`].
    pub async fn propose_as<R: DeserializeOwned>(
        &self,
        command: A::Command,
        within: Duration,
    ) -> Result<(u64, R), ProposeError> {
        let levels = &self.inner.remote.peers.levels;
        let bytes = self.encoded(command, within).await?;
        if bytes.len() > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLarge { size: bytes.len(), max: MAX_COMMAND_BYTES });
        }
        let deadline = Instant::now() + within.min(MAX_WITHIN);
        let mut last = "no leader is known".to_owned();
        loop {
            if let Some(why) = self.stop_reason() {
                return Err(ProposeError::Stopped(why));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(ProposeError::NoLeader { within, last });
            }
            let outcome = match self.leader() {
                Some((id, _)) if id == self.id() => self.inner.batcher.submit(bytes.clone(), deadline).await,
                Some(_) => self.inner.forwarder.submit(bytes.clone(), deadline).await,
                None => Outcome::NotTaken("no leader is known".to_owned()),
            };
            match outcome {
                Outcome::Applied(Applied { index, reply }) => {
                    let reply = levels::decode::<A, _>(&reply, levels.newest()).map_err(ProposeError::Codec)?;
                    return Ok((index, reply));
                }
                Outcome::Unknown(last) => return Err(ProposeError::Unknown { within, last }),
                Outcome::Refused(why) => return Err(ProposeError::Codec(why)),
                Outcome::NotTaken(why) => last = why,
            }
            self.pause(deadline).await;
        }
    }

    /// Waits until this node would have the command with this index after a restart without a leader. Without this call,
    /// that takes up to 200 ms. Returns false if the node has not applied it within `within`, or cannot write.
    pub async fn persist(&self, index: u64, within: Duration) -> bool {
        let persisted = async {
            let is_applied = self.changed().wait_for(|&applied| applied >= index).await.is_ok();
            is_applied && self.inner.flusher.durable().await.is_ok()
        };
        tokio::time::timeout(within, persisted).await.unwrap_or(false)
    }

    /// Pauses between two attempts. A new leader ends the pause.
    async fn pause(&self, deadline: Instant) {
        let mut server = self.inner.raft.server_metrics();
        let vote = server.borrow_watched().vote;
        let pause = if self.has_quorum() { RETRY_PAUSE } else { NO_QUORUM_PAUSE };
        let new_leader = async {
            if server.wait_until(|seen| seen.vote != vote).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let _ = timeout_at(deadline.min(Instant::now() + pause), new_leader).await;
    }

    /// Encodes a command in the cluster's level. A command that needs a newer level waits a little for it.
    ///
    /// The command is owned, because a reference across an `await` would make the future `Send` only for commands that
    /// are `Sync`.
    async fn encoded(&self, command: A::Command, within: Duration) -> Result<Bytes, ProposeError> {
        let levels = &self.inner.remote.peers.levels;
        let deadline = Instant::now() + within.min(RAISE_LEVEL_TIMEOUT);
        loop {
            let level = levels.active();
            let encoded = levels::encode::<A, _>(&command, level);
            match encoded {
                Err(_) if level < levels.newest() && Instant::now() < deadline => tokio::time::sleep(RETRY_PAUSE).await,
                encoded => return encoded.map_err(ProposeError::NotYet),
            }
        }
    }

    /// Reads this node's copy of the state. The state is locked during `f`, which delays commands: keep `f` short.
    pub fn read<T>(&self, f: impl FnOnce(&A) -> T) -> T {
        self.inner.shared.read(f)
    }

    /// Watches the last index applied to this node's copy. 0 at first.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.shared.changed()
    }

    /// Waits until this node's copy has everything that any node acknowledged before the call. Returns the last applied
    /// index.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn linearizable(&self, within: Duration) -> Result<u64, ReadError> {
        let deadline = Instant::now() + within.min(MAX_WITHIN);
        let mut last = "no leader is known".to_owned();
        let index = loop {
            if let Some(why) = self.stop_reason() {
                return Err(ReadError::Stopped(why));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(ReadError::NoQuorum { within, last });
            }
            let index = match self.leader() {
                Some((id, _)) if id == self.id() => self.inner.members.read_index(left).await,
                Some((id, addr)) => self.answer_of_leader(id, self.inner.remote.read_index(id, &addr, left)).await,
                None => Err("no leader is known".to_owned()),
            };
            match index {
                Ok(index) => break index,
                Err(why) => last = why,
            }
            self.pause(deadline).await;
        };
        let mut changed = self.changed();
        match timeout_at(deadline, changed.wait_for(|&applied| applied >= index)).await {
            Ok(Ok(applied)) => Ok(*applied),
            Ok(Err(_)) => Err(ReadError::Stopped("the state machine has stopped".to_owned())),
            Err(_) => Err(ReadError::NoQuorum { within, last: format!("this node has not applied index {index} yet") }),
        }
    }

    async fn answer_of_leader<T>(&self, id: u64, answer: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let answer = members::answer_of_leader(&self.inner.raft, id, answer).await;
        answer.unwrap_or_else(|| Err(format!("node {id} is no longer the leader")))
    }

    /// Removes a voter or a learner from the cluster, through the leader. Removing a node that is not a member
    /// succeeds.
    ///
    /// # Errors
    /// [`MemberError`]. Refused if the remaining voters would have no quorum.
    pub async fn remove_member(&self, id: u64, within: Duration) -> Result<(), MemberError> {
        let deadline = Instant::now() + within.min(MAX_WITHIN);
        let mut last = "no leader is known".to_owned();
        loop {
            if let Some(why) = self.stop_reason() {
                return Err(MemberError::Stopped(why));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(MemberError::Timeout { within, last });
            }
            let reply = match self.leader() {
                Some((leader, _)) if leader == self.id() => Ok(self.inner.members.remove(id, left).await),
                Some((leader, addr)) => {
                    self.answer_of_leader(leader, self.inner.remote.remove(leader, &addr, id, left)).await
                }
                None => Err("no leader is known".to_owned()),
            };
            last = match reply.map(|r| r.outcome) {
                Ok(Some(membership_reply::Outcome::Changed(_))) => return Ok(()),
                Ok(Some(membership_reply::Outcome::Refused(why))) => return Err(MemberError::Refused(why)),
                Ok(Some(membership_reply::Outcome::Retry(why))) | Err(why) => why,
                Ok(Some(membership_reply::Outcome::Ask(_))) | Ok(None) => "the leader has changed".to_owned(),
            };
            self.pause(deadline).await;
        }
    }

    /// On the leader: makes a learner a voter, once it has the leader's whole log, or makes a voter a learner.
    ///
    /// # Errors
    /// [`MemberError`]. Refused if another node is the leader, or if the new voters would have no quorum.
    pub async fn set_voter(&self, id: u64, votes: bool, within: Duration) -> Result<(), MemberError> {
        let within = within.min(MAX_WITHIN);
        match self.inner.members.set_voter(id, votes, within).await.outcome {
            Some(membership_reply::Outcome::Changed(_)) => Ok(()),
            Some(membership_reply::Outcome::Refused(why)) => Err(MemberError::Refused(why)),
            Some(membership_reply::Outcome::Retry(last)) => Err(MemberError::Timeout { within, last }),
            Some(membership_reply::Outcome::Ask(leader)) => {
                Err(MemberError::Refused(format!("node {} is the leader: send the request to it", leader.id)))
            }
            None => Err(MemberError::Refused("this node has no leader".to_owned())),
        }
    }

    /// On the leader: makes another voter the leader, `to` or the one with the longest log. Commands wait meanwhile, for
    /// about two heartbeats. Returns the new leader.
    ///
    /// # Errors
    /// [`MemberError`]. Refused if another node is the leader.
    pub async fn hand_over_leadership(&self, to: Option<u64>, within: Duration) -> Result<u64, MemberError> {
        self.inner.members.hand_over(to, self.inner.patience, within.min(MAX_WITHIN)).await
    }

    /// Replaces the certificates and the CA of the transport. Connections are reestablished one after the other.
    ///
    /// # Errors
    /// [`StoreError::Tls`] if they are unusable: the old ones stay in use. [`StoreError::Config`] for a store without
    /// TLS.
    pub fn renew_tls(&self, tls: &TlsConfig) -> Result<(), StoreError> {
        let entrance = self.inner.entrance.lock();
        let entrance = entrance.as_ref().filter(|_| self.inner.remote.peers.has_tls());
        let entrance = entrance.ok_or_else(|| StoreError::Config("the store was opened without TLS".to_owned()))?;
        let _home = self.inner.home.get().map(|home| home.handle.enter());
        let serving = entrance.open(Some(tls))?;
        *self.inner.serving.lock() = Some(serving);
        self.inner.remote.peers.renew_tls(tls);
        Ok(())
    }

    /// Ends the calls from and to members with a certificate (DER) for which this holds, also in open connections.
    pub fn refuse_certificates(&self, is_revoked: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        let is_revoked: dmux_tls::internal::IsRevoked = Arc::new(is_revoked);
        self.inner.remote.peers.refuse_certificates(&is_revoked);
        if let Some(listener) = &*self.inner.entrance.lock() {
            listener.recheck.set_revoked(is_revoked);
        }
    }

    /// The certificates (DER) of the voters that this node has verified. Empty without TLS.
    pub async fn voter_certificates(&self, within: Duration) -> BTreeMap<u64, Vec<Vec<u8>>> {
        let peers = &self.inner.remote.peers;
        let status = self.status();

        // A follower has called only the leader. The handshake shows the certificates, whatever the answer is.
        let mut calls = tokio::task::JoinSet::new();
        for (id, voter) in status.voters.iter().filter(|_| peers.has_tls()) {
            if *id == status.id {
                peers.dialer.note_own(&voter.addr);
            } else if let Ok(mut client) = peers.client(&voter.addr) {
                let call = async move { drop(client.hello(tonic::Request::new(Default::default())).await) };
                calls.spawn(tokio::time::timeout(within, call));
            }
        }
        calls.join_all().await;

        status.voters.iter().filter_map(|(id, voter)| Some((*id, peers.dialer.servers.chain(&voter.addr)?))).collect()
    }

    /// Stops all tasks and releases the directory. Idempotent.
    pub async fn shutdown(&self) {
        self.inner.stopped.store(true, Ordering::Release);
        if let Some(task) = self.inner.background.lock().take() {
            task.abort();
        }
        self.inner.raise_level_task.abort();
        drop(self.inner.entrance.lock().take());
        drop(self.inner.serving.lock().take());
        // The application's handlers may own a clone of this store.
        drop(self.inner.desk.lock().take());
        drop(self.inner.mounted.lock().take());
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }

        self.inner.remote.peers.rollback.save_confirmations();
        let engine = self.inner.engine.clone();
        if engine.is_in_memory() {
            close(&*engine);
            return;
        }
        if tokio::task::spawn_blocking(move || close(&*engine)).await.is_err() {
            tracing::warn!("closing the directory was interrupted");
        }
    }
}
