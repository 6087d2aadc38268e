//! The choice between the IPv4 and IPv6 addresses of the service, to which the tunnel sends.
//!
//! A client begins with IPv4, whose shorter header leaves more room. It changes the family when it has no route, or
//! when nothing comes back (`paths.rs`). On a network with only IPv6, it reaches an IPv4 service through the network's
//! NAT64.
//!
//! The *service* is the dmux network. It may have several addresses of one family, at different *sites* (locations).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use dmux_host_base::nearest;
use dmux_kernel::link::Uplink;
use dmux_kernel::netlink::Netlink;
use dmux_netdev::kernel::{Ipv6Uplink, any_for};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::Tunnel;
use super::network_monitor::NetworkMonitor;

/// A name that has no IPv6 address. If DNS returns one, it was made for a NAT64, and shows its prefix (RFC 7050).
const IPV4_ONLY_NAME: &str = "ipv4only.arpa";
/// The IPv4 address of [`IPV4_ONLY_NAME`].
const IPV4_ONLY_ADDRESS: [u8; 4] = [192, 0, 0, 170];
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// The offsets at which an IPv6 address embeds an IPv4 address, for NAT64 prefixes of 96, 64, 56, 48, 40 and 32 bits
/// (RFC 6052 §2.2).
const EMBEDDING_OFFSETS: [[usize; 4]; 6] =
    [[12, 13, 14, 15], [9, 10, 11, 12], [7, 9, 10, 11], [6, 7, 9, 10], [5, 6, 7, 9], [4, 5, 6, 7]];

/// The IP version of the tunnel's own datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    fn of(address: SocketAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }
}

impl Tunnel {
    /// Uses these service addresses of either family in place of the configured one. Among several of one family, it
    /// follows the site that answers probes fastest. That replaces anycast where each site has its own address.
    pub async fn with_services(mut self, all: Vec<SocketAddr>) -> io::Result<Self> {
        self.services = all;
        if self.try_family(Family::Ipv4).await? || self.try_family(Family::Ipv6).await? {
            return Ok(self);
        }

        // The client starts without a route, too, because one may appear later.
        let family = if self.services.iter().all(SocketAddr::is_ipv6) { Family::Ipv6 } else { Family::Ipv4 };
        self.use_nearest_of(self.services_of(family)).await?;
        Ok(self)
    }

    /// The service address in use.
    pub fn service(&self) -> SocketAddr {
        self.service
    }

    /// Changes to the family that is not in use, if it has a route. Returns whether that has succeeded.
    pub(super) async fn try_other_family(&mut self) -> bool {
        let other = if self.service.is_ipv4() { Family::Ipv6 } else { Family::Ipv4 };
        self.try_family(other).await.unwrap_or(false)
    }

    /// Whether the tunnel's own datagrams cannot leave this host.
    pub(super) fn lacks_route_to_service(&self) -> bool {
        !has_route(self.service) || self.is_routed_into_tunnel(self.service)
    }

    /// Changes to a family if it has a route. Returns whether it has one.
    async fn try_family(&mut self, family: Family) -> io::Result<bool> {
        let mut candidates = self.services_of(family);
        let lacks_ipv6_service = family == Family::Ipv6 && candidates.is_empty();
        if lacks_ipv6_service && !has_any_route(&self.services) && self.has_ipv6_uplink() {
            candidates = through_nat64(&self.services).await;
        }

        candidates.retain(|service| !self.is_routed_into_tunnel(*service));
        if !has_any_route(&candidates) {
            return Ok(false);
        }
        self.use_nearest_of(candidates).await?;
        Ok(true)
    }

    fn services_of(&self, family: Family) -> Vec<SocketAddr> {
        self.services.iter().copied().filter(|service| Family::of(*service) == family).collect()
    }

    /// Whether this host has IPv6 by another interface than the tunnel's device.
    fn has_ipv6_uplink(&self) -> bool {
        Ipv6Uplink::find().is_some_and(|uplink| self.status_monitor.device() != Some(&uplink.interface))
    }

    /// Whether the route to an IPv6 address leads into this tunnel itself.
    fn is_routed_into_tunnel(&self, service: SocketAddr) -> bool {
        // Only for IPv6 does the client add routes to its device, such as the default route.
        if service.is_ipv4() {
            return false;
        }
        let Ok(netlink) = Netlink::for_routing() else { return false };
        let Some(uplink) = Uplink::to(&netlink, service.ip()) else { return false };
        self.status_monitor.device() == Some(&uplink.link.name)
    }

    /// Sends to the nearest of these addresses from now on, from a new socket of their family.
    async fn use_nearest_of(&mut self, services: Vec<SocketAddr>) -> io::Result<()> {
        // The channel begins with the first address. The run loop follows it when probes find a nearer one.
        *self.nearest_site = nearest::follow(services).await?;
        let service = *self.nearest_site.borrow();

        self.transport.rebind(service).await?;
        self.network_monitor = NetworkMonitor::open(service.ip()).ok();
        self.service = service;
        self.status_monitor.set_service(service);
        Ok(())
    }
}

/// Whether the kernel has a route to an address. Connecting a UDP socket looks it up, and sends nothing.
fn has_route(to: SocketAddr) -> bool {
    UdpSocket::bind(any_for(to)).and_then(|socket| socket.connect(to)).is_ok()
}

fn has_any_route(addresses: &[SocketAddr]) -> bool {
    addresses.iter().copied().any(has_route)
}

/// The IPv6 addresses by which the network's NAT64 reaches these IPv4 services; none if there is no NAT64.
async fn through_nat64(services: &[SocketAddr]) -> Vec<SocketAddr> {
    let Ok(Ok(resolved)) = timeout(DNS_TIMEOUT, lookup_host((IPV4_ONLY_NAME, 0))).await else { return Vec::new() };
    let mut samples = Vec::new();
    for address in resolved {
        if let IpAddr::V6(sample) = address.ip() {
            samples.push(sample);
        }
    }

    let mut translated = Vec::new();
    for service in services {
        if let IpAddr::V4(ipv4) = service.ip()
            && let Some(ipv6) = samples.iter().find_map(|sample| synthesised(*sample, ipv4))
        {
            translated.push(SocketAddr::from((ipv6, service.port())));
        }
    }
    translated
}

/// Puts `address` in the place of [`IPV4_ONLY_ADDRESS`] in `sample`; `None` if the sample does not embed that.
fn synthesised(sample: Ipv6Addr, address: Ipv4Addr) -> Option<Ipv6Addr> {
    let mut bytes = sample.octets();
    let offsets = EMBEDDING_OFFSETS.into_iter().find(|offsets| offsets.map(|at| bytes[at]) == IPV4_ONLY_ADDRESS)?;
    for (at, byte) in offsets.into_iter().zip(address.octets()) {
        bytes[at] = byte;
    }
    Some(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_length_of_a_prefix_gives_the_address_of_rfc_6052() {
        for (sample, expected) in [
            ("2001:db8:c000:aa::", "2001:db8:c000:221::"),
            ("2001:db8:1c0:0:aa::", "2001:db8:1c0:2:21::"),
            ("2001:db8:122:c000:0:aa00::", "2001:db8:122:c000:2:2100::"),
            ("2001:db8:122:3c0:0:aa::", "2001:db8:122:3c0:0:221::"),
            ("2001:db8:122:344:c0:0:aa00:0", "2001:db8:122:344:c0:2:2100::"),
            ("64:ff9b::192.0.0.170", "64:ff9b::192.0.2.33"),
            ("2001:db8::1", "none"),
        ] {
            assert_eq!(synthesised(sample.parse().unwrap(), Ipv4Addr::new(192, 0, 2, 33)), expected.parse().ok());
        }
    }
}
