//! Where a packet goes. `policy` then decides whether it may.
//!
//! The core asks this for each packet. A *site* is a gateway's machine: it has a switch, and forwards for others. Any
//! other machine only exchanges its own packets with the sites. A *visitor* is a host outside the network.
//!
//! Machines are named by their *inner* addresses, those inside the tunnels. The rows are tried from the top:
//!
//! | IPv4 destination | next hop |
//! | --- | --- |
//! | this machine | its kernel |
//! | a site's switch, or another known machine | this site's switch, or the tunnel to that machine |
//! | any other, if this machine is no site | the site through which the visitor has come, or else the nearest |
//! | an unknown inner address | none |
//! | the gateways' anycast prefix | this site's switch; for this machine's programs, that of the nearest site |
//! | outside | the site through which the visitor has come, or else this site's public ports or switch |

use std::net::{IpAddr, Ipv4Addr};

use dmux_wire::internal::INNER_PREFIX;

use crate::drops::DropReason;
use crate::map::Map;

/// A place from which the agent receives packets, and to which it sends them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Hop {
    /// The programs of this machine.
    Kernel,
    /// The gateway's switch, if this machine is a site.
    Switch,
    /// The ports at the machine's public address.
    Public,
    /// The tunnel to the machine with this inner address.
    Tunnel(Ipv4Addr),
}

impl Hop {
    /// Whether this is the tunnel to a site.
    pub(super) fn is_site(self, map: &Map) -> bool {
        matches!(self, Self::Tunnel(machine) if map.is_site(machine))
    }
}

/// What the route of a packet depends on, besides its destination. Sites are named by their inner addresses.
pub(super) struct Route<'a> {
    pub map: &'a Map,
    pub from: Hop,
    /// The site for a packet that any site can take.
    pub nearest: Option<Ipv4Addr>,
    /// For an answer: the site through which the visitor has come. Only that site has the address that the visitor
    /// used.
    pub entrance: Option<Ipv4Addr>,
}

impl Route<'_> {
    /// The hop for a packet. No packet returns to the hop from which it has come.
    pub fn next_hop(&self, destination: IpAddr) -> Result<Hop, DropReason> {
        let hop = match (destination, self.from) {
            (IpAddr::V4(destination), _) => self.ipv4_hop(destination)?,
            // IPv6 passes only between the public ports and their own switch. Elsewhere it travels inside IPv4.
            (IpAddr::V6(_), Hop::Public) => Hop::Switch,
            (IpAddr::V6(_), Hop::Switch) => Hop::Public,
            (IpAddr::V6(_), _) => return Err(DropReason::NoRoute),
        };
        if hop == self.from { Err(DropReason::NoRoute) } else { Ok(hop) }
    }

    fn ipv4_hop(&self, destination: Ipv4Addr) -> Result<Hop, DropReason> {
        let map = self.map;
        if destination == map.own {
            return Ok(Hop::Kernel);
        }

        // Only sites forward the packets of others.
        let own_site = map.site(map.own);
        if own_site.is_none() && self.from != Hop::Kernel {
            return Err(DropReason::NoRoute);
        }

        if let Some(site) = map.site_of_gateway(destination) {
            return Ok(self.switch_of(site.machine));
        }
        if map.peers.contains_key(&destination) {
            return Ok(Hop::Tunnel(destination));
        }

        // The visitor's site may have been removed from the map since.
        let entrance = self.entrance.filter(|site| *site != map.own && map.is_site(*site));
        let Some(own_site) = own_site else {
            return entrance.or(self.nearest).map(Hop::Tunnel).ok_or(DropReason::NoRoute);
        };

        if INNER_PREFIX.contains(destination) {
            return Err(DropReason::NoRoute);
        }
        if map.prefix.contains(destination) {
            // The site's own programs use another site while an operator has drained this one, or its switch is down.
            return match (self.from, self.nearest) {
                (Hop::Kernel, Some(nearest)) => Ok(self.switch_of(nearest)),
                _ => Ok(Hop::Switch),
            };
        }

        // The destination is outside. What another site has sent here leaves here, so that no packet loops.
        match entrance {
            Some(site) if !self.from.is_site(map) => Ok(Hop::Tunnel(site)),
            // The switch of such a site has no uplink of its own.
            _ if own_site.has_one_address => Ok(Hop::Public),
            _ => Ok(Hop::Switch),
        }
    }

    /// The hop that leads to a site's switch.
    fn switch_of(&self, site: Ipv4Addr) -> Hop {
        if site == self.map.own { Hop::Switch } else { Hop::Tunnel(site) }
    }
}
