//! Probing of the other gateways: round trips (IPdmux §III-A "IPvN router selection") and failure detection. Decides
//! which probes to send and evaluates the replies. The switches make the time stamps; this module matches requests with
//! replies.
//!
//! A *peer* is another gateway here. The *allowance* is the time after which an unanswered probe counts as lost.
//!
//! *Watched* peers are those whose routers are chosen, or are the backup. They are probed often, so that a failure is
//! detected within `watch_misses` intervals and one allowance. All other peers are probed less often. All intervals are
//! stretched by the same factor if the total would exceed `per_second`.
//!
//! A missing reply counts against a peer only if this gateway could have received it. Five rules prevent false alarms
//! on a busy machine:
//! - A probe is lost when its reply takes longer than [recent ones](dmux_mechanisms::ResponseTime), measured by this
//!   controller, not by the switches' stamps. Its reply still counts when it comes.
//! - When the prober is called late, all deadlines are extended, so that waiting replies can be read.
//! - A lost probe counts as a miss only if another peer replied meanwhile. Otherwise this gateway's switch or link may
//!   have failed. While a watched peer is in doubt, up to [`REFERENCE_PEERS`] reference peers are probed as often.
//! - On a lossy path, more consecutive misses are necessary ([`MAX_FALSE_ALARM_PROBABILITY`]).
//! - If no peer replies, misses count after [`ISOLATION_TIMEOUT`].

mod loss;
mod peer;
mod prober;
pub(crate) mod stamps;

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::GatewayId;
use thiserror::Error;

pub use loss::{LOSS_COST_US, LOSS_FORGIVEN_PERMILLE, distance_us};
pub use prober::Prober;
pub use stamps::{MAX_RTT, Stamps};

#[doc(hidden)]
pub use crate::compat::probing::*;

/// Maximum outstanding probes to one peer: five seconds of them while it is watched. Above it, the oldest is dropped.
pub const MAX_OUTSTANDING: usize = 128;
/// Minimum time before an unanswered probe counts as lost, because a busy machine may need that long.
pub const MIN_ALLOWANCE: Duration = Duration::from_millis(40);
/// That time before the first reply.
pub const MAX_ALLOWANCE: Duration = Duration::from_millis(500);
/// A call of the prober that is late by more than this counts as a stall of the controller.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(20);
/// Time without a reply from any peer after which misses count all the same.
pub const ISOLATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum probability of a false alarm by random loss. On a lossy path it requires more consecutive misses. At 25
/// probes a second this is at most one false alarm in half a day.
pub const MAX_FALSE_ALARM_PROBABILITY: f64 = 1e-6;
/// Maximum factor by which the required misses exceed the configured ones.
pub const MAX_MISSES: u32 = 4;
/// Maximum burst, as time at the configured rate: delayed probes may leave together up to this.
pub const BURST: Duration = Duration::from_millis(100);
/// Number of reference peers that are probed as often as watched ones while a watched peer is in doubt.
pub const REFERENCE_PEERS: usize = 2;
/// Consecutive replies that make an unreachable peer reachable again, so that a path with extreme loss does not flap
/// with every reply.
pub const RECOVERY_REPLIES: u32 = 3;

/// Probing intervals and limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeTimers {
    /// Interval between probes to a peer.
    pub interval: Duration,
    /// Consecutive unanswered probes that make a peer unreachable.
    pub misses: u32,
    /// Interval between probes to a watched peer.
    pub watch_interval: Duration,
    /// Consecutive unanswered probes that make a watched peer unreachable.
    pub watch_misses: u32,
    /// Maximum probes per second to all peers together; at least one is sent.
    pub per_second: u32,
    /// Minimum interval between two latency reports to the cluster, so that jitter does not fill the log.
    pub report_every: Duration,
}

impl Default for ProbeTimers {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(1),
            misses: 3,
            watch_interval: Duration::from_millis(40),
            watch_misses: 4,
            per_second: 500,
            report_every: Duration::from_secs(10),
        }
    }
}

/// A probe for the switch to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeRequest {
    pub to: GatewayId,
    /// The peer's unicast address.
    pub address: Ipv4Addr,
    /// The sequence number that the reply has to carry.
    pub sequence: u32,
}

/// Reason why a reply was ignored.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ProbeError {
    /// No such probe is outstanding: the reply is late, replayed or forged.
    #[error(
        "probe reply from {from} with sequence {sequence:#x} answers no outstanding probe (late, replayed or forged)"
    )]
    Unexpected {
        /// Source address of the reply.
        from: Ipv4Addr,
        /// Its sequence number.
        sequence: u32,
    },
    /// The time stamps are contradictory.
    #[error("probe stamps are impossible: {total} µs in all, of which {held} µs at the reflecting switch")]
    Impossible {
        /// Time between sending and receiving, in µs.
        total: u64,
        /// Time in the reflecting switch, in µs.
        held: u64,
    },
}

/// The measured state of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerView {
    /// Smoothed round trip; `None` until there are enough samples.
    pub rtt: Option<Duration>,
    /// Smoothed loss in thousandths.
    pub loss_permille: u16,
    /// The distance used for ranking ([`distance_us`]). Follows the smoothed values in steps.
    pub distance: Option<Duration>,
    /// False after too many consecutive losses, until several consecutive probes are answered.
    pub reachable: bool,
    /// Whether the peer is watched, and so probed often.
    pub watched: bool,
}

#[cfg(test)]
mod tests;
