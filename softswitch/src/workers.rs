//! The worker threads, and the distribution of ports over them.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::JoinHandle;

use crate::pipeline::FlowCaching;
use crate::ports::handoff::{HANDOFF_QUEUE, HandoffFrame, HandoffTransmit};
use crate::ports::observer::Observer;
use crate::ports::tx::{PortCounters, TxPort};
use crate::ports::wake::Waker;
use crate::ports::{ClosedTransmit, LinkConfig, PortError, PortId, Receive, Transmit};
use crate::shared::Shared;
use crate::worker::{Channels, Halves, NewPort, PacketWorker, Replacement};

/// Maximum number of worker threads.
pub const MAX_WORKERS: usize = 64;

/// Maximum ports queued for a worker, which accepts them at once.
const PORT_QUEUE: usize = 64;

pub(crate) struct Workers(Vec<WorkerHandle>);

/// The channels to a worker, and its thread.
struct WorkerHandle {
    new_ports: SyncSender<NewPort>,
    replacements: SyncSender<Replacement>,
    handed: SyncSender<HandoffFrame>,
    waker: Arc<Waker>,
    thread: Option<JoinHandle<()>>,
}

/// A port that the workers have.
pub(crate) struct AttachedPort {
    pub(crate) number: PortId,
    /// Each worker's counters.
    pub(crate) counters: Vec<Arc<PortCounters>>,
    /// Those of the workers that receive from the port.
    pub(crate) receivers: Vec<Arc<PortCounters>>,
    /// The workers in the order in which they get halves: the home worker first.
    workers: Vec<(SyncSender<Replacement>, Arc<Waker>)>,
    /// Numbers of the halves that the workers use.
    pub(crate) receive_halves: usize,
    pub(crate) transmit_halves: usize,
    /// Whether it has neither an emulated link nor a capture.
    pub(crate) is_plain: bool,
}

impl AttachedPort {
    /// Gives the workers the halves of another device. Returns when the previous halves are closed.
    pub(crate) fn replace(&self, receive: Vec<Box<dyn Receive>>, transmit: Vec<Box<dyn Transmit>>) {
        let mut receive = receive.into_iter();
        let mut transmit = transmit.into_iter();
        let (retired, previous) = mpsc::sync_channel(self.workers.len());
        for (replacements, waker) in &self.workers {
            let halves = Halves { receive: receive.next(), transmit: transmit.next() };
            // An error means that the worker has ended.
            let _ = replacements.send(Replacement { number: self.number, halves, retired: retired.clone() });
            waker.wake();
        }
        drop(retired);
        previous.into_iter().for_each(drop);
    }

    /// Closes the device. Frames for the port count as send failures until it has another one.
    pub(crate) fn close(&self) {
        let closed = (0..self.transmit_halves).map(|_| ClosedTransmit::default()).collect();
        self.replace(Vec::new(), crate::ports::transmitting(closed));
    }
}

/// Reports the end of a worker when dropped: a regular end, or a panic that unwinds its thread.
struct EndNotifier(Arc<Shared>);

impl Drop for EndNotifier {
    fn drop(&mut self) {
        self.0.worker_ended.send_replace(true);
    }
}

impl Workers {
    /// Starts a worker for each waker of the switch. The first one processes packet-outs.
    pub(crate) fn start(shared: &Arc<Shared>, injected: Receiver<Vec<u8>>, caching: FlowCaching) -> io::Result<Self> {
        let mut injected = Some(injected);
        let start = |(number, waker): (usize, &Arc<Waker>)| {
            let (new_ports, new_ports_out) = mpsc::sync_channel(PORT_QUEUE);
            let (replacements, replacements_out) = mpsc::sync_channel(PORT_QUEUE);
            let (handed, handed_out) = mpsc::sync_channel(HANDOFF_QUEUE);
            let channels = Channels {
                new_ports: new_ports_out,
                replacements: replacements_out,
                handed: handed_out,
                injected: injected.take(),
            };
            let end = EndNotifier(Arc::clone(shared));
            let worker = PacketWorker::new(Arc::clone(shared), number, channels, caching);
            let thread = std::thread::Builder::new().name(format!("dmux-packets-{number}")).spawn(move || {
                let _end = end;
                worker.run();
            })?;
            Ok(WorkerHandle { new_ports, replacements, handed, waker: Arc::clone(waker), thread: Some(thread) })
        };
        shared.wakers.iter().enumerate().map(start).collect::<io::Result<_>>().map(Self)
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// The port's home worker. It receives from a port with a single receiving half, and sends for a port on which all
    /// frames must stay in order.
    fn home_worker(&self, port: PortId) -> usize {
        // Distributes consecutive numbers evenly, and also even ones.
        (usize::from(port) + usize::from(port) / 2) % self.0.len()
    }

    pub(crate) fn home_waker(&self, port: PortId) -> Arc<Waker> {
        Arc::clone(&self.0[self.home_worker(port)].waker)
    }

    /// Gives each worker its halves of a port.
    pub(crate) fn attach(
        &self,
        number: PortId,
        receive: Vec<Box<dyn Receive>>,
        transmit: Vec<Box<dyn Transmit>>,
        line: crate::ports::shaper::Line,
        link: &LinkConfig,
        mut observer: Option<Box<Observer>>,
    ) -> Result<AttachedPort, PortError> {
        let (workers, home) = (self.0.len(), self.home_worker(number));
        let everywhere = link.is_plain() && observer.is_none() && transmit.len() == workers;
        let dealt_out = receive.len() == workers;
        let receive_halves = receive.len();
        let transmit_halves = if everywhere { workers } else { 1 };
        let mut channels = Vec::new();
        let mut receivers = Vec::new();
        let (mut receive, mut transmit) = (receive.into_iter(), transmit.into_iter());
        let line = Arc::new(line);
        let counters: Vec<_> = (0..workers).map(|_| PortCounters::on(&line)).collect();
        // The home worker first, because it must have the port before other workers hand frames to it.
        for worker in (0..workers).map(|n| (home + n) % workers) {
            let at_home = worker == home;
            let receive = if at_home || dealt_out { receive.next() } else { None };
            let half = if at_home || everywhere { transmit.next() } else { None };
            let counters = Arc::clone(&counters[worker]);
            if receive.is_some() {
                receivers.push(Arc::clone(&counters));
            }
            let transmit = match half {
                Some(half) => TxPort::new(half, link, observer.take(), counters),
                None => {
                    let WorkerHandle { handed, waker, .. } = &self.0[home];
                    let half = HandoffTransmit::new(number, handed.clone(), Arc::clone(waker));
                    TxPort::new(Box::new(half), &LinkConfig::default(), None, counters)
                }
            };
            let WorkerHandle { new_ports, replacements, waker, .. } = &self.0[worker];
            new_ports.send(NewPort { number, receive, transmit }).map_err(|_| PortError::Stopped)?;
            waker.wake();
            channels.push((replacements.clone(), Arc::clone(waker)));
        }
        Ok(AttachedPort {
            number,
            counters,
            receivers,
            workers: channels,
            receive_halves,
            transmit_halves,
            is_plain: everywhere,
        })
    }

    /// Waits for the end of all workers. `stopping` must be set.
    pub(crate) fn join(&mut self) {
        for thread in self.0.iter_mut().filter_map(|worker| worker.thread.take()) {
            if thread.join().is_err() {
                tracing::error!("a packet thread has panicked");
            }
        }
    }
}
