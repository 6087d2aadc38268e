//! The clock that measures the silence of routers. It stops while this gateway cannot receive their messages: while the
//! switch forwards nothing, and while the controller stalls. So such an outage expires no router.

use std::time::Duration;

use super::grace::MAX_ROUTER_PAUSE;
use crate::probing::STALL_THRESHOLD;

/// Maximum interval between calls of [`Registrar::report_reception`](super::Registrar::report_reception). A longer
/// pause counts as an outage.
pub const LISTEN_EVERY: Duration = Duration::from_millis(500);

/// A clock that stops during outages. Without any call of `report` it runs all the time.
#[derive(Debug)]
pub(super) struct ReceptionClock {
    /// Time of the last call of `report`.
    last_report: Option<Duration>,
    /// Whether the switch forwards nothing since that call.
    in_outage: bool,
    /// Total length of all outages.
    missed: Duration,
    /// End of the last outage.
    since: Duration,
    /// The length of the last outage, up to [`MAX_ROUTER_PAUSE`].
    outage: Duration,
}

impl Default for ReceptionClock {
    fn default() -> Self {
        let zero = Duration::ZERO;
        // The previous controller may have stopped any time before, so assume the longest outage.
        Self { last_report: None, in_outage: false, missed: zero, since: zero, outage: MAX_ROUTER_PAUSE }
    }
}

impl ReceptionClock {
    /// Reports whether the switch forwards messages.
    pub fn report(&mut self, now: Duration, hears: bool) {
        let passed = self.last_report.map_or(Duration::ZERO, |told| now.saturating_sub(told));
        let held_up = passed > LISTEN_EVERY + STALL_THRESHOLD;
        // A router may not have sent since the last outage. A further outage adds to its pause.
        let is_settling = now.saturating_sub(self.since) < self.outage;
        if self.last_report.is_none() {
            self.since = now;
        } else if self.in_outage || held_up {
            let missed = if self.in_outage { passed } else { passed - LISTEN_EVERY };
            self.missed += missed;
            let before = if self.in_outage || is_settling { self.outage } else { Duration::ZERO };
            self.outage = (before + missed).min(MAX_ROUTER_PAUSE);
            self.since = now;
        } else if !hears && !is_settling {
            self.outage = Duration::ZERO;
        }
        (self.last_report, self.in_outage) = (Some(now), !hears);
    }

    /// The clock's time.
    pub fn clock(&self, now: Duration) -> Duration {
        let stood = self.last_report.filter(|_| self.in_outage).map_or(Duration::ZERO, |told| now.saturating_sub(told));
        now.saturating_sub(self.missed + stood)
    }

    /// Real time at which the clock reaches `shown`; `None` during an outage.
    pub fn real_time_at(&self, shown: Duration) -> Option<Duration> {
        (!self.in_outage).then(|| shown + self.missed)
    }

    /// End of the last outage.
    pub fn outage_end(&self) -> Duration {
        self.since
    }

    /// Length of the last outage, up to [`MAX_ROUTER_PAUSE`].
    pub fn last_outage(&self) -> Duration {
        self.outage
    }

    /// Total length of all outages; `None` during one.
    pub fn total_outage(&self) -> Option<Duration> {
        (!self.in_outage).then_some(self.missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn the_clock_stops_while_the_switch_is_unreachable() {
        let mut listening = ReceptionClock::default();
        assert_eq!((listening.clock(ms(70_000)), listening.real_time_at(ms(70_000))), (ms(70_000), Some(ms(70_000))));
        for beat in 0..10 {
            listening.report(ms(1_000) + LISTEN_EVERY * beat, true);
        }
        assert_eq!(listening.clock(ms(5_700)), ms(5_700));
        listening.report(ms(5_800), false);
        assert_eq!((listening.clock(ms(9_800)), listening.real_time_at(ms(6_000))), (ms(5_800), None));
        listening.report(ms(9_800), true);
        assert_eq!((listening.clock(ms(9_900)), listening.real_time_at(ms(6_000))), (ms(5_900), Some(ms(10_000))));
        assert_eq!((listening.total_outage(), listening.outage_end()), (Some(ms(4_000)), ms(9_800)));
        assert_eq!(listening.last_outage(), MAX_ROUTER_PAUSE, "it adds to that before the start");
    }

    #[test]
    fn a_stall_of_the_controller_is_an_outage() {
        let mut listening = ReceptionClock::default();
        listening.report(ms(1_000), true);
        listening.report(ms(1_000) + LISTEN_EVERY + STALL_THRESHOLD, true);
        assert_eq!(listening.total_outage(), Some(ms(0)), "a machine that is a little busy");
        let before = ms(1_000) + LISTEN_EVERY + STALL_THRESHOLD;
        listening.report(before + ms(7_000), true);
        assert_eq!(listening.clock(before + ms(7_000)), before + LISTEN_EVERY);
    }

    #[test]
    fn successive_outages_are_added_up() {
        let mut listening = ReceptionClock::default();
        let mut at = ms(1_000);
        let mut live = |time: u64, hears: bool| {
            for _ in 0..time / 500 {
                listening.report(at, hears);
                at += ms(500);
            }
            listening.report(at, hears);
            listening.last_outage()
        };
        live(10_000, true);
        live(1_000, false);
        assert_eq!(live(500, true), ms(1_000));
        live(3_000, false);
        assert_eq!(live(4_000, true), ms(4_000));
        live(1_000, false);
        assert_eq!(live(500, true), ms(1_000));
    }
}
