//! Link state of ports. An interface is up if it is administratively up and has a carrier.
//!
//! `switch/links.rs` polls interfaces some twenty times per second, on a socket of the network namespace that the port
//! was opened in. UDP ports and ports in memory are always up.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dmux_kernel::link;
use dmux_kernel::netlink::Netlink;
use dmux_kernel::qdisc::RootQdisc;
use tokio::sync::watch;

use super::interface::Interface;
use super::kernel_share::LocalAddressFilter;
use super::shaper::Line;
use super::socket::{Unbound, bound_index};
use super::xdp::XdpPort;
use super::{Device, PortId};

/// Polling interval of the link state.
pub const LINK_POLL: Duration = Duration::from_millis(50);

/// Reads the state of an interface in this network namespace.
pub(crate) struct Carrier {
    interface: Interface,
    outlet: InterfaceState,
    kernel: LocalAddressFilter,
    xdp: Option<Arc<XdpPort>>,
    tap: Option<Arc<File>>,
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
        Ok(Self { interface: Interface::new(interface)?, outlet, kernel, xdp: None, tap: None })
    }

    pub(super) fn outlet(&self) -> InterfaceState {
        self.outlet.clone()
    }

    /// Makes these receiving sockets leave packets for the interface's own addresses to the kernel.
    pub(super) fn exclude_local_packets(&mut self, sockets: Vec<OwnedFd>) -> io::Result<()> {
        self.kernel = LocalAddressFilter::new(sockets);
        self.follow_addresses().map(drop)
    }

    /// Makes the XDP program of this port leave frames for the interface's own Ethernet address to the kernel.
    pub(super) fn exclude_local_frames(&mut self, xdp: Arc<XdpPort>) {
        self.xdp = Some(xdp);
    }

    /// Lets the kernel forward the busy flows of an AF_PACKET port.
    pub(crate) fn open_kernel_path(&mut self, path: &Arc<crate::kernel_path::KernelPath>, port: PortId) {
        let Some(socket) = self.kernel.sockets().first().filter(|_| self.xdp.is_none()) else { return };
        let opened = bound_index(socket).and_then(|index| path.open(port, index, socket));
        if let Err(error) = opened.and_then(|opened| self.kernel.set_path(opened)) {
            let why = "it needs the modules sch_ingress and cls_bpf, and preference 1 of the ingress filters";
            tracing::warn!(port, %error, "the port has no kernel path: {why}");
        }
    }

    /// Sets the open file of a TAP port.
    pub(super) fn set_tap(&mut self, file: Arc<File>) {
        self.tap = Some(file);
    }

    /// Whether the port's descriptors still belong to the interface. They never attach to a new one of the same name.
    pub(crate) fn is_attached(&self) -> bool {
        if let Some(file) = &self.tap {
            return dmux_kernel::tap::is_attached(file);
        }
        let index = match self.interface.index() {
            Ok(index) => index,
            Err(error) => return !is_missing(&error),
        };
        // The sockets of a port lose their interface together, also those of AF_XDP.
        let bound = self.kernel.sockets().first().and_then(|socket| bound_index(socket).ok());
        bound.is_none_or(|bound| bound == index)
    }

    /// The interface's own count of received frames. `None` for a TAP port, because that counts the port's reads.
    pub(super) fn received_frames(&self) -> Option<u64> {
        let index = bound_index(self.kernel.sockets().first()?).ok()?;
        link::received_frames(&Netlink::open(libc::NETLINK_ROUTE).ok()?, index.cast_unsigned())
    }

    /// Updates the speed of a line and, if it is shaped, the drops in its interface's queue.
    pub(crate) fn describe(&self, line: &Line) {
        if self.outlet.is_down() {
            return line.count_interface_drops(None);
        }
        line.set_speed(self.interface.speed());
        if !line.is_requested() {
            return line.count_interface_drops(None);
        }

        let index = self.interface.index().ok();
        let qdisc = RootQdisc::all().unwrap_or_default().into_iter().find(|qdisc| Some(qdisc.interface) == index);
        line.count_interface_drops(qdisc.map(|qdisc| qdisc.drops));
    }

    /// A new socket for the frames that the port's AF_PACKET sockets should get.
    pub(super) fn second_socket(&self) -> Option<OwnedFd> {
        let socket = Unbound::open(&self.interface.name, self.interface.index().ok()?, libc::ETH_P_ALL as u16).ok()?;
        self.kernel.copy_to(&socket.socket).ok()?;
        socket.bind().ok()
    }

    /// Updates the filters to the interface's current addresses. Returns whether its IPv4 addresses have changed.
    pub(crate) fn follow_addresses(&mut self) -> io::Result<bool> {
        if let Some(xdp) = &self.xdp {
            xdp.keep_vlan_tags();
            xdp.program.set_own_address(self.interface.address()?)?;
        }
        self.kernel.refresh(&self.interface.socket, &self.interface.name)
    }

    /// Polls the interface. A missing interface is down, and other errors leave the last state.
    pub(crate) fn is_up(&self) -> bool {
        let last = &self.outlet.0;
        if let Ok(mtu) = self.interface.mtu() {
            last.mtu.store(mtu, Ordering::Relaxed);
        }
        last.has_gso.store(self.interface.has_gso(), Ordering::Relaxed);
        let wanted = libc::IFF_UP | libc::IFF_RUNNING;
        let is_up = match self.interface.flags() {
            Ok(flags) => flags & wanted == wanted,
            Err(error) => !is_missing(&error) && !self.outlet.is_down(),
        };
        last.down.store(!is_up, Ordering::Relaxed);
        if let Some(path) = &self.kernel.path {
            path.set_longest_frame(if is_up { super::packet::ETHERNET_LEN + self.outlet.longest() } else { 0 });
        }
        is_up
    }
}

fn is_missing(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENODEV)
}

/// Whether the interface of a closed port is back, in the network namespace of the calling thread.
pub(crate) fn can_reopen(device: &Device) -> bool {
    let Some(flags) = device.interface().and_then(|name| Interface::new(name).ok()?.flags().ok()) else { return false };
    // A TAP port sets its interface up itself. Other interfaces must be up, because older kernels refuse a fanout
    // group otherwise, and because the MTU and the queues that AF_XDP depends on are set before.
    matches!(device, Device::Tap(_)) || flags & libc::IFF_UP != 0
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
