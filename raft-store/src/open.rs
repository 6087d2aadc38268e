//! Opens a directory: creates it, or reads all of it and refuses inconsistent content.

use std::path::Path;
use std::sync::Arc;

use crate::engine::{Engine, EngineError, Op};
use crate::error::{OpenStep, StoreError};
use crate::format::{
    self, FORMAT_WITH_JOURNAL, FORMAT_WITHOUT_JOURNAL, Identity, KEY_IDENTITY, KEY_MEMBER, KEY_PURGED, KEY_VOTE,
    SNAPSHOT_FILE, VOTE_FILE, log_end, log_id_text, log_key, peer_end, peer_key,
};
use crate::log_store::{Bounds, SCAN_LIMIT};
use crate::types::{Entry, LogId, NO_VOTE, Vote};

/// The content of a directory.
pub(crate) struct Opened {
    pub(crate) identity: Identity,
    pub(crate) bounds: Bounds,
    /// Incarnations of other nodes.
    pub(crate) peers: Vec<(u64, u64)>,
    /// The log entry of a membership that includes this node. If present, the node has joined, and may have been
    /// removed since.
    pub(crate) member_by: Option<LogId>,
    /// A node of the new cluster that has replaced this node's.
    pub(crate) replaced_by: Option<u64>,
    pub(crate) snapshot: Option<(format::Meta, Vec<u8>)>,
}

impl Opened {
    /// Whether the node was ever part of a cluster.
    pub(crate) fn has_history(&self) -> bool {
        self.bounds.last.is_some() || self.bounds.purged.is_some() || self.bounds.vote.is_some_and(|v| v != NO_VOTE)
    }
}

/// Reads and checks the whole directory. `create` draws the incarnation of a new directory. `None`: an empty directory
/// is an error.
pub(crate) fn open(
    engine: &Arc<dyn Engine>,
    dir: &Path,
    node_id: u64,
    create: Option<&dyn Fn() -> u64>,
) -> Result<Opened, StoreError> {
    let Some(opened) = read(engine, dir)? else {
        let draw = create.ok_or_else(|| StoreError::Empty { dir: dir.to_owned() })?;
        let identity = Identity { node_id, incarnation: draw() };
        initialize(engine, identity).map_err(|e| StoreError::of_engine(e, OpenStep::Write, dir))?;
        let bounds = Bounds { vote: Some(NO_VOTE), ..Bounds::default() };
        return Ok(Opened { identity, bounds, peers: Vec::new(), member_by: None, replaced_by: None, snapshot: None });
    };
    if opened.identity.node_id != node_id {
        return Err(StoreError::WrongNode { dir: dir.to_owned(), found: opened.identity.node_id, wanted: node_id });
    }
    Ok(opened)
}

/// Reads and checks the whole directory, and makes no change durable. `None`: it is empty.
pub(crate) fn read(engine: &Arc<dyn Engine>, dir: &Path) -> Result<Option<Opened>, StoreError> {
    let fail = |e: EngineError| StoreError::of_engine(e, OpenStep::Read, dir);
    let corrupt = |what: &str| StoreError::Corrupt { dir: dir.to_owned(), what: what.to_owned() };
    let Some(record) = engine.get(KEY_IDENTITY).map_err(fail)? else {
        return if is_blank(engine).map_err(fail)? {
            Ok(None)
        } else {
            Err(corrupt("it has data, but no identity record"))
        };
    };
    let format = format::decode_format(&record).map_err(fail)?;
    if format > FORMAT_WITH_JOURNAL {
        return Err(StoreError::Format { dir: dir.to_owned(), found: format, supported: FORMAT_WITH_JOURNAL });
    }
    if format == 0 {
        return Err(corrupt("its format is 0, which was never written"));
    }
    let identity = format::decode_identity(&record).map_err(fail)?;
    read_all(engine, identity).map(Some).map_err(fail)
}

/// Whether a directory is empty, or has only the remains of a crash in [`initialize`].
fn is_blank(engine: &Arc<dyn Engine>) -> Result<bool, EngineError> {
    let records = engine.scan(&[], &[u8::MAX], 1)?;
    let vote = engine.read_file(VOTE_FILE)?.map(|b| format::decode_vote_file(&b)).transpose()?;
    let snapshot = engine.read_file(SNAPSHOT_FILE)?;
    // A vote in the file and none in the map means that the map was lost.
    Ok(records.is_empty() && snapshot.is_none() && vote.is_none_or(|v| v == NO_VOTE))
}

/// Initializes a directory for this node. It writes the file first and the records in one batch, so that a crash at any
/// point leaves the directory either blank or complete.
fn initialize(engine: &Arc<dyn Engine>, identity: Identity) -> Result<(), EngineError> {
    let vote = NO_VOTE;
    engine.write_file(VOTE_FILE, &format::encode_vote_file(&vote)?)?;
    engine.write(vec![
        Op::Put(KEY_IDENTITY.to_vec(), format::encode_identity(identity, FORMAT_WITHOUT_JOURNAL)?),
        Op::Put(KEY_VOTE.to_vec(), format::encode(KEY_VOTE, &vote)?),
    ])?;
    engine.sync()
}

/// Initializes a directory as that of a member with a log that is purged up to `last`. Returns false if the directory
/// is not empty.
pub(crate) fn initialize_from_snapshot(
    engine: &Arc<dyn Engine>,
    identity: Identity,
    last: LogId,
    snapshot: &[u8],
) -> Result<bool, EngineError> {
    if !is_blank(engine)? {
        return Ok(false);
    }
    // The vote has the term of the last entry, so that the next leader's term is higher.
    let vote = Vote::new(last.leader_id.term, identity.node_id);
    engine.write_file(SNAPSHOT_FILE, snapshot)?;
    engine.write_file(VOTE_FILE, &format::encode_vote_file(&vote)?)?;
    engine.write(vec![
        Op::Put(KEY_IDENTITY.to_vec(), format::encode_identity(identity, FORMAT_WITHOUT_JOURNAL)?),
        Op::Put(KEY_VOTE.to_vec(), format::encode(KEY_VOTE, &vote)?),
        Op::Put(KEY_PURGED.to_vec(), format::encode(KEY_PURGED, &last)?),
    ])?;
    engine.sync()?;
    Ok(true)
}

/// Makes the first writes of a start: the second copy of the vote, and the engine's journal if it has one. The format
/// in the identity record changes before the journal, so that releases without support for journals refuse the
/// directory.
pub(crate) fn begin_writing(engine: &Arc<dyn Engine>, identity: Identity) -> Result<(), EngineError> {
    if engine.has_journal() {
        engine.write(vec![Op::Put(KEY_IDENTITY.to_vec(), format::encode_identity(identity, FORMAT_WITH_JOURNAL)?)])?;
    }
    engine.sync()?;
    // A crash may have happened between the writes of the record and of the file.
    let copy = format::encode_vote_file(&read_vote(engine)?)?;
    if engine.read_file(VOTE_FILE)?.as_ref() != Some(&copy) {
        engine.write_file(VOTE_FILE, &copy)?;
    }
    engine.begin_journal()
}

/// Releases the directory in a format that every release can read.
pub(crate) fn close(engine: &dyn Engine) {
    let settle = |identity| -> Result<(), EngineError> {
        let record = format::encode_identity(identity, FORMAT_WITHOUT_JOURNAL)?;
        engine.write(vec![Op::Put(KEY_IDENTITY.to_vec(), record)])?;
        engine.end_journal()
    };
    // A directory without a readable identity stays unchanged.
    if let Ok(Some(record)) = engine.get(KEY_IDENTITY)
        && format::decode_format(&record).is_ok_and(|format| format == FORMAT_WITH_JOURNAL)
        && let Err(error) = format::decode_identity(&record).and_then(settle)
    {
        tracing::warn!(%error, "the directory keeps its journal, so releases without support for journals refuse it");
    }
    engine.close();
}

fn read_all(engine: &Arc<dyn Engine>, identity: Identity) -> Result<Opened, EngineError> {
    let corrupt = |what: String| EngineError::Corrupt(what);
    let vote = read_vote(engine)?;
    let purged: Option<LogId> = engine.get(KEY_PURGED)?.map(|r| format::decode(KEY_PURGED, &r)).transpose()?;
    let snapshot = engine.read_file(SNAPSHOT_FILE)?.map(|b| format::decode_snapshot_file(&b)).transpose()?;
    let covered = snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
    if purged > covered {
        return Err(corrupt(format!(
            "the log was purged up to {} and the snapshot covers {}",
            log_id_text(purged.as_ref()),
            log_id_text(covered.as_ref())
        )));
    }
    let last = read_log(engine, purged)?;
    let mut peers = Vec::new();
    for (key, record) in engine.scan(&peer_key(0), &peer_end(), usize::MAX)? {
        peers.push((format::key_number(&key)?, format::decode(&key, &record)?));
    }
    let member_by = engine.get(KEY_MEMBER)?.map(|record| format::decode(KEY_MEMBER, &record)).transpose()?;
    let replaced_by =
        engine.get(format::KEY_REPLACED)?.map(|record| format::decode(format::KEY_REPLACED, &record)).transpose()?;
    Ok(Opened { identity, bounds: Bounds { purged, last, vote: Some(vote) }, peers, member_by, replaced_by, snapshot })
}

/// Reads the vote. Its second copy must not be newer than the record. A copy that is missing or damaged has lost nothing,
/// and [`begin_writing`] replaces it.
fn read_vote(engine: &Arc<dyn Engine>) -> Result<Vote, EngineError> {
    let record = engine.get(KEY_VOTE)?.ok_or_else(|| EngineError::Corrupt("the vote is missing".to_owned()))?;
    let vote: Vote = format::decode(KEY_VOTE, &record)?;

    let file = engine.read_file(VOTE_FILE)?.unwrap_or_default();
    if let Ok(copy) = format::decode_vote_file(&file)
        && copy > vote
    {
        return Err(EngineError::Corrupt(format!(
            "the vote went back from {copy} to {vote}, so later writes are lost"
        )));
    }
    Ok(vote)
}

/// Checks the whole log: valid records, no missing index, no decreasing term. Completes an interrupted purge.
fn read_log(engine: &Arc<dyn Engine>, purged: Option<LogId>) -> Result<Option<LogId>, EngineError> {
    let mut next = 0;
    let mut last: Option<LogId> = None;
    let expected = purged.map_or(0, |p| p.index + 1);
    loop {
        let pairs = engine.scan(&log_key(next), &log_end(), SCAN_LIMIT)?;
        if pairs.is_empty() {
            return Ok(last);
        }
        let mut leftovers = Vec::new();
        for (key, record) in pairs {
            let index = format::key_number(&key)?;
            next = index.saturating_add(1);
            if index < expected {
                leftovers.push(Op::Remove(key));
                continue;
            }
            let wanted = last.map_or(expected, |l| l.index + 1);
            if index != wanted {
                return Err(EngineError::Corrupt(format!("log entries {wanted} to {} are missing", index - 1)));
            }
            let entry: Entry = format::decode(&key, &record)?;
            if entry.log_id.index != index || last.or(purged).is_some_and(|l| l.leader_id > entry.log_id.leader_id) {
                return Err(EngineError::Corrupt(format!("log entry {index} has the wrong position or term")));
            }
            last = Some(entry.log_id);
        }
        if !leftovers.is_empty() {
            engine.write(leftovers)?;
        }
    }
}
