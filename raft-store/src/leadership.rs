//! Whether the leader is of use: a majority answers its calls, and a majority can call it.
//!
//! With its endless lease, openraft keeps a leader until it meets a higher term or is removed. So this task adds these
//! checks:
//!
//! | fault | found by | effect |
//! | --- | --- | --- |
//! | no majority answers the leader | the leader; its heartbeats report it to the followers | it accepts no commands, and no member reports a quorum |
//! | followers cannot call the leader | each follower; its answers to heartbeats report it | the leader hands over to one of them |
//! | the leader has lost its vote | the leader | it hands over to a voter |

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::rt::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::config::ElectionTimeouts;
use crate::election::{WITH_PRE_VOTE, is_majority};
use crate::members::{self, Members};
use crate::state::Raft;
use crate::transport::{Peers, Remote};
use crate::types::{Metrics, StoredMembership};

/// Minimum silence of the majority before the leader reports it: two round trips between the farthest members.
const MIN_MAJORITY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a call that only tests the connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval of a follower's test calls to the leader.
const MIN_CALLBACK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive failed test calls after which a follower reports that it cannot call the leader.
const CALLBACK_FAILURES: u32 = 2;
/// Timeout of a hand-over that the leader starts by itself.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after such a hand-over has failed, because each attempt delays commands.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(10);

/// Whether this node is a member of a cluster that can commit its commands, as far as it has learned.
pub(crate) fn has_quorum(raft: &Raft, peers: &Peers, timeouts: ElectionTimeouts) -> bool {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let contacts = peers.contacts();
    match metrics.state {
        _ if peers.replaced_by.get().is_some() => false,
        ServerState::Leader => !contacts.lacks_majority(),
        ServerState::Shutdown => false,
        // A leader's first heartbeat may arrive before the entry that makes this node a member.
        _ if metrics.membership_config.log_id().is_none() => false,
        // openraft reports the last leader until there is another one.
        _ => {
            let within = timeouts.for_position(0).min + peers.slowness().slack(Instant::now());
            metrics.current_leader.is_some_and(|id| contacts.has_useful_leader(id, within))
        }
    }
}

/// On a leader: the time since a majority last confirmed it. The only voter needs nobody for that.
pub(crate) fn since_confirmation(metrics: &Metrics) -> Option<Duration> {
    if metrics.state == ServerState::Leader && is_majority(&metrics.membership_config, &BTreeSet::from([metrics.id])) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|at| at.elapsed())
}

/// The leader's checks. Runs until it is dropped.
pub(crate) async fn watch_followers(raft: Raft, peers: &Peers, members: Members, timeouts: ElectionTimeouts) {
    let majority_timeout = timeouts.for_position(0).min.max(MIN_MAJORITY_TIMEOUT);
    let me = peers.me().node_id;
    let contacts = peers.contacts();
    let mut server = raft.server_metrics();
    let mut next_hand_over = Instant::now();
    loop {
        let seen = server.borrow_and_update().clone();
        if seen.state != ServerState::Leader {
            contacts.set_lacks_majority(false);
            if server.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }
        let slack = peers.slowness().slack(Instant::now());
        let (mut answering, unable_to_call) = contacts.followers(majority_timeout + slack);
        answering.insert(me);
        let has_majority = is_majority(&seen.membership_config, &answering);
        if contacts.set_lacks_majority(!has_majority) {
            if has_majority {
                tracing::info!("a majority of the voters answers again");
            } else {
                tracing::warn!("no quorum: a majority of the voters does not answer, so changes fail");
            }
        }

        let voters: BTreeSet<u64> = seen.membership_config.voter_ids().collect();
        let successor = unable_to_call.intersection(&voters).next().copied();
        let able_to_call = &answering - &unable_to_call;
        if let Some(successor) = successor.filter(|_| !is_majority(&seen.membership_config, &able_to_call))
            && Instant::now() >= next_hand_over
        {
            tracing::warn!(
                nodes = ?unable_to_call,
                "these nodes cannot call this leader, so it hands over: is its port open to them?"
            );
            if let Err(error) = members.hand_over(Some(successor), timeouts, HAND_OVER_TIMEOUT).await {
                tracing::warn!(%error, "this node stays the leader");
            }
            next_hand_over = Instant::now() + HAND_OVER_PAUSE;
        }

        let is_learner = seen.membership_config.membership().non_write_voter_ids().any(|id| id == me);
        if is_learner && Instant::now() >= next_hand_over {
            if let Err(error) = members.hand_over(None, timeouts, HAND_OVER_TIMEOUT).await {
                tracing::warn!(%error, "this node stays the leader, although it has no vote");
            }
            next_hand_over = Instant::now() + HAND_OVER_PAUSE;
        }
        sleep(timeouts.tick).await;
    }
}

/// A follower's test calls to the leader. Runs until it is dropped.
pub(crate) async fn watch_leader(raft: Raft, remote: Remote, timeouts: ElectionTimeouts) {
    let contacts = remote.peers.contacts();
    let mut failures = (0, 0);
    loop {
        sleep(timeouts.lease.max(MIN_CALLBACK_INTERVAL)).await;
        let is_led = contacts.is_led(timeouts.lease);
        let leader = members::leader(&raft).filter(|(id, _)| is_led && *id != remote.peers.me().node_id);
        let Some((leader, addr)) = leader else { continue };
        let Err(why) = remote.hello(leader, &addr, CALL_TIMEOUT).await else {
            failures = (leader, 0);
            contacts.set_uncallable_leader(None);
            continue;
        };
        let count = if failures.0 == leader { failures.1 + 1 } else { 1 };
        failures = (leader, count.min(CALLBACK_FAILURES + 1));
        // A leader that has stopped sending is the election task's concern.
        if count >= CALLBACK_FAILURES && contacts.is_led(timeouts.lease) {
            if count == CALLBACK_FAILURES {
                tracing::warn!(leader, addr, why, "the leader's calls arrive, but this node cannot call the leader");
            }
            contacts.set_uncallable_leader(Some(leader));
        }
    }
}

/// Makes this voter the leader, at the present leader's request.
pub(crate) async fn take_over(raft: &Raft, remote: &Remote, within: Duration) -> Result<(), String> {
    let mut server = raft.server_metrics();
    let membership = server.borrow_watched().membership_config.clone();
    // An election that cannot be won would only depose the leader.
    if !reaches_majority(remote, &membership).await {
        return Err("it cannot call a majority of the voters".to_owned());
    }
    raft.trigger().elect(WITH_PRE_VOTE).await.map_err(|e| e.to_string())?;
    match timeout(within, server.wait_until(|seen| seen.state == ServerState::Leader)).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err("it was not elected in time".to_owned()),
    }
}

async fn reaches_majority(remote: &Remote, membership: &StoredMembership) -> bool {
    let me = remote.peers.me().node_id;
    let mut calls = JoinSet::new();
    for id in membership.voter_ids().filter(|id| *id != me) {
        let remote = remote.clone();
        let addr = membership.membership().get_node(&id).map(|member| member.addr.clone()).unwrap_or_default();
        calls.spawn(async move { remote.hello(id, &addr, CALL_TIMEOUT).await.ok().map(|_| id) });
    }
    let mut reached = BTreeSet::from([me]);
    while !is_majority(membership, &reached) {
        let Some(answer) = calls.join_next().await else { return false };
        reached.extend(answer.ok().flatten());
    }
    true
}
