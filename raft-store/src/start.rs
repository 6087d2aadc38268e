//! Bootstrap and join: the steps between opening a directory and being a member.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::errors::{InitializeError, RaftError};

use crate::config::{Start, StoreConfig};
use crate::error::StoreError;
use crate::retry_backoff::RetryBackoff;
use crate::state::Raft;
use crate::status::Member;
use crate::transport::proto::{Changed, JoinRequest, membership_reply};
use crate::transport::{Peers, Remote, address_for_peer, check_addr};

/// Minimum pause between attempts to reach other members.
const PAUSE: Duration = Duration::from_millis(50);
/// Minimum pause between attempts to join.
const JOIN_PAUSE: Duration = Duration::from_millis(250);
/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that the leader has in one attempt to bring a joining node up to date.
const JOIN_WITHIN: Duration = Duration::from_secs(20);
/// A first start that waits longer than this for a member is logged.
const LOG_WAIT_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of bootstrap members, and of seeds.
const MAX_MEMBERS: usize = 64;

/// Validates the cluster settings of a configuration.
pub(crate) fn check(config: &StoreConfig) -> Result<(), StoreError> {
    let tls = config.tls.is_some();
    if config.node_id == 0 {
        return Err(StoreError::Config("node id 0 is reserved: choose a number from 1".to_owned()));
    }
    if config.snapshots.every == 0 {
        return Err(StoreError::Config(
            "a snapshot after every 0 entries makes no sense: choose at least 1".to_owned(),
        ));
    }
    match &config.start {
        Start::Existing => Ok(()),
        Start::Bootstrap { members } => {
            if !members.contains_key(&config.node_id) {
                return Err(StoreError::Config(format!(
                    "the bootstrap members {:?} do not include this node, {}",
                    members.keys().collect::<Vec<_>>(),
                    config.node_id
                )));
            }
            if members.contains_key(&0) || members.len() > MAX_MEMBERS {
                return Err(StoreError::Config(format!("bootstrap with 1 to {MAX_MEMBERS} members, none with id 0")));
            }
            let mut seen = BTreeMap::new();
            for (id, addr) in members {
                check_addr(addr, tls)?;
                if let Some(other) = seen.insert(addr, id) {
                    return Err(StoreError::Config(format!("nodes {other} and {id} have the same address {addr}")));
                }
            }
            Ok(())
        }
        Start::Join { seeds, .. } | Start::Learn { seeds } => {
            if seeds.is_empty() || seeds.len() > MAX_MEMBERS {
                return Err(StoreError::Config(format!("joining needs the addresses of 1 to {MAX_MEMBERS} members")));
            }
            seeds.iter().try_for_each(|addr| check_addr(addr, tls))
        }
    }
}

/// Whether this node must not vote until it has exchanged incarnations with every bootstrap member.
pub(crate) fn must_exchange_incarnations(start: &Start, peers: &Peers) -> bool {
    match start {
        Start::Bootstrap { members } => members.keys().any(|&id| peers.incarnation_of(id) == 0),
        _ => false,
    }
}

/// Bootstraps a cluster: exchanges incarnations with every member, then the member with the lowest id initializes the
/// cluster.
pub(crate) async fn bootstrap(members: BTreeMap<u64, String>, raft: &Raft, remote: &Remote) -> Result<(), StoreError> {
    let me = remote.peers.me().node_id;
    for (&id, addr) in members.iter().filter(|(id, _)| **id != me) {
        exchange_incarnations(remote, id, addr, false).await?;
    }
    remote.peers.set_ready(true);
    if let Some((first, addr)) = members.first_key_value().filter(|(first, _)| **first != me) {
        // That node founds the cluster from its own list of members, which this one cannot see.
        *remote.peers.awaited.lock() = Some(format!(
            "node {first} at {addr}: it has not founded a cluster with this node. If its list of members lacks this \
             node, start this one with --join instead of --bootstrap"
        ));
        return Ok(());
    }

    // Wait until all members are ready. An earlier election would fail and only cost a timeout.
    for (&id, addr) in members.iter().filter(|(id, _)| **id != me) {
        exchange_incarnations(remote, id, addr, true).await?;
    }
    let nodes: BTreeMap<u64, Member> =
        members.into_iter().map(|(id, addr)| (id, Member { addr, incarnation: 0 })).collect();
    match raft.initialize(nodes).await {
        // NotAllowed: another member has initialized the cluster already.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(e) => Err(StoreError::Raft(format!("the cluster could not be founded: {e}"))),
    }
}

/// Exchanges incarnations with one member, with unlimited retries. With `ready`, also waits until that member has done
/// so with every other one.
async fn exchange_incarnations(remote: &Remote, id: u64, addr: &str, ready: bool) -> Result<(), StoreError> {
    let me = remote.peers.me().node_id;
    let mut attempts = RetryBackoff::begin();
    loop {
        let last = match remote.hello_as_founder(id, addr, ATTEMPT_TIMEOUT).await {
            Ok(reply) if reply.id != id => {
                return Err(StoreError::Config(format!(
                    "{addr} is node {}, not node {id}: correct the bootstrap members",
                    reply.id
                )));
            }
            Ok(reply) if reply.has_other_cluster => {
                "it has a cluster without this node, so start this one with --join instead of --bootstrap".to_owned()
            }
            Ok(reply) if !reply.refused.is_empty() => {
                tracing::error!(node = id, why = %reply.refused, "a member refuses this node");
                return Err(StoreError::Forgotten { id: me, peer: id });
            }
            Ok(reply) => {
                remote.peers.learn(id, reply.incarnation).await.map_err(StoreError::Raft)?;
                if reply.ready || !ready {
                    return Ok(());
                }
                "it has not contacted every member yet".to_owned()
            }
            Err(why) => why,
        };
        *remote.peers.awaited.lock() = Some(format!("node {id} at {addr}: {last}"));
        if attempts.elapsed() >= LOG_WAIT_AFTER && attempts.should_log(addr, &last) {
            tracing::info!(node = id, addr, %last, "the first start of a cluster waits for every member");
        }
        tokio::time::sleep(attempts.pause(PAUSE)).await;
    }
}

/// The role in which a node joins.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct JoinRole {
    pub voter: bool,
    pub replaces: Option<u64>,
    /// Same as [`StoreBuilder::max_voters`](crate::StoreBuilder::max_voters). 0: no limit.
    pub voters_up_to: u32,
}

/// Joins through any of the seeds, with unlimited retries.
pub(crate) async fn join(
    seeds: Vec<String>,
    JoinRole { voter, replaces, voters_up_to }: JoinRole,
    advertise: &str,
    remote: &Remote,
) -> Result<(), StoreError> {
    let peers = &remote.peers;
    let me = peers.me();
    let request = JoinRequest {
        id: me.node_id,
        incarnation: me.incarnation,
        addr: String::new(),
        voter,
        replaces,
        within_ms: u32::try_from(JOIN_WITHIN.as_millis()).unwrap_or(u32::MAX),
        level: peers.levels.newest().into(),
        voters_up_to,
    };
    let (mut hint, mut attempts): (Option<String>, _) = (None, RetryBackoff::begin());
    for attempt in 0_usize.. {
        let addr = hint.take().unwrap_or_else(|| seeds[attempt % seeds.len()].clone());
        let reply = match address_for_peer(&addr, advertise).await {
            Ok(own) => remote.join(&addr, JoinRequest { addr: own, ..request.clone() }, JOIN_WITHIN).await,
            Err(why) => Err(why),
        };
        let last = match reply.map(|r| r.outcome) {
            Ok(Some(membership_reply::Outcome::Changed(Changed { peers: known }))) => {
                for peer in known.into_iter().filter(|p| p.id != me.node_id) {
                    peers.learn(peer.id, peer.incarnation).await.map_err(StoreError::JoinRefused)?;
                }
                return Ok(());
            }
            Ok(Some(membership_reply::Outcome::Refused(why))) => return Err(StoreError::JoinRefused(why)),
            Ok(Some(membership_reply::Outcome::Ask(leader))) if check_addr(&leader.addr, peers.has_tls()).is_ok() => {
                hint = Some(leader.addr);
                format!("node {} is the leader", leader.id)
            }
            Ok(Some(membership_reply::Outcome::Ask(_))) | Ok(None) => "it does not have a leader".to_owned(),
            Ok(Some(membership_reply::Outcome::Retry(why))) | Err(why) => why,
        };
        *peers.awaited.lock() = Some(format!("the member at {addr}: {last}"));
        if attempts.should_log(&addr, &last) {
            tracing::info!(addr, %last, "not joined yet; trying again");
        }
        tokio::time::sleep(if hint.is_some() { PAUSE } else { attempts.pause(JOIN_PAUSE) }).await;
    }
    Ok(())
}
