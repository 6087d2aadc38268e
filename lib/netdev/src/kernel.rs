//! Addresses, neighbours, routes and forwarding of this machine's kernel, for gateways whose switch shares one of its
//! interfaces. Requires no privileges.

use std::fs;
use std::io;
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;

use dmux_kernel::link::index_of;
use dmux_kernel::netlink::Netlink;
use dmux_kernel::route::{Arrival, Delivery, Lookup};
use dmux_wire::MacAddr;

/// An arbitrary port, because nothing is sent.
const DISCARD: u16 = 9;
/// An address that only a default route covers. Labs use the documentation ranges, and nothing uses this one (RFC 7526).
const NOWHERE: Ipv4Addr = Ipv4Addr::new(192, 88, 99, 77);

/// The Ethernet interfaces with their addresses.
pub fn ethernet_interfaces() -> io::Result<Vec<(String, MacAddr)>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // Not from /sys, which may show another network namespace.
    let list = fs::read_to_string("/proc/net/dev")?;
    let names = list.lines().skip(2).filter_map(|line| Some(line.split_once(':')?.0.trim()));
    Ok(names.filter_map(|name| Some((name.to_owned(), hardware_address(&socket, name)?))).collect())
}

/// An ioctl's argument that names an interface (netdevice(7)).
fn request_for(interface: &str) -> libc::ifreq {
    // SAFETY: a plain C structure for which all-zero bytes are valid.
    let mut request: libc::ifreq = unsafe { mem::zeroed() };
    // The zeroed rest terminates the name.
    for (to, from) in request.ifr_name.iter_mut().take(libc::IFNAMSIZ - 1).zip(interface.bytes()) {
        *to = from as libc::c_char;
    }
    request
}

/// The interface of the default route, if that has no carrier.
#[doc(hidden)]
pub fn uplink_without_carrier() -> Option<String> {
    let interface = dmux_kernel::link::Uplink::to(&Netlink::for_routing().ok()?, NOWHERE)?.link.name;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    let mut request = request_for(&interface);
    // SAFETY: the request is live and has a terminated name; the kernel fills in the flags, which are read after.
    let flags = unsafe {
        if libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS, &raw mut request) < 0 {
            return None;
        }
        request.ifr_ifru.ifru_flags
    };
    if i32::from(flags) & libc::IFF_RUNNING == 0 { Some(interface) } else { None }
}

fn hardware_address(socket: &UdpSocket, interface: &str) -> Option<MacAddr> {
    let mut request = request_for(interface);
    // SAFETY: the request is live and has a terminated name; the kernel fills in the address, which is read after.
    let address = unsafe {
        if libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFHWADDR, &raw mut request) < 0 {
            return None;
        }
        request.ifr_ifru.ifru_hwaddr
    };
    let mut bytes = address.sa_data.iter().map(|byte| *byte as u8);
    let mac = MacAddr(std::array::from_fn(|_| bytes.next().unwrap_or_default()));
    (address.sa_family == libc::ARPHRD_ETHER).then_some(mac)
}

/// The source address that this machine uses for packets to `address`. `None` without a route.
pub fn source_to(address: Ipv4Addr) -> Option<Ipv4Addr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((address, DISCARD)).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(source) => Some(source),
        IpAddr::V6(_) => None,
    }
}

/// The source address of this machine's default route.
#[doc(hidden)]
pub fn default_source() -> Option<Ipv4Addr> {
    source_to(NOWHERE)
}

/// The way of this machine's IPv6 packets to the Internet.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Ipv6Uplink {
    pub interface: String,
    pub source: Option<Ipv6Addr>,
    pub router: Option<Ipv6Addr>,
}

impl Ipv6Uplink {
    /// `None` without a default route.
    pub fn find() -> Option<Self> {
        let anywhere = Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 1);
        let uplink = dmux_kernel::link::Uplink::to(&Netlink::for_routing().ok()?, anywhere)?;
        let [source, router] = [uplink.source, uplink.next_hop]
            .map(|address| if let Some(IpAddr::V6(address)) = address { Some(address) } else { None });
        Some(Self {
            interface: uplink.link.name,
            source: source.filter(|source| !source.is_unicast_link_local()),
            router,
        })
    }
}

/// The local address of a socket that sends to this one.
pub fn any_for(to: SocketAddr) -> SocketAddr {
    if to.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() }
}

/// Whether an address is assigned to this machine, also as a further one in a subnet.
pub fn has(address: Ipv4Addr) -> bool {
    // A socket can be bound to these without the machine having them.
    if address.is_loopback() || address.is_multicast() || address.is_unspecified() {
        return source_to(address) == Some(address);
    }
    // `bind` alone accepts any address under `ip_nonlocal_bind`. No packet is sent.
    UdpSocket::bind((address, 0)).and_then(|socket| socket.connect((address, DISCARD))).is_ok()
}

/// Whether the kernel forwards packets that arrive by an interface, from one address to another. `false` if the kernel
/// does not answer.
pub fn forwards(interface: &str, from: Ipv4Addr, to: Ipv4Addr) -> bool {
    let setting = Path::new("/proc/sys/net/ipv4/conf").join(interface).join("forwarding");
    fs::read_to_string(setting).is_ok_and(|setting| setting.trim() == "1")
        && delivery(interface, from, to).is_ok_and(|delivery| delivery == Delivery::Unicast)
}

/// Whether the kernel forwards IPv4, without which no container's port is published by address translation.
pub fn may_have_containers() -> bool {
    fs::read_to_string("/proc/sys/net/ipv4/ip_forward").is_ok_and(|setting| setting.trim() == "1")
}

/// What the kernel does with a packet that arrives by an interface. Fails without a route.
fn delivery(interface: &str, from: Ipv4Addr, to: Ipv4Addr) -> io::Result<Delivery> {
    let interface = index_of(interface).ok_or(io::ErrorKind::NotFound)?.cast_unsigned();
    let lookup = Lookup { arrival: Some(Arrival { source: from.into(), interface }), ..Lookup::to(to) };
    Ok(lookup.run(&Netlink::for_routing()?)?.delivery)
}

/// Whether an interface is a Wi-Fi station. Its access point drops frames from and to any other address than the
/// station's.
pub fn is_wireless(interface: &str) -> bool {
    Path::new("/sys/class/net").join(interface).join("phy80211").exists()
}

/// The next hop of the default route over an interface.
pub fn default_router(interface: &str) -> Option<Ipv4Addr> {
    parse_default_route(&fs::read_to_string("/proc/net/route").ok()?, interface)
}

/// The Ethernet address of a neighbour in the kernel's ARP table.
pub fn neighbour(address: Ipv4Addr, interface: &str) -> Option<MacAddr> {
    parse_arp_table(&fs::read_to_string("/proc/net/arp").ok()?, address, interface)
}

/// Parses /proc/net/route: interface, then destination and gateway in hexadecimal and native byte order.
fn parse_default_route(routes: &str, interface: &str) -> Option<Ipv4Addr> {
    routes.lines().skip(1).find_map(|line| {
        let mut columns = line.split_whitespace();
        let is_it = columns.next()? == interface && columns.next()? == "00000000";
        let gateway = u32::from_str_radix(columns.next()?, 16).ok().filter(|gateway| is_it && *gateway != 0)?;
        Some(Ipv4Addr::from(gateway.to_ne_bytes()))
    })
}

/// Parses /proc/net/arp: address, type, flags, Ethernet address, mask, interface.
fn parse_arp_table(neighbours: &str, address: Ipv4Addr, interface: &str) -> Option<MacAddr> {
    neighbours.lines().skip(1).find_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [ip, _, _, mac, _, device] = columns[..] else { return None };
        let mac: MacAddr = mac.parse().ok()?;
        (ip.parse() == Ok(address) && device == interface && mac != MacAddr::ZERO).then_some(mac)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_routers_and_neighbours_are_parsed() {
        let routes = "Iface\tDestination\tGateway \tFlags\n\
                      eth1\t00000000\t00000000\t0001\neth0\t0001A8C0\t00000000\t0001\neth0\t00000000\t0101A8C0\t0003\n";
        let router = Ipv4Addr::new(192, 168, 1, 1);
        assert_eq!(parse_default_route(routes, "eth0"), Some(router));
        assert_eq!(parse_default_route(routes, "eth1"), None);
        let neighbours = "IP address       HW type     Flags       HW address            Mask     Device\n\
                          192.168.1.1      0x1         0x2         02:00:00:00:00:07     *        eth0\n\
                          192.168.1.2      0x1         0x0         00:00:00:00:00:00     *        eth0\n";
        assert_eq!(parse_arp_table(neighbours, router, "eth0"), Some(MacAddr([2, 0, 0, 0, 0, 7])));
        assert_eq!(parse_arp_table(neighbours, [192, 168, 1, 2].into(), "eth0"), None);
    }

    #[test]
    fn loopback_addresses_are_this_machine_s_and_it_is_no_ethernet_interface() {
        assert!(has(Ipv4Addr::LOCALHOST));
        assert!(!has(Ipv4Addr::new(192, 0, 2, 1)));
        assert!(ethernet_interfaces().expect("a list").iter().all(|(name, _)| name != "lo"));
    }
}
