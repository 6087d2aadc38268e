//! The sending path of a port: shaper, capture, emulated link, device, statistics.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dmux_p4rt::port_faults::PortFaults;
use dmux_wire::offload::Train;
use parking_lot::{Mutex, MutexGuard};

use super::link::{Link, LinkConfig, Verdict};
use super::observer::Observer;
use super::shaper::{Line, Shaper};
use super::watchdog::Progress;
use super::{PortId, RxErrors, Transmit, TxReport};
use crate::kernel_path::KernelPath;
use crate::pipeline::internal::kernel::PortTotals;

/// Maximum time that a read of statistics waits for frames that are being sent. The limit is needed because a busy
/// worker always has some.
const MAX_SENDING_WAIT: Duration = Duration::from_millis(1);

/// Statistics of a port since it was added. They are consistent with each other only while the port is idle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortStatistics {
    pub received_frames: u64,
    /// Bytes received, as Ethernet frames without FCS.
    pub received_bytes: u64,
    /// Frames dropped by the operating system because the switch was too slow.
    pub receive_drops: u64,
    /// Frames sent, including those that the emulated link has dropped.
    pub sent_frames: u64,
    /// Bytes sent, as Ethernet frames without FCS.
    pub sent_bytes: u64,
    /// Frames that the emulated link has lost at random.
    pub link_losses: u64,
    /// Frames dropped because the queue of the shaper or of the emulated link was full.
    pub queue_drops: u64,
    /// Frames that the device did not accept: too long, no buffer space, or interface down.
    pub send_failures: u64,
}

impl AddAssign for PortStatistics {
    fn add_assign(&mut self, other: Self) {
        self.received_frames += other.received_frames;
        self.received_bytes += other.received_bytes;
        self.receive_drops += other.receive_drops;
        self.sent_frames += other.sent_frames;
        self.sent_bytes += other.sent_bytes;
        self.link_losses += other.link_losses;
        self.queue_drops += other.queue_drops;
        self.send_failures += other.send_failures;
    }
}

/// Counters of all ports, one set for each worker.
#[derive(Debug, Default)]
pub(crate) struct AllPortCounters {
    workers: Mutex<BTreeMap<PortId, Vec<Arc<PortCounters>>>>,
    /// Weak, because the kernel path has the pipeline, which has these counters.
    kernel: std::sync::Weak<KernelPath>,
}

impl AllPortCounters {
    pub(crate) fn with(kernel: Option<&Arc<KernelPath>>) -> Self {
        Self { workers: Mutex::default(), kernel: kernel.map(Arc::downgrade).unwrap_or_default() }
    }

    pub(crate) fn ports(&self) -> MutexGuard<'_, BTreeMap<PortId, Vec<Arc<PortCounters>>>> {
        self.workers.lock()
    }

    /// Statistics of each port, summed over workers and the kernel path.
    pub(crate) fn statistics(&self) -> BTreeMap<PortId, PortStatistics> {
        let kernel = self.kernel.upgrade().map(|path| path.collect()).unwrap_or_default();
        let sum = |number, counters: &Vec<Arc<PortCounters>>| {
            let PortTotals { received: [received_frames, received_bytes], sent: [sent_frames, sent_bytes] } =
                kernel.get(&number).copied().unwrap_or_default();
            let mut sum = PortStatistics {
                received_frames,
                received_bytes,
                sent_frames,
                sent_bytes,
                ..PortStatistics::default()
            };
            counters.iter().for_each(|worker| sum += worker.read());
            sum
        };
        self.ports().iter().map(|(number, counters)| (*number, sum(*number, counters))).collect()
    }

    /// For each port, received frames with invalid offload metadata.
    pub(crate) fn receive_errors(&self) -> BTreeMap<PortId, u64> {
        self.faults().into_iter().map(|(number, faults)| (number, faults.unusable)).collect()
    }

    /// The line behind each port.
    pub(crate) fn lines(&self) -> BTreeMap<PortId, Arc<Line>> {
        self.ports().iter().filter_map(|(number, workers)| Some((*number, workers.first()?.line.clone()))).collect()
    }

    /// The faults of each port.
    pub(crate) fn faults(&self) -> BTreeMap<PortId, PortFaults> {
        let has_lost_kernel_path = self.kernel.upgrade().is_some_and(|path| path.maps.is_bypassed());
        self.ports().iter().map(|(number, workers)| (*number, faults(workers, has_lost_kernel_path))).collect()
    }
}

fn faults(workers: &[Arc<PortCounters>], has_lost_kernel_path: bool) -> PortFaults {
    let ms_ago = |at: Instant| at.elapsed().as_millis() as u64;
    let mut faults = PortFaults::default();
    faults.has_lost_kernel_path = has_lost_kernel_path;
    faults.stalls = workers.iter().map(|worker| worker.stalls.load(Ordering::Relaxed)).sum();
    faults.last_stall_ms = workers.iter().filter_map(|worker| *worker.last_stall.lock()).max().map(ms_ago);
    faults.unusable = workers.iter().map(|worker| worker.receive_errors.load(Ordering::Relaxed)).sum();
    faults.last_unusable_ms = workers.iter().filter_map(|worker| *worker.last_unusable.lock()).max().map(ms_ago);
    faults
}

/// The progress of these workers at a port.
pub(crate) fn progress(workers: &[Arc<PortCounters>]) -> Progress {
    let mut progress = Progress::default();
    for worker in workers {
        // Acquire: the frames of all polls before that reading are counted.
        progress.readings.push(worker.loss_readings.load(Ordering::Acquire));
        progress.frames +=
            worker.received_frames.load(Ordering::Relaxed) + worker.receive_errors.load(Ordering::Relaxed);
    }
    progress
}

/// One worker's counters for [`PortStatistics`]. Only that worker writes them, except for the stalls.
#[derive(Debug, Default)]
pub(crate) struct PortCounters {
    /// The same for all workers.
    pub(crate) line: Arc<Line>,
    received_frames: AtomicU64,
    received_bytes: AtomicU64,
    receive_drops: AtomicU64,
    receive_errors: AtomicU64,
    sent_frames: AtomicU64,
    sent_bytes: AtomicU64,
    /// The device has frames that are not counted yet as sent or failed.
    sending: AtomicBool,
    link_losses: AtomicU64,
    queue_drops: AtomicU64,
    send_failures: AtomicU64,
    loss_readings: AtomicU64,
    last_unusable: Mutex<Option<Instant>>,
    /// The worker's request to reopen the port.
    pub(crate) is_stalled: AtomicBool,
    stalls: AtomicU64,
    last_stall: Mutex<Option<Instant>>,
}

/// A load and a store suffice instead of an atomic addition, because only one thread writes.
fn add(counter: &AtomicU64, n: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
}

impl PortCounters {
    pub(crate) fn on(line: &Arc<Line>) -> Arc<Self> {
        Arc::new(Self { line: Arc::clone(line), ..Self::default() })
    }

    pub(crate) fn received(&self, frames: u64, bytes: u64) {
        add(&self.received_frames, frames);
        add(&self.received_bytes, bytes);
    }

    pub(crate) fn lost(&self, losses: &RxErrors) {
        add(&self.receive_drops, losses.overruns);
        add(&self.receive_errors, losses.unusable);
        if losses.unusable > 0 {
            *self.last_unusable.lock() = Some(Instant::now());
        }
        self.loss_readings.fetch_add(1, Ordering::Release);
    }

    /// Counts a stall of the port. Returns the time of the one before.
    pub(crate) fn stalled(&self) -> Option<Instant> {
        self.stalls.fetch_add(1, Ordering::Relaxed);
        self.last_stall.lock().replace(Instant::now())
    }

    fn sent(&self, sent: TxReport) {
        add(&self.sent_frames, sent.frames);
        add(&self.sent_bytes, sent.bytes);
        add(&self.send_failures, sent.failures);
    }

    pub(crate) fn read(&self) -> PortStatistics {
        // A program may receive a frame and read the statistics before the system call that sent the frame has
        // returned. Waiting makes sure that the frame is counted.
        let until = Instant::now() + MAX_SENDING_WAIT;
        // Acquire: counts written before the flag was cleared are visible.
        while self.sending.load(Ordering::Acquire) && Instant::now() < until {
            std::thread::yield_now();
        }
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PortStatistics {
            received_frames: get(&self.received_frames),
            received_bytes: get(&self.received_bytes),
            receive_drops: get(&self.receive_drops),
            sent_frames: get(&self.sent_frames),
            sent_bytes: get(&self.sent_bytes),
            link_losses: get(&self.link_losses),
            queue_drops: get(&self.queue_drops),
            send_failures: get(&self.send_failures),
        }
    }
}

pub(crate) struct TxPort {
    device: Box<dyn Transmit>,
    shaper: Shaper,
    link: Option<Link>,
    pub(crate) observer: Option<Box<Observer>>,
    pub(crate) counters: Arc<PortCounters>,
}

impl TxPort {
    pub(crate) fn new(
        device: Box<dyn Transmit>,
        link: &LinkConfig,
        observer: Option<Box<Observer>>,
        counters: Arc<PortCounters>,
    ) -> Self {
        let link = (!link.is_plain()).then(|| Link::new(link));
        Self { device, shaper: Shaper::new(Arc::clone(&counters.line)), link, observer, counters }
    }

    /// Sends a frame, through the emulated link if there is one. The capture has frames before the link drops or delays
    /// them, like a capture on the sending interface. `now`, here and below: nanoseconds since the switch started.
    #[inline]
    pub(crate) fn send(&mut self, now: u64, frame: &[u8]) {
        if let Some(observer) = &mut self.observer {
            observer.sent(frame);
        }
        match &mut self.link {
            None => {
                self.counters.sending.store(true, Ordering::Relaxed);
                self.device.transmit(frame);
            }
            Some(link) => {
                let dropped = match link.push(now, frame) {
                    Verdict::Queued => return,
                    Verdict::Lost => &self.counters.link_losses,
                    Verdict::QueueFull => &self.counters.queue_drops,
                };
                add(dropped, 1);
                let mut sent = TxReport::default();
                sent.note(frame, true);
                self.counters.sent(sent);
            }
        }
    }

    /// As [`send`](Self::send), when the line is free for a frame of this priority.
    #[inline]
    pub(crate) fn send_shaped(&mut self, now: u64, priority: u8, frame: &[u8]) {
        if self.shaper.passes(now, priority, 1, frame.len()) {
            self.send(now, frame);
        } else if !self.shaper.push(priority, frame) {
            add(&self.counters.queue_drops, 1);
        }
    }

    /// As [`send_shaped`](Self::send_shaped), for each frame of a train.
    pub(crate) fn send_train(&mut self, now: u64, priority: u8, train: &Train<'_>) {
        let needs_frames = self.observer.is_some() || self.link.is_some();
        if needs_frames || !self.shaper.passes(now, priority, train.frames(), train.first().len()) {
            return train.for_each_frame(|frame| self.send_shaped(now, priority, frame));
        }
        self.counters.sending.store(true, Ordering::Relaxed);
        self.device.transmit_train(train);
    }

    /// Sends frames that are due in the shaper and on the emulated link, and flushes the device.
    pub(crate) fn drive(&mut self, now: u64) {
        while let Some(frame) = self.shaper.pop(now) {
            self.send(now, &frame);
        }
        if let Some(link) = &mut self.link {
            let (device, under_way) = (&mut self.device, &self.counters.sending);
            link.deliver_due(now, &mut |frame| {
                under_way.store(true, Ordering::Relaxed);
                device.transmit(frame);
            });
        }
        if self.counters.sending.load(Ordering::Relaxed) {
            self.counters.sent(self.device.flush_counted());
            self.counters.sending.store(false, Ordering::Release);
        }
        self.shaper.publish();
    }

    /// Continues on another device, and returns the previous one. Frames on the emulated link stay there.
    pub(crate) fn replace_device(&mut self, device: Box<dyn Transmit>) -> Box<dyn Transmit> {
        self.counters.sent(self.device.flush_counted());
        std::mem::replace(&mut self.device, device)
    }

    /// The time at which the next frame is due.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.link.as_ref().and_then(Link::next_deadline).into_iter().chain(self.shaper.next_deadline()).min()
    }

    /// Flushes the capture. Called when the worker is idle.
    pub(crate) fn idle(&mut self) {
        if let Some(observer) = &mut self.observer {
            observer.flush();
        }
    }
}
