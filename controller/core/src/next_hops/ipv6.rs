//! Resolution of IPv6 next hops by neighbour discovery (RFC 4861), with the rules and times of ARP.
//!
//! The switch divides the flows to each prefix into a fixed number of *shares*. [`Ipv6Resolver::routes`] gives each
//! share a next hop that works, for the switch's entries. `neighbour` has the state machine of one next hop. A next hop
//! that stops answering is first *unreachable*, and some seconds later *dead*.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_tables::internal::{AnyEntry, Ipv6RouteAction, PortId};
use dmux_wire::MacAddr;
use dmux_wire::internal::Ipv6Prefix;

use super::announcements::{Announcements, OwnAddress};
use super::neighbour::{Contact, Neighbour, ReplyError};
use super::{State, is_unicast};
use crate::arp_icmp::{Egress, Outgoing, icmpv6};
use crate::site::SiteConfig;
use crate::site::ipv6::{Ipv6NextHop, Ipv6Route, Ipv6Site, SHARES, link_local};

/// The next hops that may get flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Usable {
    Reachable,
    /// Unreachable ones too, as a last resort.
    NotDead,
}

/// Resolves the next hops of `[site.ipv6]` that have an address in place of a MAC address.
#[derive(Debug, Default)]
pub struct Ipv6Resolver {
    pub site: Ipv6Site,
    neighbours: Vec<Neighbour<Ipv6Addr>>,
    /// Of the site's addresses. A router learns nothing about them from solicitations, whose source is link-local.
    announcements: Announcements<Ipv6Addr>,
}

impl Ipv6Resolver {
    /// A resolver for a new configuration. Next hops that both configurations have keep their state.
    #[must_use]
    pub fn with_site(&self, ports: &SiteConfig, site: Ipv6Site) -> Self {
        let mut neighbours = Vec::new();
        let mut announcements = Announcements::default();
        for (name, hop) in &site.next_hops {
            let Some(address) = hop.address else { continue };
            let Some(port) = ports.ports.iter().find(|port| port.number == hop.port) else { continue };
            let Some(port_id) = PortId::new(hop.port) else { continue };

            let mut new = Neighbour::new(name.clone(), address, port_id, port.mac, link_local(port.mac));
            if let Some(ms) = hop.timeout_ms {
                new.set_timeout(Duration::from_millis(ms.into()));
            }
            if let Some(old) = self.neighbours.iter().find(|old| old.port == new.port && old.address == new.address) {
                new.inherit(old);
            }
            neighbours.push(new);

            for &own in &site.addresses {
                announcements.add(OwnAddress { port: port_id, mac: port.mac, address: own });
            }
        }

        announcements.inherit(&self.announcements);
        Self { site, neighbours, announcements }
    }

    /// Adopts the MAC addresses that the switch held when the controller started, until an answer differs.
    pub fn adopt<'a>(&mut self, now: Duration, held: impl Iterator<Item = &'a AnyEntry>) {
        let routes = self.site.routes();
        for entry in held {
            if let AnyEntry::Ipv6Route(key, Ipv6RouteAction::ViaIpv6 { port, dst_mac, .. }) = *entry
                && let Some(hops) = routes.get(&Ipv6Prefix::containing(key.dst.value(), key.dst.len()))
                && let Some((name, _)) = hops.get(usize::from(key.share))
                && let Some(neighbour) =
                    self.neighbours.iter_mut().find(|known| known.name == *name && known.port == port)
            {
                neighbour.adopt(now, dst_mac);
            }
        }
    }

    /// Returns the frames to send, and when to call again.
    pub fn tick(&mut self, now: Duration, is_usable: impl Fn(PortId) -> bool) -> (Vec<Outgoing>, Option<Duration>) {
        let mut frames = Vec::new();
        for OwnAddress { port, mac, address } in self.announcements.take_due(now, &is_usable) {
            let frame = icmpv6::announcement(mac, address);
            frames.extend(frame.map(|frame| Outgoing { egress: Egress::Port(port), frame }));
        }

        for neighbour in &mut self.neighbours {
            if !is_usable(neighbour.port) {
                neighbour.pause();
            } else if let Some(to) = neighbour.advance(now) {
                let frame = icmpv6::solicitation((neighbour.port_mac, neighbour.own), (to, neighbour.address));
                frames.extend(frame.map(|frame| Outgoing { egress: Egress::Port(neighbour.port), frame }));
            }
        }
        (frames, self.neighbours.iter().filter_map(|neighbour| neighbour.next_call).min())
    }

    /// Handles a punted advertisement. Returns two stations the first time that both answer for one address.
    pub fn on_advertisement(&mut self, now: Duration, port: PortId, frame: &[u8]) -> Option<[MacAddr; 2]> {
        let advertisement = icmpv6::advertisement(frame)?;
        let mut duplicate = None;
        for neighbour in &mut self.neighbours {
            let is_about_neighbour = neighbour.port == port && neighbour.address == advertisement.target;
            if !is_about_neighbour || neighbour.own != advertisement.destination {
                continue;
            }

            // The answer to a unicast solicitation may omit the MAC address. The frame's source cannot replace it,
            // because a virtual router sends from another one.
            let Some(mac) = advertisement.mac.or(neighbour.mac) else { continue };
            if !is_unicast(mac) || mac == neighbour.port_mac {
                continue;
            }
            if let Err(ReplyError::Duplicate { held, other }) = neighbour.on_reply(now, mac) {
                duplicate = Some([held, other]);
            }
        }
        duplicate
    }

    /// Whether a next hop may still answer its first requests.
    pub fn is_resolving(&self) -> bool {
        self.neighbours.iter().any(Neighbour::is_resolving)
    }

    /// Forgets all silences, because the switch may have dropped the answers.
    pub fn excuse_silence(&mut self) {
        self.neighbours.iter_mut().for_each(Neighbour::excuse_silence);
    }

    /// The next hops with an address, by name.
    pub fn contacts(&self) -> impl Iterator<Item = (&str, Contact)> {
        self.neighbours.iter().map(|neighbour| (neighbour.name.as_str(), neighbour.contact()))
    }

    /// The state of a next hop that has an address, its start, and the MAC address.
    pub fn state(&self, name: &str) -> Option<(State, Duration, Option<MacAddr>)> {
        self.neighbours.iter().find(|known| known.name == name).map(|known| (known.state, known.since, known.mac))
    }

    /// The next hop of each share of each prefix.
    ///
    /// Only the shares of an unreachable next hop move. If all next hops of a prefix are unreachable, they are used
    /// until they are dead. Then the prefix has no route, so that answers leave by another gateway.
    pub fn routes(&self, ports_down: &BTreeSet<u16>) -> Vec<Ipv6Route> {
        let mut routes = Vec::new();
        for (prefix, hops) in self.site.routes() {
            let has_reachable = hops.iter().any(|(name, hop)| {
                !ports_down.contains(&hop.port) && self.mac_of(name, hop, Usable::Reachable).is_some()
            });
            let usable = if has_reachable { Usable::Reachable } else { Usable::NotDead };

            // The route by each next hop, or `None` if that cannot be used.
            let mut by_hop = Vec::new();
            for (name, hop) in hops {
                let mac = if ports_down.contains(&hop.port) { None } else { self.mac_of(name, hop, usable) };
                by_hop.push(mac.map(|mac| Ipv6Route { prefix, share: 0, port: hop.port, mac, mtu: hop.mtu }));
            }

            // The shares go to the next hops in turn. Those of unusable ones go to the usable ones in turn.
            let mut substitutes = by_hop.iter().flatten().cycle();
            for (share, own) in (0..).zip(by_hop.iter().cycle().take(SHARES)) {
                if let Some(route) = own.as_ref().or_else(|| substitutes.next()) {
                    routes.push(Ipv6Route { share, ..*route });
                }
            }
        }
        routes
    }

    /// The MAC address of a next hop that can be used. One with a configured MAC address always can.
    fn mac_of(&self, name: &str, hop: &Ipv6NextHop, usable: Usable) -> Option<MacAddr> {
        if hop.mac.is_some() {
            return hop.mac;
        }
        let neighbour = self.neighbours.iter().find(|known| known.name == name)?;
        let is_usable = neighbour.state == State::Reachable || (usable == Usable::NotDead && neighbour.may_be_alive());
        if is_usable { neighbour.mac } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
    const NEW_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
    const OWN: [Ipv6Addr; 2] =
        [Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 1), Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 2)];

    /// Gives the resolver a site with two routers behind a port that has this MAC address.
    fn configured(resolver: &Ipv6Resolver, mac: MacAddr) -> Ipv6Resolver {
        let ports = SiteConfig::parse(&format!("[[ports]]\nnumber = 1\nrole = \"wan\"\nmac = \"{mac}\"\n")).unwrap();
        let routers = r#"
            next_hops.first = { port = 1, address = "fe80::1", mtu = 1500 }
            next_hops.second = { port = 1, address = "fe80::2", mtu = 1500 }"#;
        let site = Ipv6Site { addresses: OWN.to_vec(), ..toml::from_str(routers).unwrap() };
        resolver.with_site(&ports, site)
    }

    /// The frames of one call that go to all nodes, and so are no solicitations.
    fn announced(resolver: &mut Ipv6Resolver, seconds: u64, is_usable: bool) -> Vec<Outgoing> {
        let (mut frames, _) = resolver.tick(Duration::from_secs(seconds), |_| is_usable);
        frames.retain(|outgoing| outgoing.frame.starts_with(&[0x33, 0x33, 0, 0, 0, 1]));
        frames
    }

    fn announcements_from(mac: MacAddr) -> [Outgoing; 2] {
        let egress = Egress::Port(PortId::of::<1>());
        OWN.map(|address| Outgoing { egress, frame: icmpv6::announcement(mac, address).unwrap() })
    }

    #[test]
    fn each_address_is_announced_once_when_its_port_becomes_usable() {
        let mut resolver = configured(&Ipv6Resolver::default(), OLD_MAC);
        assert_eq!(announced(&mut resolver, 0, false), []);
        assert_eq!(announced(&mut resolver, 1, true), announcements_from(OLD_MAC));
        assert_eq!(announced(&mut resolver, 20, true), []);

        assert_eq!(announced(&mut resolver, 21, false), []);
        assert_eq!(announced(&mut resolver, 22, true), announcements_from(OLD_MAC));
    }

    #[test]
    fn an_announcement_has_the_flags_router_and_override() {
        const FLAGS_AT: usize = 14 + 40 + 4;
        let mut resolver = configured(&Ipv6Resolver::default(), OLD_MAC);
        assert_eq!(announced(&mut resolver, 0, true)[0].frame[FLAGS_AT], 0xa0);
    }

    #[test]
    fn a_reload_announces_the_addresses_only_if_the_mac_address_has_changed() {
        let mut resolver = configured(&Ipv6Resolver::default(), OLD_MAC);
        announced(&mut resolver, 0, true);

        let mut unchanged = configured(&resolver, OLD_MAC);
        assert_eq!(announced(&mut unchanged, 1, true), []);

        let mut changed = configured(&resolver, NEW_MAC);
        assert_eq!(announced(&mut changed, 1, true), announcements_from(NEW_MAC));
    }
}
