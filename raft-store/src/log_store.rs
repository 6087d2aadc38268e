//! openraft's log and vote on an [`Engine`]. Only this module and `state` use openraft's storage traits.

use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::engine::{Engine, EngineError, Op};
use crate::flusher::Flusher;
use crate::format::{self, KEY_COMMITTED, KEY_PURGED, KEY_VOTE, log_end, log_key};
use crate::snapshot_watermark::SnapshotWatermark;
use crate::types::{Entry, LogId, NO_VOTE, NodeId, TypeConfig, Vote};
use crate::unsynced_appends::UnsyncedAppends;

/// Number of entries read from the engine at once.
pub(crate) const SCAN_LIMIT: usize = 256;
/// Number of entries deleted in one batch.
const DELETE_BATCH: u64 = 512;
/// Maximum bytes of entries in one append message, well below the transport's message limit.
const MAX_APPEND_BYTES: usize = 1 << 20;

/// In-memory metadata of the log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bounds {
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
    pub(crate) vote: Option<Vote>,
}

/// The log, the vote and the commit index of one node.
#[derive(Clone)]
pub(crate) struct LogStore {
    engine: Arc<dyn Engine>,
    flusher: Flusher,
    covered: Arc<SnapshotWatermark>,
    ahead: Arc<UnsyncedAppends>,
    bounds: Arc<Mutex<Bounds>>,
}

impl LogStore {
    /// `bounds` comes from opening the directory (see `open`), `covered` from the state machine.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        flusher: Flusher,
        covered: Arc<SnapshotWatermark>,
        bounds: Bounds,
    ) -> Self {
        LogStore { engine, flusher, covered, ahead: Arc::default(), bounds: Arc::new(Mutex::new(bounds)) }
    }

    /// The log of node `node`, which tells `ahead` of the entries that are not durable yet.
    ///
    /// A restarted leader may have lost entries that other members have, so it has to be elected again. Its vote counts
    /// as a candidate's, because openraft would otherwise start that election at once, without a pre-vote. Its option
    /// `enable_leader_restore` would not do: its metrics would keep the stored vote, and the election task, which
    /// compares the two, would never campaign.
    pub(crate) fn of_node(self, node: NodeId, ahead: Arc<UnsyncedAppends>) -> Self {
        if let Some(vote) = self.bounds().vote.as_mut().filter(|vote| vote.leader_id.node_id == node) {
            vote.committed = false;
        }
        LogStore { ahead, ..self }
    }

    fn bounds(&self) -> MutexGuard<'_, Bounds> {
        self.bounds.lock()
    }

    /// The saved vote.
    pub(crate) fn vote(&self) -> Vote {
        self.bounds().vote.unwrap_or(NO_VOTE)
    }

    /// The last entry of the log or of the snapshot.
    pub(crate) fn last(&self) -> Option<LogId> {
        let last = self.bounds().last;
        last.max(self.covered.last())
    }

    /// Whether the log has this entry, or the snapshot reaches at least as far in index and term.
    pub(crate) fn contains(&self, id: LogId) -> Result<bool, EngineError> {
        // A leader's entries have no gaps, which answers nearly all calls.
        let last = self.bounds().last;
        if last.is_some_and(|last| last.leader_id == id.leader_id && last.index >= id.index) {
            return Ok(true);
        }

        // The log comes first, because a purge moves entries from there to the snapshot.
        let entries = self.read(id.index, id.index.saturating_add(1), usize::MAX)?;
        if entries.first().is_some_and(|entry| entry.log_id == id) {
            return Ok(true);
        }
        Ok(self.covered.last().is_some_and(|covered| covered.index >= id.index && covered >= id))
    }

    /// The CRC of the record of an entry, if the log has one with this id.
    pub(crate) fn crc_of(&self, id: LogId) -> Option<u32> {
        let key = log_key(id.index);
        let record = self.engine.get(&key).ok()??;
        let entry: Entry = format::decode(&key, &record).ok()?;
        if entry.log_id == id { format::crc_of(&record) } else { None }
    }

    /// Reads entries of `[start, end)`, up to about `max_bytes` but at least one if there is any.
    fn read(&self, mut start: u64, end: u64, max_bytes: usize) -> Result<Vec<Entry>, EngineError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while start < end {
            let to = log_key(end);
            let pairs = self.engine.scan(&log_key(start), &to, SCAN_LIMIT)?;
            let full = pairs.len() == SCAN_LIMIT;
            for (key, record) in pairs {
                bytes += record.len();
                if !entries.is_empty() && bytes > max_bytes {
                    return Ok(entries);
                }
                entries.push(format::decode::<Entry>(&key, &record)?);
                start = format::key_number(&key)? + 1;
            }
            if !full {
                break;
            }
        }
        Ok(entries)
    }

    /// Deletes `[first, last]` in an order that never leaves a gap in the rest of the log. `head` goes into the first
    /// batch.
    fn delete(&self, first: u64, last: u64, from_the_end: bool, head: Option<Op>) -> Result<(), EngineError> {
        let mut batch: Vec<Op> = head.into_iter().collect();
        let mut remove = |index: u64| -> Result<(), EngineError> {
            batch.push(Op::Remove(log_key(index)));
            if batch.len() as u64 >= DELETE_BATCH { self.engine.write(std::mem::take(&mut batch)) } else { Ok(()) }
        };
        if from_the_end {
            (first..=last).rev().try_for_each(&mut remove)?;
        } else {
            (first..=last).try_for_each(&mut remove)?;
        }
        if batch.is_empty() { Ok(()) } else { self.engine.write(batch) }
    }

    fn first_index(&self) -> Result<Option<u64>, EngineError> {
        let first = self.engine.scan(&log_key(0), &log_end(), 1)?;
        first.first().map(|(key, _)| format::key_number(key)).transpose()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + std::fmt::Debug + OptionalSend,
    {
        let start = match range.start_bound() {
            Bound::Included(&n) => n,
            Bound::Excluded(&n) => n.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&n) => n.saturating_add(1),
            Bound::Excluded(&n) => n,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start, end, usize::MAX).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.bounds().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, MAX_APPEND_BYTES).map_err(io::Error::other)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let bounds = self.bounds();
        Ok(LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last.or(bounds.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let record = format::encode(KEY_VOTE, vote).map_err(io::Error::other)?;
        let file = format::encode_vote_file(vote).map_err(io::Error::other)?;

        self.flusher.slowness().vote_began(Instant::now());
        self.engine.write(vec![Op::Put(KEY_VOTE.to_vec(), record)]).map_err(io::Error::other)?;
        self.flusher.durable_with(Some(file)).await.map_err(io::Error::other)?;
        self.flusher.slowness().vote_saved(Instant::now(), vote.leader_id().term);

        self.bounds().vote = Some(*vote);
        Ok(())
    }

    /// The sync follows later: if the record is lost, the entries are applied again when a leader reports them as committed.
    /// The engine loses only a suffix of the batches, so the commit index on disk is never ahead of the entries.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let record = format::encode(KEY_COMMITTED, &committed).map_err(io::Error::other)?;
        self.engine.write(vec![Op::Put(KEY_COMMITTED.to_vec(), record)]).map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let record = self.engine.get(KEY_COMMITTED).map_err(io::Error::other)?;
        let committed: Option<Option<LogId>> =
            record.map(|r| format::decode(KEY_COMMITTED, &r)).transpose().map_err(io::Error::other)?;
        Ok(committed.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.ahead.wait_all_durable().await.map_err(io::Error::other)?;

        let mut batch = Vec::new();
        let (mut first, mut last) = (None, None);
        for entry in entries {
            let key = log_key(entry.log_id.index);
            let record = format::encode(&key, &entry).map_err(io::Error::other)?;
            if let openraft::EntryPayload::Normal(proposal) = &entry.payload {
                proposal.mark_taken();
            }
            batch.push(Op::Put(key, record));
            first = first.or(Some(entry.log_id));
            last = Some(entry.log_id);
        }
        self.engine.write(batch).map_err(io::Error::other)?;

        let Some(first) = first else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        self.bounds().last = last;
        self.ahead.begin(first);
        let ahead = self.ahead.clone();
        self.flusher.then(move |result| {
            ahead.complete(result.clone());
            callback.io_completed(result.map_err(io::Error::other));
        });
        Ok(())
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> io::Result<()> {
        let first = kept.map_or(0, |kept| kept.index + 1);
        let last = self.bounds().last;
        let Some(last) = last.filter(|last| last.index >= first) else { return Ok(()) };

        // From the end, so that a crash halfway leaves a shorter log and no gap.
        self.delete(first, last.index, true, None).map_err(io::Error::other)?;
        self.flusher.durable().await.map_err(io::Error::other)?;

        let mut bounds = self.bounds();
        bounds.last = kept.filter(|kept| Some(*kept) > bounds.purged);
        Ok(())
    }

    /// Waits for the snapshot that replaces the purged entries. openraft does nothing else meanwhile, so no entry is
    /// appended and acknowledged behind a gap that a crash would leave.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.covered.wait_for(log_id).await.map_err(io::Error::other)?;
        let purged = format::encode(KEY_PURGED, &log_id).map_err(io::Error::other)?;
        let first = self.first_index().map_err(io::Error::other)?.unwrap_or(log_id.index.saturating_add(1));
        // The record goes into the first batch of deletions, so entries are never missing without it. Opening the
        // directory removes entries that a crash left behind.
        let head = Op::Put(KEY_PURGED.to_vec(), purged);
        if first > log_id.index {
            self.engine.write(vec![head]).map_err(io::Error::other)?;
        } else {
            self.delete(first, log_id.index, false, Some(head)).map_err(io::Error::other)?;
        }
        let mut bounds = self.bounds();
        bounds.purged = Some(log_id);
        if bounds.last.is_some_and(|last| last.index <= log_id.index) {
            bounds.last = None;
        }
        Ok(())
    }
}
