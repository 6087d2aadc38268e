//! AF_XDP ports: frames bypass the kernel's network stack, and with a suitable driver are not copied by it (zero copy).
//!
//! ```text
//!   receive queue ─▶ XDP program ─┬─▶ AF_XDP socket of the queue ──────────────┬─▶ worker ─▶ AF_XDP socket ─▶ driver
//!                                 └─▶ kernel ─▶ AF_PACKET socket of the port ──┘
//! ```
//! The interface distributes flows over its queues (RSS), and each queue belongs to one worker. A worker without a queue
//! sends by AF_PACKET. So all frames of a flow take the same path, and stay in order.

mod halves;
mod program;
mod queue;

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use xdp::nic::NicIndex;
use xdp::umem::FrameSize;

use super::carrier::InterfaceState;
use super::interface::Interface;
use super::packet::{ETHERNET_LEN, PacketReceive, PacketTransmit};
use super::socket::interface_index;
use super::{PortError, Receive, Transmit};
use halves::{XdpReceive, XdpTransmit};
pub(super) use program::Program;
use queue::{Queue, QueueSettings};

/// Bytes of a buffer before its frame (`XDP_PACKET_HEADROOM`).
const HEADROOM: usize = 256;
/// Bytes of a frame in addition to the MTU: the Ethernet header and two VLAN tags.
const FRAMING: usize = ETHERNET_LEN + 8;
/// The sizes of buffers.
const BUFFERS: [(FrameSize, usize); 2] = [(FrameSize::TwoK, 2048), (FrameSize::FourK, 4096)];
/// Maximum MTU of an interface: its frames must fit one buffer.
const MAX_MTU: usize = 4096 - HEADROOM - FRAMING;
/// Buffers for received frames of all queues together: as many as the ring of an AF_PACKET port has.
const RECEIVE_BUFFERS: u32 = super::ring::SLOTS as u32;
/// Minimum of these for one queue. With zero copy, the driver's own ring takes a part of them.
const MIN_QUEUE_BUFFERS: u32 = 2048;

/// The sockets of an interface, and its program.
pub(super) struct XdpPort {
    /// First, so that the kernel gets the frames again before the sockets are closed.
    pub(super) program: Program,
    queues: Vec<Mutex<Queue>>,
    /// Number of the queues that can send.
    transmit_queues: usize,
    max_frame: usize,
    /// The far end of a veth pair leaves checksums to the interface, and AF_XDP has no metadata about that.
    is_veth: bool,
    _vlan_tags: KeptVlanTags,
}

/// Keeps an interface from removing the VLAN tags of received frames, because AF_XDP does not report them.
struct KeptVlanTags {
    interface: Interface,
    index: u32,
    was_stripping: bool,
}

impl Drop for KeptVlanTags {
    fn drop(&mut self) {
        // The name may belong to another interface by now.
        let is_same = self.interface.index().is_ok_and(|index| index.unsigned_abs() == self.index);
        if self.was_stripping && is_same {
            // An error leaves tags to the kernel, which is only slower.
            let _ = self.interface.set_vlan_stripping(true);
        }
    }
}

/// Whether an interface's driver has zero copy. Kernels before 6.3 do not report it.
fn has_zero_copy(index: u32) -> bool {
    NicIndex::new(index).query_capabilities().is_ok_and(|driver| driver.xdp_features.zero_copy())
}

/// Whether a bridge, a bond or a macvlan interface gets frames from this one. They have other Ethernet addresses.
fn has_upper_interfaces(name: &str) -> bool {
    let mut files = std::fs::read_dir(format!("/sys/class/net/{name}")).into_iter().flatten().flatten();
    files.any(|file| file.file_name().as_encoded_bytes().starts_with(b"upper_"))
}

impl XdpPort {
    /// Opens an interface with zero copy, or else in copy mode.
    pub(super) fn open(name: &str) -> Result<Arc<Self>, PortError> {
        let index = interface_index(name)?.unsigned_abs();
        let opened = Self::open_with(name, index, true).or_else(|error| match error.raw_os_error() {
            // Drivers refuse zero copy in both ways.
            Some(libc::EOPNOTSUPP | libc::EINVAL) => Self::open_with(name, index, false),
            _ => Err(error),
        });
        opened.map_err(|error| explained(name, error))
    }

    /// Opens an interface if it has zero copy. A failure is logged, because AF_PACKET works too.
    pub(super) fn open_if_zero_copy(name: &str) -> Option<Arc<Self>> {
        let index = interface_index(name).ok()?.unsigned_abs();
        if !has_zero_copy(index) || has_upper_interfaces(name) {
            return None;
        }
        let log = |error| tracing::info!("{}; AF_PACKET is used instead, which is slower", explained(name, error));
        Self::open_with(name, index, true).map_err(log).ok()
    }

    fn open_with(name: &str, index: u32, zero_copy: bool) -> io::Result<Arc<Self>> {
        let interface = Interface::new(name)?;
        let mtu = interface.mtu()?;
        let fitting = BUFFERS.into_iter().find(|(_, bytes)| HEADROOM + FRAMING + mtu <= *bytes);
        let (buffer, bytes) = fitting.ok_or_else(|| io::Error::from_raw_os_error(libc::ERANGE))?;
        let (count, transmit_queues) = interface.queues();
        let receive_buffers = (RECEIVE_BUFFERS / count.next_power_of_two()).max(MIN_QUEUE_BUFFERS);
        let settings = QueueSettings { index, buffer, receive_buffers, zero_copy };
        // The sockets come first: systemd refuses them with an error, but ends a process that calls `bpf`.
        let queues = (0..count).map(|queue| Queue::open(settings, queue)).collect::<io::Result<Vec<_>>>()?;
        let (address, is_veth, max_frame) = (interface.address()?, interface.is_veth(), bytes - HEADROOM);
        let was_stripping = interface.set_vlan_stripping(false)?;
        let _vlan_tags = KeptVlanTags { interface, index, was_stripping };
        let sockets: Vec<_> = queues.iter().map(Queue::descriptor).collect();
        let program = Program::attach(index, address, &sockets, max_frame)?;
        let mode = if zero_copy { "zero copy" } else { "copy" };
        tracing::info!(interface = name, queues = count, mode, "AF_XDP");
        let (queues, transmit_queues) = (queues.into_iter().map(Mutex::new).collect(), transmit_queues as usize);
        Ok(Arc::new(Self { program, queues, transmit_queues, max_frame, is_veth, _vlan_tags }))
    }

    /// Adds the queues to the receiving halves of the interface's AF_PACKET port.
    pub(super) fn receiving(self: &Arc<Self>, halves: Vec<PacketReceive>) -> Vec<Box<dyn Receive>> {
        let count = halves.len();
        let half = |(n, passed)| -> Box<dyn Receive> {
            Box::new(XdpReceive::new(Arc::clone(self), (n..self.queues.len()).step_by(count).collect(), passed))
        };
        halves.into_iter().enumerate().map(half).collect()
    }

    /// Replaces the transmitting halves of the interface's AF_PACKET port, as far as there are queues.
    pub(super) fn transmitting(
        self: &Arc<Self>,
        halves: Vec<PacketTransmit>,
        outlet: &InterfaceState,
    ) -> Vec<Box<dyn Transmit>> {
        let half = |(n, packet)| -> Box<dyn Transmit> {
            if n < self.transmit_queues {
                Box::new(XdpTransmit::new(Arc::clone(self), n, outlet.clone()))
            } else {
                Box::new(packet)
            }
        };
        halves.into_iter().enumerate().map(half).collect()
    }
}

/// An error of opening an interface, with its remedy.
fn explained(name: &str, error: io::Error) -> PortError {
    let remedy = match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            "run as root outside of user namespaces, or with CAP_NET_ADMIN, CAP_BPF and CAP_PERFMON".into()
        }
        Some(libc::EAFNOSUPPORT) => {
            "allow AF_XDP in the unit's RestrictAddressFamilies, or use a kernel with CONFIG_XDP_SOCKETS".into()
        }
        Some(libc::ENOBUFS | libc::ENOMEM) => {
            "raise the limit of locked memory (`ulimit -l`), or run with CAP_IPC_LOCK".into()
        }
        Some(libc::EBUSY | libc::EEXIST) => {
            format!("end the other XDP program or AF_XDP socket on it (`ip link show {name}`, `ss --xdp`)")
        }
        Some(libc::ERANGE) => {
            format!("lower its MTU and that of its veth peer: at most {MAX_MTU} bytes, and 3500 with some drivers")
        }
        _ => "it needs Linux 5.9 or later, and the kernel's log may have the driver's reason".into(),
    };
    PortError::io(format!("interface {name} cannot be opened with AF_XDP ({remedy})"), error)
}
