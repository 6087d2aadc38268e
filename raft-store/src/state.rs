//! openraft's state machine around an [`Application`]: the state in memory, snapshots in a file.
//!
//! Between snapshots the state is not on disk. At start it is rebuilt from the snapshot and the committed log, so there
//! is a single source of truth on disk, and applying a command needs no IO.
//!
//! openraft is fully generic and would be compiled again in each crate that has an application. So it gets a type
//! without the application's parameter, which uses a trait object.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;

use crate::app::{Application, RestoreError};
use crate::engine::{Engine, EngineError};
use crate::error::StoreError;
use crate::flusher::SyncTime;
use crate::format::{self, Meta, SNAPSHOT_FILE};
use crate::levels::{self, Levels};
use crate::member_runtime::run_blocking;
use crate::snapshot_watermark::SnapshotWatermark;
use crate::types::{Blob, Entry, LogId, Replies, Snapshot, SnapshotBytes, StoredMembership, TypeConfig};
use crate::unsynced_appends::UnsyncedAppends;

/// Length of the application's version before its snapshot.
const VERSION_BYTES: usize = 2;
/// Maximum number of entries that are applied under one lock of the state.
const MAX_APPLIED_TOGETHER: usize = 4096;

/// The handle of openraft, whose type names its state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The state, shared with readers.
pub(crate) struct Shared<A> {
    inner: RwLock<Inner<A>>,
    applied: watch::Sender<u64>,
    levels: Arc<Levels>,
}

struct Inner<A> {
    app: A,
    last_applied: Option<LogId>,
    membership: StoredMembership,
}

impl<A: Application> Shared<A> {
    pub(crate) fn read<T>(&self, f: impl FnOnce(&A) -> T) -> T {
        f(&self.inner.read().app)
    }

    pub(crate) fn changed(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }
}

/// The operations on the state. None of them is asynchronous.
trait ErasedState: Send + Sync {
    fn applied(&self) -> (Option<LogId>, StoredMembership);
    fn apply(&self, entries: &mut dyn Iterator<Item = Entry>) -> io::Result<Vec<Replies>>;
    /// Returns the state's last entry, its membership, and the application's versioned bytes.
    fn snapshot(&self) -> (Option<LogId>, StoredMembership, Vec<u8>);
    /// Decodes a leader's snapshot. The returned function replaces the state by it.
    fn restore(self: Arc<Self>, snapshot: &[u8]) -> Result<Install, RestoreError>;
}

type Install = Box<dyn FnOnce(&Meta) + Send>;

/// The state machine that openraft uses.
pub(crate) struct StateMachine {
    machine: Arc<dyn ErasedState>,
    snapshots: Arc<SnapshotFile>,
    ahead: Arc<UnsyncedAppends>,
}

/// The snapshot on disk. There is one at a time.
struct SnapshotFile {
    engine: Arc<dyn Engine>,
    /// Duration of a write or read of a simulated disk.
    pace: Option<SyncTime>,
    covered: Arc<SnapshotWatermark>,
    /// Metadata of the snapshot on disk.
    current: Mutex<Option<Meta>>,
    /// Locked during a replacement, so that an older snapshot never overwrites a newer one.
    replacing: Mutex<()>,
}

impl StateMachine {
    /// Creates a state machine from `snapshot`, or from `initial` if there is none. Returns the shared state too.
    /// `pace` is set for a simulated disk.
    pub(crate) fn new<A: Application>(
        engine: Arc<dyn Engine>,
        pace: Option<SyncTime>,
        initial: A,
        snapshot: Option<(Meta, Vec<u8>)>,
        levels: Arc<Levels>,
    ) -> Result<(StateMachine, Arc<Shared<A>>), RestoreError> {
        let (inner, current) = match snapshot {
            Some((meta, data)) => {
                let app = decode_app(&data, &levels)?;
                (Inner { app, last_applied: meta.last_log_id, membership: meta.last_membership.clone() }, Some(meta))
            }
            None => (Inner { app: initial, last_applied: None, membership: StoredMembership::default() }, None),
        };
        let (applied, _) = watch::channel(inner.last_applied.map_or(0, |id| id.index));
        levels.activate(inner.app.level());
        let covered = Arc::new(SnapshotWatermark::new(inner.last_applied));
        let (current, replacing) = (Mutex::new(current), Mutex::default());
        let snapshots = Arc::new(SnapshotFile { engine, pace, covered, current, replacing });
        let shared = Arc::new(Shared { inner: RwLock::new(inner), applied, levels });
        Ok((StateMachine { machine: shared.clone(), snapshots, ahead: Arc::default() }, shared))
    }

    /// The entries that are ahead of the disk. They are not applied until they are durable.
    pub(crate) fn ahead(&self) -> Arc<UnsyncedAppends> {
        self.ahead.clone()
    }

    /// The last entry that the snapshot on disk covers.
    pub(crate) fn covered(&self) -> Arc<SnapshotWatermark> {
        self.snapshots.covered.clone()
    }

    /// Stores a leader's snapshot on disk. The returned function replaces the state by it.
    async fn receive(&self, meta: &Meta, snapshot: Vec<u8>) -> io::Result<Install> {
        let install = run_blocking(|| self.machine.clone().restore(&snapshot)).map_err(io::Error::other)?;
        let (snapshots, meta) = (self.snapshots.clone(), meta.clone());
        self.snapshots.blocking(move || snapshots.store_snapshot(&meta, &snapshot)).await?;
        Ok(install)
    }
}

/// The state in the format of the `snapshot` file.
pub(crate) fn backup_of<A: Application>(shared: &Shared<A>) -> Result<Vec<u8>, EngineError> {
    let (last_log_id, last_membership, data) = ErasedState::snapshot(shared);
    format::encode_snapshot_file(&Meta { last_log_id, last_membership }, &data)
}

/// Applies log entries without openraft.
pub(crate) fn apply_to<A: Application>(shared: &Shared<A>, entries: Vec<Entry>) -> io::Result<()> {
    ErasedState::apply(shared, &mut entries.into_iter()).map(drop)
}

/// The first snapshot of a new cluster, from that of a backup.
pub(crate) fn restored<A: Application>(data: &[u8]) -> Result<Vec<u8>, RestoreError> {
    let mut app = decode_app::<A>(data, &Levels::of::<A>(None))?;
    app.on_backup_restored(rand::random());
    Ok(encode_app(&app))
}

/// Encodes the application's version, little-endian, and its bytes.
fn encode_app<A: Application>(app: &A) -> Vec<u8> {
    let bytes = app.snapshot();
    let mut out = Vec::with_capacity(VERSION_BYTES + bytes.len());
    out.extend_from_slice(&A::SNAPSHOT_VERSION.to_le_bytes());
    out.extend_from_slice(&bytes);
    out
}

fn decode_app<A: Application>(data: &[u8], levels: &Levels) -> Result<A, RestoreError> {
    let Some((version, bytes)) = data.split_first_chunk::<VERSION_BYTES>() else {
        return Err(RestoreError("it is empty".to_owned()));
    };
    let version = u16::from_le_bytes(*version);
    if version > A::SNAPSHOT_VERSION {
        return Err(RestoreError(format!(
            "it has version {version}, and this release reads up to {}: use the newer release",
            A::SNAPSHOT_VERSION
        )));
    }
    let app = A::restore(version, bytes)?;
    let (level, newest) = (app.level(), levels.newest());
    if level > newest {
        return Err(RestoreError(format!(
            "its format has level {level}, and this release supports up to {newest}: start the release that the other \
             members run"
        )));
    }
    Ok(app)
}

impl SnapshotFile {
    /// Stores a snapshot on disk, unless a newer one is there.
    fn store_snapshot(&self, meta: &Meta, data: &[u8]) -> Result<(), EngineError> {
        let file = format::encode_snapshot_file(meta, data)?;
        let _replacing = self.replacing.lock();
        if self.current().as_ref().is_some_and(|c| c.last_log_id > meta.last_log_id) {
            return Ok(());
        }
        self.engine.write_file(SNAPSHOT_FILE, &file)?;
        *self.current() = Some(meta.clone());
        self.covered.advance(meta.last_log_id);
        Ok(())
    }

    fn current(&self) -> MutexGuard<'_, Option<Meta>> {
        self.current.lock()
    }

    /// Reads the snapshot with this metadata. `None`: another one has replaced it.
    async fn read(&self, meta: Meta) -> io::Result<Option<Vec<u8>>> {
        let engine = self.engine.clone();
        let read =
            move || engine.read_file(SNAPSHOT_FILE)?.map(|bytes| format::decode_snapshot_file(&bytes)).transpose();
        Ok(self.blocking(read).await?.filter(|(found, _)| *found == meta).map(|(_, data)| data))
    }

    /// Runs file IO on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        f: impl FnOnce() -> Result<T, EngineError> + Send + 'static,
    ) -> io::Result<T> {
        if let Some(pace) = &self.pace {
            tokio::time::sleep(pace()).await;
        }
        if self.engine.is_in_memory() {
            return f().map_err(io::Error::other);
        }
        tokio::task::spawn_blocking(f).await?.map_err(io::Error::other)
    }
}

impl<A: Application> Inner<A> {
    fn apply(&mut self, entry: Entry, newest: u8) -> Result<Replies, String> {
        let id = entry.log_id;
        let replies = match entry.payload {
            EntryPayload::Blank => Replies::default(),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(id), membership);
                Replies::default()
            }
            EntryPayload::Normal(proposal) => {
                let mut replies = Vec::with_capacity(proposal.commands.len());
                for command in &proposal.commands {
                    // The leader has decoded the command before it entered the log, so this node runs an older program.
                    // Skipping the command would make this copy diverge for ever, so the node stops.
                    let command = levels::decode::<A, _>(&command.0, newest).map_err(|e| {
                        format!(
                            "a command does not decode ({e}): this node's release is older than the leader's, so \
                             start the release that the other members run"
                        )
                    })?;
                    let reply = self.app.apply_and_reply(id.index, command);
                    let reply = levels::encode::<A, _>(&reply, self.app.level());
                    replies.push(Blob(reply.map_err(|e| format!("a reply does not encode: {e}"))?));
                }
                Replies(replies)
            }
        };
        self.last_applied = Some(id);
        Ok(replies)
    }
}

impl<A: Application> ErasedState for Shared<A> {
    fn applied(&self) -> (Option<LogId>, StoredMembership) {
        let inner = self.inner.read();
        (inner.last_applied, inner.membership.clone())
    }

    fn apply(&self, entries: &mut dyn Iterator<Item = Entry>) -> io::Result<Vec<Replies>> {
        let mut replies = Vec::new();
        let mut last = None;
        {
            // Wait on a blocking thread, because a reader may hold the lock for long, and the heartbeats of a leader
            // are sent from this thread.
            let inner = self.inner.try_write();
            let mut inner = inner.unwrap_or_else(|| run_blocking(|| self.inner.write()));
            for entry in entries {
                let id = entry.log_id;
                last = Some(id.index);
                let applied = inner.apply(entry, self.levels.newest());
                replies.push(applied.map_err(|what| io::Error::other(format!("entry {}: {what}", id.index)))?);
            }
            self.levels.activate(inner.app.level());
        }
        if let Some(index) = last {
            self.applied.send_replace(index);
        }
        Ok(replies)
    }

    fn snapshot(&self) -> (Option<LogId>, StoredMembership, Vec<u8>) {
        let inner = self.inner.read();
        (inner.last_applied, inner.membership.clone(), encode_app(&inner.app))
    }

    fn restore(self: Arc<Self>, snapshot: &[u8]) -> Result<Install, RestoreError> {
        let app: A = decode_app(snapshot, &self.levels)?;
        Ok(Box::new(move |meta| {
            self.levels.activate(app.level());
            {
                let mut inner = self.inner.write();
                *inner = Inner { app, last_applied: meta.last_log_id, membership: meta.last_membership.clone() };
            }
            self.applied.send_replace(meta.last_log_id.map_or(0, |id| id.index));
        }))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotBytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self.machine.applied())
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.chunks(MAX_APPLIED_TOGETHER);
        while let Some(batch) = batches.next().await {
            let (entries, responders): (Vec<Entry>, Vec<_>) = batch.into_iter().collect::<io::Result<_>>()?;
            self.ahead.wait_durable(entries.last().map(|entry| entry.log_id)).await.map_err(io::Error::other)?;
            let replies = self.machine.apply(&mut entries.into_iter())?;

            // Only now, so that a proposer's next read sees its command.
            for (responder, reply) in responders.into_iter().zip(replies) {
                if let Some(responder) = responder {
                    responder.send(reply);
                }
            }
        }
        Ok(())
    }

    /// Serializes the state at once, between two applies, so that the builder needs no lock later.
    async fn get_snapshot_builder(&mut self) -> Builder {
        let (last_log_id, last_membership, data) = run_blocking(|| self.machine.snapshot());
        let meta = Meta { last_log_id, last_membership };
        Builder { snapshots: self.snapshots.clone(), meta, data }
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: SnapshotBytes) -> io::Result<()> {
        // Purging the log waits for this snapshot, so it must get the error.
        let failed = |e: &io::Error| self.snapshots.covered.fail(EngineError::Io(e.to_string()));
        let snapshot = snapshot.bytes().await?.unwrap_or_default();
        let install = self.receive(meta, snapshot).await.inspect_err(failed)?;
        install(meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(meta) = self.snapshots.current().clone() else { return Ok(None) };
        let (snapshots, wanted) = (self.snapshots.clone(), meta.clone());
        let read = tokio::spawn(async move { snapshots.read(wanted).await });
        Ok(Some(Snapshot { meta, snapshot: SnapshotBytes::Read(read) }))
    }
}

/// Writes a snapshot to disk.
pub(crate) struct Builder {
    snapshots: Arc<SnapshotFile>,
    meta: Meta,
    data: Vec<u8>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotBytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (snapshots, meta, data) = (self.snapshots.clone(), self.meta.clone(), std::mem::take(&mut self.data));
        let data = self.snapshots.blocking(move || snapshots.store_snapshot(&meta, &data).map(|()| data)).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotBytes::Here(data) })
    }
}

/// A snapshot that does not decode is corrupt, or comes from a newer program.
pub(crate) fn restore_failed(dir: &std::path::Path, e: &RestoreError) -> StoreError {
    StoreError::Corrupt { dir: dir.to_owned(), what: e.to_string() }
}
