//! The egress queues of all ports of a switch, and the form in which a packet waits to be resumed.
//!
//! A packet is *deferred* if it cannot go on at once: it is a clone or a replica, it is resubmitted or recirculated, or
//! its egress port has queues. A [`DeferredPacket`] has all that a worker (a thread that processes packets) needs to
//! resume it. That may include its *slots*, the 64-bit words with its fields.
//!
//! ```text
//!   any worker: ingress ─ push ─▶ the port's PortQueues, one for each priority ─ serve ─▶ one worker: egress
//! ```
//! A single worker, always the same, dequeues packets and runs them: packets of a flow could overtake each other
//! otherwise. A port has queues only if they were configured, and a packet for any other port continues at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::layout::{Field, Slot};
use crate::program::Program;
use crate::queue::{Dequeued, PortQueues, QueueConfig, QueueStatistics};
use crate::replication::CloneSession;

/// Maximum packets of one port that are run before the next port is served.
const SERVE_BUDGET: usize = 64;

/// In place of a time: no packet is queued.
const NEVER: u64 = u64::MAX;

/// The values of a field list: the metadata that a cloned, resubmitted or recirculated packet keeps.
pub(crate) struct PreservedFields {
    /// Index of the list in the program. The packet keeps nothing if there is no such list.
    list: usize,
    /// The value of each slot of the list's fields.
    words: Vec<u64>,
}

impl PreservedFields {
    /// Takes the values of a field list from a packet's slots.
    pub(crate) fn new(program: &Program, list: usize, slots: &[u64]) -> Self {
        Self { list, words: Self::slots(program, list).map(|slot| slots[usize::from(slot)]).collect() }
    }

    /// Each slot of the list with its value.
    pub(crate) fn values(&self, program: &Program) -> impl Iterator<Item = (Slot, u64)> {
        Self::slots(program, self.list).zip(self.words.iter().copied())
    }

    fn slots(program: &Program, list: usize) -> impl Iterator<Item = Slot> {
        program.field_lists.get(list).into_iter().flatten().flat_map(Field::slots)
    }
}

/// A program's request for clones.
pub(crate) struct CloneRequest {
    pub session: Arc<CloneSession>,
    pub preserved: PreservedFields,
}

/// Position at which a packet is resumed, with its state.
pub(crate) enum Start {
    /// At the parser, as a resubmitted or recirculated packet. `instance` is its `instance_type`.
    Restart { instance: u64, preserved: PreservedFields },
    /// At the parser, as a copy for a clone session.
    IngressClone(CloneRequest),
    /// In egress, with the slots that the packet had after ingress, or that a clone was given.
    Egress(EgressStart),
}

/// The state of a packet that enters egress.
pub(crate) struct EgressStart {
    /// The first instruction.
    pub at: u32,
    /// All slots. The replicas of a packet share them.
    pub slots: Arc<[u64]>,
    pub port: u16,
    /// The `egress_rid` of a replica; `None` for the packet itself.
    pub rid: Option<u16>,
    /// A clone session's class of service. Unless it is 0, it replaces the packet's priority.
    pub class: u16,
}

/// A packet that is resumed later.
pub(crate) struct DeferredPacket {
    pub start: Start,
    pub frame: Arc<[u8]>,
    /// The port that received the frame, even if the program has changed the field.
    pub ingress_port: u16,
    /// Number of the frame's bytes that the parser has consumed.
    pub parsed: usize,
    /// Maximum length of the sent frame.
    pub truncate: usize,
    /// The value for `packet_length`.
    pub length: u64,
    /// Number of times that the packet was cloned, resubmitted or recirculated.
    pub passes: u32,
}

/// A packet in a queue between ingress and egress, with the program that its slots belong to.
pub(crate) struct QueuedPacket {
    pub program: Arc<Program>,
    pub packet: DeferredPacket,
    /// Whether the packet's trace continues after the queue.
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
        let _changing = self.changing.lock();
        let ports = self.ports.load_full();
        if let Some(queues) = ports.get(&port) {
            queues.lock().configure(config);
            return;
        }

        // Workers read the map without a lock, so a new port needs a new map.
        let mut ports = BTreeMap::clone(&ports);
        ports.insert(port, Arc::new(Mutex::new(PortQueues::new(config, self.priorities))));
        self.ports.store(Arc::new(ports));
        self.any.store(true, Ordering::Release);
    }

    /// Queue statistics by port and priority.
    #[must_use]
    pub fn statistics(&self) -> BTreeMap<u16, Vec<QueueStatistics>> {
        self.ports.load().iter().map(|(port, queues)| (*port, queues.lock().statistics())).collect()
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
    pub(crate) fn push(&self, port: u16, priority: u8, packet: QueuedPacket, now: u64) -> bool {
        let ports = self.ports.load();
        let Some(queues) = ports.get(&port) else { return false };
        let mut queues = queues.lock();
        let is_accepted = queues.push(packet, priority, now);
        // Update `due` under the lock, so that a concurrent `serve` sees the deadline in the queue or in `due`.
        self.due.fetch_min(queues.deadline().unwrap_or(NEVER), Ordering::AcqRel);
        is_accepted
    }

    /// Dequeues packets that are due, a limited number for each port, and passes them to `out`, which may enqueue more.
    /// `out` returns the bytes that the port sent for the packet.
    pub(crate) fn serve(&self, now: u64, out: &mut dyn FnMut(u16, Dequeued<QueuedPacket>) -> u64) {
        self.due.store(NEVER, Ordering::Release);
        let ports = self.ports.load_full();
        for (port, queues) in ports.iter() {
            for _ in 0..SERVE_BUDGET {
                // The lock is not held while the packet runs, because the packet may be enqueued here again.
                let Some(dequeued) = queues.lock().pop(now) else { break };
                let sent = out(*port, dequeued);
                queues.lock().sent(sent);
            }

            let queues = queues.lock();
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
