//! The keys of a configuration file as serde reads them, and their conversion to a [`ConfigFile`].
//!
//! The released structs, such as [`SiteConfig`] and [`NextHop`], cannot get further fields. So the structs here have
//! all keys of their sections, and the conversion divides them: those of the first release go to [`ControllerConfig`],
//! and most later ones to [`RoutingConfig`]. docs/reference/configuration.md explains each key.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use dmux_tables::Dscp;
use dmux_wire::internal::AnyPrefix;
use dmux_wire::{MacAddr, PuntReason, Rate};
use serde::Deserialize;

use super::{ConfigFile, RoutingConfig};
use crate::config::{
    AnnounceConfig, ApiSection, ClusterConfig, ControllerConfig, DmuxConfig, GatewaySection, IssuerConfig,
    MetricsConfig, PeeringConfig, PortAddress, SwitchSection, TimerConfig,
};
use crate::site::ipv6::Ipv6Site;
use crate::site::lines::MIN_LINE_RATE;
use crate::site::switch_input::PacketRate;
use crate::site::{AccessLan, NextHop, Port, PortRole, PuntRate, Route, SiteConfig, default_cpu_port};

/// Shortest and longest time that a next hop may leave ARP requests unanswered.
const ARP_TIMEOUT_MS: std::ops::RangeInclusive<u32> = 100..=20_000;

/// The top level of a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Keys {
    node: u64,
    data: PathBuf,
    authority: PathBuf,
    #[serde(default)]
    admin_group: Option<String>,
    gateway: GatewaySection,
    switch: SwitchSection,
    cluster: ClusterConfig,
    api: ApiSection,
    #[serde(default)]
    metrics: Option<MetricsKeys>,
    dmux: DmuxConfig,
    #[serde(default)]
    timers: TimerConfig,
    site: SiteKeys,
    #[serde(default)]
    announce: Option<AnnounceConfig>,
    #[serde(default)]
    peering: Option<PeeringConfig>,
    #[serde(default)]
    issuer: Option<IssuerConfig>,
}

/// `[metrics]`
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MetricsKeys {
    listen: SocketAddr,
    #[serde(default)]
    allow: Vec<Scraper>,
}

/// An item of `metrics.allow`: an address or a prefix of the machines that may read the metrics.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Scraper(AnyPrefix);

#[derive(Debug, thiserror::Error)]
#[error("metrics.allow: {text:?}: {why}")]
struct InvalidScraper {
    text: String,
    why: String,
}

impl TryFrom<String> for Scraper {
    type Error = InvalidScraper;

    fn try_from(text: String) -> Result<Self, InvalidScraper> {
        if let Ok(address) = text.parse() {
            // The length is cut to that of the address.
            return Ok(Self(AnyPrefix::containing(address, u8::MAX)));
        }
        text.parse().map(Self).map_err(|why| InvalidScraper { text, why })
    }
}

/// `[site]`
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SiteKeys {
    #[serde(default = "default_cpu_port")]
    cpu_port: u16,
    ports: Vec<PortKeys>,
    #[serde(default)]
    next_hops: BTreeMap<String, NextHopKeys>,
    #[serde(default)]
    routes: Vec<Route>,
    #[serde(default)]
    access_links: Vec<AccessLan>,
    #[serde(default)]
    punt_rates: BTreeMap<PuntReason, PuntRate>,
    #[serde(default)]
    metalink_dscp: Option<u8>,
    #[serde(default)]
    has_priority_queues: bool,
    check_entrance: Option<bool>,
    max_packet_rate: Option<PacketRate>,
    uplink_capacity: Option<LineRate>,
    #[serde(default)]
    arp_gateways: Vec<u16>,
    ipv6: Option<Ipv6Site>,
}

/// `[[site.ports]]`
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PortKeys {
    number: u16,
    role: PortRole,
    mac: MacAddr,
    #[serde(default)]
    address: Option<PortAddress>,
    #[serde(default)]
    rate: Option<LineRate>,
}

/// A rate in bit/s, written as `"95M"`.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
struct LineRate(u64);

impl TryFrom<String> for LineRate {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let Rate(rate) = text.parse()?;
        if rate < MIN_LINE_RATE {
            return Err(format!("{} is below {}; write a unit, as in \"95M\"", Rate(rate), Rate(MIN_LINE_RATE)));
        }
        Ok(Self(rate))
    }
}

/// `[site.next_hops.NAME]`
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NextHopKeys {
    port: u16,
    #[serde(default)]
    mac: Option<MacAddr>,
    #[serde(default)]
    address: Option<Ipv4Addr>,
    mtu: u16,
    #[serde(default)]
    arp_timeout_ms: Option<u32>,
}

impl NextHopKeys {
    fn arp_timeout(&self) -> Result<Option<Duration>, String> {
        match self.arp_timeout_ms {
            Some(_) if self.address.is_none() => Err("only a next hop with an `address` is checked by ARP".into()),
            Some(ms) if !ARP_TIMEOUT_MS.contains(&ms) => {
                Err(format!("{ms} ms; give {} to {}", ARP_TIMEOUT_MS.start(), ARP_TIMEOUT_MS.end()))
            }
            ms => Ok(ms.map(|ms| Duration::from_millis(ms.into()))),
        }
    }

    /// The MAC address for [`NextHop::mac`], which is zero if ARP resolves it.
    fn configured_mac(&self) -> Result<MacAddr, &'static str> {
        match (self.mac, self.address) {
            (Some(mac), None) => Ok(mac),
            (None, Some(_)) => Ok(MacAddr::ZERO),
            (None, None) => Err("give the neighbour's IPv4 `address`, or its `mac`"),
            (Some(_), Some(_)) => Err(
                "`address` and `mac` exclude each other, because the MAC address of an `address` is resolved by ARP; \
                 delete one of them",
            ),
        }
    }
}

impl SiteKeys {
    /// Divides the section into the keys of the first release and the later ones.
    fn divide(self) -> Result<(SiteConfig, RoutingConfig), String> {
        let mut routing = RoutingConfig {
            port_addresses: self.ports.iter().filter_map(|port| Some((port.number, port.address?))).collect(),
            port_rates: self.ports.iter().filter_map(|port| Some((port.number, port.rate?.0))).collect(),
            has_priority_queues: self.has_priority_queues,
            skips_entrance_checks: self.check_entrance == Some(false),
            max_packet_rate: self.max_packet_rate,
            uplink_capacity: self.uplink_capacity.map(|rate| rate.0),
            arp_gateways: self.arp_gateways,
            ipv6: self.ipv6,
            ..RoutingConfig::default()
        };
        if let Some(dscp) = self.metalink_dscp
            && dscp != 0
        {
            let invalid = || format!("site.metalink_dscp: {dscp} is above {}; expedited forwarding is 46", Dscp::MAX);
            routing.metalink_dscp = Some(Dscp::new(dscp).ok_or_else(invalid)?);
        }

        let mut next_hops = BTreeMap::new();
        for (name, hop) in self.next_hops {
            let timeout = hop.arp_timeout().map_err(|why| format!("site.next_hops.{name}.arp_timeout_ms: {why}"))?;
            if let Some(timeout) = timeout {
                routing.arp_timeouts.insert(name.clone(), timeout);
            }
            let mac = hop.configured_mac().map_err(|why| format!("site.next_hops.{name}: {why}"))?;
            if let Some(address) = hop.address {
                routing.next_hop_addresses.insert(name.clone(), address);
            }
            next_hops.insert(name, NextHop { port: hop.port, mac, mtu: hop.mtu });
        }

        let Self { cpu_port, ports, routes, access_links, punt_rates, .. } = self;
        let ports = ports.into_iter().map(|PortKeys { number, role, mac, .. }| Port { number, role, mac }).collect();
        Ok((SiteConfig { cpu_port, ports, next_hops, routes, access_links, punt_rates }, routing))
    }
}

impl Keys {
    /// Converts the keys. It checks only what the conversion needs; the error names the key and its correction.
    pub(super) fn into_file(self) -> Result<ConfigFile, String> {
        let Self { node, data, authority, gateway, switch, cluster, api, metrics, dmux, timers, site, .. } = self;
        let (site, mut routing) = site.divide()?;
        routing.announce = self.announce;

        let scrapers = metrics.iter().flat_map(|keys| &keys.allow).map(|scraper| scraper.0).collect();
        let metrics = metrics.map(|keys| MetricsConfig { listen: keys.listen });
        let controller =
            ControllerConfig { node, data, authority, gateway, switch, cluster, api, metrics, dmux, timers, site };
        Ok(ConfigFile {
            controller,
            routing,
            peering: self.peering,
            issuer: self.issuer,
            admin_group: self.admin_group,
            scrapers,
        })
    }
}
