//! `[site.ipv6]`: the gateway's IPv6 addresses and next hops.
//!
//! Each next hop lists the prefixes behind it. The switch divides the flows to a prefix into a fixed number of
//! *shares*, and each share has one next hop (ECMP). `next_hops/ipv6.rs` resolves the next hops and assigns the shares.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use dmux_wire::MacAddr;
use dmux_wire::internal::{Ipv6Prefix, twin};
use serde::Deserialize;

use super::{PortRole, SiteConfig, check_mac};
use crate::model::ipv6::is_routable;

/// The entries of each route in `ipv6_route`, and so the most next hops that share it.
pub(crate) const SHARES: usize = 8;
const MAX_ROUTES: usize = 1024;
const MAX_ADDRESSES: usize = 64;
/// The MTU that every IPv6 link must have (RFC 8200 §5).
pub(crate) const MIN_MTU: u16 = 1280;

/// `[site.ipv6]`
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ipv6Site {
    /// Addresses of the switch, besides the link-local one of each port. The first is the source of ICMPv6 errors.
    pub addresses: Vec<Ipv6Addr>,
    pub next_hops: BTreeMap<String, Ipv6NextHop>,
}

/// `[site.ipv6.next_hops.NAME]`: an upstream router. It has either an `address`, which neighbour discovery resolves, or
/// a `mac`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ipv6NextHop {
    pub port: u16,
    pub address: Option<Ipv6Addr>,
    pub mac: Option<MacAddr>,
    pub mtu: u16,
    /// The destinations behind it.
    #[serde(default = "everything")]
    pub prefixes: Vec<Ipv6Prefix>,
    /// The time without an answer after which it is unreachable.
    pub timeout_ms: Option<u16>,
}

fn everything() -> Vec<Ipv6Prefix> {
    vec![Ipv6Prefix::ALL]
}

/// The resolved next hop for a share of a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ipv6Route {
    pub prefix: Ipv6Prefix,
    pub share: u8,
    pub port: u16,
    pub mac: MacAddr,
    pub mtu: u16,
}

/// The link-local address of a port. It is not that of RFC 4291, which a kernel with the same MAC address may have.
pub(crate) fn link_local(MacAddr([a, b, c, d, e, f]): MacAddr) -> Ipv6Addr {
    twin::from_halves([0xfe80 << 48, u64::from_be_bytes([0, 0x64, a, b, c, d, e, f])])
}

impl Ipv6Site {
    /// The next hops of each prefix, with their names.
    pub(crate) fn routes(&self) -> BTreeMap<Ipv6Prefix, Vec<(&str, &Ipv6NextHop)>> {
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        for (name, hop) in &self.next_hops {
            for prefix in &hop.prefixes {
                routes.entry(*prefix).or_default().push((name.as_str(), hop));
            }
        }
        routes
    }

    /// Returns the first invalid key and its correction as an error.
    pub(crate) fn check(&self, site: &SiteConfig) -> Result<(), String> {
        if self.addresses.len() > MAX_ADDRESSES || !self.addresses.iter().copied().all(is_routable) {
            return Err(format!("addresses: give up to {MAX_ADDRESSES} global or unique local ones"));
        }
        for (name, hop) in &self.next_hops {
            self.check_next_hop(hop, site).map_err(|why| format!("next_hops.{name}: {why}"))?;
        }
        let routes = self.routes();
        if routes.len() > MAX_ROUTES || routes.values().any(|hops| hops.len() > SHARES) {
            return Err(format!("next_hops: give up to {MAX_ROUTES} prefixes, each with up to {SHARES} next hops"));
        }
        Ok(())
    }

    fn check_next_hop(&self, hop: &Ipv6NextHop, site: &SiteConfig) -> Result<(), &'static str> {
        if !site.ports.iter().any(|port| port.number == hop.port && port.role == PortRole::Wan) {
            return Err("give a `port` with the role \"wan\"");
        }
        if hop.mtu < MIN_MTU {
            return Err("IPv6 needs an `mtu` of at least 1280");
        }
        if hop.timeout_ms.is_some_and(|ms| ms < 100) {
            return Err("give a `timeout_ms` of at least 100");
        }

        match (hop.address, hop.mac) {
            (None, None) | (Some(_), Some(_)) => Err("give either the router's `address` or its `mac`"),
            (Some(address), None) => {
                if self.addresses.contains(&address) {
                    return Err("this is the gateway's own `address`; give the router's");
                }
                if !is_routable(address) && !address.is_unicast_link_local() {
                    return Err("no router can have this `address`");
                }
                Ok(())
            }
            (None, Some(mac)) => check_mac(String::new(), mac).map_err(|_| "give a unicast `mac`"),
        }
    }
}
