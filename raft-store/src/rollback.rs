//! A node whose directory has gone back in time, as after the restore of a VM snapshot.
//!
//! Raft assumes that no node forgets a vote or an entry. A rolled-back node cannot see that it has, but the others can:
//! the leader tells all members which committed entry each voter has had (`confirmations`), and every message names
//! that entry to its receiver. No leader overwrites a committed entry, so a node that lacks it has forgotten. (In rare
//! cases openraft drops such entries just before it stores a snapshot. The node then recovers in the same way.)
//!
//! ```text
//!   Intact ── lacks an entry ──▶ Asking ── enough answers ──▶ CatchingUp ── reaches the floor ──▶ Intact
//!      │                           │                              │
//!      └── was the leader ─────────┴──▶ Diverged ◀────────────────┘ has applied entries that the cluster lacks
//! ```
//!
//! While it is asking, the node takes no part in Raft. The answers give it a `Floor`, which is at least what it has
//! forgotten. Until it has caught up, it acts as if the floor were its own state, and does not campaign.
//!
//! `recovery` decides; `RollbackGuard` adds the log and the records. `transport` and `service` pass every message through
//! the guard, and `rollback_task` asks the other voters.

mod confirmations;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;

use self::confirmations::Confirmations;
pub(crate) use self::recovery::{Memory, Refusal, Standing, floor_of};
use crate::engine::{Engine, EngineError, Op};
use crate::format::{self, KEY_CONFIRMATIONS, KEY_FORGOT};
use crate::log_store::LogStore;
use crate::types::{LogId, StoredMembership, TypeConfig, Vote};

/// The payload of record [`KEY_FORGOT`]: the entry that the node has lost, or `None` if it has diverged.
type ForgotRecord = Option<LogId>;

/// Recognises a rollback of this node, and keeps the evidence for those of others.
pub(crate) struct RollbackGuard {
    me: u64,
    log: LogStore,
    engine: Arc<dyn Engine>,
    memory: watch::Sender<Memory>,
    confirmations: Mutex<Confirmations>,
    /// The addresses of the nodes that have told this one of its rollback, by id.
    witnesses: Mutex<BTreeMap<u64, String>>,
    /// The reason why the current leader's last append was refused, if that needs an operator.
    conflict: Mutex<Option<Refusal>>,
}

impl RollbackGuard {
    /// Reads the records. A node that restarts before it has caught up asks again.
    pub(crate) fn open(me: u64, log: LogStore, engine: Arc<dyn Engine>) -> Result<RollbackGuard, EngineError> {
        let memory = match engine.get(KEY_FORGOT)? {
            None => Memory::Intact,
            Some(record) => match format::decode::<ForgotRecord>(KEY_FORGOT, &record)? {
                Some(lost) => Memory::Asking { lost },
                None => Memory::Diverged,
            },
        };
        let confirmations = match engine.get(KEY_CONFIRMATIONS)? {
            None => Confirmations::default(),
            Some(record) => Confirmations::from_record(format::decode(KEY_CONFIRMATIONS, &record)?),
        };
        let memory = watch::Sender::new(memory);
        Ok(RollbackGuard {
            me,
            log,
            engine,
            memory,
            confirmations: Mutex::new(confirmations),
            witnesses: Mutex::default(),
            conflict: Mutex::default(),
        })
    }

    pub(crate) fn memory(&self) -> Memory {
        *self.memory.borrow()
    }

    pub(crate) fn watch_memory(&self) -> watch::Receiver<Memory> {
        self.memory.subscribe()
    }

    /// Compares the log with an entry that this node has had, according to node `witness`.
    pub(crate) fn check_own_log(&self, confirmed: LogId, witness: u64, witness_addr: &str) {
        // A log that cannot be read stops the node anyway.
        if self.log.contains(confirmed).unwrap_or(true) {
            return;
        }

        self.witnesses.lock().insert(witness, witness_addr.to_owned());
        let before = self.memory();
        let vote = self.log.vote();
        let is_leader = vote.is_committed() && vote.leader_id.node_id == self.me;
        let after = before.after_loss(confirmed, is_leader);
        if before == Memory::Intact {
            tracing::warn!(
                witness,
                confirmed = format::log_id_text(Some(&confirmed)),
                last = format::log_id_text(self.log.last().as_ref()),
                "this node's data directory was rolled back: it asks the other voters what it has forgotten"
            );
        }
        self.set_memory(after);
    }

    pub(crate) fn witnesses(&self) -> BTreeMap<u64, String> {
        self.witnesses.lock().clone()
    }

    /// What keeps this node from taking its full part, if a rollback does.
    pub(crate) fn trouble(&self) -> Option<Refusal> {
        self.conflict.lock().or(self.memory().may_lead().err())
    }

    /// Checks that openraft may see an append. `applied` is this node's last applied entry.
    pub(crate) fn admit_append(
        &self,
        append: &AppendEntriesRequest<TypeConfig>,
        previous_crc: Option<u32>,
        applied: Option<LogId>,
    ) -> Result<(), Refusal> {
        self.memory().admit_leader(append.vote)?;

        // A deposed leader may have any entries, and openraft ends its term.
        let is_current = append.vote >= self.log.vote();
        if !is_current {
            return Ok(());
        }

        let compared = self.compare_logs(append, previous_crc, applied);
        let mut conflict = self.conflict.lock();
        match compared {
            Err(why) if conflict.is_none() => {
                tracing::error!(leader = append.vote.leader_id.node_id, %why, "this node refuses the leader's entries");
                *conflict = Some(why);
            }
            // A heartbeat to a node without a match names no entry, and so proves nothing.
            Ok(()) if append.prev_log_id.is_some() => *conflict = None,
            Ok(()) | Err(_) => {}
        }
        compared
    }

    /// Checks that openraft may see a snapshot that ends with `last`. It would panic at one of another history.
    pub(crate) fn admit_snapshot(&self, last: Option<LogId>, committed: Option<LogId>) -> Result<(), Refusal> {
        let Some(last) = last.filter(|last| is_of_other_history(*last, committed)) else { return Ok(()) };
        if self.memory() != Memory::Intact {
            self.set_memory(Memory::Diverged);
        }
        Err(Refusal::Contradiction { index: last.index })
    }

    fn compare_logs(
        &self,
        append: &AppendEntriesRequest<TypeConfig>,
        previous_crc: Option<u32>,
        applied: Option<LogId>,
    ) -> Result<(), Refusal> {
        // A leader of an earlier release sends such entries to a follower whose log has gone back.
        let next = append.prev_log_id.map_or(0, |previous| previous.index + 1);
        if append.entries.first().is_some_and(|first| first.log_id.index != next) {
            return Err(Refusal::Gap);
        }

        let Some(entry) = self.replacing_applied(append, applied).or_else(|| self.reusing_id(append, previous_crc))
        else {
            return Ok(());
        };
        if self.memory() != Memory::Intact {
            self.set_memory(Memory::Diverged);
        }
        Err(Refusal::Contradiction { index: entry.index })
    }

    /// An entry of the leader at an index where this node has applied another one. openraft would not notice, because
    /// it compares only the indices of committed entries.
    fn replacing_applied(&self, append: &AppendEntriesRequest<TypeConfig>, applied: Option<LogId>) -> Option<LogId> {
        let applied = applied?;
        let ids = append.prev_log_id.into_iter().chain(append.entries.iter().map(|entry| entry.log_id));
        let last_shared = ids.take_while(|id| id.index <= applied.index).last()?;
        if self.log.contains(last_shared).unwrap_or(true) { None } else { Some(last_shared) }
    }

    /// An entry of the leader that this node has with the same id and another content. A rolled-back majority repeats
    /// its elections, and so its ids.
    fn reusing_id(&self, append: &AppendEntriesRequest<TypeConfig>, previous_crc: Option<u32>) -> Option<LogId> {
        if let (Some(previous), Some(crc)) = (append.prev_log_id, previous_crc)
            && self.log.crc_of(previous).is_some_and(|own| own != crc)
        {
            return Some(previous);
        }

        for entry in &append.entries {
            let own = self.log.crc_of(entry.log_id)?;
            let record = format::encode(&format::log_key(entry.log_id.index), entry).ok()?;
            if format::crc_of(&record) != Some(own) {
                return Some(entry.log_id);
            }
        }
        None
    }

    /// The `previous_crc` of an append after this entry.
    pub(crate) fn crc_of(&self, entry: LogId) -> Option<u32> {
        self.log.crc_of(entry)
    }

    /// Ends the recovery if the log and the vote have reached the floor. Returns whether they have.
    pub(crate) fn finish_recovery(&self) -> bool {
        let Memory::CatchingUp { lost, floor } = self.memory() else { return false };
        let has_caught_up =
            floor.is_reached_by(self.log.vote(), self.log.last()) && self.log.contains(lost).unwrap_or(false);
        if has_caught_up {
            self.set_memory(Memory::Intact);
        }
        has_caught_up
    }

    /// Changes the state and its record. The record needs no sync of its own, because the engine keeps the order: it is
    /// durable before any later vote or entry.
    pub(crate) fn set_memory(&self, memory: Memory) {
        if self.memory() == memory {
            return;
        }
        match memory {
            // The engine reports a failure to the store.
            Memory::Intact => drop(self.engine.write(vec![Op::Remove(KEY_FORGOT.to_vec())])),
            Memory::Asking { lost } | Memory::CatchingUp { lost, .. } => self.record(KEY_FORGOT, &Some(lost)),
            Memory::Diverged => self.record(KEY_FORGOT, &ForgotRecord::None),
        }
        self.memory.send_replace(memory);
    }

    /// This node's answer to a rolled-back one.
    pub(crate) fn standing(&self, membership: StoredMembership) -> Standing {
        let is_intact = self.memory() == Memory::Intact;
        Standing { vote: self.log.vote(), last_log: self.log.last(), membership, is_intact }
    }

    /// The last committed entry that node `id` is known to have had.
    pub(crate) fn confirmed_by(&self, id: u64) -> Option<LogId> {
        self.confirmations.lock().of(id)
    }

    /// Follows the membership.
    pub(crate) fn set_voters(&self, voters: BTreeSet<u64>) {
        self.confirmations.lock().set_voters(voters);
    }

    /// On the leader with this vote: node `id` has its log up to `last`.
    pub(crate) fn note_match(&self, id: u64, vote: Vote, last: LogId) {
        self.confirmations.lock().note_match(id, vote, last);
    }

    /// Whether node `id` has accepted entries of the leader with this vote.
    pub(crate) fn has_match(&self, id: u64, vote: Vote) -> bool {
        self.confirmations.lock().has_match(id, vote)
    }

    /// On the leader with this vote: what each voter has confirmed. `committed` must be durable on this node.
    pub(crate) fn confirmations(&self, vote: Vote, committed: LogId) -> Vec<(u64, LogId)> {
        let mut confirmations = self.confirmations.lock();
        confirmations.note_match(self.me, vote, committed);
        confirmations.commit(vote, committed);
        confirmations.of_voters()
    }

    /// Keeps what the leader has said about a voter.
    pub(crate) fn note_confirmation(&self, id: u64, confirmed: LogId) {
        self.confirmations.lock().raise(id, confirmed);
    }

    /// Writes the confirmations for the next sync, if they have changed. Returns whether they have.
    pub(crate) fn save_confirmations(&self) -> bool {
        let Some(record) = self.confirmations.lock().take_changed_record() else { return false };
        self.record(KEY_CONFIRMATIONS, &record);
        true
    }

    fn record(&self, key: &[u8], value: &impl Serialize) {
        let written =
            format::encode(key, value).and_then(|record| self.engine.write(vec![Op::Put(key.to_vec(), record)]));
        if let Err(error) = written {
            tracing::debug!(%error, "a record about rollbacks was not written");
        }
    }
}

/// Whether an entry is that of a later leader than the `committed` one, and yet does not come after it.
fn is_of_other_history(entry: LogId, committed: Option<LogId>) -> bool {
    committed.is_some_and(|committed| entry > committed && entry.index <= committed.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn a_later_leaders_entry_must_follow_the_committed_one() {
        let committed = Some(log_id(2, 1, 50));
        for other in [log_id(3, 1, 30), log_id(3, 1, 50), log_id(2, 2, 50)] {
            assert!(is_of_other_history(other, committed), "{other}");
        }
        for same in [log_id(1, 1, 30), log_id(2, 1, 50), log_id(3, 1, 51)] {
            assert!(!is_of_other_history(same, committed), "{same}");
        }
    }
}
