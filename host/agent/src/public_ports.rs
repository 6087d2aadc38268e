//! The public ports of a gateway whose machine has only one address. The relay passes their packets to and from the
//! switch.
//!
//! The switch cannot have that address, which the kernel needs. So *visitors*, the hosts outside, send to the machine's
//! address, and this module translates between it and the switch's addresses for the service and the groups.
//!
//! ```text
//!  visitor ◀─ UDP ─▶ a socket for each port ───────────┐  poll_udp, poll_tcp ──▶ to the switch
//!  visitor ◀─ TCP ─▶ one raw socket for all ports ─────┘  send ◀──────────────── from the switch
//!                    (and a listener for each port, which gets nothing)
//! ```
//!
//! Each port has an ordinary socket, so no port of another program can be taken, and the machine's firewall applies.
//! TCP connections end at the groups' members, not here: the raw socket gets the segments, and a filter keeps them from
//! the listener.
//!
//! A *group* is an anycast address with ports, which servers, its *members*, share. The *service* is the address to
//! which dmux's clients tunnel their packets, each behind a header called the *shim*. The *relay* is the agent's loop,
//! and the *map* its description of the network. A *site* is a gateway's machine.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Bound;
use std::task::{Context, Poll, ready};

use dmux_host_base::nearest::PROBE;
use dmux_wire::internal::ip_packet::Packet;
use dmux_wire::internal::{MAX_PUBLIC_PORTS, PortRange, RESERVED_PORTS, Tcp, TcpSegment, twin};
use dmux_wire::ipv4::{TCP, UDP};
use dmux_wire::offload::PartialChecksum;
use dmux_wire::{DMUX_PORT, Ipv4, Shim, ShimKind, Udp};
use rustix::net::{RecvFlags, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::io::ReadBuf;
use tokio::io::unix::AsyncFd;
use tokio::net::UdpSocket;

use super::batch::{Batch, IpHeader};
use super::drops::DropReason;
use super::kept_listeners::KeptListeners;
use super::map::{Map, Ports};
use super::port_question::PortState;
use super::sockets::{bind, send, tune};

/// The port for clients and routers that run without an agent, and so have no tunnel to this machine.
const SERVICE_PORT: PortId = PortId { protocol: UDP, number: DMUX_PORT };
/// Offset of the destination port in a TCP header.
const DESTINATION_PORT_AT: u32 = 2;

/// A TCP or UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortId {
    protocol: u8,
    number: u16,
}

impl fmt::Display for PortId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, if self.protocol == UDP { "udp" } else { "tcp" })
    }
}

/// What this module holds of a port.
enum Port {
    Udp(UdpSocket),
    Tcp {
        _listener: Socket,
    },
    /// It could not be opened. It is not tried again, so that the program that has it gets it back after its own
    /// restart.
    Failed(io::Error),
}

/// The switch's addresses for which the machine's address stands.
#[derive(Debug, Default)]
struct SwitchAddresses {
    /// Gets the packets of clients.
    service: Option<IpAddr>,
    /// Gets the packets to the groups' ports. All public groups have this one address, and differ by their ports.
    groups: Option<IpAddr>,
    /// Gets the other messages at the service port, such as those of routers.
    gateway: Option<IpAddr>,
}

impl SwitchAddresses {
    fn of(map: &Map, local: IpAddr) -> Self {
        if local.is_ipv4() {
            return Self {
                service: Some(map.service.into()),
                groups: map.public_groups.first().map(|group| IpAddr::V4(*group.first.ip())),
                gateway: map.site(map.own).map(|own| own.gateway.into()),
            };
        }
        // The IPv6 addresses have fixed places in the gateways' prefix.
        let Some((_, prefix)) = map.ipv6 else { return Self::default() };
        Self {
            service: Some(prefix.nth(twin::SERVICE).into()),
            groups: Some(prefix.nth(twin::PUBLIC_GROUPS).into()),
            // Routers register over IPv4 only.
            gateway: None,
        }
    }

    /// The destination of a datagram that has arrived at this port.
    fn for_datagram(&self, port: PortId, payload: &[u8]) -> Result<SocketAddr, DropReason> {
        let address = if port == SERVICE_PORT {
            let (shim, _) = Shim::parse(payload)?;
            if shim.kind == ShimKind::Data { self.service } else { self.gateway }
        } else {
            self.groups
        };
        Ok(SocketAddr::new(address.ok_or(DropReason::NoRoute)?, port.number))
    }
}

/// The ports to open, within the limit.
#[derive(Debug, PartialEq, Eq)]
struct Selection {
    wanted: Vec<PortId>,
    /// The first port of each group that does not fit.
    left_out: Vec<PortId>,
}

impl Selection {
    /// A group that does not fit stays closed as a whole. The open groups come first, and then the small ones, so that
    /// a new range closes no other port.
    fn of(groups: &[Ports], is_open: impl Fn(PortId) -> bool) -> Self {
        let id_of = |group: &Ports, number| PortId { protocol: group.protocol, number };
        let numbers_of = |group: &Ports| group.first.port()..=group.last;
        let mut groups = groups.to_vec();
        groups.sort_by_key(|group| {
            let is_new = !is_open(id_of(group, group.last));
            (is_new, numbers_of(group).len())
        });

        let mut selection = Self { wanted: Vec::new(), left_out: Vec::new() };
        for group in &groups {
            if selection.wanted.len() + numbers_of(group).len() <= MAX_PUBLIC_PORTS {
                selection.wanted.extend(numbers_of(group).map(|number| id_of(group, number)));
            } else {
                selection.left_out.push(id_of(group, group.first.port()));
            }
        }
        selection.wanted.push(SERVICE_PORT);
        selection
    }
}

/// The ports of one address family.
pub(super) struct PublicPorts {
    /// The machine's address.
    pub local: IpAddr,
    switch: SwitchAddresses,
    /// Sends and receives the segments of all TCP ports.
    raw: AsyncFd<Socket>,
    ports: BTreeMap<PortId, Port>,
    /// The UDP port that has had the last turn.
    last_read: PortId,
    /// The first ports of the groups that exceed [`MAX_PUBLIC_PORTS`].
    left_out: Vec<PortId>,
    /// A buffer for the packet that is being built.
    scratch: Vec<u8>,
}

/// A classic BPF filter that accepts the TCP segments to these ports.
fn filter(local: IpAddr, ports: &[u16]) -> Vec<SockFilter> {
    use libc::{BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET};
    let statement = |code: u32, value| SockFilter::new(code as u16, 0, 0, value);

    // A raw socket of IPv6 gets no IP header.
    let load_ip_header_length =
        if local.is_ipv4() { statement(BPF_LDX | BPF_B | BPF_MSH, 0) } else { statement(BPF_LDX | BPF_IMM, 0) };
    let load_port = statement(BPF_LD | BPF_H | BPF_IND, DESTINATION_PORT_AT);
    let accept = || statement(BPF_RET, u32::MAX);
    let reject = statement(BPF_RET, 0);

    let mut program = vec![load_ip_header_length, load_port];
    for &port in ports {
        let skip_unless_equal = SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, 1, port.into());
        program.extend([skip_unless_equal, accept()]);
    }
    program.push(reject);
    program
}

/// A TCP listener comes from `kept` if systemd has held it across a restart of the agent.
fn open_port(local: IpAddr, id: PortId, kept: &mut KeptListeners) -> io::Result<Port> {
    if RESERVED_PORTS.iter().any(|ports| ports.contains(&id.number)) {
        return Err(io::Error::other("it is kept for ssh or dmux itself"));
    }
    let address = SocketAddr::new(local, id.number);
    if id.protocol == UDP {
        return bind(address).map(Port::Udp);
    }
    Ok(Port::Tcp { _listener: kept.take_or_open(address, open_listener)? })
}

/// A listener that takes no segment, and only keeps the kernel from answering with resets.
fn open_listener(address: SocketAddr) -> io::Result<Socket> {
    let listener = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    listener.attach_filter(&filter(address.ip(), &[]))?;
    listener.set_reuse_address(true)?;
    listener.bind(&address.into())?;
    listener.listen(0)?;
    Ok(listener)
}

/// The segment in a packet of the raw socket, which the kernel has not verified.
fn verified_segment(bytes: &[u8]) -> Result<TcpSegment<'_>, DropReason> {
    let Packet { flow, payload, .. } = Packet::parse(bytes)?;
    // A coalesced packet has only a partial checksum, because its parts have been verified.
    let is_coalesced = PartialChecksum::detect(bytes).is_some();
    if !is_coalesced && !Tcp::has_valid_checksum(payload, flow.source.ip(), flow.destination.ip()) {
        return Err(DropReason::Malformed);
    }
    Ok(Tcp::parse(payload)?)
}

impl PublicPorts {
    /// Has no ports until [`set_map`](Self::set_map).
    pub fn open(local: IpAddr) -> io::Result<Self> {
        let raw = Socket::new(Domain::for_address((local, 0).into()), Type::RAW, Some(Protocol::TCP))?;
        raw.attach_filter(&filter(local, &[]))?;
        raw.bind(&SocketAddr::from((local, 0)).into())?;
        tune(&raw)?;
        // Segments of other programs may have come before the filter.
        while (&raw).read(&mut [0]).is_ok() {}

        // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
        let raw = unsafe { AsyncFd::register(raw) }.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self {
            local,
            switch: SwitchAddresses::default(),
            raw,
            ports: BTreeMap::new(),
            last_read: SERVICE_PORT,
            left_out: Vec::new(),
            scratch: Vec::new(),
        })
    }

    /// Opens the ports of new groups, and closes those of removed groups.
    pub fn set_map(&mut self, map: &Map, kept: &mut KeptListeners) -> io::Result<()> {
        self.switch = SwitchAddresses::of(map, self.local);

        let Selection { wanted, left_out } = Selection::of(&map.public_groups, |id| self.ports.contains_key(&id));
        self.left_out = left_out;

        // The former ports stay bound until the filter has lost them, so that the raw socket never gets the segments of
        // a program that takes such a port.
        let mut former = std::mem::take(&mut self.ports);
        let mut listening = Vec::new();
        for id in wanted {
            // A group may have the service's port.
            if self.ports.contains_key(&id) {
                continue;
            }
            let port = match former.remove(&id) {
                Some(port) => port,
                None => open_port(self.local, id, kept).unwrap_or_else(Port::Failed),
            };
            if matches!(port, Port::Tcp { .. }) {
                listening.push(id.number);
            }
            self.ports.insert(id, port);
        }
        self.raw.get_ref().attach_filter(&filter(self.local, &listening))
    }

    /// The addresses of the open TCP ports.
    pub fn listeners(&self) -> impl Iterator<Item = SocketAddr> {
        let open = self.ports.iter().filter(|(_, port)| matches!(port, Port::Tcp { .. }));
        open.map(|(id, _)| SocketAddr::new(self.local, id.number))
    }

    /// The address with the open ports of groups, if it is one of IPv6.
    pub fn ipv6_ports(&self) -> Option<(Ipv6Addr, Vec<PortRange>)> {
        let IpAddr::V6(local) = self.local else { return None };
        let mut ranges: Vec<PortRange> = Vec::new();
        for &id in self.ports.keys() {
            if id == SERVICE_PORT || self.state_of(id) != PortState::Open {
                continue;
            }

            // The keys are sorted, so neighbours can be merged into a range.
            let PortId { protocol, number } = id;
            match ranges.last_mut() {
                Some(range) if range.protocol == protocol && range.last + 1 == number => range.last = number,
                _ => ranges.push(PortRange { protocol, first: number, last: number }),
            }
        }
        Some((local, ranges))
    }

    /// Sentences for `dmux status`.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (id, port) in &self.ports {
            if let Port::Failed(error) = port {
                problems.push(format!("port {id} of its machine cannot be opened: {error}"));
            }
        }
        for id in &self.left_out {
            problems.push(format!(
                "the group at {id} is not open, because a gateway opens at most {MAX_PUBLIC_PORTS} ports"
            ));
        }
        problems
    }

    /// Adds the next TCP segment, as packets for the switch. Ready if it is worth calling again.
    pub fn poll_tcp(&mut self, cx: &mut Context<'_>, buffer: &mut [u8], batch: &mut Batch) -> Poll<()> {
        let Ok(mut ready) = ready!(self.raw.poll_read_ready(cx)) else { return Poll::Pending };
        let received = ready.try_io(|raw| Ok(recvfrom(raw.get_ref(), &mut *buffer, RecvFlags::empty())?));
        let Ok(Ok((length, _, Some(from)))) = received else { return Poll::Ready(()) };
        let Ok(from) = SocketAddr::try_from(from) else { return Poll::Ready(()) };

        if let Err(reason) = self.add_segment(from.ip(), &buffer[..length], batch) {
            batch.dropped.push(reason);
        }
        Poll::Ready(())
    }

    /// Adds what the raw socket has received, with the groups' address as its destination.
    fn add_segment(&mut self, visitor: IpAddr, received: &[u8], batch: &mut Batch) -> Result<(), DropReason> {
        let mut ip = IpHeader { source: visitor, destination: self.local, tos: 0 };
        let packet = if self.local.is_ipv4() {
            ip.tos = Ipv4::parse(received)?.header.tos;
            received
        } else {
            // A raw socket of IPv6 gets no IP header.
            self.scratch.clear();
            ip.emit(TCP, received.len(), &mut self.scratch)?;
            self.scratch.extend_from_slice(received);
            &self.scratch
        };

        ip.destination = self.switch.groups.ok_or(DropReason::NoRoute)?;
        batch.push_segment(ip, verified_segment(packet)?)
    }

    /// Adds the next datagram, as a packet for the switch. The ports take turns. Ready if it is worth calling again.
    /// `takes_clients` is false while an operator has told clients to prefer other sites, or the switch is silent.
    pub fn poll_udp(
        &mut self,
        cx: &mut Context<'_>,
        takes_clients: bool,
        buffer: &mut [u8],
        batch: &mut Batch,
    ) -> Poll<()> {
        let later = self.ports.range((Bound::Excluded(self.last_read), Bound::Unbounded));
        for (&id, port) in later.chain(self.ports.range(..=self.last_read)) {
            let Port::Udp(socket) = port else { continue };
            let mut buffer = ReadBuf::new(buffer);
            let Poll::Ready(received) = socket.poll_recv_from(cx, &mut buffer) else { continue };
            let Ok(from) = received else { return Poll::Ready(()) };
            self.last_read = id;

            if let Err(reason) = self.on_datagram(id, socket, from, buffer.filled(), takes_clients, batch) {
                batch.dropped.push(reason);
            }
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Answers a probe or a question about a port. Adds any other datagram to the batch. A site that does not take
    /// clients at present leaves probes unanswered, so that their senders choose another site.
    fn on_datagram(
        &self,
        id: PortId,
        socket: &UdpSocket,
        from: SocketAddr,
        payload: &[u8],
        takes_clients: bool,
        batch: &mut Batch,
    ) -> Result<(), DropReason> {
        // Hosts that have not joined find the nearest site by probes, which it returns.
        if id == SERVICE_PORT && payload.starts_with(PROBE) {
            // Two sites must not return a forged probe to each other.
            if takes_clients && from.port() != DMUX_PORT {
                send(socket, from, payload);
            }
            return Ok(());
        }

        if let Some((protocol, number)) = PortState::parse_question(payload) {
            send(socket, from, &self.state_of(PortId { protocol, number }).answer());
            return Ok(());
        }

        let to = self.switch.for_datagram(id, payload)?;
        batch.push_datagram(from, to, payload)
    }

    fn state_of(&self, id: PortId) -> PortState {
        match self.ports.get(&id) {
            Some(Port::Udp(_) | Port::Tcp { .. }) => PortState::Open,
            Some(Port::Failed(_)) => PortState::Taken,
            None => PortState::Unknown,
        }
    }

    /// Checks that a packet may leave from the machine's address. Returns the port from which it leaves.
    pub fn check_sending_port(&self, packet: &Packet<'_>) -> Result<PortId, DropReason> {
        let id = PortId { protocol: packet.flow.protocol, number: packet.flow.source.port() };
        let to = packet.flow.destination;
        let is_public = id == SERVICE_PORT || self.switch.groups == Some(packet.flow.source.ip());
        if !is_public || packet.is_fragment {
            return Err(DropReason::NoPublicPort);
        }
        // Such a packet would reach this machine's own programs, which trust what comes from the machine itself.
        if to.ip().is_loopback() || to.ip().is_unspecified() {
            return Err(DropReason::NoRoute);
        }
        if self.state_of(id) == PortState::Open { Ok(id) } else { Err(DropReason::NoPublicPort) }
    }

    /// Sends a packet from the machine's address, if it is from one of these ports.
    pub fn send(&mut self, packet: &Packet<'_>) -> Result<(), DropReason> {
        let to = packet.flow.destination;
        match self.ports.get(&self.check_sending_port(packet)?) {
            Some(Port::Udp(socket)) => {
                let (_, payload) = Udp::parse_header(packet.payload)?;
                send(socket, to, payload);
            }
            Some(Port::Tcp { .. }) => {
                self.scratch.clear();
                Tcp::parse(packet.payload)?.emit(self.local, to.ip(), &mut self.scratch)?;
                send(&self.raw, SocketAddr::new(to.ip(), 0), &self.scratch);
            }
            Some(Port::Failed(_)) | None => return Err(DropReason::NoPublicPort),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn udp_group(first: u16, last: u16) -> Ports {
        Ports { first: std::net::SocketAddrV4::new([198, 51, 100, 3].into(), first), last, protocol: UDP }
    }

    #[test]
    fn a_range_beyond_the_limit_closes_no_other_group() {
        let game = PortId { protocol: UDP, number: 25_565 };
        let selection = Selection::of(&[udp_group(10_000, 11_000), udp_group(25_565, 25_565)], |_| false);
        let left_out = vec![PortId { protocol: UDP, number: 10_000 }];
        assert_eq!(selection, Selection { wanted: vec![game, SERVICE_PORT], left_out });
    }

    #[test]
    fn an_open_range_does_not_yield_to_a_smaller_one() {
        let groups = [udp_group(1000, 1199), udp_group(2000, 2399)];
        let selection = Selection::of(&groups, |id| id.number >= 2000);
        assert_eq!(selection.left_out, [PortId { protocol: UDP, number: 1000 }]);
    }

    #[test]
    fn a_damaged_segment_is_dropped() {
        for (source, destination) in [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")] {
            let ip = IpHeader { source: source.parse().unwrap(), destination: destination.parse().unwrap(), tos: 0 };
            let segment = TcpSegment { header: Tcp::default(), options: &[], payload: b"data" };
            let mut packet = Vec::new();
            ip.emit(TCP, segment.wire_len(), &mut packet).unwrap();
            segment.emit(ip.source, ip.destination, &mut packet).unwrap();
            assert_eq!(verified_segment(&packet), Ok(segment));

            *packet.last_mut().unwrap() ^= 1;
            assert_eq!(verified_segment(&packet), Err(DropReason::Malformed));
        }
    }
}
