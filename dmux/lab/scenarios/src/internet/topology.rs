//! Autonomous systems of the lab, with their links and addresses. The system `n` has the AS number 65000 + `n` and the
//! prefix 10.`n`.0.0/16.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

/// The anycast prefix of the gateways.
pub const PREFIX: &str = "198.51.100.0/24";
/// All systems. Gateway `n` is in system `n`.
pub const SYSTEMS: RangeInclusive<u8> = 1..=6;
/// Links between systems. Each client has one shortest path, whichever gateways announce the prefix.
const LINKS: [(u8, u8); 6] = [(1, 2), (1, 4), (1, 5), (2, 3), (4, 5), (4, 6)];
/// Systems with a client.
pub const CLIENTS: [u8; 3] = [1, 3, 6];
/// AS number of the system 0.
const FIRST_AS: u32 = 65_000;
/// AS number of the site 0. The sites announce the prefix to the routers of their systems.
const FIRST_SITE_AS: u32 = 64_512;

/// AS number of a system.
pub fn as_number(system: u8) -> u32 {
    FIRST_AS + u32::from(system)
}

/// AS number of the site in a system.
pub fn site_as(system: u8) -> u32 {
    FIRST_SITE_AS + u32::from(system)
}

/// Address of the gateway in a system, which the switch answers for.
pub fn gateway(system: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, system, 0, 1)
}

/// Address of the machine with the gateway's controller, from which the BGP session comes.
pub fn controller(system: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, system, 0, 10)
}

/// Address of the system's router in the site's network.
pub fn router(system: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, system, 0, 254)
}

/// Address of the system's client. That of its router is one less.
pub fn client(system: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, system, 1, 2)
}

/// A link of a system to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbour {
    pub system: u8,
    pub address: Ipv4Addr,
    /// Address of the own end.
    pub own: Ipv4Addr,
}

impl Neighbour {
    /// Name of the interface to the neighbour.
    pub fn interface(&self) -> String {
        format!("as{}", as_number(self.system))
    }
}

/// The links of a system.
pub fn neighbours(system: u8) -> impl Iterator<Item = Neighbour> {
    LINKS.into_iter().filter_map(move |(a, b)| {
        let [first, second] = [1, 2].map(|host| Ipv4Addr::new(172, 16, 10 * a + b, host));
        match system {
            _ if system == a => Some(Neighbour { system: b, address: second, own: first }),
            _ if system == b => Some(Neighbour { system: a, address: first, own: second }),
            _ => None,
        }
    })
}

/// All systems by their distance from one. Each but the first has the neighbour to which the shortest path leads.
pub fn by_distance(from: u8) -> Vec<(u8, Option<Neighbour>)> {
    let mut found = vec![(from, None)];
    let mut at = 0;
    while let Some(&(system, first)) = found.get(at) {
        for neighbour in neighbours(system) {
            if found.iter().all(|(known, _)| *known != neighbour.system) {
                found.push((neighbour.system, first.or(Some(neighbour))));
            }
        }
        at += 1;
    }
    found
}

/// The system to which the shortest path leads, of those that announce the prefix.
pub fn nearest(from: u8, announcing: &[u8]) -> Option<u8> {
    by_distance(from).into_iter().map(|(system, _)| system).find(|system| announcing.contains(system))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_go_to_the_next_gateway_when_theirs_is_gone() {
        let landing = |announcing: &[u8]| CLIENTS.map(|client| nearest(client, announcing));
        assert_eq!(landing(&[1, 2, 3]), [Some(1), Some(3), Some(1)]);
        assert_eq!(landing(&[2, 3]), [Some(2), Some(3), Some(2)]);
        assert_eq!(landing(&[3]), [Some(3); 3]);
        assert_eq!(landing(&[]), [None; 3]);
    }

    #[test]
    fn both_ends_of_a_link_agree_on_its_addresses() {
        for system in SYSTEMS {
            for link in neighbours(system) {
                let back = neighbours(link.system).find(|back| back.system == system).unwrap();
                assert_eq!((back.address, back.own), (link.own, link.address));
            }
        }
        let first = by_distance(6).into_iter().find(|(system, _)| *system == 3).and_then(|(_, first)| first);
        assert_eq!(first.map(|link| (link.system, link.address)), Some((4, Ipv4Addr::new(172, 16, 46, 1))));
    }
}
