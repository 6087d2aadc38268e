//! A worker's state that programs cannot see: buffers, the random number generator, and the rate limit of log messages.

use std::hash::{BuildHasher, Hasher};
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use dmux_wire::splitmix;

/// Maximum `log_msg` messages of one worker per second.
const MESSAGES_PER_SECOND: u32 = 1000;

pub(crate) struct Scratch {
    /// The serialised inputs of a calculation.
    pub(super) calc: Vec<u8>,
    random: u64,
    /// Bitmap of the tables looked up in this batch; see [`table_bit`].
    pub(super) applied: u64,
    log: RateLimiter,
}

/// The table's bit in a bitmap of 64 bits. Tables beyond the 64th share bits, because prefetching tolerates errors.
#[inline(always)]
pub(super) fn table_bit(t: usize) -> u64 {
    1 << (t % 64)
}

impl Scratch {
    pub(super) fn new() -> Self {
        let seed = std::collections::hash_map::RandomState::new().build_hasher().finish();
        Self { calc: Vec::with_capacity(256), random: seed, applied: 0, log: RateLimiter::default() }
    }

    pub(super) fn seed(&mut self, seed: u64) {
        self.random = seed;
    }

    /// A number from `low` to `high`, both included.
    pub(super) fn random(&mut self, low: u64, high: u64) -> u64 {
        let z = splitmix::next(&mut self.random);
        let span = u128::from(high - low) + 1;
        low + ((u128::from(z) * span) >> 64) as u64
    }

    /// Counts a message. False if the limit is exceeded.
    pub(super) fn may_log(&mut self, now_us: u64) -> bool {
        self.log.admits_one(Duration::from_micros(now_us), MESSAGES_PER_SECOND)
    }
}
