//! Asks this machine's kernel about its interfaces, addresses, neighbours, routes and forwarding. Gateways whose switch
//! shares an interface with the kernel use this, and so do the daemons of hosts. It changes nothing, and requires no
//! privileges.
//!
//! Some answers come from connecting a UDP socket, which makes the kernel choose a route and a source address, and
//! sends no packet.

use std::fs;
use std::io;
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;

use dmux_kernel::link::{Uplink, index_of};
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

    let mut interfaces = Vec::new();
    // After two lines of headings, each line begins with a name and a colon.
    for line in list.lines().skip(2) {
        let Some((name, _)) = line.split_once(':') else { continue };
        let name = name.trim();
        if let Some(mac) = hardware_address(&socket, name) {
            interfaces.push((name.to_owned(), mac));
        }
    }
    Ok(interfaces)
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
    let netlink = Netlink::for_routing().ok()?;
    let interface = Uplink::to(&netlink, NOWHERE)?.link.name;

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

/// The MAC address of an interface; `None` unless it is one of Ethernet. Any socket serves for the ioctl.
fn hardware_address(socket: &UdpSocket, interface: &str) -> Option<MacAddr> {
    let mut request = request_for(interface);
    // SAFETY: the request is live and has a terminated name; the kernel fills in the address, which is read after.
    let address = unsafe {
        if libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFHWADDR, &raw mut request) < 0 {
            return None;
        }
        request.ifr_ifru.ifru_hwaddr
    };

    if address.sa_family != libc::ARPHRD_ETHER {
        return None;
    }
    Some(MacAddr(std::array::from_fn(|n| address.sa_data[n] as u8)))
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
    /// The machine's address on that way, unless it has only a link-local one.
    pub source: Option<Ipv6Addr>,
    /// The next hop.
    pub router: Option<Ipv6Addr>,
}

impl Ipv6Uplink {
    /// `None` without a default route.
    pub fn find() -> Option<Self> {
        let anywhere = Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 1);
        let uplink = Uplink::to(&Netlink::for_routing().ok()?, anywhere)?;
        let source = only_ipv6(uplink.source).filter(|source| !source.is_unicast_link_local());
        Some(Self { interface: uplink.link.name, source, router: only_ipv6(uplink.next_hop) })
    }
}

fn only_ipv6(address: Option<IpAddr>) -> Option<Ipv6Addr> {
    match address? {
        IpAddr::V6(address) => Some(address),
        IpAddr::V4(_) => None,
    }
}

/// The address to bind a socket to that sends to `to`: any address and port of the same family.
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

/// The MAC address of a neighbour in the kernel's ARP table.
pub fn neighbour(address: Ipv4Addr, interface: &str) -> Option<MacAddr> {
    parse_arp_table(&fs::read_to_string("/proc/net/arp").ok()?, address, interface)
}

/// Parses /proc/net/route: interface, then destination and gateway in hexadecimal and native byte order.
fn parse_default_route(routes: &str, interface: &str) -> Option<Ipv4Addr> {
    const DEFAULT_DESTINATION: &str = "00000000";
    for line in routes.lines().skip(1) {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [device, DEFAULT_DESTINATION, gateway, ..] = columns[..] else { continue };
        let Ok(gateway) = u32::from_str_radix(gateway, 16) else { continue };

        // A route without a next hop has the gateway 0.
        if device == interface && gateway != 0 {
            return Some(Ipv4Addr::from(gateway.to_ne_bytes()));
        }
    }
    None
}

/// Parses /proc/net/arp: address, type, flags, MAC address, mask, interface.
fn parse_arp_table(neighbours: &str, address: Ipv4Addr, interface: &str) -> Option<MacAddr> {
    for line in neighbours.lines().skip(1) {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [ip, _, _, mac, _, device] = columns[..] else { continue };
        let Ok(mac) = mac.parse::<MacAddr>() else { continue };

        let is_resolved = mac != MacAddr::ZERO;
        if ip.parse() == Ok(address) && device == interface && is_resolved {
            return Some(mac);
        }
    }
    None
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
