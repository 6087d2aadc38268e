//! The TUN device of a host's daemon, with the addresses and routes that make the kernel use it for groups.
//!
//! The kernel keeps the memberships of applications in the device, and forgets them when it is removed. So the device
//! is persistent: it outlasts the daemon while applications are members, and the next daemon takes it over.

use std::ffi::c_int;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd;

use dmux_kernel::link::index_of;
use dmux_kernel::netlink::{self, Netlink};
use netlink_packet_core::Parseable;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressMessageBuffer};
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_packet_route::route::{
    RouteAttribute, RouteMessage, RouteMessageBuffer, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use tun_rs::{AsyncDevice, DeviceBuilder};

use crate::MTU;
use crate::identity::{IPV4_SOURCES, IPV6_SOURCES, Sources, is_source};
use crate::scope::Scope;

/// The route that the kernel gives each device, with its metric, and the metric of the one that replaces it.
const ALL_IPV6_GROUPS: (IpAddr, u8) = (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8);
const KERNEL_METRIC: u32 = 256;
const LAST_RESORT_METRIC: u32 = 4096;

/// The alias by which the next process recognises the device.
const MARK: &str = "dmux client --multicast";

/// An open device. Dropping it removes the device, or only its routes if applications are still members.
pub struct Device {
    pub tun: AsyncDevice,
    name: String,
    sources: Sources,
    scope: Scope,
}

impl Device {
    /// Creates the device, or takes over that of an earlier daemon. Requires CAP_NET_ADMIN.
    pub fn create(name: &str, sources: Sources, scope: Scope) -> io::Result<Self> {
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
        let device = Self { tun, name: name.to_owned(), sources, scope };

        set_mark(device.tun.if_index()?)?;
        // Any user may open a device without an owner, so root becomes the owner.
        device.control(libc::TUNSETOWNER, 0)?;
        device.control(libc::TUNSETPERSIST, 1)?;

        // The last process may have had other options.
        device.remove_routes()?;
        device.remove_other_sources()?;
        device.configure()?;
        Ok(device)
    }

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

    /// Removes the source addresses of other keys from the device.
    fn remove_other_sources(&self) -> io::Result<()> {
        let index = self.tun.if_index()?;
        let socket = Netlink::open(libc::NETLINK_ROUTE)?;

        let mut stale = Vec::new();
        socket.dump(&RouteNetlinkMessage::GetAddress(AddressMessage::default()), |payload| {
            let parsed = AddressMessageBuffer::new_checked(&payload).and_then(|buffer| AddressMessage::parse(&buffer));
            if let Ok(address) = parsed
                && address.header.index == index
                && address.attributes.iter().any(|attribute| self.is_other_source(attribute))
            {
                stale.push(address);
            }
        })?;

        for address in stale {
            socket.request(&netlink::encode(&RouteNetlinkMessage::DelAddress(address), NLM_F_ACK))?;
        }
        Ok(())
    }

    fn is_other_source(&self, attribute: &AddressAttribute) -> bool {
        let AddressAttribute::Address(address) = *attribute else { return false };
        is_source(address) && !self.sources.contains(address)
    }

    /// Removes the routes that [`configure`](Self::configure) has added.
    fn remove_routes(&self) -> io::Result<()> {
        let own_device = RouteAttribute::Oif(self.tun.if_index()?);
        let socket = Netlink::open(libc::NETLINK_ROUTE)?;

        let mut routes = Vec::new();
        socket.dump(&RouteNetlinkMessage::GetRoute(RouteMessage::default()), |payload| {
            let parsed = RouteMessageBuffer::new_checked(&payload).and_then(|buffer| RouteMessage::parse(&buffer));
            if let Ok(route) = parsed
                && route.header.protocol == RouteProtocol::Static
                && route.attributes.contains(&own_device)
            {
                routes.push(route);
            }
        })?;

        for route in routes {
            socket.request(&netlink::encode(&RouteNetlinkMessage::DelRoute(route), NLM_F_ACK))?;
        }
        Ok(())
    }

    /// Adds the addresses and routes that are missing. The kernel removes them when the device goes down.
    pub fn configure(&self) -> io::Result<()> {
        let index = self.tun.if_index()?;
        let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", self.name));
        let has_ipv6 = setting.is_ok_and(|value| value.trim() == "0");
        let socket = Netlink::open(libc::NETLINK_ROUTE)?;
        let add = |message| request(&socket, &message, NLM_F_ACK | NLM_F_CREATE, libc::EEXIST);
        // The prefixes give routes to all sources, which a strict `rp_filter` requires.
        add(address((self.sources.ipv4.into(), IPV4_SOURCES.1), index))?;
        for prefix in self.scope.prefixes().into_iter().filter(|(group, _)| has_ipv6 || group.is_ipv4()) {
            add(RouteNetlinkMessage::NewRoute(route(prefix, KERNEL_METRIC, index)))?;
        }

        if has_ipv6 {
            add(address((self.sources.ipv6.into(), IPV6_SOURCES.1), index))?;
            // Queries need such a route. With the kernel's metric it would take the local groups of a LAN that comes up later.
            add(RouteNetlinkMessage::NewRoute(route(ALL_IPV6_GROUPS, LAST_RESORT_METRIC, index)))?;
            let mut kernel_route = route(ALL_IPV6_GROUPS, KERNEL_METRIC, index);
            kernel_route.header.protocol = RouteProtocol::Unspec;
            request(&socket, &RouteNetlinkMessage::DelRoute(kernel_route), NLM_F_ACK, libc::ESRCH)?;
        }
        Ok(())
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let released = if self.has_members() { self.remove_routes() } else { self.control(libc::TUNSETPERSIST, 0) };
        if let Err(error) = released {
            tracing::warn!(%error, "the device cannot be released: run `ip link del {}`", self.name);
        }
    }
}

/// Sends a request. The error number `harmless` means that there was nothing to do.
fn request(socket: &Netlink, message: &RouteNetlinkMessage, flags: u16, harmless: c_int) -> io::Result<()> {
    match socket.request(&netlink::encode(message, flags)) {
        Err(error) if error.raw_os_error() != Some(harmless) => Err(error),
        _ => Ok(()),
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

fn set_mark(index: u32) -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.header.index = index;
    link.attributes.push(LinkAttribute::IfAlias(MARK.into()));
    Netlink::open(libc::NETLINK_ROUTE)?.request(&netlink::encode(&RouteNetlinkMessage::SetLink(link), NLM_F_ACK))
}

/// Whether the interface with this index has the alias [`MARK`].
fn has_mark(index: u32) -> io::Result<bool> {
    let mut link = LinkMessage::default();
    link.header.index = index;
    let answer = Netlink::open(libc::NETLINK_ROUTE)?.get(&RouteNetlinkMessage::GetLink(link))?;
    Ok(answer.windows(MARK.len()).any(|bytes| bytes == MARK.as_bytes()))
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// The request that adds an address, with its prefix length, to an interface.
fn address((address, length): (IpAddr, u8), index: u32) -> RouteNetlinkMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address);
    message.header.prefix_len = length;
    message.header.index = index;
    message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
    if address.is_ipv6() {
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
    }
    RouteNetlinkMessage::NewAddress(message)
}

/// A static route for a prefix of groups through an interface.
fn route((prefix, length): (IpAddr, u8), metric: u32, index: u32) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(prefix);
    message.header.destination_prefix_length = length;
    // The kernel has the IPv6 groups of all devices in the table that it searches first.
    message.header.table = if prefix.is_ipv4() { libc::RT_TABLE_MAIN } else { libc::RT_TABLE_LOCAL };
    message.header.protocol = RouteProtocol::Static;
    message.header.scope = RouteScope::Link;
    message.header.kind = RouteType::Unicast;
    message.attributes =
        vec![RouteAttribute::Destination(prefix.into()), RouteAttribute::Oif(index), RouteAttribute::Priority(metric)];
    message
}
