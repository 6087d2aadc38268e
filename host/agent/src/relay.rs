//! The agent's loop, which passes packets between four kinds of *hops*. `core` decides where a packet goes and whether
//! it may; this file reads, adapts and writes it. `dmux agent` calls [`run_relay`].
//!
//! ```text
//!  Hop::Kernel  this machine's programs, by a TUN device ◀─┐           ┌─▶ the switch, by the cable     Hop::Switch
//!                                                          ├─ forward ─┤
//!  Hop::Tunnel  another machine, by WireGuard ◀────────────┘           └─▶ visitors, at public ports    Hop::Public
//! ```
//!
//! Only a *site*, the machine of a gateway, has the two hops on the right. *Visitors* are the hosts outside the
//! network. The *map* lists the machines, and changes while the loop runs. *Directions* are a map with further facts,
//! such as the ports of this machine's servers.
//!
//! The *cable* is a TAP interface that the gateway's switch uses as a port. A site *with one address* has no address
//! for its switch, so visitors come to *public ports* at the machine's own. A *member* is a server in an anycast group.
//! *Probes* are the messages by which agents measure their tunnels. *Large segments* are TCP segments above the MSS.

use std::future::{pending, poll_fn};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use dmux_host_base::udp::Path;
use dmux_wire::internal::AGENT_PORT;
use dmux_wire::internal::ip_packet::Packet;
use dmux_wire::ipv4::IPV4_LEN;
use dmux_wire::{Arp, Ipv4, Ipv4Prefix};
use ed25519_dalek::SigningKey;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::batch::{BATCH, Batch};
use super::cable::{AGENT_MAC, CABLE, Cable};
use super::core::{Action, Core, Hop, Probe, Verdict};
use super::device::InnerDevice;
use super::drops::DropReason;
use super::guard::SourceGuard;
use super::kept_listeners::KeptListeners;
use super::kernel_forwarding::KernelForwarding;
use super::large_segments;
use super::map::{Directions, Map};
use super::packet::{SPARE_ADDRESS, clamp_mss, rewrite_segment};
use super::port_translation::PortTranslation;
use super::public_ports::PublicPorts;
use super::sockets::BUFFER;
use super::status::RelayStatus;
use super::tunnels::{ANY_PORT, Received, Tunnels};

/// Datagrams that are read from the tunnels before the other sources get their turn: a few full batches of one stream.
const MAX_DATAGRAMS: usize = 4 * BATCH;

/// Passes a machine's packets until the sender of the maps is dropped. At a site, `flow_addresses` are the further
/// addresses from which its switch sends to members.
pub async fn run_relay(
    key: &SigningKey,
    flow_addresses: Option<Ipv4Prefix>,
    kept: KeptListeners,
    maps: watch::Receiver<Directions>,
    report: impl FnMut(RelayStatus),
) -> io::Result<()> {
    let first = maps.borrow().clone();
    let mut relay = Relay::open_with(key, first, kept)?;
    relay.core.flow_addresses = flow_addresses;
    relay.serve(maps, report).await
}

/// The devices and sockets of an agent.
pub struct Relay {
    core: Core,
    kernel: InnerDevice,
    /// The firewall rules against forged inner addresses.
    guard: SourceGuard,
    /// For servers that listen at another port than their group's.
    translation: PortTranslation,
    tunnels: Tunnels,
    /// Only at a site.
    cable: Option<Cable>,
    /// Only at a site with one address: the ports of each address family.
    public: Vec<PublicPorts>,
    /// The listeners of the public TCP ports that systemd holds across restarts.
    kept: KeptListeners,
    /// Whether the kernel can send the segments to visitors, which is faster than a raw socket.
    forwarding: KernelForwarding,
    /// Whether the cable is the switch's only port. Only then may segments on it exceed the MSS, because all return
    /// here.
    cable_is_only_port: bool,
    /// The ordinary TCP segments into which one large segment is cut. They are not the fragments of the module `parts`.
    parts: Batch,
    scratch: Vec<u8>,
    /// The zero of the core's time.
    started: Instant,
}

impl Relay {
    /// Creates the devices. Requires CAP_NET_ADMIN and CAP_NET_RAW, and a tokio runtime.
    pub fn open(key: &SigningKey, map: Map) -> io::Result<Self> {
        Self::open_with(key, map.into(), KeptListeners::default())
    }

    fn open_with(key: &SigningKey, directions: Directions, kept: KeptListeners) -> io::Result<Self> {
        let mut relay = Self {
            kernel: InnerDevice::create(directions.map.own)?,
            guard: SourceGuard::default(),
            translation: PortTranslation::default(),
            tunnels: Tunnels::open(key)?,
            core: Core::new(directions.map.clone()),
            cable: None,
            public: Vec::new(),
            kept,
            forwarding: KernelForwarding::default(),
            cable_is_only_port: false,
            parts: Batch::default(),
            scratch: Vec::new(),
            started: Instant::now(),
        };
        relay.core.instance = rand::random();
        relay.apply_directions(directions)?;
        Ok(relay)
    }

    /// Adapts the core, the tunnels, the devices and the ports to a new map.
    fn apply_directions(&mut self, directions: Directions) -> io::Result<()> {
        let Directions { map, over_ipv6, own_ports, is_only_port, tests } = directions;
        self.cable_is_only_port = is_only_port;
        self.translation.set_servers(own_ports.as_ref().map_or(&[], |ports| &ports.servers));
        self.core.set_map(map);
        self.core.order_tests(tests);
        self.core.over_ipv6 = over_ipv6;
        self.core.own_ports = own_ports;
        // The next upkeep tries again, and reports the failure.
        let _ = self.update_guard();

        let map = self.core.map();
        self.tunnels.set_map(map);
        if map.is_site(map.own) && self.cable.is_none() {
            self.tunnels.bind(AGENT_PORT)?;
            self.cable = Some(Cable::create()?);
        }

        self.update_public_ports()?;
        self.kernel.restore(self.core.map())
    }

    /// Opens and closes public ports as the map says.
    fn update_public_ports(&mut self) -> io::Result<()> {
        let map = self.core.map();
        let addresses = public_addresses(map);
        self.public.retain(|ports| addresses.contains(&ports.local));
        for local in addresses {
            if self.public.iter().all(|ports| ports.local != local) {
                self.public.push(PublicPorts::open(local)?);
            }
        }

        for ports in &mut self.public {
            ports.set_map(map, &mut self.kept)?;
        }
        self.kept.keep_only(&self.public.iter().flat_map(PublicPorts::listeners).collect());
        Ok(())
    }

    fn update_guard(&mut self) -> io::Result<()> {
        let router_ports = self.core.own_ports.as_ref().map_or(&[][..], |ports| &ports.routers);
        self.guard.update(self.core.map(), router_ports)
    }

    /// Runs until the sender of the maps is dropped. Each round does what is due, writes what the last round has
    /// queued, and then reads one source.
    pub(super) async fn serve(
        mut self,
        mut maps: watch::Receiver<impl Clone + Into<Directions>>,
        mut report: impl FnMut(RelayStatus),
    ) -> io::Result<()> {
        let mut received = vec![0; BUFFER];
        let mut datagram = vec![0; BUFFER];
        let mut decrypted = vec![0; BUFFER];
        let mut batch = Batch::default();
        let mut from_public = Batch::default();
        let mut timer = pin!(sleep_until(self.started));
        loop {
            let now = self.started.elapsed();
            for action in self.core.tick(now) {
                self.perform(now, action, &mut report);
            }

            self.tunnels.flush().await;
            self.kernel.device.flush();
            if let Some(cable) = &mut self.cable {
                cable.flush();
            }

            let due = self.started + self.core.deadline();
            if due != timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(due);
            }

            // Another port of the switch could not carry large segments.
            from_public.keeps_large_segments = self.cable_is_only_port;

            // Sockets that are always ready would keep the runtime from looking at the others.
            tokio::task::coop::consume_budget().await;
            tokio::select! {
                () = poll_fn(|cx| poll_public(cx, &mut self.public, &self.core, &mut received, &mut from_public)) => {
                    self.forward_batch(Hop::Public, &mut from_public);
                }
                result = self.kernel.device.receive(|packet| batch.push(packet)) => {
                    result?;
                    self.read_rest_of_kernel(&mut batch)?;
                    self.forward_batch(Hop::Kernel, &mut batch);
                }
                first = self.tunnels.socket.receive_from(&mut datagram) => {
                    let (from, range) = first?;
                    self.read_tunnels(from, range.end, &mut datagram, &mut decrypted);
                }
                _ = readable(self.cable.as_ref()) => self.read_cable(&mut batch)?,
                () = &mut timer => {}
                changed = maps.changed() => {
                    let Ok(()) = changed else { return Ok(()) };
                    let directions = maps.borrow().clone().into();
                    self.apply_directions(directions)?;
                }
            }
        }
    }

    /// Adds the packets that wait in the device, so that they share the system calls of their next hop.
    fn read_rest_of_kernel(&mut self, batch: &mut Batch) -> io::Result<()> {
        while !batch.is_full() {
            let receive = pin!(self.kernel.device.receive(|packet| batch.push(packet)));
            // The future is polled once, because this must not wait.
            match receive.poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => result?,
                Poll::Pending => break,
            }
        }
        Ok(())
    }

    /// Passes on the datagram of this length in the buffer, and those that the socket has received with it.
    fn read_tunnels(&mut self, mut from: Path, mut length: usize, buffer: &mut [u8], decrypted: &mut [u8]) {
        let now = self.started.elapsed();
        for count in 1.. {
            match self.tunnels.receive(now, from, &buffer[..length], decrypted) {
                Ok(Received::Packet { machine, packet }) => {
                    self.forward_or_count_drop(now, Hop::Tunnel(machine), packet);
                }
                Ok(Received::NoPacket) => {}
                // The sender is not known, so the drop counts against no machine's tunnel.
                Err(reason) => self.core.on_drop(now, Hop::Public, reason),
            }

            if count == MAX_DATAGRAMS {
                break;
            }
            let Some((next_from, range)) = self.tunnels.socket.next_from(buffer) else { break };
            from = next_from;
            length = range.end;
        }
    }

    fn read_cable(&mut self, batch: &mut Batch) -> io::Result<()> {
        let Some(cable) = &mut self.cable else { return Ok(()) };
        let frames = cable.receive(batch)?;
        if frames > 0 {
            self.core.on_switch_frame(self.started.elapsed());
        }
        self.forward_batch(Hop::Switch, batch);
        Ok(())
    }

    fn forward_batch(&mut self, from: Hop, batch: &mut Batch) {
        let now = self.started.elapsed();
        batch.drain(|packet| self.forward_or_count_drop(now, from, packet));
        for reason in batch.dropped.drain(..) {
            self.core.on_drop(now, from, reason);
        }
    }

    fn forward_or_count_drop(&mut self, now: Duration, from: Hop, bytes: &mut [u8]) {
        if let Err(reason) = self.forward(now, from, bytes) {
            tracing::debug!(?from, ?reason, flow = ?Packet::parse(bytes).map(|packet| packet.flow), "a packet is dropped");
            self.core.on_drop(now, from, reason);
        }
    }

    /// Asks the core about a packet, and delivers it.
    fn forward(&mut self, now: Duration, from: Hop, bytes: &mut [u8]) -> Result<(), DropReason> {
        if from == Hop::Kernel {
            self.translation.translate_outbound(bytes);
        }
        let mut packet = Packet::parse(bytes)?;
        // No machine has the spare address. The relay uses it for packets that the kernel is to route back to it.
        if from == Hop::Kernel && packet.flow.destination.ip() == SPARE_ADDRESS {
            if self.forwarding.note_if_test_packet(now, &packet) {
                return Ok(());
            }
            // It answers a visit from this machine itself, whose source `unwrap_for_kernel` has replaced.
            let uplink = self.kernel.uplink_address.ok_or(DropReason::NoRoute)?;
            if !packet.is_ipv4_segment() {
                return Err(DropReason::NoRoute);
            }
            rewrite_segment(bytes, &mut self.scratch, |header| header.dst = uplink)?;
            packet = Packet::parse(bytes)?;
        }

        let to = match self.core.on_packet(now, from, &packet)? {
            Verdict::Forward(to) => to,
            Verdict::Probe { machine, instance, answer } => return self.on_probe(now, machine, instance, answer),
        };

        // A connection must fit the tunnels on both sides.
        if packet.has_syn() {
            let mtu = self.core.mtu(from).into_iter().chain(self.core.mtu(to)).min();
            clamp_mss(bytes, mtu);
            packet = Packet::parse(bytes)?;
        }

        // Large segments exist only between the public ports and the switch, and are cut when they leave that way.
        let may_be_large = self.cable_is_only_port && matches!(from, Hop::Public | Hop::Switch);
        let needs_usual_size = matches!(to, Hop::Tunnel(_) | Hop::Kernel);
        if may_be_large && needs_usual_size && large_segments::is_large(&packet) {
            return self.deliver_in_parts(now, from, to, bytes);
        }
        self.deliver(now, from, to, bytes)
    }

    /// Cuts a large segment, and delivers its parts up to the first failure.
    fn deliver_in_parts(&mut self, now: Duration, from: Hop, to: Hop, large: &[u8]) -> Result<(), DropReason> {
        let mut parts = std::mem::take(&mut self.parts);
        let mut result = large_segments::cut(large, &mut parts);
        parts.drain(|part| {
            if result.is_ok() {
                result = self.deliver(now, from, to, part);
            }
        });
        self.parts = parts;
        result
    }

    /// Sends a packet that may pass.
    fn deliver(&mut self, now: Duration, from: Hop, to: Hop, bytes: &mut [u8]) -> Result<(), DropReason> {
        match to {
            Hop::Kernel => self.deliver_to_kernel(bytes),
            Hop::Switch => self.deliver_to_switch(bytes),
            Hop::Public => self.deliver_to_visitor(now, bytes),
            Hop::Tunnel(machine) => self.deliver_to_machine(now, from, machine, bytes),
        }
    }

    fn deliver_to_kernel(&mut self, bytes: &mut [u8]) -> Result<(), DropReason> {
        // This is decided by the group's port, which the translation may replace.
        let can_unwrap = self.kernel.can_take_unwrapped(&Packet::parse(bytes)?);
        self.translation.translate_inbound(bytes);

        if can_unwrap {
            return self.unwrap_for_kernel(bytes);
        }
        self.kernel.device.send(bytes);
        Ok(())
    }

    fn deliver_to_switch(&mut self, bytes: &[u8]) -> Result<(), DropReason> {
        let cable = self.cable.as_mut().ok_or(DropReason::NoRoute)?;
        cable.send_packet(self.core.map().switch_mac, bytes);
        Ok(())
    }

    fn deliver_to_visitor(&mut self, now: Duration, bytes: &mut [u8]) -> Result<(), DropReason> {
        let packet = Packet::parse(bytes)?;
        let is_ipv4 = packet.flow.destination.is_ipv4();
        let ports = self.public.iter_mut().find(|ports| ports.local.is_ipv4() == is_ipv4);
        let ports = ports.ok_or(DropReason::NoPublicPort)?;

        let kernel_can_forward = packet.is_ipv4_segment() && self.forwarding.has_passed(now);
        if kernel_can_forward && let IpAddr::V4(local) = ports.local {
            // The kernel would send from any port, so the port is checked here.
            ports.check_sending_port(&packet)?;
            return self.forward_to_visitor(local, bytes);
        }
        ports.send(&packet)
    }

    /// Sends a packet through the tunnel to a machine. If that fails, a site may pass the packet on.
    fn deliver_to_machine(
        &mut self,
        now: Duration,
        from: Hop,
        machine: Ipv4Addr,
        bytes: &[u8],
    ) -> Result<(), DropReason> {
        let Err(reason) = self.tunnels.send(machine, bytes, self.core.mtu(Hop::Tunnel(machine))) else { return Ok(()) };
        let site = self.core.detour(now, from).ok_or(reason)?;
        self.tunnels.send(site, bytes, self.core.mtu(Hop::Tunnel(site)))
    }

    /// Gives the kernel the visitor's segment that a switch has wrapped in IPv4 for a member with direct server return.
    /// Such a member has the group's address itself, and answers from it.
    fn unwrap_for_kernel(&mut self, tunnel: &mut [u8]) -> Result<(), DropReason> {
        let segment = &mut tunnel[IPV4_LEN..];
        // A server without a NAT sees its own address when it visits its group, and its kernel would drop that packet.
        // With the spare address in its place, the answer returns to `forward`, which restores the address.
        if Some(Ipv4::parse(segment)?.header.src) == self.kernel.uplink_address {
            rewrite_segment(segment, &mut self.scratch, |header| header.src = SPARE_ADDRESS)?;
        }
        self.kernel.device.send(segment);
        Ok(())
    }

    /// Has the kernel forward a segment from the machine's address. The device coalesces it with its neighbours.
    fn forward_to_visitor(&mut self, local: Ipv4Addr, segment: &mut [u8]) -> Result<(), DropReason> {
        rewrite_segment(segment, &mut self.scratch, |header| {
            // Routers on the way may fragment it, because their errors would not reach the server.
            let new = Ipv4::new(local, header.dst, header.protocol);
            *header = Ipv4 { identification: header.identification, dont_fragment: false, ..new };
        })?;
        self.kernel.device.send(segment);
        Ok(())
    }

    /// Notes which run of the other agent has sent a probe, and sends the answer if there is one.
    fn on_probe(
        &mut self,
        now: Duration,
        machine: Ipv4Addr,
        instance: Option<u64>,
        answer: Option<Probe>,
    ) -> Result<(), DropReason> {
        if let Some(instance) = instance {
            self.tunnels.on_instance(now, machine, instance);
        }
        match answer {
            Some(answer) => self.send_probe(machine, answer),
            None => Ok(()),
        }
    }

    fn send_probe(&mut self, machine: Ipv4Addr, probe: Probe) -> Result<(), DropReason> {
        let packet = probe.packet(self.core.map().own, machine)?;
        match probe.echo_length {
            Some(_) => self.tunnels.send_unfragmented(machine, &packet),
            None => self.tunnels.send(machine, &packet, None),
        }
    }

    /// Does what the core has asked for at a deadline.
    fn perform(&mut self, now: Duration, action: Action, report: &mut impl FnMut(RelayStatus)) {
        match action {
            // A probe without a session stays unanswered, which is its result.
            Action::Probe { machine, probe } => _ = self.send_probe(machine, probe),
            Action::Dial { machine, outer } => self.tunnels.dial(now, machine, outer),
            Action::Keepalive(mut packet) => self.forward_or_count_drop(now, Hop::Kernel, &mut packet),
            Action::AskSwitch(gateway) => {
                if let Some(cable) = &mut self.cable {
                    cable.send_frame(&Arp::request(AGENT_MAC, self.core.map().own, gateway).frame());
                }
            }
            Action::ChangePort => {
                if let Err(error) = self.tunnels.bind(ANY_PORT) {
                    tracing::debug!(%error, "the tunnels keep their port");
                }
            }
            Action::Upkeep => report(self.upkeep(now)),
        }
    }

    /// Runs the tunnels' timers and the repairs. Returns the status.
    fn upkeep(&mut self, now: Duration) -> RelayStatus {
        self.tunnels.tick(now);
        self.test_forwarding(now);

        let problems = self.repair(now);
        let tunnels = self.tunnels.status(now, |machine| self.core.mtu(Hop::Tunnel(machine)));
        let guard_error = self.update_guard().err().map(|error| error.to_string());
        let ipv6_ports = self.public.iter().find_map(PublicPorts::ipv6_ports);
        RelayStatus { problems, guard_error, ipv6_ports, tunnels, ..self.core.status(now) }
    }

    /// At a site with public ports, writes the packet whose return shows that the kernel forwards, if one is due.
    fn test_forwarding(&mut self, now: Duration) {
        let map = self.core.map();
        if map.has_one_address()
            && let Some(local) = map.local
            && self.forwarding.start_test_if_due(now)
            && let Ok(packet) = KernelForwarding::test_packet(local)
        {
            self.kernel.device.send(&packet);
        }
    }

    /// Restores what other programs have changed. Returns the problems that remain.
    fn repair(&mut self, now: Duration) -> Vec<String> {
        let mut problems: Vec<_> = self.public.iter().flat_map(PublicPorts::problems).collect();
        if let Err(error) = self.kernel.restore(self.core.map()) {
            problems.push(format!("the routes to the agent's device cannot be set: {error}"));
        }
        if let Some(Err(error)) = self.cable.as_mut().map(Cable::restore) {
            problems.push(format!("the interface {CABLE} cannot be created again: {error}"));
        }
        if self.core.misses_switch(now) {
            problems.push(format!("its switch does not answer the agent; it needs the port await:{CABLE}"));
        }
        problems
    }
}

/// The addresses of this machine at which it takes visitors.
fn public_addresses(map: &Map) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    if map.has_one_address() {
        addresses.extend(map.local.map(IpAddr::V4));
        addresses.extend(map.ipv6.map(|(local, _)| IpAddr::V6(local)));
    }
    addresses
}

/// Reads the public ports of both families. Ready if any socket was.
fn poll_public(
    cx: &mut Context<'_>,
    public: &mut [PublicPorts],
    core: &Core,
    buffer: &mut [u8],
    batch: &mut Batch,
) -> Poll<()> {
    let mut result = Poll::Pending;
    for ports in public {
        for _ in 0..BATCH {
            let tcp = ports.poll_tcp(cx, buffer, batch);
            let udp = ports.poll_udp(cx, core.takes_clients(), buffer, batch);
            if tcp.is_pending() && udp.is_pending() {
                break;
            }
            result = Poll::Ready(());
            if batch.is_full() {
                break;
            }
        }
    }
    result
}

async fn readable(cable: Option<&Cable>) -> io::Result<()> {
    match cable {
        Some(cable) => cable.readable().await,
        None => pending().await,
    }
}
