//! The clocks of a controller: a monotonic clock for timers, the wall clock for time stamps, and the switch's clock.
//!
//! | type | time | use |
//! | --- | --- | --- |
//! | [`WallClock`] | since the Unix epoch; follows the cluster if this machine's clock is wrong | commands, leases |
//! | [`Clock`] | monotonic, since its start; also carries a [`WallClock`] | the deadlines of state machines |
//! | [`SwitchClock`] | the time stamp of the last frame from the switch | the expiry of flows in the switch |

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use crate::registration::Now;

/// A wall clock: the time since the Unix epoch. It shows the machine's time until it is set to the cluster's
/// (`clock_offsets`).
#[derive(Clone)]
pub struct WallClock {
    /// Reads the machine's clock.
    machine: Arc<dyn Fn() -> Duration + Send + Sync>,
    start: Instant,
    /// The time at `start`, ms since the Unix epoch, or [`NOT_SET`].
    at_start_ms: Arc<AtomicI64>,
}

/// In place of a time: the clock still follows the machine's.
const NOT_SET: i64 = i64::MIN;

impl WallClock {
    /// The clock of the operating system.
    pub fn system() -> Self {
        Self::of(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    /// A clock that the caller provides, such as a simulated machine's.
    pub fn of(clock: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        Self { machine: Arc::new(clock), start: Instant::now(), at_start_ms: Arc::new(AtomicI64::new(NOT_SET)) }
    }

    /// The time since the Unix epoch.
    pub fn now(&self) -> Duration {
        match self.at_start_ms.load(Ordering::Relaxed) {
            NOT_SET => (self.machine)(),
            at_start_ms => Duration::from_millis(u64::try_from(at_start_ms).unwrap_or(0)) + self.since_start(),
        }
    }

    /// The time stamp of a command: ms since the Unix epoch.
    pub fn unix_ms(&self) -> u64 {
        millis(self.now())
    }

    /// The time of the machine's clock, ms since the Unix epoch.
    pub(crate) fn machine_ms(&self) -> u64 {
        millis((self.machine)())
    }

    /// Monotonic time since `start`.
    pub(crate) fn since_start(&self) -> Duration {
        self.start.elapsed()
    }

    /// Sets the clock, by the time that it should have shown at `start`. From then on it follows the monotonic clock.
    pub(crate) fn set(&self, at_start_ms: i64) {
        self.at_start_ms.store(at_start_ms, Ordering::Relaxed);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wall")
    }
}

/// The clocks of the actor's state machines.
#[derive(Debug, Clone)]
pub(crate) struct Clock {
    /// An instant of tokio's clock, which a simulation can pause.
    start: Instant,
    wall: WallClock,
}

impl Clock {
    /// Starts the monotonic clock at 0.
    pub(crate) fn start(wall: WallClock) -> Self {
        Self { start: Instant::now(), wall }
    }

    /// Monotonic time since the start.
    pub(crate) fn mono(&self) -> Duration {
        self.start.elapsed()
    }

    /// The monotonic time and the wall time together.
    pub(crate) fn now(&self) -> Now {
        Now { mono: self.mono(), unix: self.wall.now() }
    }

    /// The time stamp of a command: ms since the Unix epoch.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.wall.unix_ms()
    }

    /// Converts a monotonic time to an instant to sleep until.
    pub(crate) fn at(&self, moment: Duration) -> Instant {
        self.start + moment
    }
}

/// The earliest of several deadlines, each of which may be absent.
pub(crate) fn earliest(deadlines: impl IntoIterator<Item = Option<Duration>>) -> Option<Duration> {
    deadlines.into_iter().flatten().min()
}

/// A reading of the switch's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SwitchClock {
    /// µs, 48 bits, since an epoch that the switch chooses.
    pub(crate) us: u64,
    /// When the reading arrived.
    pub(crate) heard: Instant,
}

impl SwitchClock {
    /// The present time of the switch's clock, extrapolated with this machine's clock.
    pub(crate) fn now_us(&self) -> u64 {
        self.us.wrapping_add(self.heard.elapsed().as_micros() as u64)
    }
}
