//! The sysctls, address and routes that a daemon needs on its device. Other programs change them: udev applies the
//! distribution's sysctls shortly after a device appears, and network managers remove addresses and routes. They are
//! polled, because the kernel announces few changes of sysctls.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_kernel::address::Assignment;
use dmux_kernel::link::Link;
use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::Prefix;
use dmux_kernel::route::{Protocol, Route};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Metric of the route that the kernel adds with an IPv6 address (`IP6_RT_PRIO_ADDRCONF`).
const ADDRESS_METRIC: u32 = 256;
/// Metric of configured routes: preferred to those from router advertisements (1024).
const ROUTE_METRIC: u32 = 512;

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

/// What a device needs while it exists.
#[derive(Debug, Default)]
pub struct Settings {
    pub sysctls: Vec<Sysctl>,
    /// Its address, with the length of the network that is routed to it.
    pub address: Option<(IpAddr, u8)>,
    /// Further prefixes that are routed to it.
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
        let mut was_missing = false;
        if let Some((address, length)) = self.address {
            let own = Prefix::new(address, length);
            was_missing |= was_added(own, Assignment::new(own, index).add(socket, IfExists::Fail))?;
            if let Some(route) = route_to_own_network(own, index) {
                was_missing |= was_added(own, add_route(socket, route))?;
            }
        }

        for &(address, length) in &self.routes {
            let prefix = Prefix::new(address, length);
            let route = Route { metric: Some(ROUTE_METRIC), ..Route::on_link(prefix, index, Protocol::BOOT) };
            was_missing |= was_added(prefix, add_route(socket, route))?;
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
                "another process has changed the device's settings, which are set again"
            );
        }
        Ok(())
    }
}

fn named(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}

/// Whether a request for this prefix has added something that did not exist.
fn was_added(prefix: Prefix, result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(named(&prefix.to_string(), &error)),
    }
}

/// Other interfaces may have routes to the same destination.
fn add_route(socket: &Netlink, route: Route) -> io::Result<()> {
    route.add(socket, IfExists::AddBeside)
}

/// The route that the kernel adds with an address, if it adds one. It must be equal to the kernel's, or there would be two.
fn route_to_own_network(own: Prefix, index: u32) -> Option<Route> {
    let route = Route::on_link(own, index, Protocol::KERNEL);
    let IpAddr::V4(address) = own.address else { return Some(Route { metric: Some(ADDRESS_METRIC), ..route }) };
    if own.length == 0 || own == Prefix::host(address) {
        return None;
    }

    // The kernel clears the host bits only of IPv6 prefixes.
    let network = Ipv4Addr::from_bits(address.to_bits() & !u32::MAX.unbounded_shr(own.length.into()));
    let destination = Prefix::new(network, own.length);
    Some(Route { destination, preferred_source: Some(own.address), metric: Some(0), ..route })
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
