//! The one way in which dmux judges whether the other side of a path lives. docs/reference/timeouts.md lists its users.
//!
//! ```text
//!           asked, and silent for               silent for
//!           suspect_after + margin              dead_after + margin
//!   Alive ─────────────────────────▶ Suspect ───────────────────────▶ Dead
//!     ▲                                 │                              │
//!     └─────── any authentic packet ────┴──────────────────────────────┘
//! ```
//!
//! The margin is what recent answers took ([`ResponseTime`]), so it is next to nothing on an idle LAN. Time in which the
//! judge itself did not run is no silence, as in Lifeguard (Dadgar and others, 2018).
//!
//! A caller moves new traffic away from a suspect, if it has somewhere better. It withdraws or removes only the dead.

mod attempts;
mod response_time;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::attempts::{Attempt, Attempts};
use self::response_time::MAX_DELAY;
pub use self::response_time::{MAX_MARGIN, ResponseTime};
use crate::Backoff;

/// A call that is later than this shows that the process was stalled.
const STALL: Duration = Duration::from_millis(30);
/// Time after a stall in which waiting answers are read.
const GRACE_AFTER_STALL: Duration = Duration::from_millis(40);
/// The most that a stall adds to the delay that is expected of others. They may share the busy machine.
const MAX_STALL_EXPECTED: Duration = Duration::from_millis(500);
/// A request is repeated after this fraction of the silence so far.
const RETRY_FRACTION: u32 = 4;

/// The silences that lead to each verdict on a path without delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Patience {
    pub suspect_after: Duration,
    pub dead_after: Duration,
}

impl Patience {
    /// For a caller that does nothing on a suspicion.
    pub const fn dead_after(silence: Duration) -> Self {
        Self { suspect_after: silence, dead_after: silence }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Alive,
    Suspect,
    Dead,
}

/// The time since the first request that has no answer.
#[derive(Debug, Clone, Copy)]
struct Silence {
    since: Duration,
    suspect_at: Duration,
    dead_at: Duration,
}

/// Judges one neighbour.
#[derive(Debug, Clone, Copy)]
pub struct Liveness {
    /// A change holds from the next silence on.
    pub patience: Patience,
    response_time: ResponseTime,
    silence: Option<Silence>,
}

impl Liveness {
    pub fn new(patience: Patience) -> Self {
        Self { patience, response_time: ResponseTime::default(), silence: None }
    }

    /// Notes a request, or the time from which a keepalive is expected. Only the first one of a silence counts.
    pub fn asked(&mut self, at: Duration) {
        if self.silence.is_some() {
            return;
        }
        let late_from = at + self.response_time.margin(at);
        self.silence = Some(Silence {
            since: at,
            suspect_at: late_from + self.patience.suspect_after,
            dead_at: late_from + self.patience.dead_after,
        });
    }

    /// Notes any authentic packet. A wait that caused no suspicion widens the margin. A longer one may have been a restart,
    /// which must not delay the next failover.
    pub fn heard(&mut self, now: Duration) {
        if let Some(silence) = self.silence.take()
            && now < silence.suspect_at
        {
            self.response_time.add_delay(now, now.saturating_sub(silence.since));
        }
    }

    /// Notes the answer to a known request, however late it is.
    pub fn answered(&mut self, now: Duration, round_trip: Duration) {
        self.response_time.add_round_trip(now, round_trip);
        self.heard(now);
    }

    /// Notes an answer that does not show which request it belongs to. It may be the first one, so the whole wait counts,
    /// even after a suspicion: otherwise a path that has become slow would be suspect at each request. The price is that a
    /// break of up to three seconds widens the margin, too.
    pub fn answered_any(&mut self, now: Duration) {
        if let Some(waited) = self.silent_for(now)
            && waited <= MAX_DELAY
        {
            self.response_time.add_delay(now, waited);
        }
        self.heard(now);
    }

    /// Forgets the silence, because the caller could not have received an answer. The next request begins a new one.
    pub fn suspend(&mut self) {
        self.silence = None;
    }

    /// To be called before [`verdict`](Self::verdict), with the time at which the caller wanted to run.
    pub fn woke(&mut self, now: Duration, due: Duration) {
        let stall = now.saturating_sub(due);
        if stall <= STALL {
            return;
        }
        self.response_time.add_delay(now, stall.min(MAX_STALL_EXPECTED));

        let Some(silence) = &mut self.silence else { return };
        // The request may have been sent after the stall.
        let excused = now.saturating_sub(due.max(silence.since));
        silence.since += excused;
        for deadline in [&mut silence.suspect_at, &mut silence.dead_at] {
            // A verdict from before the stall stands.
            if *deadline >= due {
                *deadline = (*deadline + excused).max(now + GRACE_AFTER_STALL);
            }
        }
    }

    pub fn verdict(&self, now: Duration) -> Verdict {
        match self.silence {
            Some(silence) if now >= silence.dead_at => Verdict::Dead,
            Some(silence) if now >= silence.suspect_at => Verdict::Suspect,
            _ => Verdict::Alive,
        }
    }

    /// The next time after `now` at which the verdict changes without a packet.
    pub fn deadline(&self, now: Duration) -> Option<Duration> {
        let silence = self.silence?;
        [silence.suspect_at, silence.dead_at].into_iter().find(|deadline| *deadline > now)
    }

    /// The time since the first request that has no answer. `None` if all have one.
    pub fn silent_for(&self, now: Duration) -> Option<Duration> {
        self.silence.map(|silence| now.saturating_sub(silence.since))
    }

    /// The pause before a request is repeated. It grows with the round trip, and with the silence.
    pub fn retry_interval(&self, now: Duration, bounds: Backoff) -> Duration {
        let waited = self.silent_for(now).unwrap_or_default().max(self.response_time.margin(now));
        (waited / RETRY_FRACTION).min(bounds.max).max(bounds.min)
    }

    pub fn response_time(&self) -> &ResponseTime {
        &self.response_time
    }
}
