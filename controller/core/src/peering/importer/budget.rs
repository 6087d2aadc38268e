//! Limits the rate of the work that one peer, another operator's cluster, can cause by the routers that it exports to
//! this one, so that a flood from it delays nobody else.
//!
//! The importer pays for all work in units, after it has done the work. When it has spent too much, it first stops
//! reading the peer's messages, and a little later also stops its *steps*, which write the imports to the cluster.

use std::time::Duration;

use dmux_mechanisms::RateLimiter;

/// The time that pays for one unit: a received item, a verified router, or a written item.
const UNIT: Duration = Duration::from_micros(500);

/// The work that may be done at once.
const BURST: Duration = Duration::from_secs(2);

/// The further work that steps may do when reading has stopped.
const CREDIT: Duration = Duration::from_millis(100);

/// The work that one peer has caused lately: a token bucket that may be overdrawn.
#[derive(Debug, Default)]
pub(super) struct Budget(RateLimiter);

impl Budget {
    /// Units of a command, so a peer causes at most 100 writes a second.
    pub const COMMAND: u32 = 20;
    /// Further units of a command that makes each controller examine all routers of the peer again.
    pub const SETTLEMENT: u32 = 200;
    /// Further units of a changed description, which may be large, too.
    pub const DESCRIPTION: u32 = 500;

    /// Pays for work that is done.
    pub fn spend(&mut self, now: Duration, units: u32) {
        self.0.spend(now, UNIT * units);
    }

    /// The time from which more may be read.
    pub fn next_read_at(&self) -> Duration {
        self.0.available_at(BURST)
    }

    /// The time from which the next step may be made.
    pub fn next_step_at(&self) -> Duration {
        self.0.available_at(BURST + CREDIT)
    }
}
