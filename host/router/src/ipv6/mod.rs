//! IPv6: the router is the first hop of its clients and assigns a prefix to each (RFC 8273).
//!
//! ```text
//!  router solicitation ────▶ a subnet of the router's prefix, by the client's link-local address ──▶ advertisement
//!  packet from its subnet ─▶ the kernel       (from another origin: the client is identified first, the packet is queued)
//!  packet from elsewhere ──▶ the client is identified, and gets a subnet here in place of that one
//! ```
//!
//! The link-local address of a client identifies it (`identification.rs`). The kernel of a client can do all of this, so
//! clients need no IPv6-specific program. A joined machine's subnet belongs to its key (`reservations.rs`), and a return
//! path gets little until it is validated (`validation.rs`).

mod clients;
mod duplicates;
mod identification;
mod internet_only;
mod machine_files;
mod peer_sessions;
mod peers;
mod prefix;
mod reservations;
mod return_paths;
mod tun;
mod validation;
mod waiting;

use std::net::Ipv6Addr;
use std::time::Duration;

pub use dmux_host_base::advertisement::DUPLICATE_OPTION;
use dmux_host_base::advertisement::router_address_option;
use dmux_host_base::ecn::{ECN_OPTION, Ecn};
use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_mechanisms::RateLimiter;
use dmux_wire::ipv6::{IPV6_LEN, echo_answer};
use dmux_wire::ndp::{self, Advertisement, Prefix};
use dmux_wire::{Ipv6, Origin};

use super::metalink::METALINK;
use super::{Delivery, ReturnPath, relay};
use clients::{CLIENT_TIMEOUT, Clients};
pub use duplicates::DuplicateClient;
use duplicates::DuplicateReports;
use identification::{ALL_NODES, Cookie, ROUTER};
pub use peers::{ClientLocation, PEER_PORT, Peers};
pub use prefix::{ParsePrefixError, RouterPrefix};
use reservations::{Owner, Reservation, Sender};
pub use tun::TunSink;
use validation::Validation;
use waiting::UnidentifiedPackets;

/// Interval of advertisements to an active client: several are sent within each lifetime, because some may be lost.
const ADVERTISE_EVERY: Duration = Duration::from_secs(120);
/// Router lifetime in advertisements, seconds: without a further one, the client drops the default route.
const ROUTER_LIFETIME_S: u16 = 600;
/// Valid lifetime of the prefix in advertisements, seconds. Hosts keep an address for this time even if the router
/// withdraws it (RFC 4862 §5.5.3 e), so it is no longer than the assignment to a silent client.
const VALID_S: u32 = CLIENT_TIMEOUT.as_secs() as u32;
/// Identification requests to a client that has answered none, to determine whether it does.
const MAX_TEST_REQUESTS: u8 = 3;
/// Maximum number of answers per second that are longer than the request. This limits amplification, because source
/// addresses may be forged.
const MAX_LONGER_ANSWERS: u32 = 4000;

/// Counters of dropped packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dropped {
    /// Not IPv6.
    pub malformed: u64,
    /// From another client's address, or from outside the router's prefix.
    pub foreign: u64,
    /// To an address that is never forwarded.
    pub unroutable: u64,
    /// To a subnet without a client.
    pub no_client: u64,
    /// Clients that got no subnet, because all were in use.
    pub no_room: u64,
}

/// Decision about a packet from a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Pass the packet to the kernel.
    pub pass: bool,
    /// Queued packets to pass as well, because their sender is now identified.
    pub released: Vec<Vec<u8>>,
    /// Answer to the packet's origin.
    pub answer: Option<Vec<u8>>,
}

impl Verdict {
    /// The verdict for a packet that does not pass.
    fn answering(answer: Option<Vec<u8>>) -> Self {
        Self { answer, ..Self::default() }
    }
}

/// Whether one host of a network can have this address.
fn is_of_host(address: Ipv6Addr) -> bool {
    !(address.is_multicast() || address.is_loopback() || address.is_unspecified())
}

/// Relation between a packet's origin and the subnet of its source address.
enum SourceOwner {
    /// The origin is the current one of the subnet's client.
    Its,
    /// The origin is the previous one of the subnet's client, which has just moved.
    Late,
    /// The subnet has no known client.
    NoClient,
    /// The subnet belongs to a client that was not seen at this origin, or the origin to another client.
    Unclear,
}

/// The router's IPv6 state machine. Pure: each call gets the time, on any monotonic clock.
#[derive(Debug)]
pub struct FirstHop {
    prefix: RouterPrefix,
    mtu: u32,
    clients: Clients,
    waiting: UnidentifiedPackets,
    /// Subnets of clients whose return path is not yet sent to the other routers with this prefix.
    news: Vec<u64>,
    dropped: Dropped,
    duplicates: DuplicateReports,
    /// The limit of answers that are longer than the request.
    longer: RateLimiter,
    /// `None` for a program that makes its own first hop: it cannot ask whether a packet may be sent.
    validation: Option<Validation>,
    /// Whether inner addresses name joined machines. In a network without agents, any host may have one.
    has_joined_clients: bool,
}

impl FirstHop {
    /// A router without clients. `mtu`: MTU of the path to clients, bytes.
    pub fn new(prefix: RouterPrefix, mtu: u16) -> Self {
        let clients = Clients::new(prefix.subnets());
        Self {
            prefix,
            mtu: mtu.into(),
            clients,
            waiting: UnidentifiedPackets::default(),
            news: Vec::new(),
            dropped: Dropped::default(),
            duplicates: DuplicateReports::default(),
            longer: RateLimiter::default(),
            validation: None,
            has_joined_clients: false,
        }
    }

    /// Counters of dropped packets.
    pub fn dropped(&self) -> Dropped {
        self.dropped
    }

    /// Pairs of machines with the same identity, each reported once, to be logged.
    pub fn take_duplicates(&mut self) -> Vec<DuplicateClient> {
        self.duplicates.take()
    }

    /// Handles a packet from a client.
    pub fn delivered(&mut self, now: Duration, delivery: &Delivery<'_>) -> Verdict {
        self.delivered_from(now, delivery, delivery.origin)
    }

    /// `client` is the origin that the gateway has named. That of the delivery differs if it names an encrypted session.
    fn delivered_from(&mut self, now: Duration, delivery: &Delivery<'_>, client: Origin) -> Verdict {
        let way = delivery.way();
        let packet = delivery.packet;
        let sender = self.sender(client);

        // Zeros are a keepalive or an MTU probe; Ethernet pads short ones.
        if packet.iter().all(|byte| *byte == 0) {
            return Verdict::answering(self.handle_zeros(now, way, packet));
        }
        let Ok((header, payload)) = Ipv6::parse(packet) else {
            self.dropped.malformed += 1;
            return Verdict::default();
        };
        if header.src.is_unicast_link_local() {
            let answer = self.handle_link_local(now, way, sender, &header, payload);
            return Verdict { pass: false, released: self.release(&way), answer };
        }

        // `dmux ping` requests echoes from all routers. Its source address is not from this router.
        if header.dst.is_multicast()
            && let Some(reply) = echo_answer(packet, Some(self.prefix.own()))
        {
            return Verdict::answering(Some(reply));
        }
        if !is_of_host(header.dst) || header.dst.is_unicast_link_local() {
            self.dropped.unroutable += 1;
            return Verdict::default();
        }

        match self.prefix.subnet(header.src) {
            Some(subnet) if subnet != 0 => self.handle_data(now, way, sender, subnet, packet),
            // The client uses an address of another router's prefix. Once identified, it gets a prefix here.
            None if is_of_host(header.src) => {
                self.dropped.foreign += 1;
                Verdict::answering(self.identify_sender(now, way, packet, header.src, self.dropped.foreign))
            }
            _ => {
                self.dropped.foreign += 1;
                Verdict::default()
            }
        }
    }

    fn sender(&self, origin: Origin) -> Sender {
        if self.has_joined_clients { Sender::of(origin) } else { Sender::Stranger }
    }

    /// Handles a packet from an address in a client's subnet.
    fn handle_data(&mut self, now: Duration, way: ReturnPath, sender: Sender, subnet: u64, packet: &[u8]) -> Verdict {
        let answer = match self.source_owner(now, &way.origin, sender, subnet) {
            SourceOwner::Its => self.refresh(now, subnet, way),
            SourceOwner::Late => None,
            SourceOwner::NoClient => {
                self.clients.adopt(now, subnet, way);
                self.identify(now, way, packet)
            }
            SourceOwner::Unclear => {
                self.dropped.foreign += self.waiting.keep(now, way.origin, packet);
                let attempt = self.waiting.count(&way.origin);
                let source = self.prefix.address(subnet, 0);
                return Verdict::answering(self.identify_sender(now, way, packet, source, attempt));
            }
        };
        Verdict { pass: true, answer, ..Verdict::default() }
    }

    fn source_owner(&self, now: Duration, origin: &Origin, sender: Sender, subnet: u64) -> SourceOwner {
        match self.clients.get(subnet) {
            Some(client) if client.way.origin == *origin => SourceOwner::Its,
            Some(client) if client.has_just_left(origin, now) => SourceOwner::Late,
            Some(client) if !client.is_gone(now) => SourceOwner::Unclear,
            // The identified client at this origin has another subnet, so the packet is another client's.
            _ if self.clients.is_identified(origin) => SourceOwner::Unclear,
            _ if !self.clients.reservations.permits(subnet, sender, None) => SourceOwner::Unclear,
            _ => SourceOwner::NoClient,
        }
    }

    /// The answer to a keepalive or an MTU probe.
    fn handle_zeros(&mut self, now: Duration, way: ReturnPath, packet: &[u8]) -> Option<Vec<u8>> {
        // A client takes any answer for a sign that it is served. So after a restart, this router first has to learn of it.
        let Some(subnet) = self.clients.at(&way.origin) else { return self.identify(now, way, packet) };

        if packet.len() >= MIN_PROBE.into() {
            // The echo of a probe shows that this length passes in both directions.
            return Some(packet.to_vec());
        }
        self.refresh(now, subnet, way).or_else(|| self.test_identification(now, subnet, packet))
    }

    /// The queued packets of the client at this origin, if their source addresses are in its subnet.
    fn release(&mut self, way: &ReturnPath) -> Vec<Vec<u8>> {
        let Some(subnet) = self.clients.at(&way.origin) else { return Vec::new() };
        let mut packets = self.waiting.take(&way.origin);
        let before = packets.len();
        packets.retain(|packet| {
            Ipv6::parse(packet).is_ok_and(|(header, _)| self.prefix.subnet(header.src) == Some(subnet))
        });
        self.dropped.foreign += (before - packets.len()) as u64;
        packets
    }

    /// The return path for a packet from the kernel to a client.
    pub fn routed(&mut self, packet: &[u8]) -> Option<ReturnPath> {
        let (header, _) = Ipv6::parse(packet).ok()?;
        // Packets to addresses outside the prefix are the kernel's link-local traffic.
        let subnet = self.prefix.subnet(header.dst)?;
        let way = self.clients.get(subnet).map(|client| client.way);
        self.dropped.no_client += u64::from(way.is_none());
        way
    }

    /// The ECN field for the datagram that carries a packet to its client.
    fn outer_ecn(&self, packet: &[u8]) -> Ecn {
        let Ok((header, _)) = Ipv6::parse(packet) else { return Ecn::NotEct };
        let inner = Ecn::from_bits(header.traffic_class);
        if inner == Ecn::NotEct {
            return inner;
        }

        let client = self.prefix.subnet(header.dst).and_then(|subnet| self.clients.get(subnet));
        if client.is_some_and(|client| client.here && client.takes_ecn) { inner } else { Ecn::NotEct }
    }

    /// The return path for a packet that a peer has relayed. `None` if the client has moved on, because two routers
    /// could otherwise pass the packet back and forth.
    fn relayed(&mut self, packet: &[u8]) -> Option<ReturnPath> {
        let (header, _) = Ipv6::parse(packet).ok()?;
        let client = self.clients.get(self.prefix.subnet(header.dst)?);
        let way = client.filter(|client| client.here).map(|client| client.way);
        self.dropped.no_client += u64::from(way.is_none());
        way
    }

    /// Clients to send to the other routers with this prefix: those with a changed return path, and all of them
    /// periodically.
    pub fn news(&mut self) -> Vec<ClientLocation> {
        if self.news.is_empty() {
            return Vec::new();
        }
        let news = std::mem::take(&mut self.news);
        news.into_iter().filter_map(|subnet| self.location(subnet)).collect()
    }

    /// All identified clients that send to this router.
    pub fn everybody(&self) -> Vec<ClientLocation> {
        self.clients.subnets_here().filter_map(|subnet| self.location(subnet)).collect()
    }

    /// Peers send to a client without a limit, so they learn only validated paths.
    fn location(&self, subnet: u64) -> Option<ClientLocation> {
        let client = self.clients.get(subnet)?;
        if self.is_limited(subnet) {
            return None;
        }
        Some(ClientLocation { upper: self.prefix.upper(subnet), identifier: client.identifier?, way: client.way })
    }

    /// Records a client of another router with the same prefix, so that packets to it take the same path.
    pub fn learn(&mut self, now: Duration, known: &ClientLocation) {
        let Some(subnet) = self.prefix.client_subnet(known.upper) else { return };
        let ClientLocation { identifier, way, .. } = *known;
        let is_relayed = relay::is_relayed(way.gateway, &way.origin);
        let sender = if is_relayed { Sender::Unnamed } else { self.sender(way.origin) };
        self.clients.learn(now, subnet, sender, identifier, way);
    }

    /// Takes over the reservations of a peer, or of an earlier run.
    fn learn_reservations(&mut self, reservations: &[Reservation]) {
        if !self.has_joined_clients {
            return;
        }
        for &Reservation { upper, machine, identifier } in reservations {
            if let Some(subnet) = self.prefix.client_subnet(upper) {
                self.clients.learn_owner(subnet, Owner { machine, identifier });
            }
        }
    }

    fn reservations(&self) -> Vec<Reservation> {
        self.clients.reservations.all().map(|(subnet, owner)| self.reservation(subnet, owner)).collect()
    }

    fn reservation(&self, subnet: u64, Owner { machine, identifier }: Owner) -> Reservation {
        Reservation { upper: self.prefix.upper(subnet), machine, identifier }
    }

    /// Updates an active client and its return path. Returns an advertisement if one is due.
    fn refresh(&mut self, now: Duration, subnet: u64, way: ReturnPath) -> Option<Vec<u8>> {
        let client = self.clients.get_mut(subnet)?;
        // The client must stop using ECN when this router's own metalink comes up.
        let loses_ecn = client.takes_ecn && way.gateway == METALINK && client.way.gateway != METALINK;
        let due = loses_ecn || client.advertised.is_none_or(|at| now.saturating_sub(at) >= ADVERTISE_EVERY);
        if due || client.way != way || !client.here {
            self.news.push(subnet);
        }
        (client.way, client.heard, client.here) = (way, now, true);
        if !due {
            return None;
        }
        client.advertised = Some(now);
        self.advertisement(subnet, ALL_NODES, None)
    }

    /// Handles link-local packets: router solicitations, and answers to identification requests. Returns an
    /// advertisement if the client needs one.
    fn handle_link_local(
        &mut self,
        now: Duration,
        way: ReturnPath,
        sender: Sender,
        header: &Ipv6,
        payload: &[u8],
    ) -> Option<Vec<u8>> {
        let solicits = ndp::solicitation(header, payload).is_ok();
        let answered = identification::parse_answer(header, payload);
        if !solicits && answered.is_none() {
            return None;
        }

        let before = answered.and_then(|answer| <[u8; 8]>::try_from(answer.data).ok());
        let before = before.map(|upper| Ipv6Addr::from(u128::from(u64::from_be_bytes(upper)) << 64));
        let had = before.and_then(|address| self.prefix.subnet(address));
        let identifier = header.src.to_bits() as u64;
        let assigned = self.clients.of(identifier);
        let Some(subnet) = self.clients.assign(now, sender, identifier, way, had) else {
            self.dropped.no_room += 1;
            return None;
        };

        self.news.push(subnet);
        if let (Some(validation), Some(answer)) = (&mut self.validation, answered) {
            validation.on_answer(now, subnet, way, answer.cookie);
        }
        if let Some(client) = self.clients.get_mut(subnet) {
            if solicits {
                client.takes_ecn = payload.ends_with(&ECN_OPTION);
            } else {
                client.answers = true;
            }
        }
        self.report_duplicate(now, subnet);

        if !solicits && before.is_none() {
            return self.refresh(now, subnet, way);
        }
        let replaced = assigned.filter(|assigned| *assigned != subnet).map(|assigned| self.prefix.address(assigned, 0));
        let advertisement = self.advertisement(subnet, header.src, replaced.or(before))?;
        if advertisement.len() > IPV6_LEN + payload.len() && !self.longer.admits_one(now, MAX_LONGER_ANSWERS) {
            return None;
        }
        self.clients.get_mut(subnet)?.advertised = Some(now);
        Some(advertisement)
    }

    /// Reports two machines that use one client's identity.
    fn report_duplicate(&mut self, now: Duration, subnet: u64) {
        if let Some(client) = self.clients.get_mut(subnet).filter(|client| !client.is_reported)
            && let Some(rival) = client.rival()
        {
            let (prefix, origins) = (self.prefix.address(subnet, 0), [client.way.origin, rival]);
            client.is_reported = self.duplicates.add(now, DuplicateClient { prefix, origins });
        }
    }

    /// Requests the identity of the client at a packet's origin.
    fn identify(&mut self, now: Duration, way: ReturnPath, packet: &[u8]) -> Option<Vec<u8>> {
        let request = identification::request(&[], self.cookie(now, &way))?;
        self.unless_amplifying(now, packet, request)
    }

    /// As [`identify`](Self::identify), for a packet from `source`, whose subnet the answer repeats.
    fn identify_sender(
        &mut self,
        now: Duration,
        way: ReturnPath,
        packet: &[u8],
        source: Ipv6Addr,
        attempt: u64,
    ) -> Option<Vec<u8>> {
        let upper = ((source.to_bits() >> 64) as u64).to_be_bytes();
        let cookie = self.cookie(now, &way);
        let request = if is_by_option(attempt) {
            identification::request_by_option(upper, cookie)?
        } else {
            identification::request(&upper, cookie)?
        };
        self.unless_amplifying(now, packet, request)
    }

    fn cookie(&self, now: Duration, way: &ReturnPath) -> Cookie {
        self.validation.as_ref().map(|validation| validation.cookie(now, way)).unwrap_or_default()
    }

    fn unless_amplifying(&mut self, now: Duration, packet: &[u8], answer: Vec<u8>) -> Option<Vec<u8>> {
        if answer.len() <= packet.len() || self.longer.admits_one(now, MAX_LONGER_ANSWERS) {
            Some(answer)
        } else {
            None
        }
    }

    /// Requests the identity of a client to determine whether it answers at all.
    fn test_identification(&mut self, now: Duration, subnet: u64, packet: &[u8]) -> Option<Vec<u8>> {
        let client = self.clients.get_mut(subnet)?;
        if client.answers || client.test_requests >= MAX_TEST_REQUESTS {
            return None;
        }
        client.test_requests += 1;
        let way = client.way;
        self.identify(now, way, packet)
    }

    /// A router advertisement. `before`: the client's address from another prefix, which is deprecated unless it is in
    /// the same subnet.
    fn advertisement(&self, subnet: u64, to: Ipv6Addr, before: Option<Ipv6Addr>) -> Option<Vec<u8>> {
        let own =
            Prefix { address: self.prefix.address(subnet, 0), valid_s: VALID_S, preferred_s: ROUTER_LIFETIME_S.into() };
        let mut prefixes = vec![own];
        if let Some(address) = before.filter(|address| self.prefix.subnet(*address) != Some(subnet)) {
            prefixes.push(Prefix { address, valid_s: 0, preferred_s: 0 });
        }

        let client = self.clients.get(subnet);
        let mut options = router_address_option(self.prefix.own(), ROUTER_LIFETIME_S.into()).to_vec();
        if client.is_some_and(|client| client.rival().is_some()) {
            options.extend(DUPLICATE_OPTION);
        }
        // Before the router's own metalink, the gateway removes the tunnel's header with its marks.
        if client.is_some_and(|client| client.takes_ecn && client.way.gateway != METALINK) {
            options.extend(ECN_OPTION);
        }

        let advertisement = Advertisement { lifetime_s: ROUTER_LIFETIME_S, mtu: self.mtu, prefixes: &prefixes };
        advertisement.packet_with(ROUTER, to, &options).ok()
    }
}

/// Every second attempt at an identification is for kernels that ignore echo requests.
fn is_by_option(attempt: u64) -> bool {
    attempt > 0 && attempt.is_multiple_of(2)
}

#[cfg(test)]
mod tests;
