//! Applies addresses, routes and settings to the client's device (rtnetlink(7) and /proc/sys).
//!
//! `autoconf.rs` decides on each [`Change`], and `ipv6.rs` passes it to [`KernelConfig`]. The free functions prepare
//! the device before it is up.

use std::fs;
use std::io;
use std::net::Ipv6Addr;

use dmux_kernel::address::{Assignment, Lifetimes};
use dmux_kernel::link::Link;
use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::Prefix;
use dmux_kernel::route::{Protocol, Route as KernelRoute};
use socket2::{Domain, Socket, Type};

use super::autoconf::{CLIENT_PREFIX, Change, Route};
use super::lan::DownstreamLan;

/// Fails if the kernel was started without IPv6.
pub(super) fn check_ipv6() -> io::Result<()> {
    match Socket::new(Domain::IPV6, Type::DGRAM, None) {
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "this kernel has no IPv6: remove ipv6.disable=1 from its command line (often in /etc/default/grub) and \
             restart the machine",
        )),
        _ => Ok(()),
    }
}

/// Prepares a device that is down: IPv6 is on whatever the host's defaults are, and the kernel derives the link-local
/// address from `secret`.
pub(super) fn prepare(device: &str, secret: Ipv6Addr) -> io::Result<()> {
    for (name, value) in [("stable_secret", secret.to_string()), ("disable_ipv6", "0".into())] {
        if let Err(error) = fs::write(setting(device, name), value) {
            tracing::debug!(%error, name, "cannot change the kernel's IPv6 settings of the device");
        }
    }

    let is_disabled = fs::read_to_string(setting(device, "disable_ipv6")).is_ok_and(|value| value.trim() == "1");
    if is_disabled {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "IPv6 is disabled for new interfaces, and /proc/sys cannot be written to enable it for this one: run \
             `sysctl -w net.ipv6.conf.default.disable_ipv6=0` first",
        ));
    }
    Ok(())
}

/// The path of an IPv6 sysctl of a device.
fn setting(device: &str, name: &str) -> String {
    format!("/proc/sys/net/ipv6/conf/{device}/{name}")
}

/// The kernel's link-local address of a device.
pub(super) fn link_local_address(device: &str) -> Option<Ipv6Addr> {
    find_link_local(&fs::read_to_string("/proc/net/if_inet6").ok()?, device)
}

/// Parses /proc/net/if_inet6: address, interface index, prefix length, scope, flags, interface.
fn find_link_local(addresses: &str, device: &str) -> Option<Ipv6Addr> {
    for line in addresses.lines() {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [address, _index, _length, _scope, _flags, interface] = columns[..] else { continue };
        let Ok(bits) = u128::from_str_radix(address, 16) else { continue };

        let address = Ipv6Addr::from_bits(bits);
        if interface == device && address.is_unicast_link_local() {
            return Some(address);
        }
    }
    None
}

/// The device in the kernel.
#[derive(Debug)]
pub(super) struct KernelConfig {
    socket: Netlink,
    device: String,
    index: u32,
    /// The configured MTU of the device, which no advertisement may exceed.
    mtu: u32,
    /// The LAN behind this host, whose interface gets addresses, too.
    lan: Option<DownstreamLan>,
}

impl KernelConfig {
    /// `mtu`: the device's configured MTU.
    pub(super) fn open(device: &str, index: u32, mtu: u16) -> io::Result<Self> {
        let socket = Netlink::for_routing()?;
        Ok(Self { socket, device: device.to_owned(), index, mtu: mtu.into(), lan: None })
    }

    /// Repeats changes of addresses on the interface of a LAN behind this host.
    pub(super) fn with_lan(&mut self, interface: &str) {
        self.lan = Some(DownstreamLan::new(interface));
    }

    /// Adds what is missing of the `current` configuration. The rest is left alone, because each change causes a
    /// notification, and so the next call. A device that is down stays so: that is the administrator's decision.
    /// `may_have_lost_route`: some route of this host may have been removed.
    pub(super) fn restore(&self, current: &[Change], may_have_lost_route: bool) {
        if !Link::get(&self.socket, self.index).is_some_and(|link| link.is_up) {
            return;
        }

        let mut has_restored_any = false;
        for change in current {
            if let Some(lan) = &self.lan {
                lan.restore(&self.socket, change, may_have_lost_route);
            }
            let may_be_missing = match *change {
                Change::SetAddress { address, .. } => !assignment(address, self.index).exists(&self.socket),
                // The kernel refuses a route that exists.
                Change::AddRoute(_) => true,
                // The kernel resets it together with the addresses.
                Change::SetMtu(_) => has_restored_any,
                Change::RemoveAddress(_) | Change::RemoveRoute(_) => false,
            };
            if may_be_missing && self.perform(change).is_ok() {
                has_restored_any = true;
            }
        }

        if has_restored_any {
            tracing::info!(device = self.device, "addresses or routes were removed from the device, and are restored");
        }
    }

    /// Makes one change on the device.
    fn perform(&self, change: &Change) -> io::Result<()> {
        let Self { socket, index, .. } = self;
        match *change {
            Change::SetAddress { address, valid_s, preferred_s, .. } => {
                let lifetimes = Some(Lifetimes { valid_s, preferred_s });
                Assignment { lifetimes, ..assignment(address, *index) }.add(socket, IfExists::Replace)
            }
            Change::RemoveAddress(address) => assignment(address, *index).remove(socket),
            // Other interfaces keep their routes to the same destination.
            Change::AddRoute(route) => kernel_route(route, *index).add(socket, IfExists::AddBeside),
            Change::RemoveRoute(route) => kernel_route(route, *index).remove(socket),
            // The kernel refuses an MTU above the device's, which may be reduced. The device's then applies.
            Change::SetMtu(mtu) => fs::write(setting(&self.device, "mtu"), self.mtu.min(mtu).to_string()),
        }
    }

    /// Applies changes. A refusal is logged, because the next advertisement sets the configuration again.
    pub(super) fn apply(&self, changes: &[Change]) {
        for change in changes {
            if let Some(lan) = &self.lan {
                lan.apply(&self.socket, change);
            }
            match self.perform(change) {
                Ok(()) => log_success(&self.device, change),
                Err(error) => log_refusal(&self.device, change, &error),
            }
        }
    }
}

/// Logs a new or a withdrawn address.
fn log_success(device: &str, change: &Change) {
    match change {
        Change::SetAddress { address, is_new: true, .. } => {
            tracing::debug!(%address, device, "the router has assigned an IPv6 address");
        }
        Change::RemoveAddress(address) => {
            tracing::info!(%address, device, "the router has withdrawn an IPv6 address");
        }
        _ => {}
    }
}

/// Logs the kernel's refusal of a change, unless it is harmless.
fn log_refusal(device: &str, change: &Change, error: &io::Error) {
    // A device that is down is restored when it is up again.
    let is_down = error.raw_os_error() == Some(libc::ENETDOWN);
    if is_down || is_done(change, error) {
        return;
    }

    match change {
        Change::SetMtu(mtu) => tracing::debug!(%error, mtu, device, "cannot set the IPv6 MTU of the device"),
        Change::AddRoute(Route { source: Some(_), .. }) if error.raw_os_error() == Some(libc::EINVAL) => {
            tracing::warn!(
                device,
                "this kernel has no routes by source address (CONFIG_IPV6_SUBTREES): connections end when \
                 the network gets IPv6 of its own"
            );
        }
        _ => tracing::warn!(%error, ?change, device, "the kernel refuses a change of the IPv6 configuration"),
    }
}

/// Whether the kernel refuses a change because nothing is left to do.
fn is_done(change: &Change, error: &io::Error) -> bool {
    match change {
        Change::AddRoute(_) => error.raw_os_error() == Some(libc::EEXIST),
        Change::RemoveRoute(_) => error.raw_os_error() == Some(libc::ESRCH),
        Change::RemoveAddress(_) => error.raw_os_error() == Some(libc::EADDRNOTAVAIL),
        Change::SetAddress { .. } | Change::SetMtu(_) => false,
    }
}

/// An address of the device with this index.
fn assignment(address: Ipv6Addr, index: u32) -> Assignment {
    Assignment {
        // The client is alone on its link.
        skips_duplicate_detection: true,
        has_temporary_addresses: true,
        // The prefix may be used on a LAN behind this host.
        has_no_route: true,
        ..Assignment::new(Prefix::new(address, CLIENT_PREFIX), index)
    }
}

/// A route through the device with this index.
fn kernel_route(route: Route, index: u32) -> KernelRoute {
    let (destination, length) = route.destination;
    KernelRoute {
        source: route.source.map(|source| Prefix::new(source, CLIENT_PREFIX)),
        interface: Some(index),
        metric: Some(route.metric),
        ..KernelRoute::new(Prefix::new(destination, length), Protocol::ROUTER_ADVERTISEMENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 1);

    #[test]
    fn link_local_addresses_are_found_by_device() {
        let addresses = "00000000000000000000000000000001 01 80 10 80       lo\n\
                         20010db8000700090000000000000001 05 40 00 00    dmux0\n\
                         fe800000000000000001000200030004 05 40 20 80    dmux0\n\
                         fe800000000000000000000000000009 06 40 20 80    dmux1\n";
        assert_eq!(find_link_local(addresses, "dmux0"), Some(Ipv6Addr::new(0xfe80, 0, 0, 0, 1, 2, 3, 4)));
        assert_eq!(find_link_local(addresses, "lo"), None);
        assert_eq!(find_link_local("x\n", "lo"), None);
    }

    #[test]
    fn a_route_by_source_covers_the_clients_prefix() {
        let route = Route { destination: (Ipv6Addr::UNSPECIFIED, 0), source: Some(ADDRESS), metric: 2048 };
        let for_kernel = kernel_route(route, 5);

        assert_eq!(for_kernel.source, Some(Prefix::new(ADDRESS, 64)));
        assert_eq!(for_kernel.protocol, Protocol::ROUTER_ADVERTISEMENT);
        assert_eq!(for_kernel.metric, Some(2048));
    }
}
