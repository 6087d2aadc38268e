//! Who may send what to whom: the table in docs/reference/security.md, as the function [`Crossing::decide`].
//!
//! A site applies it to every packet. Each other machine applies it again to what it receives, so that it does not
//! depend on its site. The IPv6 packets of clients are only UDP payload here; their router filters them
//! (`--internet-only`).
//!
//! | term | meaning |
//! | --- | --- |
//! | site | a gateway's machine, which has a switch and forwards for the others |
//! | inner address | a machine's address inside the tunnels; the *map* lists the machines by it |
//! | hop | where a packet comes from or goes: this machine's kernel, a tunnel, the switch, or a site's public ports |
//! | group, member, visitor | an anycast address with ports; one of its servers; one of its clients |
//! | direct member | it has the group's address itself, and a switch wraps the visitors' packets in IPv4 for it |
//! | client, router | a client sends to the service address, and a switch passes its packets to a router |
//!
//! The decision has two steps: the source address must belong to the sender, and the pair of [`Party`]s must be
//! allowed.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use dmux_wire::internal::ip_packet::{Content, IPV4_IN_IPV4, IPV6_IN_IPV4, Packet};
use dmux_wire::internal::{INNER_PREFIX, Ipv6Prefix, Tcp};
use dmux_wire::ipv4::{ICMP, TCP, UDP};
use dmux_wire::{DMUX_PORT, Ipv4Prefix};

use super::routes::Hop;
use crate::drops::DropReason;
use crate::map::{Map, OwnPorts, Peer};

/// The UDP ports between routers: those of IPv6, multicast and i3, and a range for the applications of other protocols.
/// The ports at which routers take packets from gateways are not among them, because a router could pose as a client
/// there.
const ROUTER_PORTS: [RangeInclusive<u16>; 2] = [51_701..=51_703, 51_760..=51_779];

/// IPv4 addresses of no host on the internet (RFC 6890).
const NOT_INTERNET: [Ipv4Prefix; 8] = [
    Ipv4Prefix::containing(Ipv4Addr::new(0, 0, 0, 0), 8),
    Ipv4Prefix::containing(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Prefix::containing(Ipv4Addr::new(100, 64, 0, 0), 10),
    Ipv4Prefix::containing(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Prefix::containing(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Prefix::containing(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Prefix::containing(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Prefix::containing(Ipv4Addr::new(224, 0, 0, 0), 3),
];
const GLOBAL_UNICAST: Ipv6Prefix = Ipv6Prefix::containing(std::net::Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0), 3);

/// What a joined machine was invited as. Endpoints and operators have none of these roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Roles {
    client: bool,
    member: bool,
    router: bool,
    site: bool,
}

/// Whose an address is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Party {
    /// The inner address of a joined machine.
    Machine(Roles),
    /// A gateway's switch, or the registration address. No port of the gateway's machine is behind these addresses.
    Gateway,
    /// A service address or a group. Routers and members choose where the packets from such an address go.
    Service,
    /// Any other address: the internet, a gateway's private network, or an interface of a gateway's machine.
    Outside,
}

/// How a packet may pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permit {
    Always,
    /// A segment from the middle of a TCP connection that the agent does not know, as after its restart. It can open
    /// nothing. It must pass, because the visitor of a download sends nothing until the next segment arrives.
    AtLowRate,
}

/// A packet on its way through the agent.
pub(super) struct Crossing<'a> {
    pub map: &'a Map,
    /// The further addresses from which this site's switch sends to members.
    pub flow_addresses: Option<Ipv4Prefix>,
    pub own_ports: Option<&'a OwnPorts>,
    pub from: Hop,
    pub to: Hop,
    pub packet: &'a Packet<'a>,
    /// The packet, or the packet that it tunnels, answers a flow that the agent has seen.
    pub is_answer: bool,
}

impl Crossing<'_> {
    /// Denies whatever no case permits.
    pub fn decide(&self) -> Result<Permit, DropReason> {
        use Party::{Gateway, Machine, Outside, Service};

        let packet = self.packet;
        let protocol = packet.flow.protocol;
        let source = self.verified_source()?;
        let destination = self.party(packet.flow.destination.ip());

        match (source, destination) {
            // Anybody may use the services and groups. The switch and the routers have their own filters.
            (Outside, Service | Gateway) => Ok(Permit::Always),
            (Machine(sender), Service) if sender.client || sender.site => Ok(Permit::Always),

            // Members and routers talk to the switches: registrations, health checks, and answers to pass on.
            (Machine(sender), Gateway) if sender.member && protocol == IPV6_IN_IPV4 => self.only_as_ipv6_answer(),
            (Machine(sender), Gateway) if sender.member && matches!(protocol, TCP | UDP | ICMP) => Ok(Permit::Always),
            (Machine(sender), Gateway) if sender.router && matches!(protocol, UDP | ICMP) => Ok(Permit::Always),
            (Machine(sender), Gateway) if sender.site => Ok(Permit::Always),
            (Service, Gateway) => Ok(Permit::Always),

            // Services and groups only answer.
            (Service, Machine(_) | Outside | Service) => self.only_as_answer(packet),

            // Switches reach members, routers and each other. They only answer other machines.
            (Gateway, Machine(receiver)) if receiver.member && self.may_reach_server() => Ok(Permit::Always),
            (Gateway, Machine(receiver)) if receiver.router && self.may_reach_router() => Ok(Permit::Always),
            (Gateway, Machine(receiver)) if receiver.member || receiver.router => self.only_as_known_answer(),
            (Gateway, Machine(_)) => self.only_as_answer(packet),
            (Gateway, Gateway | Service | Outside) => Ok(Permit::Always),

            // Routers reach each other's dmux ports. A site with an uplink can also have routers without an agent as
            // neighbours.
            (Machine(sender), Machine(receiver)) if sender.router && receiver.router => self.only_to_router_port(),
            (Machine(sender), Outside) if sender.router && sender.site => self.only_to_router_port(),
            (Outside, Machine(Roles { router: true, site: true, .. })) if self.is_to_router_port() => {
                Ok(Permit::Always)
            }

            // Any router of the internet may report a low MTU to a member or a router.
            (Outside, Machine(Roles { member: true, .. } | Roles { router: true, .. })) if packet.is_icmp_error() => {
                Ok(Permit::Always)
            }

            (Machine(_), _) => Err(DropReason::NotGranted),
            (Outside, _) => Err(DropReason::Stranger),
        }
    }

    /// The party of the source address, if the sender may use that address.
    fn verified_source(&self) -> Result<Party, DropReason> {
        let source = self.packet.flow.source.ip();
        let party = self.party(source);
        match self.from {
            // Programs trust their own machine, so no answer may go to a loopback address.
            Hop::Public if party != Party::Outside || source.is_loopback() || source.is_unspecified() => {
                Err(DropReason::Stranger)
            }
            Hop::Public | Hop::Switch => Ok(party),
            // The kernel may forward what a container or a neighbour has sent, and reports errors from any address.
            Hop::Kernel if source == self.map.own || (party == Party::Outside && self.packet.is_icmp_error()) => {
                Ok(party)
            }
            Hop::Kernel if self.is_from_group_of(self.map.peers.get(&self.map.own)) => Ok(Party::Service),
            Hop::Kernel => Err(DropReason::ForgedSource),
            // A site forwards the packets of others.
            Hop::Tunnel(machine) if self.map.is_site(machine) => Ok(party),
            Hop::Tunnel(machine) if source == machine => Ok(party),
            Hop::Tunnel(_) if self.is_from_group_of(self.untrusted_sender()) => Ok(Party::Service),
            Hop::Tunnel(_) => Err(DropReason::ForgedSource),
        }
    }

    /// The machine from whose tunnel the packet comes, unless that is a site.
    fn untrusted_sender(&self) -> Option<&Peer> {
        match self.from {
            Hop::Tunnel(machine) if !self.map.is_site(machine) => self.map.peers.get(&machine),
            _ => None,
        }
    }

    /// Whether the packet's source is the address and a port of a group that this machine may serve.
    fn is_from_group_of(&self, member: Option<&Peer>) -> bool {
        let Some(member) = member else { return false };
        let flow = self.packet.flow;
        let mut groups = member.groups.iter().filter(|group| flow.source.ip() == *group.first.ip());

        // A direct member joins from the group's address and any port, which tests the path of its answers.
        let is_to_gateway = self.party(flow.destination.ip()) == Party::Gateway;
        let is_join = is_to_gateway && flow.protocol == UDP && flow.destination.port() == DMUX_PORT;
        groups.any(|group| is_join || group.can_be_origin_of(self.packet))
    }

    fn party(&self, address: IpAddr) -> Party {
        let map = self.map;
        let address = match address {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) if map.ipv6.is_some_and(|(_, prefix)| prefix.contains(address)) => {
                return Party::Service;
            }
            IpAddr::V6(_) => return Party::Outside,
        };

        // First, because a stolen gateway could call this machine's address a switch's, to which anybody may send.
        if map.peers.contains_key(&address) {
            return Party::Machine(self.roles(address));
        }

        let is_flow_address = self.flow_addresses.is_some_and(|addresses| addresses.contains(address));
        if address == map.registration || map.site_of_gateway(address).is_some() || is_flow_address {
            Party::Gateway
        } else if map.prefix.contains(address) {
            Party::Service
        } else if INNER_PREFIX.contains(address) {
            Party::Machine(self.roles(address))
        } else {
            Party::Outside
        }
    }

    fn roles(&self, machine: Ipv4Addr) -> Roles {
        match self.map.peers.get(&machine) {
            Some(peer) => Roles {
                client: peer.is_client,
                member: !peer.groups.is_empty(),
                router: peer.is_router,
                site: self.map.is_site(machine),
            },
            // A site knows all machines, so this one has been removed.
            None if self.map.is_site(self.map.own) => Roles::default(),
            // A machine that is no site knows only itself and the sites. Between other machines, a site passes only the
            // packets of routers, so the sender must be one. That role opens only the routers' dmux ports.
            None => Roles { router: true, ..Roles::default() },
        }
    }

    /// The ports that were granted, if this machine is the receiver. A site cannot know those of other machines.
    fn granted_ports(&self) -> Option<&OwnPorts> {
        self.own_ports.filter(|_| self.to == Hop::Kernel)
    }

    /// Whether a switch's packet to a member may be for one of its servers.
    fn may_reach_server(&self) -> bool {
        let Some(OwnPorts { servers, .. }) = self.granted_ports() else { return true };
        let flow = self.packet.flow;
        match self.packet.content {
            Content::Tcp(_) | Content::Udp => servers
                .iter()
                .any(|own| own.group.protocol == flow.protocol && own.group_port(flow.destination.port()).is_some()),
            Content::Tunnel => {
                self.packet.tunnelled().map_or(self.packet.is_fragment, |visit| self.is_to_own_group(&visit))
            }
            // The kernel discards it unless the first fragment has passed. One of TCP could change that fragment's
            // port.
            Content::LaterFragment => matches!(flow.protocol, UDP | IPV4_IN_IPV4 | IPV6_IN_IPV4),
            Content::IcmpError(_) | Content::Other => flow.protocol == ICMP,
        }
    }

    /// Whether a packet in a switch's tunnel may be for a direct server.
    fn is_to_own_group(&self, visit: &Packet<'_>) -> bool {
        let to = visit.flow.destination;
        let servers = self.own_ports.iter().flat_map(|ports| &ports.servers);
        let mut at_address = servers.filter(|own| own.is_direct && own.may_have_address(to.ip()));
        match visit.content {
            Content::Tcp(_) | Content::Udp => {
                at_address.any(|own| own.group.protocol == visit.flow.protocol && own.server_port(to.port()).is_some())
            }
            // These have no port. The member daemon decides about them.
            Content::LaterFragment | Content::IcmpError(_) | Content::Other => at_address.next().is_some(),
            Content::Tunnel => false,
        }
    }

    /// Whether a switch's packet to a router's machine may be for that router.
    fn may_reach_router(&self) -> bool {
        let flow = self.packet.flow;
        match (self.granted_ports(), self.packet.content) {
            (Some(OwnPorts { routers, .. }), Content::Udp) => routers.contains(&flow.destination.port()),
            _ => flow.protocol == UDP,
        }
    }

    /// As [`only_as_answer`](Self::only_as_answer), but the receiver's other ports get no segment of an unknown
    /// connection.
    fn only_as_known_answer(&self) -> Result<Permit, DropReason> {
        if self.is_answer || self.to != Hop::Kernel { Ok(Permit::Always) } else { Err(DropReason::NotGranted) }
    }

    /// Permits a packet that answers a known flow, or that another agent checks.
    fn only_as_answer(&self, packet: &Packet<'_>) -> Result<Permit, DropReason> {
        // An answer is checked where a member hands it in, and where it leaves the tunnels. An agent in between need
        // not have seen the request.
        let is_checked_here = self.untrusted_sender().is_some() || matches!(self.to, Hop::Kernel | Hop::Public);
        if self.is_answer || !is_checked_here {
            return Ok(Permit::Always);
        }

        let is_mid_connection = matches!(packet.content, Content::Tcp(header) if !header.has(Tcp::SYN));
        if is_mid_connection && self.may_be_forgotten_visitor(packet.flow.destination.ip()) {
            return Ok(Permit::AtLowRate);
        }
        Err(DropReason::NoAnswer)
    }

    /// A direct member returns its IPv6 answers inside IPv4, and the switch unwraps them.
    fn only_as_ipv6_answer(&self) -> Result<Permit, DropReason> {
        let answer = self.packet.tunnelled().ok_or(DropReason::Malformed)?;
        if let Some(member) = self.untrusted_sender()
            && !member.groups.iter().any(|group| group.can_be_origin_of(&answer))
        {
            return Err(DropReason::ForgedSource);
        }
        self.only_as_answer(&answer)
    }

    /// Whether an address is a client's or on the internet. A gateway's own addresses and private networks are neither.
    fn may_be_forgotten_visitor(&self, address: IpAddr) -> bool {
        match (self.party(address), address) {
            (Party::Machine(roles), _) => roles.client,
            (Party::Gateway | Party::Service, _) => false,
            (Party::Outside, IpAddr::V4(address)) => {
                let is_private = NOT_INTERNET.iter().any(|prefix| prefix.contains(address));
                !is_private && self.map.local != Some(address)
            }
            (Party::Outside, IpAddr::V6(address)) => {
                GLOBAL_UNICAST.contains(address) && self.map.ipv6.is_none_or(|(local, _)| local != address)
            }
        }
    }

    fn only_to_router_port(&self) -> Result<Permit, DropReason> {
        if self.is_to_router_port() { Ok(Permit::Always) } else { Err(DropReason::NotGranted) }
    }

    fn is_to_router_port(&self) -> bool {
        let flow = match self.packet.content {
            Content::Udp => self.packet.flow,
            Content::IcmpError(cause) => cause,
            // The receiver's kernel discards it unless the first fragment has passed.
            Content::LaterFragment => return self.packet.flow.protocol == UDP,
            Content::Tcp(_) | Content::Tunnel | Content::Other => return false,
        };
        flow.protocol == UDP && ROUTER_PORTS.iter().any(|ports| ports.contains(&flow.destination.port()))
    }
}
