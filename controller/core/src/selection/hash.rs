//! Pseudorandom numbers for the assignment of buckets, identical on every machine.
//!
//! A hash of each client selects a *bucket*, and each bucket belongs to a protocol router. `owners.rs` assigns them by
//! consistent hashing: routers and buckets have positions on a ring of 64-bit numbers, and a bucket goes to the next
//! router on the ring. [`mix`] is the finaliser of SplitMix64.

use dmux_wire::splitmix::mix;

use crate::model::RegistrationKey;

/// The seed of a router. It depends only on the router's address, port and protocol, so a router that registers again
/// gets the same numbers.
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
