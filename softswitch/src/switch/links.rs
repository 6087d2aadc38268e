//! Threads that poll the interfaces of ports: link state, addresses, and whether an interface has been replaced.
//!
//! ```text
//!   open ── the interface is deleted ──▶ closed, down ── an interface of that name is back ──▶ open
//!   open ── the port has stalled ──────▶ closed ───────────────────────────────────────────────▶ open
//! ```
//!
//! Each interface has its own thread, which inherits the network namespace that the port was opened in. Opening a port
//! can take a second, and so does not delay the link states of other ports.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

use crate::ports::carrier::{Carrier, LINK_POLL, can_reopen};
use crate::ports::files::Replay;
use crate::ports::packet::ReceivePath;
use crate::ports::tx::progress;
use crate::ports::watchdog::SilenceWatch;
use crate::ports::{self, Device};
use crate::shared::Shared;
use crate::workers::AttachedPort;

/// Link polls for each poll of the interface's addresses and of its count of frames.
const POLLS_PER_ADDRESS_POLL: u32 = 20;
/// Interval of the attempts to open an interface that is back but cannot be opened.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);
/// Time within which a second stall makes a port give up its ring, because the packets that stop it keep coming.
const REPEATED_STALL: Duration = Duration::from_secs(600);

/// The reason why polling ends.
enum PollEnd {
    Stopping,
    InterfaceGone,
    Stalled,
}

/// The polling threads of a switch. Dropping this waits for their end, so `stopping` must be set.
#[derive(Default)]
pub(super) struct LinkPollers(Mutex<Vec<JoinHandle<()>>>);

impl LinkPollers {
    /// Sets a port's link state, and starts its thread. The caller must be in the port's network namespace.
    pub(super) fn add(
        &self,
        shared: &Arc<Shared>,
        port: AttachedPort,
        device: &Device,
        carrier: Option<Carrier>,
    ) -> io::Result<()> {
        shared.port_states.set(port.number, carrier.as_ref().is_some_and(Carrier::is_up));
        let name = format!("dmux-link-{}", port.number);
        let poller = LinkPoller { shared: Arc::clone(shared), port, device: device.clone() };
        let thread = std::thread::Builder::new().name(name).spawn(move || poller.run(carrier))?;
        self.0.lock().push(thread);
        Ok(())
    }
}

impl Drop for LinkPollers {
    fn drop(&mut self) {
        for thread in self.0.get_mut().drain(..) {
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("a link polling thread has panicked");
            }
        }
    }
}

struct LinkPoller {
    shared: Arc<Shared>,
    port: AttachedPort,
    device: Device,
}

impl LinkPoller {
    fn run(self, opened: Option<Carrier>) {
        let port = self.port.number;
        let interface = self.device.interface();
        let mut path = ReceivePath::Ring;
        let Some(mut carrier) = opened.or_else(|| self.reopen(path)) else { return };
        loop {
            match self.poll(carrier) {
                PollEnd::Stopping => return,
                PollEnd::InterfaceGone => {
                    tracing::warn!(port, interface, "the interface is gone: the port is down until it is back");
                }
                PollEnd::Stalled => {
                    let previous = self.port.counters.first().and_then(|counters| counters.stalled());
                    if previous.is_some_and(|at| at.elapsed() < REPEATED_STALL) {
                        path = ReceivePath::Queue;
                    }
                    tracing::warn!(
                        port,
                        interface,
                        ?path,
                        "the port receives nothing although frames arrive: reopening it"
                    );
                }
            }

            self.port.close();
            let Some(reopened) = self.reopen(path) else { return };
            tracing::info!(port, interface, "the port is open again");
            carrier = reopened;
        }
    }

    fn is_stopping(&self) -> bool {
        self.shared.stopping.load(Ordering::Acquire)
    }

    /// Updates the port's state as long as the port works. An interface that is gone leaves it down.
    fn poll(&self, mut carrier: Carrier) -> PollEnd {
        let port = self.port.number;
        let interface = self.device.interface();
        let kernel = self.shared.kernel.as_ref().filter(|_| self.port.is_plain);
        if let Some(path) = kernel {
            carrier.open_kernel_path(path, port);
        }
        let progress = || {
            let mut progress = progress(&self.port.receivers);
            progress.frames +=
                kernel.and_then(|path| path.collect().remove(&port)).map_or(0, |totals| totals.received[0]);
            progress
        };

        // A controller admits metalinks by the speed, so its first read has to find it.
        if let Some(counters) = self.port.counters.first() {
            carrier.describe(&counters.line);
        }

        let mut polls = 0u32;
        let mut silence = SilenceWatch::default();
        while !self.is_stopping() {
            // The state is read by name and may be that of a new interface, so the attachment is checked after it.
            let has_link = carrier.is_up();
            let is_attached = carrier.is_attached();
            let up = has_link && is_attached;
            if self.shared.port_states.set(port, up) {
                tracing::info!(port, interface, up, "link");
            }
            if !is_attached {
                return PollEnd::InterfaceGone;
            }
            if self.port.receivers.iter().any(|worker| worker.is_stalled.load(Ordering::Relaxed)) {
                return PollEnd::Stalled;
            }

            polls = polls.wrapping_add(1);
            if polls.is_multiple_of(POLLS_PER_ADDRESS_POLL) {
                if let Some(counters) = self.port.counters.first() {
                    carrier.describe(&counters.line);
                }
                match carrier.follow_addresses() {
                    // The second socket of the watch has the previous filter.
                    Ok(true) => silence = SilenceWatch::default(),
                    Ok(false) => {}
                    Err(error) => tracing::debug!(port, interface, %error, "the interface's addresses cannot be read"),
                }
                if silence.poll(&carrier, progress) {
                    return PollEnd::Stalled;
                }
            }
            std::thread::park_timeout(LINK_POLL);
        }
        PollEnd::Stopping
    }

    /// Waits for the interface, and gives the workers its halves. `None` if the switch stops before. A stalled port
    /// stays up if the first attempt succeeds, so that its routes are not withdrawn.
    fn reopen(&self, path: ReceivePath) -> Option<Carrier> {
        let port = &self.port;
        let mut logged = String::new();
        while !self.is_stopping() {
            if !can_reopen(&self.device) {
                self.shared.port_states.set(port.number, false);
                std::thread::park_timeout(LINK_POLL);
                continue;
            }
            let opened = match &self.device {
                Device::Interface(text) => ports::open_interface(text, port.receive_halves, port.transmit_halves, path),
                // Only ports of capture files use the replay.
                other => ports::open(other, &Replay::default(), port.receive_halves, port.transmit_halves),
            };
            match opened {
                Ok(opened) => {
                    port.replace(opened.receive, opened.transmit);
                    return opened.carrier;
                }
                Err(error) => {
                    self.shared.port_states.set(port.number, false);
                    let error = error.to_string();
                    if error != logged {
                        tracing::warn!(port = port.number, error, "the port stays down until it can be opened");
                        logged = error;
                    }
                    std::thread::park_timeout(REOPEN_INTERVAL);
                }
            }
        }
        None
    }
}
