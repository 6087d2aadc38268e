//! The features and parameters of a run's cluster. Runs with seeded faults draw a [`Setup`] from their seed, and
//! scenarios start from [`Setup::PLAIN`]. Each controller's configuration follows from it.

use dmux_controller::config::ConfigBuilder;
use dmux_controller::model::GroupAddress;
use dmux_controller::model::{Level, Policy, Transport};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::topology::group;

/// A `Level` is a version of the format of the replicated state. The one before the newest stands for the previous
/// release.
pub(crate) const PREVIOUS_FORMAT: Level = Level(Level::NEWEST.0 - 1);

/// Maximum suppression of a router after its last flap, seconds.
const MAX_SUPPRESS_S: u32 = 8;

/// Enabled features and parameters of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// Routers that come and go too often get no clients for a while (flap dampening).
    pub dampening: bool,
    /// Routers are drained, so that they get no new clients.
    pub draining: bool,
    /// Keys are revoked.
    pub revocation: bool,
    /// Distances are estimated from network coordinates.
    pub coordinates: bool,
    /// Each site's LAN has an endpoint, which leases a share of that LAN (a metalink).
    pub endpoints: bool,
    /// How a gateway selects among the routers of protocols 41 and 42, the two that are simulated.
    pub policies: [Policy; 2],
    /// Hash buckets per set of routers.
    pub buckets: u16,
    /// Rolling upgrade: controllers start with the release of this format version, and with the newest one after a
    /// restart.
    pub upgrade: Option<Level>,
    /// The quorum is lost for longer than clients may go without an answer.
    pub quorum_loss: bool,
    /// Number of clusters. Several peer under one prefix, and share all routers.
    pub clusters: usize,
    /// An anycast group, whose servers die, return and move.
    pub group: Option<GroupAddress>,
}

impl Setup {
    /// One cluster without any optional feature.
    pub const PLAIN: Self = Self {
        dampening: false,
        draining: false,
        revocation: false,
        coordinates: false,
        endpoints: false,
        policies: [Policy::Closest, Policy::Closest],
        buckets: 256,
        upgrade: None,
        quorum_loss: false,
        group: None,
        clusters: 1,
    };

    /// Enables each feature for some seeds.
    pub fn draw(seed: u64) -> Self {
        // The constant is arbitrary. It makes these draws independent of the others from the same seed.
        let mut random = StdRng::seed_from_u64(seed ^ 0x5e7);
        let policies = [draw_policy(&mut random), draw_policy(&mut random)];
        Self {
            dampening: random.random_bool(0.3),
            draining: random.random_bool(0.3),
            revocation: random.random_bool(0.3),
            coordinates: random.random_bool(0.2),
            endpoints: random.random_bool(0.3),
            policies,
            // Usually few, because small plans are faster and use the same code as large ones.
            buckets: if random.random_bool(0.2) { 256 } else { 16 },
            upgrade: if random.random_bool(0.2) { Some(PREVIOUS_FORMAT) } else { None },
            quorum_loss: random.random_bool(0.3),
            group: if random.random_bool(0.5) { Some(group(draw_transport(&mut random))) } else { None },
            clusters: 1,
        }
    }

    /// Whether the group has an IPv6 address, too.
    pub fn has_ipv6(&self) -> bool {
        self.group.is_some() && self.upgrade.is_none()
    }

    /// The cluster whose authority has certified the `n`th router.
    pub fn cluster_of_router(&self, n: usize) -> usize {
        n % self.clusters
    }

    /// Applies the features to a controller's configuration.
    pub fn configure(&self, draft: ConfigBuilder) -> ConfigBuilder {
        let mut draft = draft
            .set("dmux.drain_learn_ms", 1500)
            .set("dmux.drain_idle_ms", 2000)
            .set("dmux.dampening.suppress", if self.dampening { 2_000 } else { 0 })
            .set("dmux.dampening.reuse", 1000)
            .set("dmux.dampening.half_life_s", 4)
            .set("dmux.dampening.max_suppress_s", i64::from(MAX_SUPPRESS_S));

        // With more gateways than this, distances are estimated instead of measured.
        if self.coordinates {
            draft = draft.set("dmux.all_pairs_up_to", 2);
        }

        for (protocol, policy) in [41, 42].into_iter().zip(self.policies) {
            let key_of = |key| format!("dmux.protocols.{protocol}.{key}");
            draft = draft
                .set(&key_of("buckets"), i64::from(self.buckets))
                .set(&key_of("policy"), policy.to_string())
                .set(&key_of("margin_ms"), 20);
        }
        draft
    }
}

fn draw_policy(random: &mut StdRng) -> Policy {
    // The default is twice as likely as each other policy.
    let policies = [Policy::Closest, Policy::Closest, Policy::ClosestRouter, Policy::Weighted];
    policies.choose(random).copied().unwrap_or_default()
}

fn draw_transport(random: &mut StdRng) -> Transport {
    if random.random_bool(0.5) { Transport::Tcp } else { Transport::Udp }
}
