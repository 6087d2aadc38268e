//! The configuration that the whole cluster shares.
//!
//! It is a part of the replicated state, and [`Command::PutConfig`](super::Command::PutConfig) replaces it as a whole.
//! The file of one controller is read by [`crate::config`].
//!
//! Clients tunnel their packets to a *service address*, and ask for a *destination*: a pair of protocol and provider.
//! The switch hashes each client to one of the *buckets* in the destination's *set*, and each bucket leads to a
//! protocol router. A *draining* router keeps its clients and gets no new ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use dmux_wire::{ProtocolId, ServiceIndex};
use serde::{Deserialize, Serialize};

use super::{Dampening, Ipv4Prefix, MAX_GATEWAYS};

/// Maximum service addresses: each needs a few entries in every switch.
pub const MAX_SERVICES: usize = 64;

/// Maximum configured protocols: as many as can be served, with at least two destinations each.
pub const MAX_PROTOCOLS: usize = 256;
/// Default number of buckets of a set.
pub const DEFAULT_BUCKETS: u16 = 256;
/// Maximum buckets of a set. More buckets distribute clients more evenly, and over more routers.
pub const MAX_BUCKETS_PER_SET: u16 = 4_096;
/// Minimum buckets of a set.
pub const MIN_BUCKETS_PER_SET: u16 = 16;
/// Default extra distance over the closest gateway within which gateways share the clients, in ms.
pub const DEFAULT_MARGIN_MS: u32 = 10;
/// Maximum margin in ms: it already covers every gateway on Earth.
pub const MAX_MARGIN_MS: u32 = 1_000;
/// Maximum of the draining timers, in ms: a day.
pub const MAX_DRAIN_MS: u32 = 86_400_000;
/// Minimum idle time after which a client counts as gone, in ms, because switches count in ticks of a second.
pub const MIN_IDLE_MS: u32 = 2_000;
/// Maximum buckets of all destinations together. It is half of the switches' `bucket` table, because each destination
/// has a second set that is kept ready for a failover.
pub const MAX_BUCKETS: usize = 131_072;
/// The shortest allowed anycast prefix; no organisation has a larger one.
const MIN_PREFIX_LENGTH: u8 = 8;
const MIN_KEEPALIVE_MS: u32 = 100;

/// Timers that decide which clients a draining router keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainTimers {
    /// Learning time in ms: clients that send within it stay at the draining router. Until its end, every client counts
    /// as one of its clients.
    pub learn_ms: u32,
    /// Idle time after which a client no longer belongs to the draining router, in ms.
    pub idle_ms: u32,
}

impl Default for DrainTimers {
    fn default() -> Self {
        Self { learn_ms: 10_000, idle_ms: 300_000 }
    }
}

/// Selection policy for the routers of a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// The closest gateway's routers (IPdmux §III-B).
    #[default]
    Closest,
    /// The routers with the shortest total distance: to their gateway and from there to the router. The paper ignores
    /// the second part. The cost of planning is proportional to a destination's routers.
    ClosestRouter,
    /// All routers at gateways within the margin of the closest, by weight.
    Weighted,
}

impl Policy {
    /// All variants, with their names in the API and the CLI.
    pub const NAMES: [(Self, &str); 3] =
        [(Self::Closest, "closest"), (Self::ClosestRouter, "closest-router"), (Self::Weighted, "weighted")];
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Self::NAMES.iter().find(|(policy, _)| policy == self).map_or("", |(_, name)| name);
        f.pad(name)
    }
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::NAMES.iter().find(|(_, name)| name.eq_ignore_ascii_case(text)).map(|(policy, _)| *policy);
        found.ok_or_else(|| format!("{text:?} is not a policy; use closest, closest-router or weighted"))
    }
}

/// Router selection of one protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProtocolConfig {
    /// Buckets over which the clients of each of its destinations are distributed: a power of two from
    /// [`MIN_BUCKETS_PER_SET`] to [`MAX_BUCKETS_PER_SET`].
    #[serde(default = "default_buckets")]
    pub buckets: u16,
    /// The selection policy.
    #[serde(default)]
    pub policy: Policy,
    /// For [`Policy::Weighted`]: maximum extra distance of a gateway over the closest, in ms.
    #[serde(default = "default_margin_ms")]
    pub margin_ms: u32,
}

fn default_buckets() -> u16 {
    DEFAULT_BUCKETS
}

fn default_margin_ms() -> u32 {
    DEFAULT_MARGIN_MS
}

impl Default for ProtocolConfig {
    fn default() -> Self {
        Self { buckets: DEFAULT_BUCKETS, policy: Policy::default(), margin_ms: DEFAULT_MARGIN_MS }
    }
}

/// Default number of gateways up to which all pairs are probed: 64 probes a second at each, and 4,032 round trips in
/// the replicated state.
pub const DEFAULT_ALL_PAIRS: u16 = 64;

/// Timers that the gateway sends to a router when it registers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timers {
    /// Keepalive interval in ms.
    pub keepalive_ms: u32,
    /// Time without a keepalive after which a registration expires, in ms. At least two and a half keepalive intervals:
    /// routers send three keepalives in 2.25 to 3 intervals, so one lost datagram, and usually a second, does not end a
    /// registration.
    pub expire_after_ms: u32,
}

impl Default for Timers {
    fn default() -> Self {
        Self { keepalive_ms: 1_000, expire_after_ms: 2_900 }
    }
}

/// The cluster's configuration. Replaced as a whole, by compare-and-swap on `version`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    /// 0 is the default configuration. Each change has to carry the current version plus one.
    pub version: u64,
    /// The anycast prefix that every gateway announces.
    pub dmux_prefix: Ipv4Prefix,
    /// The service addresses. The switch passes an address's index to the router with each packet, so that the answer
    /// gets the same address as its source.
    pub services: BTreeMap<ServiceIndex, Ipv4Addr>,
    /// The address at which protocol routers register.
    pub registration: Ipv4Addr,
    pub timers: Timers,
    /// The protocols with settings other than the defaults.
    pub protocols: BTreeMap<ProtocolId, ProtocolConfig>,
    /// Up to this number of gateways, each probes all others. Above it, each probes a few, and distances are estimated
    /// from network coordinates ([`crate::coordinates`]).
    pub all_pairs_up_to: u16,
    /// Timers of draining routers.
    pub draining: DrainTimers,
    /// Flap dampening of routers.
    pub dampening: Dampening,
}

impl Default for Config {
    /// Uses documentation addresses (RFC 5737).
    fn default() -> Self {
        Self {
            version: 0,
            dmux_prefix: Ipv4Prefix::containing(Ipv4Addr::new(198, 51, 100, 0), 24),
            services: BTreeMap::from([(ServiceIndex(1), Ipv4Addr::new(198, 51, 100, 1))]),
            registration: Ipv4Addr::new(198, 51, 100, 2),
            timers: Timers::default(),
            protocols: BTreeMap::new(),
            all_pairs_up_to: DEFAULT_ALL_PAIRS,
            draining: DrainTimers::default(),
            dampening: Dampening::default(),
        }
    }
}

impl Config {
    /// Router selection of a protocol.
    pub fn protocol(&self, protocol: ProtocolId) -> ProtocolConfig {
        self.protocols.get(&protocol).cloned().unwrap_or_default()
    }

    /// Number of buckets of each of a protocol's destinations.
    pub fn buckets(&self, protocol: ProtocolId) -> usize {
        self.protocols.get(&protocol).map_or(DEFAULT_BUCKETS, |protocol| protocol.buckets).into()
    }

    /// Validates the configuration. The error begins with the key, as below `[dmux]` in a file.
    pub fn check(&self) -> Result<(), String> {
        self.check_addresses()?;
        if usize::from(self.all_pairs_up_to) > MAX_GATEWAYS {
            return Err(format!(
                "all_pairs_up_to is {}; there are at most {MAX_GATEWAYS} gateways",
                self.all_pairs_up_to
            ));
        }

        self.dampening.check()?;
        self.timers.check()?;
        self.draining.check()?;

        if self.protocols.len() > MAX_PROTOCOLS {
            return Err(format!("protocols has {} entries; at most {MAX_PROTOCOLS} fit", self.protocols.len()));
        }
        for (protocol, config) in &self.protocols {
            config.check().map_err(|why| format!("protocols.{}.{why}", protocol.0))?;
        }
        Ok(())
    }

    fn check_addresses(&self) -> Result<(), String> {
        let prefix = self.dmux_prefix;
        if prefix.length() < MIN_PREFIX_LENGTH {
            return Err(format!(
                "prefix {prefix} is wider than a /{MIN_PREFIX_LENGTH}; announce only addresses that are yours"
            ));
        }
        if !prefix.contains(self.registration) {
            return Err(format!("registration {} is outside prefix {prefix}", self.registration));
        }

        if self.services.is_empty() {
            return Err("services is empty; give at least one service address".into());
        }
        if self.services.len() > MAX_SERVICES {
            return Err(format!("services has {} addresses; at most {MAX_SERVICES} fit", self.services.len()));
        }
        let mut seen = BTreeSet::from([self.registration]);
        for (index, &address) in &self.services {
            if !prefix.contains(address) {
                return Err(format!("services.{} at {address} is outside prefix {prefix}", index.0));
            }
            if !seen.insert(address) {
                return Err(format!("services.{} at {address} is a second use of that address", index.0));
            }
        }
        Ok(())
    }
}

impl Timers {
    fn check(&self) -> Result<(), String> {
        let Self { keepalive_ms, expire_after_ms } = *self;
        if keepalive_ms < MIN_KEEPALIVE_MS {
            return Err(format!(
                "keepalive_ms is {keepalive_ms}; at least {MIN_KEEPALIVE_MS}, or keepalives are a flood"
            ));
        }
        if 2 * u64::from(expire_after_ms) < 5 * u64::from(keepalive_ms) {
            return Err(format!(
                "expire_after_ms is {expire_after_ms}; at least two and a half times keepalive_ms ({keepalive_ms})"
            ));
        }
        Ok(())
    }
}

impl DrainTimers {
    fn check(&self) -> Result<(), String> {
        let Self { learn_ms, idle_ms } = *self;
        if learn_ms > MAX_DRAIN_MS || !(MIN_IDLE_MS..=MAX_DRAIN_MS).contains(&idle_ms) {
            return Err(format!(
                "drain_learn_ms is {learn_ms} and drain_idle_ms {idle_ms}; at most {MAX_DRAIN_MS}, and drain_idle_ms at least {MIN_IDLE_MS}"
            ));
        }
        Ok(())
    }
}

impl ProtocolConfig {
    fn check(&self) -> Result<(), String> {
        let buckets = self.buckets;
        if !buckets.is_power_of_two() || !(MIN_BUCKETS_PER_SET..=MAX_BUCKETS_PER_SET).contains(&buckets) {
            return Err(format!(
                "buckets is {buckets}; a power of two from {MIN_BUCKETS_PER_SET} to {MAX_BUCKETS_PER_SET}"
            ));
        }
        if self.margin_ms > MAX_MARGIN_MS {
            return Err(format!("margin_ms is {}; at most {MAX_MARGIN_MS}", self.margin_ms));
        }
        Ok(())
    }
}
