//! The controller's configuration file (TOML). Every key is documented in docs/reference/configuration.md.
//!
//! ```text
//!  text ──▶ `spellings` ──▶ `file` ──▶ ConfigFile ─┬─ ControllerConfig: the keys of the first release, checked by `check`
//!                                                  └─ RoutingConfig, [peering], [issuer]: later keys
//! ```
//!
//! This module has the sections of [`ControllerConfig`]. Applications construct these structs, so a further field would
//! break their code. Keys that were added after the first release are therefore in [`ConfigFile`].

mod announce;
mod builder;
mod check;
mod file;
mod first_start;
mod issuer;
mod peering;
mod port_address;
mod reload;
mod section;
mod spellings;

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dmux_wire::{GatewayId, ProtocolId, ServiceIndex, text};
use serde::Deserialize;
use thiserror::Error;

use crate::model::{Config, DEFAULT_ALL_PAIRS, Dampening, DrainTimers, Ipv4Prefix, ProtocolConfig, Timers};
use crate::probing::ProbeTimers;
use crate::site::SiteConfig;

pub use self::issuer::IssuerConfig;
pub use announce::{AnnounceConfig, AnnounceVia, Community, MAX_NEIGHBOURS, NeighbourConfig};
pub use builder::ConfigBuilder;
pub use file::{ConfigFile, RoutingConfig};
pub use peering::{PeeringConfig, PeeringTls};
pub use port_address::PortAddress;
#[doc(hidden)]
pub use reload::Reload;
pub use section::{ApiConfig, ApiSection, GatewayConfig, GatewaySection, SwitchConfig, SwitchSection};

#[doc(hidden)]
pub use crate::compat::config::*;

/// Largest configuration file that is read.
pub const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// Maximum number of source addresses for the flows of anycast groups (p4src/arch/v1model/flows.p4).
pub const MAX_FLOW_ADDRESSES: u32 = 16;

/// A fault in a configuration. The text contains the correction.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The file, or one that it names, cannot be read.
    #[error("{path}: {source}")]
    Read {
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The file is too large for a configuration.
    #[error("{path} has {size} bytes; a configuration has at most {MAX_CONFIG_BYTES}. Is it the right file?")]
    TooLarge { path: PathBuf, size: u64 },
    /// The file is not TOML, or has an unknown key or a value of the wrong type.
    #[error("{path}: {source}")]
    Parse {
        path: PathBuf,
        /// The error, with its line.
        source: Box<toml::de::Error>,
    },
    /// The values contradict each other or exceed a limit.
    #[error("{path}: {text}")]
    Value {
        path: PathBuf,
        /// The key and its correction.
        text: String,
    },
}

/// The configuration of one controller.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ControllerConfig {
    /// Raft node id of this controller, never reused: the replacement of a lost node has a new id.
    pub node: u64,
    /// Directory of the replicated log and state.
    pub data: PathBuf,
    /// PEM file with the certificates of the authorities (CAs) that certify providers.
    pub authority: PathBuf,
    pub gateway: GatewaySection,
    /// The switch beside this controller.
    pub switch: SwitchSection,
    /// The other controllers.
    pub cluster: ClusterConfig,
    /// The operator API.
    pub api: ApiSection,
    /// Metrics for Prometheus, if they are served.
    #[serde(default)]
    pub metrics: Option<MetricsConfig>,
    /// The initial configuration of a new cluster.
    pub dmux: DmuxConfig,
    #[serde(default)]
    pub timers: TimerConfig,
    /// Ports, next hops and routes of this site.
    pub site: SiteConfig,
}

/// `[cluster]`
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// Address for the other controllers. Loopback only, unless TLS is configured.
    pub listen: SocketAddr,
    /// The first members: node id → `HOST:PORT`. Used only when the cluster is bootstrapped.
    #[serde(default)]
    pub members: BTreeMap<String, String>,
    /// Mutual TLS between controllers.
    #[serde(default)]
    pub tls: Option<TlsConfig>,
    /// Interval of the leader's heartbeats. An election takes a few intervals.
    #[serde(default = "heartbeat_ms")]
    pub heartbeat_ms: u64,
}

/// `[cluster.tls]` and `[switch.tls]`: PEM files.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// This controller's certificate chain.
    pub cert: PathBuf,
    /// The private key of that certificate.
    pub key: PathBuf,
    /// The CA of the peers' certificates: of the other controllers, or of the switch.
    pub ca: PathBuf,
    /// DNS name in the peers' certificates.
    pub name: String,
}

/// `[api.remote]`: mutual TLS, PEM files.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteApiConfig {
    /// Any address.
    pub listen: SocketAddr,
    /// This controller's certificate chain.
    pub cert: PathBuf,
    /// The private key of that certificate.
    pub key: PathBuf,
    /// The CA of operators' certificates.
    pub ca: PathBuf,
}

/// `[metrics]`
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsConfig {
    /// Address for `GET /metrics`. There is no authentication, so any but a loopback address needs the key `allow`.
    pub listen: SocketAddr,
}

/// `[dmux]`: the initial configuration of a new cluster. Ignored once the cluster has a configuration.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DmuxConfig {
    /// The anycast prefix, `A.B.C.D/LEN`.
    pub prefix: Ipv4Prefix,
    /// The registration address, inside the prefix.
    pub registration: Ipv4Addr,
    /// Service index → service address, inside the prefix.
    pub services: BTreeMap<String, Ipv4Addr>,
    /// Keepalive interval of registered routers.
    #[serde(default = "keepalive_ms")]
    pub keepalive_ms: u32,
    /// Silence after which a registration expires; at least two and a half times `keepalive_ms`.
    #[serde(default = "expire_after_ms")]
    pub expire_after_ms: u32,
    /// Learning phase of a draining router, in which all clients that reach it count as its clients.
    #[serde(default = "drain_learn_ms")]
    pub drain_learn_ms: u32,
    /// Silence after which a client stops counting as a draining router's.
    #[serde(default = "drain_idle_ms")]
    pub drain_idle_ms: u32,
    /// Protocol id → selection policy of its routers.
    #[serde(default)]
    pub protocols: BTreeMap<String, ProtocolConfig>,
    /// Maximum number of gateways at which each probes all others. With more gateways, each probes a few.
    #[serde(default = "all_pairs_up_to")]
    pub all_pairs_up_to: u16,
    /// Flap dampening of routers (RFC 2439).
    #[serde(default)]
    pub dampening: Dampening,
}

impl DmuxConfig {
    /// The initial configuration of a cluster.
    pub fn to_cluster(&self) -> Result<Config, String> {
        let mut services = BTreeMap::new();
        for (index, &address) in &self.services {
            let index = index.parse().map_err(|_| {
                format!("dmux.services: {index:?} is not a service index; write e.g. 1 = \"198.51.100.1\", 0 to 65535")
            })?;
            services.insert(ServiceIndex(index), address);
        }

        let mut protocols = BTreeMap::new();
        for (id, config) in &self.protocols {
            let id = id.parse().map_err(|_| {
                format!("dmux.protocols: {id:?} is not a protocol id; write e.g. [dmux.protocols.41], 0 to 65535")
            })?;
            protocols.insert(ProtocolId(id), config.clone());
        }

        let config = Config {
            version: 1,
            dmux_prefix: self.prefix,
            services,
            registration: self.registration,
            timers: Timers { keepalive_ms: self.keepalive_ms, expire_after_ms: self.expire_after_ms },
            protocols,
            all_pairs_up_to: self.all_pairs_up_to,
            draining: DrainTimers { learn_ms: self.drain_learn_ms, idle_ms: self.drain_idle_ms },
            dampening: self.dampening,
        };
        config.check().map_err(|why| format!("dmux.{why}"))?;
        Ok(config)
    }
}

/// `[timers]`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TimerConfig {
    /// Probe interval of a gateway that is not watched.
    pub probe_ms: u64,
    /// Consecutive unanswered probes after which such a gateway counts as unreachable.
    pub probe_misses: u32,
    /// Probe interval of a watched gateway. Gateways are watched if their routers are selected, or would be next.
    pub watch_ms: u64,
    /// Consecutive unanswered probes after which a watched gateway counts as unreachable.
    pub watch_misses: u32,
    /// Maximum rate of probes to all gateways together. All intervals are stretched equally to keep it.
    pub probes_per_second: u32,
    /// Deadline of a write to the replicated state.
    pub propose_ms: u64,
    /// Interval of full readings of the switch, even if no difference is expected.
    pub audit_s: u64,
}

impl Default for TimerConfig {
    fn default() -> Self {
        let probes = ProbeTimers::default();
        Self {
            probe_ms: probes.interval.as_millis() as u64,
            probe_misses: probes.misses,
            watch_ms: probes.watch_interval.as_millis() as u64,
            watch_misses: probes.watch_misses,
            probes_per_second: probes.per_second,
            propose_ms: 5000,
            audit_s: 60,
        }
    }
}

impl TimerConfig {
    /// The timers of the prober.
    pub fn probes(&self) -> ProbeTimers {
        ProbeTimers {
            interval: Duration::from_millis(self.probe_ms),
            misses: self.probe_misses,
            watch_interval: Duration::from_millis(self.watch_ms),
            watch_misses: self.watch_misses,
            per_second: self.probes_per_second,
            ..ProbeTimers::default()
        }
    }
}

// The defaults of keys, for serde.

fn drain_learn_ms() -> u32 {
    DrainTimers::default().learn_ms
}

fn drain_idle_ms() -> u32 {
    DrainTimers::default().idle_ms
}

fn keepalive_ms() -> u32 {
    Timers::default().keepalive_ms
}

fn expire_after_ms() -> u32 {
    Timers::default().expire_after_ms
}

fn all_pairs_up_to() -> u16 {
    DEFAULT_ALL_PAIRS
}

fn device_id() -> u64 {
    1
}

fn heartbeat_ms() -> u64 {
    200
}

/// Reads the text of a configuration file.
#[expect(clippy::disallowed_types, reason = "`ControllerConfig::read` is public, and must be in the crate of its type")]
fn read_text(path: &Path) -> Result<String, ConfigError> {
    let read_error = |source| ConfigError::Read { path: path.to_owned(), source };
    let size = fs::metadata(path).map_err(read_error)?.len();
    if size > MAX_CONFIG_BYTES {
        return Err(ConfigError::TooLarge { path: path.to_owned(), size });
    }
    let text = fs::File::open(path).and_then(|file| text::read(file, MAX_CONFIG_BYTES)).map_err(read_error)?;
    Ok(spellings::normalise(&text, std::env::var("HOME").ok().as_deref()))
}

impl ControllerConfig {
    /// Reads and checks a file. Relative paths in it are relative to the file's directory.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&read_text(path)?, path)
    }

    /// Parses and checks the text of a file without [`RoutingConfig`]; [`ConfigFile`] reads all files. `path` is for
    /// messages and is the base of relative paths.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let ConfigFile { controller, routing, peering, issuer, admin_group, scrapers } = ConfigFile::parse(text, path)?;

        // `ControllerConfig` cannot hold the later keys, and ignoring them would be unsafe.
        if !scrapers.is_empty() {
            return Err(ConfigError::Value { path: path.to_owned(), text: "this binary has no metrics.allow".into() });
        }
        if admin_group.is_some() {
            return Err(ConfigError::Value { path: path.to_owned(), text: "this binary has no admin_group".into() });
        }
        if routing != RoutingConfig::default() || peering.is_some() || issuer.is_some() {
            let text =
                "this binary uses neither [announce], [peering], [issuer] nor `address` of next hops or ports".into();
            return Err(ConfigError::Value { path: path.to_owned(), text });
        }
        Ok(controller)
    }

    /// Makes relative paths relative to a directory.
    fn resolve_paths(&mut self, base: &Path) {
        for file in [&mut self.data, &mut self.authority] {
            *file = base.join(&*file);
        }
        if !self.switch.pipeline.as_os_str().is_empty() {
            self.switch.pipeline = base.join(&self.switch.pipeline);
        }
        if let Some(remote) = &mut self.api.remote {
            for file in [&mut remote.cert, &mut remote.key, &mut remote.ca] {
                *file = base.join(&*file);
            }
        }
        for tls in [&mut self.cluster.tls, &mut self.switch.tls].into_iter().flatten() {
            for file in [&mut tls.cert, &mut tls.key, &mut tls.ca] {
                *file = base.join(&*file);
            }
        }
    }

    /// This gateway's id.
    pub fn gateway_id(&self) -> GatewayId {
        GatewayId(self.gateway.id)
    }

    /// The first members, by node id.
    pub fn members(&self) -> Result<BTreeMap<u64, String>, String> {
        self.cluster
            .members
            .iter()
            .map(|(id, address)| match id.parse() {
                Ok(id) => Ok((id, address.clone())),
                Err(_) => Err(format!("cluster.members: {id:?} is not a node id; write e.g. 1 = \"127.0.0.1:51720\"")),
            })
            .collect()
    }
}
