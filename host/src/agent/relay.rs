//! The loop that passes packets between the kernel, the tunnels, the switch and the public ports.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::task::Poll;
use std::time::Duration;

use dmux_wire::Ipv6;
use dmux_wire::ethernet::IPV6;
use dmux_wire::internal::AGENT_PORT;
use dmux_wire::ipv4::{Ipv4Packet, UDP};
use dmux_wire::udp::UDP_LEN;
use dmux_wire::{Arp, DMUX_PORT, Ethernet, Ipv4, SHIM_LEN, ethernet};
use ed25519_dalek::SigningKey;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::cable::{AGENT_MAC, CABLE, Cable};
use super::device::InnerDevice;
use super::map::Map;
use super::packets;
use super::public_ports::PublicPorts;
use super::routes::{Hop, Routes};
use super::sites::{PROBE, Sites};
use super::tunnels::{self, BUFFER, Tunnels};

/// Interval of ARP requests to the switch, and the time for which an answer shows that it forwards.
const ASK_SWITCH_EVERY: Duration = Duration::from_millis(100);
const SWITCH_PATIENCE: Duration = Duration::from_millis(350);
const UPKEEP_EVERY: Duration = Duration::from_secs(1);
/// Silence of all sites after which a machine takes another port, in case a NAT has a wrong entry.
const NEW_PORT_AFTER: Duration = Duration::from_secs(15);
/// Datagrams that are read from one socket before the others get their turn.
const BATCH: usize = 64;
/// Maximum clients on this machine whose routers learn of another site at once.
const MAX_CLIENTS: usize = 32;

#[derive(Debug, Clone, Default)]
pub struct State {
    /// The machine of the site that this one uses, while it answers.
    pub nearest: Option<Ipv4Addr>,
    /// A site has a newer map.
    pub is_outdated: bool,
    pub problems: Vec<String>,
    /// Other machines: the inner and the outer address of each, and the bytes from it and to it.
    pub tunnels: Vec<(Ipv4Addr, Option<SocketAddr>, [u64; 2])>,
}

pub struct Relay {
    map: Map,
    kernel: InnerDevice,
    tunnels: Tunnels,
    cable: Option<Cable>,
    /// Those of IPv4 and of IPv6.
    public: [Option<PublicPorts>; 2],
    routes: Routes,
    sites: Sites,
    /// The addresses and shims of this machine's clients.
    clients: VecDeque<([SocketAddrV4; 2], [u8; SHIM_LEN])>,
    started: Instant,
    now: Duration,
    switch_forwards_until: Duration,
    next_arp: Duration,
    next_upkeep: Duration,
    next_port: Duration,
}

impl Relay {
    pub fn open(key: &SigningKey, map: Map) -> io::Result<Self> {
        let mut relay = Self {
            kernel: InnerDevice::create(map.own)?,
            tunnels: Tunnels::open(key)?,
            map,
            cable: None,
            public: [None, None],
            routes: Routes::default(),
            sites: Sites::default(),
            clients: VecDeque::new(),
            started: Instant::now(),
            now: Duration::ZERO,
            switch_forwards_until: Duration::ZERO,
            next_arp: Duration::ZERO,
            next_upkeep: Duration::ZERO,
            next_port: NEW_PORT_AFTER,
        };
        relay.follow_map().map(|()| relay)
    }

    fn follow_map(&mut self) -> io::Result<()> {
        let map = &self.map;
        self.tunnels.set_map(map);
        self.sites.set_map(map);
        if map.site(map.own).is_some() && self.cable.is_none() {
            self.tunnels.socket = tunnels::bind((Ipv4Addr::UNSPECIFIED, AGENT_PORT).into())?;
            self.cable = Some(Cable::create()?);
        }

        let has_one_address = map.site(map.own).is_some_and(|own| own.has_one_address);
        for (public, local) in
            self.public.iter_mut().zip([map.local.map(IpAddr::from), map.ipv6.map(|(local, _)| local.into())])
        {
            let local = local.filter(|_| has_one_address);
            if local != public.as_ref().map(|public| public.local) {
                *public = local.map(PublicPorts::open).transpose()?;
            }
        }
        self.public.iter_mut().flatten().try_for_each(|public| public.set_map(map))?;
        self.kernel.restore(map)
    }

    /// Runs until the sender of the maps is dropped.
    pub async fn run(mut self, mut maps: watch::Receiver<Map>, state: watch::Sender<State>) -> io::Result<()> {
        let [mut outer, mut inner] = [vec![0; BUFFER], vec![0; BUFFER]];
        let mut timer = std::pin::pin!(sleep_until(self.started));
        let mut batch = Vec::new();
        loop {
            let due = self.started + self.tick(&state);
            self.cable.iter_mut().for_each(Cable::flush);
            if due != timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(due);
            }

            let from_public = poll_fn(|cx| {
                let polls = self.public.iter_mut().flatten().flat_map(|public| {
                    [
                        public.poll_tcp(cx, &self.map, &mut outer),
                        public.poll_udp(cx, &self.map, self.sites.is_serving(), &mut inner).map(Vec::from_iter),
                    ]
                });
                polls.fold(Poll::Pending, |all, next| match (all, next) {
                    (Poll::Ready(all), Poll::Ready(next)) => Poll::Ready([all, next].concat()),
                    (Poll::Pending, only) | (only, Poll::Pending) => only,
                })
            });
            tokio::select! {
                packets = from_public => self.pass_all(Hop::Public, packets),
                received = self.kernel.device.receive(|packet| batch.push(packet.to_vec())) => {
                    received?;
                    self.pass_all(Hop::Kernel, std::mem::take(&mut batch));
                }
                _ = self.tunnels.socket.readable() => self.read_tunnels(&mut outer, &mut inner),
                Some(_) = async { Some(self.cable.as_ref()?.readable().await) } => self.read_cable()?,
                () = &mut timer => {}
                changed = maps.changed() => {
                    let Ok(()) = changed else { return Ok(()) };
                    self.map = maps.borrow().clone();
                    self.follow_map()?;
                }
            }
            self.kernel.device.flush();
            // Sockets that are always ready would keep the runtime from looking at the others.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn pass_all(&mut self, from: Hop, packets: Vec<Vec<u8>>) {
        packets.into_iter().for_each(|mut packet| _ = self.pass(from, &mut packet));
    }

    fn read_tunnels(&mut self, outer: &mut [u8], inner: &mut [u8]) {
        self.now = self.started.elapsed();
        for _ in 0..BATCH {
            let Ok((length, from)) = self.tunnels.socket.try_recv_from(outer) else { break };
            if let Some((machine, packet)) = self.tunnels.receive(self.now, from, &outer[..length], inner) {
                self.pass(Hop::Tunnel(machine), packet);
            }
        }
    }

    fn read_cable(&mut self) -> io::Result<()> {
        let Some(cable) = &mut self.cable else { return Ok(()) };
        let mut packets = Vec::new();
        for _ in 0..BATCH {
            let has_more = cable.receive(|ether_type, packet| {
                self.switch_forwards_until = self.started.elapsed() + SWITCH_PATIENCE;
                if matches!(ether_type, ethernet::IPV4 | IPV6) {
                    packets.push(packet.to_vec());
                }
            })?;
            if !has_more || packets.len() >= BATCH {
                break;
            }
        }

        self.pass_all(Hop::Switch, packets);
        Ok(())
    }

    /// `None` if the packet is dropped.
    fn pass(&mut self, from: Hop, bytes: &mut [u8]) -> Option<()> {
        // IPv6 passes only between the machine's address and its own switch.
        match (from, Ipv6::parse(bytes)) {
            (Hop::Public, Ok(_)) => return self.send_to_switch(IPV6, bytes),
            (Hop::Switch, Ok((Ipv6 { src, dst, next_header, .. }, payload))) => {
                return self.public[1].as_ref()?.send(&self.map, [src.into(), dst.into()], next_header, payload);
            }
            _ => {}
        }

        packets::clamp_mss(bytes);
        let packet = Ipv4::parse(bytes).ok()?;
        match from {
            Hop::Tunnel(machine) if packet.header.protocol == PROBE => {
                return self.tunnels.send(machine, &self.sites.on_probe(self.now, &self.map, machine, packet.payload)?);
            }
            Hop::Tunnel(machine) => self.sites.on_traffic(machine),
            Hop::Kernel => self.remember_client(&packet),
            _ => {}
        }

        let nearest =
            if packet.header.dst == self.map.registration { self.sites.registrar } else { self.sites.nearest };
        match self.routes.next_hop(&self.map, nearest, from, &packet)? {
            Hop::Kernel => self.kernel.device.send(bytes),
            Hop::Public if packet.header.is_fragment() => return None,
            Hop::Public => {
                let Ipv4 { src, dst, protocol, .. } = packet.header;
                self.public[0].as_ref()?.send(&self.map, [src.into(), dst.into()], protocol, packet.payload)?;
            }
            Hop::Switch => self.send_to_switch(ethernet::IPV4, bytes)?,
            Hop::Tunnel(machine) => {
                self.sites.on_traffic(machine);
                self.tunnels.send(machine, bytes).or_else(|| self.detour(from, bytes))?;
            }
        }
        Some(())
    }

    fn send_to_switch(&mut self, ether_type: u16, packet: &[u8]) -> Option<()> {
        let mut frame = Vec::with_capacity(32 + packet.len());
        Ethernet { dst: self.map.switch_mac, src: AGENT_MAC, vlan: None, ether_type }.emit(&mut frame);
        frame.extend_from_slice(packet);
        self.cable.as_mut().map(|cable| cable.send(&frame))
    }

    /// Sends a packet of this machine through any other site, because the direct tunnel is not open yet.
    fn detour(&mut self, from: Hop, packet: &[u8]) -> Option<()> {
        let other = self
            .map
            .sites
            .iter()
            .find(|site| !matches!(from, Hop::Tunnel(_)) && self.sites.answers(self.now, site.machine))?;
        self.tunnels.send(other.machine, packet)
    }

    fn remember_client(&mut self, packet: &Ipv4Packet<'_>) {
        let ends = packets::ends(packet);
        if (packet.header.protocol, ends[1]) == (UDP, SocketAddrV4::new(self.map.service, DMUX_PORT))
            && let Some(&shim) = packet.payload.get(UDP_LEN..).and_then(<[u8]>::first_chunk)
            && !self.clients.contains(&(ends, shim))
        {
            self.clients.push_front((ends, shim));
            self.clients.truncate(MAX_CLIENTS);
        }
    }

    /// Returns when to call again.
    fn tick(&mut self, state: &watch::Sender<State>) -> Duration {
        let now = self.started.elapsed();
        self.now = now;
        let before = self.sites.nearest;
        for (machine, probe) in self.sites.tick(now, &self.map, now < self.switch_forwards_until) {
            self.tunnels.send(machine, &probe);
            if let Some(outer) =
                self.map.site(machine).and_then(|site| site.outer).filter(|_| !self.sites.answers(now, machine))
            {
                self.tunnels.dial(now, machine, outer);
            }
        }
        for (machine, notice) in self.sites.notices(now, &self.map) {
            self.tunnels.send(machine, &notice);
        }
        if self.sites.nearest != before {
            // A router learns a client's return path from its keepalive.
            let keepalives = self.clients.iter().filter_map(|([from, to], shim)| packets::datagram(*from, *to, shim));
            self.pass_all(Hop::Kernel, keepalives.collect());
            self.next_upkeep = now;
        }

        let switch = self.map.site(self.map.own).zip(self.cable.as_mut());
        let has_switch = switch.is_some();
        if let Some((own, cable)) = switch.filter(|_| now >= self.next_arp) {
            self.next_arp = now + ASK_SWITCH_EVERY;
            cable.send(&Arp::request(AGENT_MAC, self.map.own, own.gateway).frame());
        }
        let next_arp = has_switch.then_some(self.next_arp);
        if now >= self.next_upkeep || self.sites.is_outdated && !state.borrow().is_outdated {
            self.next_upkeep = now + UPKEEP_EVERY;
            state.send_replace(self.upkeep(now));
        }
        next_arp.into_iter().chain(self.sites.due()).fold(self.next_upkeep, Duration::min)
    }

    fn upkeep(&mut self, now: Duration) -> State {
        self.tunnels.tick(now);
        let nearest = self.sites.nearest.filter(|site| *site == self.map.own || self.sites.answers(now, *site));
        if nearest.is_some() || self.cable.is_some() {
            self.next_port = now + NEW_PORT_AFTER;
        } else if now >= self.next_port
            && let Ok(socket) = tunnels::bind((Ipv4Addr::UNSPECIFIED, 0).into())
        {
            self.next_port = now + NEW_PORT_AFTER;
            self.tunnels.socket = socket;
        }

        let mut problems: Vec<_> = self.public.iter().flatten().flat_map(PublicPorts::problems).collect();
        problems.extend(
            self.kernel
                .restore(&self.map)
                .err()
                .map(|error| format!("the routes to the agent's device cannot be set: {error}")),
        );
        if let Some(Err(error)) = self.cable.as_mut().map(Cable::restore) {
            problems.push(format!("the interface {CABLE} cannot be created again: {error}"));
        }
        if self.cable.is_some() && now > self.switch_forwards_until + NEW_PORT_AFTER {
            problems.push(format!("its switch does not answer the agent; it needs the port await:{CABLE}"));
        }
        State { nearest, is_outdated: self.sites.is_outdated, problems, tunnels: self.tunnels.counts() }
    }
}
