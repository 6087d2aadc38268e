//! AF_PACKET ports, for any network interface, mostly veth.
//!
//! Frames are received through a memory-mapped ring (TPACKET_V2), without a system call or a copy per frame, and are
//! visible as soon as the kernel has written them. TPACKET_V3 packs frames more densely, but passes whole blocks on a
//! timer of at least a millisecond, a delay that a round trip through several switches would have at each hop. Frames
//! are sent with `sendmmsg`, through the interface's queueing discipline.
//!
//! The kernel removes the outer VLAN tag of a frame, and leaves checksums and segmentation to the interface.
//! [`super::offload`] hides all of this from the P4 program.

use std::mem;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use dmux_wire::WireError;
use dmux_wire::offload::{Coalescer, Layer, MAX_GSO_SIZE, OFFLOAD_LEN, Train};

use crate::pipeline::PREFETCH_DISTANCE;

use super::backlog::{Backlog, is_syn};
use super::carrier::InterfaceState;
use super::offload::{Tag, deliver_wire_frames};
use super::ring::{self, FrameLocation, Ring, SLOTS};
use super::socket::{Unbound, clear_error, interface_index};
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

/// `PACKET_IGNORE_OUTGOING` of linux/if_packet.h. The libc crate does not have it for every target.
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;

/// Opens an interface with `receive` receiving halves, which share the frames (see [`super::fanout`]), and `transmit`
/// transmitting ones.
pub(crate) fn open(
    interface: &str,
    receive: usize,
    transmit: usize,
    outlet: &InterfaceState,
) -> Result<(Vec<PacketReceive>, Vec<PacketTransmit>), PortError> {
    let index = interface_index(interface)?;
    let shared = receive > 1;
    let receive: Vec<_> =
        (0..receive).map(|_| PacketReceive::open(interface, index, shared)).collect::<Result<_, _>>()?;
    if shared {
        let sockets: Vec<&OwnedFd> = receive.iter().map(|half| &half.socket).collect();
        fanout::join(interface, &sockets)?;
    }
    let transmit = (0..transmit).map(|_| PacketTransmit::open(interface, index, outlet)).collect::<Result<_, _>>()?;
    Ok((receive, transmit))
}

/// The receiving half: a ring shared with the kernel.
pub(crate) struct PacketReceive {
    socket: OwnedFd,
    ring: Ring,
    /// The next slot that the kernel fills.
    next: usize,
    /// Buffer for frames longer than a slot.
    long: Vec<u8>,
    losses: RxErrors,
    backlog: Backlog,
    /// Costly packets have used up the last turn's budget.
    is_congested: bool,
}

impl PacketReceive {
    /// A duplicate of the socket, to update its filter.
    pub(super) fn socket(&self) -> std::io::Result<OwnedFd> {
        self.socket.try_clone()
    }

    /// Opens a receiving half. A `shared` one drops all frames until it joins a fanout group.
    fn open(interface: &str, index: libc::c_int, shared: bool) -> Result<Self, PortError> {
        let socket = Unbound::open(interface, index, libc::ETH_P_ALL as u16)?;
        if shared {
            fanout::close(&socket.socket)
                .map_err(|e| PortError::io(format!("interface {interface}: a filter cannot be set"), e))?;
        }
        let on: libc::c_int = 1;
        let packet = libc::SOL_PACKET;
        let version = libc::tpacket_versions::TPACKET_V2 as libc::c_int;
        socket.set(packet, libc::PACKET_VERSION, &version, "PACKET_VERSION")?;
        socket.set(packet, libc::PACKET_VNET_HDR, &on, "PACKET_VNET_HDR")?;
        socket.set(packet, libc::PACKET_COPY_THRESH, &on, "PACKET_COPY_THRESH")?;
        // Otherwise the switch would receive the frames that it sends.
        socket.set(packet, PACKET_IGNORE_OUTGOING, &on, "PACKET_IGNORE_OUTGOING")?;
        socket.set_buffer([libc::SO_RCVBUFFORCE, libc::SO_RCVBUF], RECEIVE_BUFFER, "SO_RCVBUF")?;
        socket.set(packet, libc::PACKET_RX_RING, &ring::REQUEST, "PACKET_RX_RING")?;
        let membership = libc::packet_mreq {
            mr_ifindex: index,
            mr_type: libc::PACKET_MR_PROMISC as u16,
            mr_alen: 0,
            mr_address: [0; 8],
        };
        socket.set(packet, libc::PACKET_ADD_MEMBERSHIP, &membership, "PACKET_ADD_MEMBERSHIP")?;
        let ring = Ring::map(&socket.socket)
            .map_err(|e| PortError::io(format!("interface {interface}: the receive ring cannot be mapped"), e))?;
        Ok(Self {
            socket: socket.bind()?,
            ring,
            next: 0,
            long: Vec::new(),
            losses: RxErrors::default(),
            backlog: Backlog::new(),
            is_congested: false,
        })
    }

    /// Receives a packet that exceeds its slot, from the socket's queue. Returns its number of frames.
    fn receive_long(&mut self, tag: Option<Tag>, deliver: &mut dyn Deliver) -> usize {
        if self.long.is_empty() {
            self.long = vec![0; OFFLOAD_LEN + MAX_GSO_SIZE];
        }
        // With MSG_TRUNC the result is the whole length, even if it exceeds the buffer.
        // SAFETY: at most the buffer's length is written to it.
        let got = unsafe {
            libc::recv(
                self.socket.as_raw_fd(),
                self.long.as_mut_ptr().cast(),
                self.long.len(),
                libc::MSG_DONTWAIT | libc::MSG_TRUNC,
            )
        };
        let Ok(got) = usize::try_from(got) else {
            self.losses.overruns += 1;
            return 0;
        };
        match self.long.get_mut(..got) {
            Some(bytes) => deliver_wire_frames(bytes, tag, deliver, &mut self.losses),
            None => {
                self.losses.unusable += 1;
                self.losses.why = Some(WireError::TooLong { what: "port", length: got - OFFLOAD_LEN });
                0
            }
        }
    }

    /// Delivers the packets that may overtake others. Returns their number of frames.
    fn receive_sparse(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        let mut count = 0;
        while count < budget && self.backlog.examined() < SLOTS {
            let Some(slot) = self.ring.filled_slot((self.next + self.backlog.examined()) % SLOTS) else { break };
            if self.backlog.overtakes(slot.frame(), slot.location != FrameLocation::Slot) {
                deliver.arrived();
                count += deliver_wire_frames(slot.bytes, slot.tag, deliver, &mut self.losses);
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
                let slot = (self.next + shown) % SLOTS;
                self.ring.prefetch((slot + PREFETCH_DISTANCE) % SLOTS);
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
                    FrameLocation::Slot => deliver_wire_frames(slot.bytes, slot.tag, deliver, &mut self.losses),
                    FrameLocation::Queue => {
                        let tag = slot.tag;
                        self.receive_long(tag, deliver)
                    }
                    FrameLocation::Nowhere => {
                        self.losses.overruns += 1;
                        0
                    }
                };
                count += frames;
                packets += 1;
                spent += frames.div_ceil(SEGMENTS_PER_FRAME).max(1);
            }
            self.ring.release(self.next);
            self.backlog.advance();
            self.next = (self.next + 1) % SLOTS;
            shown -= 1;
            stamped -= 1;
        }
        self.is_congested = spent >= budget && spent.max(count) > packets;
        count
    }
}

impl Receive for PacketReceive {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        // Half of the budget stays for the oldest packets, so sparse flows cannot starve them.
        let sparse = if self.is_congested { self.receive_sparse(budget / 2, deliver) } else { 0 };
        sparse + self.receive_in_order(budget - sparse.min(budget / 2), deliver)
    }

    fn readiness(&self) -> Option<RawFd> {
        Some(self.socket.as_raw_fd())
    }

    fn clear_error(&mut self) {
        clear_error(self.socket.as_raw_fd());
    }

    fn take_losses(&mut self) -> RxErrors {
        let mut stats = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let mut length = mem::size_of::<libc::tpacket_stats>() as libc::socklen_t;
        // SAFETY: both point at live values of the lengths given. The kernel resets its counts when they are read.
        let result = unsafe {
            libc::getsockopt(
                self.socket.as_raw_fd(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                (&raw mut stats).cast(),
                &raw mut length,
            )
        };
        let mut losses = mem::take(&mut self.losses);
        if result == 0 {
            losses.overruns += u64::from(stats.tp_drops);
        }
        losses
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
    fn open(interface: &str, index: libc::c_int, outlet: &InterfaceState) -> Result<Self, PortError> {
        let socket = Unbound::open(interface, index, 0)?;
        let on: libc::c_int = 1;
        socket.set(libc::SOL_PACKET, libc::PACKET_VNET_HDR, &on, "PACKET_VNET_HDR")?;
        socket.set_buffer([libc::SO_SNDBUFFORCE, libc::SO_SNDBUF], SEND_BUFFER, "SO_SNDBUF")?;
        let (waiting, outlet) = (Coalescer::new(Layer::Ethernet), outlet.clone());
        Ok(Self { socket: socket.bind()?, waiting, outlet, sent: TxReport::default() })
    }

    /// Longer frames than the interface allows stay alone, because the kernel does not check the length of segments.
    fn may_coalesce(&self, frame: &[u8]) -> bool {
        frame.len() <= ETHERNET_LEN + self.outlet.longest()
    }

    fn send_batch(&mut self) {
        let (socket, sent) = (self.socket.as_raw_fd(), &mut self.sent);
        let pieces: Vec<_> = self.waiting.pieces().collect();
        let mut refused = Vec::new();
        send_all(socket, pieces.iter().map(|piece| piece.bytes), |n, was_sent| match pieces[n] {
            piece if piece.frames > 1 && !was_sent => refused.push(piece),
            piece => sent.note_many(piece.frames, piece.frame_bytes, was_sent),
        });
        for piece in refused {
            let frames = piece.split();
            // A coalesced packet has at most `SEND_BATCH` frames.
            send_all(socket, frames.iter().map(Vec::as_slice), |n, was_sent| {
                sent.note(&frames[n][OFFLOAD_LEN..], was_sent);
            });
        }
        self.waiting.clear();
    }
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

    use super::*;

    struct Discard;

    impl Deliver for Discard {
        fn deliver(&mut self, _frame: &[u8]) {}
    }

    #[test]
    #[ignore = "needs root"]
    fn a_burst_of_large_packets_waits_for_the_worker_and_the_excess_is_counted() {
        inside_as_root(|| {
            ip("link set lo up");
            let mut port = PacketReceive::open("lo", interface_index("lo").unwrap(), false).unwrap();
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
