//! The files that an IPv6 router has in the directory of a joined machine. A thread of their own reads and writes them, so
//! that a slow disk delays no packet.
//!
//! A *joined machine* is a member of the network that runs `dmux agent`, the *agent*.
//!
//! | file | written by | content |
//! | --- | --- | --- |
//! | ipv6-router.json | the agent | the *notice*: the gateways' addresses, and the removed machines |
//! | ipv6-prefixes.json | this router | the *reservations*: the subnets that belong to machines |
//!
//! `tun.rs` polls for a changed notice, and hands over the reservations after each change.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fs, io, thread};

use dmux_wire::internal::RouterNotice;
use serde::de::DeserializeOwned;

use super::reservations::Reservation;

const RESERVATIONS: &str = "ipv6-prefixes.json";
const READ_EVERY: Duration = Duration::from_millis(500);

/// The router's end of the thread, which exits when this is dropped.
#[derive(Debug)]
pub(super) struct MachineFiles {
    /// The lock is never taken. It only makes the receiver `Sync`.
    notices: parking_lot::Mutex<mpsc::Receiver<Notice>>,
    reservations: mpsc::Sender<Vec<Reservation>>,
}

impl MachineFiles {
    /// Starts the thread. Also returns the stored reservations. The first notice is ready at once.
    pub fn open(directory: &Path) -> io::Result<(Self, Vec<Reservation>)> {
        let (notices, notice_receiver) = mpsc::channel();
        let (reservation_sender, reservations) = mpsc::channel();
        let mut worker =
            Worker { directory: directory.to_owned(), notice: None, notices, unsaved: None, has_warned: false };

        worker.read_notice();
        thread::Builder::new().name("machine-files".to_owned()).spawn(move || worker.run(&reservations))?;

        let files = Self { notices: notice_receiver.into(), reservations: reservation_sender };
        Ok((files, read(&directory.join(RESERVATIONS)).unwrap_or_default()))
    }

    /// The notice, if it has changed since the last call.
    pub fn changed_notice(&mut self) -> Option<Notice> {
        self.notices.get_mut().try_iter().last()
    }

    /// Has the thread replace the stored reservations by these.
    pub fn save(&self, all: Vec<Reservation>) {
        // The thread outlives this sender.
        let _ = self.reservations.send(all);
    }
}

/// The content of the agent's file, and what the router has found out by itself.
#[derive(Debug)]
pub(super) struct Notice {
    pub of_gateways: RouterNotice,
    /// Whether this machine is a gateway. It is read from the local disk, because a compromised gateway could lie about
    /// it. The filter of clients' packets then lets them reach anycast groups on this machine and its networks.
    pub is_on_gateway: bool,
}

/// The thread's state.
struct Worker {
    directory: PathBuf,
    /// The last notice that was passed to the router.
    notice: Option<RouterNotice>,
    notices: mpsc::Sender<Notice>,
    /// Reservations that still have to be written. A failed write is repeated.
    unsaved: Option<Vec<Reservation>>,
    has_warned: bool,
}

impl Worker {
    fn run(mut self, reservations: &mpsc::Receiver<Vec<Reservation>>) {
        loop {
            match reservations.recv_timeout(READ_EVERY) {
                // Only the latest of several queued versions is written.
                Ok(all) => self.unsaved = Some(reservations.try_iter().last().unwrap_or(all)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.save();
            self.read_notice();
        }
    }

    /// A file that cannot be read leaves the last notice in force.
    fn read_notice(&mut self) {
        let Some(notice) = read::<RouterNotice>(&self.directory.join(RouterNotice::FILE)) else { return };
        if self.notice.as_ref() != Some(&notice) {
            self.notice = Some(notice.clone());
            // Only a gateway has the configuration of a controller.
            let is_on_gateway = self.directory.with_file_name("controller.toml").exists();
            // The router may be stopping.
            let _ = self.notices.send(Notice { of_gateways: notice, is_on_gateway });
        }
    }

    fn save(&mut self) {
        let Some(all) = &self.unsaved else { return };
        match write(&self.directory.join(RESERVATIONS), all) {
            Ok(()) => {
                self.unsaved = None;
                self.has_warned = false;
            }
            Err(_) if self.has_warned => {}
            Err(error) => {
                tracing::warn!(%error, "new clients may lose their addresses when this router restarts");
                self.has_warned = true;
            }
        }
    }
}

fn read<T: DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// Only the owner may read the file, because a client's identifier authenticates it on a metalink.
fn write(file: &Path, all: &[Reservation]) -> io::Result<()> {
    dmux_kernel::file::replace(file, &serde_json::to_vec(all)?, 0o600)
}
