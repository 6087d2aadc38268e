//! Link state of ports. An interface is up if it is administratively up and has a carrier.
//!
//! [`LinkPoller`] polls interfaces some twenty times per second, on a socket of the network namespace that the port was
//! opened in. UDP ports and ports in memory are always up.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{JoinHandle, Thread};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::PortId;
use super::interface::Interface;
use super::kernel_share::LocalAddressFilter;
use super::xdp::XdpPort;

/// Polling interval of the link state.
pub const LINK_POLL: Duration = Duration::from_millis(50);
/// Link polls for each poll of the interface's addresses.
const POLLS_PER_ADDRESS_POLL: u32 = 20;

/// Reads the state of an interface in this network namespace.
pub(crate) struct Carrier {
    interface: Interface,
    outlet: InterfaceState,
    kernel: LocalAddressFilter,
    xdp: Option<Arc<XdpPort>>,
}

/// The state of an interface that transmitting halves need, as of the last poll.
#[derive(Debug, Clone, Default)]
pub(crate) struct InterfaceState(Arc<PolledState>);

#[derive(Debug, Default)]
struct PolledState {
    mtu: AtomicUsize,
    has_gso: AtomicBool,
    down: AtomicBool,
}

impl InterfaceState {
    /// Maximum length of packets that may be coalesced; 0 if the interface has no segmentation offload.
    pub(super) fn longest(&self) -> usize {
        if self.0.has_gso.load(Ordering::Relaxed) { self.mtu() } else { 0 }
    }

    pub(super) fn mtu(&self) -> usize {
        self.0.mtu.load(Ordering::Relaxed)
    }

    /// Whether the interface is down. Linux accepts frames for an interface without a carrier, and drops them.
    pub(super) fn is_down(&self) -> bool {
        self.0.down.load(Ordering::Relaxed)
    }
}

impl Carrier {
    pub(crate) fn of(interface: &str) -> io::Result<Self> {
        let (outlet, kernel) = (InterfaceState::default(), LocalAddressFilter::default());
        Ok(Self { interface: Interface::new(interface)?, outlet, kernel, xdp: None })
    }

    pub(super) fn outlet(&self) -> InterfaceState {
        self.outlet.clone()
    }

    /// Makes these receiving sockets leave packets for the interface's own addresses to the kernel.
    pub(super) fn exclude_local_packets(&mut self, sockets: Vec<OwnedFd>) -> io::Result<()> {
        self.kernel = LocalAddressFilter::new(sockets);
        self.follow_addresses()
    }

    /// Makes the XDP program of this port leave frames for the interface's own Ethernet address to the kernel.
    pub(super) fn exclude_local_frames(&mut self, xdp: Arc<XdpPort>) {
        self.xdp = Some(xdp);
    }

    /// Updates the filters to the interface's current addresses.
    fn follow_addresses(&mut self) -> io::Result<()> {
        if let Some(xdp) = &self.xdp {
            xdp.program.set_own_address(self.interface.address()?)?;
        }
        self.kernel.refresh(&self.interface.socket, &self.interface.name)
    }

    /// Polls the interface. A missing interface is down.
    pub(crate) fn is_up(&self) -> bool {
        let last = &self.outlet.0;
        last.mtu.store(self.interface.mtu().unwrap_or(0), Ordering::Relaxed);
        last.has_gso.store(self.interface.has_gso(), Ordering::Relaxed);
        let wanted = libc::IFF_UP | libc::IFF_RUNNING;
        let is_up = self.interface.flags().is_ok_and(|flags| flags & wanted == wanted);
        last.down.store(!is_up, Ordering::Relaxed);
        is_up
    }
}

/// Link states of a switch's ports. Reading one costs one atomic load.
#[derive(Debug)]
pub struct PortStates {
    /// A bit for each port number: the port is up.
    up: Box<[AtomicU64]>,
    /// A bit for each port number: the port exists, because its state was set.
    known: Box<[AtomicU64]>,
    /// Number of changes.
    changes: watch::Sender<u64>,
    listener: Listener,
}

/// Called after each change, on the thread that makes it.
#[derive(Default)]
struct Listener(OnceLock<Box<dyn Fn() + Send + Sync>>);

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").finish_non_exhaustive()
    }
}

impl Default for PortStates {
    fn default() -> Self {
        let words = (usize::from(PortId::MAX) + 1) / 64;
        let bits = || (0..words).map(|_| AtomicU64::new(0)).collect();
        Self { up: bits(), known: bits(), changes: watch::Sender::new(0), listener: Listener::default() }
    }
}

impl PortStates {
    fn word(&self, port: PortId) -> (&AtomicU64, u64) {
        // No overflow: there is a bit for each port number.
        (&self.up[usize::from(port) / 64], 1 << (port % 64))
    }

    /// Whether the port exists and is up.
    #[must_use]
    pub fn is_up(&self, port: PortId) -> bool {
        let (word, bit) = self.word(port);
        word.load(Ordering::Acquire) & bit != 0
    }

    /// The ports that exist, and whether each is up.
    #[must_use]
    pub fn all(&self) -> BTreeMap<PortId, bool> {
        let exists =
            |port: &PortId| self.known[usize::from(*port) / 64].load(Ordering::Acquire) >> (port % 64) & 1 != 0;
        (0..=PortId::MAX).filter(exists).map(|port| (port, self.is_up(port))).collect()
    }

    /// Calls `f` after every change, on the thread that makes it. Only the first callback is used.
    pub(crate) fn on_change(&self, f: impl Fn() + Send + Sync + 'static) {
        let _ = self.listener.0.set(Box::new(f));
    }

    /// A receiver that is notified when a port goes up or down.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Sets a port's state. True if it has changed.
    pub(crate) fn set(&self, port: PortId, up: bool) -> bool {
        let (word, bit) = self.word(port);
        let before = if up { word.fetch_or(bit, Ordering::AcqRel) } else { word.fetch_and(!bit, Ordering::AcqRel) };
        let changed = (before & bit != 0) != up;
        let new = self.known[usize::from(port) / 64].fetch_or(bit, Ordering::AcqRel) & bit == 0;
        if changed {
            self.changes.send_modify(|n| *n = n.wrapping_add(1));
        }
        if (changed || new)
            && let Some(listener) = self.listener.0.get()
        {
            listener();
        }
        changed
    }
}

/// State shared by the polling thread and the switch.
#[derive(Default)]
struct PolledPorts {
    ports: Mutex<Vec<(PortId, Carrier)>>,
    stopping: AtomicBool,
}

/// A thread that polls interfaces and updates [`PortStates`]. Dropping this ends it.
#[derive(Default)]
pub(crate) struct LinkPoller {
    watched: Arc<PolledPorts>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl LinkPoller {
    /// Adds a port. The first one starts the thread.
    pub(crate) fn add(&self, states: &Arc<PortStates>, port: PortId, carrier: Carrier) -> io::Result<()> {
        states.set(port, carrier.is_up());
        self.watched.ports.lock().push((port, carrier));
        let mut thread = self.thread.lock();
        if thread.is_none() {
            let (watched, states) = (Arc::clone(&self.watched), Arc::clone(states));
            let run = move || watch(&watched, &states);
            *thread = Some(std::thread::Builder::new().name("dmux-links".to_owned()).spawn(run)?);
        }
        Ok(())
    }
}

fn watch(watched: &PolledPorts, states: &PortStates) {
    let mut polls = 0u32;
    while !watched.stopping.load(Ordering::Acquire) {
        polls = polls.wrapping_add(1);
        for (port, carrier) in watched.ports.lock().iter_mut() {
            let up = carrier.is_up();
            if states.set(*port, up) {
                tracing::info!(port, interface = carrier.interface.name, up, "link");
            }
            if polls.is_multiple_of(POLLS_PER_ADDRESS_POLL)
                && let Err(error) = carrier.follow_addresses()
            {
                tracing::debug!(port, interface = carrier.interface.name, %error, "the interface's addresses cannot be read");
            }
        }
        std::thread::park_timeout(LINK_POLL);
    }
}

impl Drop for LinkPoller {
    fn drop(&mut self) {
        self.watched.stopping.store(true, Ordering::Release);
        let thread = self.thread.get_mut().take();
        if let Some(thread) = thread {
            Thread::unpark(thread.thread());
            if thread.join().is_err() {
                tracing::error!("the link polling thread has panicked");
            }
        }
    }
}
