//! The decisions of the relay, without IO or clock. The relay passes in packets and the time, and does what it is told.
//!
//! ```text
//!   packet ─▶ parse ─┬─▶ `flows`: an answer? ─▶ `routes`: where to? ─▶ `policy`: allowed? ─▶ `flows`: note it
//!                    └─▶ `probe` ─┬─▶ `sites`: which site is the nearest?
//!                                 ├─▶ `mtus`: how long may a tunnel's packets be?
//!                                 └─▶ `port_tests`: do servers reach the public ports?
//! ```
//!
//! A *site* is a gateway's machine, and a *visitor* a host outside the network. A visitor's *entrance* is the site
//! through which it has come. Machines are known by their *inner* addresses, which they use inside the tunnels. The
//! tunnels end at the sites' *outer* addresses.
//!
//! The *relay* is the agent's loop. It passes packets between *hops*: this machine's kernel, the tunnels to other
//! machines, and at a site also the gateway's switch and the public ports. The *map* lists the network's machines. It
//! is *disputed* while a site that answers has another list of sites. A *direct member* is a server that has its
//! group's address itself, and to which a switch tunnels the visitors' packets. *Probes* are requests and answers
//! between agents, inside their tunnels. The *shim* is dmux's header in the datagrams of clients.
//!
//! A *group* is an anycast address that servers, its *members*, share. A *client* tunnels another protocol's packets to
//! the *service* address, and the switch hands them to that protocol's *router*. Routers and members announce
//! themselves at the *registration* address. Both addresses are anycast: each site's switch has them.

mod flows;
mod mtus;
mod policy;
mod port_tests;
mod probe;
mod routes;
mod sites;
#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use dmux_mechanisms::{Liveness, Patience, SourceLimiter, Verdict as Life};
use dmux_wire::internal::ip_packet::{Content, Flow, Packet};
use dmux_wire::{DMUX_PORT, Ipv4Prefix, SHIM_LEN, Udp};

use self::flows::Flows;
use self::mtus::{MtuProbe, Mtus};
use self::policy::{Crossing, Permit};
use self::port_tests::PortTests;
pub(super) use self::probe::Probe;
use self::probe::{PROBE_PROTOCOL, Sender};
pub(super) use self::routes::Hop;
use self::routes::Route;
use self::sites::Sites;
use super::batch::emit_datagram;
use super::drops::{DropCause, DropLog, DropReason};
use super::map::{Map, OwnPorts};
use super::port_test_results::TestOrders;
use super::status::RelayStatus;

/// Interval of ARP requests to the switch. Any frame answers them.
const ASK_SWITCH_EVERY: Duration = Duration::from_millis(100);
/// Silence of the switch after which machines prefer other sites, and after which it is reported.
const SWITCH_PATIENCE: Patience =
    Patience { suspect_after: Duration::from_millis(250), dead_after: Duration::from_secs(15) };
const UPKEEP_EVERY: Duration = Duration::from_secs(1);
/// Time without any site after which a machine takes another port, in case a NAT has a wrong entry.
const NEW_PORT_AFTER: Duration = Duration::from_secs(15);
/// Maximum clients on this machine whose routers learn of another site at once.
const MAX_CLIENTS: usize = 32;
/// Packets in a second that pass by [`Permit::AtLowRate`]: from one hop, and from all.
const LOW_RATE: u32 = 500;
const LOW_RATE_OF_ALL: u32 = 5000;

/// What to do with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Forward(Hop),
    /// It was a probe. `instance` is the random number of its sender's run. A request gets an answer.
    Probe {
        machine: Ipv4Addr,
        instance: Option<u64>,
        answer: Option<Probe>,
    },
}

/// What to do at a deadline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Probe {
        machine: Ipv4Addr,
        probe: Probe,
    },
    /// Start a handshake with a site that does not answer.
    Dial {
        machine: Ipv4Addr,
        outer: IpAddr,
    },
    /// Pass this packet as if the kernel had sent it.
    Keepalive(Vec<u8>),
    /// Send an ARP request for this address to the switch.
    AskSwitch(Ipv4Addr),
    /// Give the tunnels another UDP port.
    ChangePort,
    /// Run the tunnels' timers, repair the devices, and report the status.
    Upkeep,
}

/// A `dmux client` on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Client {
    flow: Flow,
    /// The header after UDP in its packets, which names their protocol and provider.
    shim: [u8; SHIM_LEN],
}

/// The state of the relay.
pub(super) struct Core {
    map: Map,
    /// The sites that this machine reaches over IPv6: their outer addresses, by their inner ones.
    pub over_ipv6: BTreeMap<Ipv4Addr, Ipv6Addr>,
    /// The ports at which this machine's servers and routers take packets from switches. `None`: all ports.
    pub own_ports: Option<OwnPorts>,
    /// The further addresses from which this site's switch sends to members.
    pub flow_addresses: Option<Ipv4Prefix>,
    /// The number by which others tell this agent from one with the same key.
    pub instance: u64,
    sites: Sites,
    mtus: Mtus,
    port_tests: PortTests,
    /// The flows from visitors to services and groups.
    visits: Flows,
    /// The flows from this machine's programs. They have their own table, so that no flood of visitors evicts them.
    own_flows: Flows,
    /// Limits the packets that the policy lets pass only at a low rate.
    low_rate: SourceLimiter<Hop>,
    /// The newest first.
    clients: VecDeque<Client>,
    drops: DropLog<DropCause>,
    /// Whether this site's switch answers.
    switch: Liveness,
    has_switch_answered: bool,
    /// The [`deadline`](Self::deadline) after the last tick.
    next_tick: Duration,
    was_map_disputed: bool,
    next_arp: Duration,
    next_upkeep: Duration,
    /// When the tunnels take another port, unless a site answers before.
    next_port_change: Duration,
}

impl Core {
    /// Time counts from this call.
    pub fn new(map: Map) -> Self {
        let mut sites = Sites::default();
        sites.set_map(&map);
        Self {
            map,
            over_ipv6: BTreeMap::new(),
            own_ports: None,
            flow_addresses: None,
            instance: 0,
            sites,
            mtus: Mtus::default(),
            port_tests: PortTests::default(),
            visits: Flows::default(),
            own_flows: Flows::default(),
            low_rate: SourceLimiter::new(LOW_RATE, LOW_RATE_OF_ALL),
            clients: VecDeque::new(),
            drops: DropLog::default(),
            switch: Liveness::new(SWITCH_PATIENCE),
            has_switch_answered: false,
            next_tick: Duration::MAX,
            was_map_disputed: false,
            next_arp: Duration::ZERO,
            next_upkeep: Duration::ZERO,
            next_port_change: NEW_PORT_AFTER,
        }
    }

    pub fn map(&self) -> &Map {
        &self.map
    }

    /// Takes a new map, and forgets what it no longer has.
    pub fn set_map(&mut self, map: Map) {
        self.sites.set_map(&map);
        self.mtus.set_map(&map);
        self.port_tests.set_map(&map);
        self.drops.retain(|cause| cause.machine.is_none_or(|machine| map.peers.contains_key(&machine)));
        self.map = map;
    }

    /// The next tick sends what is new in the orders for tests of the public ports. A site cannot see a firewall before
    /// these ports, so the members' agents try them from outside, and probes carry the results.
    pub fn order_tests(&mut self, orders: TestOrders) {
        self.port_tests.set_orders(&self.map, orders);
    }

    /// Decides about a received packet. The caller passes an error on to [`on_drop`](Self::on_drop).
    pub fn on_packet(&mut self, now: Duration, from: Hop, packet: &Packet<'_>) -> Result<Verdict, DropReason> {
        if let Hop::Tunnel(machine) = from
            && packet.flow.protocol == PROBE_PROTOCOL
        {
            return Ok(self.on_probe(now, machine, Probe::parse(packet.payload)?));
        }

        let to = self.admit(now, from, packet)?;
        self.note_request(now, from, packet);
        if let Hop::Tunnel(machine) = from {
            self.sites.on_packet(now, machine);
        }
        for hop in [from, to] {
            if let Hop::Tunnel(machine) = hop {
                self.sites.probe_often(machine);
                self.mtus.on_traffic(now, machine, packet.payload.len());
            }
        }
        Ok(Verdict::Forward(to))
    }

    fn on_probe(&mut self, now: Duration, machine: Ipv4Addr, probe: Probe) -> Verdict {
        // A site that was silent answers again, perhaps over another path, so its MTU is measured anew.
        if probe.is_answer && !self.sites.answers(now, machine) {
            self.mtus.restart(now, machine);
        }
        self.mtus.on_probe(now, &self.map, machine, probe);
        if probe.is_answer {
            self.port_tests.on_answer(machine);
        } else if let Some(message) = probe.test {
            self.port_tests.on_message(now, &self.map, machine, message);
        }

        let answer = self.sites.on_probe(now, machine, probe).map(|answer| self.with_sender(machine, answer));
        Verdict::Probe { machine, instance: probe.sender.map(|sender| sender.instance), answer }
    }

    /// Adds what each probe to a machine says about this agent.
    fn with_sender(&self, to: Ipv4Addr, probe: Probe) -> Probe {
        Probe { sender: Some(Sender { instance: self.instance, mtu: self.mtus.of(to) }), ..probe }
    }

    /// The MTU of a hop that is a tunnel, once it is known.
    pub fn mtu(&self, hop: Hop) -> Option<u16> {
        match hop {
            Hop::Tunnel(machine) => self.mtus.of(machine),
            Hop::Kernel | Hop::Switch | Hop::Public => None,
        }
    }

    /// Routes a packet and applies the policy. Returns the next hop if it may pass. An answer keeps its flow alive.
    fn admit(&mut self, now: Duration, from: Hop, packet: &Packet<'_>) -> Result<Hop, DropReason> {
        let map = &self.map;
        let destination = packet.flow.destination.ip();

        // Only a switch unwraps a tunnelled answer. For any other receiver, the tunnel itself would be the packet.
        let answer = match packet.tunnelled() {
            Some(inner) if site_of_gateway(map, destination).is_some() => inner,
            _ => *packet,
        };
        let flows = if destination == map.own { &mut self.own_flows } else { &mut self.visits };
        let entrance = answer.answered_flow().and_then(|flow| flows.entrance(now, flow));

        // The nearest site may take no registrations, which then go to the nearest one that does.
        let nearest = if destination == map.registration { self.sites.registration_site } else { self.sites.nearest };
        let to = Route { map, from, nearest, entrance }.next_hop(destination)?;

        // A machine does not judge its own packets. Its site must do that anyway, and can tell the operator.
        if from != Hop::Kernel || map.is_site(map.own) {
            let is_answer = entrance.is_some();
            let own_ports = self.own_ports.as_ref();
            let crossing =
                Crossing { map, flow_addresses: self.flow_addresses, own_ports, from, to, packet, is_answer };
            let permit = crossing.decide()?;
            if permit == Permit::AtLowRate && !self.low_rate.admit(now, from, 1) {
                return Err(DropReason::TooManyUnknownConnections);
            }
        }

        if let Some(entrance) = entrance {
            flows.on_answer(now, &answer, entrance);
        }
        Ok(to)
    }

    /// Notes a permitted packet, so that its answers will pass.
    fn note_request(&mut self, now: Duration, from: Hop, packet: &Packet<'_>) {
        let own = self.map.own;
        match from {
            Hop::Public => self.visits.on_request(now, packet, own),
            Hop::Kernel if packet.flow.source.ip() == own => {
                self.own_flows.on_request(now, packet, own);
                self.note_client(packet);
            }
            // A direct member joins from its group's address, which tests the path of its answers to visitors. The
            // gateway's answer goes to the same port of its inner address, so the flow is noted with that source.
            Hop::Kernel if packet.content == Content::Udp && packet.flow.destination.port() == DMUX_PORT => {
                let source = SocketAddr::from((own, packet.flow.source.port()));
                self.own_flows.on_request(now, &Packet { flow: Flow { source, ..packet.flow }, ..*packet }, own);
            }
            Hop::Kernel => {}
            Hop::Switch | Hop::Tunnel(_) => self.note_tunnelled_visit(now, packet),
        }
    }

    /// Notes a visitor's packet that a switch tunnels to a direct member or to another switch. The policy has verified
    /// the tunnel's source.
    fn note_tunnelled_visit(&mut self, now: Duration, packet: &Packet<'_>) {
        let Some(visit) = packet.tunnelled() else { return };
        let Some(site) = site_of_gateway(&self.map, packet.flow.source.ip()) else { return };

        // A switch offers the segment of a connection that it does not know to the other switches in turn. It counts
        // these steps in the upper byte of the tunnel's IPv4 identification: odd on the way to another switch, and even
        // when that switch hands the segment back (p4src/arch/v1model/second_chance.p4). Other tunnels have 0 there.
        let [step, _] = packet.identification.to_be_bytes();
        let is_handed_back = step != 0 && step.is_multiple_of(2);
        // Its source is then the site that was tried, and not the visitor's entrance.
        if is_handed_back {
            return;
        }

        // This site's switch also passes on the visitors who have entered at another site.
        let entrance = if site == self.map.own { self.visits.entrance(now, visit.flow).unwrap_or(site) } else { site };
        self.visits.on_request(now, &visit, entrance);
    }

    /// Remembers the client that has sent this packet, if one has, for a keepalive after a change of the nearest site.
    fn note_client(&mut self, packet: &Packet<'_>) {
        let service = SocketAddr::from((self.map.service, DMUX_PORT));
        if packet.content != Content::Udp || packet.flow.destination != service {
            return;
        }
        let Ok((_, payload)) = Udp::parse_header(packet.payload) else { return };
        let Some(&shim) = payload.first_chunk() else { return };

        let client = Client { flow: packet.flow, shim };
        if !self.clients.contains(&client) {
            self.clients.push_front(client);
            self.clients.truncate(MAX_CLIENTS);
        }
    }

    /// Counts a packet that this core or the relay has dropped.
    pub fn on_drop(&mut self, now: Duration, from: Hop, reason: DropReason) {
        let machine = match from {
            Hop::Tunnel(machine) if reason.is_violation() => Some(machine),
            _ => None,
        };
        self.drops.add(now, DropCause { reason, machine });
    }

    /// Notes that the switch has sent a frame of any kind.
    pub fn on_switch_frame(&mut self, now: Duration) {
        self.switch.heard(now);
        self.has_switch_answered = true;
    }

    /// A site that can pass on a packet whose direct tunnel is not open. A packet takes one detour at most.
    pub fn detour(&self, now: Duration, from: Hop) -> Option<Ipv4Addr> {
        if matches!(from, Hop::Tunnel(_)) {
            return None;
        }
        self.map.sites.iter().map(|site| site.machine).find(|site| self.sites.answers(now, *site))
    }

    /// To be called after each batch of packets, and at the [`deadline`](Self::deadline).
    pub fn tick(&mut self, now: Duration) -> Vec<Action> {
        let mut actions = Vec::new();

        // If this tick is late, the delay does not count as the others' silence.
        self.sites.excuse_own_delay(now, self.next_tick);
        self.switch.woke(now, self.next_tick);

        let before = self.sites.nearest;
        let own_switch_answers = self.has_switch_answered && self.switch.verdict(now) == Life::Alive;
        self.sites.choose_nearest(now, &self.map, own_switch_answers);
        let has_new_nearest = self.sites.nearest != before;
        if has_new_nearest {
            self.send_keepalives(&mut actions);
        }
        let has_new_mtu = self.settle_mtus(now);
        self.probe_sites(now, &mut actions);

        let own_site = self.map.site(self.map.own);
        if let Some(own) = own_site
            && now >= self.next_arp
        {
            self.next_arp = now + ASK_SWITCH_EVERY;
            self.switch.asked(now);
            actions.push(Action::AskSwitch(own.gateway));
        }

        // A site keeps its port, because the other machines know it.
        if own_site.is_some() || self.site_in_use(now).is_some() {
            self.next_port_change = now + NEW_PORT_AFTER;
        } else if now >= self.next_port_change {
            self.next_port_change = now + NEW_PORT_AFTER;
            actions.push(Action::ChangePort);
        }

        let is_disputed = self.sites.is_map_disputed(now);
        let has_news = has_new_nearest || has_new_mtu || is_disputed != self.was_map_disputed;
        self.was_map_disputed = is_disputed;
        if has_news || now >= self.next_upkeep {
            self.next_upkeep = now + UPKEEP_EVERY;
            actions.push(Action::Upkeep);
        }

        self.next_tick = self.deadline().max(now);
        actions
    }

    /// A router learns a client's new return path from a keepalive, which is a shim without a packet. It is sent in the
    /// client's name, and so passes the new nearest site.
    fn send_keepalives(&self, actions: &mut Vec<Action>) {
        for Client { flow, shim } in &self.clients {
            let mut packet = Vec::new();
            if emit_datagram(flow.source, flow.destination, shim, &mut packet).is_ok() {
                actions.push(Action::Keepalive(packet));
            }
        }
    }

    /// Returns whether a tunnel's MTU has changed.
    fn settle_mtus(&mut self, now: Duration) -> bool {
        let changed = self.mtus.settle(now);
        for site in &changed {
            // The next probe reports the MTU to the site, so it should come soon.
            self.sites.probe_often(*site);
        }
        !changed.is_empty()
    }

    fn probe_sites(&mut self, now: Duration, actions: &mut Vec<Action>) {
        for MtuProbe { site, length } in self.mtus.probes(now) {
            let probe = Probe { echo_length: Some(length), ..self.sites.request(now) };
            actions.push(Action::Probe { machine: site, probe: self.with_sender(site, probe) });
        }

        for (machine, message) in self.port_tests.take_due(now) {
            let probe = Probe { test: Some(message), health: self.sites.own_health, ..self.sites.request(now) };
            actions.push(Action::Probe { machine, probe: self.with_sender(machine, probe) });
        }

        for (machine, probe) in self.sites.take_due_requests(now, &self.map) {
            actions.push(Action::Probe { machine, probe: self.with_sender(machine, probe) });
            if let Some(outer) = self.outer_address(machine)
                && !self.sites.answers(now, machine)
            {
                actions.push(Action::Dial { machine, outer });
            }
        }
    }

    /// Where a site is dialled. `None` for other machines, and while the site's name is not resolved.
    fn outer_address(&self, machine: Ipv4Addr) -> Option<IpAddr> {
        match self.over_ipv6.get(&machine) {
            Some(address) => Some(IpAddr::V6(*address)),
            None => self.map.site(machine)?.outer.map(IpAddr::V4),
        }
    }

    /// When to call [`tick`](Self::tick) at the latest.
    pub fn deadline(&self) -> Duration {
        let deadline =
            self.sites.next_probe_at().into_iter().chain(self.mtus.due()).fold(self.next_upkeep, Duration::min);
        if self.map.is_site(self.map.own) { deadline.min(self.next_arp) } else { deadline }
    }

    /// Whether this machine is a site that takes clients.
    pub fn takes_clients(&self) -> bool {
        self.sites.own_health.takes_clients()
    }

    /// Whether this machine is a site whose switch has not answered for long.
    pub fn misses_switch(&self, now: Duration) -> bool {
        self.map.is_site(self.map.own) && self.switch.verdict(now) == Life::Dead
    }

    fn site_in_use(&self, now: Duration) -> Option<Ipv4Addr> {
        self.sites.nearest.filter(|site| *site == self.map.own || self.sites.answers(now, *site))
    }

    /// The status, to which the relay adds its tunnels and problems.
    pub fn status(&self, now: Duration) -> RelayStatus {
        RelayStatus {
            nearest: self.site_in_use(now),
            is_map_disputed: self.sites.is_map_disputed(now),
            silent_sites: self.sites.silent(now),
            drops: self.drops.counts(now),
            tests: self.port_tests.news(now),
            ..RelayStatus::default()
        }
    }
}

/// The inner address of the site whose switch has this address.
fn site_of_gateway(map: &Map, address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => map.site_of_gateway(address).map(|site| site.machine),
        IpAddr::V6(_) => None,
    }
}
