//! The TUN device, with the addresses and routes that make the kernel use it for groups. All end with the process.

use std::ffi::c_int;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use dmux_kernel::netlink::{self, Netlink};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use tun_rs::{AsyncDevice, DeviceBuilder};

use crate::MTU;
use crate::identity::{IPV4_SOURCES, IPV6_SOURCES, Sources};
use crate::scope::Scope;

/// The route that the kernel gives each device, with its metric, and the metric of the one that replaces it.
const ALL_IPV6_GROUPS: (IpAddr, u8) = (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8);
const KERNEL_METRIC: u32 = 256;
const LAST_RESORT_METRIC: u32 = 4096;

pub struct Device {
    pub tun: AsyncDevice,
    name: String,
    sources: Sources,
    scope: Scope,
}

impl Device {
    /// Requires CAP_NET_ADMIN.
    pub fn create(name: &str, sources: Sources, scope: Scope) -> io::Result<Self> {
        let is_named = |line: &str| line.trim_start().strip_prefix(name).is_some_and(|rest| rest.starts_with(':'));
        if fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default().lines().any(is_named) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "an interface with this name exists already"));
        }
        let tun = DeviceBuilder::new().name(name).mtu(MTU).build_async()?;
        let device = Self { tun, name: name.to_owned(), sources, scope };
        device.configure()?;
        Ok(device)
    }

    /// Adds the addresses and routes that are missing. The kernel removes them when the device goes down.
    pub fn configure(&self) -> io::Result<()> {
        let index = self.tun.if_index()?;
        let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{}/disable_ipv6", self.name));
        let has_ipv6 = setting.is_ok_and(|value| value.trim() == "0");
        let socket = Netlink::open(libc::NETLINK_ROUTE)?;
        let request = |message, flags, harmless: c_int| match socket.request(&netlink::encode(&message, flags)) {
            Err(error) if error.raw_os_error() != Some(harmless) => Err(error),
            _ => Ok(()),
        };
        let add = |message| request(message, NLM_F_ACK | NLM_F_CREATE, libc::EEXIST);
        // The prefixes give routes to all sources, which a strict `rp_filter` requires.
        add(address((self.sources.ipv4.into(), IPV4_SOURCES.1), index))?;
        for prefix in self.scope.prefixes().into_iter().filter(|(group, _)| has_ipv6 || group.is_ipv4()) {
            add(RouteNetlinkMessage::NewRoute(route(prefix, KERNEL_METRIC, index)))?;
        }
        if has_ipv6 {
            add(address((self.sources.ipv6.into(), IPV6_SOURCES.1), index))?;
            // Queries need such a route. With the kernel's metric it would take the local groups of a LAN that comes up later.
            add(RouteNetlinkMessage::NewRoute(route(ALL_IPV6_GROUPS, LAST_RESORT_METRIC, index)))?;
            let mut kernels = route(ALL_IPV6_GROUPS, KERNEL_METRIC, index);
            kernels.header.protocol = RouteProtocol::Unspec;
            request(RouteNetlinkMessage::DelRoute(kernels), NLM_F_ACK, libc::ESRCH)?;
        }
        Ok(())
    }
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn address((address, length): (IpAddr, u8), index: u32) -> RouteNetlinkMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address);
    message.header.prefix_len = length;
    message.header.index = index;
    message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
    message.attributes.extend(address.is_ipv6().then_some(AddressAttribute::Flags(AddressFlags::Nodad)));
    RouteNetlinkMessage::NewAddress(message)
}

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
