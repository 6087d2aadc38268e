//! The counters in which a worker, a thread that runs packets through the P4 program, notes what became of them. The
//! switch sums those of all workers for its metrics. One received frame may become several packets, its *copies*, by
//! multicast or cloning, so the counts need not add up to `received`.

use std::ops::AddAssign;

/// A worker's counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WorkerStats {
    /// Received frames.
    pub received: u64,
    /// Sent frames.
    pub sent: u64,
    /// Frames dropped by the program (`egress_spec` is the drop port).
    pub dropped: u64,
    /// Frames for a multicast group without replicas.
    pub no_group: u64,
    /// Frames and copies dropped because their `priority` has no egress queue.
    pub no_queue: u64,
    /// Frames and copies put into an egress queue.
    pub queued: u64,
    /// Frames and copies dropped because an egress queue was full, or because the program was replaced while they were
    /// queued.
    pub queue_dropped: u64,
    /// Clones dropped because their session has no replicas.
    pub no_session: u64,
    /// Copies made by multicast groups and clone sessions.
    pub copies: u64,
    /// Resubmitted and recirculated packets.
    pub again: u64,
    /// Packets dropped because of [`MAX_PASSES`](super::MAX_PASSES) or [`MAX_COPIES`](super::MAX_COPIES).
    pub cut_off: u64,
    /// Frames longer than [`MAX_FRAME`](super::MAX_FRAME), in or out.
    pub oversize: u64,
    /// Frames dropped because an `assert` or `assume` failed (BMv2 aborts).
    pub assert_failed: u64,
}

impl WorkerStats {
    /// Dropped packets by reason.
    #[must_use]
    pub fn drops(&self) -> [(&'static str, u64); 7] {
        [
            ("by the program", self.dropped),
            ("multicast group without replicas", self.no_group),
            ("no queue for its priority", self.no_queue),
            ("egress queue full", self.queue_dropped),
            ("cloned or started again too often", self.cut_off),
            ("longer than a frame can be", self.oversize),
            ("assert or assume failed", self.assert_failed),
        ]
    }
}

impl AddAssign for WorkerStats {
    #[inline]
    fn add_assign(&mut self, other: Self) {
        self.received += other.received;
        self.sent += other.sent;
        self.dropped += other.dropped;
        self.no_group += other.no_group;
        self.no_queue += other.no_queue;
        self.queued += other.queued;
        self.queue_dropped += other.queue_dropped;
        self.oversize += other.oversize;
        self.assert_failed += other.assert_failed;
        self.no_session += other.no_session;
        self.copies += other.copies;
        self.again += other.again;
        self.cut_off += other.cut_off;
    }
}
