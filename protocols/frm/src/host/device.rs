//! The TUN device through which a host's applications send to and receive from multicast groups. The host's daemon
//! creates it. The device gets a route for each group that passes the tunnel, and the host's two *source addresses*,
//! which are derived from its key and are the only sources that routers accept.
//!
//! The kernel keeps the memberships of applications in the device, and forgets them when it is removed. So the device
//! is persistent: it outlasts the daemon while applications are members, and the next daemon takes it over.

use std::ffi::c_int;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd;

use dmux_kernel::address::Assignment;
use dmux_kernel::link::{self, index_of};
use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::Prefix;
use dmux_kernel::route::{LOCAL_TABLE, MAIN_TABLE, Protocol, Route};
use tun_rs::{AsyncDevice, DeviceBuilder};

use crate::MTU;
use crate::identity::{IPV4_SOURCES, IPV6_SOURCES, SourceAddresses, is_source};
use crate::scope::Scope;

/// The kernel gives each device a route for this prefix, with [`KERNEL_METRIC`]. On this device, a route with
/// [`LAST_RESORT_METRIC`] replaces it.
const ALL_IPV6_GROUPS: Prefix = Prefix { address: IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), length: 8 };
const KERNEL_METRIC: u32 = 256;
const LAST_RESORT_METRIC: u32 = 4096;

/// The device's alias (`ip link set alias`), by which the next daemon recognises that it may take the device over.
const MARK: &str = "dmux client --multicast";

/// The arguments of the device's ioctls.
const ROOT_UID: libc::c_ulong = 0;
const PERSISTENT: libc::c_ulong = 1;
const NOT_PERSISTENT: libc::c_ulong = 0;

/// An open device. Dropping it removes the device, or only its routes if applications are still members.
pub struct Device {
    pub tun: AsyncDevice,
    name: String,
    addresses: SourceAddresses,
    scope: Scope,
}

impl Device {
    /// Creates the device, or takes over that of an earlier daemon. Requires CAP_NET_ADMIN.
    pub fn create(name: &str, addresses: SourceAddresses, scope: Scope) -> io::Result<Self> {
        let exists = || io::Error::new(io::ErrorKind::AlreadyExists, "an interface with this name exists already");
        if let Some(index) = index_of(name)
            && !has_mark(index as u32)?
        {
            return Err(exists());
        }
        let tun = match DeviceBuilder::new().name(name).mtu(MTU).build_async() {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => return Err(exists()),
            opened => opened?,
        };
        let device = Self { tun, name: name.to_owned(), addresses, scope };

        link::set_alias(&Netlink::for_routing()?, device.tun.if_index()?, MARK)?;
        // Any user may open a device without an owner, so root becomes the owner.
        device.control(libc::TUNSETOWNER, ROOT_UID)?;
        device.control(libc::TUNSETPERSIST, PERSISTENT)?;

        // The last process may have had other options.
        device.remove_routes()?;
        device.remove_other_addresses()?;
        device.configure()?;
        Ok(device)
    }

    /// Calls an ioctl of the TUN device.
    fn control(&self, request: libc::Ioctl, value: libc::c_ulong) -> io::Result<()> {
        // SAFETY: the requests of this file take their argument by value.
        if unsafe { libc::ioctl(self.tun.as_raw_fd(), request, value) } == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }

    /// Whether the kernel lists a tunnelled group for the device.
    ///
    /// A line of `igmp6` has a device's index, its name and a group. In `igmp`, the groups follow their device in lines
    /// of their own, which begin with a tab.
    fn has_members(&self) -> bool {
        let index = self.tun.if_index().unwrap_or_default().to_string();
        let tables = ["igmp", "igmp6"]
            .map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default());

        let mut is_own_device = false;
        for line in tables.concat().lines() {
            let mut words = line.split_whitespace();
            if !line.starts_with('\t') {
                is_own_device = words.next() == Some(&index);
            }
            if is_own_device && words.take(2).filter_map(parse_proc_group).any(|group| self.scope.contains(group)) {
                return true;
            }
        }
        false
    }

    /// Removes the source addresses that an earlier daemon with another key has left on the device.
    fn remove_other_addresses(&self) -> io::Result<()> {
        let index = self.tun.if_index()?;
        let socket = Netlink::for_routing()?;
        for listed in dmux_kernel::address::all()? {
            let is_of_other_key = is_source(listed.address) && !self.addresses.contains(listed.address);
            if listed.interface == index && is_of_other_key {
                Assignment::new(Prefix::new(listed.address, listed.prefix_length), index).remove(&socket)?;
            }
        }
        Ok(())
    }

    /// Removes the routes that [`configure`](Self::configure) has added.
    fn remove_routes(&self) -> io::Result<()> {
        let index = self.tun.if_index()?;
        let socket = Netlink::for_routing()?;
        for route in Route::list(&socket, None, Protocol::STATIC)? {
            if route.interface == Some(index) {
                route.remove_listed(&socket)?;
            }
        }
        Ok(())
    }

    /// Adds the addresses and routes that are missing. The kernel removes them when the device goes down.
    pub fn configure(&self) -> io::Result<()> {
        let index = self.tun.if_index()?;
        let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", self.name));
        let has_ipv6 = setting.is_ok_and(|value| value.trim() == "0");
        let socket = Netlink::for_routing()?;

        // Each address gets the prefix that the source addresses of all hosts share. That gives a route to each sender,
        // which a strict `rp_filter` requires.
        let (_, ipv4_prefix_len) = IPV4_SOURCES;
        let (_, ipv6_prefix_len) = IPV6_SOURCES;
        add_address(&socket, Prefix::new(self.addresses.ipv4, ipv4_prefix_len), index)?;
        for (group, length) in self.scope.prefixes() {
            if has_ipv6 || group.is_ipv4() {
                add_route(&socket, route(Prefix::new(group, length), KERNEL_METRIC, index))?;
            }
        }

        if has_ipv6 {
            add_address(&socket, Prefix::new(self.addresses.ipv6, ipv6_prefix_len), index)?;
            // MLD's queries need a route for all groups. With the kernel's metric, that route would also take the local
            // groups of a LAN that comes up later.
            add_route(&socket, route(ALL_IPV6_GROUPS, LAST_RESORT_METRIC, index))?;
            let kernel_route =
                Route { protocol: Protocol::UNSPECIFIED, ..route(ALL_IPV6_GROUPS, KERNEL_METRIC, index) };
            unless_done(kernel_route.remove(&socket), libc::ESRCH)?;
        }
        Ok(())
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let released =
            if self.has_members() { self.remove_routes() } else { self.control(libc::TUNSETPERSIST, NOT_PERSISTENT) };
        if let Err(error) = released {
            tracing::warn!(%error, "the device cannot be released: run `ip link del {}`", self.name);
        }
    }
}

/// The result of a request, for which the error number `done_already` means that there was nothing to do.
fn unless_done(result: io::Result<()>, done_already: c_int) -> io::Result<()> {
    match result {
        Err(error) if error.raw_os_error() == Some(done_already) => Ok(()),
        other => other,
    }
}

/// Parses a group in `/proc/net`: hexadecimal digits, for IPv4 in the machine's byte order.
fn parse_proc_group(word: &str) -> Option<IpAddr> {
    const IPV4_DIGITS: usize = 8;
    if word.len() == IPV4_DIGITS {
        Some(u32::from_str_radix(word, 16).ok()?.to_ne_bytes().into())
    } else {
        Some(u128::from_str_radix(word, 16).ok()?.to_be_bytes().into())
    }
}

/// Whether the interface with this index has the alias [`MARK`].
fn has_mark(index: u32) -> io::Result<bool> {
    let alias = link::alias(&Netlink::for_routing()?, index)?;
    Ok(alias.is_some_and(|alias| alias.contains(MARK)))
}

fn add_address(socket: &Netlink, own: Prefix, index: u32) -> io::Result<()> {
    let assignment = Assignment { skips_duplicate_detection: own.address.is_ipv6(), ..Assignment::new(own, index) };
    unless_done(assignment.add(socket, IfExists::AddBeside), libc::EEXIST)
}

fn add_route(socket: &Netlink, route: Route) -> io::Result<()> {
    unless_done(route.add(socket, IfExists::AddBeside), libc::EEXIST)
}

/// A static route for a prefix of groups through an interface.
fn route(groups: Prefix, metric: u32, index: u32) -> Route {
    // The kernel has the IPv6 groups of all devices in the table that it searches first.
    let table = if groups.address.is_ipv4() { MAIN_TABLE } else { LOCAL_TABLE };
    Route { table, metric: Some(metric), ..Route::on_link(groups, index, Protocol::STATIC) }
}
