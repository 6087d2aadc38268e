//! Network interfaces, as rtnetlink(7) describes them. Only changes need privileges.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::LazyLock;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};

use crate::netlink::{self, IfExists, Netlink, text};
use crate::route::Lookup;

/// The first release whose virtio header has `VIRTIO_NET_HDR_GSO_UDP_L4`.
const UDP_GSO_HEADER_SINCE: (u32, u32) = (6, 2);
/// Kinds of interfaces that pass packets between the programs of one machine without segmenting them.
const LOCAL_KINDS: [&str; 5] = ["veth", "bridge", "macvlan", "ipvlan", "openvswitch"];

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub name: String,
    /// The type of `ip link add`, such as "veth" or "bond". `None` for a card.
    pub kind: Option<String>,
    /// The Ethernet address.
    pub address: Option<[u8; 6]>,
    /// Whether it is administratively up.
    pub is_up: bool,
    /// Whether it is operationally up: it has a cable, or is associated with an access point.
    pub has_carrier: bool,
    pub mtu: Option<u32>,
    /// The kind of its root queueing discipline.
    pub qdisc: Option<String>,
}

impl Link {
    /// The interface with this index; `None` if there is none.
    pub fn get(socket: &Netlink, index: u32) -> Option<Self> {
        Self::read(socket, index).ok()
    }

    /// As [`get`](Self::get), with the kernel's error.
    pub fn read(socket: &Netlink, index: u32) -> io::Result<Self> {
        Self::parse(&socket.get(&query(index))?)
    }

    /// All interfaces.
    pub fn all(socket: &Netlink) -> io::Result<Vec<Self>> {
        let mut links = Vec::new();
        socket.dump(&query(0), |payload| links.extend(Self::parse(payload)))?;
        Ok(links)
    }

    fn parse(payload: &[u8]) -> io::Result<Self> {
        let flags = netlink::link_header(payload)?.flags;
        Ok(Self {
            name: attribute(payload, libc::IFLA_IFNAME, text).unwrap_or_default(),
            kind: attribute(payload, libc::IFLA_LINKINFO, kind),
            address: attribute(payload, libc::IFLA_ADDRESS, |value| value.try_into().ok()),
            is_up: flags.contains(LinkFlags::Up),
            has_carrier: flags.contains(LinkFlags::Running | LinkFlags::LowerUp),
            mtu: attribute(payload, libc::IFLA_MTU, netlink::number),
            qdisc: attribute(payload, libc::IFLA_QDISC, text),
        })
    }

    /// Whether packets of `UDP_SEGMENT` cross this interface whole, although no packet socket can receive them.
    pub fn loses_udp_gso(&self) -> bool {
        !packet_sockets_have_udp_gso() && self.kind.as_deref().is_some_and(|kind| LOCAL_KINDS.contains(&kind))
    }
}

/// The first hop of this host's packets to an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    pub link: Link,
    pub source: Option<IpAddr>,
    pub next_hop: Option<IpAddr>,
}

impl Uplink {
    /// As `ip route get`; `None` without a route.
    pub fn to(socket: &Netlink, address: impl Into<IpAddr>) -> Option<Self> {
        let route = Lookup::to(address).run(socket).ok()?;
        Some(Self { link: Link::get(socket, route.interface?)?, source: route.source, next_hop: route.gateway })
    }
}

/// A veth pair whose second end is in another network namespace.
#[derive(Debug)]
pub struct VethPair<'a> {
    pub name: &'a str,
    /// The MTU of both ends.
    pub mtu: u32,
    pub peer_name: &'a str,
    pub peer_address: [u8; 6],
    pub peer_namespace: BorrowedFd<'a>,
}

impl VethPair<'_> {
    /// Creates both interfaces, which are down.
    pub fn add(&self, socket: &Netlink) -> io::Result<()> {
        let mut peer = LinkMessage::default();
        peer.attributes = vec![
            LinkAttribute::IfName(self.peer_name.into()),
            LinkAttribute::Mtu(self.mtu),
            LinkAttribute::Address(self.peer_address.into()),
            LinkAttribute::NetNsFd(self.peer_namespace.as_raw_fd()),
        ];

        let veth = vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))];
        let mut own = LinkMessage::default();
        own.attributes =
            vec![LinkAttribute::IfName(self.name.into()), LinkAttribute::Mtu(self.mtu), LinkAttribute::LinkInfo(veth)];
        socket.create(&RouteNetlinkMessage::NewLink(own), IfExists::Fail)
    }
}

/// Removes an interface. The other end of a veth pair goes with it.
pub fn remove(socket: &Netlink, index: u32) -> io::Result<()> {
    socket.change(&RouteNetlinkMessage::DelLink(message(index)))
}

/// Sets an interface up, with ARP turned off.
pub fn set_up_without_arp(socket: &Netlink, index: u32) -> io::Result<()> {
    let mut link = message(index);
    link.header.flags = LinkFlags::Up | LinkFlags::NoArp;
    link.header.change_mask = link.header.flags;
    socket.change(&RouteNetlinkMessage::NewLink(link))
}

/// Sets an interface up, with this MTU.
pub fn set_up_with_mtu(socket: &Netlink, index: u32, mtu: u32) -> io::Result<()> {
    let mut link = message(index);
    link.header.flags = LinkFlags::Up;
    link.header.change_mask = link.header.flags;
    link.attributes.push(LinkAttribute::Mtu(mtu));
    socket.change(&RouteNetlinkMessage::SetLink(link))
}

/// An ioctl request for the interface of this name.
pub fn interface_request(interface: &str) -> libc::ifreq {
    // SAFETY: a plain C structure for which all-zero bytes are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // The zeroed rest terminates the name.
    for (to, from) in request.ifr_name.iter_mut().take(libc::IFNAMSIZ - 1).zip(interface.bytes()) {
        *to = from as libc::c_char;
    }
    request
}

/// Gives an interface a description, which `ip link` shows as its alias.
pub fn set_alias(socket: &Netlink, index: u32, alias: &str) -> io::Result<()> {
    let mut link = message(index);
    link.attributes.push(LinkAttribute::IfAlias(alias.into()));
    socket.change(&RouteNetlinkMessage::SetLink(link))
}

/// The description of an interface, if it has one.
pub fn alias(socket: &Netlink, index: u32) -> io::Result<Option<String>> {
    Ok(attribute(&socket.get(&query(index))?, libc::IFLA_IFALIAS, text))
}

/// The index of the interface with this name, in this thread's network namespace.
pub fn index_of(name: &str) -> Option<i32> {
    let socket = UnixDatagram::unbound().ok()?;
    rustix::net::netdevice::name_to_index(socket, name).ok()?.try_into().ok()
}

/// The indexes of the interfaces that some process reads by a packet socket, in this thread's network namespace.
pub fn with_packet_sockets() -> io::Result<Vec<i32>> {
    /// The position of the column `Iface`.
    const INTERFACE: usize = 4;
    let table = std::fs::read_to_string("/proc/thread-self/net/packet")?;
    Ok(table.lines().filter_map(|line| line.split_whitespace().nth(INTERFACE)?.parse().ok()).collect())
}

/// Number of frames that an interface has received.
pub fn received_frames(socket: &Netlink, index: u32) -> Option<u64> {
    let payload = socket.get(&query(index)).ok()?;
    // `rx_packets` is the first member of `struct rtnl_link_stats64`.
    attribute(&payload, libc::IFLA_STATS64, |value| value.first_chunk().copied()).map(u64::from_ne_bytes)
}

/// Whether packet sockets exchange several UDP datagrams as one packet.
pub fn packet_sockets_have_udp_gso() -> bool {
    static RELEASE: LazyLock<Option<(u32, u32)>> =
        LazyLock::new(|| parse_release(&std::fs::read_to_string("/proc/sys/kernel/osrelease").ok()?));
    RELEASE.is_none_or(|release| release >= UDP_GSO_HEADER_SINCE)
}

fn parse_release(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// The message that names an interface.
fn message(index: u32) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message
}

fn query(index: u32) -> RouteNetlinkMessage {
    RouteNetlinkMessage::GetLink(message(index))
}

fn attribute<T>(payload: &[u8], kind: u16, parse: impl FnOnce(&[u8]) -> Option<T>) -> Option<T> {
    parse(netlink::attribute(payload, size_of::<libc::ifinfomsg>(), kind)?)
}

fn kind(link_info: &[u8]) -> Option<String> {
    text(netlink::attribute(link_info, 0, libc::IFLA_INFO_KIND)?)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn the_uplink_to_a_loopback_address_is_the_loopback_interface() {
        let socket = Netlink::open(libc::NETLINK_ROUTE).unwrap();
        let Uplink { link, source, next_hop } = Uplink::to(&socket, Ipv4Addr::LOCALHOST).unwrap();
        assert_eq!((source, next_hop), (Some(Ipv4Addr::LOCALHOST.into()), None));
        assert!(link.name == "lo" && link.is_up && link.has_carrier && link.mtu.is_some(), "{link:?}");
        assert_eq!(Link::get(&socket, i32::MAX.cast_unsigned()), None);
    }

    #[test]
    fn the_releases_of_distributions_are_parsed() {
        assert_eq!(parse_release("6.1.0-41-amd64\n"), Some((6, 1)));
        assert_eq!(parse_release("6.12+unreleased-amd64"), Some((6, 12)));
        assert_eq!(parse_release("unknown"), None);
    }
}
