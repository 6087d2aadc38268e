//! Lets a direct member's TCP server listen at another port than its group's, and still see its visitors' addresses.
//! Pure.
//!
//! A *member* is a server in an anycast group, and *visitors* are the group's clients. A *direct* member has the
//! group's address itself, and a gateway's switch tunnels the visitors' packets to it unchanged. The agent's loop calls
//! this module for each packet to and from this machine's kernel.
//!
//! ```text
//!   tunnel ── visitor ▶ group:2222 ──▶ translate_inbound ─── visitor ▶ group:22 ──▶ kernel
//!   tunnel ◀─ group:2222 ▶ visitor ─── translate_outbound ◀─ group:22 ▶ visitor ── kernel
//! ```
//!
//! The kernel's NAT is not used, because it translates a connection only once, and containers need that translation.

use std::collections::HashMap;
use std::net::SocketAddr;

use dmux_wire::checksum;
use dmux_wire::internal::ip_packet::{Content, ICMP_LEN, Packet};
use dmux_wire::ipv4::{IPV4_LEN, TCP};
use dmux_wire::ipv6::IPV6_LEN;

use super::map::OwnServer;
use super::packet::TCP_CHECKSUM_AT;

/// The size at which [`PortTranslation::visitors`] is full, and starts anew.
const MAX_VISITORS: usize = 100_000;
/// Offsets in the headers of TCP and ICMP.
const SOURCE_PORT_AT: usize = 0;
const DESTINATION_PORT_AT: usize = 2;
const ICMP_CHECKSUM_AT: usize = 2;

/// A visitor, and the server's port that it uses.
type Visit = (SocketAddr, u16);

/// The translation for this machine's servers.
#[derive(Debug, Default)]
pub(super) struct PortTranslation {
    /// The direct TCP servers. Empty if none of them needs a translation.
    servers: Vec<OwnServer>,
    /// The group's port of each recent visitor whose server serves several groups. Each of its packets renews the
    /// entry.
    visitors: HashMap<Visit, u16>,
    /// What `visitors` had when it was last full. So visitors that have left are forgotten without timers.
    earlier_visitors: HashMap<Visit, u16>,
}

/// The change of one port in a packet.
struct Rewrite {
    port_at: usize,
    checksum_at: usize,
    port: u16,
}

impl PortTranslation {
    /// Takes this machine's servers from a new map.
    pub fn set_servers(&mut self, servers: &[OwnServer]) {
        self.servers = servers.iter().copied().filter(|own| own.is_direct && own.group.protocol == TCP).collect();
        if self.servers.iter().all(|own| own.first_port == own.group.first.port()) {
            self.servers.clear();
        }
    }

    /// Translates the visitor's packet in a switch's tunnel.
    pub fn translate_inbound(&mut self, bytes: &mut [u8]) {
        if !self.servers.is_empty()
            && let Some(rewrite) = self.inbound(bytes)
        {
            rewrite.apply(bytes);
        }
    }

    /// Translates a server's segment. One over IPv6 is in a tunnel to a switch.
    pub fn translate_outbound(&self, bytes: &mut [u8]) {
        if !self.servers.is_empty()
            && let Some(rewrite) = self.outbound(bytes)
        {
            rewrite.apply(bytes);
        }
    }

    /// The change that a tunnelled packet to a server needs, if any.
    fn inbound(&mut self, bytes: &[u8]) -> Option<Rewrite> {
        let visit = Packet::parse(bytes).ok()?.tunnelled()?;
        let start = offset_of(visit.payload, bytes);
        match visit.content {
            Content::Tcp(_) => {
                let port = self.server_port(visit.flow.destination)?;
                self.note_visitor((visit.flow.source, port), visit.flow.destination);
                Some(Rewrite { port_at: start + DESTINATION_PORT_AT, checksum_at: start + TCP_CHECKSUM_AT, port })
            }
            // The kernel finds the connection by the quoted ports.
            Content::IcmpError(cause) if cause.protocol == TCP => {
                let quoted_header = if cause.source.is_ipv4() { IPV4_LEN } else { IPV6_LEN };
                let port_at = start + ICMP_LEN + quoted_header + SOURCE_PORT_AT;
                Some(Rewrite { port_at, checksum_at: start + ICMP_CHECKSUM_AT, port: self.server_port(cause.source)? })
            }
            _ => None,
        }
    }

    /// The change that a server's segment needs, if any.
    fn outbound(&self, bytes: &[u8]) -> Option<Rewrite> {
        let packet = Packet::parse(bytes).ok()?;
        let answer = packet.tunnelled().unwrap_or(packet);
        if !matches!(answer.content, Content::Tcp(_)) {
            return None;
        }

        let server = answer.flow.source;
        let visit = (answer.flow.destination, server.port());
        let first_group_port = self.group_ports(server).next()?;
        let noted_group_port = self.visitors.get(&visit).or_else(|| self.earlier_visitors.get(&visit));
        let port = noted_group_port.copied().unwrap_or(first_group_port);
        let start = offset_of(answer.payload, bytes);
        Some(Rewrite { port_at: start + SOURCE_PORT_AT, checksum_at: start + TCP_CHECKSUM_AT, port })
    }

    fn server_port(&self, group: SocketAddr) -> Option<u16> {
        self.servers.iter().filter(|own| own.may_have_address(group.ip())).find_map(|own| own.server_port(group.port()))
    }

    /// The groups' ports that lead to a server's address and port.
    fn group_ports(&self, server: SocketAddr) -> impl Iterator<Item = u16> {
        let at_address = self.servers.iter().filter(move |own| own.may_have_address(server.ip()));
        at_address.filter_map(move |own| own.group_port(server.port()))
    }

    /// Remembers which group's port a visitor has used, if several lead to its server's port.
    fn note_visitor(&mut self, visit: Visit, group: SocketAddr) {
        let (_, server_port) = visit;
        if self.group_ports(SocketAddr::new(group.ip(), server_port)).count() < 2 {
            return;
        }
        if self.visitors.len() >= MAX_VISITORS {
            self.earlier_visitors = std::mem::take(&mut self.visitors);
        }
        self.visitors.insert(visit, group.port());
    }
}

/// The position of a part in the bytes from which it was parsed.
fn offset_of(part: &[u8], whole: &[u8]) -> usize {
    part.as_ptr().addr() - whole.as_ptr().addr()
}

impl Rewrite {
    fn apply(&self, bytes: &mut [u8]) {
        let word_at = |at: usize| Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let (Some(old_port), Some(old_checksum)) = (word_at(self.port_at), word_at(self.checksum_at)) else { return };

        let new_checksum = checksum::update(old_checksum, old_port, self.port);
        bytes[self.port_at..][..2].copy_from_slice(&self.port.to_be_bytes());
        bytes[self.checksum_at..][..2].copy_from_slice(&new_checksum.to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use dmux_wire::icmpv4::{self, Icmpv4Error};
    use dmux_wire::internal::Tcp;

    use super::*;
    use crate::core::tests::{tcp, tunnel};
    use crate::map::Ports;

    const VISITOR: &str = "192.0.2.9:5555";
    const OTHER_VISITOR: &str = "192.0.2.10:5555";
    const VISITOR_V6: &str = "[2001:db8::9]:5555";

    /// A translation for groups at one address, each given by its port and that of its server.
    fn translation(ports: &[(u16, u16)]) -> PortTranslation {
        let mut servers = Vec::new();
        for &(port, first_port) in ports {
            let group = Ports { first: format!("198.51.100.3:{port}").parse().unwrap(), last: port, protocol: TCP };
            servers.push(OwnServer { group, first_port, is_direct: true });
        }
        let mut translation = PortTranslation::default();
        translation.set_servers(&servers);
        translation
    }

    fn tunnelled(packet: &[u8]) -> Vec<u8> {
        tunnel(Ipv4Addr::new(198, 19, 128, 1), Ipv4Addr::new(198, 19, 0, 2), packet)
    }

    fn arriving(translation: &mut PortTranslation, packet: &[u8]) -> Vec<u8> {
        let mut bytes = tunnelled(packet);
        translation.translate_inbound(&mut bytes);
        bytes.split_off(IPV4_LEN)
    }

    fn leaving(translation: &PortTranslation, mut packet: Vec<u8>) -> Vec<u8> {
        translation.translate_outbound(&mut packet);
        packet
    }

    #[test]
    fn both_directions_are_translated_in_both_families() {
        let mut ssh = translation(&[(2222, 22)]);

        let request = arriving(&mut ssh, &tcp(VISITOR, "198.51.100.3:2222", Tcp::SYN));
        assert_eq!(request, tcp(VISITOR, "198.51.100.3:22", Tcp::SYN));
        let answer = leaving(&ssh, tcp("198.51.100.3:22", VISITOR, Tcp::ACK));
        assert_eq!(answer, tcp("198.51.100.3:2222", VISITOR, Tcp::ACK));

        let request = arriving(&mut ssh, &tcp(VISITOR_V6, "[fd64::3]:2222", Tcp::SYN));
        assert_eq!(request, tcp(VISITOR_V6, "[fd64::3]:22", Tcp::SYN));
        let answer = leaving(&ssh, tunnelled(&tcp("[fd64::3]:22", VISITOR_V6, Tcp::ACK)));
        assert_eq!(answer, tunnelled(&tcp("[fd64::3]:2222", VISITOR_V6, Tcp::ACK)));
    }

    #[test]
    fn the_answers_to_a_translating_gateway_stay_as_they_are() {
        let from_inner_address = tcp("198.19.0.2:22", "198.19.128.1:2000", Tcp::ACK);
        assert_eq!(leaving(&translation(&[(2222, 22)]), from_inner_address.clone()), from_inner_address);
    }

    #[test]
    fn a_server_of_two_groups_answers_each_visitor_from_the_port_that_it_has_used() {
        let mut web = translation(&[(80, 80), (8080, 80)]);
        arriving(&mut web, &tcp(VISITOR, "198.51.100.3:8080", Tcp::SYN));
        arriving(&mut web, &tcp(OTHER_VISITOR, "198.51.100.3:80", Tcp::SYN));

        for (visitor, group) in [(VISITOR, "198.51.100.3:8080"), (OTHER_VISITOR, "198.51.100.3:80")] {
            assert_eq!(leaving(&web, tcp("198.51.100.3:80", visitor, Tcp::ACK)), tcp(group, visitor, Tcp::ACK));
        }
    }

    #[test]
    fn an_error_about_a_segment_reaches_the_servers_connection() {
        let too_long = tcp("198.51.100.3:2222", VISITOR, Tcp::ACK);
        let hop = Ipv4Addr::new(192, 0, 2, 1);
        let error = icmpv4::error(hop, &too_long, Icmpv4Error::FragmentationNeeded { mtu: 1280 }).unwrap();

        let translated = arriving(&mut translation(&[(2222, 22)]), &error);

        let packet = Packet::parse(&translated).unwrap();
        let Content::IcmpError(cause) = packet.content else { panic!("{packet:?}") };
        assert_eq!(cause.source.port(), 22);
        assert_eq!(checksum::Sum::default().bytes(packet.payload).finish(), 0);
    }
}
