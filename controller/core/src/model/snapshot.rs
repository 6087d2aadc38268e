//! Snapshots: the serialised state, which the Raft store keeps on disk and sends to controllers that are far behind.
//! Restoring one checks it for contradictions, and rebuilds the indexes.
//!
//! ```text
//! format version (1) | CRC-32 of the body (4, big-endian) | body: State in that version
//! ```
//!
//! The format version is also called the *level*. A snapshot is written in the highest one that all controllers of the
//! cluster support, so that each of them can read it.

use std::collections::BTreeSet;

use thiserror::Error;

use super::capacity::CapacityTotals;
use super::format;
use super::index::Index;
use super::journal::Journal;
use super::state::State;
use super::{Destination, Level, MAX_DESTINATIONS, MAX_REGISTRATIONS, Model};

/// The newest snapshot version that this program supports. Written once all controllers of the cluster support it.
pub const SNAPSHOT_VERSION: u8 = Level::NEWEST.0;
/// Length of the version and the checksum, in bytes.
const HEADER_LEN: usize = 5;

/// The error for bytes that are not a valid snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// Shorter than its header.
    #[error("snapshot of {0} bytes is truncated; fetch it again from the leader")]
    Truncated(usize),
    /// Written by a newer release, or by a version before the first release.
    #[error(
        "snapshot version {found} is not among {} to {SNAPSHOT_VERSION}; run the dmux version that wrote it, or rejoin this node empty",
        Level::FIRST
    )]
    Version {
        /// The version in the snapshot.
        found: u8,
    },
    /// The snapshot is corrupted.
    #[error("snapshot is damaged: CRC {found:#010x} instead of {expected:#010x}; rejoin this node under a new id")]
    Checksum {
        /// The checksum of the body.
        found: u32,
        /// The checksum in the header.
        expected: u32,
    },
    /// The checksum is correct, but the body does not decode.
    #[error("snapshot does not decode: {0}; this is a bug in the dmux that wrote it")]
    Decode(String),
    /// The decoded state cannot result from any sequence of commands.
    #[error("snapshot contradicts itself: {0}; this is a bug in the dmux that wrote it")]
    Inconsistent(&'static str),
    /// The state could not be encoded.
    #[error("the state cannot be encoded: {0}")]
    Encode(String),
}

impl Model {
    /// The serialised state. Identical on every controller that has applied the same commands.
    pub fn snapshot(&self) -> Result<Vec<u8>, SnapshotError> {
        let level = self.state.level;
        // The zeros leave room for the checksum.
        let header = vec![level.0, 0, 0, 0, 0];
        let (mut bytes, left_out) =
            format::write(&self.state, level, header).map_err(|e| SnapshotError::Encode(e.to_string()))?;
        debug_assert!(
            left_out.is_none() || format::encode(&self.state, level, Vec::new()).is_ok(),
            "`apply` wrote what the cluster's level lacks ({left_out:?}), and a restart loses it: ask `self.level()` first"
        );

        let crc = crc32fast::hash(&bytes[HEADER_LEN..]).to_be_bytes();
        bytes[1..HEADER_LEN].copy_from_slice(&crc);
        Ok(bytes)
    }

    /// Restores a model from a snapshot. Its journal starts there, so readers of an earlier state plan from scratch.
    pub fn restore(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let Some((&[version, ref checksum @ ..], body)) = bytes.split_first_chunk::<HEADER_LEN>() else {
            return Err(SnapshotError::Truncated(bytes.len()));
        };
        let level = Level(version);
        if !level.is_known() {
            return Err(SnapshotError::Version { found: version });
        }
        let expected = u32::from_be_bytes(*checksum);
        let found = crc32fast::hash(body);
        if expected != found {
            return Err(SnapshotError::Checksum { found, expected });
        }

        let state = format::decode(body, level).map_err(|e| SnapshotError::Decode(e.to_string()))?;
        // The level is only in the header.
        let state = State { level, ..state };

        let index = index_of(&state).map_err(SnapshotError::Inconsistent)?;
        let totals = CapacityTotals::of(&state.access).map_err(SnapshotError::Inconsistent)?;
        if state.access.links.keys().any(|key| !state.gateways.contains_key(&key.gateway)) {
            return Err(SnapshotError::Inconsistent("an access link is at a gateway that does not exist"));
        }

        let journal = Journal::starting_at(state.applied);
        Ok(Self { state, index, totals, journal })
    }
}

/// Builds the index of a state. The error is the first contradiction in the state.
fn index_of(state: &State) -> Result<Index, &'static str> {
    let mut index = Index::default();
    let mut routers = BTreeSet::new();
    let mut served = BTreeSet::new();
    for (key, registered) in &state.registrations {
        if registered.registration.key != *key {
            return Err("a registration is stored under a wrong key");
        }
        let gateway = &registered.registration.gateway;
        // A router may also be at a foreign gateway, which is in another operator's cluster (a peer).
        if !state.gateways.contains_key(gateway) && !state.peering.foreign().contains_key(gateway) {
            return Err("a registration is at a gateway that does not exist");
        }
        let is_in_range = (1..=MAX_REGISTRATIONS as u32).contains(&registered.router.0);
        if !is_in_range || !routers.insert(registered.router) {
            return Err("a router index is out of range or used twice");
        }

        served.extend(Destination::served_by(&registered.registration));
        index.insert(registered, state.router_rtts.get(key).copied());
    }

    check_sets(state, &served)?;
    check_records(state)?;

    for gateway in state.gateways.values() {
        index.set_gateway_address(gateway.id, None, Some(gateway.unicast));
    }
    for (&alias, gateway) in state.peering.foreign() {
        index.set_gateway_address(alias, None, Some(gateway.unicast));
    }
    Ok(index)
}

/// Checks that exactly the `served` pairs of protocol and provider have a set id, and each a different one. The id
/// names their hash buckets in the switches.
fn check_sets(state: &State, served: &BTreeSet<Destination>) -> Result<(), &'static str> {
    let ids: BTreeSet<_> = state.sets.values().collect();
    if ids.len() != state.sets.len() || ids.iter().any(|id| !(1..=MAX_DESTINATIONS as u32).contains(&id.0)) {
        return Err("a set id is out of range or used twice");
    }
    if !served.iter().eq(state.sets.keys()) {
        return Err("the sets are not those of the registrations");
    }
    Ok(())
}

/// Checks the gateways, and the records that are kept about registrations.
fn check_records(state: &State) -> Result<(), &'static str> {
    if state.gateways.iter().any(|(id, gateway)| gateway.id != *id) {
        return Err("a gateway is stored under a wrong id");
    }

    if state.drains.iter().any(|key| !state.registrations.contains_key(key)) {
        return Err("a registration that does not exist is drained");
    }
    if state.router_rtts.keys().any(|key| !state.registrations.contains_key(key)) {
        return Err("a round trip is of a router that is not registered");
    }
    if state.moves.keys().any(|key| !state.registrations.contains_key(key)) {
        return Err("a registration that does not exist has moved");
    }

    if !state.flaps.is_consistent() {
        return Err("the records of flaps are inconsistent");
    }
    if !state.tombstones.is_consistent() {
        return Err("the records of removed registrations are inconsistent");
    }
    if !state.peering.is_consistent() || state.gateways.keys().any(|id| state.peering.foreign().contains_key(id)) {
        return Err("the gateways of peers are inconsistent");
    }
    Ok(())
}
