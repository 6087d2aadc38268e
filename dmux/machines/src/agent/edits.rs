//! Notices what people do to the machine's directory without a command: edit options.toml, or delete everything.

use std::future::pending;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::control::LOCK;
use crate::files::SETTINGS;

/// Room for several events with names of any length.
const BUFFER: usize = 4096;

pub(super) struct Edits(Option<AsyncFd<OwnedFd>>);

impl Edits {
    /// The agent also runs without a watch, of which each user has a limited number.
    pub fn watch(directory: &Path) -> Self {
        let watch = open(directory);
        if let Err(error) = &watch {
            tracing::warn!("edits of {SETTINGS} take effect only by `dmux up`: inotify: {error}");
        }
        Self(watch.ok())
    }

    /// Waits for the next edit. Cancel safe.
    pub async fn next(&self) {
        let Some(watch) = &self.0 else { return pending().await };
        loop {
            match watch.async_io(Interest::READABLE, has_edit).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(_) => pending().await,
            }
        }
    }
}

fn open(directory: &Path) -> io::Result<AsyncFd<OwnedFd>> {
    let watch = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    inotify::add_watch(&watch, directory, WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO | WatchFlags::DELETE)?;
    // SAFETY: `OwnedFd` keeps the descriptor open for its lifetime.
    unsafe { AsyncFd::register(watch) }.map_err(|error| io::Error::other(error.to_string()))
}

/// Reads one buffer of events.
fn has_edit(watch: &OwnedFd) -> io::Result<bool> {
    let mut buffer = [MaybeUninit::uninit(); BUFFER];
    let mut events = inotify::Reader::new(watch, &mut buffer);
    loop {
        let event = events.next()?;
        // Some editors delete a file before they write it, which must not stop the daemons in between.
        let watched = if event.events().contains(ReadFlags::DELETE) { LOCK } else { SETTINGS };
        if event.file_name().is_some_and(|name| name.to_bytes() == watched.as_bytes()) {
            return Ok(true);
        }
        if events.is_buffer_empty() {
            return Ok(false);
        }
    }
}
