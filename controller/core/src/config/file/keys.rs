//! The keys of a file.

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

/// The keys of a file.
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MetricsKeys {
    listen: SocketAddr,
    #[serde(default)]
    allow: Vec<Scraper>,
}

/// An address or a prefix.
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
            return Ok(Self(AnyPrefix::containing(address, u8::MAX)));
        }
        text.parse().map(Self).map_err(|why| InvalidScraper { text, why })
    }
}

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
}

impl Keys {
    pub(super) fn into_file(self) -> Result<ConfigFile, String> {
        let Self { node, data, authority, gateway, switch, cluster, api, metrics, dmux, timers, site, .. } = self;
        let SiteKeys { cpu_port, ports, next_hops: keys, routes, access_links, punt_rates, .. } = site;
        let mut routing = RoutingConfig { announce: self.announce, ..RoutingConfig::default() };
        routing.port_addresses = ports.iter().filter_map(|port| Some((port.number, port.address?))).collect();
        routing.port_rates = ports.iter().filter_map(|port| Some((port.number, port.rate?.0))).collect();
        routing.has_priority_queues = site.has_priority_queues;
        routing.skips_entrance_checks = site.check_entrance == Some(false);
        routing.max_packet_rate = site.max_packet_rate;
        routing.uplink_capacity = site.uplink_capacity.map(|rate| rate.0);
        routing.arp_gateways = site.arp_gateways;
        routing.ipv6 = site.ipv6;
        if let Some(dscp) = site.metalink_dscp.filter(|dscp| *dscp != 0) {
            let invalid = || format!("site.metalink_dscp: {dscp} is above {}; expedited forwarding is 46", Dscp::MAX);
            routing.metalink_dscp = Some(Dscp::new(dscp).ok_or_else(invalid)?);
        }

        let ports = ports.into_iter().map(|PortKeys { number, role, mac, .. }| Port { number, role, mac }).collect();
        let mut next_hops = BTreeMap::new();
        for (name, hop) in keys {
            let timeout = hop.arp_timeout().map_err(|why| format!("site.next_hops.{name}.arp_timeout_ms: {why}"))?;
            routing.arp_timeouts.extend(timeout.map(|timeout| (name.clone(), timeout)));
            let NextHopKeys { port, mac, address, mtu, .. } = hop;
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
