//! The hand-over of the leadership (section 3.10 of Ongaro's dissertation).
//!
//! openraft's own hand-over is not used, because members of release 0.1.2 and earlier could not take part in it. A
//! removed leader still tries it, and steps down when the transport has refused the call.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{ChangeError, Members};
use crate::config::ElectionTimeouts;
use crate::error::MemberError;
use crate::transport::Remote;

/// A leader that accepts no commands and sends no heartbeats, until this is dropped.
struct Pause<'a>(&'a Members);

impl<'a> Pause<'a> {
    fn begin(members: &'a Members) -> Self {
        members.peers.contacts().set_handing_over(true);
        Pause(members)
    }

    fn stop_heartbeats(&self) {
        self.0.raft.runtime_config().heartbeat(false);
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.raft.runtime_config().heartbeat(true);
        self.0.peers.contacts().set_handing_over(false);
    }
}

impl Members {
    /// Makes voter `to` the leader, or the one with the longest log. Returns it.
    pub(crate) async fn hand_over(
        &self,
        to: Option<u64>,
        timeouts: ElectionTimeouts,
        within: Duration,
    ) -> Result<u64, MemberError> {
        let deadline = Instant::now() + within;
        let handed_over = async {
            let (id, addr) = self.successor(to)?;
            self.one_at_a_time(deadline, self.do_hand_over(id, &addr, timeouts, deadline)).await.map(|()| id)
        };
        handed_over.await.map_err(|error| match error {
            ChangeError::Refused(why) => MemberError::Refused(why),
            ChangeError::NoQuorum(why) => MemberError::Refused(why.to_string()),
            ChangeError::Retry(last) => MemberError::Timeout { within, last },
            ChangeError::Ask(leader) => {
                MemberError::Refused(format!("node {} is the leader: send the request to it", leader.id))
            }
        })
    }

    /// The next leader and its address.
    fn successor(&self, to: Option<u64>) -> Result<(u64, String), ChangeError> {
        let metrics = self.as_leader()?;
        let membership = metrics.membership_config.membership();
        let confirmed = |id: &u64| metrics.replication.as_ref().and_then(|all| *all.get(id)?);
        let silence = |id: &u64| self.peers.contacts().silent_for(*id).unwrap_or(Duration::MAX);
        let candidates = membership.voter_ids().filter(|id| to.map_or(*id != metrics.id, |to| *id == to));
        let best = candidates.max_by_key(|id| (confirmed(id), std::cmp::Reverse(silence(id))));
        best.and_then(|id| Some((id, membership.get_node(&id)?.addr.clone()))).ok_or_else(|| {
            ChangeError::Refused(
                to.map_or("there is no other voter".to_owned(), |to| format!("node {to} is not a voter")),
            )
        })
    }

    async fn do_hand_over(
        &self,
        id: u64,
        addr: &str,
        timeouts: ElectionTimeouts,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        if id == self.peers.me().node_id {
            return Ok(());
        }
        let remote = Remote { peers: self.peers.clone() };
        let left = || deadline.saturating_duration_since(Instant::now());
        let refused = |why: String| ChangeError::Refused(format!("node {id} cannot become the leader: {why}"));
        // Before the pause, so that commands do not wait for a node that is down.
        remote.hello(id, addr, left() / 2).await.map_err(refused)?;
        self.wait_caught_up(id, deadline).await?;
        let pause = Pause::begin(self);
        self.wait_caught_up(id, deadline).await?;
        pause.stop_heartbeats();
        // Voters of earlier releases refuse candidates for a while, and a heartbeat may still be under way.
        sleep(timeouts.earlier_lease + timeouts.tick).await;
        self.wait_caught_up(id, deadline).await?;
        remote.take_over(id, addr, left()).await.map_err(refused)?;
        tracing::info!(leader = id, "this node has handed the leadership over");
        Ok(())
    }
}
