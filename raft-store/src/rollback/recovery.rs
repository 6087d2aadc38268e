//! What a rolled-back node may do, and when it has heard enough. No IO.
//!
//! The idea is that of the recovery protocol of Viewstamped Replication (Liskov and Cowling 2012, section 4.3). A vote
//! or an entry has had an effect only if a majority had it. So a node that has asked a member of every majority that it
//! may have been part of has learned of all that has had an effect. It must also ask the leader, which may still be
//! counting a forgotten answer towards a majority.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::election::is_majority;
use crate::types::{LOWEST_LOG_ID, LogId, NO_VOTE, StoredMembership, Vote};

/// Whether a node has all that it has confirmed. `lost` is the newest entry that it is known to have lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Memory {
    /// As far as anybody has told it.
    Intact,
    /// It asks the other voters for their standings.
    Asking {
        lost: LogId,
    },
    CatchingUp {
        lost: LogId,
        floor: Floor,
    },
    /// It may have applied entries that the cluster lacks. Raft cannot take those back.
    Diverged,
}

/// At least the vote and the last entry that a node has forgotten, as far as they have had an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Floor {
    vote: Vote,
    last_log: LogId,
}

/// A node's answer to a rolled-back one. Its fields are a wire format.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) vote: Vote,
    pub(crate) last_log: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) is_intact: bool,
}

/// The reason why a node keeps a message from openraft. The sender logs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("its data directory was rolled back, and it waits for the other voters: start those that are down")]
    Asking,
    #[error("its data directory was rolled back, and it may have promised more to another node")]
    BelowFloor,
    #[error("its data directory was rolled back, and it has not caught up yet")]
    CatchingUp,
    #[error("its data directory was rolled back, and has changes that the cluster lacks")]
    Diverged,
    #[error("its leader runs an earlier release, and sends entries that leave a gap: hand the leadership over")]
    Gap,
    #[error(
        "it has another entry {index} than the leader, so data directories were rolled back: make a new \
         cluster of the node whose state is right"
    )]
    Contradiction { index: u64 },
}

impl Memory {
    /// The state after a node has learned that it lacks an entry.
    pub(crate) fn after_loss(self, entry: LogId, is_leader: bool) -> Memory {
        match self {
            // It may have given the ids of its forgotten entries to new ones.
            Memory::Intact if is_leader => Memory::Diverged,
            Memory::Intact => Memory::Asking { lost: entry },
            Memory::Asking { lost } => Memory::Asking { lost: lost.max(entry) },
            Memory::CatchingUp { floor, .. } if entry <= floor.last_log => self,
            // The floor is too low: the node was rolled back once more, or unreliable nodes have answered.
            Memory::CatchingUp { .. } => Memory::Asking { lost: entry },
            Memory::Diverged => Memory::Diverged,
        }
    }

    /// Checks that the node may follow a leader with this vote.
    pub(crate) fn admit_leader(self, vote: Vote) -> Result<(), Refusal> {
        match self {
            Memory::Intact => Ok(()),
            Memory::CatchingUp { floor, .. } if vote >= floor.vote => Ok(()),
            Memory::CatchingUp { .. } => Err(Refusal::BelowFloor),
            Memory::Asking { .. } => Err(Refusal::Asking),
            Memory::Diverged => Err(Refusal::Diverged),
        }
    }

    /// Checks that the node may vote for a candidate with this last entry. A real vote needs
    /// [`admit_leader`](Self::admit_leader), too.
    pub(crate) fn admit_candidate(self, last_log: Option<LogId>) -> Result<(), Refusal> {
        match self {
            Memory::Intact => Ok(()),
            Memory::CatchingUp { floor, .. } if last_log >= Some(floor.last_log) => Ok(()),
            Memory::CatchingUp { .. } => Err(Refusal::BelowFloor),
            Memory::Asking { .. } => Err(Refusal::Asking),
            Memory::Diverged => Err(Refusal::Diverged),
        }
    }

    /// Checks that the node may campaign or lead.
    pub(crate) fn may_lead(self) -> Result<(), Refusal> {
        match self {
            Memory::Intact => Ok(()),
            Memory::CatchingUp { .. } => Err(Refusal::CatchingUp),
            Memory::Asking { .. } => Err(Refusal::Asking),
            Memory::Diverged => Err(Refusal::Diverged),
        }
    }
}

impl Floor {
    pub(crate) fn is_reached_by(&self, vote: Vote, last_log: Option<LogId>) -> bool {
        vote >= self.vote && last_log >= Some(self.last_log)
    }
}

/// The floor of node `me`, from the answers of the others. `membership` is the newest one that anybody has. An answer is
/// `None` if the node runs a release without standings.
///
/// # Errors
/// The voters whose answers are still needed.
pub(crate) fn floor_of(
    me: u64,
    lost: LogId,
    membership: &StoredMembership,
    answers: &BTreeMap<u64, Option<Standing>>,
) -> Result<Floor, BTreeSet<u64>> {
    let mut floor = Floor { vote: NO_VOTE, last_log: lost };
    for standing in answers.values().flatten() {
        if standing.vote > floor.vote {
            floor.vote = standing.vote;
        }
        floor.last_log = floor.last_log.max(standing.last_log.unwrap_or(LOWEST_LOG_ID));
    }

    let is_reliable = |id: u64| matches!(answers.get(&id), Some(Some(Standing { is_intact: true, .. })));
    let unreliable: BTreeSet<u64> = membership.voter_ids().filter(|id| !is_reliable(*id)).collect();
    let meets_every_majority = !is_majority(membership, &unreliable);
    // The highest vote has won its election, so no earlier leader can commit any more.
    let leader = floor.vote.leader_id.node_id;
    let has_heard_leader = floor.vote.is_committed() && (leader == me || is_reliable(leader));

    // Once all have answered, waiting brings nothing more, even if some answers are unreliable.
    let silent: BTreeSet<u64> = membership.voter_ids().filter(|id| *id != me && !answers.contains_key(id)).collect();
    if silent.is_empty() || (meets_every_majority && has_heard_leader) { Ok(floor) } else { Err(silent) }
}

#[cfg(test)]
mod tests {
    use openraft::Membership;

    use super::*;
    use crate::status::Member;

    const ME: u64 = 1;

    fn at(term: u64, index: u64) -> LogId {
        crate::types::log_id(term, 2, index)
    }

    fn voters(count: u64) -> StoredMembership {
        let nodes: BTreeMap<u64, Member> = (1..=count).map(|id| (id, Member::default())).collect();
        StoredMembership::new(None, Membership::new(vec![(1..=count).collect()], nodes).unwrap())
    }

    fn standing(term: u64, index: u64, is_intact: bool) -> Option<Standing> {
        let vote = Vote::new_committed(term, 2);
        Some(Standing { vote, last_log: Some(at(term, index)), membership: StoredMembership::default(), is_intact })
    }

    #[test]
    fn a_member_of_every_majority_must_answer() {
        for (count, needed) in [(2, 1), (3, 2), (4, 2), (5, 3)] {
            for answering in 0..count {
                let answers = (2..2 + answering).map(|id| (id, standing(1, 5, true))).collect();
                let floor = floor_of(ME, at(1, 5), &voters(count), &answers);
                assert_eq!(floor.is_ok(), answering >= needed, "{answering} of {count} voters");
            }
        }
    }

    #[test]
    fn a_node_that_was_rolled_back_too_is_not_relied_on() {
        let mut answers =
            BTreeMap::from([(2, standing(1, 5, true)), (3, standing(1, 5, true)), (4, standing(1, 2, false))]);
        assert_eq!(floor_of(ME, at(1, 5), &voters(5), &answers), Err([5].into()));
        answers.insert(5, None);
        assert!(floor_of(ME, at(1, 5), &voters(5), &answers).is_ok(), "all have answered");
    }

    #[test]
    fn the_leader_must_be_among_those_that_answer() {
        let mut answers: BTreeMap<_, _> = (3..=5).map(|id| (id, standing(1, 5, true))).collect();
        assert_eq!(floor_of(ME, at(1, 5), &voters(5), &answers), Err([2].into()));

        let mut of_successor = standing(1, 5, true).unwrap();
        of_successor.vote = Vote::new(2, 3);
        answers.insert(3, Some(of_successor.clone()));
        assert_eq!(floor_of(ME, at(1, 5), &voters(5), &answers), Err([2].into()), "a candidate has deposed nobody");

        of_successor.vote.committed = true;
        answers.insert(3, Some(of_successor));
        assert!(floor_of(ME, at(1, 5), &voters(5), &answers).is_ok());
    }

    #[test]
    fn a_node_that_catches_up_acts_as_if_it_had_the_newest_state() {
        let lost = at(1, 5);
        let answers = BTreeMap::from([(2, standing(3, 9, true)), (3, standing(2, 7, true))]);
        let floor = floor_of(ME, lost, &voters(3), &answers).unwrap();
        let memory = Memory::CatchingUp { lost, floor };

        assert_eq!(memory.admit_candidate(Some(at(2, 7))), Err(Refusal::BelowFloor));
        assert_eq!(memory.admit_candidate(Some(at(3, 9))), Ok(()));
        assert_eq!(memory.admit_leader(Vote::new_committed(2, 2)), Err(Refusal::BelowFloor));
        assert_eq!(memory.admit_leader(Vote::new_committed(3, 2)), Ok(()));
        assert_eq!(memory.may_lead(), Err(Refusal::CatchingUp));
    }

    #[test]
    fn an_entry_that_all_have_lost_keeps_them_from_electing_a_leader() {
        let lost = at(2, 9);
        let answers = BTreeMap::from([(2, standing(1, 5, false)), (3, standing(1, 5, false))]);
        let floor = floor_of(ME, lost, &voters(3), &answers).unwrap();
        assert_eq!(Memory::CatchingUp { lost, floor }.admit_candidate(Some(at(1, 5))), Err(Refusal::BelowFloor));
    }

    #[test]
    fn a_leader_that_has_forgotten_has_diverged_and_a_follower_asks() {
        let lost = at(1, 5);
        assert_eq!(Memory::Intact.after_loss(lost, true), Memory::Diverged);
        assert_eq!(Memory::Intact.after_loss(lost, false), Memory::Asking { lost });
    }
}
