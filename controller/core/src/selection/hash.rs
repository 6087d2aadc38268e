//! Pseudorandom numbers for the assignment of buckets, identical on every machine.

use crate::model::RegistrationKey;
use dmux_wire::splitmix::mix;

/// The seed of a router. It depends on the key, not on the index, so a router that registers again gets the same
/// numbers.
pub(super) fn router_seed(key: &RegistrationKey) -> u64 {
    let address = u64::from(key.router.ip().to_bits());
    mix(mix(address << 32 | u64::from(key.router.port()) << 16 | u64::from(key.protocol.0)))
}

/// The `n`th point of a router on the ring.
pub(super) fn ring_point(seed: u64, n: u64) -> u64 {
    mix(seed ^ mix(n + 1))
}

/// The position of a bucket on the ring.
pub(super) fn bucket_position(bucket: usize) -> u64 {
    mix(bucket as u64 + 1)
}
