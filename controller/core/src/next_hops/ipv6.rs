//! Resolution of IPv6 next hops by neighbour discovery (RFC 4861), with the rules and times of ARP.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_tables::internal::{AnyEntry, Ipv6RouteAction, PortId};
use dmux_wire::MacAddr;
use dmux_wire::internal::Ipv6Prefix;

use super::{MAX_UNANSWERED, Neighbour, State, is_unicast};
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
                new.answer_timeout = Duration::from_millis(ms.into()) / u32::from(MAX_UNANSWERED);
            }
            let Some(old) = self.neighbours.iter().find(|old| (old.port, old.address) == (new.port, new.address))
            else {
                return Some(new);
            };
            Some(Neighbour {
                name: new.name,
                port_mac,
                own: new.own,
                answer_timeout: new.answer_timeout,
                ..old.clone()
            })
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
        (frames, self.neighbours.iter().filter_map(|neighbour| neighbour.due).min())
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
        self.neighbours
            .iter()
            .any(|known| known.state == State::Resolving && known.due.is_some() && known.unanswered <= MAX_UNANSWERED)
    }

    /// The state of a next hop that has an address, its start, and the MAC address.
    pub fn state(&self, name: &str) -> Option<(State, Duration, Option<MacAddr>)> {
        self.neighbours.iter().find(|known| known.name == name).map(|known| (known.state, known.since, known.mac))
    }

    /// Only the shares of a lost next hop move. A prefix without any has no route, so that answers leave by another gateway.
    pub fn routes(&self, ports_down: &BTreeSet<u16>) -> Vec<Ipv6Route> {
        let mut routes = Vec::new();
        for (prefix, hops) in self.site.routes() {
            let usable = |(name, hop): &(&str, &Ipv6NextHop)| {
                let mac = hop.mac.or_else(|| self.state(name).filter(|(state, ..)| *state == State::Reachable)?.2)?;
                (!ports_down.contains(&hop.port)).then_some(Ipv6Route {
                    prefix,
                    share: 0,
                    port: hop.port,
                    mac,
                    mtu: hop.mtu,
                })
            };
            let mut substitutes = hops.iter().filter_map(usable).cycle();
            for (share, hop) in (0..).zip(hops.iter().cycle().take(SHARES)) {
                routes.extend(usable(hop).or_else(|| substitutes.next()).map(|route| Ipv6Route { share, ..route }));
            }
        }
        routes
    }
}
