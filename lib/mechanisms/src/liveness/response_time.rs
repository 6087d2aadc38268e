//! How long the other side takes to answer, and so how long an answer is worth waiting for.

use std::time::Duration;

use crate::smoothed_rtt;

/// Longer delays count as this one: they are breaks, and say nothing about the next answer.
pub const MAX_DELAY: Duration = Duration::from_secs(3);
/// The longest [margin](ResponseTime::margin).
pub const MAX_MARGIN: Duration = MAX_DELAY.saturating_mul(2);
/// Time in which half of a peak is forgotten.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// The mean and the deviation of round trips (RFC 6298 §2), and the worst recent delay.
///
/// The deviation alone forgets a full queue within a few quick answers, long before the next burst fills it again.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResponseTime {
    /// `None` before the first round trip.
    mean: Option<Duration>,
    deviation: Duration,
    /// The worst delay beyond the mean, as it was at `peak_at`.
    peak: Duration,
    peak_at: Duration,
}

impl ResponseTime {
    pub fn add_round_trip(&mut self, now: Duration, round_trip: Duration) {
        let sample = round_trip.min(MAX_DELAY);
        let Some(mean) = self.mean else {
            self.mean = Some(sample);
            self.deviation = sample / 2;
            return;
        };

        self.add_delay(now, sample);
        self.deviation = (self.deviation * 3 + mean.abs_diff(sample)) / 4;
        self.mean = Some(smoothed_rtt(mean, sample));
    }

    /// Adds a wait that need not be one round trip: it may include repetitions, or a stall.
    pub fn add_delay(&mut self, now: Duration, delay: Duration) {
        let excess = delay.min(MAX_DELAY).saturating_sub(self.mean.unwrap_or_default());
        if excess > self.peak(now) {
            self.peak = excess;
            self.peak_at = now;
        }
    }

    /// The smoothed round trip, once there was one.
    pub fn mean(&self) -> Option<Duration> {
        self.mean
    }

    /// The time that an answer may take without being late.
    pub fn margin(&self, now: Duration) -> Duration {
        let spread = (4 * self.deviation).max(2 * self.peak(now));
        (self.mean.unwrap_or_default() + spread).min(MAX_MARGIN)
    }

    /// What is left of the peak. It falls linearly within each half-life, which is cheap enough for every packet.
    fn peak(&self, now: Duration) -> Duration {
        let half_life = HALF_LIFE.as_millis() as u64;
        let age = now.saturating_sub(self.peak_at).as_millis() as u64;
        let halvings = u32::try_from(age / half_life).unwrap_or(u32::MAX);

        let at_last_halving = (self.peak.as_micros() as u64).checked_shr(halvings).unwrap_or(0);
        let forgotten_since = at_last_halving * (age % half_life) / (2 * half_life);
        Duration::from_micros(at_last_halving - forgotten_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn steady(round_trip: Duration) -> ResponseTime {
        let mut time = ResponseTime::default();
        for _ in 0..100 {
            time.add_round_trip(Duration::ZERO, round_trip);
        }
        time
    }

    #[test]
    fn the_margin_of_a_steady_path_is_its_round_trip() {
        assert_eq!(steady(700 * MS).margin(Duration::ZERO), 700 * MS);
    }

    #[test]
    fn one_slow_answer_outlasts_many_quick_ones_and_fades_with_time() {
        let mut time = steady(10 * MS);
        time.add_round_trip(Duration::ZERO, 1010 * MS);
        for _ in 0..200 {
            time.add_round_trip(Duration::ZERO, 10 * MS);
        }

        let margin_ms = |half_lives: u32| time.margin(half_lives * HALF_LIFE).as_millis();
        assert_eq!([0, 1, 2, 100].map(margin_ms), [2010, 1010, 510, 10]);
    }

    #[test]
    fn no_delay_makes_the_margin_exceed_its_bound() {
        let mut time = ResponseTime::default();
        time.add_round_trip(Duration::ZERO, Duration::MAX);
        time.add_delay(Duration::ZERO, Duration::MAX);
        assert_eq!(time.margin(Duration::ZERO), MAX_MARGIN);
    }
}
