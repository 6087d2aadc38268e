//! A whole configuration file: the sections of [`ControllerConfig`], and later ones that programs of earlier releases
//! do not construct.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use dmux_wire::{MacAddr, PuntReason};
use serde::Deserialize;

use super::announce::AnnounceConfig;
use super::{
    ApiSection, ClusterConfig, ConfigError, ControllerConfig, DmuxConfig, GatewaySection, MetricsConfig, SwitchSection,
    TimerConfig,
};
use crate::site::{AccessLan, NextHop, Port, PuntRate, Route, SiteConfig, default_cpu_port};

/// The announcement of the anycast prefixes, and the addresses of next hops.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoutingConfig {
    /// `[announce]`; `None`: an operator announces the prefixes by other means.
    pub announce: Option<AnnounceConfig>,
    /// Addresses of the next hops that have one in place of a MAC address, by name. Their [`NextHop::mac`] is
    /// [`MacAddr::ZERO`].
    pub next_hop_addresses: BTreeMap<String, Ipv4Addr>,
}

/// A configuration file.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConfigFile {
    pub controller: ControllerConfig,
    pub routing: RoutingConfig,
}

impl From<ControllerConfig> for ConfigFile {
    fn from(controller: ControllerConfig) -> Self {
        Self { controller, routing: RoutingConfig::default() }
    }
}

impl Deref for ConfigFile {
    type Target = ControllerConfig;

    fn deref(&self) -> &ControllerConfig {
        &self.controller
    }
}

impl ConfigFile {
    /// Reads and checks a file. Relative paths in it are relative to the file's folder.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&super::read_text(path)?, path)
    }

    /// Parses and checks the text of a file. `path` is for messages and is the base of relative paths.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let keys: Keys =
            toml::from_str(text).map_err(|e| ConfigError::Parse { path: path.to_owned(), source: Box::new(e) })?;
        let invalid = |text| ConfigError::Value { path: path.to_owned(), text };
        let mut file = keys.into_file().map_err(invalid)?;
        let base = path.parent().unwrap_or(Path::new("."));
        file.controller.resolve_paths(base);
        if let Some(announce) = &mut file.routing.announce {
            announce.resolve_paths(base);
        }
        file.controller.check(&file.routing.next_hop_addresses).map_err(invalid)?;
        file.check().map_err(invalid)?;
        Ok(file)
    }

    fn check(&self) -> Result<(), String> {
        let gateway = self.gateway.address;
        if let Some(announce) = &self.routing.announce {
            announce.check(gateway).map_err(|why| format!("announce.{why}"))?;
        }
        for (name, address) in &self.routing.next_hop_addresses {
            let wrong = |why: &str| Err(format!("site.next_hops.{name}.address: {address} {why}"));
            if *address == gateway {
                return wrong("is the gateway's own address; give that of the next router");
            }
            if address.is_unspecified() || address.is_multicast() || address.is_broadcast() || address.is_loopback() {
                return wrong("is not an address that a router can have");
            }
            if self.dmux.prefix.contains(*address) {
                return wrong("lies in the dmux-prefix, which leads to all gateways; give that of the next router");
            }
        }
        Ok(())
    }
}

/// The keys of a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    node: u64,
    data: PathBuf,
    authority: PathBuf,
    gateway: GatewaySection,
    switch: SwitchSection,
    cluster: ClusterConfig,
    api: ApiSection,
    #[serde(default)]
    metrics: Option<MetricsConfig>,
    dmux: DmuxConfig,
    #[serde(default)]
    timers: TimerConfig,
    site: SiteKeys,
    #[serde(default)]
    announce: Option<AnnounceConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SiteKeys {
    #[serde(default = "default_cpu_port")]
    cpu_port: u16,
    ports: Vec<Port>,
    #[serde(default)]
    next_hops: BTreeMap<String, NextHopKeys>,
    #[serde(default)]
    routes: Vec<Route>,
    #[serde(default)]
    access_links: Vec<AccessLan>,
    #[serde(default)]
    punt_rates: BTreeMap<PuntReason, PuntRate>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NextHopKeys {
    port: u16,
    #[serde(default)]
    mac: Option<MacAddr>,
    #[serde(default)]
    address: Option<Ipv4Addr>,
    mtu: u16,
}

impl Keys {
    fn into_file(self) -> Result<ConfigFile, String> {
        let Self { node, data, authority, gateway, switch, cluster, api, metrics, dmux, timers, site, announce } = self;
        let SiteKeys { cpu_port, ports, next_hops: keys, routes, access_links, punt_rates } = site;
        let mut routing = RoutingConfig { announce, ..RoutingConfig::default() };
        let mut next_hops = BTreeMap::new();
        for (name, NextHopKeys { port, mac, address, mtu }) in keys {
            let mac = match (mac, address) {
                (Some(mac), None) => mac,
                (None, Some(address)) => {
                    routing.next_hop_addresses.insert(name.clone(), address);
                    MacAddr::ZERO
                }
                (None, None) => {
                    return Err(format!("site.next_hops.{name}: give the neighbour's IPv4 `address`, or its `mac`"));
                }
                (Some(_), Some(_)) => {
                    return Err(format!(
                        "site.next_hops.{name}: `address` and `mac` exclude each other, because the MAC address of an \
                         `address` is resolved by ARP; delete one of them"
                    ));
                }
            };
            next_hops.insert(name, NextHop { port, mac, mtu });
        }
        let site = SiteConfig { cpu_port, ports, next_hops, routes, access_links, punt_rates };
        let controller =
            ControllerConfig { node, data, authority, gateway, switch, cluster, api, metrics, dmux, timers, site };
        Ok(ConfigFile { controller, routing })
    }
}
