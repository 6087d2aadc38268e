//! The egress queues of one port, which limit its rate as those of BMv2, P4's reference switch, do. This is a pure
//! state machine that takes the time as an argument. [`EgressQueues`](crate::EgressQueues) has one for each port with
//! queues. It calls `push` after ingress, `pop` when a packet is due, and `sent` once egress has told the packet's
//! length.
//!
//! ```text
//!             priority 2 ─▶ [ … depth ] ─ rate ─┐
//!   push ──▶  priority 1 ─▶ [ … depth ] ─ rate ─┼─▶ pop: the highest priority with a packet that is due ─▶ link
//!             priority 0 ─▶ [ … depth ] ─ rate ─┘
//! ```
//! Each priority is a separate queue, with the port's depth and rate for itself. A packet's departure time is set on
//! arrival: at once, or one packet interval after the previous packet. The link after the queues, which BMv2 does not
//! have, sends one packet after the other at its rate, with strict priority. Time is in nanoseconds of any clock.

use std::collections::VecDeque;

/// Default depth of a queue in packets, as in BMv2.
pub const DEFAULT_QUEUE_DEPTH: usize = 64;
/// Maximum depth of a queue. Headers and frame of each queued packet are kept in memory.
pub const MAX_QUEUE_DEPTH: usize = 16_384;
/// Maximum packet rate: above it, the packet interval is less than a nanosecond.
pub const MAX_QUEUE_RATE: u64 = NANOSECONDS;

const NANOSECONDS: u64 = 1_000_000_000;

/// Egress queue limits of one port. They apply to each priority separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueConfig {
    /// Packets per second; `None` for no limit.
    pub packets_per_second: Option<u64>,
    /// Rate of the link after the queues in bits per second, shared by all priorities and counted over whole frames as
    /// sent; `None` for no limit.
    pub link_bits_per_second: Option<u64>,
    /// Maximum queued packets; further ones are dropped. At most [`MAX_QUEUE_DEPTH`].
    pub depth: usize,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self { packets_per_second: None, link_bits_per_second: None, depth: DEFAULT_QUEUE_DEPTH }
    }
}

/// Statistics of one priority's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStatistics {
    /// Packets in the queue.
    pub depth: usize,
    /// Packets enqueued so far.
    pub queued: u64,
    /// Packets dropped so far because the queue was full.
    pub dropped: u64,
}

/// A packet in a queue.
#[derive(Debug)]
struct Waiting<T> {
    item: T,
    /// Time of arrival.
    since: u64,
    /// Queue depth at its arrival.
    depth: usize,
    /// Its earliest departure time.
    due: u64,
}

/// The queue of one priority.
#[derive(Debug)]
struct PriorityQueue<T> {
    waiting: VecDeque<Waiting<T>>,
    /// The earliest departure time of the next packet.
    next_departure: u64,
    queued: u64,
    dropped: u64,
}

/// A packet taken from a queue.
#[derive(Debug, PartialEq, Eq)]
pub struct Dequeued<T> {
    /// The queued item.
    pub item: T,
    /// The priority of its queue.
    pub priority: u8,
    /// Time of arrival.
    pub since: u64,
    /// Queue depth at its arrival.
    pub enq_depth: usize,
    /// Queue depth after its departure.
    pub deq_depth: usize,
}

/// The queues of one port.
#[derive(Debug)]
pub struct PortQueues<T> {
    config: QueueConfig,
    /// A queue for each priority, lowest first.
    queues: Vec<PriorityQueue<T>>,
    /// The time at which the link has sent all packets handed to it.
    link_free_at: u64,
}

impl<T> PortQueues<T> {
    /// Empty queues, one for each priority from 0, the lowest.
    #[must_use]
    pub fn new(config: QueueConfig, priorities: u8) -> Self {
        let empty = |_| PriorityQueue { waiting: VecDeque::new(), next_departure: 0, queued: 0, dropped: 0 };
        let mut port = Self { config, queues: (0..priorities.max(1)).map(empty).collect(), link_free_at: 0 };
        port.configure(config);
        port
    }

    /// Changes depth and rate for later packets. Queued packets keep their departure times.
    pub fn configure(&mut self, config: QueueConfig) {
        self.config = QueueConfig { depth: config.depth.min(MAX_QUEUE_DEPTH), ..config };
    }

    /// Enqueues a packet. A priority without a queue uses the highest queue. False if the queue was full and the packet
    /// is dropped.
    pub fn push(&mut self, item: T, priority: u8, now: u64) -> bool {
        let is_idle = self.queues.iter().all(|queue| queue.waiting.is_empty());
        let index = usize::from(priority).min(self.queues.len() - 1);
        let queue = &mut self.queues[index];
        let depth = queue.waiting.len();
        if depth >= self.config.depth {
            queue.dropped += 1;
            return false;
        }
        queue.queued += 1;

        // Idle time of the link is not credited. While packets are queued, a late call of `pop` costs no link time.
        if is_idle {
            self.link_free_at = self.link_free_at.max(now);
        }

        let due = queue.next_departure.max(now);
        let interval = self.config.packets_per_second.map_or(0, |rate| NANOSECONDS / rate.max(1));
        queue.next_departure = due.saturating_add(interval);
        queue.waiting.push_back(Waiting { item, since: now, depth, due });
        true
    }

    /// The next packet: of the highest priority among those that are due.
    pub fn pop(&mut self, now: u64) -> Option<Dequeued<T>> {
        if self.config.link_bits_per_second.is_some() && self.link_free_at > now {
            return None;
        }

        let has_due_packet = |queue: &PriorityQueue<T>| queue.waiting.front().is_some_and(|packet| packet.due <= now);
        let (priority, queue) = self.queues.iter_mut().enumerate().rev().find(|(_, queue)| has_due_packet(queue))?;
        let Waiting { item, since, depth, .. } = queue.waiting.pop_front()?;
        // There are at most 255 priorities.
        Some(Dequeued { item, priority: priority as u8, since, enq_depth: depth, deq_depth: queue.waiting.len() })
    }

    /// Accounts for the bytes that the link sends for the last packet popped.
    pub fn sent(&mut self, bytes: u64) {
        if let Some(rate) = self.config.link_bits_per_second {
            let time = u128::from(bytes) * 8 * u128::from(NANOSECONDS) / u128::from(rate.max(1));
            self.link_free_at = self.link_free_at.saturating_add(u64::try_from(time).unwrap_or(u64::MAX));
        }
    }

    /// The time at which the next packet is due.
    #[must_use]
    pub fn deadline(&self) -> Option<u64> {
        let due = self.queues.iter().filter_map(|queue| queue.waiting.front()).map(|packet| packet.due).min()?;
        Some(if self.config.link_bits_per_second.is_some() { due.max(self.link_free_at) } else { due })
    }

    /// Statistics of each priority, lowest first.
    #[must_use]
    pub fn statistics(&self) -> Vec<QueueStatistics> {
        let of = |queue: &PriorityQueue<T>| QueueStatistics {
            depth: queue.waiting.len(),
            queued: queue.queued,
            dropped: queue.dropped,
        };
        self.queues.iter().map(of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn queues(rate: u64, depth: usize) -> PortQueues<u32> {
        PortQueues::new(QueueConfig { packets_per_second: Some(rate), depth, ..QueueConfig::default() }, 3)
    }

    fn items(q: &mut PortQueues<u32>, now: u64) -> Vec<u32> {
        std::iter::from_fn(|| q.pop(now).map(|d| d.item)).collect()
    }

    #[test]
    fn packets_are_paced_and_unused_time_is_lost() {
        let mut q = queues(1000, 10);
        (0..3).for_each(|i| assert!(q.push(i, 0, 5)));
        assert_eq!((items(&mut q, 5), q.deadline()), (vec![0], Some(MS + 5)));
        assert!(items(&mut q, MS + 4).is_empty());
        assert_eq!(items(&mut q, MS + 5), [1]);
        assert_eq!((items(&mut q, 9 * MS), q.deadline()), (vec![2], None));
        assert!(q.push(3, 0, 9 * MS) && q.push(4, 0, 9 * MS));
        assert_eq!((items(&mut q, 9 * MS), q.deadline()), (vec![3], Some(10 * MS)));
    }

    #[test]
    fn each_priority_has_its_own_queue_limit() {
        let mut q = queues(1, 2);
        assert_eq!([0, 1, 2].map(|i| q.push(i, 1, 0)), [true, true, false]);
        assert!(q.push(9, 0, 0));
        let of = |depth, queued, dropped| QueueStatistics { depth, queued, dropped };
        assert_eq!(q.statistics(), [of(1, 1, 0), of(2, 2, 1), of(0, 0, 0)]);
        assert_eq!(items(&mut q, 0), [0, 9]);
        assert_eq!(q.statistics(), [of(0, 1, 0), of(1, 2, 1), of(0, 0, 0)]);
    }

    #[test]
    fn the_highest_priority_that_is_due_is_dequeued_first() {
        let mut q = queues(1000, 10);
        for (i, priority) in [(0, 0), (1, 0), (2, 2), (3, 1), (4, 2)] {
            assert!(q.push(i, priority, 0));
        }
        // One packet of each priority is due at once, because the rate applies to each priority.
        assert_eq!(items(&mut q, 0), [2, 3, 0]);
        assert_eq!(items(&mut q, MS), [4, 1]);
    }

    #[test]
    fn a_priority_above_the_highest_uses_the_highest_queue() {
        let mut q = queues(1, 10);
        assert!(q.push(0, 7, 0));
        assert_eq!(q.pop(0).map(|d| d.priority), Some(2));
    }

    #[test]
    fn a_dequeued_packet_has_the_queue_depths() {
        let mut q = queues(1000, 10);
        (0..3).for_each(|i| assert!(q.push(i, 2, 7)));
        let dequeued = |item, enq_depth, deq_depth| Dequeued { item, priority: 2, since: 7, enq_depth, deq_depth };
        assert_eq!(q.pop(u64::MAX), Some(dequeued(0, 0, 2)));
        assert_eq!(q.pop(u64::MAX), Some(dequeued(1, 1, 1)));
        assert_eq!(q.pop(u64::MAX), Some(dequeued(2, 2, 0)));
    }

    #[test]
    fn a_link_takes_the_highest_priority_each_time_it_is_free() {
        // One byte per microsecond.
        let config = QueueConfig { link_bits_per_second: Some(8_000_000), depth: 2, ..QueueConfig::default() };
        let mut q = PortQueues::new(config, 3);
        let start = 5 * MS;
        for (i, priority) in [(0, 0), (1, 0), (2, 2)] {
            assert!(q.push(i, priority, start));
        }
        let next = |q: &mut PortQueues<u32>, now, bytes| {
            let item = q.pop(now).map(|d| d.item);
            item.inspect(|_| q.sent(bytes))
        };
        assert_eq!(next(&mut q, start, 1000), Some(2));
        assert_eq!((next(&mut q, start, 0), q.deadline()), (None, Some(start + MS)));
        // A packet of higher priority that arrives during a transmission overtakes queued ones.
        assert!(q.push(3, 1, start + MS / 2));
        assert_eq!(next(&mut q, start + MS, 1000), Some(3));
        // A late `pop` loses no link time, because the link was never idle.
        assert_eq!(next(&mut q, start + 4 * MS, 1000), Some(0));
        assert_eq!(next(&mut q, start + 4 * MS, 1000), Some(1));
        assert_eq!(q.deadline(), None);
        // The link was idle: unused time is lost, and the packet is due on arrival.
        assert!(q.push(4, 0, start + 9 * MS) && q.push(5, 0, start + 9 * MS));
        assert_eq!(next(&mut q, start + 9 * MS, 1000), Some(4));
        assert_eq!((next(&mut q, start + 9 * MS, 0), q.deadline()), (None, Some(start + 10 * MS)));
    }

    #[test]
    fn a_removed_rate_limit_keeps_the_order_of_queued_packets() {
        let mut q = queues(1, 10);
        (0..3).for_each(|i| assert!(q.push(i, 0, 0)));
        q.configure(QueueConfig::default());
        assert!(q.push(3, 0, 0));
        assert_eq!(items(&mut q, 2000 * MS), [0, 1, 2]);
        // Packet 3 is due one old interval after packet 2. Later packets are not delayed.
        assert_eq!(q.deadline(), Some(3000 * MS));
        assert!(q.push(4, 0, 3000 * MS));
        assert_eq!((items(&mut q, 3000 * MS), q.deadline()), (vec![3, 4], None));
    }
}
