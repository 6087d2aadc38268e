//! The egress queues of a switch, and packets that are resumed later. A port with queues has one [`PortQueues`] between
//! ingress and egress.
//!
//! All workers enqueue packets. A single worker, always the same, dequeues and runs them: packets of a flow could
//! overtake each other otherwise. A packet for a port without queues continues at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};

use crate::program::Program;
use crate::queue::{Dequeued, PortQueues, QueueConfig, QueueStatistics};
use crate::replication::CloneSession;

/// Maximum packets of one port that are run before the next port is served.
const SERVE_BUDGET: usize = 64;

const NEVER: u64 = u64::MAX;

/// The preserved values of a field list.
pub(crate) struct PreservedFields {
    pub list: usize,
    pub words: Vec<u64>,
}

/// Position at which a packet is resumed, with its state.
pub(crate) enum Start {
    /// At the parser, as a resubmitted or recirculated packet with preserved fields.
    Again { instance: u64, kept: PreservedFields },
    /// At the parser, as a copy for a clone session.
    Copy { session: Arc<CloneSession>, kept: PreservedFields },
    /// In egress, at an instruction, with all slots. A class of service other than 0 sets its priority.
    Egress { at: u32, slots: Arc<[u64]>, port: u16, rid: Option<u16>, class: u16 },
}

/// A packet that is resumed later.
pub(crate) struct DeferredPacket {
    pub start: Start,
    pub frame: Arc<[u8]>,
    /// The port that received the frame, even if the program has changed the field.
    pub ingress_port: u16,
    pub parsed: usize,
    pub truncate: usize,
    pub length: u64,
    /// Number of times that the packet was cloned, resubmitted or recirculated.
    pub passes: u32,
}

/// A packet in a queue between ingress and egress, with the program that its slots belong to.
pub(crate) struct QueuedPacket {
    pub program: Arc<Program>,
    pub later: DeferredPacket,
    pub traced: bool,
}

type Port = Arc<Mutex<PortQueues<QueuedPacket>>>;

/// The queues of a switch's ports.
pub struct EgressQueues {
    priorities: u8,
    ports: ArcSwap<BTreeMap<u16, Port>>,
    /// Held while a port is added.
    changing: Mutex<()>,
    /// Whether any port has queues. Checked for every batch, so it avoids a load of `ports`.
    any: AtomicBool,
    /// The time at which the next packet is due, or an earlier one.
    due: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The state is consistent after a panic, because each change enqueues or dequeues one packet.
    mutex.lock()
}

impl EgressQueues {
    /// No queues. A port that is configured later has one for each priority.
    #[must_use]
    pub fn new(priorities: u8) -> Self {
        Self {
            priorities,
            ports: ArcSwap::default(),
            changing: Mutex::default(),
            any: AtomicBool::new(false),
            due: AtomicU64::new(NEVER),
        }
    }

    /// Creates the queues of a port, or changes their depth and rate, as BMv2's `set_queue_depth` and `set_queue_rate`
    /// do for all priorities of a port.
    pub fn configure(&self, port: u16, config: QueueConfig) {
        let _one = lock(&self.changing);
        let ports = self.ports.load_full();
        if let Some(queues) = ports.get(&port) {
            lock(queues).configure(config);
            return;
        }
        let mut ports = BTreeMap::clone(&ports);
        ports.insert(port, Arc::new(Mutex::new(PortQueues::new(config, self.priorities))));
        self.ports.store(Arc::new(ports));
        self.any.store(true, Ordering::Release);
    }

    /// Queue statistics by port and priority.
    #[must_use]
    pub fn statistics(&self) -> BTreeMap<u16, Vec<QueueStatistics>> {
        self.ports.load().iter().map(|(port, queues)| (*port, lock(queues).statistics())).collect()
    }

    /// The time at which the next packet is due, or an earlier one, in nanoseconds of the packet clock.
    #[inline]
    #[must_use]
    pub fn due(&self) -> Option<u64> {
        Some(self.due.load(Ordering::Acquire)).filter(|due| *due != NEVER)
    }

    /// Whether any port has queues.
    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Whether this port has queues.
    pub(crate) fn has(&self, port: u16) -> bool {
        self.ports.load().contains_key(&port)
    }

    /// Enqueues a packet for its port. False if the queue was full.
    pub(crate) fn push(&self, port: u16, priority: u8, parked: QueuedPacket, now: u64) -> bool {
        let ports = self.ports.load();
        let Some(queues) = ports.get(&port) else { return false };
        let mut queues = lock(queues);
        let taken = queues.push(parked, priority, now);
        // Update `due` under the lock, so that a concurrent `serve` sees the deadline in the queue or in `due`.
        self.due.fetch_min(queues.deadline().unwrap_or(NEVER), Ordering::AcqRel);
        taken
    }

    /// Dequeues packets that are due, a limited number for each port, and passes them to `out`, which may enqueue more.
    /// `out` returns the bytes that the port sent for the packet.
    pub(crate) fn serve(&self, now: u64, out: &mut dyn FnMut(u16, Dequeued<QueuedPacket>) -> u64) {
        self.due.store(NEVER, Ordering::Release);
        let ports = self.ports.load_full();
        for (port, queues) in ports.iter() {
            for _ in 0..SERVE_BUDGET {
                // The lock is not held while the packet runs, because the packet may be enqueued here again.
                let Some(dequeued) = lock(queues).pop(now) else { break };
                let sent = out(*port, dequeued);
                lock(queues).sent(sent);
            }
            let queues = lock(queues);
            self.due.fetch_min(queues.deadline().unwrap_or(NEVER), Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_has_queues_once_it_was_given_some() {
        let queues = EgressQueues::new(2);
        assert!(!queues.any() && !queues.has(1) && queues.due().is_none());
        queues.configure(1, QueueConfig::default());
        assert!(queues.any() && queues.has(1) && !queues.has(2));
        assert_eq!(queues.statistics(), [(1, vec![QueueStatistics::default(); 2])].into());
    }
}
