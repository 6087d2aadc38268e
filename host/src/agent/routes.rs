//! Where each packet goes, and which packets a machine may send. Pure.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_wire::internal::INNER_PREFIX;
use dmux_wire::ipv4::{Ipv4Packet, UDP};
use dmux_wire::{DMUX_PORT, Ipv4};

use super::map::Map;
use super::packets::{IP_IN_IP, ends};

/// Clients in one generation of return paths. Each packet of a client renews its entry.
const GENERATION: usize = 100_000;

/// A source or a destination of packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hop {
    Kernel,
    Switch,
    /// The ports at the machine's address.
    Public,
    /// The tunnel to the machine with this inner address.
    Tunnel(Ipv4Addr),
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The site through which each client of a group has come, in two generations. Answers have to leave there, because only
    /// that machine has the address that the client has used.
    return_paths: [HashMap<(u8, SocketAddrV4), Ipv4Addr>; 2],
}

impl Routes {
    /// `nearest` is the site for the packet if it may go to any.
    pub fn next_hop(
        &mut self,
        map: &Map,
        nearest: Option<Ipv4Addr>,
        from: Hop,
        packet: &Ipv4Packet<'_>,
    ) -> Option<Hop> {
        let Ipv4 { src, dst, protocol, .. } = packet.header;
        let own_site = map.site(map.own);
        let is_from_site = matches!(from, Hop::Tunnel(peer) if map.site(peer).is_some());
        match from {
            Hop::Tunnel(_) if is_from_site => self.learn(map, packet).unwrap_or_default(),
            Hop::Tunnel(peer) if !may_send(map, peer, packet) => return None,
            Hop::Public
                if INNER_PREFIX.contains(src) || map.prefix.contains(src) || map.site_of_gateway(src).is_some() =>
            {
                return None;
            }
            Hop::Public => {
                self.return_paths.iter_mut().for_each(|paths| _ = paths.remove(&(protocol, ends(packet)[0])))
            }
            _ => {}
        }

        let to_site = |machine| if machine == map.own { Hop::Switch } else { Hop::Tunnel(machine) };
        let return_path =
            || self.return_paths.iter().find_map(|paths| paths.get(&(protocol, ends(packet)[1])).copied());
        let hop = match own_site {
            _ if dst == map.own => Hop::Kernel,
            None if from != Hop::Kernel => return None,
            _ if let Some(site) = map.site_of_gateway(dst) => to_site(site.machine),
            _ if map.peers.contains_key(&dst) => Hop::Tunnel(dst),
            None => Hop::Tunnel(return_path().or(nearest)?),
            Some(_) if INNER_PREFIX.contains(dst) => return None,
            Some(_) if map.prefix.contains(dst) => nearest.filter(|_| from == Hop::Kernel).map_or(Hop::Switch, to_site),
            Some(_) if !is_from_site && let Some(site) = return_path() => Hop::Tunnel(site),
            Some(own) if own.has_one_address => Hop::Public,
            Some(_) => Hop::Switch,
        };
        Some(hop).filter(|hop| *hop != from)
    }

    fn learn(&mut self, map: &Map, Ipv4Packet { header, payload, .. }: &Ipv4Packet<'_>) -> Option<()> {
        // An even mark returns the segment of a client here (p4src/arch/v1model/second_chance.p4).
        let mark = header.identification >> 8;
        let site =
            map.site_of_gateway(header.src).filter(|_| header.protocol == IP_IN_IP && (mark == 0 || mark % 2 == 1))?;
        let inner = Ipv4::parse(payload).ok()?;

        let [new, old] = &mut self.return_paths;
        if new.len() >= GENERATION {
            *old = std::mem::take(new);
        }
        new.insert((inner.header.protocol, ends(&inner)[0]), site.machine);
        Some(())
    }
}

/// Whether the grants of a machine that is no site permit a packet.
fn may_send(map: &Map, machine: Ipv4Addr, packet: &Ipv4Packet<'_>) -> bool {
    let Some(peer) = map.peers.get(&machine) else { return false };
    let [from, to] = ends(packet);
    let protocol = packet.header.protocol;
    let is_to_gateway = *to.ip() == map.registration || map.site_of_gateway(*to.ip()).is_some();
    if *from.ip() != machine {
        let is_join = is_to_gateway && (protocol, to.port()) == (UDP, DMUX_PORT);
        return peer
            .groups
            .iter()
            .any(|group| group.contain(protocol, from) || is_join && group.first.ip() == from.ip());
    }

    match map.peers.get(to.ip()) {
        Some(other) => peer.is_router && other.is_router,
        None if is_to_gateway => peer.is_router || !peer.groups.is_empty(),
        None => peer.is_client && map.prefix.contains(*to.ip()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::map::{Peer, Ports, Site};
    use super::super::packets::datagram;
    use super::*;

    const GROUP: &str = "198.51.100.3:53";
    const STRANGER: &str = "192.0.2.9:5555";

    fn machine(n: u8) -> Ipv4Addr {
        Ipv4Addr::new(198, 19, 0, n)
    }

    /// The first of two sites, a client, two routers and a member.
    fn map() -> Map {
        let site = |n| Site {
            machine: machine(n),
            outer: None,
            gateway: Ipv4Addr::new(198, 19, 128, n),
            has_one_address: true,
            is_drained: false,
        };
        let group = Ports { first: GROUP.parse().unwrap(), last: 54, protocol: UDP };
        let peer = |n| Peer {
            is_client: n == 3,
            is_router: n == 4 || n == 5,
            groups: Vec::from_iter((n == 6).then_some(group)),
            ..Peer::default()
        };
        Map {
            own: machine(1),
            prefix: "198.51.100.0/24".parse().unwrap(),
            service: Ipv4Addr::new(198, 51, 100, 1),
            registration: Ipv4Addr::new(198, 51, 100, 2),
            sites: vec![site(1), site(2)],
            peers: (1..=6).map(|n| (machine(n), peer(n))).collect(),
            public_groups: vec![group],
            local: None,
            switch_mac: dmux_wire::MacAddr::ZERO,
            ipv6: None,
            has_controller: true,
        }
    }

    fn packet(from: &str, to: &str) -> Vec<u8> {
        let [from, to] = [from, to].map(|text| text.parse::<std::net::SocketAddr>().unwrap());
        datagram(from, to, b"").unwrap()
    }

    #[test]
    fn a_machine_sends_only_what_its_grants_permit() {
        let tunnel = |n| Hop::Tunnel(machine(n));
        for (from, source, destination, expected) in [
            (tunnel(3), "198.19.0.3:9", "198.51.100.1:51700", Some(Hop::Switch)),
            (tunnel(3), "198.19.0.4:9", "198.51.100.1:51700", None),
            (tunnel(3), "198.19.0.3:9", "198.19.0.1:22", None),
            (tunnel(3), "198.19.0.3:9", "198.19.0.4:51700", None),
            (tunnel(3), "198.19.0.3:9", STRANGER, None),
            (tunnel(3), GROUP, STRANGER, None),
            (tunnel(4), "198.19.0.4:9", "198.19.0.5:51702", Some(tunnel(5))),
            (tunnel(4), "198.19.0.4:9", "198.19.128.2:51700", Some(tunnel(2))),
            (tunnel(6), "198.19.0.6:9", "198.51.100.1:51700", None),
            (tunnel(6), "198.51.100.3:54", STRANGER, Some(Hop::Public)),
            (tunnel(6), "198.51.100.3:55", STRANGER, None),
            (tunnel(7), "198.19.0.7:9", "198.51.100.1:51700", None),
            (Hop::Public, "198.19.0.3:9", "198.51.100.1:51700", None),
        ] {
            let hop =
                Routes::default().next_hop(&map(), None, from, &Ipv4::parse(&packet(source, destination)).unwrap());
            assert_eq!(hop, expected, "{from:?}: {source} to {destination}");
        }
    }

    #[test]
    fn answers_leave_at_the_site_that_the_client_has_used() {
        let (map, mut routes) = (map(), Routes::default());
        let mut pass = |from, packet: &[u8]| routes.next_hop(&map, None, from, &Ipv4::parse(packet).unwrap());
        let [question, answer] = [packet(STRANGER, GROUP), packet(GROUP, STRANGER)];
        let other = Hop::Tunnel(machine(2));
        let marked = |identification| {
            Ipv4 { identification, ..Ipv4::new(map.sites[1].gateway, map.sites[0].gateway, IP_IN_IP) }
                .packet(&question)
                .unwrap()
        };

        for (from, packet, way_back) in [
            (other, marked(0), other),
            (Hop::Public, question.clone(), Hop::Public),
            (other, marked(0x200), Hop::Public),
        ] {
            assert_eq!(pass(from, &packet), Some(Hop::Switch));
            assert_eq!(pass(Hop::Switch, &answer), Some(way_back));
        }
    }
}
