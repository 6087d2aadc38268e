//! The choice between the IPv4 and IPv6 addresses of the service. A client begins with IPv4, which has more room, and
//! changes the family when it has no route, or nothing comes back.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use dmux_netdev::kernel::any_for;

use super::Tunnel;
use super::network_monitor::NetworkMonitor;

/// A name with only this IPv4 address, so that its IPv6 address shows the prefix of a NAT64 (RFC 7050).
const IPV4_ONLY: (&str, [u8; 4]) = ("ipv4only.arpa", [192, 0, 0, 170]);
const RESOLVE_WITHIN: Duration = Duration::from_secs(2);
/// The bytes of an IPv6 address that hold an IPv4 address, for each length of the prefix (RFC 6052 §2.2).
const PLACES: [[usize; 4]; 6] =
    [[12, 13, 14, 15], [9, 10, 11, 12], [7, 9, 10, 11], [6, 7, 9, 10], [5, 6, 7, 9], [4, 5, 6, 7]];

fn has_route(to: SocketAddr) -> bool {
    UdpSocket::bind(any_for(to)).and_then(|socket| socket.connect(to)).is_ok()
}

/// An address behind the NAT64 that gives `sample` to [`IPV4_ONLY`].
fn synthesised(sample: Ipv6Addr, address: Ipv4Addr) -> Option<Ipv6Addr> {
    let mut bytes = sample.octets();
    let places = PLACES.iter().find(|places| places.map(|at| bytes[at]) == IPV4_ONLY.1)?;
    places.iter().zip(address.octets()).for_each(|(at, byte)| bytes[*at] = byte);
    Some(bytes.into())
}

async fn through_nat64(all: &[SocketAddr]) -> Vec<SocketAddr> {
    let found = tokio::time::timeout(RESOLVE_WITHIN, tokio::net::lookup_host((IPV4_ONLY.0, 0))).await;
    let samples: Vec<_> = found.into_iter().flatten().flatten().collect();
    let translated = |service: &SocketAddr| {
        samples.iter().find_map(|sample| match (sample.ip(), service.ip()) {
            (IpAddr::V6(sample), IpAddr::V4(address)) => Some((synthesised(sample, address)?, service.port()).into()),
            _ => None,
        })
    };
    all.iter().filter_map(translated).collect()
}

impl Tunnel {
    /// Uses these service addresses of either family in place of the configured one. Of several sites with one address, it
    /// uses the nearest.
    pub async fn with_services(mut self, all: Vec<SocketAddr>) -> io::Result<Self> {
        self.services = all;
        if !self.try_family(false).await? && !self.try_family(true).await? {
            let is_ipv6 = self.services.iter().all(SocketAddr::is_ipv6);
            self.send_to(self.services_of(is_ipv6)).await?;
        }
        Ok(self)
    }

    /// The service address in use.
    pub fn service(&self) -> SocketAddr {
        self.service
    }

    fn services_of(&self, is_ipv6: bool) -> Vec<SocketAddr> {
        self.services.iter().copied().filter(|service| service.is_ipv6() == is_ipv6).collect()
    }

    /// Changes to a family if it has a route.
    pub(super) async fn try_family(&mut self, is_ipv6: bool) -> io::Result<bool> {
        let mut all = self.services_of(is_ipv6);
        let has_any_route = |all: &[SocketAddr]| all.iter().copied().any(has_route);
        if is_ipv6 && all.is_empty() && !has_any_route(&self.services) && self.has_other_ipv6() {
            all = through_nat64(&self.services).await;
        }
        all.retain(|service| !self.is_inside(*service));
        if !has_any_route(&all) {
            return Ok(false);
        }
        self.send_to(all).await.map(|()| true)
    }

    fn has_other_ipv6(&self) -> bool {
        dmux_netdev::kernel::Ipv6Uplink::find().is_some_and(|uplink| self.monitor.device() != Some(&uplink.interface))
    }

    /// Whether the route to an IPv6 address leads into this tunnel itself.
    fn is_inside(&self, service: SocketAddr) -> bool {
        let uplink =
            || dmux_kernel::link::Uplink::to(&dmux_kernel::netlink::Netlink::for_routing().ok()?, service.ip());
        service.is_ipv6() && uplink().is_some_and(|uplink| self.monitor.device() == Some(&uplink.link.name))
    }

    /// Whether the tunnel's own datagrams cannot leave.
    pub(super) fn has_lost_its_route(&self) -> bool {
        !has_route(self.service) || self.is_inside(self.service)
    }

    async fn send_to(&mut self, all: Vec<SocketAddr>) -> io::Result<()> {
        *self.nearest = dmux_host_base::nearest::follow(all).await?;
        let first = *self.nearest.borrow();
        self.transport.rebind(first).await?;
        self.network = NetworkMonitor::open(first.ip()).ok();
        self.service = first;
        self.monitor.set_service(first);
        Ok(())
    }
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
