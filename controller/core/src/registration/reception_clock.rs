//! The clock that measures the silence of routers. It stops while this gateway cannot receive their messages: while the
//! switch forwards nothing, and while the controller stalls. So such an outage expires no router.
//!
//! It shows the real (monotonic) time less the length of all outages. The deadlines of routers and the leases of group
//! members are times on this clock. The controller reports regularly whether its switch forwards; a report that comes
//! too late reveals a stall.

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
    /// Total length of all outages until that call.
    total_outage: Duration,
    /// End of the last outage. The time before the first call counts as one.
    outage_end: Duration,
    /// The length of the last outage, up to [`MAX_ROUTER_PAUSE`]. Routers back off during an outage, so they may pause
    /// for this long after it.
    last_outage: Duration,
}

impl Default for ReceptionClock {
    fn default() -> Self {
        Self {
            last_report: None,
            in_outage: false,
            total_outage: Duration::ZERO,
            outage_end: Duration::ZERO,
            // The previous controller may have stopped any time before, so assume the longest outage.
            last_outage: MAX_ROUTER_PAUSE,
        }
    }
}

impl ReceptionClock {
    /// Reports whether the switch forwards messages.
    pub fn report(&mut self, now: Duration, is_receiving: bool) {
        let was_in_outage = self.in_outage;
        self.in_outage = !is_receiving;
        let Some(previous_report) = self.last_report.replace(now) else {
            self.outage_end = now;
            return;
        };

        let elapsed = now.saturating_sub(previous_report);
        let has_stalled = elapsed > LISTEN_EVERY + STALL_THRESHOLD;
        let outage_begins = !was_in_outage && (has_stalled || !is_receiving);
        // While routers may still pause because of the last outage, a further outage adds to their pause.
        let routers_may_pause = now.saturating_sub(self.outage_end) < self.last_outage;
        if outage_begins && !routers_may_pause {
            self.last_outage = Duration::ZERO;
        }

        if was_in_outage {
            self.add_outage(now, elapsed);
        } else if has_stalled {
            // The usual interval between two reports is not part of the stall.
            self.add_outage(now, elapsed - LISTEN_EVERY);
        }
    }

    /// Records a time without reception that has lasted until now.
    fn add_outage(&mut self, now: Duration, length: Duration) {
        self.total_outage += length;
        self.last_outage = (self.last_outage + length).min(MAX_ROUTER_PAUSE);
        self.outage_end = now;
    }

    /// The clock's time: the real time less all outages.
    pub fn clock(&self, now: Duration) -> Duration {
        let unreported_outage = match self.last_report {
            Some(last_report) if self.in_outage => now.saturating_sub(last_report),
            _ => Duration::ZERO,
        };
        now.saturating_sub(self.total_outage + unreported_outage)
    }

    /// Real time at which the clock reaches `shown`; `None` during an outage.
    pub fn real_time_at(&self, shown: Duration) -> Option<Duration> {
        Some(shown + self.total_outage()?)
    }

    /// End of the last outage.
    pub fn outage_end(&self) -> Duration {
        self.outage_end
    }

    /// Length of the last outage, up to [`MAX_ROUTER_PAUSE`].
    pub fn last_outage(&self) -> Duration {
        self.last_outage
    }

    /// Total length of all outages; `None` during one.
    pub fn total_outage(&self) -> Option<Duration> {
        if self.in_outage { None } else { Some(self.total_outage) }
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
