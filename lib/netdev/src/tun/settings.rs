//! The sysctls, address and routes that a daemon needs on its device. Other programs change them: udev applies the
//! distribution's sysctls shortly after a device appears, and network managers remove addresses and routes. They are
//! polled, because the kernel announces few changes of sysctls.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_kernel::link::Link;
use dmux_kernel::netlink::{self, Netlink};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Metric of the route that the kernel adds with an IPv6 address (`IP6_RT_PRIO_ADDRCONF`).
const ADDRESS_METRIC: u32 = 256;
/// Metric of configured routes: preferred to those from router advertisements (1024).
const ROUTE_METRIC: u32 = 512;

/// An address with the length of its prefix.
type Prefix = (IpAddr, u8);

/// The value of `net.FAMILY.conf.DEVICE.NAME`.
#[derive(Debug, Clone, Copy)]
pub struct Sysctl {
    family: &'static str,
    name: &'static str,
    value: &'static str,
}

impl Sysctl {
    pub const IPV6_ON: Self = Self { family: "ipv6", name: "disable_ipv6", value: "0" };
    pub const IPV6_OFF: Self = Self { value: "1", ..Self::IPV6_ON };
    pub const NO_ADVERTISEMENTS: Self = Self { family: "ipv6", name: "accept_ra", value: "0" };
    pub const LOOSE_RP_FILTER: Self = Self { family: "ipv4", name: "rp_filter", value: "2" };
    /// These two let the kernel forward the device's packets, also those with a source address of this machine.
    pub const IPV4_FORWARDING: Self = Self { family: "ipv4", name: "forwarding", value: "1" };
    pub const ACCEPT_LOCAL: Self = Self { family: "ipv4", name: "accept_local", value: "1" };

    /// Returns whether the value was another one.
    pub fn set(self, device: &str) -> io::Result<bool> {
        let Self { family, name, value } = self;
        let file = format!("/proc/sys/net/{family}/conf/{device}/{name}");
        // A kernel without IPv6 lacks the file.
        if !fs::read_to_string(&file).is_ok_and(|now| now.trim() != value) {
            return Ok(false);
        }

        match fs::write(file, value) {
            Ok(()) => Ok(true),
            Err(error) => Err(named(&format!("`sysctl -w net/{family}/conf/{device}/{name}={value}`"), &error)),
        }
    }
}

#[derive(Debug, Default)]
pub struct Settings {
    pub sysctls: Vec<Sysctl>,
    pub address: Option<Prefix>,
    pub routes: Vec<(Ipv6Addr, u8)>,
}

impl Settings {
    /// Sets all sysctls that can be set. Returns whether any had another value.
    pub(super) fn set_sysctls(&self, device: &str) -> io::Result<bool> {
        let outcomes: Vec<_> = self.sysctls.iter().map(|sysctl| sysctl.set(device)).collect();
        outcomes.into_iter().try_fold(false, |any, has_changed| Ok(has_changed? || any))
    }

    /// Adds the address and the routes to a device that is up. Returns whether any was missing.
    pub(super) fn add_missing(&self, socket: &Netlink, index: u32) -> io::Result<bool> {
        let mut requests = Vec::new();
        if let Some(own) = self.address {
            requests.push((own, add_address(own, index)));
            match own {
                (IpAddr::V4(_), 0 | 32) => {}
                (IpAddr::V4(_), _) => requests.push((own, add_route(own, RouteProtocol::Kernel, 0, index))),
                (IpAddr::V6(_), _) => {
                    requests.push((own, add_route(own, RouteProtocol::Kernel, ADDRESS_METRIC, index)))
                }
            }
        }
        for &(address, length) in &self.routes {
            let prefix = (address.into(), length);
            requests.push((prefix, add_route(prefix, RouteProtocol::Boot, ROUTE_METRIC, index)));
        }

        let mut was_missing = false;
        for ((address, length), request) in requests {
            match socket.request(&request) {
                Ok(()) => was_missing = true,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(named(&format!("{address}/{length}"), &error)),
            }
        }
        Ok(was_missing)
    }

    /// Repairs the device as long as it runs, and logs each fault that it cannot repair once.
    pub(super) async fn keep(self, socket: Netlink, index: u32) {
        let mut logged = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(link) = Link::get(&socket, index) else { continue };

            let fault = self.repair(&socket, index, &link).err().map(|error| error.to_string());
            if let Some(fault) = fault.as_ref().filter(|fault| Some(*fault) != logged.as_ref()) {
                tracing::warn!(device = link.name, "the device lacks a setting, and may lose packets: {fault}");
            }
            logged = fault;
        }
    }

    fn repair(&self, socket: &Netlink, index: u32, link: &Link) -> io::Result<()> {
        // A device that is down stays so, because that is the administrator's decision.
        if !link.is_up {
            return Err(io::Error::other(format!("it is down until `ip link set {} up`", link.name)));
        }

        let sysctls = self.set_sysctls(&link.name);
        let addresses = self.add_missing(socket, index);
        if sysctls? | addresses? {
            tracing::info!(
                device = link.name,
                "another program has changed the device's settings, which are set again"
            );
        }
        Ok(())
    }
}

fn named(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn add_address((address, length): Prefix, index: u32) -> Vec<u8> {
    let mut message = AddressMessage::default();
    message.header.family = family(address);
    message.header.prefix_len = length;
    message.header.index = index;
    message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
    netlink::encode(&RouteNetlinkMessage::NewAddress(message), NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)
}

fn add_route((address, length): Prefix, protocol: RouteProtocol, metric: u32, index: u32) -> Vec<u8> {
    let mut message = RouteMessage::default();
    message.header = RouteHeader {
        address_family: family(address),
        destination_prefix_length: length,
        table: RouteHeader::RT_TABLE_MAIN,
        protocol,
        scope: RouteScope::Link,
        kind: RouteType::Unicast,
        ..RouteHeader::default()
    };
    message.attributes = vec![RouteAttribute::Oif(index), RouteAttribute::Priority(metric)];

    // The kernel clears the host bits only of IPv6 prefixes. Its own IPv4 route has a source, so an equal one needs it.
    let mut network = address;
    if let IpAddr::V4(own) = address {
        network = Ipv4Addr::from_bits(own.to_bits() & !u32::MAX.unbounded_shr(length.into())).into();
        message.attributes.push(RouteAttribute::PrefSource(own.into()));
    }
    message.attributes.push(RouteAttribute::Destination(network.into()));
    // Without NLM_F_EXCL, because other interfaces may have routes to the same destination.
    netlink::encode(&RouteNetlinkMessage::NewRoute(message), NLM_F_ACK | NLM_F_CREATE)
}

#[cfg(test)]
mod tests {
    use dmux_lab::testing::{inside, ip, wait};

    use super::*;
    use crate::tun::{Device, DeviceConfig};

    #[test]
    fn sysctls_addresses_and_routes_return_as_they_were() {
        inside(|| {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            let _entered = runtime.enter();
            fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();

            for (own, length, network) in [("10.7.0.2", 16, "10.7.0.0/16"), ("2001:db8:7::1", 48, "2001:db8:7::/48")] {
                let mut device =
                    Device::create(&DeviceConfig { name: "t0".into(), mtu: 1400, offload: false }).unwrap();
                let settings = Settings {
                    sysctls: vec![Sysctl::IPV6_ON, Sysctl::LOOSE_RP_FILTER],
                    address: Some((own.parse().unwrap(), length)),
                    routes: vec![("2001:db8:9::5".parse().unwrap(), 64)],
                };
                device.up(settings).unwrap();
                let filter = "/proc/sys/net/ipv4/conf/t0/rp_filter";
                let is_complete = || {
                    let routes = ip("route show table all dev t0");
                    [network, "2001:db8:9::/64", &format!("local {own}")].map(|to| routes.matches(to).count()) == [1; 3]
                        && fs::read_to_string(filter).unwrap() == "2\n"
                };
                wait("the start", || is_complete().then_some(()));

                for damage in [&format!("route del {network}"), "address flush dev t0"] {
                    ip(damage);
                    wait(damage, || is_complete().then_some(()));
                }
                for file in [filter, "/proc/sys/net/ipv6/conf/t0/disable_ipv6"] {
                    fs::write(file, "1").unwrap();
                    wait(file, || is_complete().then_some(()));
                }
            }
        });
    }
}
