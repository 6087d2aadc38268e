//! Group commit: the thread that makes writes durable.
//!
//! Writers queue jobs. The thread takes all queued jobs, syncs once for all of them, and then completes each. During
//! the sync the next group gathers.
//!
//! With a simulated disk, a task replaces the thread, and the simulation sets the duration of a sync.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::engine::{Engine, EngineError};
use crate::format::VOTE_FILE;
use crate::slowness::Slowness;

/// Syncs that replace a file: that of its content and that of its directory.
const SYNCS_OF_A_FILE: u32 = 2;

/// Returns the duration of the next sync of a simulated disk.
pub type SyncTime = Arc<dyn Fn() -> Duration + Send + Sync>;

type Done = Box<dyn FnOnce(Result<(), EngineError>) + Send>;

struct Job {
    /// Second copy of the vote. Written after the sync, so that the file may be older than the record and is never
    /// newer.
    vote_file: Option<Vec<u8>>,
    done: Done,
}

/// A handle to the flusher thread. The thread ends when the last handle is dropped.
///
/// The queue is unbounded. It stays short, because the log store has one append in flight at a time, and the callers that
/// queue votes, truncations and peers' incarnations wait for them.
#[derive(Clone)]
pub(crate) struct Flusher {
    jobs: UnboundedSender<Job>,
    slowness: Arc<Mutex<Slowness>>,
}

impl Flusher {
    pub(crate) fn start(engine: Arc<dyn Engine>) -> std::io::Result<(Flusher, JoinHandle<()>)> {
        let (jobs, queue) = unbounded_channel();
        let flusher = Flusher { jobs, slowness: Arc::default() };
        let slowness = flusher.slowness.clone();
        let builder = std::thread::Builder::new().name("raft-flusher".to_owned());
        let thread = builder.spawn(move || run(&*engine, queue, &slowness))?;
        Ok((flusher, thread))
    }

    /// Starts a task that syncs a simulated disk.
    pub(crate) fn simulated(engine: Arc<dyn Engine>, time: SyncTime) -> Flusher {
        let (jobs, queue) = unbounded_channel();
        let flusher = Flusher { jobs, slowness: Arc::default() };
        tokio::spawn(run_simulated(engine, queue, flusher.slowness.clone(), time));
        flusher
    }

    /// This member's recent delays, to which the flusher adds its syncs.
    pub(crate) fn slowness(&self) -> MutexGuard<'_, Slowness> {
        self.slowness.lock()
    }

    /// Calls `done` when everything written before this call is durable, or with an error.
    pub(crate) fn then(&self, done: impl FnOnce(Result<(), EngineError>) + Send + 'static) {
        self.queue(Job { vote_file: None, done: Box::new(done) });
    }

    /// Waits until everything written before this call is durable.
    pub(crate) async fn durable(&self) -> Result<(), EngineError> {
        self.durable_with(None).await
    }

    /// Waits until everything written before this call is durable, and `vote_file` is written as the second copy of the
    /// vote.
    pub(crate) async fn durable_with(&self, vote_file: Option<Vec<u8>>) -> Result<(), EngineError> {
        let (tx, rx) = oneshot::channel();
        self.queue(Job {
            vote_file,
            done: Box::new(move |result| {
                // The receiver may have been dropped. The bytes are durable all the same.
                let _ = tx.send(result);
            }),
        });
        rx.await.unwrap_or(Err(EngineError::Closed))
    }

    fn queue(&self, job: Job) {
        if let Err(lost) = self.jobs.send(job) {
            (lost.0.done)(Err(EngineError::Closed));
        }
    }
}

fn run(engine: &dyn Engine, mut queue: UnboundedReceiver<Job>, slowness: &Mutex<Slowness>) {
    while let Some(group) = gather(queue.blocking_recv(), &mut queue) {
        slowness.lock().sync_began(Instant::now());
        let synced = engine.sync();
        slowness.lock().sync_ended(Instant::now());
        complete(engine, group, &synced);
    }
}

async fn run_simulated(
    engine: Arc<dyn Engine>,
    mut queue: UnboundedReceiver<Job>,
    slowness: Arc<Mutex<Slowness>>,
    time: SyncTime,
) {
    while let Some(group) = gather(queue.recv().await, &mut queue) {
        slowness.lock().sync_began(Instant::now());
        sleep(time()).await;
        let synced = engine.sync();
        slowness.lock().sync_ended(Instant::now());

        if group.iter().any(|job| job.vote_file.is_some()) {
            sleep(time() * SYNCS_OF_A_FILE).await;
        }
        complete(&*engine, group, &synced);
    }
}

/// Collects a group: the first job and all queued jobs. `None`: the queue is closed.
fn gather(first: Option<Job>, queue: &mut UnboundedReceiver<Job>) -> Option<Vec<Job>> {
    let first = first?;
    Some(std::iter::once(first).chain(std::iter::from_fn(|| queue.try_recv().ok())).collect())
}

/// Completes the jobs of a group after their sync.
fn complete(engine: &dyn Engine, group: Vec<Job>, synced: &Result<(), EngineError>) {
    for job in group {
        let result = match (synced, job.vote_file) {
            (Ok(()), Some(bytes)) => engine.write_file(VOTE_FILE, &bytes),
            (result, _) => result.clone(),
        };
        if let Err(error) = &result {
            tracing::error!(%error, "a write could not be made durable");
        }
        (job.done)(result);
    }
}
