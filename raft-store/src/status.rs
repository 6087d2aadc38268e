//! The status of a store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A member of the cluster, as recorded in the membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// `host:port` of its transport.
    pub addr: String,
    /// Incarnation of its directory. 0 for a bootstrap member, because its peers learn the incarnation by a handshake.
    pub incarnation: u64,
}

impl std::fmt::Display for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.addr)
    }
}

/// The contact with another member. Followers receive messages from the leader only, unless there is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Contact {
    /// Milliseconds since the last message from the member. `None`: there was none since this node started.
    pub heard_ms: Option<u64>,
    /// Only on the leader: number of log entries that the member has not confirmed.
    pub behind: Option<u64>,
}

/// The current role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Leader,
    /// Votes, and replicates the leader's log.
    Follower,
    /// A voter without a quorum: it has no leader that it can call, or is a leader that no majority answers.
    Candidate,
    /// Replicates the log without a vote. Also a node that has not bootstrapped or joined yet.
    Learner,
    /// Shut down, or stopped by [`Status::failure`].
    Stopped,
}

/// A node's view of itself and of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Status {
    pub id: u64,
    pub role: Role,
    /// The current leader, if this node has a [quorum](crate::Store::has_quorum).
    pub leader: Option<u64>,
    pub term: u64,
    /// Last index in this node's log.
    pub last_log: Option<u64>,
    /// Last index applied to this node's state.
    pub applied: Option<u64>,
    /// Last index in this node's snapshot.
    pub snapshot: Option<u64>,
    /// Voters, by id.
    pub voters: BTreeMap<u64, Member>,
    /// Learners, by id.
    pub learners: BTreeMap<u64, Member>,
    /// The [level](crate::Application::level) of the cluster's format.
    pub level: u8,
    /// Only on the leader: members that prevent a newer level, because they are down or run an older release.
    pub held_back_by: Vec<u64>,
    /// Only on the leader: milliseconds since a majority last confirmed its leadership.
    pub quorum_ack_ms: Option<u64>,
    /// The other members, by id.
    pub contacts: BTreeMap<u64, Contact>,
    /// The error that stopped the node, as text for the operator.
    pub failure: Option<String>,
}
