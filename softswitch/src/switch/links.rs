//! Threads that poll the interfaces of ports: link state, addresses, and whether an interface has been replaced.
//!
//! ```text
//!   open ── the interface is deleted ──▶ closed, down ── an interface of that name is back ──▶ open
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
use crate::ports::{self, Device};
use crate::shared::Shared;
use crate::workers::AttachedPort;

/// Link polls for each poll of the interface's addresses.
const POLLS_PER_ADDRESS_POLL: u32 = 20;
/// Interval of the attempts to open an interface that is back but cannot be opened.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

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
        carrier: Carrier,
    ) -> io::Result<()> {
        shared.port_states.set(port.number, carrier.is_up());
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
    fn run(self, mut carrier: Carrier) {
        let port = self.port.number;
        let interface = self.device.interface();
        loop {
            self.poll_while_attached(carrier);
            if self.is_stopping() {
                return;
            }
            tracing::warn!(port, interface, "the interface is gone: the port is down until it is back");
            self.port.close();
            let Some(reopened) = self.reopen() else { return };
            tracing::info!(port, interface, "the interface is back, and the port is open again");
            carrier = reopened;
        }
    }

    fn is_stopping(&self) -> bool {
        self.shared.stopping.load(Ordering::Acquire)
    }

    /// Updates the port's state until its interface is gone, which leaves it down, or until the switch stops.
    fn poll_while_attached(&self, mut carrier: Carrier) {
        let port = self.port.number;
        let interface = self.device.interface();
        let mut polls = 0u32;
        while !self.is_stopping() {
            // The state is read by name and may be that of a new interface, so the attachment is checked after it.
            let has_link = carrier.is_up();
            let is_attached = carrier.is_attached();
            let up = has_link && is_attached;
            if self.shared.port_states.set(port, up) {
                tracing::info!(port, interface, up, "link");
            }
            if !is_attached {
                return;
            }
            polls = polls.wrapping_add(1);
            if polls.is_multiple_of(POLLS_PER_ADDRESS_POLL)
                && let Err(error) = carrier.follow_addresses()
            {
                tracing::debug!(port, interface, %error, "the interface's addresses cannot be read");
            }
            std::thread::park_timeout(LINK_POLL);
        }
    }

    /// Waits for the interface, and gives the workers its halves. `None` if the switch stops before.
    fn reopen(&self) -> Option<Carrier> {
        let port = &self.port;
        let mut logged = String::new();
        while !self.is_stopping() {
            self.shared.port_states.set(port.number, false);
            if !can_reopen(&self.device) {
                std::thread::park_timeout(LINK_POLL);
                continue;
            }
            // Only ports of capture files use the replay.
            match ports::open(&self.device, &Replay::default(), port.receive_halves, port.transmit_halves) {
                Ok(opened) => {
                    port.replace(opened.receive, opened.transmit);
                    return opened.carrier;
                }
                Err(error) => {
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
