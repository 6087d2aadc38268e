//! The times at which frames may leave at a rate (virtual scheduling algorithm, ITU-T I.371).
//!
//! `FairQueue` and `Shaper` each have a [`Pacer`]. It tracks when a link of that rate would have sent all frames so
//! far.

use std::time::Duration;

/// Maximum lead over the rate, which makes up for the timer's granularity. The meter by which a gateway polices the
/// rate allows more.
const BURST: Duration = Duration::from_millis(5);
/// If the process stalls while frames wait, at most this much of the lost time is made up for by a burst. With
/// [`BURST`] it stays below 20 ms, the burst that the meters of early releases allow.
const CATCH_UP: Duration = Duration::from_millis(12);
const NANOS_PER_SECOND: u128 = 1_000_000_000;
const BITS_PER_BYTE: u128 = 8;

/// The clock of a link with a rate.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// Rate in bit/s; 0 stops sending.
    rate: u64,
    /// Theoretical time at which the link is idle again.
    idle_at: Duration,
    /// Frames were still waiting after the last one left.
    is_backlogged: bool,
}

impl Pacer {
    /// Sets the rate, bit/s.
    pub fn set_rate(&mut self, rate: u64) {
        self.rate = rate;
    }

    /// Time from which the next frame may be sent; `None` if the rate is 0.
    pub fn due(&self) -> Option<Duration> {
        if self.rate == 0 { None } else { Some(self.idle_at.saturating_sub(BURST)) }
    }

    /// Counts a frame of this many bytes. `is_backlogged`: further frames wait.
    pub fn sent(&mut self, now: Duration, length: usize, is_backlogged: bool) {
        // Time in which the queue was empty is lost, but time in which frames waited may be made up for.
        let earliest = if self.is_backlogged { now.saturating_sub(CATCH_UP) } else { now };
        self.idle_at = self.idle_at.max(earliest).saturating_add(self.time_of(length));
        self.is_backlogged = is_backlogged;
    }

    /// Whether the time of all sent frames has passed.
    pub(super) fn is_idle(&self, now: Duration) -> bool {
        self.idle_at <= now
    }

    /// The time that this many bytes take.
    pub(super) fn time_of(&self, bytes: usize) -> Duration {
        let nanos = (bytes as u128 * BITS_PER_BYTE * NANOS_PER_SECOND).div_ceil(self.rate.max(1).into());
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// The bytes that are sent in this time.
    pub(super) fn bytes_in(&self, time: Duration) -> usize {
        let bytes = u128::from(self.rate) * time.as_nanos() / (BITS_PER_BYTE * NANOS_PER_SECOND);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }
}
