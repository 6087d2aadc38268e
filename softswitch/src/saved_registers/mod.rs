//! Registers that outlast the switch's process, and with them the flows of a program such as dmux's.
//!
//! ```text
//!   workers ──▶ registers ── saver thread: changed pages ──▶ DIRECTORY/registers ── next start ──▶ registers
//! ```
//!
//! The file is a copy, and not the registers' own memory, because the kernel path needs that memory in eBPF maps, which end
//! with the process. So packets pay nothing, and a crash loses the writes since the last pass of the saver.
//!
//! The switch's clock continues as well, because registers often hold timestamps.

mod file;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use self::file::{Origin, ReadError, SavedFile, Writer};
use crate::entities::config::ForwardingPipeline;

const FILE: &str = "registers";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Minimum pause between two passes of the saver.
const PAUSE: Duration = Duration::from_millis(200);
/// The pause is at least this many times as long as the last pass, so that large registers take 2 % of a core at most.
const PAUSE_FACTOR: u32 = 50;
/// Maximum pause, for a machine so busy that a pass has mostly waited.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The directory of one switch's saved registers.
#[derive(Debug)]
pub(crate) struct StateDirectory {
    file: PathBuf,
    origin: Origin,
    /// What the last process has left, if that can be used.
    saved: Option<SavedFile>,
    /// Keeps other switches out.
    _lock: File,
}

fn monotonic_clock() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

fn warn_of_loss(file: &Path, why: &ReadError) {
    tracing::warn!(file = %file.display(), "the saved registers are discarded, because {why}");
}

impl StateDirectory {
    pub fn open(directory: &Path, device_id: u64) -> io::Result<Self> {
        let explained = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", directory.display()));
        // Registers may show who has used a service.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(explained)?;
        let lock = File::open(directory).map_err(explained)?;
        if lock.try_lock().is_err() {
            return Err(explained(io::Error::other(
                "another switch keeps its state there; give each its own directory",
            )));
        }

        let file = directory.join(FILE);
        let boot_id = fs::read_to_string(BOOT_ID)?.trim().to_owned();
        let mut origin = Origin { boot_id, device_id, clock_start_ns: monotonic_clock().as_nanos() as u64 };
        let saved = SavedFile::open(&file, &origin).unwrap_or_else(|why| {
            warn_of_loss(&file, &why);
            None
        });
        if let Some(saved) = &saved {
            origin.clock_start_ns = saved.clock_start_ns();
        }
        Ok(Self { file, origin, saved, _lock: lock })
    }

    /// The time at which the switch's clock was zero.
    pub fn clock_start(&self) -> Instant {
        let age = monotonic_clock().saturating_sub(Duration::from_nanos(self.origin.clock_start_ns));
        let now = Instant::now();
        now.checked_sub(age).unwrap_or(now)
    }

    /// Gives a pipeline that no packet has passed the saved cells of each register with the same name, size and width.
    pub fn restore(&self, pipeline: &ForwardingPipeline) {
        let Some(saved) = &self.saved else { return };
        match saved.restore(&pipeline.dataplane) {
            Ok(registers) => tracing::info!(registers, "saved registers are restored"),
            Err(why) => warn_of_loss(&self.file, &why),
        }
    }
}

/// The thread that saves the registers of the live pipeline. Dropping it saves them a last time.
#[derive(Debug)]
pub(crate) struct Saver {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Saver {
    pub fn start(
        directory: Arc<StateDirectory>,
        live: impl Fn() -> Option<Arc<ForwardingPipeline>> + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let mut saving = Saving { directory, pipeline: Weak::new(), writer: None, has_failed: false };
        let thread = thread::Builder::new().name("dmux-saver".to_owned()).spawn(move || {
            let mut pause = PAUSE;
            loop {
                let is_last = stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
                let began = Instant::now();
                // Without a pipeline, the last process's file stays as it is.
                if let Some(pipeline) = live() {
                    saving.pass(&pipeline);
                }
                if is_last {
                    return;
                }
                pause = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE, MAX_PAUSE);
            }
        })?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        // Both fail only after a panic of the thread, which has been printed.
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The state of the saver between two passes.
struct Saving {
    directory: Arc<StateDirectory>,
    /// The pipeline whose registers the writer's file has.
    pipeline: Weak<ForwardingPipeline>,
    writer: Option<Writer>,
    has_failed: bool,
}

impl Saving {
    fn pass(&mut self, live: &Arc<ForwardingPipeline>) {
        let Err(error) = self.save(live) else {
            self.has_failed = false;
            return;
        };

        // Outdated flows would send packets to the wrong hosts, which is worse than none.
        self.writer = None;
        let _ = fs::remove_file(&self.directory.file);
        if !self.has_failed {
            let file = self.directory.file.display();
            tracing::warn!(%file, %error, "the registers cannot be saved, so a restart would lose them");
        }
        self.has_failed = true;
    }

    fn save(&mut self, live: &Arc<ForwardingPipeline>) -> io::Result<()> {
        let is_same_pipeline = self.pipeline.as_ptr() == Arc::as_ptr(live);
        if let Some(writer) = &mut self.writer
            && is_same_pipeline
        {
            return writer.write_changes(&live.dataplane);
        }
        self.writer = Some(Writer::create(&self.directory.file, &self.directory.origin, &live.dataplane)?);
        self.pipeline = Arc::downgrade(live);
        Ok(())
    }
}
