//! The receiving and transmitting halves of an AF_XDP port. Both lock a queue once for a batch of frames, and not while
//! the pipeline runs, because it may send on the same port.

use std::mem;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dmux_wire::ethernet;
use xdp::slab::{HeapSlab, Slab};

use super::XdpPort;
use super::queue::Buffers;
use crate::pipeline::PREFETCH_DISTANCE;
use crate::pipeline::internal::{CACHE_LINE, prefetch};
use crate::ports::carrier::InterfaceState;
use crate::ports::offload::complete_partial_checksum;
use crate::ports::packet::ETHERNET_LEN;
use crate::ports::{Deliver, RECEIVE_BUDGET, Receive, RxErrors, Transmit, TxReport};

/// Maximum frames that are sent together.
const SEND_BATCH: usize = 64;
const VLAN_TAG_LEN: usize = 4;
/// Minimum interval of the polls of a busy port, like a card's interrupt moderation. Each poll takes the rings' cache
/// lines from the processor that fills them, and each batch costs a system call.
const MODERATION: Duration = Duration::from_micros(30);
/// Polls in a row that have found frames, from which a port is busy.
const BUSY_POLLS: u32 = 4;

/// One worker's queues, and its share of the frames that pass to the kernel.
pub(super) struct XdpReceive {
    port: Arc<XdpPort>,
    queues: Vec<usize>,
    passed: Box<dyn Receive>,
    buffers: Buffers,
    busy_polls: u32,
    next_poll: Option<Instant>,
}

impl XdpReceive {
    pub(super) fn new(port: Arc<XdpPort>, queues: Vec<usize>, passed: Box<dyn Receive>) -> Self {
        Self {
            port,
            queues,
            passed,
            buffers: Buffers(HeapSlab::with_capacity(RECEIVE_BUDGET)),
            busy_polls: 0,
            next_poll: None,
        }
    }

    /// Delivers a batch of one queue's frames, and returns their number.
    fn receive_from(&mut self, queue: usize, deliver: &mut dyn Deliver) -> usize {
        let queue = &self.port.queues[queue];
        // SAFETY: this half owns the port, which has the queue.
        unsafe { queue.lock().receive(&mut self.buffers) };
        if self.buffers.0.is_empty() {
            return 0;
        }
        let mut frames = [const { None }; RECEIVE_BUDGET];
        let count = self.buffers.0.len().min(RECEIVE_BUDGET);
        for place in &mut frames[..count] {
            *place = self.buffers.0.pop_back();
            // Another processor or the device has written the headers.
            place.iter().flat_map(|frame| frame.iter().step_by(CACHE_LINE).take(2)).for_each(prefetch);
        }
        deliver.arrived();
        frames.iter().take(PREFETCH_DISTANCE).flatten().for_each(|frame| deliver.prefetch(frame));
        for n in 0..count {
            if let Some(Some(later)) = frames.get(n + PREFETCH_DISTANCE) {
                deliver.prefetch(later);
            }
            let Some(mut frame) = frames[n].take() else { continue };
            if self.port.has_partial_checksums {
                complete_partial_checksum(&mut frame);
            }
            deliver.deliver(&frame);
            self.buffers.0.push_front(frame);
        }
        // SAFETY: the buffers were received above. Those of earlier calls have all been released.
        unsafe { queue.lock().release(&mut self.buffers) };
        count
    }
}

impl Receive for XdpReceive {
    fn receive(&mut self, budget: usize, deliver: &mut dyn Deliver) -> usize {
        while self.next_poll.is_some_and(|due| Instant::now() < due) {
            std::hint::spin_loop();
        }
        let polled = (self.busy_polls >= BUSY_POLLS).then(Instant::now);
        let redirected: usize = (0..self.queues.len()).map(|n| self.receive_from(self.queues[n], deliver)).sum();
        self.busy_polls = if redirected > 0 { self.busy_polls.saturating_add(1) } else { 0 };
        self.next_poll = polled.filter(|_| (2..budget / 2).contains(&redirected)).map(|polled| polled + MODERATION);
        redirected + self.passed.receive(budget, deliver)
    }

    fn readiness(&self) -> Option<RawFd> {
        self.passed.readiness()
    }

    fn descriptors(&self) -> Vec<RawFd> {
        self.queues
            .iter()
            .map(|queue| self.port.queues[*queue].lock().descriptor())
            .chain(self.passed.descriptors())
            .collect()
    }

    fn clear_error(&mut self) {
        for descriptor in self.descriptors() {
            // SAFETY: the queues keep their sockets open.
            let _ = rustix::net::sockopt::socket_error(unsafe { std::os::fd::BorrowedFd::borrow_raw(descriptor) });
        }
    }

    fn take_losses(&mut self) -> RxErrors {
        // The worker calls this at intervals even while it is idle, so no frame waits for the next one to be sent.
        for queue in &self.queues {
            self.port.queues[*queue].lock().resume_sending();
        }

        let mut losses = self.passed.take_losses();
        losses.overruns += self.queues.iter().map(|queue| self.port.queues[*queue].lock().take_drops()).sum::<u64>();
        losses
    }

    fn has_stalled_part(&self) -> bool {
        self.passed.has_stalled_part()
    }
}

/// The transmitting half of one queue.
pub(super) struct XdpTransmit {
    port: Arc<XdpPort>,
    queue: usize,
    empty: Buffers,
    waiting: Buffers,
    waiting_bytes: usize,
    outlet: InterfaceState,
    sent: TxReport,
}

impl XdpTransmit {
    pub(super) fn new(port: Arc<XdpPort>, queue: usize, outlet: InterfaceState) -> Self {
        let [empty, waiting] = [(); 2].map(|()| Buffers(HeapSlab::with_capacity(SEND_BATCH)));
        Self { port, queue, empty, waiting, waiting_bytes: 0, outlet, sent: TxReport::default() }
    }

    /// Whether the interface can send the frame now. AF_XDP does not check this, and would keep frames for an
    /// interface that is down.
    fn is_sendable(&self, frame: &[u8]) -> bool {
        let is_tagged = frame.get(ETHERNET_LEN - 2..ETHERNET_LEN) == Some(&ethernet::VLAN.to_be_bytes());
        let longest = ETHERNET_LEN + self.outlet.mtu() + if is_tagged { VLAN_TAG_LEN } else { 0 };
        (ETHERNET_LEN..=longest.min(self.port.max_frame)).contains(&frame.len()) && !self.outlet.is_down()
    }

    /// Sends the waiting frames, and takes new buffers.
    fn send_batch(&mut self) {
        let count = self.waiting.0.len();
        let bytes = mem::take(&mut self.waiting_bytes);
        let mut queue = self.port.queues[self.queue].lock();
        // SAFETY: all buffers of this half are from this queue.
        let dropped = unsafe { queue.send(&mut self.waiting) };
        // SAFETY: this half owns the port, which has the queue.
        unsafe { queue.allocate(&mut self.empty) };
        // The kernel does not report which frames it has dropped, so they count with the mean length.
        self.sent.note_many(count - dropped, bytes - bytes * dropped / count.max(1), true);
        self.sent.note_many(dropped, 0, false);
    }
}

impl Transmit for XdpTransmit {
    fn transmit(&mut self, frame: &[u8]) {
        if self.empty.0.is_empty() {
            self.send_batch();
        }
        let Some(mut buffer) = self.is_sendable(frame).then(|| self.empty.0.pop_back()).flatten() else {
            return self.sent.note(frame, false);
        };
        // The frame fits, because it is not longer than `max_frame`.
        let _ = buffer.append(frame);
        self.waiting.0.push_front(buffer);
        self.waiting_bytes += frame.len();
    }

    fn flush(&mut self) -> u64 {
        self.flush_counted().failures
    }

    fn flush_counted(&mut self) -> TxReport {
        self.send_batch();
        mem::take(&mut self.sent)
    }
}
