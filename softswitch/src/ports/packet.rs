//! AF_PACKET ports, for any network interface, mostly veth.
//!
//! Frames are received through a memory-mapped ring (TPACKET_V2), without a system call or a copy per frame, and are
//! visible as soon as the kernel has written them. TPACKET_V3 packs frames more densely, but passes whole blocks on a
//! timer of at least a millisecond, a delay that a round trip through several switches would have at each hop. Frames
//! are sent with `sendmmsg`, through the interface's queueing discipline.
//!
//! The kernel removes the outer VLAN tag of a frame, and leaves checksums and segmentation to the interface.
//! `super::offload` hides all of this from the P4 program.

use std::mem;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use dmux_kernel::link::packet_sockets_have_udp_gso;
use dmux_wire::offload::{Coalescer, Layer, OFFLOAD_LEN, Piece, Train};

use crate::pipeline::PREFETCH_DISTANCE;

use super::backlog::{Backlog, is_syn, is_udp};
use super::carrier::InterfaceState;
use super::control_frames::{CLASSES, ControlFirst};
use super::offload::deliver_wire_frames;
use super::ring::{self, FrameLocation, Ring, SLOTS};
use super::socket::Unbound;
use super::socket_queue::SocketQueue;
use super::udp::{SEND_BATCH, send_all};
use super::{Deliver, PortError, Receive, RxErrors, Transmit, TxReport, fanout};

/// Socket buffer for packets longer than a slot of the ring. Linux doubles it, which holds the windows of 100
/// connections in slow start.
const RECEIVE_BUFFER: libc::c_int = 16 << 20;
/// Socket buffer for frames in a queueing discipline.
const SEND_BUFFER: libc::c_int = 8 << 20;
/// The part of a turn's budget that a SYN takes beyond that of its frame (see [`super::backlog`]).
const SYN_COST: usize = 7;
/// Segments of a large packet that take as much of the budget as one frame, because they share the system calls.
const SEGMENTS_PER_FRAME: usize = 4;
/// Length of an Ethernet header.
pub(super) const ETHERNET_LEN: usize = 14;

const _: () = assert!((SLOTS as u64) <= crate::pipeline::internal::kernel::MAX_PENDING);

/// `PACKET_IGNORE_OUTGOING` of linux/if_packet.h. The libc crate does not have it for every target.
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;
const ON: libc::c_int = 1;

/// The way on which a socket's frames reach the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReceivePath {
    Ring,
    /// See [`super::socket_queue`].
    Queue,
}

/// Receiving halves that share an interface's frames (see [`super::fanout`]).
#[derive(Default)]
pub(super) struct Receivers {
    pub(super) halves: Vec<Box<dyn Receive>>,
    /// Duplicates of their sockets, to update the filters.
    pub(super) sockets: Vec<OwnedFd>,
}

impl Receivers {
    pub(super) fn open(
        interface: &str,
        index: libc::c_int,
        count: usize,
        path: ReceivePath,
        ring_slots: usize,
    ) -> Result<Self, PortError> {
        let mut all = Self::default();
        if count == 0 {
            return Ok(all);
        }
        for _ in 0..count {
            let half = all.add_socket(interface, index, path, ring_slots)?;
            all.halves.push(half);
        }

        for class in CLASSES {
            let control = all.add_socket(interface, index, path, class.slots)?;
            let others = all.halves.remove(0);
            all.halves.insert(0, Box::new(ControlFirst::new(control, others)));
        }

        match fanout::join(interface, &all.sockets) {
            Ok(()) => Ok(all),
            // Before 6.13, Linux makes no fanout group on an interface that is down.
            Err(error) if count == 1 => {
                tracing::warn!(
                    %error,
                    "interface {interface}: ARP and dmux's own messages will wait behind data; start the switch while it is up"
                );
                Self::with_one_socket(interface, index, path, ring_slots)
            }
            Err(error) => Err(error),
        }
    }

    fn with_one_socket(
        interface: &str,
        index: libc::c_int,
        path: ReceivePath,
        ring_slots: usize,
    ) -> Result<Self, PortError> {
        let mut all = Self::default();
        let half = all.add_socket(interface, index, path, ring_slots)?;
        all.halves.push(half);
        fanout::accept_incoming(&all.sockets[0], &[])
            .map_err(|e| PortError::io(format!("interface {interface}: a filter cannot be set"), e))?;
        Ok(all)
    }

    fn add_socket(
        &mut self,
        interface: &str,
        index: libc::c_int,
        path: ReceivePath,
        ring_slots: usize,
    ) -> Result<Box<dyn Receive>, PortError> {
        let socket = receiving_socket(interface, index)?;
        let duplicate = socket.socket.try_clone();
        self.sockets.push(duplicate.map_err(|e| PortError::io(format!("interface {interface}: no descriptor"), e))?);

        Ok(match path {
            ReceivePath::Ring => Box::new(RingReceive::open(interface, socket, ring_slots)?),
            ReceivePath::Queue => Box::new(SocketQueue::new(socket.bind()?)),
        })
    }
}

/// A socket for all frames of an interface. It drops them until it gets another filter.
fn receiving_socket(interface: &str, index: libc::c_int) -> Result<Unbound, PortError> {
    let socket = Unbound::open(interface, index, libc::ETH_P_ALL as u16)?;
    fanout::close(&socket.socket)
        .map_err(|e| PortError::io(format!("interface {interface}: a filter cannot be set"), e))?;

    socket.set(libc::SOL_PACKET, libc::PACKET_VNET_HDR, &ON, "PACKET_VNET_HDR")?;
    socket.set(libc::SOL_PACKET, libc::PACKET_AUXDATA, &ON, "PACKET_AUXDATA")?;
    // Linux has this option from 4.20. It only saves copies, because the socket's filter drops outgoing frames as well.
    if let Err(error) = socket.set(libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, &ON, "PACKET_IGNORE_OUTGOING") {
        tracing::debug!(%error, "a filter drops the outgoing frames");
    }
    socket.set_buffer([libc::SO_RCVBUFFORCE, libc::SO_RCVBUF], RECEIVE_BUFFER, "SO_RCVBUF")?;

    let membership = libc::packet_mreq {
        mr_ifindex: index,
        mr_type: libc::PACKET_MR_PROMISC as u16,
        mr_alen: 0,
        mr_address: [0; 8],
    };
    socket.set(libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &membership, "PACKET_ADD_MEMBERSHIP")?;
    Ok(socket)
}

/// A receiving half with a ring that it shares with the kernel.
struct RingReceive {
    /// Packets longer than a slot, in the order of their slots.
    queue: SocketQueue,
    ring: Ring,
    /// The next slot that the kernel fills.
    next: usize,
    backlog: Backlog,
    /// Costly packets have used up the last turn's budget.
    is_congested: bool,
}

impl RingReceive {
    fn open(interface: &str, socket: Unbound, slots: usize) -> Result<Self, PortError> {
        let version = libc::tpacket_versions::TPACKET_V2 as libc::c_int;
        socket.set(libc::SOL_PACKET, libc::PACKET_VERSION, &version, "PACKET_VERSION")?;
        socket.set(libc::SOL_PACKET, libc::PACKET_COPY_THRESH, &ON, "PACKET_COPY_THRESH")?;
        socket.set(libc::SOL_PACKET, libc::PACKET_RX_RING, &ring::request(slots), "PACKET_RX_RING")?;
        let ring = Ring::map(&socket.socket, slots)
            .map_err(|e| PortError::io(format!("interface {interface}: the receive ring cannot be mapped"), e))?;
        let queue = SocketQueue::new(socket.bind()?);
        Ok(Self { queue, ring, next: 0, backlog: Backlog::new(), is_congested: false })
    }

    /// Delivers the packets that may overtake others. Returns their number of frames.
    fn receive_sparse(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        let mut count = 0;
        while count < budget && self.backlog.examined() < self.ring.slots() {
            let Some(slot) = self.ring.filled_slot(self.ring.after(self.next, self.backlog.examined())) else { break };
            if self.backlog.overtakes(slot.frame(), slot.location != FrameLocation::Slot) {
                deliver.arrived();
                count += deliver_wire_frames(slot.bytes, slot.tag, deliver, &mut self.queue.losses);
            }
        }
        count
    }

    /// Delivers the oldest packets. Returns their number of frames.
    fn receive_in_order(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        let mut count = 0;
        let mut packets = 0;
        let mut spent = 0;
        // Announced slots from `next` on, and how many of them had arrived at the last timestamp.
        let mut shown = 0;
        let mut stamped = 0;
        while spent < budget {
            while shown < (PREFETCH_DISTANCE + 1).min(budget - spent) {
                let slot = self.ring.after(self.next, shown);
                self.ring.prefetch(self.ring.after(slot, PREFETCH_DISTANCE));
                let Some(slot) = self.ring.filled_slot(slot) else { break };
                if !self.backlog.has_overtaken(shown) {
                    deliver.prefetch(slot.frame());
                }
                shown += 1;
            }
            if stamped == 0 {
                if shown == 0 {
                    break;
                }
                deliver.arrived();
                stamped = shown;
            }
            let Some(slot) = self.ring.filled_slot(self.next) else { break };
            if !self.backlog.has_overtaken(0) {
                spent += if is_syn(slot.frame()) { SYN_COST } else { 0 };
                let frames = match slot.location {
                    FrameLocation::Slot => deliver_wire_frames(slot.bytes, slot.tag, deliver, &mut self.queue.losses),
                    FrameLocation::Queue => match self.queue.receive_one(deliver) {
                        Ok(frames) => frames,
                        // The packet is still queued, as after the pending error of a link that went down. Its slot
                        // stays for the next turn, because otherwise each later slot would get an earlier packet.
                        Err(_) => break,
                    },
                    FrameLocation::Nowhere => {
                        self.queue.losses.overruns += 1;
                        0
                    }
                };
                count += frames;
                packets += 1;
                spent += frames.div_ceil(SEGMENTS_PER_FRAME).max(1);
            }
            self.ring.release(self.next);
            self.backlog.advance();
            self.next = self.ring.after(self.next, 1);
            shown -= 1;
            stamped -= 1;
        }
        self.is_congested = spent >= budget && spent.max(count) > packets;
        count
    }
}

impl Receive for RingReceive {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        // Half of the budget stays for the oldest packets, so sparse flows cannot starve them.
        let sparse = if self.is_congested { self.receive_sparse(budget / 2, deliver) } else { 0 };
        sparse + self.receive_in_order(budget - sparse.min(budget / 2), deliver)
    }

    fn readiness(&self) -> Option<RawFd> {
        self.queue.readiness()
    }

    fn clear_error(&mut self) {
        self.queue.clear_error();
    }

    fn take_losses(&mut self) -> RxErrors {
        self.queue.take_losses()
    }
}

/// The transmitting half. Consecutive segments of a TCP or UDP flow are coalesced into one packet (generic segmentation
/// offload), as hosts do.
pub(crate) struct PacketTransmit {
    socket: OwnedFd,
    waiting: Coalescer,
    outlet: InterfaceState,
    sent: TxReport,
}

impl PacketTransmit {
    pub(super) fn open(interface: &str, index: libc::c_int, outlet: &InterfaceState) -> Result<Self, PortError> {
        let socket = Unbound::open(interface, index, 0)?;
        socket.set(libc::SOL_PACKET, libc::PACKET_VNET_HDR, &ON, "PACKET_VNET_HDR")?;
        socket.set_buffer([libc::SO_SNDBUFFORCE, libc::SO_SNDBUF], SEND_BUFFER, "SO_SNDBUF")?;
        let (waiting, outlet) = (Coalescer::new(Layer::Ethernet), outlet.clone());
        Ok(Self { socket: socket.bind()?, waiting, outlet, sent: TxReport::default() })
    }

    /// Longer frames than the interface allows stay alone, because the kernel does not check the length of segments.
    fn may_coalesce(&self, frame: &[u8]) -> bool {
        frame.len() <= ETHERNET_LEN + self.outlet.longest() && (packet_sockets_have_udp_gso() || !is_udp(frame))
    }

    fn send_batch(&mut self) {
        let (socket, sent) = (self.socket.as_raw_fd(), &mut self.sent);
        let pieces: Vec<_> = self.waiting.pieces().collect();
        send_all(socket, pieces.iter().map(|piece| piece.bytes), |n, was_sent| match pieces[n] {
            piece if piece.frames > 1 && !was_sent => send_singly(socket, piece, sent),
            piece => sent.note_many(piece.frames, piece.frame_bytes, was_sent),
        });
        self.waiting.clear();
    }
}

/// Sends the frames of a coalesced packet that the kernel has refused. There are at most [`SEND_BATCH`].
fn send_singly(socket: RawFd, piece: Piece<'_>, sent: &mut TxReport) {
    let frames = piece.split();
    send_all(socket, frames.iter().map(Vec::as_slice), |n, was_sent| sent.note(&frames[n][OFFLOAD_LEN..], was_sent));
}

impl Transmit for PacketTransmit {
    fn transmit(&mut self, frame: &[u8]) {
        if self.may_coalesce(frame) {
            self.waiting.push(frame);
        } else {
            self.waiting.push_alone(frame);
        }
        if self.waiting.len() == SEND_BATCH {
            self.send_batch();
        }
    }

    fn transmit_train(&mut self, train: &Train<'_>) {
        if !(self.may_coalesce(train.first()) && self.waiting.push_train(train)) {
            train.for_each_frame(|frame| self.transmit(frame));
        } else if self.waiting.len() == SEND_BATCH {
            self.send_batch();
        }
    }

    fn flush(&mut self) -> u64 {
        self.flush_counted().failures
    }

    fn flush_counted(&mut self) -> TxReport {
        self.send_batch();
        let sent = mem::take(&mut self.sent);
        if self.outlet.is_down() {
            return TxReport { failures: sent.failures + sent.frames, ..TxReport::default() };
        }
        sent
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use dmux_lab::testing::{inside_as_root, ip};

    use dmux_wire::{DMUX_PORT, Shim, ShimKind};

    use super::*;
    use crate::ports::socket::interface_index;

    struct Discard;

    impl Deliver for Discard {
        fn deliver(&mut self, _frame: &[u8]) {}
    }

    #[derive(Default)]
    struct Frames(Vec<Vec<u8>>);

    impl Deliver for Frames {
        fn deliver(&mut self, frame: &[u8]) {
            self.0.push(frame.to_vec());
        }
    }

    #[test]
    fn a_keepalive_overtakes_a_flood_that_has_filled_the_ring() {
        const RING_SLOTS: usize = 64;
        dmux_lab::testing::inside(|| {
            let index = interface_index("lo").unwrap();
            let mut port = Receivers::open("lo", index, 1, ReceivePath::Ring, RING_SLOTS).unwrap().halves.remove(0);
            let gateway = UdpSocket::bind(("127.0.0.1", DMUX_PORT)).unwrap();
            let send = |kind: ShimKind| {
                let mut shim = Vec::new();
                Shim::of_no_protocol(kind).emit(&mut shim);
                gateway.send_to(&shim, gateway.local_addr().unwrap()).unwrap();
                shim
            };

            for _ in 0..10 * RING_SLOTS {
                send(ShimKind::Data);
            }
            let keepalive = send(ShimKind::Control);

            let mut received = Frames::default();
            port.receive(8, &mut received);
            assert!(received.0[0].ends_with(&keepalive));
            assert_eq!(received.0.len(), 8);
            assert!(port.take_losses().overruns > 0);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_burst_of_large_packets_waits_for_the_worker_and_the_excess_is_counted() {
        inside_as_root(|| {
            ip("link set lo up");
            let mut port = Receivers::open("lo", interface_index("lo").unwrap(), 1, ReceivePath::Ring, SLOTS)
                .unwrap()
                .halves
                .remove(0);
            let host = UdpSocket::bind("127.0.0.1:0").unwrap();
            let mut burst = |packets| {
                for _ in 0..packets {
                    host.send_to(&[1; 60_000], host.local_addr().unwrap()).unwrap();
                }
                (port.receive(SLOTS, &mut Discard), port.take_losses().overruns as usize)
            };
            assert_eq!(burst(400), (400, 0));
            let (received, lost) = burst(1000);
            assert!(lost > 0);
            assert_eq!(received + lost, 1000);
        });
    }
}
