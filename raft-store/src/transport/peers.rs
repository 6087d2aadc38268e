//! The other members: their incarnations, and channels to them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use dmux_tls::internal::IsRevoked;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::Status;

use super::link::Link;
use super::member_channel::ApplicationLink;
use super::peer_activity::PeerActivity;
use super::proto::raft_client::RaftClient;
use super::proto::{Envelope, Peer};
use super::{Dialer, MAX_MESSAGE_BYTES};
use crate::config::TlsConfig;
use crate::engine::{Engine, EngineError, Op};
use crate::error::StoreError;
use crate::flusher::Flusher;
use crate::format::{self, Identity, KEY_MEMBER, peer_key};
use crate::levels::Levels;
use crate::rollback::RollbackGuard;
use crate::slowness::Slowness;
use crate::types::{LogId, StoredMembership};

/// Maximum number of recorded node ids, those of lost and removed nodes included.
const MAX_PEERS: usize = 4096;
/// Maximum number of open channels: one for each member, and for earlier addresses of members. When it is reached, all
/// are closed, and the next calls reconnect.
const MAX_CHANNELS: usize = MAX_PEERS;

/// The gRPC client of one member.
pub(crate) type Client = RaftClient<Link>;

/// The recorded data about the other members.
pub(crate) struct Peers {
    pub(crate) levels: Arc<Levels>,
    pub(crate) rollback: RollbackGuard,
    me: Identity,
    /// This node's address in the membership. Empty until it is a member.
    own_addr: Mutex<String>,
    engine: Arc<dyn Engine>,
    flusher: Flusher,
    pub(crate) dialer: Dialer,
    known: Mutex<BTreeMap<u64, u64>>,
    channels: Mutex<HashMap<String, Link>>,
    /// The new address of each member whose move is not in the log yet.
    detours: Mutex<BTreeMap<u64, String>>,
    /// Connections for the application's calls, by member. Raft has connections of its own, because a service that
    /// reads its request slowly uses up the flow-control window of its connection.
    application_links: Mutex<BTreeMap<u64, ApplicationLink>>,
    former: Mutex<FormerMembers>,
    contacts: PeerActivity,
    /// False until a bootstrapping node has the incarnation of every other member. Until then it must not vote.
    ready: AtomicBool,
    /// What this node last waited for at its first start, as text for the operator.
    pub(crate) awaited: Mutex<Option<String>>,
    /// A node of the new cluster that has replaced this node's.
    pub(crate) replaced_by: OnceLock<u64>,
    /// The last call of each node of a cluster that this one has replaced.
    pub(crate) retired_calls: Mutex<BTreeMap<u64, Instant>>,
}

/// See [`Peers::detour`].
pub(crate) struct Detour<'a> {
    peers: &'a Peers,
    id: u64,
}

impl Drop for Detour<'_> {
    fn drop(&mut self) {
        self.peers.detours.lock().remove(&self.id);
    }
}

impl Peers {
    pub(crate) fn new(
        me: Identity,
        engine: Arc<dyn Engine>,
        flusher: Flusher,
        dialer: Dialer,
        known: impl IntoIterator<Item = (u64, u64)>,
        levels: Arc<Levels>,
        rollback: RollbackGuard,
    ) -> Peers {
        let known: BTreeMap<u64, u64> = known.into_iter().collect();
        Peers {
            levels,
            rollback,
            me,
            own_addr: Mutex::default(),
            engine,
            flusher,
            dialer,
            former: Mutex::new(FormerMembers::new(known.keys().copied())),
            known: Mutex::new(known),
            channels: Mutex::default(),
            detours: Mutex::default(),
            application_links: Mutex::default(),
            contacts: PeerActivity::new(),
            ready: AtomicBool::new(true),
            awaited: Mutex::default(),
            replaced_by: OnceLock::new(),
            retired_calls: Mutex::default(),
        }
    }

    pub(crate) fn me(&self) -> Identity {
        self.me
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.dialer.has_tls()
    }

    /// Replaces the certificates for all members. Existing connections are replaced.
    pub(crate) fn renew_tls(&self, tls: &TlsConfig) {
        self.dialer.renew(tls);
        self.channels.lock().clear();
        self.application_links.lock().clear();
    }

    /// Ends the connections to members with such a certificate, and opens no new ones.
    pub(crate) fn refuse_certificates(&self, is_revoked: &IsRevoked) {
        let refused = self.dialer.servers.set_revoked(is_revoked);
        self.channels.lock().retain(|addr, _| !refused.contains(addr));
        self.application_links.lock().retain(|_, link| !refused.contains(&link.addr));
    }

    pub(crate) fn contacts(&self) -> &PeerActivity {
        &self.contacts
    }

    /// This member's own recent delays, which extend the time that it waits for the others.
    pub(crate) fn slowness(&self) -> MutexGuard<'_, Slowness> {
        self.flusher.slowness()
    }

    pub(crate) fn ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    pub(crate) fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Release);
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.known.lock()
    }

    /// The recorded incarnation of `id`. 0: none.
    pub(crate) fn incarnation_of(&self, id: u64) -> u64 {
        if id == self.me.node_id { self.me.incarnation } else { self.known().get(&id).copied().unwrap_or(0) }
    }

    /// The incarnations of all recorded nodes and of this one, for a joining node.
    pub(crate) fn all(&self) -> Vec<Peer> {
        let me = Peer { id: self.me.node_id, incarnation: self.me.incarnation };
        let others = self.known().iter().map(|(&id, &incarnation)| Peer { id, incarnation }).collect::<Vec<_>>();
        std::iter::once(me).chain(others).collect()
    }

    /// The envelope of a message to `to`.
    pub(crate) fn envelope(&self, to: u64) -> Option<Envelope> {
        let to_confirmed = self.rollback.confirmed_by(to);
        Some(Envelope {
            from: self.me.node_id,
            from_incarnation: self.me.incarnation,
            to,
            to_incarnation: self.incarnation_of(to),
            level: self.levels.newest().into(),
            to_confirmed: to_confirmed.map(Into::into),
            from_addr: if to_confirmed.is_some() { self.own_addr.lock().clone() } else { String::new() },
        })
    }

    /// Checks the sender and the receiver of an incoming message, and records the sender.
    pub(crate) async fn check(&self, envelope: Option<Envelope>) -> Result<u64, Status> {
        let envelope = envelope.ok_or_else(|| Status::invalid_argument("the envelope is missing"))?;
        if self.is_retired(envelope.from) {
            self.retired_calls.lock().insert(envelope.from, Instant::now());
        }
        if envelope.to != self.me.node_id {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not node {}: is an address in the membership wrong?",
                self.me.node_id, envelope.to
            )));
        }
        if envelope.to_incarnation != 0 && envelope.to_incarnation != self.me.incarnation {
            return Err(Status::failed_precondition(format!(
                "node {me} has another directory than the one that node {from} has recorded: if node {me} has begun a new \
                 cluster, the machine of node {from} joins it with an empty directory and a new node id",
                me = self.me.node_id,
                from = envelope.from
            )));
        }
        self.learn(envelope.from, envelope.from_incarnation).await.map_err(Status::failed_precondition)?;
        self.levels.note(envelope.from, envelope.level);
        self.contacts.heard(envelope.from);
        self.check_own_log(&envelope);
        Ok(envelope.from)
    }

    /// Lets this node find out from a message whether it was rolled back.
    fn check_own_log(&self, envelope: &Envelope) {
        if let Some(confirmed) = envelope.to_confirmed {
            self.rollback.check_own_log(confirmed.into(), envelope.from, &envelope.from_addr);
        }
    }

    /// Whether a node belongs to a cluster that this one has replaced.
    pub(crate) fn is_retired(&self, id: u64) -> bool {
        self.incarnation_of(id) == format::RETIRED
    }

    /// Records durably that a new cluster has replaced this node's.
    pub(crate) async fn record_replacement(&self, by: u64) -> Result<(), EngineError> {
        self.replaced_by.get_or_init(|| by);
        self.engine.write(vec![Op::Put(format::KEY_REPLACED.to_vec(), format::encode(format::KEY_REPLACED, &by)?)])?;
        self.flusher.durable().await
    }

    /// Checks that a caller is not a former member.
    pub(crate) fn check_not_removed(&self, id: u64) -> Result<(), Status> {
        if self.former.lock().removed.contains(&id) {
            return Err(Status::failed_precondition(format!(
                "node {id} has been removed from the cluster: its calls are refused"
            )));
        }
        Ok(())
    }

    /// Follows the membership. Members that it has lost are refused from now on.
    pub(crate) fn update_members(&self, membership: &StoredMembership) {
        self.former.lock().update(membership.nodes().map(|(id, _)| *id).collect());
        self.rollback.set_voters(membership.voter_ids().collect());
        if let Some(own) = membership.membership().get_node(&self.me.node_id) {
            self.own_addr.lock().clone_from(&own.addr);
        }
    }

    /// Records durably that `id` has `incarnation`. The error is the reason why the node may not take part.
    pub(crate) async fn learn(&self, id: u64, incarnation: u64) -> Result<(), String> {
        if id == 0 || incarnation == 0 || id == self.me.node_id {
            return Err(format!(
                "node {id} with incarnation {incarnation} cannot be in a cluster with node {}",
                self.me.node_id
            ));
        }
        {
            let mut known = self.known();
            match known.get(&id) {
                Some(&before) if before == incarnation => return Ok(()),
                Some(_) => {
                    return Err(format!(
                        "node {} has recorded node {id} with another directory: a node that lost its directory comes back under a new id",
                        self.me.node_id
                    ));
                }
                None if known.len() >= MAX_PEERS => {
                    return Err(format!("{MAX_PEERS} node ids are recorded already, which is the limit"));
                }
                None => {}
            }
            let write = || -> Result<(), EngineError> {
                let key = peer_key(id);
                let record = format::encode(&key, &incarnation)?;
                self.engine.write(vec![Op::Put(key, record)])
            };
            write().map_err(|e| e.to_string())?;
            known.insert(id, incarnation);
        }
        self.flusher.durable().await.map_err(|e| e.to_string())
    }

    /// Records durably that this node is a member by a committed log entry, so that it does not join again after its
    /// removal.
    pub(crate) async fn record_membership(&self, by: LogId) -> Result<(), EngineError> {
        self.engine.write(vec![Op::Put(KEY_MEMBER.to_vec(), format::encode(KEY_MEMBER, &by)?)])?;
        self.flusher.durable().await
    }

    /// Keeps an incarnation from the membership. It needs no record, because the log has it.
    pub(crate) fn note(&self, id: u64, incarnation: u64) {
        if incarnation != 0 && id != self.me.node_id {
            self.known().entry(id).or_insert(incarnation);
        }
    }

    /// Checks that an answer comes from the called peer, and records the peer's level.
    pub(crate) fn check_reply(&self, envelope: Option<&Envelope>, from: u64) -> Result<(), String> {
        let envelope = envelope.ok_or("the response has no envelope")?;
        let known = self.incarnation_of(from);
        if envelope.from != from || (known != 0 && known != envelope.from_incarnation) {
            return Err(format!(
                "asked node {from}, and node {} answered with incarnation {:016x} instead of {known:016x}",
                envelope.from, envelope.from_incarnation
            ));
        }
        self.levels.note(from, envelope.level);
        self.check_own_log(envelope);
        Ok(())
    }

    /// The gRPC client of the member at `addr`.
    pub(crate) fn client(&self, addr: &str) -> Result<Client, StoreError> {
        let mut channels = self.channels.lock();
        let channel = match channels.get(addr) {
            Some(channel) => channel.clone(),
            None => {
                let channel = self.dialer.dial(addr)?;
                if channels.len() >= MAX_CHANNELS {
                    channels.clear();
                }
                channels.insert(addr.to_owned(), channel.clone());
                channel
            }
        };
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// The client for Raft's calls to member `id`, for which the membership has the address `recorded`.
    pub(crate) fn client_of_member(&self, id: u64, recorded: &str) -> Result<Client, StoreError> {
        let detour = self.detours.lock().get(&id).cloned();
        self.client(detour.as_deref().unwrap_or(recorded))
    }

    /// Sends Raft's calls for member `id` to `addr`, until the result is dropped.
    pub(crate) fn detour(&self, id: u64, addr: &str) -> Detour<'_> {
        self.detours.lock().insert(id, addr.to_owned());
        Detour { peers: self, id }
    }

    /// The connection for the application's calls to member `id`.
    pub(crate) fn application_link(&self, id: u64, addr: &str) -> Result<ApplicationLink, StoreError> {
        let mut links = self.application_links.lock();
        if let Some(link) = links.get(&id).filter(|link| link.addr == addr) {
            return Ok(link.clone());
        }
        let link = ApplicationLink::new(addr, self.dialer.dial(addr)?);
        if links.len() >= MAX_CHANNELS {
            links.clear();
        }
        links.insert(id, link.clone());
        Ok(link)
    }
}

/// The nodes that the membership has lost. A node that it never had may be joining: this member's log may lag behind.
#[derive(Debug, Default)]
struct FormerMembers {
    members: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

impl FormerMembers {
    /// `recorded`: the nodes with an incarnation on this member's disk. They count as earlier members, so a removed
    /// node is refused after a restart, too.
    fn new(recorded: impl IntoIterator<Item = u64>) -> FormerMembers {
        FormerMembers { members: recorded.into_iter().collect(), removed: BTreeSet::new() }
    }

    fn update(&mut self, members: BTreeSet<u64>) {
        // Before the bootstrap, and until openraft has started.
        if members.is_empty() {
            return;
        }
        self.removed.extend(self.members.difference(&members));
        self.removed.retain(|id| !members.contains(id));
        self.members = members;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_left_the_membership_are_former_members_until_they_return() {
        let mut former = FormerMembers::new([2, 7]);
        let mut removed_after = |members: &[u64]| {
            former.update(members.iter().copied().collect());
            former.removed.iter().copied().collect::<Vec<_>>()
        };
        assert_eq!(removed_after(&[]), [0; 0], "the membership is not loaded yet");
        assert_eq!(removed_after(&[1, 2, 3]), [7], "it was removed before the restart");
        assert_eq!(removed_after(&[1, 2, 3, 4]), [7]);
        assert_eq!(removed_after(&[1, 2, 4]), [3, 7]);
        assert_eq!(removed_after(&[1, 2, 3, 4]), [7]);
    }
}
