//! The small state of a worker (a thread that processes packets) that is neither a packet's nor the tables': a buffer,
//! the random number generator, the rate limit of P4's `log_msg`, and a hint for prefetching. It outlasts each packet,
//! so that none has to allocate or lock anything for these.

use std::hash::{BuildHasher, Hasher};
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use dmux_wire::splitmix;

/// Maximum `log_msg` messages of one worker per second.
const MESSAGES_PER_SECOND: u32 = 1000;

/// What a worker keeps from one packet to the next, and lends to each run.
pub(crate) struct Scratch {
    /// The buffer in which the input fields of a hash or checksum are joined to bytes.
    pub(super) hash_input: Vec<u8>,
    /// The state of the generator (SplitMix64).
    random_state: u64,
    /// Bitmap of the tables searched in this batch of packets; see [`table_bit`]. Only these are worth prefetching.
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
        Self { hash_input: Vec::with_capacity(256), random_state: seed, applied_tables: 0, log: RateLimiter::default() }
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
