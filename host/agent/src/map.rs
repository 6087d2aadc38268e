//! The network, as an agent knows it: its machines, what each was invited as, and its addresses. `dmux agent` builds
//! the [`Map`], and the relay routes and filters by it.
//!
//! A *site* is a gateway's machine. Each machine has an *inner* address, which it uses inside the tunnels and by which
//! it is known here. A site also has an *outer* address, at which the tunnels end. A *group* is an anycast address with
//! ports. Its servers are its *members*, and its clients *visitors*. The *relay* is the agent's packet loop.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use dmux_wire::internal::ip_packet::{Content, Packet};
use dmux_wire::ipv4::UDP;
use dmux_wire::{Ipv4Prefix, MacAddr};

use super::port_test_results::TestOrders;

/// The ports of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// The group's address and its first port.
    pub first: SocketAddrV4,
    /// Its last port.
    pub last: u16,
    /// The IP protocol number of TCP or UDP.
    pub protocol: u8,
}

impl Ports {
    pub(super) fn contains(self, address: SocketAddr) -> bool {
        address.ip() == *self.first.ip() && (self.first.port()..=self.last).contains(&address.port())
    }

    /// Whether a server at these ports can be the origin of a packet. The caller checks the address.
    pub(super) fn can_be_origin_of(self, packet: &Packet<'_>) -> bool {
        let flow = match packet.content {
            Content::Tcp(_) | Content::Udp => packet.flow,
            Content::IcmpError(cause) => cause.reversed(),
            // A later fragment of TCP could overwrite the flags of the first one (RFC 1858).
            Content::LaterFragment => return packet.flow.protocol == UDP && self.protocol == UDP,
            Content::Tunnel | Content::Other => return false,
        };
        flow.protocol == self.protocol && (self.first.port()..=self.last).contains(&flow.source.port())
    }
}

/// A joined machine, with what it was invited as.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peer {
    /// Its Ed25519 key.
    pub public_key: [u8; 32],
    pub is_router: bool,
    pub is_client: bool,
    /// The groups that it may serve.
    pub groups: Vec<Ports>,
}

/// A gateway whose machine has an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// The inner address of its machine.
    pub machine: Ipv4Addr,
    /// The public address of its machine. `None` while its name is not resolved.
    pub outer: Option<Ipv4Addr>,
    /// The address of its switch.
    pub gateway: Ipv4Addr,
    /// Its switch has no uplink, so visitors arrive at the public ports of its machine.
    pub has_one_address: bool,
    /// An operator has told clients to prefer other sites.
    pub is_drained: bool,
}

/// All that the relay knows about the network and this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Map {
    /// The inner address of this machine.
    pub own: Ipv4Addr,
    /// The anycast prefix of all gateways, which has the next two addresses and those of the groups.
    pub prefix: Ipv4Prefix,
    /// The address to which clients tunnel their packets.
    pub service: Ipv4Addr,
    /// The address at which routers and members register.
    pub registration: Ipv4Addr,
    pub sites: Vec<Site>,
    /// By their inner addresses: this machine and the sites; at a site, all.
    pub peers: BTreeMap<Ipv4Addr, Peer>,
    /// At a site: the groups that it offers at its machine's address.
    pub public_groups: Vec<Ports>,
    /// At a site: its machine's address as the kernel has it, which is private behind a 1:1 NAT.
    pub local: Option<Ipv4Addr>,
    /// At a site: the MAC address of the switch's port to the agent.
    pub switch_mac: MacAddr,
    /// At a site: its controller answers.
    pub has_controller: bool,
    /// At a site with IPv6: the machine's address, and the gateways' prefix.
    pub ipv6: Option<(Ipv6Addr, dmux_wire::internal::Ipv6Prefix)>,
}

/// A server of this machine, with the ports of its group that were granted here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnServer {
    pub group: Ports,
    /// The port at which it takes the visitors of the group's first port.
    pub first_port: u16,
    /// It has the group's address, and gets its visitors' packets in tunnels.
    pub is_direct: bool,
}

impl OwnServer {
    /// Whether this may be the group's address. Any IPv6 address may, because the agent knows only the IPv4 one.
    pub(super) fn may_have_address(self, address: IpAddr) -> bool {
        address.is_ipv6() || address == *self.group.first.ip()
    }

    /// The server's port for a port of its group. `None` for a port outside the group.
    pub(super) fn server_port(self, group_port: u16) -> Option<u16> {
        let offset = group_port.checked_sub(self.group.first.port())?;
        if group_port <= self.group.last { self.first_port.checked_add(offset) } else { None }
    }

    /// The inverse of [`server_port`](Self::server_port).
    pub(super) fn group_port(self, server_port: u16) -> Option<u16> {
        let offset = server_port.checked_sub(self.first_port)?;
        self.group.first.port().checked_add(offset).filter(|port| *port <= self.group.last)
    }
}

/// The ports at which this machine's daemons and servers take packets from the switches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnPorts {
    pub servers: Vec<OwnServer>,
    /// The UDP ports of its protocol routers.
    pub routers: Vec<u16>,
}

/// All that the agent tells its relay: a [`Map`], which as a released type can get no new fields, and further facts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directions {
    pub map: Map,
    /// The sites that this machine reaches over IPv6: their public addresses, by their inner ones.
    pub over_ipv6: BTreeMap<Ipv4Addr, Ipv6Addr>,
    /// `None` for a program that gives only a map: the switches then reach all ports of a member.
    pub own_ports: Option<OwnPorts>,
    /// True at a site whose switch has no port but that to the agent, so that all its packets return to the agent.
    pub is_only_port: bool,
    pub tests: TestOrders,
}

impl From<Map> for Directions {
    fn from(map: Map) -> Self {
        Self { map, over_ipv6: BTreeMap::new(), own_ports: None, is_only_port: false, tests: TestOrders::default() }
    }
}

impl Map {
    pub(super) fn is_site(&self, machine: Ipv4Addr) -> bool {
        self.site(machine).is_some()
    }

    /// Whether this machine is a site that takes visitors at its own address.
    pub(super) fn has_one_address(&self) -> bool {
        self.site(self.own).is_some_and(|own| own.has_one_address)
    }

    /// The destinations that this machine's own programs reach through the tunnels.
    pub(super) fn routed_prefixes(&self) -> Vec<Ipv4Prefix> {
        let own = self.peers.get(&self.own).cloned().unwrap_or_default();
        let mut prefixes = Vec::new();
        if own.is_client || self.has_one_address() {
            prefixes.push(self.prefix);
        }

        // A UDP server at 0.0.0.0 answers from the address of the route to its gateway.
        if !own.groups.is_empty() {
            prefixes.extend(self.sites.iter().map(|site| Ipv4Prefix::host(site.gateway)));
        }

        // A route that covers a site's outer address would break the tunnel to that site. A stolen gateway could use it
        // to hide the other sites.
        let public_addresses: Vec<_> = self.sites.iter().filter_map(|site| site.outer).collect();
        prefixes.retain(|prefix| !public_addresses.iter().any(|address| prefix.contains(*address)));
        prefixes
    }

    /// The site with this inner address.
    pub(super) fn site(&self, machine: Ipv4Addr) -> Option<&Site> {
        self.sites.iter().find(|site| site.machine == machine)
    }

    /// The site whose switch has this address.
    pub(super) fn site_of_gateway(&self, gateway: Ipv4Addr) -> Option<&Site> {
        self.sites.iter().find(|site| site.gateway == gateway)
    }
}
