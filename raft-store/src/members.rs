//! The leader's duties for the members: membership changes, the index for linearizable reads, and the format level.

mod hand_over;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::Linearizer;
use openraft::rt::WatchReceiver;
use openraft::{ChangeMembers, LinearizerOption};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::voters::NoQuorum;
use self::voters::{FormerVoter, voters_of};
use crate::app::Application;
use crate::config::LONGEST_CALL;
use crate::levels;
use crate::state::Raft;
use crate::status::Member;
use crate::transport::proto::{Changed, JoinRequest, Leader, MembershipReply, membership_reply};
use crate::transport::{Peers, Remote, check_addr, is_unspecified};
use crate::types::{Blob, Metrics, NodeId, Proposal, TypeConfig};

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

/// Heartbeats between two checks of the levels, enough for every running member to report its level.
const LEVEL_CHECK_HEARTBEATS: u32 = 3;
/// Time for the last answer of a leader that was replaced.
const LAST_ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// Timeout of the command that raises the cluster's level. After it the leader checks the members again.
const RAISE_WITHIN: Duration = Duration::from_secs(5);
/// Timeout of the call that tests a member's address.
const ADDRESS_TEST_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct Members {
    raft: Raft,
    peers: Arc<Peers>,
    /// Held during a change of the membership or the level, so that there is one change at a time.
    changing: Arc<Mutex<()>>,
}

/// The reason why a change was not made.
enum ChangeError {
    /// Rejected. A retry would be rejected too.
    Refused(String),
    /// The new voters could not confirm the change.
    NoQuorum(NoQuorum),
    /// A retry may succeed.
    Retry(String),
    /// Another node is the leader.
    Ask(Leader),
}

/// The leader and its address, as far as `raft` has them.
pub(crate) fn leader(raft: &Raft) -> Option<(NodeId, String)> {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let id = metrics.current_leader?;
    let addr = metrics.membership_config.membership().get_node(&id).map(|member| member.addr.clone());
    Some((id, addr.unwrap_or_default()))
}

/// Waits for the answer of leader `id`. `None`: another member has become the leader. Without this check, a hanging
/// leader would block the caller until the deadline.
pub(crate) async fn answer_of_leader<T>(raft: &Raft, id: NodeId, answer: impl Future<Output = T>) -> Option<T> {
    let mut server = raft.server_metrics();
    let replaced = async {
        if server.wait_until(|seen| seen.current_leader.is_some_and(|leader| leader != id)).await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(LAST_ANSWER_WITHIN).await;
    };
    tokio::select! {
        answer = answer => Some(answer),
        () = replaced => None,
    }
}

impl Members {
    pub(crate) fn new(raft: Raft, peers: Arc<Peers>) -> Members {
        Members { raft, peers, changing: Arc::default() }
    }

    /// Adds a node, or completes its interrupted join.
    pub(crate) async fn join(&self, request: JoinRequest, within: Duration) -> MembershipReply {
        let deadline = Instant::now() + within;
        let result = self.one_at_a_time(deadline, self.do_join(&request, deadline)).await;
        if let Err(ChangeError::Refused(why)) = &result {
            tracing::warn!(id = request.id, addr = %request.addr.escape_debug(), %why, "a join was refused");
        }
        self.reply(result)
    }

    /// Makes a learner a voter, or a voter a learner.
    pub(crate) async fn set_voter(&self, id: u64, votes: bool, within: Duration) -> MembershipReply {
        let deadline = Instant::now() + within;
        let result = self.one_at_a_time(deadline, self.do_set_voter(id, votes, deadline)).await;
        self.reply(result)
    }

    /// Removes a voter or a learner.
    pub(crate) async fn remove(&self, id: u64, within: Duration) -> MembershipReply {
        let deadline = Instant::now() + within;
        let result = self.one_at_a_time(deadline, self.do_remove(id, deadline)).await;
        self.reply(result)
    }

    /// Records another address of a member, if it answers there and not at the recorded one.
    pub(crate) async fn set_address(&self, id: u64, addr: &str, within: Duration) -> MembershipReply {
        let deadline = Instant::now() + within;
        let result = self.one_at_a_time(deadline, self.do_set_address(id, addr, deadline)).await;
        self.reply(result)
    }

    /// On the leader: returns the index that a linearizable read must wait for.
    pub(crate) async fn read_index(&self, within: Duration) -> Result<u64, String> {
        Ok(self.confirm_leadership(within).await?.read_log_id().index())
    }

    /// Has a majority confirm that this node still leads. The result names an entry that no confirmed command follows.
    async fn confirm_leadership(&self, within: Duration) -> Result<Linearizer<TypeConfig>, String> {
        if let Some(why) = self.peers.contacts().reason_to_refuse_commands() {
            return Err(why.to_owned());
        }

        // Only answers to a new round of heartbeats count, because a lease would rely on the members' clocks.
        let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(within);
        // openraft does not notice its own timeout while it waits for the disk.
        match tokio::time::timeout(within, self.raft.get_read_linearizer(option)).await {
            Ok(Ok(read)) => Ok(read),
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err("no majority answered in time".to_owned())
            }
            Ok(Err(error)) => Err(error.to_string()),
        }
    }

    /// Follows the membership, so that this member refuses the calls of removed ones, and knows the voters. Ends with
    /// openraft.
    pub(crate) fn follow_membership(&self) -> impl Future<Output = ()> + use<> {
        // Without a handle of openraft, which would keep it running.
        let (mut server, peers) = (self.raft.server_metrics(), self.peers.clone());
        async move {
            let mut membership = server.borrow_watched().membership_config.clone();
            loop {
                peers.update_members(&membership);
                // A follower's metrics also change with each message of the leader.
                let Ok(seen) = server.wait_until(|seen| seen.membership_config != membership).await else { return };
                membership = seen.membership_config;
            }
        }
    }

    /// Raises the cluster's level when this node is the leader, until it is the newest level that this program
    /// supports.
    pub(crate) async fn raise_levels<A: Application>(self, heartbeat: Duration) {
        let levels = &self.peers.levels;
        while levels.active() < levels.newest() {
            tokio::time::sleep(heartbeat * LEVEL_CHECK_HEARTBEATS).await;
            self.raise_level::<A>().await;
        }
        levels.clear_held_back();
    }

    /// On the leader: raises the cluster's level to the newest one that all members support.
    async fn raise_level<A: Application>(&self) {
        // The lock keeps nodes from joining between the check of the members and the command.
        let _guard = self.changing.lock().await;
        let Ok(metrics) = self.as_leader() else { return };
        let levels = &self.peers.levels;
        let members = metrics.membership_config.membership().nodes().map(|(id, _)| *id);
        let level = levels.common_level(members.filter(|id| *id != metrics.id));
        if level <= levels.active() {
            return;
        }
        let Some(Ok(command)) = A::raise(level).map(|command| levels::encode::<A, _>(&command, level)) else { return };
        let proposal = Proposal { commands: vec![Blob(command)], taken: None };
        match tokio::time::timeout(RAISE_WITHIN, self.raft.client_write(proposal)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::info!(level, %error, "the cluster's format cannot be raised to a higher level yet")
            }
            Err(_) => tracing::info!(level, "no majority has confirmed the higher level of the cluster's format yet"),
        }
    }

    /// Checks that a program with support for levels up to `known` can read the cluster's log.
    async fn check_level(&self, known: u8) -> Result<(), ChangeError> {
        if known < self.peers.levels.newest() {
            // A leader that was just elected may have a higher level in its log that is not applied yet.
            let read = self.confirm_leadership(LONGEST_CALL).await.map_err(ChangeError::Retry)?;
            read.await_ready(&self.raft).await.map_err(|e| ChangeError::Retry(e.to_string()))?;
        }
        let active = self.peers.levels.active();
        if known < active {
            return Err(ChangeError::Refused(format!(
                "the cluster's format has level {active}, and the release of this node knows up to {known}: start the \
                 release that the other members run"
            )));
        }
        Ok(())
    }

    async fn one_at_a_time(
        &self,
        deadline: Instant,
        change: impl Future<Output = Result<(), ChangeError>>,
    ) -> Result<(), ChangeError> {
        let Ok(_guard) = timeout_at(deadline, self.changing.lock()).await else {
            return Err(ChangeError::Retry("another membership change is under way".to_owned()));
        };
        change.await
    }

    fn reply(&self, result: Result<(), ChangeError>) -> MembershipReply {
        use membership_reply::Outcome;
        let outcome = match result {
            Ok(()) => Outcome::Changed(Changed { peers: self.peers.all() }),
            Err(ChangeError::Refused(why)) => Outcome::Refused(why),
            Err(ChangeError::NoQuorum(why)) => Outcome::Refused(why.to_string()),
            Err(ChangeError::Retry(why)) => Outcome::Retry(why),
            Err(ChangeError::Ask(leader)) => Outcome::Ask(leader),
        };
        MembershipReply { outcome: Some(outcome) }
    }

    fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// This node's metrics if it is the leader, else the leader's address.
    fn as_leader(&self) -> Result<Metrics, ChangeError> {
        let metrics = self.as_leader_of_any_number()?;
        if self.peers.contacts().lacks_majority() {
            return Err(ChangeError::Retry("no majority answers the leader".to_owned()));
        }
        Ok(metrics)
    }

    /// The same, also if no majority answers this leader.
    fn as_leader_of_any_number(&self) -> Result<Metrics, ChangeError> {
        let metrics = self.metrics();
        match metrics.current_leader {
            Some(id) if id == metrics.id => Ok(metrics),
            Some(id) => {
                let addr = metrics.membership_config.membership().get_node(&id).map(|m| m.addr.clone());
                Err(ChangeError::Ask(Leader { id, addr: addr.unwrap_or_default() }))
            }
            None => Err(ChangeError::Retry("the cluster has no leader at the moment".to_owned())),
        }
    }

    async fn do_join(&self, request: &JoinRequest, deadline: Instant) -> Result<(), ChangeError> {
        let metrics = self.as_leader()?;
        check_addr(&request.addr, self.peers.has_tls()).map_err(|e| ChangeError::Refused(e.to_string()))?;
        if is_unspecified(&request.addr) {
            return Err(ChangeError::Refused(format!(
                "{} is not the address of a machine: give the one at which the other members reach this node",
                request.addr
            )));
        }
        if request.id == 0 || request.incarnation == 0 {
            return Err(ChangeError::Refused("a node id and an incarnation are never 0".to_owned()));
        }
        self.check_level(self.peers.levels.supported_level(request.level)).await?;
        let membership = metrics.membership_config.membership();
        let known = self.peers.incarnation_of(request.id);
        if known != 0 && known != request.incarnation {
            return Err(ChangeError::Refused(format!(
                "the cluster has recorded node id {} with another directory; a node that lost its directory comes back under a node id that was \
                 never used, and names the old one with --replaces",
                request.id
            )));
        }
        let replaces = request.replaces.filter(|id| *id != request.id);
        if request.replaces == Some(request.id) {
            return Err(ChangeError::Refused(
                "a node cannot replace itself: choose a node id that was never used".to_owned(),
            ));
        }
        if let Some((other, _)) =
            membership.nodes().find(|(id, m)| **id != request.id && Some(**id) != replaces && m.addr == request.addr)
        {
            return Err(ChangeError::Refused(format!("node {other} has the address {} already", request.addr)));
        }
        // Record the incarnation before the membership has the node, so that the id is bound to this directory.
        if let Err(why) = self.peers.learn(request.id, request.incarnation).await {
            // A record that this node's disk has not stored is no reason for the next leader to refuse.
            let is_accepted = request.incarnation != 0 && self.peers.incarnation_of(request.id) == request.incarnation;
            return Err(if is_accepted { ChangeError::Retry(why) } else { ChangeError::Refused(why) });
        }
        let node = Member { addr: request.addr.clone(), incarnation: request.incarnation };
        match membership.get_node(&request.id) {
            None => {
                tracing::info!(id = request.id, addr = %request.addr, "a node joins as a learner");
                self.finish(deadline, self.raft.add_learner(request.id, node, false)).await?;
            }
            // Its join was interrupted, for example because no member could reach it at this address.
            Some(known) if known.addr != node.addr => {
                tracing::info!(id = request.id, before = %known.addr, addr = %node.addr, "a joining node has changed its address");
                let nodes = ChangeMembers::SetNodes(BTreeMap::from([(request.id, node)]));
                self.finish(deadline, self.raft.change_membership(nodes, true)).await?;
            }
            Some(_) => {}
        }

        self.complete_change(deadline).await?;
        let mut voters = voters_of(&self.metrics().membership_config);
        let enough = request.voters_up_to != 0 && voters.len() >= request.voters_up_to as usize;
        if !request.voter || (enough && replaces.is_none()) {
            return Ok(());
        }
        self.wait_caught_up(request.id, deadline).await?;
        voters.insert(request.id);
        if let Some(lost) = replaces {
            voters.remove(&lost);
        }
        match self.change_voters(voters, FormerVoter::Leaves, deadline).await {
            // A refusal would end the joining node for good.
            Err(ChangeError::NoQuorum(why)) => return Err(ChangeError::Retry(why.to_string())),
            changed => changed?,
        }
        if let Some(lost) = replaces
            && self.metrics().membership_config.membership().get_node(&lost).is_some()
        {
            self.remove_learner(lost, deadline).await?;
        }
        tracing::info!(id = request.id, ?replaces, "a node has become a voter");
        Ok(())
    }

    async fn do_set_address(&self, id: u64, addr: &str, deadline: Instant) -> Result<(), ChangeError> {
        // The majority may lack just this member. A membership counts once it is in the leader's log, so the leader then calls
        // the new address, and the member helps to commit its own change. The voters stay the same.
        let metrics = self.as_leader_of_any_number()?;
        check_addr(addr, self.peers.has_tls()).map_err(|e| ChangeError::Refused(e.to_string()))?;
        let Some(recorded) = metrics.membership_config.membership().get_node(&id) else {
            return Err(ChangeError::Refused(format!("node {id} is not a member of the cluster")));
        };
        let remote = Remote { peers: self.peers.clone() };
        let (answers_at_old, answers_at_new) = tokio::join!(
            remote.answers_at(id, &recorded.addr, ADDRESS_TEST_WITHIN),
            remote.answers_at(id, addr, ADDRESS_TEST_WITHIN)
        );
        if answers_at_old {
            return Ok(());
        }
        // A NAT may keep a node from calling itself, and the only member has nobody else who could try.
        let is_alone = metrics.membership_config.nodes().count() == 1;
        if !answers_at_new && !is_alone {
            return Err(ChangeError::Retry(format!("the leader cannot call node {id} at {addr}: is the port open?")));
        }

        // openraft changes no membership before the leader's first entry is committed, which may need this member.
        let _detour = self.peers.detour(id, addr);
        self.wait_for_first_commit(deadline).await?;

        tracing::info!(id, before = %recorded.addr, addr, "a member has changed its address");
        let node = Member { addr: addr.to_owned(), ..recorded.clone() };
        let nodes = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
        self.finish(deadline, self.raft.change_membership(nodes, true)).await
    }

    /// Waits until an entry of the current term is committed.
    async fn wait_for_first_commit(&self, deadline: Instant) -> Result<(), ChangeError> {
        let mut metrics = self.raft.metrics();
        let committed = metrics.wait_until(|m| m.local_committed.is_some_and(|id| id.leader_id == m.vote.leader_id));
        match timeout_at(deadline, committed).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ChangeError::Retry("no majority answers the leader".to_owned())),
        }
    }

    async fn do_set_voter(&self, id: u64, votes: bool, deadline: Instant) -> Result<(), ChangeError> {
        self.complete_change(deadline).await?;
        let metrics = self.as_leader()?;
        let membership = metrics.membership_config.membership();
        if membership.get_node(&id).is_none() {
            return Err(ChangeError::Refused(format!("node {id} is not a member of the cluster")));
        }
        let mut voters = voters_of(&metrics.membership_config);
        if votes {
            self.wait_caught_up(id, deadline).await?;
        }
        let changed = if votes { voters.insert(id) } else { voters.remove(&id) };
        if voters.is_empty() {
            return Err(ChangeError::Refused("the last voter cannot give up its vote".to_owned()));
        }
        if !changed {
            return Ok(());
        }
        self.change_voters(voters, FormerVoter::Learns, deadline).await
    }

    async fn do_remove(&self, id: u64, deadline: Instant) -> Result<(), ChangeError> {
        self.complete_change(deadline).await?;
        let metrics = self.as_leader()?;
        let membership = metrics.membership_config.membership();
        if membership.get_node(&id).is_none() {
            return Ok(());
        }
        let mut voters = voters_of(&metrics.membership_config);
        if voters.remove(&id) {
            if voters.is_empty() {
                return Err(ChangeError::Refused("the last voter cannot be removed".to_owned()));
            }
            self.change_voters(voters, FormerVoter::Leaves, deadline).await
        } else {
            self.remove_learner(id, deadline).await
        }
    }

    async fn remove_learner(&self, id: u64, deadline: Instant) -> Result<(), ChangeError> {
        let removal = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        self.finish(deadline, self.raft.change_membership(removal, false)).await
    }

    /// Waits until the learner has the leader's whole log, because a lagging voter could cost the cluster its majority.
    async fn wait_caught_up(&self, id: u64, deadline: Instant) -> Result<(), ChangeError> {
        let target = self.metrics().last_log_index;
        let mut watch = self.raft.metrics();
        let caught_up = watch.wait_until(|m| {
            let matching = m.replication.as_ref().and_then(|r| r.get(&id)).copied().flatten();
            id == m.id || matching.map(|log_id| log_id.index) >= target || m.replication.is_none()
        });
        match timeout_at(deadline, caught_up).await {
            Ok(Ok(m)) if m.replication.is_some() => Ok(()),
            Ok(_) => Err(ChangeError::Retry("this node lost the leadership meanwhile".to_owned())),
            Err(_) => Err(ChangeError::Retry(format!(
                "node {id} did not catch up in time: does its listener answer at its address?"
            ))),
        }
    }

    async fn finish<T>(
        &self,
        deadline: Instant,
        change: impl Future<Output = Result<T, WriteError>>,
    ) -> Result<(), ChangeError> {
        match timeout_at(deadline, change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(e)))) => Err(match e {
                ChangeMembershipError::EmptyMembership(e) => ChangeError::Refused(e.to_string()),
                retry => ChangeError::Retry(retry.to_string()),
            }),
            Ok(Err(e)) => Err(ChangeError::Retry(e.to_string())),
            Err(_) => Err(ChangeError::Retry("no majority confirmed it in time".to_owned())),
        }
    }
}
