//! A worker thread, which polls its ports and runs each frame to completion.
//!
//! ```text
//!  ports ──receive──▶ pipeline::Worker ──┬─▶ port ──(capture, emulated link)──▶ device
//!  packet-outs (CPU port) ──────────────▶│
//!                                        └─▶ CPU port ──▶ the primary's stream
//! ```
//!
//! Packets for a port with egress queues are queued between ingress and egress. The first worker runs them when they
//! are due ([`pipeline::EgressQueues`]).
//!
//! Workers share only the tables and these queues. All frames of a flow are processed by the same worker: a port's
//! frames are received by one worker, or distributed by IP addresses (see `ports/fanout.rs`). Each
//! worker has its own transmitting half of every port, except where frames need a common order (an emulated link, a
//! capture, a file). Such a port has a home worker, which gets the frames of the other workers in order. So a frame
//! never overtakes another one of its flow.

mod batch;
mod busy_flows;
mod long_connections;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

use self::batch::{BatchContext, FrameReceiver};
use self::busy_flows::BusyFlows;
use crate::entities::config::ForwardingPipeline;
use crate::pipeline;
use crate::ports::handoff::HandoffFrame;
use crate::ports::tx::{PortCounters, TxPort};
use crate::ports::wake::Waker;
use crate::ports::watchdog::DropWatch;
use crate::ports::{PortId, RECEIVE_BUDGET, Receive, Transmit};
use crate::shared::Shared;

/// Maximum packet-outs per round, so that the control plane does not starve the ports.
const INJECT_BUDGET: usize = 64;

/// Maximum wait, and interval at which the ports' losses are read.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// Number of rounds without a frame before the worker sleeps, because a wake-up costs more than a few polls of the
/// rings.
const IDLE_ROUNDS: u32 = 4;

/// A wait after which the worker sleeps again without such rounds, because the next frame is probably as far away.
const LONG_WAIT: Duration = Duration::from_millis(1);

/// Maximum frames sent for other workers per round.
const HANDOFF_BUDGET: usize = 256;

/// One worker's halves of a port.
pub(crate) struct NewPort {
    pub(crate) number: PortId,
    /// The receiving half; `None` if another worker receives from the port.
    pub(crate) receive: Option<Box<dyn Receive>>,
    pub(crate) transmit: TxPort,
}

/// One worker's halves of a device.
pub(crate) struct Halves {
    pub(crate) receive: Option<Box<dyn Receive>>,
    /// `None` if the worker hands its frames to the port's home worker.
    pub(crate) transmit: Option<Box<dyn Transmit>>,
}

/// Another device for an existing port.
pub(crate) struct Replacement {
    pub(crate) number: PortId,
    pub(crate) halves: Halves,
    /// The channel for the previous halves. Closing a packet socket takes milliseconds, which would stall the worker.
    pub(crate) retired: SyncSender<Halves>,
}

struct RxPort {
    number: PortId,
    /// Index of the transmitting half in `Ports::tx`.
    index: usize,
    device: Box<dyn Receive>,
    counters: Arc<PortCounters>,
    watch: DropWatch,
}

const NO_PORT: u16 = u16::MAX;

/// Transmitting halves by port number.
struct Ports {
    tx: Vec<TxPort>,
    /// From port number to index in `tx`.
    index: Vec<u16>,
    new: Receiver<NewPort>,
    /// Receiving halves of ports added during a round. They are polled from the next round on.
    arrived: Vec<RxPort>,
    /// The priority of the frame that the pipeline is sending.
    priority: Arc<AtomicU8>,
}

impl Ports {
    /// The egress port with this number. An unknown port may have been added since the round began, so the channel of
    /// new ports is checked first.
    #[inline]
    fn get(&mut self, number: PortId) -> Option<&mut TxPort> {
        if self.find(number).is_none() {
            self.add_new_ports();
        }
        let index = self.find(number)?;
        self.tx.get_mut(index)
    }

    #[inline]
    fn find(&self, number: PortId) -> Option<usize> {
        self.index.get(usize::from(number)).filter(|&&index| index != NO_PORT).map(|&index| usize::from(index))
    }

    /// Adds the ports in the channel of new ports.
    fn add_new_ports(&mut self) {
        while let Ok(port) = self.new.try_recv() {
            let number = usize::from(port.number);
            if self.index.len() <= number {
                self.index.resize(number + 1, NO_PORT);
            }
            // The index fits 16 bits: port numbers have 16 bits and are distinct, and the drop port and the CPU port
            // are not allowed.
            self.index[number] = self.tx.len() as u16;
            let counters = Arc::clone(&port.transmit.counters);
            if let Some(device) = port.receive {
                self.arrived.push(RxPort {
                    number: port.number,
                    index: self.tx.len(),
                    device,
                    counters,
                    watch: DropWatch::default(),
                });
            }
            self.tx.push(port.transmit);
        }
    }
}

/// The receiving ends of a worker's channels.
pub(crate) struct Channels {
    /// New ports. They are sent before any frame for them.
    pub(crate) new_ports: Receiver<NewPort>,
    /// Other devices for ports that were sent as new ports before.
    pub(crate) replacements: Receiver<Replacement>,
    /// Frames of other workers, to send on ports with this home worker.
    pub(crate) handed: Receiver<HandoffFrame>,
    /// Packet-outs, for one worker only.
    pub(crate) injected: Option<Receiver<Vec<u8>>>,
}

pub(crate) struct PacketWorker {
    shared: Arc<Shared>,
    waker: Arc<Waker>,
    replacements: Receiver<Replacement>,
    handed: Receiver<HandoffFrame>,
    injected: Option<Receiver<Vec<u8>>>,
    /// Index of the worker in the switch.
    number: usize,
    caching: pipeline::FlowCaching,
    /// Counters of pipelines that have been replaced.
    replaced_stats: pipeline::WorkerStats,
    busy_flows: Option<BusyFlows>,
    rx: Vec<RxPort>,
    ports: Ports,
    poll: Vec<libc::pollfd>,
    /// Packets put into egress queues, as of the last wake-up of the worker that dequeues them.
    queued: u64,
    /// The next time at which the ports' losses are read, in nanoseconds since the switch started.
    losses_due: u64,
    /// The current pipeline, and its packet processor.
    current: Option<(Arc<ForwardingPipeline>, pipeline::Worker)>,
}

impl PacketWorker {
    pub(crate) fn new(shared: Arc<Shared>, number: usize, channels: Channels, caching: pipeline::FlowCaching) -> Self {
        let waker = Arc::clone(&shared.wakers[number]);
        let before = pipeline::WorkerStats::default();
        let Channels { new_ports, replacements, handed, injected } = channels;
        let ports =
            Ports { tx: Vec::new(), index: Vec::new(), new: new_ports, arrived: Vec::new(), priority: Arc::default() };
        Self {
            busy_flows: shared.kernel.clone().map(BusyFlows::new),
            shared,
            waker,
            replacements,
            handed,
            injected,
            number,
            caching,
            replaced_stats: before,
            rx: Vec::new(),
            ports,
            poll: Vec::new(),
            queued: 0,
            losses_due: 0,
            current: None,
        }
    }

    pub(crate) fn run(mut self) {
        let mut idle = 0;
        let mut is_quiet = false;
        while !self.shared.stopping.load(Ordering::Acquire) {
            idle = if self.round() > 0 { 0 } else { idle + 1 };
            if idle < IDLE_ROUNDS && !is_quiet {
                std::hint::spin_loop();
                continue;
            }
            idle = 0;
            for port in &mut self.ports.tx {
                port.idle();
            }
            self.waker.fall_asleep();
            // Polls once more, because frames that arrived before `fall_asleep` do not wake the worker.
            if self.round() == 0 && !self.shared.stopping.load(Ordering::Acquire) {
                is_quiet = self.wait() >= LONG_WAIT;
            } else {
                is_quiet = false;
                self.waker.woke_up_without_event();
            }
        }
        for port in &mut self.ports.tx {
            port.idle();
        }
    }

    /// Processes available frames of ports, queues and other threads. Returns their number.
    fn round(&mut self) -> usize {
        self.add_new_receivers();
        self.replace_devices();
        self.follow_pipeline();
        let mut frames = self.send_handed();
        if let Some(injected) = &self.injected {
            let mut forward = BatchContext::new(&self.shared, &mut self.ports, &mut self.current);
            for _ in 0..INJECT_BUDGET {
                let Ok(frame) = injected.try_recv() else { break };
                forward.now = self.shared.now();
                forward.process(self.shared.cpu_port, &frame);
                frames += 1;
            }
        }
        for port in &mut self.rx {
            let forward = BatchContext::new(&self.shared, &mut self.ports, &mut self.current);
            let busy_flows = self.busy_flows.as_mut().filter(|flows| flows.has_port(port.number));
            let mut intake = FrameReceiver {
                forward,
                busy_flows,
                port: port.number,
                index: port.index,
                bytes: 0,
                is_stamped: false,
            };
            let count = port.device.receive(RECEIVE_BUDGET, &mut intake);
            if count > 0 {
                port.counters.received(count as u64, intake.bytes);
                frames += count;
            }
            if port.watch.on_poll(count) {
                port.counters.is_stalled.store(true, Ordering::Relaxed);
            }
        }
        let now = self.shared.now();
        frames += self.poll_egress_queues(now);
        if let Some((pipeline, _)) = &self.current
            && pipeline.dataplane.digests().due().is_some_and(|due| due <= now)
        {
            self.shared.send_digests(pipeline, now);
        }
        if let Some(flows) = &mut self.busy_flows {
            flows.offer(self.current.as_mut().map(|(pipeline, worker)| (&pipeline.dataplane, worker)));
        }
        for port in &mut self.ports.tx {
            port.drive(now);
        }
        if let Some(flows) = &mut self.busy_flows {
            flows.end_round(frames == 0);
        }
        if frames > 0 {
            self.publish_stats();
        }
        if self.losses_due <= now {
            self.losses_due = now + MAX_WAIT.as_nanos() as u64;
            self.count_losses();
        }
        frames
    }

    /// Counts received frames that were lost, looks for stalls, and logs unusable frames.
    fn count_losses(&mut self) {
        for port in &mut self.rx {
            let losses = port.device.take_losses();
            port.counters.lost(&losses);

            port.watch.on_losses(&losses);
            if port.device.has_stalled_part() {
                port.counters.is_stalled.store(true, Ordering::Relaxed);
            }

            if let Some(flows) = &mut self.busy_flows {
                flows.has_losses |= losses.overruns + losses.unusable > 0;
            }
            if let Some(why) = losses.why {
                tracing::warn!(port = port.number, frames = losses.unusable, %why, "received frames are unusable");
            }
        }
    }

    /// Runs packets that are due in egress queues, if this is the first worker. Returns 1 if there were any, else 0.
    fn poll_egress_queues(&mut self, now: u64) -> usize {
        if self.injected.is_none() {
            let queued = self.current.as_ref().map_or(0, |(_, machine)| machine.stats().queued);
            if queued != self.queued {
                self.queued = queued;
                self.shared.wake_first();
            }
            return 0;
        }
        if self.shared.queues.due().is_none_or(|due| due > now) {
            return 0;
        }
        // Another worker may already have a newer pipeline, and may have queued packets for it.
        self.follow_pipeline();
        let mut forward = BatchContext::new(&self.shared, &mut self.ports, &mut self.current);
        forward.now = now;
        forward.serve_queues();
        1
    }

    /// Publishes the pipeline's counters.
    fn publish_stats(&self) {
        let mut stats = self.replaced_stats;
        if let Some((_, machine)) = &self.current {
            stats += machine.stats();
        }
        if let Some(published) = self.shared.worker_stats.get(self.number) {
            *published.lock() = stats;
        }
    }

    fn add_new_receivers(&mut self) {
        self.ports.add_new_ports();
        if !self.ports.arrived.is_empty() {
            self.rx.append(&mut self.ports.arrived);
            self.update_poll_set();
        }
    }

    fn update_poll_set(&mut self) {
        let descriptors = self.rx.iter().flat_map(|port| port.device.descriptors());
        self.poll = descriptors.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 }).collect();
    }

    /// Exchanges the halves of ports that have been closed or opened again.
    fn replace_devices(&mut self) {
        while let Ok(Replacement { number, halves, retired }) = self.replacements.try_recv() {
            // The port itself may still be in its channel.
            self.add_new_receivers();
            let Some(index) = self.ports.find(number) else { continue };
            let tx = &mut self.ports.tx[index];
            let transmit = halves.transmit.map(|device| tx.replace_device(device));
            let position = self.rx.iter().position(|port| port.number == number);
            let mut receive = position.map(|position| self.rx.remove(position).device);
            if let Some(device) = &mut receive {
                tx.counters.lost(&device.take_losses());
            }
            if let Some(device) = halves.receive {
                self.rx.push(RxPort {
                    number,
                    index,
                    device,
                    counters: Arc::clone(&tx.counters),
                    watch: DropWatch::default(),
                });
            }
            if let Some(flows) = &mut self.busy_flows {
                flows.has_losses = true;
            }
            tx.counters.is_stalled.store(false, Ordering::Relaxed);
            self.update_poll_set();
            // The receiver may have been dropped.
            let _ = retired.send(Halves { receive, transmit });
        }
    }

    /// Sends the frames handed over by other workers. Returns their number.
    fn send_handed(&mut self) -> usize {
        for count in 0..HANDOFF_BUDGET {
            let Ok(HandoffFrame { port, frame }) = self.handed.try_recv() else { return count };
            if let Some(port) = self.ports.get(port) {
                port.send(self.shared.now(), &frame);
            }
        }
        HANDOFF_BUDGET
    }

    /// Switches to a newly committed pipeline, between two packets.
    fn follow_pipeline(&mut self) {
        let live = self.shared.live.load();
        let same = match (&*live, &self.current) {
            (None, None) => true,
            (Some(live), Some((current, _))) => Arc::ptr_eq(live, current),
            _ => false,
        };
        if !same {
            if let Some((_, machine)) = &self.current {
                self.replaced_stats += machine.stats();
            }
            self.queued = 0;
            self.current = live.clone().map(|live| {
                let machine = pipeline::Worker::new(&live.dataplane).with_queues(Arc::clone(&self.shared.queues));
                self.ports.priority = pipeline::internal::sent_priority(&machine);
                (live, machine.with_flow_cache(self.caching))
            });
        }
    }

    /// Waits for a port, the waker, or the next deadline of an emulated link, a digest or an egress queue. Returns the
    /// time that it took.
    fn wait(&mut self) -> Duration {
        let now = self.shared.now();
        let digests = self.current.as_ref().and_then(|(pipeline, _)| pipeline.dataplane.digests().due());
        let queues = self.shared.queues.due().filter(|_| self.injected.is_some());
        let deadline = self.ports.tx.iter().filter_map(TxPort::next_deadline).chain(digests).chain(queues).min();
        let wait = deadline.map_or(MAX_WAIT, |d| Duration::from_nanos(d.saturating_sub(now)).min(MAX_WAIT));
        let timeout =
            libc::timespec { tv_sec: wait.as_secs() as libc::time_t, tv_nsec: libc::c_long::from(wait.subsec_nanos()) };
        self.poll.push(libc::pollfd { fd: self.waker.readiness(), events: libc::POLLIN, revents: 0 });
        // SAFETY: a live array of its own length, a live timeout, and no signal mask.
        unsafe {
            libc::ppoll(self.poll.as_mut_ptr(), self.poll.len() as libc::nfds_t, &timeout, std::ptr::null());
        }
        match self.poll.pop() {
            Some(event) if event.revents != 0 => self.waker.woke_up(),
            _ => self.waker.woke_up_without_event(),
        }
        for poll in &self.poll {
            if poll.revents & (libc::POLLERR | libc::POLLNVAL) == 0 {
                continue;
            }
            if let Some(port) = self.rx.iter_mut().find(|p| p.device.descriptors().contains(&poll.fd)) {
                port.device.clear_error();
            }
        }
        Duration::from_nanos(self.shared.now() - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports::{LinkConfig, MemoryPort};

    #[test]
    fn a_new_port_can_send_at_once() {
        let (give, new) = std::sync::mpsc::sync_channel(1);
        let mut ports = Ports { tx: Vec::new(), index: Vec::new(), new, arrived: Vec::new(), priority: Arc::default() };
        assert!(ports.get(7).is_none());
        let (_outside, receive, transmit) = MemoryPort::pair(7, Arc::new(Waker::new().unwrap()));
        let transmit = TxPort::new(Box::new(transmit), &LinkConfig::default(), None, Arc::default());
        give.send(NewPort { number: 7, receive: Some(Box::new(receive)), transmit }).unwrap();
        // During a round, before the worker checks for new ports.
        assert!(ports.get(7).is_some());
        assert_eq!(ports.arrived.len(), 1, "frames from it come in from the next round on");
        assert!(ports.get(6).is_none(), "a lower number that is not a port");
    }
}
