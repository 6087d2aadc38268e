//! The replicated types for gateways, the owners of their switches, and the distances between them.
//! `gateway_commands.rs` has the commands that change them.
//!
//! A *gateway* is a switch with its controller. Gateways probe each other, so that each can send its clients to the
//! closest protocol router. A measurement is replicated only if it is *news*: if it differs from the recorded one by
//! more than jitter.

use std::net::Ipv4Addr;

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

/// Maximum gateways of a cluster. Up to [`Config::all_pairs_up_to`](super::Config) of them, every gateway probes all
/// others; above that, distances are estimated from network coordinates.
pub const MAX_GATEWAYS: usize = 1024;
/// Maximum length of a gateway's name in bytes.
pub const MAX_GATEWAY_NAME: usize = 64;
/// Maximum length of a controller's API address in bytes.
pub(super) const MAX_API_ADDRESS: usize = 256;

/// The Raft node id of a controller.
pub type NodeId = u64;

/// One switch and its controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    pub id: GatewayId,
    /// Display name; at most [`MAX_GATEWAY_NAME`] bytes.
    pub name: String,
    /// The address of this gateway alone, unlike the anycast addresses. Routers send their answers to it, and other
    /// gateways their probes.
    pub unicast: Ipv4Addr,
    /// The address of the controller's API (`host:port`), for `dmux get`.
    pub api: String,
    /// The Raft node id of its controller.
    pub node: NodeId,
}

/// The controller that may write to a switch. The P4Runtime election id is (epoch, node).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchOwner {
    /// The controller's Raft node id.
    pub node: NodeId,
    /// Increases with every claim. It stays when the gateway is removed, so it never decreases.
    pub epoch: u64,
    /// The claimant's number for this claim. A retried claim gets the same epoch again.
    pub claim: u64,
}

/// Whether a round trip, in µs, differs enough from the known one to be recorded: by more than a tenth, and by more
/// than half a millisecond.
pub fn is_news(known_us: u32, rtt_us: u32) -> bool {
    known_us.abs_diff(rtt_us) > (known_us / 10).max(500)
}

/// A measurement of the path to another gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencySample {
    pub to: GatewayId,
    /// Round trip in µs.
    pub rtt_us: u32,
    /// Lost probes in a thousand.
    pub loss_permille: u16,
}

impl LatencySample {
    /// A sample without loss.
    pub fn lossless(to: GatewayId, rtt_us: u32) -> Self {
        Self { to, rtt_us, loss_permille: 0 }
    }
}

/// The recorded round trip between two gateways' switches, and the share of lost probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// Round trip in µs.
    pub rtt_us: u32,
    /// Lost probes in a thousand.
    pub loss_permille: u16,
    /// Time stamp of the command that recorded it, ms since the Unix epoch.
    pub measured_at: u64,
}

impl Latency {
    /// Whether a sample is recorded: the round trip differs by more than a tenth or half a millisecond, whichever is
    /// more, or the loss by [`MIN_LOSS_CHANGE`](Self::MIN_LOSS_CHANGE). So jitter does not cause planning on every
    /// controller.
    pub(crate) fn is_news(&self, sample: &LatencySample) -> bool {
        is_news(self.rtt_us, sample.rtt_us)
            || self.loss_permille.abs_diff(sample.loss_permille) >= Self::MIN_LOSS_CHANGE
    }

    /// Minimum change of the loss, in thousandths, that is recorded.
    const MIN_LOSS_CHANGE: u16 = 30;

    /// Tells two causes of a sample that is older than the recorded one apart, in ms. Up to this age difference, it is
    /// a retried proposal that arrived late, and is ignored. Above it, the gateway's clock was set back, and it counts.
    pub(super) const MAX_RETRY_DELAY_MS: u64 = 60_000;
}
