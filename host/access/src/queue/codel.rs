//! CoDel (RFC 8289): tells the sender of a flow to slow down when its packets have been late for a whole interval.
//!
//! The queue decides which packets are late. A *signal* is a packet that it marks with ECN, or drops.

use std::time::Duration;

/// Time for which packets may be late without a signal. It is three times CoDel's usual interval, so that a video's key
/// frames pass without loss. Other flows do not wait for such a burst, because each has its own queue.
const INTERVAL: Duration = Duration::from_millis(300);
/// Time after which the frequency of the last signals says nothing about the sender any more (RFC 8289 §5.5).
const MEMORY: Duration = INTERVAL.saturating_mul(16);

/// The decision about a packet that leaves the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Pass,
    /// The packet must be marked or dropped.
    Congested,
}

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    OnTime,
    /// Packets are late, and signals begin at `until`.
    Late { until: Duration },
    /// Signals come ever more often.
    Signalling,
}

/// The state of one flow.
#[derive(Debug, Default)]
pub(super) struct Codel {
    phase: Phase,
    /// Time of the next signal.
    next: Duration,
    /// The interval between signals is [`INTERVAL`] divided by the square root of this.
    count: u32,
    /// The value with which `count` began in the last phase of signals.
    first_count: u32,
}

impl Codel {
    /// Judges a packet that leaves the queue now.
    pub(super) fn judge(&mut self, now: Duration, is_late: bool) -> Verdict {
        if !is_late {
            self.phase = Phase::OnTime;
            return Verdict::Pass;
        }

        match self.phase {
            Phase::OnTime => {
                self.phase = Phase::Late { until: now + INTERVAL };
                Verdict::Pass
            }
            Phase::Late { until } if now >= until => {
                self.begin_signals(now);
                Verdict::Congested
            }
            Phase::Signalling if now >= self.next => {
                self.count = self.count.saturating_add(1);
                self.next += self.pause();
                Verdict::Congested
            }
            Phase::Late { .. } | Phase::Signalling => Verdict::Pass,
        }
    }

    /// Begins at the frequency that has recently been enough for this sender.
    fn begin_signals(&mut self, now: Duration) {
        let needed = self.count - self.first_count;
        let is_recent = now.saturating_sub(self.next) < MEMORY;
        self.count = if is_recent { needed.max(1) } else { 1 };
        self.first_count = self.count;

        self.phase = Phase::Signalling;
        self.next = now + self.pause();
    }

    fn pause(&self) -> Duration {
        INTERVAL.div_f64(f64::from(self.count).sqrt())
    }
}
