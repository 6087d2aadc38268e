//! The directory of a node that does not run: a backup of it, and a new cluster from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::{EntryPayload, Membership};

use crate::app::Application;
use crate::engine::{Engine, EngineError, Op, SledEngine};
use crate::error::{OpenStep, StoreError};
use crate::format::RETIRED;
use crate::format::{
    self, FORMAT_WITHOUT_JOURNAL, Identity, KEY_COMMITTED, KEY_IDENTITY, KEY_MEMBER, KEY_VOTE, log_end, log_key,
    peer_key,
};
use crate::levels::Levels;
use crate::open::{self, Opened};
use crate::state::{self, StateMachine, restore_failed};
use crate::status::Member;
use crate::transport::check_addr;
use crate::types::{Entry, LOWEST_LOG_ID, LogId, NO_VOTE, Vote, log_id};

/// A locked directory. Its state includes the whole log: entries that this node did not see committed may have been
/// acknowledged by the others.
pub struct StoppedNode {
    dir: PathBuf,
    engine: Arc<dyn Engine>,
    opened: Opened,
    /// The log entries that the snapshot does not cover.
    entries: Vec<Entry>,
}

impl StoppedNode {
    /// Reads and checks a directory, and writes nothing.
    ///
    /// # Errors
    /// [`StoreError`]; [`StoreError::InUse`] while the node runs.
    pub fn open(dir: &Path) -> Result<StoppedNode, StoreError> {
        let empty = || StoreError::Empty { dir: dir.to_owned() };
        if SledEngine::is_absent(dir) {
            return Err(empty());
        }
        let engine: Arc<dyn Engine> = Arc::new(SledEngine::open(dir)?);
        let opened = open::read(&engine, dir)?.ok_or_else(empty)?;
        let covered = opened.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
        let entries = entries_after(&*engine, covered).map_err(|e| StoreError::of_engine(e, OpenStep::Read, dir))?;
        let node = StoppedNode { dir: dir.to_owned(), engine, opened, entries };
        if node.membership().is_none() {
            return Err(StoreError::NeverStarted { dir: node.dir });
        }
        Ok(node)
    }

    /// The node's id.
    pub fn id(&self) -> u64 {
        self.opened.identity.node_id
    }

    /// The voters of the node's last membership, by id.
    pub fn voters(&self) -> BTreeMap<u64, Member> {
        let Some(membership) = self.membership() else { return BTreeMap::new() };
        membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?.clone()))).collect()
    }

    fn membership(&self) -> Option<&Membership<u64, Member>> {
        let in_log = self.entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership),
            _ => None,
        });
        in_log.or_else(|| Some(self.opened.snapshot.as_ref()?.0.last_membership.membership()))
    }

    /// The state in the format of [`Store::backup`](crate::Store::backup). `initial` is that of
    /// [`Store::open`](crate::Store::open).
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if this program cannot read the snapshot or the log.
    pub fn backup<A: Application>(&self, initial: A) -> Result<Vec<u8>, StoreError> {
        let snapshot = self.opened.snapshot.clone();
        let machine = StateMachine::new(self.engine.clone(), None, initial, snapshot, Levels::of::<A>(None));
        let (_, shared) = machine.map_err(|e| restore_failed(&self.dir, &e))?;
        let applied = state::apply_to(&*shared, self.entries.clone());
        applied.map_err(|e| StoreError::Corrupt { dir: self.dir.clone(), what: e.to_string() })?;
        state::backup_of(&*shared).map_err(|e| StoreError::of_engine(e, OpenStep::Read, &self.dir))
    }

    /// Makes the node the only member of a new cluster, at `addr`, in one atomic write. The node gets a new
    /// [incarnation](crate#incarnations), and the ids of the other members are retired, so no message passes between the
    /// two clusters.
    ///
    /// # Errors
    /// [`StoreError`]; the directory is as before.
    pub fn force_new_cluster(self, addr: &str) -> Result<(), StoreError> {
        check_addr(addr, true)?;
        if matches!(self.engine.get(format::KEY_FORGOT), Ok(Some(_))) {
            tracing::warn!(
                "this node was rolled back, so the new cluster lacks confirmed changes: if another node has survived, \
                 make the new cluster of that one instead"
            );
        }

        let written = self.new_cluster(addr).and_then(|batch| self.engine.write(batch));
        written.and_then(|()| self.engine.sync()).map_err(|e| StoreError::of_engine(e, OpenStep::Write, &self.dir))
    }

    /// Lets the application of a [new cluster](Self::force_new_cluster) know that it may have lost commands, as after a
    /// restored backup. A snapshot replaces the log, so that joining nodes get the same state.
    ///
    /// # Errors
    /// [`StoreError`]; call it again before the node starts.
    pub fn mark_restored<A: Application>(self, initial: A) -> Result<(), StoreError> {
        if self.membership().is_some_and(|membership| membership.nodes().count() > 1) {
            return Err(StoreError::Config("the node has other members: make a new cluster of it first".to_owned()));
        }
        let failed = |e| StoreError::of_engine(e, OpenStep::Write, &self.dir);
        let (meta, data) = format::decode_snapshot_file(&self.backup(initial)?).map_err(failed)?;
        let data = state::restored::<A>(&data).map_err(|e| restore_failed(&self.dir, &e))?;

        let write = || {
            self.engine.write_file(format::SNAPSHOT_FILE, &format::encode_snapshot_file(&meta, &data)?)?;
            self.engine.write(vec![put(format::KEY_PURGED, &meta.last_log_id.unwrap_or(LOWEST_LOG_ID))?])?;
            self.engine.sync()
        };
        write().map_err(failed)
    }

    fn new_cluster(&self, addr: &str) -> Result<Vec<Op>, EngineError> {
        let id = self.id();
        let identity = Identity { node_id: id, incarnation: rand::random::<u64>() | 1 };
        let covered = self.opened.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
        let last = self.entries.last().map(|entry| entry.log_id).or(covered).unwrap_or(LOWEST_LOG_ID);
        let term = self.opened.bounds.vote.unwrap_or(NO_VOTE).leader_id.term.max(last.leader_id.term) + 1;
        let log_id = log_id(term, id, last.index + 1);
        let member = Member { addr: addr.to_owned(), incarnation: identity.incarnation };
        let alone = Membership::from(BTreeMap::from([(id, member)]));
        let mut batch = vec![
            Op::Put(KEY_IDENTITY.to_vec(), format::encode_identity(identity, FORMAT_WITHOUT_JOURNAL)?),
            put(KEY_VOTE, &Vote::new(term, id))?,
            put(KEY_COMMITTED, &Some(log_id))?,
            put(KEY_MEMBER, &log_id)?,
            Op::Remove(format::KEY_REPLACED.to_vec()),
            Op::Remove(format::KEY_FORGOT.to_vec()),
            Op::Remove(format::KEY_CONFIRMATIONS.to_vec()),
            put(&log_key(log_id.index), &Entry { log_id, payload: EntryPayload::Membership(alone) })?,
        ];
        if self.entries.is_empty() {
            // The log may end before the snapshot, and must have no gap before the new entry.
            batch.push(put(format::KEY_PURGED, &last)?);
        }
        let members = self.membership().into_iter().flat_map(|membership| membership.nodes().map(|(id, _)| *id));
        for other in members.chain(self.opened.peers.iter().map(|(id, _)| *id)).filter(|other| *other != id) {
            batch.push(put(&peer_key(other), &RETIRED)?);
        }
        Ok(batch)
    }
}

fn put<T: serde::Serialize>(key: &[u8], value: &T) -> Result<Op, EngineError> {
    Ok(Op::Put(key.to_vec(), format::encode(key, value)?))
}

/// The entries of the log that follow a snapshot.
fn entries_after(engine: &dyn Engine, covered: Option<LogId>) -> Result<Vec<Entry>, EngineError> {
    let records = engine.scan(&log_key(covered.map_or(0, |id| id.index + 1)), &log_end(), usize::MAX)?;
    records.iter().map(|(key, record)| format::decode(key, record)).collect()
}
