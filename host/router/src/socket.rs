//! The sink for any protocol: it passes packets to the router's *program*, an application that implements the protocol.
//!
//! The program is another process behind a UDP socket (`program.rs`), or a task behind a pipe. It gets each packet
//! after the client's return path, and puts a return path before each packet that it sends. The sink itself does what
//! all protocols need:
//!
//! | from a client | the sink |
//! | --- | --- |
//! | half of a packet, on a path with a low MTU | joins the halves, and notes that MTU (the *width*) in the return path |
//! | a probe of the path's MTU | returns it |
//! | a keepalive | tells the program; answers with a *ticket*, by which a client that moves proves its previous path |
//! | `dmux ping` | answers it |
//!
//! While the program is missing, none of these is answered, so that clients notice the outage.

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
use dmux_kit::router::{Event, Problem, ReturnPath as PathBytes, parse_copy_request};
use dmux_overlay::pipe::Pipe;
use dmux_wire::ipv6::{self, Ipv6};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Addressed, Delivery, GATEWAY_LEN, IPV6, Outgoing, PeersByProtocol, Sink, TUNNEL_HEADERS_LEN};
use peer_events::PeerEvents;
use program::ProgramSocket;

/// Datagrams that are taken from a pipe together.
const MAX_BATCH: usize = 256;
/// Length of the return path before each packet. A program sends it back with its answers.
pub const WAY_LEN: usize = GATEWAY_LEN + TUNNEL_HEADERS_LEN;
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

/// The connection to the program.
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

    fn is_program_missing(&self) -> bool {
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
    fn handle_keepalive(&mut self, now: Duration, path: PathBytes, keepalive: Option<Keepalive>) -> Option<Vec<u8>> {
        // The answers tell clients of a restart, in which the program has lost its state about them.
        if let Program::Socket(socket) = &mut *self.program
            && socket.take_change()
        {
            self.tickets.restart();
        }

        let mut previous_path = None;
        let mut answer = None;
        if let Some(Keepalive::Request(ticket)) = keepalive {
            previous_path = self.tickets.path_of(now, &ticket);
            answer = Some(self.tickets.answer(now, &path));
        }

        if self.events.is_some() {
            let event = match previous_path {
                Some(old) if old != path => Event::Moved { old, new: path },
                _ => Event::Alive { path },
            };
            self.program.send(event.datagram());
        }

        if self.is_program_missing() {
            return None;
        }
        answer.map(|answer| answer.packet())
    }

    /// The answer to `dmux ping`, which sends ICMPv6 echo requests whatever the protocol is. A program for IPv6 answers
    /// them itself.
    fn ping_answer(&self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        let own_address = self.ping_address?;
        let (header, _) = Ipv6::parse(delivery.packet).ok()?;
        let is_ping = header.dst == ping::ALL_ROUTERS && header.next_header == ipv6::ICMPV6;
        if !is_ping || delivery.shim.protocol == IPV6 || self.is_program_missing() {
            return None;
        }
        ipv6::echo_answer(delivery.packet, Some(own_address))
    }

    /// Handles a datagram of the program: the report of a problem, or a packet for clients.
    fn handle_from_program(&mut self, datagram: &[u8]) {
        if let Some(problem) = Problem::parse(datagram) {
            self.problem = Some((problem, Instant::now()));
        } else if self.batches.add(datagram).is_err() {
            tracing::warn!(
                length = datagram.len(),
                "dropped a datagram of the application: it does not begin with the {WAY_LEN} bytes of a client's packet"
            );
        }
    }
}

impl Sink for SocketSink {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        let now = self.opened.elapsed();
        let mut path = PathBytes(delivery.way().addressed(&[]).try_into().ok()?);
        let unwrapped = self.batches.halves.receive(now, path, delivery.packet);
        let packet = match &unwrapped {
            Unwrapped::Plain => delivery.packet,
            Unwrapped::Packet(width, packet) => {
                width.mark(&mut path);
                packet
            }
            Unwrapped::Probe if self.is_program_missing() => return None,
            Unwrapped::Probe => return Some(delivery.packet.to_vec()),
            // For example, a half that waits for the other one.
            Unwrapped::Nothing => return None,
        };

        // An empty packet is a keepalive without a ticket.
        let keepalive = Keepalive::parse(packet);
        if keepalive.is_some() || packet.is_empty() {
            return self.handle_keepalive(now, path, keepalive);
        }
        if let Some(answer) = self.ping_answer(delivery) {
            return Some(answer);
        }
        self.program.send(path.datagram(packet));
        None
    }

    async fn outgoing(&mut self) -> io::Result<Outgoing> {
        loop {
            if let Some(batch) = self.batches.queue.pop_front() {
                return Ok(batch);
            }

            tokio::select! {
                datagram = self.program.receive() => self.handle_from_program(&datagram),
                page = next_page(self.events.as_mut()) => self.program.send(page.datagram()),
            }

            // Further datagrams that wait in a pipe can join the batch.
            for _ in 0..MAX_BATCH {
                let Program::Pipe(pipe) = &mut *self.program else { break };
                let Some(datagram) = pipe.try_receive() else { break };
                self.handle_from_program(&datagram);
            }
        }
    }

    fn problem(&self) -> Option<&Problem> {
        let (problem, reported_at) = self.problem.as_ref()?;
        if reported_at.elapsed() < Problem::LIFETIME { Some(problem) } else { None }
    }

    fn outage(&self) -> Option<watch::Receiver<Option<String>>> {
        if let Program::Socket(socket) = &*self.program { Some(socket.outage.subscribe()) } else { None }
    }
}

/// The next page of the list of peers. Never returns if the program gets no events.
async fn next_page(events: Option<&mut PeerEvents>) -> Event {
    match events {
        Some(events) => events.next().await,
        None => std::future::pending().await,
    }
}

/// The program's packets that are not sent yet, in batches for one gateway.
#[derive(Debug)]
struct Batches {
    /// Splits and joins the packets of clients whose paths have a low MTU.
    halves: Halves<PathBytes>,
    queue: VecDeque<Outgoing>,
}

/// The error for a datagram of the program that does not begin with a valid return path.
struct InvalidReturnPath;

impl Batches {
    /// Queues the packet in a datagram of the program.
    fn add(&mut self, datagram: &[u8]) -> Result<(), InvalidReturnPath> {
        let (path, packet) = datagram.split_first_chunk().ok_or(InvalidReturnPath)?;
        if *path != [0; WAY_LEN] {
            return self.add_for_client(PathBytes(*path), packet);
        }

        // Zeros in place of the return path begin a request to copy one packet to several clients.
        let (paths, packet) = parse_copy_request(datagram).unwrap_or_default();
        for path in paths {
            // An invalid path must not keep the packet from the other clients.
            let _ = self.add_for_client(PathBytes(*path), packet);
        }
        Ok(())
    }

    /// Queues a packet, in two halves if it is too long for the client's path.
    fn add_for_client(&mut self, mut path: PathBytes, packet: &[u8]) -> Result<(), InvalidReturnPath> {
        // `Sink::packet` has noted the width in the return path, and the program has sent that back. This removes it.
        let width = Width::take(&mut path);
        if width == Width::FULL || packet.len() <= width.longest() {
            return self.push(path, packet);
        }
        for half in &self.halves.wrap(width, packet) {
            self.push(path, half)?;
        }
        Ok(())
    }

    /// Appends a packet to the last batch if it fits there, and otherwise begins a batch.
    fn push(&mut self, path: PathBytes, packet: &[u8]) -> Result<(), InvalidReturnPath> {
        let Addressed { gateway, payload: headers, datagram } = Addressed::parse(&path.0).ok_or(InvalidReturnPath)?;

        // IPv6 packets are not batched, because their encryption uses one client's keys for a whole batch.
        if datagram.shim.protocol != IPV6
            && let Some(batch) = self.queue.back_mut()
            && batch.gateway == gateway
            && batch.can_append(headers.len() + packet.len())
        {
            batch.payloads.extend_from_slice(headers);
            batch.payloads.extend_from_slice(packet);
        } else {
            self.queue.push_back(Outgoing::single(gateway, [headers, packet].concat()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind};

    use tokio::net::UdpSocket;

    fn copies(datagram: &[u8]) -> VecDeque<Outgoing> {
        let mut batches = Batches { halves: Halves::new(0), queue: VecDeque::new() };
        let _ = batches.add(datagram);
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
        let path = |port| PathBytes(host(port).way().addressed(&[]).try_into().unwrap());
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
