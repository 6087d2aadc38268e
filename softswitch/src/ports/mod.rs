//! Ports: the switch's interfaces to networks, files and programs.
//!
//! A port has a receiving half and a transmitting half, so that a worker can forward a frame to any port, including the
//! one that received it, directly from the receive buffer. The kinds of ports (in memory, AF_PACKET, AF_XDP, TAP, UDP)
//! implement neither link emulation nor captures nor statistics: `tx::TxPort` does this for all sent frames, and the
//! worker for all received ones.

mod backlog;
#[doc(hidden)]
pub mod cable;
pub mod carrier;
mod control_frames;
pub mod error;
mod fanout;
pub mod files;
pub mod handoff;
mod interface;
mod kernel_share;
pub mod link;
pub mod memory;
pub mod observer;
mod offload;
pub mod packet;
pub mod pcap;
mod reserves;
mod ring;
pub(crate) mod shaper;
mod socket;
mod socket_queue;
pub mod spec;
pub mod tap;
pub mod tx;
pub mod udp;
pub mod wake;
pub(crate) mod watchdog;
mod xdp;

use std::net::SocketAddr;
use std::os::fd::RawFd;

use carrier::Carrier;
use dmux_kernel::link::Link;
use dmux_kernel::netlink::Netlink;
use dmux_wire::WireError;
use dmux_wire::offload::Train;
use files::Replay;
use packet::{PacketTransmit, ReceivePath, Receivers};
use spec::SocketKind;
use xdp::XdpPort;

pub use carrier::PortStates;
pub use error::PortError;
pub use link::LinkConfig;
pub use memory::MemoryPort;
pub use observer::Observe;
pub use spec::{Device, PortSpec};
pub use tx::PortStatistics;

#[doc(hidden)]
pub use crate::compat::ports::*;

/// A port number of the P4 program (`standard_metadata.ingress_port`).
pub type PortId = u16;

/// Maximum frames that a worker takes from one port before it polls the next one: small enough that a flooded port does
/// not starve the other ports, large enough to amortise a round of polls. Segments of large packets count less.
pub const RECEIVE_BUDGET: usize = 64;

/// Maximum frame length of all kinds of ports.
pub const MAX_FRAME: usize = 65_535;

/// The consumer of received frames.
pub trait Deliver {
    /// Processes a frame.
    fn deliver(&mut self, frame: &[u8]);

    /// Processes all frames of a train at once. False if it has processed none.
    #[doc(hidden)]
    fn deliver_train(&mut self, _train: &Train<'_>) -> bool {
        false
    }

    /// Marks the next frame as the first of a packet, which may have several.
    fn begin_packet(&mut self) {}

    /// Marks all frames delivered until the next call as already received, so that they share one timestamp. Without
    /// this call, each frame costs a clock reading.
    fn arrived(&mut self) {}

    /// Announces a frame that will be delivered after [`PREFETCH_DISTANCE`](crate::pipeline::PREFETCH_DISTANCE) others,
    /// to prefetch the memory that it needs. This is optional, but the order must be that of delivery.
    fn prefetch(&mut self, frame: &[u8]) {
        #[allow(deprecated, reason = "programs may implement the old name")]
        self.coming(frame);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `prefetch`")]
    fn coming(&mut self, _frame: &[u8]) {}
}

impl<F: FnMut(&[u8])> Deliver for F {
    fn deliver(&mut self, frame: &[u8]) {
        self(frame);
    }
}

/// The receiving half of a port.
pub trait Receive: Send {
    /// Passes up to `budget` received frames to `deliver`, and returns their number. It can exceed `budget` if the
    /// kernel passes several frames as one packet. Never blocks.
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize;

    /// A descriptor that becomes readable when a frame arrives; `None` if the port wakes the worker itself.
    fn readiness(&self) -> Option<RawFd>;

    /// All such descriptors, for a port with several.
    fn descriptors(&self) -> Vec<RawFd> {
        self.readiness().into_iter().collect()
    }

    /// Clears an asynchronous error of the descriptor, which would wake the worker again and again.
    fn clear_error(&mut self) {}

    /// Frames that the operating system has dropped since the last call.
    fn take_kernel_drops(&mut self) -> u64 {
        0
    }

    /// All frames lost since the last call: dropped by the operating system, or unusable.
    fn take_losses(&mut self) -> RxErrors {
        RxErrors { overruns: self.take_kernel_drops(), ..RxErrors::default() }
    }

    /// For a half with several rings: whether one of them has stopped. The worker cannot see that while the others
    /// deliver frames.
    #[doc(hidden)]
    fn has_stalled_part(&self) -> bool {
        false
    }
}

/// Received frames that were lost before the P4 program.
#[derive(Clone, Copy, Debug, Default)]
pub struct RxErrors {
    /// Frames dropped because a buffer was full: the switch was too slow.
    pub overruns: u64,
    /// Frames with invalid offload metadata, so that their form on the wire cannot be restored.
    pub unusable: u64,
    /// The error of the last unusable frame.
    pub why: Option<WireError>,
}

impl RxErrors {
    fn count_unusable(&mut self, why: WireError) {
        self.unusable += 1;
        self.why = Some(why);
    }
}

/// The transmitting half of a port.
pub trait Transmit: Send {
    /// Sends one frame of at most [`MAX_FRAME`] bytes. It may be buffered until [`Transmit::flush`].
    fn transmit(&mut self, frame: &[u8]);

    /// Sends the frames of a train.
    #[doc(hidden)]
    fn transmit_train(&mut self, train: &Train<'_>) {
        train.for_each_frame(|frame| self.transmit(frame));
    }

    /// Sends all buffered frames. Returns the number of frames that could not be sent since the last flush.
    fn flush(&mut self) -> u64;

    /// Sends all buffered frames. Returns the counts of all frames since the last flush, as far as the device has them.
    fn flush_counted(&mut self) -> TxReport {
        TxReport { failures: self.flush(), ..TxReport::default() }
    }
}

/// Counts of frames that a port has sent or failed to send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxReport {
    /// Sent frames.
    pub frames: u64,
    /// Bytes of the sent frames.
    pub bytes: u64,
    /// Frames that the device did not accept.
    pub failures: u64,
}

impl TxReport {
    /// Counts a frame.
    pub(crate) fn note(&mut self, frame: &[u8], was_sent: bool) {
        self.note_many(1, frame.len(), was_sent);
    }

    /// Counts `frames` frames, of `bytes` bytes in total.
    pub(crate) fn note_many(&mut self, frames: usize, bytes: usize, was_sent: bool) {
        if was_sent {
            self.frames += frames as u64;
            self.bytes += bytes as u64;
        } else {
            self.failures += frames as u64;
        }
    }
}

/// The MTU of an interface in the network namespace of the calling thread.
///
/// # Errors
/// There is no such interface.
#[doc(hidden)]
pub fn interface_mtu(name: &str) -> std::io::Result<usize> {
    interface::Interface::new(name)?.mtu()
}

/// The transmitting half of a port whose interface is gone. It counts each frame as a failure.
#[derive(Default)]
pub(crate) struct ClosedTransmit {
    failures: u64,
}

impl Transmit for ClosedTransmit {
    fn transmit(&mut self, _frame: &[u8]) {
        self.failures += 1;
    }

    fn flush(&mut self) -> u64 {
        std::mem::take(&mut self.failures)
    }
}

/// The receiving half of an `await:` port, until the interface exists.
struct ClosedReceive;

impl Receive for ClosedReceive {
    fn receive(&mut self, _budget: usize, _deliver: &mut dyn Deliver) -> usize {
        0
    }

    fn readiness(&self) -> Option<RawFd> {
        None
    }
}

/// A device, opened for several workers.
pub(crate) struct Opened {
    /// One half, or one for each worker with its share of the flows.
    pub(crate) receive: Vec<Box<dyn Receive>>,
    /// One half, or one for each worker.
    pub(crate) transmit: Vec<Box<dyn Transmit>>,
    /// The local address of a UDP port.
    pub(crate) address: Option<SocketAddr>,
    /// `None` for a device that is no interface, or is awaited.
    pub(crate) carrier: Option<Carrier>,
}

impl Opened {
    /// Placeholders for the halves of an `await:` port.
    pub(crate) fn awaited(receive: usize, transmit: usize) -> Self {
        Self {
            receive: (0..receive).map(|_| Box::new(ClosedReceive) as _).collect(),
            transmit: transmitting((0..transmit).map(|_| ClosedTransmit::default()).collect()),
            address: None,
            carrier: None,
        }
    }
}

pub(crate) fn transmitting<T: Transmit + 'static>(halves: Vec<T>) -> Vec<Box<dyn Transmit>> {
    halves.into_iter().map(|half| Box::new(half) as Box<dyn Transmit>).collect()
}

/// Opens a device with the requested numbers of halves, or fewer if it does not support them. Interfaces are looked up
/// in the network namespace of the calling thread.
pub(crate) fn open(device: &Device, replay: &Replay, receive: usize, transmit: usize) -> Result<Opened, PortError> {
    Ok(match device {
        Device::Interface(text) => open_interface(text, receive, transmit, ReceivePath::Ring)?,
        Device::Tap(name) => {
            let (receive, half) = tap::open(name)?;
            let mut carrier = carrier(name)?;
            carrier.set_tap(receive.file());
            Opened {
                receive: vec![Box::new(receive)],
                transmit: transmitting(vec![half; transmit]),
                address: None,
                carrier: Some(carrier),
            }
        }
        Device::Files { input, output } => {
            let (receive, transmit) = replay.open(input, output)?;
            Opened {
                receive: vec![Box::new(receive)],
                transmit: vec![Box::new(transmit)],
                address: None,
                carrier: None,
            }
        }
        Device::Udp { local, remote } => {
            let (receive, half, address) = udp::open(*local, *remote)?;
            Opened {
                receive: vec![Box::new(receive)],
                transmit: transmitting(vec![half; transmit]),
                address: Some(address),
                carrier: None,
            }
        }
    })
}

/// Opens the AF_PACKET or AF_XDP port of a [`Device::Interface`].
pub(crate) fn open_interface(
    text: &str,
    receive: usize,
    transmit: usize,
    path: ReceivePath,
) -> Result<Opened, PortError> {
    let (kind, name) = SocketKind::split(text);
    let index = socket::interface_index(name)?;
    let mut carrier = carrier(name)?;
    let outlet = carrier.outlet();
    let link = Netlink::open(libc::NETLINK_ROUTE).and_then(|socket| Link::read(&socket, index.cast_unsigned()));
    let link = link.inspect_err(|error| tracing::warn!(%error, "interface {name}: its kind is unknown")).ok();

    let path = if link.as_ref().is_some_and(Link::loses_udp_gso) { ReceivePath::Queue } else { path };
    let is_tap = link.as_ref().is_some_and(|link| link.kind.as_deref() == Some("tun"));
    let ring_slots = if is_tap { ring::TAP_SLOTS } else { ring::SLOTS };
    let Receivers { halves: receive, sockets } = Receivers::open(name, index, receive, path, ring_slots)?;
    let transmit = (0..transmit).map(|_| PacketTransmit::open(name, index, &outlet)).collect::<Result<_, _>>()?;
    carrier.exclude_local_packets(sockets).map_err(|e| {
        PortError::io(format!("interface {name}: the filter for packets to its own addresses cannot be set"), e)
    })?;

    let link_kind = link.and_then(|link| link.kind);
    let xdp = match kind {
        SocketKind::Packet => None,
        SocketKind::Xdp | SocketKind::XdpZeroCopy => {
            XdpPort::open(name, link_kind.as_deref(), kind == SocketKind::XdpZeroCopy)?
        }
    };
    let Some(xdp) = xdp else {
        return Ok(Opened { receive, transmit: transmitting(transmit), address: None, carrier: Some(carrier) });
    };
    let receive = xdp.receiving(receive);
    let transmit = xdp.transmitting(transmit, &outlet);
    carrier.exclude_local_frames(xdp);
    Ok(Opened { receive, transmit, address: None, carrier: Some(carrier) })
}

fn carrier(name: &str) -> Result<Carrier, PortError> {
    let carrier =
        Carrier::of(name).map_err(|e| PortError::io(format!("interface {name}: its link state cannot be read"), e))?;
    if !carrier.is_up() {
        tracing::warn!("interface {name} is down or has no link: nothing passes until `ip link set {name} up`");
    }
    Ok(carrier)
}
