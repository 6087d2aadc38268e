//! A worker's state that programs cannot see: buffers, the random number generator, and the rate limit of log messages.

use std::hash::{BuildHasher, Hasher};
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use dmux_wire::splitmix;

/// Maximum `log_msg` messages of one worker per second.
const MESSAGES_PER_SECOND: u32 = 1000;

/// What a worker keeps from one packet to the next, and lends to each run.
pub(crate) struct Scratch {
    /// The serialised inputs of a calculation.
    pub(super) calc: Vec<u8>,
    /// The state of the generator (SplitMix64).
    random_state: u64,
    /// Bitmap of the tables looked up in this batch; see [`table_bit`].
    pub(super) applied_tables: u64,
    log: RateLimiter,
}

/// The table's bit in a bitmap of 64 bits. Tables beyond the 64th share bits, because prefetching tolerates errors.
#[inline(always)]
pub(super) fn table_bit(table: usize) -> u64 {
    1 << (table % 64)
}

impl Scratch {
    /// The state of a new worker, with an unpredictable seed.
    pub(super) fn new() -> Self {
        let seed = std::collections::hash_map::RandomState::new().build_hasher().finish();
        Self { calc: Vec::with_capacity(256), random_state: seed, applied_tables: 0, log: RateLimiter::default() }
    }

    /// Makes the following random numbers reproducible.
    pub(super) fn seed(&mut self, seed: u64) {
        self.random_state = seed;
    }

    /// A number from `low` to `high`, both included.
    pub(super) fn random(&mut self, low: u64, high: u64) -> u64 {
        let bits = splitmix::next(&mut self.random_state);
        let span = u128::from(high - low) + 1;
        // The upper half of the product scales the bits to the span, without a division.
        low + ((u128::from(bits) * span) >> 64) as u64
    }

    /// Counts a message. False if the limit is exceeded.
    pub(super) fn may_log(&mut self, now_us: u64) -> bool {
        self.log.admits_one(Duration::from_micros(now_us), MESSAGES_PER_SECOND)
    }
}
