//! The election task: sends pre-votes while there is no leader, starts openraft's election once a majority would grant
//! its vote, and detects the removal of this node. `election` decides; this module acts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use openraft::ServerState;
use openraft::errors::Fatal;
use openraft::rt::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::config::ElectionTimeouts;
use crate::election::{Candidate, ElectionTimer, WITH_PRE_VOTE, is_majority, successor};
use crate::error::StoreError;
use crate::state::Raft;
use crate::status::Member;
use crate::transport::{PreVote, Remote};
use crate::types::{LogId, StoredMembership, TypeConfig, Vote};

/// Timeout for a voter's answer, including a new connection.
const ASK_WITHIN: Duration = Duration::from_secs(2);

type ServerMetrics = openraft::metrics::RaftServerMetrics<TypeConfig>;

/// Outcome of a round of pre-votes.
enum Asked {
    /// A majority would grant its vote.
    Elect,
    /// No majority would; the last reason given by a voter.
    Wait(String),
}

/// The last membership that included this node. The cluster may have removed the node later, while it was unreachable.
struct OwnMembership {
    id: u64,
    /// Log id of that membership; `None` until the node has joined.
    member_by: Option<LogId>,
    /// The directory has a record of it for the next start.
    is_recorded: bool,
    voters: BTreeSet<u64>,
}

impl OwnMembership {
    fn update(&mut self, membership: &StoredMembership) {
        if membership.membership().get_node(&self.id).is_some() {
            self.member_by = *membership.log_id();
            self.voters = membership.voter_ids().collect();
        }
    }

    /// Records in the directory that this node has joined, once that log entry or the removal is applied.
    async fn record(&mut self, remote: &Remote) {
        let Some(by) = self.member_by.filter(|_| !self.is_recorded) else { return };
        match remote.peers.record_membership(by).await {
            Ok(()) => self.is_recorded = true,
            Err(error) => tracing::warn!(%error, "cannot record in the directory that this node is a member"),
        }
    }

    fn removed(&self, now: &BTreeMap<u64, String>) -> StoreError {
        let voters: Vec<String> = now.iter().map(|(id, addr)| format!("{id} at {addr}")).collect();
        // After a restart the other voters may be unknown.
        let by = successor(&self.voters, &now.keys().copied().collect()).filter(|_| !self.voters.is_empty());
        StoreError::Removed { id: self.id, by, voters: voters.join(", ") }
    }
}

/// Runs until the node stops.
///
/// # Errors
/// [`StoreError::Removed`].
pub(crate) async fn run_election_task(
    raft: Raft,
    remote: Remote,
    patience: ElectionTimeouts,
    member_by: Option<LogId>,
) -> Result<(), StoreError> {
    let mut server = raft.server_metrics();
    let id = remote.peers.me().node_id;
    let mut task = ElectionTask {
        raft,
        remote,
        patience,
        timer: ElectionTimer::new(patience, Instant::now()),
        own: OwnMembership { id, member_by, is_recorded: member_by.is_some(), voters: BTreeSet::new() },
        vote: server.borrow_watched().vote,
        logged_leader: None,
        has_warned: false,
        has_campaigned: false,
    };
    loop {
        let seen = server.borrow_and_update().clone();
        task.update_membership(&seen).await;

        // A leader needs no other one; a node that has not joined needs none yet.
        let needs_leader = seen.state != ServerState::Leader && task.own.member_by.is_some();
        let now = Instant::now();
        task.update_timer(&seen, needs_leader, now);

        if let Some(leader) = task.remote.peers.contacts().take_disconnected_leader()
            && needs_leader
            && seen.current_leader == Some(leader)
        {
            task.check_leader_process(leader, &seen.membership_config).await;
            continue;
        }
        task.log_leader(&seen, now);

        // A single voter does not wait for others.
        let is_alone =
            seen.state == ServerState::Follower && is_majority(&seen.membership_config, &BTreeSet::from([id]));
        let is_due = now >= task.timer.due() || (is_alone && !task.has_campaigned);
        let flow = if needs_leader && is_due {
            task.campaign(&seen.membership_config).await?
        } else {
            task.wait(&mut server).await
        };
        if flow.is_break() {
            return Ok(());
        }
    }
}

/// The state of the election task. Its steps return [`ControlFlow::Break`] once openraft has stopped.
struct ElectionTask {
    raft: Raft,
    remote: Remote,
    patience: ElectionTimeouts,
    timer: ElectionTimer,
    own: OwnMembership,
    /// The last vote that the timer has taken into account.
    vote: Vote,
    logged_leader: Option<u64>,
    /// The log says that this node has no leader.
    has_warned: bool,
    has_campaigned: bool,
}

impl ElectionTask {
    async fn update_membership(&mut self, seen: &ServerMetrics) {
        self.own.update(&seen.membership_config);
        let applied = self.raft.data_metrics().borrow_watched().last_applied;
        if self.own.member_by <= applied {
            self.own.record(&self.remote).await;
        }
        if let Some(place) = self.own.voters.iter().position(|voter| *voter == self.own.id) {
            self.timer.set_position(place);
        }
    }

    /// Tells the timer about the leader's messages, and about this node's votes and delays.
    fn update_timer(&mut self, seen: &ServerMetrics, needs_leader: bool, now: Instant) {
        let peers = &self.remote.peers;
        self.timer.leader_seen(if needs_leader { peers.contacts().leader_heard() } else { now });

        if seen.vote != self.vote && seen.vote.leader_id().node_id != self.own.id {
            self.timer.voted_for_other(now);
        }
        self.vote = seen.vote;

        let applied = self.raft.data_metrics().borrow_watched().last_applied;
        if let Some(applied) = applied {
            peers.slowness().term_committed(applied.leader_id.term);
        }
        self.timer.set_election_end(now, peers.slowness().election_end(now));

        let slack = peers.slowness().election_slack(now);
        let previous = self.timer.set_slack(slack);
        if previous < self.patience.min && slack >= self.patience.min {
            tracing::info!(by = ?slack, "this node's disk or CPU is slow, so it extends its election timeout");
        }
    }

    /// Shortens the wait if the leader's connection has closed because its process has ended.
    async fn check_leader_process(&mut self, leader: u64, membership: &StoredMembership) {
        let began = Instant::now();
        let contacts = self.remote.peers.contacts();
        let addr = membership.membership().get_node(&leader).map(|member| member.addr.clone()).unwrap_or_default();

        // A hung leader closes its connections without answering this question, and its followers start elections
        // nevertheless.
        let has_ended = timeout_at(self.timer.due(), self.remote.has_process_ended(leader, &addr)).await;
        if has_ended != Ok(true) || contacts.leader_heard() >= began {
            return;
        }

        contacts.gone();
        let others: BTreeSet<u64> = membership.voter_ids().filter(|id| ![self.own.id, leader].contains(id)).collect();
        self.timer.leader_ended(Instant::now(), began.elapsed(), others.range(..self.own.id).count(), others.len());
    }

    fn log_leader(&mut self, seen: &ServerMetrics, now: Instant) {
        if seen.current_leader.is_some() && seen.current_leader != self.logged_leader {
            self.logged_leader = seen.current_leader;
            tracing::info!(leader = self.logged_leader, term = seen.vote.leader_id().term, "the cluster has a leader");
        }
        if self.has_warned && self.timer.leaderless(now).is_none() {
            self.has_warned = false;
            tracing::info!(leader = self.logged_leader, "connected to a leader again");
        }
    }

    /// Waits until an election is due, until the leader's connection closes, or until openraft reports any change.
    /// Waits for one tick at most, because only a late timer shows that this node got no CPU.
    async fn wait(&mut self, server: &mut WatchReceiverOf<TypeConfig, ServerMetrics>) -> ControlFlow<()> {
        let began = Instant::now();
        let wake = self.timer.due().clamp(began, began + self.patience.tick);
        tokio::select! {
            () = tokio::time::sleep_until(wake) => {}
            () = self.remote.peers.contacts().wait_leader_disconnected() => {}
            changed = server.changed() => {
                if changed.is_err() {
                    return ControlFlow::Break(());
                }
            }
        }

        let now = Instant::now();
        let stall = now.saturating_duration_since(wake);
        self.timer.stalled(now, stall);
        self.remote.peers.slowness().delayed(now, stall);
        ControlFlow::Continue(())
    }

    /// Sends pre-votes, and starts the election if a majority grants them.
    async fn campaign(&mut self, membership: &StoredMembership) -> Result<ControlFlow<()>, StoreError> {
        let began = Instant::now();
        let last_log = self.raft.data_metrics().borrow_watched().last_log;
        let candidate = Candidate { id: self.own.id, last_log, member_by: self.own.member_by };
        let asked = ask(&self.remote, &self.own, membership, candidate).await;
        if asked.is_err() {
            self.own.record(&self.remote).await;
        }
        let (asked, took) = asked?;

        // A rolled-back node has asked only to learn whether it was removed.
        let is_voter = membership.voter_ids().any(|voter| voter == self.own.id);
        let is_intact = self.remote.peers.rollback.memory().may_lead().is_ok();
        match asked {
            Asked::Elect if is_voter && is_intact => {
                if self.elect(began).await.is_err() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Asked::Wait(last) if !self.has_warned => {
                // Before the election timeout, a refusal is usual: another follower of a crashed leader was first.
                if let Some(since) = self.timer.leaderless(began) {
                    self.has_warned = true;
                    tracing::warn!(?since, %last, "no leader, and no majority would vote for this node");
                }
            }
            Asked::Elect | Asked::Wait(_) => {}
        }

        self.has_campaigned = true;
        self.timer.pre_vote_sent(Instant::now(), took);
        Ok(ControlFlow::Continue(()))
    }

    /// Starts openraft's election, unless a leader has sent a message since the pre-vote began, or this node has voted.
    async fn elect(&self, pre_vote_began: Instant) -> Result<(), Fatal<TypeConfig>> {
        // The metrics lag while openraft waits for the disk. This request waits with it, so elections never queue up,
        // where each would cancel the one before.
        let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
        if vote == self.vote && self.remote.peers.contacts().leader_heard() < pre_vote_began {
            self.raft.trigger().elect(WITH_PRE_VOTE).await?;
        }
        Ok(())
    }
}

/// Sends a pre-vote to all other voters. Also returns the time that the answers took, without missing ones, because a
/// hung member is not a distant one.
async fn ask(
    remote: &Remote,
    own: &OwnMembership,
    membership: &StoredMembership,
    candidate: Candidate,
) -> Result<(Asked, Duration), StoreError> {
    let began = Instant::now();
    let mut took = Duration::ZERO;
    let within = ASK_WITHIN + remote.peers.slowness().slack(began);
    let mut granted = BTreeSet::from([own.id]);
    let mut last = "no other member is known".to_owned();
    let mut answers = JoinSet::new();
    let members: BTreeMap<u64, Member> = membership.nodes().map(|(&id, member)| (id, member.clone())).collect();
    for voter in membership.voter_ids().filter(|voter| *voter != own.id) {
        let (remote, addr) = (remote.clone(), members.get(&voter).map(|m| m.addr.clone()).unwrap_or_default());
        answers.spawn(async move { (voter, remote.pre_vote(voter, &addr, candidate, within).await) });
    }
    while !is_majority(membership, &granted) {
        match answers.join_next().await {
            Some(Ok((voter, PreVote::Granted))) => {
                took = began.elapsed();
                granted.insert(voter);
            }
            Some(Ok((voter, PreVote::Refused(why)))) => {
                took = began.elapsed();
                last = format!("node {voter}: {why}");
            }
            Some(Ok((voter, PreVote::Unanswered(why)))) => last = format!("node {voter}: {why}"),
            Some(Ok((_, PreVote::Removed(voters)))) => return Err(own.removed(&voters)),
            Some(Err(e)) => last = e.to_string(),
            None => return Ok((Asked::Wait(last), took)),
        }
    }
    Ok((Asked::Elect, took))
}
