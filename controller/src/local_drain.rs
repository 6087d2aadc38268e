//! A drain or undrain of this gateway that an operator has requested here without a quorum. A *drain* steers clients
//! away from the gateway, as for maintenance. The request takes effect at once, and a file keeps it until the cluster
//! has recorded it.
//!
//! A request is an `Option<bool>`: `Some(true)` drains, `Some(false)` undrains, and with `None` the replicated state
//! decides.
//!
//! ```text
//!   API ─▶ request ─▶ requested ─┬─▶ actor
//!                         ▲      ├─▶ keep_file: the file, which may lag for as long as the disk hangs
//!                         │      └─▶ record ─▶ the cluster
//!                         └────────────┘ when the replica has it
//! ```

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::actor::clock::WallClock;
use crate::disk;
use crate::internal::model::{Command, Reply};
use crate::replicated::Replicated;

/// The file in the data directory, and its two contents. They differ in every position, so that a damaged file still
/// resembles one of them.
const FILE: &str = "drain";
const DRAINED: &[u8] = b"drained\n";
const UNDRAINED: &[u8] = b"undrained\n";
/// Pause between attempts to have the cluster record the request, and to write the file.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The last attempt to make the file agree with the request.
#[derive(Debug, Clone, Copy)]
enum FileUpdate {
    Running,
    /// The file has this request; `None` means that there is no file.
    Done(Option<bool>),
    /// This request could not be written.
    Failed(Option<bool>),
}

/// A handle that is cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct LocalDrain {
    file: PathBuf,
    /// Whether the gateway is drained, if that overrides the replicated state.
    requested: watch::Sender<Option<bool>>,
    write: watch::Sender<FileUpdate>,
}

impl LocalDrain {
    /// Reads the request that an earlier process has left.
    pub fn open(data: &Path) -> Self {
        let file = data.join(FILE);
        let requested = match std::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            read => Some(is_drained(&file, &read.unwrap_or_default())),
        };
        Self { file, requested: watch::Sender::new(requested), write: watch::Sender::new(FileUpdate::Running) }
    }

    /// Receiver of [`Self::requested`].
    pub fn subscribe(&self) -> watch::Receiver<Option<bool>> {
        self.requested.subscribe()
    }

    /// Whether the gateway is drained; `None` if the replicated state decides.
    pub fn requested(&self) -> Option<bool> {
        *self.requested.borrow()
    }

    /// Drains or undrains the gateway. Returns whether the request outlasts the process by the deadline.
    pub async fn request(&self, draining: bool, deadline: Instant) -> bool {
        let mut writes = self.write.subscribe();
        self.requested.send_replace(Some(draining));

        while let Ok(Ok(())) = timeout_at(deadline, writes.changed()).await {
            let write = *writes.borrow_and_update();
            match write {
                // The cluster may have recorded it before the file was written.
                FileUpdate::Done(stored) if stored == Some(draining) || stored == self.requested() => return true,
                FileUpdate::Failed(wanted) if wanted == Some(draining) => return false,
                FileUpdate::Running | FileUpdate::Done(_) | FileUpdate::Failed(_) => {}
            }
        }
        false
    }

    /// Stores and proposes each request. Never ends.
    pub async fn run(self, store: Store<Replicated>, gateway: GatewayId, wall: WallClock, within: Duration) {
        tokio::join!(self.keep_file(), self.record(store, gateway, wall, within));
    }

    /// Makes the file agree with the latest request. That also repairs a damaged one.
    async fn keep_file(&self) {
        let mut requests = self.subscribe();
        let mut has_failed = false;
        loop {
            let wanted = *requests.borrow_and_update();
            let file = self.file.clone();
            self.write.send_replace(FileUpdate::Running);
            let result = disk::on_own_thread(move || write_file(&file, wanted)).await;

            if !has_failed && let Err(error) = &result {
                tracing::warn!(%error, "the file of this gateway's drain is not up to date; that is tried again");
            }
            has_failed = result.is_err();
            // `changed` never fails, because `self` has the sender.
            if has_failed {
                self.write.send_replace(FileUpdate::Failed(wanted));
                let _ = timeout(RETRY_PAUSE, requests.changed()).await;
            } else {
                self.write.send_replace(FileUpdate::Done(wanted));
                let _ = requests.changed().await;
            }
        }
    }

    /// Proposes each request until the replica has it.
    async fn record(&self, store: Store<Replicated>, gateway: GatewayId, wall: WallClock, within: Duration) {
        let mut requests = self.subscribe();
        while let Ok(Some(draining)) = requests.wait_for(Option::is_some).await.map(|requested| *requested) {
            let command = Command::DrainGateway { at: wall.unix_ms(), gateway, draining };
            let Ok((index, _)) = store.propose_as::<Reply>(command, within).await else {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            };
            // Fails only when the controller stops.
            let _ = store.changed().wait_for(|applied| *applied >= index).await;

            // The request is dropped, unless an operator has made the opposite one meanwhile.
            let is_dropped = self.requested.send_if_modified(|requested| {
                let is_recorded = *requested == Some(draining);
                if is_recorded {
                    *requested = None;
                }
                is_recorded
            });
            if is_dropped {
                tracing::info!(draining, "the cluster has recorded the request to drain or undrain this gateway");
            }
        }
    }
}

/// The request in the file. Damaged bytes mean the content that they resemble more, and otherwise a drain, because an
/// operator may be at work on this gateway.
fn is_drained(file: &Path, bytes: &[u8]) -> bool {
    let likeness = |content: &[u8]| content.iter().zip(bytes).filter(|(a, b)| a == b).count();
    let is_drained = likeness(DRAINED) >= likeness(UNDRAINED);
    if bytes != DRAINED && bytes != UNDRAINED {
        let (state, remedy) = if is_drained { ("drained", "undrain") } else { ("not drained", "drain") };
        tracing::warn!(
            "{} is damaged, so this gateway counts as {state}; if that is wrong, run `dmux gateway {remedy}`",
            file.display()
        );
    }
    is_drained
}

fn write_file(file: &Path, requested: Option<bool>) -> io::Result<()> {
    if let Some(draining) = requested {
        return dmux_kernel::file::replace(file, if draining { DRAINED } else { UNDRAINED }, 0o644);
    }
    // On a read-only file system, removing fails also without a file.
    if !file.try_exists()? {
        return Ok(());
    }
    std::fs::remove_file(file)?;
    // A file that returned after a power cut would be proposed again, and undo later commands.
    dmux_kernel::file::sync_name(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    fn after_start(dir: &Path, bytes: &[u8]) -> Option<bool> {
        std::fs::write(dir.join(FILE), bytes).unwrap();
        LocalDrain::open(dir).requested()
    }

    /// Makes a request while the file is kept. Returns whether it is stored.
    async fn request(drain: &LocalDrain, draining: bool) -> bool {
        tokio::select! {
            () = drain.keep_file() => unreachable!(),
            is_stored = drain.request(draining, Instant::now() + PATIENCE) => is_stored,
        }
    }

    #[test]
    fn a_damaged_file_keeps_its_meaning_while_a_byte_is_left() {
        let dir = tempfile::tempdir().unwrap();
        for (content, draining) in [(DRAINED, true), (UNDRAINED, false)] {
            let mut variants = Vec::new();
            for at in 1..content.len() {
                variants.push(content[..at].to_vec());
                variants.push([&content[..at], &vec![0; content.len() - at]].concat());
                variants.push([&vec![0; at], &content[at..]].concat());
            }
            for bit in 0..content.len() * 8 {
                let mut flipped = content.to_vec();
                flipped[bit / 8] ^= 1 << (bit % 8);
                variants.push(flipped);
            }
            for bytes in variants {
                assert_eq!(after_start(dir.path(), &bytes), Some(draining), "{bytes:?}");
            }
        }
    }

    #[test]
    fn a_file_of_which_nothing_is_left_means_a_drain() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(LocalDrain::open(dir.path()).requested(), None);
        assert_eq!(after_start(dir.path(), b""), Some(true));
        assert_eq!(after_start(dir.path(), &[0; DRAINED.len()]), Some(true));
    }

    #[tokio::test]
    async fn a_stored_request_outlasts_the_process() {
        let dir = tempfile::tempdir().unwrap();
        for draining in [true, true, false] {
            assert!(request(&LocalDrain::open(dir.path()), draining).await);
            assert_eq!(LocalDrain::open(dir.path()).requested(), Some(draining));
        }
    }

    #[tokio::test]
    async fn a_request_that_cannot_be_stored_is_in_effect_and_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let drain = LocalDrain::open(&dir.path().join("missing"));
        assert!(!request(&drain, true).await);
        assert_eq!(drain.requested(), Some(true));
    }
}
