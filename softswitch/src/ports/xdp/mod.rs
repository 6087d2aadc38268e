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

use dmux_kernel::bpf::Hook;
use parking_lot::Mutex;
use xdp::umem::FrameSize;

use super::carrier::InterfaceState;
use super::interface::Interface;
use super::packet::{ETHERNET_LEN, PacketTransmit};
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
/// Minimum of these for one queue.
const MIN_QUEUE_BUFFERS: u32 = 2048;

/// Kinds of virtual interfaces that receive frames themselves. All others get them from lower interfaces: coalesced, or
/// on queues that no socket of the upper one can be bound to.
const RECEIVING_KINDS: [&str; 2] = ["veth", "tun"];
/// Drivers whose far end passes coalesced packets and partial checksums, unless XDP in the driver turns that off.
const OFFLOADING_DRIVERS: [&str; 5] = ["veth", "tun", "virtio_net", "vif", "vmxnet3"];

/// The sockets of an interface, and its program.
pub(super) struct XdpPort {
    /// First, so that the kernel gets the frames again before the sockets are closed.
    pub(super) program: Program,
    queues: Vec<Mutex<Queue>>,
    /// Number of the queues that can send.
    transmit_queues: usize,
    max_frame: usize,
    /// The far end may leave checksums to the interface, and AF_XDP has no metadata about that.
    has_partial_checksums: bool,
    vlan_tags: KeptVlanTags,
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

/// The smallest buffer for frames of this MTU. Zero copy needs the largest, because an Intel 82599 uses only whole
/// kilobytes of the rest after the headroom.
fn buffer_for(mtu: usize, zero_copy: bool) -> Option<(FrameSize, usize)> {
    BUFFERS.into_iter().skip(usize::from(zero_copy)).find(|(_, bytes)| HEADROOM + FRAMING + mtu <= *bytes)
}

/// Buffers for the received frames of one queue. With zero copy, the card's ring of this size takes a part of them.
fn receive_buffers(queues: u32, card_ring: u32) -> u32 {
    (RECEIVE_BUFFERS / queues.next_power_of_two()).max(MIN_QUEUE_BUFFERS).max((2 * card_ring).next_power_of_two())
}

impl XdpPort {
    /// `kind` is that of a virtual interface. `None`, with the cause in the log: AF_XDP would lose or reorder frames on
    /// this interface, so the port keeps to AF_PACKET.
    pub(super) fn open(name: &str, kind: Option<&str>, zero_copy: bool) -> Result<Option<Arc<Self>>, PortError> {
        if let Some(kind) = kind.filter(|kind| !RECEIVING_KINDS.contains(kind)) {
            let cause = format!("interface {name} is a {kind}, and AF_XDP works only on the NICs below it");
            if zero_copy {
                return Err(PortError::io(format!("{cause} (use packet:{name})"), io::ErrorKind::Unsupported.into()));
            }
            tracing::warn!("{cause}: the port uses AF_PACKET");
            return Ok(None);
        }

        let index = interface_index(name)?.unsigned_abs();
        Self::open_with(name, index, zero_copy).map_err(|error| explained(name, zero_copy, error))
    }

    fn open_with(name: &str, index: u32, zero_copy: bool) -> io::Result<Option<Arc<Self>>> {
        let interface = Interface::new(name)?;
        let mtu = interface.mtu()?;
        let (buffer, bytes) = buffer_for(mtu, zero_copy).ok_or_else(|| io::Error::from_raw_os_error(libc::ERANGE))?;
        let (count, transmit_queues) = interface.queues();
        let receive_buffers = receive_buffers(count, if zero_copy { interface.receive_ring() } else { 0 });
        let settings = QueueSettings { index, buffer, receive_buffers, zero_copy };
        // The sockets come first: systemd refuses them with an error, but ends a process that calls `bpf`.
        let queues = (0..count).map(|queue| Queue::open(settings, queue)).collect::<io::Result<Vec<_>>>()?;

        let address = interface.address()?;
        let is_offloading = interface.driver().is_none_or(|driver| OFFLOADING_DRIVERS.contains(&driver.as_str()));
        let max_frame = bytes - HEADROOM;
        let was_stripping = interface.set_vlan_stripping(false).unwrap_or_else(|error| {
            tracing::warn!(%error, "interface {name} cannot turn `rxvlan` off, so frames may lose their VLAN tags");
            false
        });
        let vlan_tags = KeptVlanTags { interface, index, was_stripping };

        let sockets: Vec<_> = queues.iter().map(Queue::descriptor).collect();
        let attach = |hook| Program::attach(index, hook, address, &sockets, max_frame);
        let (program, mode) = match attach(Hook::Xdp) {
            Ok(program) => (program, if zero_copy { "zero copy" } else { "copy" }),
            // Drivers refuse for their own limits, as ENA's does with more than half of its queues in use.
            Err(error) if !zero_copy && matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOPNOTSUPP)) => {
                if is_offloading {
                    tracing::warn!(
                        "interface {name}: its driver refuses XDP (`dmesg` has the reason), and in generic mode small \
                         frames would overtake coalesced ones: the port uses AF_PACKET"
                    );
                    return Ok(None);
                }
                (attach(Hook::GenericXdp)?, "generic, because the driver refuses XDP")
            }
            Err(error) => return Err(error),
        };
        tracing::info!(interface = name, queues = count, mode, "AF_XDP");
        let (queues, transmit_queues) = (queues.into_iter().map(Mutex::new).collect(), transmit_queues as usize);
        Ok(Some(Arc::new(Self {
            program,
            queues,
            transmit_queues,
            max_frame,
            has_partial_checksums: is_offloading,
            vlan_tags,
        })))
    }

    /// Turns `rxvlan` off again if another program has turned it on.
    pub(super) fn keep_vlan_tags(&self) {
        let interface = &self.vlan_tags.interface;
        if interface.set_vlan_stripping(false).is_ok_and(|has_changed| has_changed) {
            tracing::info!(interface = interface.name, "`rxvlan` was turned on, and is off again");
        }
    }

    /// Adds the queues to the receiving halves of the interface's AF_PACKET port.
    pub(super) fn receiving(self: &Arc<Self>, halves: Vec<Box<dyn Receive>>) -> Vec<Box<dyn Receive>> {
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
fn explained(name: &str, zero_copy: bool, error: io::Error) -> PortError {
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
            format!("remove the other XDP program or close the AF_XDP socket on it (`ip link show {name}`, `ss --xdp`)")
        }
        Some(libc::ERANGE) => {
            format!("lower its MTU and that of its veth peer: at most {MAX_MTU} bytes, and 3500 with some drivers")
        }
        Some(libc::EOPNOTSUPP | libc::EINVAL) if zero_copy => format!("its driver refuses zero copy; use xdp:{name}"),
        _ => "it needs Linux 5.9 or later, and the kernel's log may have the driver's reason".into(),
    };
    PortError::io(format!("interface {name} cannot be opened with AF_XDP ({remedy})"), error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_copy_has_large_buffers_and_more_than_the_card_holds() {
        assert_eq!([false, true].map(|zero_copy| buffer_for(1500, zero_copy).unwrap().1), [2048, 4096]);
        assert!(buffer_for(MAX_MTU, true).is_some() && buffer_for(MAX_MTU + 1, true).is_none());
        assert_eq!([0, 512, 4096, 8160].map(|ring| receive_buffers(16, ring)), [2048, 2048, 8192, 16_384]);
    }
}
