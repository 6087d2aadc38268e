//! A sink for any protocol: a local program, connected by UDP.

mod peer_events;
mod presence;
mod program;

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use dmux_host_base::narrow::{Halves, Unwrapped, Width};
use dmux_host_base::ping;
use dmux_host_base::tickets::{Keepalive, TicketIssuer};
use dmux_kit::router::{Event, Problem, ReturnPath, parse_copy_request};
use dmux_overlay::pipe::Pipe;
use dmux_wire::frame::Datagram;
use dmux_wire::ipv6::{self, Ipv6};
use dmux_wire::{ORIGIN_LEN, ProtocolId, SHIM_LEN};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Delivery, GATEWAY_LEN, Outgoing, PeersByProtocol, Sink, split_addressed};
use peer_events::PeerEvents;
use program::ProgramSocket;

const IPV6: ProtocolId = ProtocolId(41);
/// Datagrams that are taken from a pipe together.
const MAX_BATCH: usize = 256;
/// Length of the return path before each packet. A program sends it back with its answers.
pub const WAY_LEN: usize = GATEWAY_LEN + SHIM_LEN + ORIGIN_LEN;
/// A probe for the program: a packet of one byte, as any client may send one, on a return path that leads nowhere.
const PROBE: [u8; WAY_LEN + 1] = [0; WAY_LEN + 1];

/// Passes packets to a local program and takes packets from it. The program implements the router of any protocol, in
/// any language.
///
/// ```text
///  return path (22 bytes) │ packet      in both directions, one UDP datagram each
/// ```
#[derive(Debug)]
pub struct SocketSink {
    /// The wrappers keep the sink unwind safe, as it has been in releases.
    program: AssertUnwindSafe<Program>,
    /// `None` if the program gets no events.
    events: AssertUnwindSafe<Option<PeerEvents>>,
    batches: Batches,
    opened: Instant,
    tickets: TicketIssuer,
    /// The program's last problem, and when it was reported.
    problem: Option<(Problem, Instant)>,
    /// The source of the answers to `dmux ping`.
    ping_address: Option<Ipv6Addr>,
}

#[derive(Debug)]
enum Program {
    Socket(ProgramSocket),
    Pipe(Pipe),
}

impl Program {
    fn send(&mut self, datagram: Vec<u8>) {
        match self {
            Self::Socket(socket) => socket.send(&datagram),
            Self::Pipe(pipe) => pipe.send(datagram),
        }
    }

    async fn receive(&mut self) -> Vec<u8> {
        match self {
            Self::Socket(socket) => socket.receive().await,
            Self::Pipe(pipe) => pipe.receive().await,
        }
    }
}

impl SocketSink {
    /// For the program at this address and port. It may start and stop at any time; the sink has an
    /// [outage](Sink::outage) while it is missing.
    pub async fn open(program: SocketAddr) -> io::Result<Self> {
        Ok(Self::new(Program::Socket(ProgramSocket::open(program).await?)))
    }

    /// For a program in this process, which gets the pipe.
    #[doc(hidden)]
    pub fn piped() -> (Self, Pipe) {
        let (near, far) = Pipe::pair();
        (Self::new(Program::Pipe(near)), far)
    }

    fn new(program: Program) -> Self {
        Self {
            program: AssertUnwindSafe(program),
            events: AssertUnwindSafe(None),
            batches: Batches { halves: Halves::new(rand::random()), queue: VecDeque::new() },
            opened: Instant::now(),
            tickets: TicketIssuer::new(rand::random(), rand::random()),
            problem: None,
            ping_address: None,
        }
    }

    /// Sends events to the program, in the format of `dmux-kit`: of hosts, and with these peers.
    #[doc(hidden)]
    #[must_use]
    pub fn with_events(self, peers: watch::Receiver<PeersByProtocol>) -> Self {
        Self { events: AssertUnwindSafe(Some(PeerEvents::new(peers))), ..self }
    }

    /// Answers `dmux ping` for protocols other than IPv6, from the 6to4 form of the router's address.
    #[must_use]
    pub fn answering_pings(self, router: Ipv4Addr) -> Self {
        Self { ping_address: Some(ping::ipv6_of(router)), ..self }
    }

    fn is_missing(&self) -> bool {
        matches!(&*self.program, Program::Socket(socket) if socket.presence.is_missing())
    }

    /// The source of the datagrams to the program.
    #[doc(hidden)]
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &*self.program {
            Program::Socket(program) => program.socket.local_addr(),
            Program::Pipe(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Handles a client's keepalive, with or without a ticket. Returns the answer.
    fn keepalive(&mut self, now: Duration, path: ReturnPath, keepalive: Option<Keepalive>) -> Option<Vec<u8>> {
        if let Program::Socket(socket) = &mut *self.program
            && std::mem::take(&mut socket.has_changed)
        {
            self.tickets.restart();
        }
        let (old, answer) = match keepalive {
            Some(Keepalive::Request(ticket)) => {
                (self.tickets.path_of(now, &ticket), Some(self.tickets.answer(now, &path)))
            }
            _ => (None, None),
        };
        if self.events.is_some() {
            let event =
                old.filter(|old| *old != path).map_or(Event::Alive { path }, |old| Event::Moved { old, new: path });
            self.program.send(event.datagram());
        }
        answer.filter(|_| !self.is_missing()).map(|answer| answer.packet())
    }

    fn ping_answer(&self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        let (header, _) = Ipv6::parse(delivery.packet).ok()?;
        let is_ping =
            header.dst == ping::ALL_ROUTERS && header.next_header == ipv6::ICMPV6 && delivery.shim.protocol != IPV6;
        ipv6::echo_answer(delivery.packet, Some(self.ping_address.filter(|_| is_ping && !self.is_missing())?))
    }

    fn take(&mut self, datagram: &[u8]) {
        if let Some(problem) = Problem::parse(datagram) {
            self.problem = Some((problem, Instant::now()));
        } else if self.batches.take(datagram).is_none() {
            tracing::warn!(
                length = datagram.len(),
                "dropped a datagram of the program: it does not begin with the {WAY_LEN} bytes of a client's packet"
            );
        }
    }
}

impl Sink for SocketSink {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        let now = self.opened.elapsed();
        let mut path = ReturnPath(delivery.way().addressed(&[]).try_into().ok()?);
        let unwrapped = self.batches.halves.receive(now, path, delivery.packet);
        let packet = match &unwrapped {
            Unwrapped::Plain => delivery.packet,
            Unwrapped::Packet(width, packet) => {
                width.mark(&mut path);
                packet
            }
            Unwrapped::Probe => return (!self.is_missing()).then(|| delivery.packet.to_vec()),
            Unwrapped::Nothing => return None,
        };

        let keepalive = Keepalive::parse(packet);
        if keepalive.is_some() || packet.is_empty() {
            return self.keepalive(now, path, keepalive);
        }
        let answer = self.ping_answer(delivery);
        if answer.is_none() {
            self.program.send(path.datagram(packet));
        }
        answer
    }

    async fn outgoing(&mut self) -> io::Result<Outgoing> {
        loop {
            if let Some(batch) = self.batches.queue.pop_front() {
                return Ok(batch);
            }
            tokio::select! {
                datagram = self.program.receive() => self.take(&datagram),
                page = next_page(self.events.as_mut()) => self.program.send(page.datagram()),
            }
            for _ in 0..MAX_BATCH {
                let Program::Pipe(pipe) = &mut *self.program else { break };
                let Some(datagram) = pipe.try_receive() else { break };
                self.take(&datagram);
            }
        }
    }

    fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref().filter(|(_, at)| at.elapsed() < Problem::LIFETIME).map(|(problem, _)| problem)
    }

    fn outage(&self) -> Option<watch::Receiver<Option<String>>> {
        if let Program::Socket(socket) = &*self.program { Some(socket.outage.subscribe()) } else { None }
    }
}

async fn next_page(events: Option<&mut PeerEvents>) -> Event {
    match events {
        Some(events) => events.next().await,
        None => std::future::pending().await,
    }
}

/// The program's packets that are not sent yet, in batches for one gateway.
#[derive(Debug)]
struct Batches {
    halves: Halves<ReturnPath>,
    queue: VecDeque<Outgoing>,
}

impl Batches {
    /// `None` if the datagram has no return path.
    fn take(&mut self, datagram: &[u8]) -> Option<()> {
        let (path, packet) = datagram.split_first_chunk()?;
        if *path != [0; WAY_LEN] {
            return self.copy(ReturnPath(*path), packet);
        }
        let (paths, packet) = parse_copy_request(datagram).unwrap_or_default();
        paths.iter().for_each(|path| _ = self.copy(ReturnPath(*path), packet));
        Some(())
    }

    fn copy(&mut self, mut path: ReturnPath, packet: &[u8]) -> Option<()> {
        let width = Width::take(&mut path);
        if width == Width::FULL || packet.len() <= width.longest() {
            return self.push(path, packet);
        }
        self.halves.wrap(width, packet).iter().try_for_each(|half| self.push(path, half))
    }

    fn push(&mut self, path: ReturnPath, packet: &[u8]) -> Option<()> {
        let (gateway, Datagram { shim, .. }, headers) = split_addressed(&path.0)?;
        let length = headers.len() + packet.len();
        // The encryption of IPv6 uses one client's keys for a whole batch.
        let fits = |batch: &&mut Outgoing| {
            shim.protocol != IPV6
                && batch.gateway == gateway
                && length <= batch.length
                && batch.payloads.len().is_multiple_of(batch.length)
        };
        match self.queue.back_mut().filter(fits) {
            Some(batch) => {
                batch.payloads.extend_from_slice(headers);
                batch.payloads.extend_from_slice(packet);
            }
            None => self.queue.push_back(Outgoing { gateway, payloads: [headers, packet].concat(), length }),
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind};

    use tokio::net::UdpSocket;

    fn copies(datagram: &[u8]) -> VecDeque<Outgoing> {
        let mut batches = Batches { halves: Halves::new(0), queue: VecDeque::new() };
        batches.take(datagram);
        batches.queue
    }

    #[tokio::test]
    async fn a_program_gets_packets_and_sends_some_back() {
        let program = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut sink = SocketSink::open(program.local_addr().unwrap()).await.unwrap();
        let shim = Shim::new(ShimKind::Forward, ProtocolId(253), ProviderId(7));
        let origin = Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port: 5000, service: ServiceIndex(1) };
        let delivery = Delivery { gateway: "192.0.2.1:51700".parse().unwrap(), shim, origin, packet: b"hello" };
        for delivery in [Delivery { packet: b"", ..delivery }, delivery] {
            assert_eq!(sink.packet(&delivery), None);
        }

        let mut buffer = [0; 100];
        let (length, adaptor) = program.recv_from(&mut buffer).await.unwrap();
        assert_eq!(&buffer[WAY_LEN..length], b"hello");
        for wrong in [&buffer[..WAY_LEN - 1], &[0; WAY_LEN], b""] {
            program.send_to(wrong, adaptor).await.unwrap();
        }
        program.send_to(&[&buffer[..WAY_LEN], b"back"].concat(), adaptor).await.unwrap();
        let outgoing = tokio::time::timeout(std::time::Duration::from_secs(20), sink.outgoing()).await.unwrap();
        let Outgoing { gateway, payloads, length } = outgoing.unwrap();
        assert_eq!((gateway, payloads, length), (delivery.gateway, delivery.answer(b"back"), 20));
    }

    #[test]
    fn copies_for_one_gateway_are_one_batch() {
        let shim = Shim::new(ShimKind::Forward, ProtocolId(253), ProviderId(7));
        let address = Ipv4Addr::new(198, 18, 0, 1);
        let host = |port| {
            let gateway = if port < 300 { "192.0.2.1:51700" } else { "192.0.2.2:51700" };
            let origin = Origin::Client { address, port, service: ServiceIndex(1) };
            Delivery { gateway: gateway.parse().unwrap(), shim, origin, packet: b"" }
        };
        let path = |port| ReturnPath(host(port).way().addressed(&[]).try_into().unwrap());
        assert_eq!(path(1).address(), Some(address));
        let paths: Vec<_> = (0..302).map(path).collect();
        let requests: Vec<_> = dmux_kit::router::copy_requests(&paths, b"news").collect();
        let batch = |ports: std::ops::Range<u16>| Outgoing {
            gateway: host(ports.start).gateway,
            payloads: ports.flat_map(|port| host(port).answer(b"news")).collect(),
            length: 20,
        };
        let batches: Vec<_> = requests.iter().flat_map(|request| copies(request)).collect();
        assert_eq!(batches, [0..255, 255..300, 300..302].map(batch));
        assert!(copies(&requests[0][..1000]).is_empty() && copies(&PROBE).is_empty());
    }
}
