//! A whole configuration file: the sections of [`ControllerConfig`], and later ones that programs of earlier releases
//! do not construct.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dmux_tables::Dscp;
use dmux_wire::internal::AnyPrefix;
use dmux_wire::{MacAddr, PuntReason, Rate};
use serde::Deserialize;

use super::IssuerConfig;
use super::announce::AnnounceConfig;
use super::{
    ApiSection, ClusterConfig, ConfigError, ControllerConfig, DmuxConfig, GatewaySection, MetricsConfig, PeeringConfig,
    PeeringTls, PortAddress, SwitchSection, TimerConfig,
};
use crate::site::ipv6::Ipv6Site;
use crate::site::lines::MIN_LINE_RATE;
use crate::site::switch_input::PacketRate;
use crate::site::{AccessLan, NextHop, Port, PortRole, PuntRate, Route, SiteConfig, default_cpu_port};

/// Shortest and longest time that a next hop may leave ARP requests unanswered.
const ARP_TIMEOUT_MS: std::ops::RangeInclusive<u32> = 100..=20_000;

/// The announcement of the anycast prefixes, the addresses of ports and next hops, and the priorities on their lines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoutingConfig {
    /// `[announce]`; `None`: an operator announces the prefixes by other means.
    pub announce: Option<AnnounceConfig>,
    /// Addresses of the next hops that have one in place of a MAC address, by name. Their [`NextHop::mac`] is
    /// [`MacAddr::ZERO`].
    pub next_hop_addresses: BTreeMap<String, Ipv4Addr>,
    /// Time without an ARP answer after which a next hop is unreachable, by name, where it is not the default.
    pub arp_timeouts: BTreeMap<String, Duration>,
    /// The gateway's addresses in the networks of its uplinks, by port number.
    pub port_addresses: BTreeMap<u16, PortAddress>,
    /// Rates of the lines behind ports in bit/s, by port number.
    pub port_rates: BTreeMap<u16, u64>,
    /// The DSCP of packets from metalinks within their rates.
    pub metalink_dscp: Option<Dscp>,
    /// The operator has given the ports' queues their priorities, where the controller cannot see it.
    pub has_priority_queues: bool,
    /// The controller's machine does not check the anycast addresses as a client.
    #[doc(hidden)]
    pub skips_entrance_checks: bool,
    /// What a slow switch can forward. `None`: as much as its links carry.
    #[doc(hidden)]
    pub max_packet_rate: Option<PacketRate>,
    /// Maximum sum of the metalinks' rates in bit/s, in place of the one that follows from the uplinks' rates.
    #[doc(hidden)]
    pub uplink_capacity: Option<u64>,
    /// The gateways of this LAN, of which the first that works answers ARP for the dmux-prefix.
    pub arp_gateways: Vec<u16>,
    /// `None`: the gateway has no IPv6.
    #[doc(hidden)]
    pub ipv6: Option<Ipv6Site>,
}

/// A configuration file.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConfigFile {
    pub controller: ControllerConfig,
    pub routing: RoutingConfig,
    /// `None`: peers cannot connect to this controller.
    pub peering: Option<PeeringConfig>,
    /// `None`: machines cannot join at this controller.
    pub issuer: Option<IssuerConfig>,
    /// The group of this machine's users who may change something by the local API, besides root. `None`: all users.
    pub admin_group: Option<String>,
    /// The other machines that may read the metrics.
    pub(super) scrapers: Vec<AnyPrefix>,
}

impl From<ControllerConfig> for ConfigFile {
    fn from(controller: ControllerConfig) -> Self {
        Self {
            controller,
            routing: RoutingConfig::default(),
            peering: None,
            issuer: None,
            admin_group: None,
            scrapers: Vec::new(),
        }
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
        if let Some(issuer) = &mut file.issuer {
            issuer.authorities = base.join(&issuer.authorities);
        }
        if let Some(peering) = &mut file.peering {
            peering.resolve_paths(base);
        }
        file.controller.check(&file.routing.next_hop_addresses).map_err(invalid)?;
        file.check().map_err(invalid)?;
        Ok(file)
    }

    /// The next hop of the routes for a BGP neighbour: the gateway's address in the neighbour's network.
    pub fn next_hop_for(&self, neighbour: Ipv4Addr) -> Ipv4Addr {
        let on_link = self.routing.port_addresses.values().filter(|own| own.network.contains(neighbour));
        on_link.max_by_key(|own| own.network.length()).map_or(self.gateway.address, |own| own.address)
    }

    /// The files with which this controller proves to peers that it belongs to its cluster.
    pub fn peering_tls(&self) -> Option<PeeringTls> {
        self.peering.as_ref().and_then(|peering| peering.tls.clone()).or_else(|| PeeringTls::of_cluster(self))
    }

    /// Whether a client may read the metrics.
    #[doc(hidden)]
    pub fn may_scrape(&self, client: IpAddr) -> bool {
        client.is_loopback()
            || self.scrapers.iter().any(|prefix| *prefix == AnyPrefix::containing(client, prefix.length()))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if let Some(MetricsConfig { listen }) = &self.metrics
            && !listen.ip().is_loopback()
            && self.scrapers.is_empty()
        {
            return Err(format!(
                "metrics.listen: {listen} is not a loopback address, and there is no authentication; name the machines that \
                 may read the metrics, as in allow = [\"192.0.2.9\"]"
            ));
        }
        if let Some(peering) = &self.peering {
            peering.check(self).map_err(|why| format!("peering.{why}"))?;
        }
        if let Some(issuer) = &self.issuer {
            issuer.check().map_err(|why| format!("issuer.{why}"))?;
        }
        if !self.routing.arp_gateways.is_empty() && !self.routing.arp_gateways.contains(&self.gateway.id) {
            return Err(format!("site.arp_gateways: list all gateways of the LAN, also this one, {}", self.gateway.id));
        }
        if let Some(ipv6) = &self.routing.ipv6 {
            ipv6.check(&self.site).map_err(|why| format!("site.ipv6.{why}"))?;
        }
        let mut next_hops = self
            .routing
            .announce
            .iter()
            .flat_map(|announce| &announce.neighbours)
            .filter_map(|neighbour| neighbour.ipv6_next_hop);
        if let Some(other) =
            next_hops.find(|hop| self.routing.ipv6.as_ref().is_none_or(|ipv6| !ipv6.addresses.contains(hop)))
        {
            return Err(format!("announce.neighbours: add the ipv6_next_hop {other} to site.ipv6.addresses"));
        }
        let gateway = self.gateway.address;
        if let Some(announce) = &self.routing.announce {
            announce.check(gateway).map_err(|why| format!("announce.{why}"))?;
        }
        for (name, address) in &self.routing.next_hop_addresses {
            let wrong = |why: &str| Err(format!("site.next_hops.{name}.address: {address} {why}"));
            if *address == gateway {
                return wrong("is the gateway's own address; give that of the next router");
            }
            if !is_unicast(*address) {
                return wrong("is not an address that a router can have");
            }
            if self.dmux.prefix.contains(*address) {
                return wrong("lies in the dmux-prefix, which leads to all gateways; give that of the next router");
            }
        }
        for (at, port) in self.site.ports.iter().enumerate() {
            if let Some(own) = self.routing.port_addresses.get(&port.number) {
                self.check_port_address(port, own).map_err(|why| format!("site.ports[{at}].address: {own} {why}"))?;
            }
        }
        Ok(())
    }

    fn check_port_address(&self, port: &Port, own: &PortAddress) -> Result<(), String> {
        const REMEDY: &str = "give the gateway a free address in the port's network";
        if port.role != PortRole::Wan {
            return Err("is on an access port; only ports with role \"wan\" have addresses".into());
        }
        if !is_unicast(own.address) || !own.is_of_host() {
            return Err(format!("is not an address that a host can have; {REMEDY}"));
        }
        if self.dmux.prefix.contains(own.address) {
            return Err(format!("lies in the dmux-prefix, which leads to all gateways; {REMEDY}"));
        }
        let neighbours = self.routing.announce.iter().flat_map(|announce| &announce.neighbours);
        let of_sessions = neighbours.flat_map(|neighbour| neighbour.source.into_iter().chain([neighbour.address]));
        let mut taken = of_sessions.chain(self.routing.next_hop_addresses.values().copied());
        if taken.any(|address| address == own.address) {
            return Err(format!("belongs to a router or to this machine's kernel; {REMEDY}"));
        }
        for (name, address) in &self.routing.next_hop_addresses {
            let is_behind_port = self.site.next_hops.get(name).is_some_and(|hop| hop.port == port.number);
            if is_behind_port && !own.network.contains(*address) {
                return Err(format!("is not in one network with the port's next hop {name}, {address}; {REMEDY}"));
            }
        }
        Ok(())
    }
}

fn is_unicast(address: Ipv4Addr) -> bool {
    !(address.is_unspecified() || address.is_multicast() || address.is_broadcast() || address.is_loopback())
}

/// The keys of a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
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
    fn into_file(self) -> Result<ConfigFile, String> {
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

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A site with two uplinks in two networks.
    const FILE: &str = r#"
        node = 1
        data = "data"
        authority = "ca.crt"
        gateway = { id = 1, name = "berlin", address = "10.0.1.1" }
        switch = { p4runtime = "127.0.0.1:9559" }
        cluster = { listen = "127.0.0.1:51720" }
        api = { listen = "127.0.0.1:51710" }
        dmux = { prefix = "198.51.100.0/24", registration = "198.51.100.2", services = { 1 = "198.51.100.1" } }
        announce = { as = 64512, neighbours = [{ address = "10.0.11.253", as = 65001 }] }
        [site]
        ports = [
            { number = 1, role = "wan", mac = "02:00:00:00:01:01" },
            { number = 2, role = "wan", mac = "02:00:00:00:01:02", address = "10.0.11.1/24" },
        ]
        next_hops.first = { port = 1, address = "10.0.1.254", mtu = 1500 }
        next_hops.second = { port = 2, address = "10.0.11.254", mtu = 1500, arp_timeout_ms = 4000 }
    "#;

    /// The file with these replacements.
    pub(in crate::config) fn edited(edits: &[(&str, &str)]) -> Result<ConfigFile, ConfigError> {
        let text = edits.iter().fold(FILE.to_owned(), |text, (old, new)| text.replace(old, new));
        ConfigFile::parse(&text, Path::new("c.toml"))
    }

    #[test]
    fn metrics_on_the_network_are_only_for_the_named_machines() {
        let with =
            |keys: &str| edited(&[("[site]", &format!("metrics = {{ listen = '0.0.0.0:9464'{keys} }}\n[site]"))]);
        assert!(with("").unwrap_err().to_string().contains("allow = "));
        assert!(with(", allow = ['prometheus']").unwrap_err().to_string().contains("metrics.allow"));

        let file = with(", allow = ['192.0.2.9', '2001:db8::/64']").unwrap();
        let may_scrape = |client: &str| file.may_scrape(client.parse().unwrap());
        assert!(may_scrape("192.0.2.9") && may_scrape("2001:db8::7") && may_scrape("127.0.0.1"));
        assert!(!may_scrape("192.0.2.10") && !may_scrape("2001:db8:1::7"));
    }

    #[test]
    fn a_neighbour_gets_the_gateways_address_in_its_network_as_next_hop() {
        let file = edited(&[]).unwrap();
        assert_eq!(file.next_hop_for([10, 0, 11, 253].into()), Ipv4Addr::new(10, 0, 11, 1));
        assert_eq!(file.next_hop_for([10, 0, 1, 254].into()), Ipv4Addr::new(10, 0, 1, 1));
        assert_eq!(file.routing.arp_timeouts, [("second".to_owned(), Duration::from_secs(4))].into());
        edited(&[("10.0.11.1/24", "10.0.11.255/31")]).expect("both addresses of a /31 are usable");
    }

    #[test]
    fn unusable_port_addresses_and_arp_timeouts_are_refused() {
        for (old, new, why) in [
            ("10.0.11.1/24", "10.0.11.1", "with the prefix length"),
            ("10.0.11.1/24", "10.0.11.1/32", "with the prefix length"),
            ("10.0.11.1/24", "10.0.11.0/24", "site.ports[1].address: 10.0.11.0/24 is not an address that a host"),
            ("10.0.11.1/24", "10.0.11.254/24", "belongs to a router"),
            ("10.0.11.1/24", "10.0.11.253/24", "belongs to a router"),
            ("10.0.11.1/24", "198.51.100.9/24", "lies in the dmux-prefix"),
            ("10.0.11.1/24", "10.0.12.1/24", "next hop second, 10.0.11.254"),
            ("number = 1,", "number = 1, rate = \"95\",", "95 bit/s is below 100 kbit/s; write a unit"),
            ("[site]", "[site]\nmetalink_dscp = 64", "site.metalink_dscp: 64 is above 63"),
            ("4000", "99", "site.next_hops.second.arp_timeout_ms: 99 ms; give 100 to"),
            ("address = \"10.0.11.254\"", "mac = \"02:00:00:00:ff:02\"", "only a next hop with an `address`"),
        ] {
            let error = edited(&[(old, new)]).expect_err(new).to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
