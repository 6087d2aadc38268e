//! Resolution of IPv6 next hops by neighbour discovery (RFC 4861), with the rules and times of ARP.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_tables::internal::{AnyEntry, Ipv6RouteAction, PortId};
use dmux_wire::MacAddr;
use dmux_wire::internal::Ipv6Prefix;

use super::neighbour::{Contact, Neighbour};
use super::{State, is_unicast};
use crate::arp_icmp::{Egress, Outgoing, icmpv6};
use crate::site::SiteConfig;
use crate::site::ipv6::{Ipv6NextHop, Ipv6Route, Ipv6Site, SHARES, link_local};

#[derive(Debug, Default)]
pub struct Ipv6Resolver {
    pub site: Ipv6Site,
    neighbours: Vec<Neighbour<Ipv6Addr>>,
}

impl Ipv6Resolver {
    /// The resolver of another configuration, with the state of the next hops that this one has, too.
    #[must_use]
    pub fn with_site(&self, ports: &SiteConfig, site: Ipv6Site) -> Self {
        let neighbours = site.next_hops.iter().filter_map(|(name, hop)| {
            let port_mac = ports.ports.iter().find(|port| port.number == hop.port)?.mac;
            let mut new =
                Neighbour::new(name.clone(), hop.address?, PortId::new(hop.port)?, port_mac, link_local(port_mac));
            if let Some(ms) = hop.timeout_ms {
                new.set_timeout(Duration::from_millis(ms.into()));
            }
            if let Some(old) = self.neighbours.iter().find(|old| (old.port, old.address) == (new.port, new.address)) {
                new.inherit(old);
            }
            Some(new)
        });
        Self { neighbours: neighbours.collect(), site }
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
        for neighbour in &mut self.neighbours {
            if !is_usable(neighbour.port) {
                neighbour.pause();
            } else if let Some(to) = neighbour.request(now) {
                let frame = icmpv6::solicitation((neighbour.port_mac, neighbour.own), (to, neighbour.address));
                frames.extend(frame.map(|frame| Outgoing { egress: Egress::Port(neighbour.port), frame }));
            }
        }
        (frames, self.neighbours.iter().filter_map(|neighbour| neighbour.next_call).min())
    }

    /// Handles a punted advertisement. Returns two stations the first time that both answer for one address.
    pub fn on_advertisement(&mut self, now: Duration, port: PortId, frame: &[u8]) -> Option<[MacAddr; 2]> {
        let (to, target, mac) = icmpv6::advertisement(frame)?;
        let asked =
            self.neighbours.iter_mut().filter(|known| (known.port, known.own, known.address) == (port, to, target));
        asked.fold(None, |duplicate, neighbour| {
            // The answer to a unicast solicitation may omit the address, and a virtual router sends it from another one.
            let mac = mac.or(neighbour.mac).filter(|mac| is_unicast(*mac) && *mac != neighbour.port_mac);
            mac.and_then(|mac| neighbour.on_reply(now, mac).err()?).or(duplicate)
        })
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

    /// Only the shares of an unreachable next hop move. If all next hops of a prefix are unreachable, they are used until
    /// they are dead. Then the prefix has no route, so that answers leave by another gateway.
    pub fn routes(&self, ports_down: &BTreeSet<u16>) -> Vec<Ipv6Route> {
        let mut routes = Vec::new();
        for (prefix, hops) in self.site.routes() {
            let with_link = |hop: &Ipv6NextHop| !ports_down.contains(&hop.port);
            let has_reachable =
                hops.iter().any(|(name, hop)| with_link(hop) && self.mac_of(name, hop, false).is_some());
            let usable = |(name, hop): &(&str, &Ipv6NextHop)| {
                let mac = self.mac_of(name, hop, !has_reachable)?;
                with_link(hop).then_some(Ipv6Route { prefix, share: 0, port: hop.port, mac, mtu: hop.mtu })
            };

            let mut substitutes = hops.iter().filter_map(usable).cycle();
            for (share, hop) in (0..).zip(hops.iter().cycle().take(SHARES)) {
                routes.extend(usable(hop).or_else(|| substitutes.next()).map(|route| Ipv6Route { share, ..route }));
            }
        }
        routes
    }

    /// The MAC address of a next hop that can be used. As a last resort, an unreachable one can.
    fn mac_of(&self, name: &str, hop: &Ipv6NextHop, is_last_resort: bool) -> Option<MacAddr> {
        if hop.mac.is_some() {
            return hop.mac;
        }
        let neighbour = self.neighbours.iter().find(|known| known.name == name)?;
        let is_usable = neighbour.state == State::Reachable || is_last_resort && neighbour.may_be_alive();
        if is_usable { neighbour.mac } else { None }
    }
}
