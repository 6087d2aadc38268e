//! A whole configuration file, and the checks that span several of its sections.
//!
//! Applications construct [`ControllerConfig`] themselves, so it keeps the keys of the first release. [`ConfigFile`]
//! wraps it, and has all later keys. The error of each check is a text that names the key and its correction.

mod keys;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Deref;
use std::path::Path;
use std::time::Duration;

use dmux_tables::Dscp;
use dmux_wire::internal::AnyPrefix;

use self::keys::Keys;
use super::IssuerConfig;
use super::announce::AnnounceConfig;
use super::{ConfigError, ControllerConfig, MetricsConfig, PeeringConfig, PeeringTls, PortAddress};
use crate::site::ipv6::Ipv6Site;
use crate::site::switch_input::PacketRate;
use crate::site::{Port, PortRole};

/// The announcement of the anycast prefixes, the addresses of ports and next hops, and the priorities on their lines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoutingConfig {
    /// `[announce]`; `None`: an operator announces the prefixes by other means.
    pub announce: Option<AnnounceConfig>,
    /// Addresses of the next hops that have one in place of a MAC address, by name. Their
    /// [`mac`](crate::site::NextHop::mac) is zero.
    pub next_hop_addresses: BTreeMap<String, Ipv4Addr>,
    /// Time without an ARP answer after which a next hop is unreachable, by name, where it is not the default.
    pub arp_timeouts: BTreeMap<String, Duration>,
    /// The gateway's addresses in the networks of its uplinks, by port number.
    pub port_addresses: BTreeMap<u16, PortAddress>,
    /// Rates of the lines behind ports in bit/s, by port number.
    pub port_rates: BTreeMap<u16, u64>,
    /// The DSCP of the packets from metalinks, the endpoints' channels with a promised rate, within those rates.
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
    /// `None`: peers, the clusters of other operators, cannot connect to this controller.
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

    /// Checks the later keys. `ControllerConfig::check` checks the others.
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
        if let Some(announce) = &self.routing.announce {
            self.check_ipv6_next_hops(announce)?;
            announce.check(self.gateway.address).map_err(|why| format!("announce.{why}"))?;
        }

        self.check_next_hop_addresses()?;
        for (at, port) in self.site.ports.iter().enumerate() {
            if let Some(own) = self.routing.port_addresses.get(&port.number) {
                self.check_port_address(port, own).map_err(|why| format!("site.ports[{at}].address: {own} {why}"))?;
            }
        }
        Ok(())
    }

    /// Checks that each IPv6 next hop that BGP announces is an address of the gateway.
    fn check_ipv6_next_hops(&self, announce: &AnnounceConfig) -> Result<(), String> {
        for next_hop in announce.neighbours.iter().filter_map(|neighbour| neighbour.ipv6_next_hop) {
            let is_own = self.routing.ipv6.as_ref().is_some_and(|ipv6| ipv6.addresses.contains(&next_hop));
            if !is_own {
                return Err(format!("announce.neighbours: add the ipv6_next_hop {next_hop} to site.ipv6.addresses"));
            }
        }
        Ok(())
    }

    fn check_next_hop_addresses(&self) -> Result<(), String> {
        for (name, address) in &self.routing.next_hop_addresses {
            let wrong = |why: &str| Err(format!("site.next_hops.{name}.address: {address} {why}"));
            if *address == self.gateway.address {
                return wrong("is the gateway's own address; give that of the next router");
            }
            if !is_unicast(*address) {
                return wrong("is not an address that a router can have");
            }
            if self.dmux.prefix.contains(*address) {
                return wrong("lies in the anycast prefix, which leads to all gateways; give that of the next router");
            }
        }
        Ok(())
    }

    /// Checks the gateway's address at a port. The error continues a sentence that begins with the address.
    fn check_port_address(&self, port: &Port, own: &PortAddress) -> Result<(), String> {
        const REMEDY: &str = "give the gateway a free address in the port's network";
        if port.role != PortRole::Wan {
            return Err("is on an access port; only ports with role \"wan\" have addresses".into());
        }
        if !is_unicast(own.address) || !own.is_of_host() {
            return Err(format!("is not an address that a host can have; {REMEDY}"));
        }
        if self.dmux.prefix.contains(own.address) {
            return Err(format!("lies in the anycast prefix, which leads to all gateways; {REMEDY}"));
        }

        let neighbours = self.routing.announce.iter().flat_map(|announce| &announce.neighbours);
        let of_bgp_sessions = neighbours.flat_map(|neighbour| neighbour.source.into_iter().chain([neighbour.address]));
        let mut taken = of_bgp_sessions.chain(self.routing.next_hop_addresses.values().copied());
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
            ("10.0.11.1/24", "198.51.100.9/24", "lies in the anycast prefix"),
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
