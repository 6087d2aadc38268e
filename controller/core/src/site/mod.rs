//! The site configuration: ports, next hops, routes. An operator writes it in TOML, usually as the section `[site]` of
//! the controller's file.
//!
//! ```toml
//! [[ports]]
//! number = 1
//! role = "wan"
//! mac = "02:00:00:00:01:01"
//!
//! [next_hops.upstream]
//! port = 1
//! mac = "02:00:00:00:ff:01"
//! mtu = 1500
//!
//! [[routes]]
//! prefix = "0.0.0.0/0"
//! next_hops = ["upstream"]          # several share flows (ECMP)
//!
//! [[access_links]]                  # optional; its ports have role = "access"
//! name = "floor-1"
//! ports = [3, 4]
//! provisioned_vid = 100
//! multipoint_vid = 200
//! pcp = 5
//! queue = 7
//! mtu = 1496                        # optional: the largest metaframe
//!
//! [punt_rates]                      # optional; what is not named keeps its default
//! arp = { per_second = 500, burst = 100 }
//! ```
//!
//! An *access link* is a LAN on which endpoints get *metalinks*, channels with a promised rate; a *metaframe* is a
//! packet on one. To *punt* a packet is to pass it from the switch to the controller. A *cell* is an entry of the
//! switch's table `nexthop`.

mod access;
pub(crate) mod ipv6;
pub(crate) mod lines;
pub(crate) mod next_hop_cells;
mod rates;
pub(crate) mod switch_input;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_wire::{MacAddr, PuntReason};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::model::Ipv4Prefix;

pub(crate) use access::LanPort;
pub use access::{AccessLan, AccessLan as AccessLink};
pub use next_hop_cells::ArpEntry;
pub(crate) use rates::LATER_PUNT_RATES;
pub use rates::{CONTROL_RATE, DEFAULT_PUNT_RATES, DISCOVERY_RATE, ECHO_RATE, METALINK_BURST, MeterRate, PuntRate};

/// Maximum static routes: the size of the `ipv4_route` table, minus room for the gateway's own routes.
pub const MAX_ROUTES: usize = 16_000;
/// Maximum cells of the `nexthop` table for next hops and ECMP groups.
pub(crate) const MAX_NEXT_HOP_CELLS: usize = 4_000;
/// Maximum next hops of a route (ECMP).
pub(crate) const MAX_GROUP: usize = 64;
/// The highest usable port, because 511 means "drop" in v1model.
pub(crate) const MAX_PORT: u16 = 510;
/// IPv4 needs 68 (RFC 791); a smaller MTU cannot carry even an error message about it.
const MIN_MTU: u16 = 68;

/// The network behind a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortRole {
    /// The Internet, with clients, routers and other gateways.
    Wan,
    /// An access LAN; the port belongs to one access link.
    Access,
}

/// A port of the switch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Port {
    /// The P4Runtime port number.
    pub number: u16,
    /// The network behind the port.
    pub role: PortRole,
    /// The switch's MAC address on this port. Frames to any other address are dropped.
    pub mac: MacAddr,
}

/// A neighbour that packets are forwarded to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NextHop {
    /// The port to the neighbour.
    pub port: u16,
    /// The neighbour's MAC address.
    pub mac: MacAddr,
    /// The link's MTU for IPv4 packets, in bytes.
    pub mtu: u16,
}

/// A static route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    pub prefix: Ipv4Prefix,
    /// Names of next hops. Several share the flows (ECMP).
    pub next_hops: Vec<String>,
}

/// The CPU port if the file names none.
pub(crate) fn default_cpu_port() -> u16 {
    MAX_PORT
}

/// A valid site configuration. Create it with [`SiteConfig::parse`], or call [`SiteConfig::check`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SiteConfig {
    /// The switch port to the controller (the switch's `--cpu-port`).
    #[serde(default = "default_cpu_port")]
    pub cpu_port: u16,
    pub ports: Vec<Port>,
    /// The neighbours, by name.
    #[serde(default)]
    pub next_hops: BTreeMap<String, NextHop>,
    #[serde(default)]
    pub routes: Vec<Route>,
    /// The access LANs.
    #[serde(default)]
    pub access_links: Vec<AccessLan>,
    /// Punt rates that replace those of [`DEFAULT_PUNT_RATES`].
    #[serde(default)]
    pub punt_rates: BTreeMap<PuntReason, PuntRate>,
}

/// An error in a site configuration, with its position.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SiteError {
    /// Invalid TOML, or unexpected keys or types.
    #[error("line {line}: {message}")]
    Syntax {
        /// Counted from 1.
        line: usize,
        /// The parser's message.
        message: String,
    },
    /// An invalid value.
    #[error("{key}: {why}")]
    Value {
        /// Path of the key, such as `routes[2].next_hops`.
        key: String,
        /// The problem, and how to correct it.
        why: String,
    },
}

impl SiteConfig {
    /// Parses and validates a site configuration.
    pub fn parse(text: &str) -> Result<Self, SiteError> {
        let site: Self = toml::from_str(text).map_err(|error| SiteError::Syntax {
            line: error.span().map_or(1, |span| line_at(text, span.start)),
            message: error.message().to_owned(),
        })?;
        site.check()?;
        Ok(site)
    }

    /// Validates the configuration; returns the first error.
    pub fn check(&self) -> Result<(), SiteError> {
        self.check_with(&BTreeMap::new())
    }

    /// Validates the configuration. The next hops in `addresses` have no MAC address, because it is resolved by ARP.
    pub(crate) fn check_with(&self, addresses: &BTreeMap<String, Ipv4Addr>) -> Result<(), SiteError> {
        if self.cpu_port == 0 || self.cpu_port > MAX_PORT {
            return Err(invalid("cpu_port", format!("{} is not a port; use 1 to {MAX_PORT}", self.cpu_port)));
        }
        self.check_ports()?;
        access::check(self)?;
        self.check_next_hops(addresses)?;
        self.check_routes()?;
        self.check_punt_rates()?;
        self.check_cells()
    }

    fn check_punt_rates(&self) -> Result<(), SiteError> {
        for (reason, rate) in &self.punt_rates {
            if rate.per_second == 0 || rate.burst == 0 {
                return Err(invalid(
                    format!("punt_rates.{reason}"),
                    "a rate or burst of 0 would silence the reason; use at least 1".into(),
                ));
            }
        }
        Ok(())
    }

    /// Checks that the next hops and ECMP groups fit into the switch. Their number does not depend on which are up.
    fn check_cells(&self) -> Result<(), SiteError> {
        let reachability = next_hop_cells::Reachability { ports_down: &BTreeSet::new(), arp: &BTreeMap::new() };
        let cells = next_hop_cells::NextHopCells::new(self, reachability).len();
        if cells > MAX_NEXT_HOP_CELLS {
            return Err(invalid(
                "routes",
                format!(
                    "next hops and ECMP groups need {cells} cells of the nexthop table; {MAX_NEXT_HOP_CELLS} fit. Use fewer different groups"
                ),
            ));
        }
        Ok(())
    }

    /// The limit for substrate discovery at each access port.
    pub fn discovery_rate(&self) -> PuntRate {
        self.punt_rates.get(&PuntReason::Discovery).copied().unwrap_or(DISCOVERY_RATE)
    }

    /// Number of ports to access LANs.
    pub fn access_port_count(&self) -> usize {
        self.access_links.iter().map(|link| link.ports.len()).sum()
    }

    /// The limit of a punt reason.
    pub fn punt_rate(&self, reason: PuntReason, default: PuntRate) -> PuntRate {
        self.punt_rates.get(&reason).copied().unwrap_or(default)
    }

    fn check_ports(&self) -> Result<(), SiteError> {
        if self.ports.is_empty() {
            return Err(invalid("ports", "there is none; give at least one [[site.ports]] with role \"wan\"".into()));
        }
        let mut seen = BTreeSet::new();
        for (at, port) in self.ports.iter().enumerate() {
            let key = format!("ports[{at}]");
            if port.number > MAX_PORT {
                return Err(invalid(key + ".number", format!("{} is not a port; use 0 to {MAX_PORT}", port.number)));
            }
            if port.number == 0 && port.role == PortRole::Access {
                return Err(invalid(key + ".number", "a metalink cannot name port 0; use it as an uplink only".into()));
            }
            if port.number == self.cpu_port {
                return Err(invalid(key + ".number", format!("{} is the CPU port", port.number)));
            }
            if !seen.insert(port.number) {
                return Err(invalid(key + ".number", format!("port {} is listed twice", port.number)));
            }
            check_mac(key + ".mac", port.mac)?;
        }
        Ok(())
    }

    fn check_next_hops(&self, addresses: &BTreeMap<String, Ipv4Addr>) -> Result<(), SiteError> {
        for (name, hop) in &self.next_hops {
            let key = format!("next_hops.{name}");
            if !self.ports.iter().any(|port| port.number == hop.port) {
                return Err(invalid(
                    key + ".port",
                    format!("there is no port {}; add it as one of [[site.ports]]", hop.port),
                ));
            }
            if hop.mtu < MIN_MTU {
                return Err(invalid(
                    key + ".mtu",
                    format!("{} is below {MIN_MTU}, the least that IPv4 allows", hop.mtu),
                ));
            }
            if !addresses.contains_key(name) {
                check_mac(key + ".mac", hop.mac)?;
            }
        }
        Ok(())
    }

    fn check_routes(&self) -> Result<(), SiteError> {
        if self.routes.len() > MAX_ROUTES {
            return Err(invalid("routes", format!("{} routes; at most {MAX_ROUTES} fit", self.routes.len())));
        }
        let mut seen = BTreeSet::new();
        for (at, route) in self.routes.iter().enumerate() {
            let key = format!("routes[{at}]");
            if !seen.insert(route.prefix) {
                return Err(invalid(
                    key + ".prefix",
                    format!("{} is routed twice; list all its next hops in one route", route.prefix),
                ));
            }
            self.check_route_next_hops(&route.next_hops).map_err(|why| invalid(key + ".next_hops", why))?;
        }
        Ok(())
    }

    /// Checks the names of a route's next hops. The error is the text for that key.
    fn check_route_next_hops(&self, names: &[String]) -> Result<(), String> {
        /// The known names that an error lists.
        const LISTED: usize = 8;

        if names.is_empty() || names.len() > MAX_GROUP {
            return Err(format!("{} next hops; give 1 to {MAX_GROUP}", names.len()));
        }
        let mut seen = BTreeSet::new();
        for name in names {
            if !self.next_hops.contains_key(name) {
                let known: Vec<_> = self.next_hops.keys().take(LISTED).map(String::as_str).collect();
                let known = if known.is_empty() { "none".into() } else { known.join(", ") };
                return Err(format!("no next hop is called `{name}` (known: {known}); add [site.next_hops.{name}]"));
            }
            if !seen.insert(name) {
                return Err(format!("`{name}` is listed twice"));
            }
        }
        Ok(())
    }
}

/// The number of the line, from 1, that has the byte at this offset.
fn line_at(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|&byte| byte == b'\n').count()
}

fn check_mac(key: String, mac: MacAddr) -> Result<(), SiteError> {
    if mac.is_multicast() || mac == MacAddr::ZERO {
        return Err(invalid(key, format!("{mac} is not a unicast MAC address")));
    }
    Ok(())
}

/// The error for an invalid value of a key.
pub(crate) fn invalid(key: impl Into<String>, why: String) -> SiteError {
    SiteError::Value { key: key.into(), why }
}
