//! `[announce]`: how neighbours learn the anycast prefixes of this gateway.
//!
//! The controller either speaks BGP to the site's upstream routers, or writes routes into the kernel for a routing
//! daemon. This module only reads and checks the keys.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// Maximum neighbours of a site. Each has a BGP session.
pub const MAX_NEIGHBOURS: usize = 16;
/// Maximum times that the own AS number is added to a path.
const MAX_PREPENDS: u8 = 10;
/// Maximum communities of a route, far below what fits into a message.
const MAX_COMMUNITIES: usize = 64;
/// Shortest and longest interval of BFD packets.
const BFD_MS: std::ops::RangeInclusive<u32> = 10..=10_000;
/// Shortest hold time but 0 (RFC 4271 §4.2).
const MIN_HOLD_S: u16 = 3;
/// Maximum restart time: the field has 12 bits (RFC 4724 §3).
const MAX_RESTART_S: u16 = 4095;
/// Stands for a 32-bit AS number where only 16 bits fit (RFC 4893 §9).
const AS_TRANS: u32 = 23_456;
/// Reserved, like the last 32-bit number (RFC 7300).
const LAST_16_BIT_AS: u32 = 65_535;

/// How routes reach the neighbours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum AnnounceVia {
    /// BGP sessions of the controller.
    #[default]
    Bgp,
    /// Routes in this machine's kernel, which a routing daemon redistributes.
    Kernel,
}

/// `[announce]`
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AnnounceConfig {
    #[serde(default)]
    pub via: AnnounceVia,
    /// AS number of the site.
    #[serde(default, rename = "as")]
    pub local_as: u32,
    /// BGP identifier; if absent, the gateway's address.
    #[serde(default)]
    pub router_id: Option<Ipv4Addr>,
    /// Time for which neighbours keep the routes while this controller restarts (RFC 4724).
    #[serde(default = "restart_s")]
    pub restart_s: u16,
    /// Silence after which a session ends, if there is no BFD.
    #[serde(default = "hold_s")]
    pub hold_s: u16,
    /// Another gateway of the site has precedence: the path is longer by three of the own AS number.
    #[serde(default)]
    pub standby: bool,
    /// The routers of the site with BGP sessions.
    #[serde(default)]
    pub neighbours: Vec<NeighbourConfig>,
}

/// `[[announce.neighbours]]`
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NeighbourConfig {
    pub address: Ipv4Addr,
    /// Its AS number; the same as the site's for iBGP.
    #[serde(rename = "as")]
    pub remote_as: u32,
    /// Its TCP port.
    #[serde(default = "bgp_port")]
    pub port: u16,
    /// Local address of the session; if absent, the kernel selects one.
    #[serde(default)]
    pub source: Option<Ipv4Addr>,
    /// File with the password of the session (TCP-MD5, RFC 2385).
    #[serde(default)]
    pub password_file: Option<PathBuf>,
    /// Accept only packets that no router has forwarded (RFC 5082). The neighbour has to send them with TTL 255.
    #[serde(default)]
    pub ttl_security: bool,
    /// Interval of BFD packets; without it, there is no BFD.
    #[serde(default)]
    pub bfd_ms: Option<u32>,
    /// Communities of the routes, `AS:VALUE`.
    #[serde(default)]
    pub communities: Vec<Community>,
    /// Metric of the routes (MULTI_EXIT_DISC).
    #[serde(default)]
    pub med: Option<u32>,
    /// Number of times that the own AS number is added to the path.
    #[serde(default)]
    pub prepend: u8,
    /// The gateway's IPv6 address on the neighbour's link; if absent, its first.
    pub ipv6_next_hop: Option<std::net::Ipv6Addr>,
}

/// A BGP community (RFC 1997), written `AS:VALUE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct Community(pub u32);

impl TryFrom<String> for Community {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parts = text.split_once(':').and_then(|(high, low)| Some((high.parse().ok()?, low.parse().ok()?)));
        let (high, low): (u16, u16) =
            parts.ok_or_else(|| format!("{text:?} is not a community; write AS:VALUE, such as \"65001:100\""))?;
        Ok(Self(u32::from(high) << 16 | u32::from(low)))
    }
}

// The defaults of keys, for serde.

fn restart_s() -> u16 {
    10
}

fn hold_s() -> u16 {
    9
}

fn bgp_port() -> u16 {
    179
}

impl AnnounceConfig {
    /// Makes relative paths relative to the configuration file's directory.
    pub(super) fn resolve_paths(&mut self, base: &Path) {
        for file in self.neighbours.iter_mut().filter_map(|neighbour| neighbour.password_file.as_mut()) {
            *file = base.join(&*file);
        }
    }

    /// Returns the first invalid value and its correction as an error. `gateway` is the gateway's address.
    pub(super) fn check(&self, gateway: Ipv4Addr) -> Result<(), String> {
        if self.via == AnnounceVia::Kernel {
            if !self.neighbours.is_empty() {
                return Err("neighbours: with via = \"kernel\" the routing daemon has the sessions; delete them".into());
            }
            return Ok(());
        }

        if self.neighbours.is_empty() {
            return Err("neighbours: there is none; add an [[announce.neighbours]] for each upstream router".into());
        }
        if self.neighbours.len() > MAX_NEIGHBOURS {
            return Err(format!("neighbours: {} neighbours; give at most {MAX_NEIGHBOURS}", self.neighbours.len()));
        }

        check_as("as", self.local_as)?;
        if self.router_id.is_some_and(|id| id.is_unspecified()) {
            return Err("router_id: 0.0.0.0 is not an identifier; leave it out for the gateway's address".into());
        }
        if self.restart_s > MAX_RESTART_S {
            return Err(format!("restart_s: {} is too long; give at most {MAX_RESTART_S}", self.restart_s));
        }
        if self.hold_s < MIN_HOLD_S {
            return Err(format!("hold_s: {} is too short; give at least {MIN_HOLD_S}", self.hold_s));
        }

        for (at, neighbour) in self.neighbours.iter().enumerate() {
            let key = format!("neighbours[{at}]");
            neighbour.check(gateway).map_err(|why| format!("{key}.{why}"))?;
            if self.neighbours[..at].iter().any(|other| other.address == neighbour.address) {
                return Err(format!("{key}.address: {} is listed twice", neighbour.address));
            }
        }
        Ok(())
    }
}

impl NeighbourConfig {
    fn check(&self, gateway: Ipv4Addr) -> Result<(), String> {
        let Self { address, source, .. } = self;
        check_as("as", self.remote_as)?;
        if *address == gateway || Some(address) == source.as_ref() {
            return Err(format!("address: {address} is this gateway's own; give the router's"));
        }
        let ip = IpAddr::V4(*address);
        if ip.is_unspecified() || ip.is_multicast() || address.is_broadcast() {
            return Err(format!("address: {address} is not an address that a router can have"));
        }
        if *source == Some(gateway) {
            return Err(format!("source: {gateway} belongs to the switch; give an address of this machine's kernel"));
        }

        if self.port == 0 {
            return Err("port: 0 is not a port; the port of BGP is 179".into());
        }
        if let Some(ms) = self.bfd_ms.filter(|ms| !BFD_MS.contains(ms)) {
            return Err(format!("bfd_ms: {ms} ms; give {} to {}", BFD_MS.start(), BFD_MS.end()));
        }
        if self.communities.len() > MAX_COMMUNITIES {
            return Err(format!("communities: {} of them; give at most {MAX_COMMUNITIES}", self.communities.len()));
        }
        if self.prepend > MAX_PREPENDS {
            return Err(format!("prepend: {} is too many; give at most {MAX_PREPENDS}", self.prepend));
        }
        Ok(())
    }
}

/// Rejects AS numbers that no network can have (RFC 7607, RFC 4893 §9, RFC 7300).
fn check_as(key: &str, number: u32) -> Result<(), String> {
    match number {
        0 | AS_TRANS | LAST_16_BIT_AS | u32::MAX => {
            Err(format!("{key}: {number} is not an AS number of a network; private ones are 64512 to 65534"))
        }
        _ => Ok(()),
    }
}
