//! The evidence of rollbacks: the last committed entry that each voter is known to have had on its disk. No IO.
//!
//! An entry that is not committed would prove nothing, because the next leader may remove it from an intact log.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{LogId, Vote};

/// The payload of the record: entries by node id.
pub(super) type Record = BTreeMap<u64, LogId>;

/// The end of the part of a log that equals the leader's.
#[derive(Debug, Clone, Copy)]
struct Match {
    leader: Vote,
    last: LogId,
}

#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// It keeps former voters, because one that returns may have been rolled back too.
    confirmed: Record,
    has_changed: bool,
    /// Learners are left out: there may be a thousand, and no majority depends on them.
    voters: BTreeSet<u64>,
    /// Only on a leader.
    matches: BTreeMap<u64, Match>,
}

impl Confirmations {
    pub(super) fn from_record(confirmed: Record) -> Confirmations {
        Confirmations { confirmed, ..Confirmations::default() }
    }

    /// The record, if it has changed since the last call.
    pub(super) fn take_changed_record(&mut self) -> Option<Record> {
        if !self.has_changed {
            return None;
        }
        self.has_changed = false;
        Some(self.confirmed.clone())
    }

    pub(super) fn set_voters(&mut self, voters: BTreeSet<u64>) {
        self.voters = voters;
    }

    pub(super) fn of(&self, id: u64) -> Option<LogId> {
        self.confirmed.get(&id).copied()
    }

    pub(super) fn of_voters(&self) -> Vec<(u64, LogId)> {
        self.voters.iter().filter_map(|id| Some((*id, self.of(*id)?))).collect()
    }

    /// Node `id` has had this committed entry.
    pub(super) fn raise(&mut self, id: u64, entry: LogId) {
        if self.of(id) < Some(entry) {
            self.confirmed.insert(id, entry);
            self.has_changed = true;
        }
    }

    /// Node `id` has the log of this leader up to `last`, which may not be committed yet.
    pub(super) fn note_match(&mut self, id: u64, leader: Vote, last: LogId) {
        self.matches.insert(id, Match { leader, last });
    }

    pub(super) fn has_match(&self, id: u64, leader: Vote) -> bool {
        self.matches.get(&id).is_some_and(|matched| matched.leader == leader)
    }

    /// This leader has committed its log up to `committed`.
    pub(super) fn commit(&mut self, leader: Vote, committed: LogId) {
        let mut entries = Vec::new();
        for id in &self.voters {
            if let Some(matched) = self.matches.get(id).filter(|matched| matched.leader == leader) {
                entries.push((*id, matched.last.min(committed)));
            }
        }
        for (id, entry) in entries {
            self.raise(id, entry);
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn at(term: u64, index: u64) -> LogId {
        crate::types::log_id(term, 1, index)
    }

    fn of_three_voters() -> Confirmations {
        let mut confirmations = Confirmations::default();
        confirmations.set_voters([1, 2, 3].into());
        confirmations
    }

    #[test]
    fn only_the_committed_part_of_a_log_is_evidence() {
        let leader = Vote::new_committed(1, 1);
        let mut confirmations = of_three_voters();
        confirmations.note_match(2, leader, at(1, 9));
        confirmations.note_match(3, leader, at(1, 4));
        confirmations.commit(leader, at(1, 7));
        assert_eq!(confirmations.of_voters(), [(2, at(1, 7)), (3, at(1, 4))]);
    }

    #[test]
    fn a_match_with_the_log_of_an_earlier_term_is_no_evidence() {
        let mut confirmations = of_three_voters();
        confirmations.note_match(2, Vote::new_committed(1, 1), at(1, 9));
        confirmations.commit(Vote::new_committed(3, 1), at(3, 12));
        assert_eq!(confirmations.of(2), None);
    }

    #[test]
    fn evidence_never_goes_back_and_is_saved_once() {
        let mut confirmations = of_three_voters();
        confirmations.raise(2, at(1, 7));
        assert_eq!(confirmations.take_changed_record(), Some([(2, at(1, 7))].into()));
        confirmations.raise(2, at(1, 3));
        assert_eq!(confirmations.take_changed_record(), None);
    }
}
