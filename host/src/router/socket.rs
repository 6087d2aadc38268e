//! A sink for any protocol: a local program, connected by UDP.

mod peer_events;
mod presence;

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::panic::AssertUnwindSafe;

use dmux_kit::router::{Event, ReturnPath, parse_copy_request};
use dmux_wire::{ORIGIN_LEN, SHIM_LEN};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::{Delivery, GATEWAY_LEN, Outgoing, PeersByProtocol, Sink, split_addressed};
use crate::tickets::{Keepalive, TicketIssuer};
use crate::udp::enlarge_receive_buffer;
use peer_events::PeerEvents;
use presence::Presence;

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
    socket: UdpSocket,
    buffer: Vec<u8>,
    /// Copies of the program's last packet that are not sent yet.
    copies: VecDeque<Outgoing>,
    program: SocketAddr,
    opened: Instant,
    /// The socket's port, if the program has an address of this host.
    local_port: Option<u16>,
    presence: Presence,
    tickets: TicketIssuer,
    /// The wrappers keep the sink unwind safe, as it has been in releases.
    outage: AssertUnwindSafe<watch::Sender<Option<String>>>,
    /// `None` if the program gets no events.
    events: AssertUnwindSafe<Option<PeerEvents>>,
}

impl SocketSink {
    /// For the program at this address and port. It may start and stop at any time; the sink has an
    /// [outage](Sink::outage) while it is missing.
    pub async fn open(program: SocketAddr) -> io::Result<Self> {
        let local: SocketAddr = if program.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket = UdpSocket::bind(local).await?;
        socket.connect(program).await?;
        enlarge_receive_buffer(&socket);
        // `try_send` works only after tokio has seen the socket writable.
        socket.writable().await?;
        let own = socket.local_addr()?;
        // The kernel sends to an address of its own from the same one.
        let is_local = program.ip().is_loopback() || program.ip().is_unspecified() || program.ip() == own.ip();
        let mut sink = Self {
            // The kernel has replaced an unspecified address.
            program: socket.peer_addr()?,
            socket,
            buffer: vec![0; u16::MAX.into()],
            copies: VecDeque::new(),
            opened: Instant::now(),
            local_port: is_local.then_some(own.port()),
            presence: Presence::new(is_local),
            tickets: TicketIssuer::new(rand::random(), rand::random()),
            outage: AssertUnwindSafe(watch::Sender::new(None)),
            events: AssertUnwindSafe(None),
        };
        sink.check_presence();
        Ok(sink)
    }

    /// Sends events to the program, in the format of `dmux-kit`: of hosts, and with these peers.
    #[doc(hidden)]
    #[must_use]
    pub fn with_events(self, peers: watch::Receiver<PeersByProtocol>) -> Self {
        Self { events: AssertUnwindSafe(Some(PeerEvents::new(peers))), ..self }
    }

    /// The source of the datagrams to the program.
    #[doc(hidden)]
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Handles a client's keepalive, with or without a ticket. Returns the answer.
    fn keepalive(&mut self, delivery: &Delivery<'_>, keepalive: Option<Keepalive>) -> Option<Vec<u8>> {
        let now = self.opened.elapsed();
        let path = ReturnPath(delivery.way().addressed(&[]).try_into().ok()?);
        let (old, answer) = match keepalive {
            Some(Keepalive::Request(ticket)) => {
                (self.tickets.path_of(now, &ticket), Some(self.tickets.answer(now, &path)))
            }
            _ => (None, None),
        };
        if self.events.is_some() {
            let event =
                old.filter(|old| *old != path).map_or(Event::Alive { path }, |old| Event::Moved { old, new: path });
            self.send(&event.datagram());
        }
        answer.filter(|_| !self.presence.is_missing()).map(|answer| answer.packet())
    }

    fn check_presence(&mut self) {
        let is_listed = self.local_port.is_some_and(|own| presence::is_listed(self.program, own));
        if self.presence.check(self.opened.elapsed(), is_listed) {
            self.send(&PROBE);
            // This host refuses it at once, so a router without its program does not begin to register.
            if let Ok(Some(error)) = self.socket.take_error() {
                self.lost(&error);
            }
        }
        self.report_presence();
    }

    /// Starts or ends the outage.
    fn report_presence(&mut self) {
        let program = self.program;
        let is_missing = self.presence.is_missing();
        if is_missing == self.outage.borrow().is_some() {
            return;
        }
        let reason =
            is_missing.then(|| format!("no program listens at {program}, so the router takes no clients: start it"));
        match &reason {
            Some(reason) => tracing::warn!("{reason}"),
            None => tracing::info!(%program, "the program listens, so the router takes clients"),
        }
        self.tickets.restart();
        self.outage.send_replace(reason);
    }

    fn send(&mut self, datagram: &[u8]) {
        if let Err(error) = self.socket.try_send(datagram) {
            self.lost(&error);
        }
    }

    /// Handles the error of a datagram to the program.
    fn lost(&mut self, error: &io::Error) {
        tracing::debug!(%error, "cannot send a packet to the program");
        if error.kind() == io::ErrorKind::ConnectionRefused {
            self.presence.refused();
            self.report_presence();
        }
    }
}

impl Sink for SocketSink {
    fn packet(&mut self, delivery: &Delivery<'_>) -> Option<Vec<u8>> {
        let keepalive = Keepalive::parse(delivery.packet);
        if keepalive.is_some() || delivery.packet.is_empty() {
            return self.keepalive(delivery, keepalive);
        }
        self.send(&delivery.way().addressed(delivery.packet));
        None
    }

    async fn outgoing(&mut self) -> io::Result<Outgoing> {
        loop {
            if let Some(copies) = self.copies.pop_front() {
                return Ok(copies);
            }
            let received = tokio::select! {
                received = self.socket.recv(&mut self.buffer) => received,
                () = sleep_until(self.opened + self.presence.due()) => {
                    self.check_presence();
                    continue;
                }
                page = next_page(self.events.as_mut()) => {
                    self.send(&page.datagram());
                    continue;
                }
            };
            let length = match received {
                Ok(length) => length,
                // ICMP "port unreachable" for an earlier packet.
                Err(error) => {
                    self.lost(&error);
                    continue;
                }
            };
            self.presence.received(self.opened.elapsed());
            match outgoing(&self.buffer[..length]) {
                Some(outgoing) => return Ok(outgoing),
                None if self.buffer[..length].starts_with(&PROBE[..WAY_LEN]) => {
                    self.copies = copies(&self.buffer[..length]);
                }
                None => tracing::warn!(
                    length,
                    "dropped a datagram of the program: it does not begin with the {WAY_LEN} bytes of a client's packet"
                ),
            }
        }
    }

    fn outage(&self) -> Option<watch::Receiver<Option<String>>> {
        Some(self.outage.subscribe())
    }
}

async fn next_page(events: Option<&mut PeerEvents>) -> Event {
    match events {
        Some(events) => events.next().await,
        None => std::future::pending().await,
    }
}

fn outgoing(datagram: &[u8]) -> Option<Outgoing> {
    let (gateway, _, payload) = split_addressed(datagram)?;
    Some(Outgoing { gateway, payloads: payload.to_vec(), length: payload.len() })
}

/// The copies that a datagram requests, in batches for one gateway.
fn copies(datagram: &[u8]) -> VecDeque<Outgoing> {
    let mut batches = VecDeque::<Outgoing>::new();
    let Some((paths, packet)) = parse_copy_request(datagram) else { return batches };
    for (gateway, _, headers) in paths.iter().filter_map(|path| split_addressed(path)) {
        let length = headers.len() + packet.len();
        if batches.back().is_none_or(|batch| batch.gateway != gateway) {
            batches.push_back(Outgoing { gateway, payloads: Vec::new(), length });
        }
        if let Some(batch) = batches.back_mut() {
            batch.payloads.extend_from_slice(headers);
            batch.payloads.extend_from_slice(packet);
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind};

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
