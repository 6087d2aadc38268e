//! Resolution of next hops by ARP (RFC 826), and detection of routers that no longer answer. The controller calls
//! [`Resolver::tick`] for the requests, and passes in the replies that the switch *punts* to it. `neighbour` has the
//! state machine of one next hop, `announcements` says when the gateway's own addresses are announced, and `ipv6` has
//! the resolver for IPv6.
//!
//! ```text
//!                    answer                 no answer to 4 requests within 300 ms                  4 s more
//!   unresolved ──────────────▶ reachable ◀──────────────────────────────────────▶ unreachable ─────────────▶ dead
//!   broadcast requests         a unicast request each second          answer      broadcast requests
//! ```
//!
//! The 300 ms are the default of a next hop's `arp_timeout_ms`, and [`Liveness`](dmux_mechanisms::Liveness) adds what
//! recent answers took. Other next hops get the flows of an unreachable one, but only dead ones make a gateway withdraw
//! its prefixes.
//!
//! Requests never end, because a lost router may return at any time. Only an answer to a pending request changes an
//! entry, so forged announcements have no effect. A next hop that ignores unicast requests is asked by broadcast before
//! it counts as unreachable.
//!
//! Time without a session to the switch, or without a link at the port, does not count: no requests are sent, and the
//! entry stays as it is.

mod announcements;
pub(crate) mod ipv6;
pub(crate) mod neighbour;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_tables::PortId;
use dmux_wire::arp::ArpOperation;
use dmux_wire::{Arp, Ethernet, MacAddr, WireError, ethernet};
use thiserror::Error;

use self::announcements::{Announcements, OwnAddress};
use self::neighbour::{Contact, Neighbour, ReplyError};
use crate::arp_icmp::{Egress, Outgoing};
use crate::config::RoutingConfig;
use crate::site::{ArpEntry, SiteConfig};

/// Interval of requests to each next hop (RFC 1122 §2.3.2.1 recommends no more than one per second).
pub const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Default time for an answer before a request is repeated.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(75);

/// State of a next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It has not answered yet.
    Resolving,
    Reachable,
    /// It no longer answers.
    Unreachable,
}

/// A next hop, as its last requests have shown it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Name in the site's configuration.
    pub name: String,
    pub address: Ipv4Addr,
    pub mac: Option<MacAddr>,
    pub state: State,
    /// Start of the state.
    pub since: Duration,
}

/// Reason why an ARP packet was ignored.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Ignored {
    #[error("the frame does not parse: {0}")]
    Malformed(#[from] WireError),
    /// Also announcements, which are requests for the sender's own address.
    #[error("the ARP packet is not a reply")]
    NoReply,
    #[error("no request of this gateway waits for the reply")]
    Unsolicited,
    #[error("{0} is not the MAC address of a neighbour")]
    InvalidMac(MacAddr),
    /// Reported once for each next hop.
    #[error(
        "{other} answers for {address}, too; {mac} stays in use. Two stations have the address, or an answer is forged"
    )]
    Duplicate { address: Ipv4Addr, mac: MacAddr, other: MacAddr },
}

/// Resolves the next hops whose configuration has an IPv4 address in place of a MAC address.
#[derive(Debug)]
pub struct Resolver {
    neighbours: Vec<Neighbour<Ipv4Addr>>,
    announcements: Announcements<Ipv4Addr>,
    changed: Vec<Status>,
}

impl Resolver {
    /// `addresses` are those of next hops, by name; `own` is the gateway's address.
    pub fn new(site: &SiteConfig, addresses: &BTreeMap<String, Ipv4Addr>, own: Ipv4Addr) -> Self {
        Self::with_routing(site, &RoutingConfig { next_hop_addresses: addresses.clone(), ..Default::default() }, own)
    }

    /// As [`new`](Self::new), with ARP timeouts and addresses of ports. `gateway` is the address at other ports.
    pub fn with_routing(site: &SiteConfig, routing: &RoutingConfig, gateway: Ipv4Addr) -> Self {
        let mut neighbours = Vec::new();
        let mut announcements = Announcements::default();
        for (name, &address) in &routing.next_hop_addresses {
            // A checked configuration has each next hop and its port.
            let Some(hop) = site.next_hops.get(name) else { continue };
            let Some(port) = site.ports.iter().find(|port| port.number == hop.port) else { continue };
            let Some(port_id) = PortId::new(hop.port) else { continue };

            let own = routing.port_addresses.get(&hop.port).map_or(gateway, |own| own.address);
            let mut neighbour = Neighbour::new(name.clone(), address, port_id, port.mac, own);
            if let Some(timeout) = routing.arp_timeouts.get(name) {
                neighbour.set_timeout(*timeout);
            }
            neighbours.push(neighbour);
            announcements.add(OwnAddress { port: port_id, mac: port.mac, address: own });
        }
        Self { neighbours, announcements, changed: Vec::new() }
    }

    /// Takes over the state of the next hops that the resolver of an earlier configuration has, too, under any name.
    #[doc(hidden)]
    pub fn inherit(&mut self, earlier: &Self) {
        for new in &mut self.neighbours {
            if let Some(old) = earlier.neighbours.iter().find(|old| (old.port, old.address) == (new.port, new.address))
            {
                new.inherit(old);
            }
        }
        self.announcements.inherit(&earlier.announcements);
    }

    /// Whether a next hop may still answer its first requests.
    #[doc(hidden)]
    pub fn is_resolving(&self) -> bool {
        self.neighbours.iter().any(Neighbour::is_resolving)
    }

    /// Whether a next hop has answered, and is not dead. It may be unreachable.
    #[doc(hidden)]
    pub fn may_be_alive(&self, name: &str) -> bool {
        self.neighbours.iter().any(|neighbour| neighbour.name == name && neighbour.may_be_alive())
    }

    /// Forgets all silences, because the switch may have dropped the answers.
    #[doc(hidden)]
    pub fn excuse_silence(&mut self) {
        self.neighbours.iter_mut().for_each(Neighbour::excuse_silence);
    }

    /// Adopts the MAC address that the switch held when the controller started, until an answer differs.
    pub fn adopt(&mut self, now: Duration, name: &str, mac: MacAddr) {
        let known = self.neighbours.iter_mut().find(|neighbour| neighbour.name == name);
        if let Some(neighbour) = known {
            neighbour.adopt(now, mac);
        }
    }

    /// Returns the frames to send, and when to call again. A port is usable if the switch is connected and the port has
    /// a link.
    pub fn tick(&mut self, now: Duration, is_usable: impl Fn(PortId) -> bool) -> (Vec<Outgoing>, Option<Duration>) {
        let mut frames = Vec::new();
        for OwnAddress { port, mac, address } in self.announcements.take_due(now, &is_usable) {
            // An ARP announcement is a request for the sender's own address (RFC 5227 §3).
            frames.push(Outgoing { egress: Egress::Port(port), frame: Arp::request(mac, address, address).frame() });
        }

        for neighbour in &mut self.neighbours {
            if !is_usable(neighbour.port) {
                neighbour.pause();
                continue;
            }

            let before = neighbour.resolution();
            let mut has_missed_first_round = false;
            if let Some(to) = neighbour.advance(now) {
                let frame = request(neighbour.port_mac, neighbour.own, neighbour.address, to);
                frames.push(Outgoing { egress: Egress::Port(neighbour.port), frame });
                has_missed_first_round = neighbour.has_just_missed_first_round();
            }
            if has_missed_first_round || before != neighbour.resolution() {
                self.changed.push(neighbour.status());
            }
        }
        (frames, self.neighbours.iter().filter_map(|neighbour| neighbour.next_call).min())
    }

    /// Handles a punted ARP frame.
    ///
    /// # Errors
    /// The reason why it was ignored, or a second station that answered the same request.
    pub fn on_arp(&mut self, now: Duration, port: PortId, frame: &[u8]) -> Result<(), Ignored> {
        let (ethernet, packet) = Ethernet::parse(frame)?;
        let reply = Arp::parse(packet)?;
        if ethernet.ether_type != ethernet::ARP || reply.operation != ArpOperation::Reply {
            return Err(Ignored::NoReply);
        }
        if let Some(invalid) = [ethernet.src, reply.sender_mac].into_iter().find(|mac| !is_unicast(*mac)) {
            return Err(Ignored::InvalidMac(invalid));
        }

        // Several next hops may have one address, with different MTUs. The reply is valid if one of them takes it.
        let mut outcome = Err(Ignored::Unsolicited);
        for neighbour in &mut self.neighbours {
            let is_from_neighbour = neighbour.port == port && neighbour.address == reply.sender;
            let is_to_gateway = neighbour.port_mac == reply.target_mac && neighbour.own == reply.target;
            let claims_own_mac = neighbour.port_mac == reply.sender_mac;
            if !is_from_neighbour || !is_to_gateway || claims_own_mac {
                continue;
            }

            let before = neighbour.resolution();
            let answered = neighbour.on_reply(now, reply.sender_mac).map_err(|error| match error {
                ReplyError::Unsolicited => Ignored::Unsolicited,
                ReplyError::Duplicate { held, other } => Ignored::Duplicate { address: reply.sender, mac: held, other },
            });
            if before != neighbour.resolution() {
                self.changed.push(neighbour.status());
            }
            if outcome.is_err() {
                outcome = answered;
            }
        }
        outcome
    }

    /// Returns the next hops that have changed since the last call, and those that have not answered their first
    /// requests.
    pub fn take_changes(&mut self) -> Vec<Status> {
        std::mem::take(&mut self.changed)
    }

    /// All next hops with an address, by name.
    pub fn statuses(&self) -> impl Iterator<Item = Status> {
        self.neighbours.iter().map(Neighbour::status)
    }

    /// The next hops with an address, by name.
    #[doc(hidden)]
    pub fn contacts(&self) -> impl Iterator<Item = (&str, Contact)> {
        self.neighbours.iter().map(|neighbour| (neighbour.name.as_str(), neighbour.contact()))
    }

    /// The ARP entries for the plan, by name.
    pub fn entries(&self) -> BTreeMap<String, ArpEntry> {
        let mut entries = BTreeMap::new();
        for Neighbour { name, address, mac, state, .. } in &self.neighbours {
            entries.insert(
                name.clone(),
                ArpEntry { address: *address, mac: *mac, is_reachable: *state == State::Reachable },
            );
        }
        entries
    }

    /// Whether a next hop has answered this process and still does. `None` if all next hops have a configured MAC
    /// address.
    pub fn is_any_answering(&self) -> Option<bool> {
        if self.neighbours.is_empty() {
            return None;
        }
        Some(
            self.neighbours
                .iter()
                .any(|neighbour| neighbour.answered_at.is_some() && neighbour.state == State::Reachable),
        )
    }
}

impl Neighbour<Ipv4Addr> {
    fn status(&self) -> Status {
        let Self { name, address, mac, state, since, .. } = self;
        Status { name: name.clone(), address: *address, mac: *mac, state: *state, since: *since }
    }
}

fn is_unicast(mac: MacAddr) -> bool {
    !mac.is_multicast() && mac != MacAddr::ZERO
}

/// An ARP request for `target` in a frame to `dst`.
fn request(src: MacAddr, own: Ipv4Addr, target: Ipv4Addr, dst: MacAddr) -> Vec<u8> {
    let mut frame = Vec::new();
    Ethernet { dst, src, vlan: None, ether_type: ethernet::ARP }.emit(&mut frame);
    Arp::request(src, own, target).emit(&mut frame);
    frame
}

#[cfg(test)]
mod tests;
