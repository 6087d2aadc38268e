//! Configuration of a store.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use crate::error::StoreError;

/// Number of election slots. Voters in different slots never start an election at the same tick.
pub const ELECTION_SLOTS: u64 = 8;
/// Timeout of calls to members. Only a call that hangs on a live connection takes this long, for example because the
/// member's disk does not respond.
pub(crate) const LONGEST_CALL: Duration = Duration::from_secs(10);
/// Timeout of a vote request. Unlike an append it is not repeated, and the voter may first have to save its votes for
/// several other candidates, with three syncs each.
pub(crate) const LONGEST_VOTE: Duration = Duration::from_secs(60);
/// A tick, in halves of the configured heartbeat. The leader's heartbeats are one tick apart.
const TICK_HALF_HEARTBEATS: u32 = 3;
/// Ticks without a message from the leader after which the first slot starts an election.
const FIRST_ELECTION_TICKS: u32 = 6;
/// Ticks after a message from the leader during which a voter rejects candidates. Shorter than the shortest election
/// timeout, because members receive the leader's last message at different times: the first candidate needs the vote of
/// members that received it a little later.
const LEASE_TICKS: u32 = 4;
/// The time by which [`ElectionTimeouts::earlier_lease`] exceeds the configured heartbeat.
const MIN_HOLD: Duration = Duration::from_millis(2);
/// Shortest heartbeat that is useful beside an fdatasync on a busy disk.
const MIN_HEARTBEAT: Duration = Duration::from_millis(10);
/// Longest heartbeat: with a longer one, detecting a dead leader takes minutes.
const MAX_HEARTBEAT: Duration = Duration::from_secs(5);
/// Maximum length of a member's address, in bytes.
pub const MAX_ADDR_BYTES: usize = 256;

/// The configuration that every store needs. Programs construct it with all fields, so no field is ever added: further
/// settings are in [`StoreBuilder`](crate::StoreBuilder).
#[derive(Debug)]
pub struct StoreConfig {
    /// This node's id. Never reuse the id of a lost node. Not 0.
    pub node_id: u64,
    /// Data directory of this node alone. Created if missing.
    pub dir: PathBuf,
    /// Listening address of the gRPC transport.
    pub listen: Listen,
    /// `host:port` at which the other members reach this node. Default: the listening address.
    pub advertise: Option<String>,
    /// Mutual TLS. Without it only loopback addresses are accepted, for listening and for dialling.
    pub tls: Option<TlsConfig>,
    /// Heartbeat and election timing.
    pub timing: Timing,
    /// Snapshot interval, and the number of log entries kept although the snapshot covers them.
    pub snapshots: SnapshotPolicy,
    /// Whether this node bootstraps a cluster, joins one or restarts.
    pub start: Start,
}

impl StoreConfig {
    /// A configuration with the default timing and snapshot policy, without TLS.
    pub fn new(node_id: u64, dir: impl Into<PathBuf>, listen: Listen, start: Start) -> Self {
        StoreConfig {
            node_id,
            dir: dir.into(),
            listen,
            advertise: None,
            tls: None,
            timing: Timing::default(),
            snapshots: SnapshotPolicy::default(),
            start,
        }
    }
}

/// A listening address, or a bound listener (port 0 in tests, socket activation).
#[derive(Debug)]
pub enum Listen {
    /// Bind this address.
    Addr(SocketAddr),
    /// Use this listener.
    Bound(TcpListener),
}

/// Whether a node bootstraps a cluster, joins one or restarts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// First start of a new cluster with these voters (id to `host:port`), including this node. The map is the same on
    /// each node. If the directory has history, this is a plain restart, so the command line can stay as it is.
    Bootstrap {
        /// The initial voters.
        members: BTreeMap<u64, String>,
    },
    /// Join a running cluster through any of `seeds`, as a voter. If the directory's node has joined already, this is a
    /// plain restart.
    Join {
        /// `host:port` of members. One reachable member suffices.
        seeds: Vec<String>,
        /// A permanently lost voter, which the same membership change removes.
        replaces: Option<u64>,
    },
    /// Join as a learner: a full replica without a vote.
    Learn {
        /// `host:port` of members. One reachable member suffices.
        seeds: Vec<String>,
    },
    /// Restart from the directory. Fails if it is empty.
    Existing,
}

/// PEM files for mutual TLS between members. A peer's certificate must match `server_name`.
#[derive(Clone)]
pub struct TlsConfig {
    /// Certificate chain of this node, PEM.
    pub cert_pem: Vec<u8>,
    /// Private key of this node, PEM.
    pub key_pem: Vec<u8>,
    /// Certificate of the CA that signs the members' certificates, PEM.
    pub ca_pem: Vec<u8>,
    /// DNS name in every member's certificate.
    pub server_name: String,
}

impl std::fmt::Debug for TlsConfig {
    /// Omits the private key, because debug output ends up in logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsConfig").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

/// Heartbeat and election timing of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The leader's heartbeats are one and a half times this far apart. The same on every node.
    pub heartbeat: Duration,
    /// This node's election slot, `0..8`. Must differ between voters. `None`: the node's position among the voters, by
    /// id.
    pub election_slot: Option<u64>,
}

impl Default for Timing {
    fn default() -> Self {
        Timing { heartbeat: Duration::from_millis(100), election_slot: None }
    }
}

/// Election timeouts of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElectionTimeouts {
    /// For this long after a message from the leader, a member with release 0.1.2 or earlier rejects other candidates,
    /// even if the leader's process has ended.
    pub(crate) earlier_lease: Duration,
    /// This store's leader lease: for this long after a message from the leader it rejects other candidates.
    pub(crate) lease: Duration,
    /// Without a message from the leader, an election starts after a random time between `min` and `max`.
    pub(crate) min: Duration,
    pub(crate) max: Duration,
    /// Unit of the distance between slots.
    pub(crate) tick: Duration,
    /// Whether the configuration sets the slot.
    pub(crate) is_fixed: bool,
}

impl ElectionTimeouts {
    /// The timeouts of a slot: slot `k` starts an election after `6t + 2kt` to `6t + 2kt + t/2`.
    fn for_slot(self, slot: u64) -> ElectionTimeouts {
        let min = self.tick * FIRST_ELECTION_TICKS + self.tick * 2 * u32::try_from(slot).unwrap_or(0);
        ElectionTimeouts { min, max: min + self.tick / 2, ..self }
    }

    /// The timeouts of the voter at this position, by id.
    pub(crate) fn for_position(self, place: usize) -> ElectionTimeouts {
        if self.is_fixed { self } else { self.for_slot(place as u64 % ELECTION_SLOTS) }
    }
}

impl Timing {
    /// This node's election timeouts while its position among the voters is unknown.
    ///
    /// Two nodes that always campaign at once could split every vote. So slot `k` starts an election after `6t + 2kt`
    /// to `6t + 2kt + t/2` with `t` = one tick (1.5 heartbeats): ranges never overlap and are 1.5 ticks apart.
    ///
    /// # Errors
    /// [`StoreError::Config`] for a heartbeat or a slot out of range.
    pub(crate) fn election_timeouts(&self, node_id: u64) -> Result<ElectionTimeouts, StoreError> {
        if !(MIN_HEARTBEAT..=MAX_HEARTBEAT).contains(&self.heartbeat) {
            return Err(StoreError::Config(format!(
                "heartbeat {:?} is out of range: choose {MIN_HEARTBEAT:?} to {MAX_HEARTBEAT:?}",
                self.heartbeat
            )));
        }
        let slot = self.election_slot.unwrap_or_else(|| node_id.wrapping_sub(1) % ELECTION_SLOTS);
        if slot >= ELECTION_SLOTS {
            return Err(StoreError::Config(format!(
                "election slot {slot} is out of range: choose 0 to {}",
                ELECTION_SLOTS - 1
            )));
        }
        let tick = self.heartbeat * TICK_HALF_HEARTBEATS / 2;
        let (hold, lease, is_fixed) = (self.heartbeat + MIN_HOLD, tick * LEASE_TICKS, self.election_slot.is_some());
        Ok(ElectionTimeouts { earlier_lease: hold, lease, min: tick, max: tick, tick, is_fixed }.for_slot(slot))
    }
}

/// Snapshot interval, and the number of log entries kept although the snapshot covers them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// Take a snapshot after this many log entries since the last one.
    pub every: u64,
    /// Number of entries kept although the snapshot covers them, so that a node that lags a little catches up without
    /// one.
    pub keep: u64,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        SnapshotPolicy { every: 5000, keep: 1000 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_slots_are_more_than_one_tick_apart() {
        for heartbeat in [10, 50, 100, 1000].map(Duration::from_millis) {
            let slot = |slot| Timing { heartbeat, election_slot: Some(slot) }.election_timeouts(1).unwrap();
            let tick = heartbeat * 3 / 2;
            for k in 1..ELECTION_SLOTS {
                assert!(slot(k).min - slot(k - 1).max > tick, "{:?} then {:?}", slot(k - 1), slot(k));
            }
            // The leases of voters that received the leader's last message up to two ticks later have expired when the
            // first slot starts an election.
            assert!(slot(0).min >= slot(0).lease + tick * 2);
        }
    }

    #[test]
    fn the_election_timeout_follows_from_the_position_among_the_voters() {
        let timing = |election_slot| Timing { heartbeat: Duration::from_millis(200), election_slot };
        let patience = |id, place| timing(None).election_timeouts(id).unwrap().for_position(place);
        assert_eq!(patience(6, 0), patience(1, 0));
        assert!(patience(6, 1).min > patience(6, 0).max);
        let fixed = timing(Some(5)).election_timeouts(1).unwrap();
        assert_eq!(fixed.for_position(0), fixed);
    }

    #[test]
    fn timing_out_of_range_is_refused() {
        assert!(Timing { heartbeat: Duration::ZERO, election_slot: None }.election_timeouts(1).is_err());
        assert!(Timing { heartbeat: Duration::from_millis(50), election_slot: Some(8) }.election_timeouts(1).is_err());
    }
}
