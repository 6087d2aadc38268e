//! The program of `dmux client --socket`, with its events.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use dmux_host_base::narrow::{Halves, Unwrapped, Width};
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::tickets::{Keepalive, TicketHolder};
use dmux_kit::host::{self, Event};
use dmux_overlay::pipe::Pipe;

use super::shared_socket::SharedSocket;
use super::{DEFAULT_MTU, Local, Tunnel, TunnelConfig};

/// Time after a change of the path in which a program without events may send a packet itself.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// The means by which the router learns the host's new path.
#[derive(Debug)]
enum Recovery {
    /// The program's last packet is repeated at this time, because the program does not learn of the change.
    Repetition(Option<Duration>),
    /// The program gets events.
    Events(TicketHolder),
}

#[derive(Debug)]
pub(super) enum Port {
    Socket(Box<SharedSocket>),
    Pipe(Pipe),
}

#[derive(Debug)]
pub(super) struct Program {
    pub port: Port,
    /// The last packet of a program without events.
    last: Vec<u8>,
    recovery: Recovery,
    width: Width,
    halves: Halves<()>,
    /// Packets and halves for the router.
    outgoing: VecDeque<Vec<u8>>,
}

impl Program {
    pub fn new(port: Port) -> Self {
        Self {
            port,
            last: Vec::new(),
            recovery: Recovery::Repetition(None),
            width: Width::FULL,
            halves: Halves::new(0),
            outgoing: VecDeque::new(),
        }
    }

    pub fn tickets(&self) -> Option<&TicketHolder> {
        if let Recovery::Events(tickets) = &self.recovery { Some(tickets) } else { None }
    }

    /// Waits for packets, which have one length except for the last. There are none if a further program has come. Cancel safe.
    pub async fn receive(&mut self, mut each: impl FnMut(&[u8])) {
        while self.outgoing.is_empty() {
            let datagram = match &mut self.port {
                Port::Socket(socket) => socket.receive().await,
                Port::Pipe(pipe) => Some(pipe.receive().await),
            };
            let Some(datagram) = datagram else { return };
            self.take(datagram);
            while let Port::Pipe(pipe) = &mut self.port
                && let Some(datagram) = pipe.try_receive()
            {
                self.take(datagram);
            }
        }

        let length = self.outgoing[0].len();
        while let Some(packet) = self.outgoing.pop_front_if(|packet| packet.len() <= length) {
            each(&packet);
            if packet.len() < length {
                break;
            }
        }
    }

    fn take(&mut self, packet: Vec<u8>) {
        if let Port::Socket(socket) = &mut self.port
            && std::mem::take(&mut socket.is_new)
        {
            self.last.clear();
            self.report(self.tickets().and_then(TicketHolder::state));
        }
        match &mut self.recovery {
            Recovery::Repetition(due) if !packet.is_empty() => {
                *due = None;
                self.last.clone_from(&packet);
            }
            Recovery::Events(_) if packet.is_empty() => return,
            _ => {}
        }
        if self.width == Width::FULL {
            self.outgoing.push_back(packet);
        } else {
            self.outgoing.extend(self.halves.wrap(self.width, &packet));
        }
    }

    /// Passes a packet to the program. It gets none before it has sent a datagram.
    pub fn send(&self, packet: &[u8]) {
        self.send_datagram(if self.tickets().is_some() { host::packet_datagram(packet) } else { packet.to_vec() });
    }

    fn report(&self, event: Option<Event>) {
        if let Some(event) = event {
            self.send_datagram(host::event_datagram(event));
        }
    }

    fn send_datagram(&self, datagram: Vec<u8>) {
        match &self.port {
            Port::Socket(socket) => socket.send(&datagram),
            Port::Pipe(pipe) => pipe.send(datagram),
        }
    }

    /// Whether an empty keepalive has the return path of the program's packets.
    pub(crate) fn has_full_width(&self) -> bool {
        self.width == Width::FULL
    }

    pub fn set_mtu(&mut self, longest: usize) {
        let width = Width::fitting(longest);
        match &mut self.recovery {
            Recovery::Events(tickets) if tickets.takes_halves() => {
                if std::mem::replace(&mut self.width, width) != width {
                    tracing::info!(
                        mtu = width.longest(),
                        "the path MTU has changed; longer packets are sent in halves"
                    );
                    tickets.path_changed(Duration::ZERO);
                }
            }
            _ => tracing::debug!(longest, "a packet of the program exceeds the path MTU"),
        }
    }

    pub fn path_changed(&mut self, now: Duration) {
        match &mut self.recovery {
            Recovery::Repetition(due) => *due = Some(now + REPEAT_AFTER).filter(|_| !self.last.is_empty()),
            Recovery::Events(tickets) => tickets.path_changed(now),
        }
    }

    /// Time of the next keepalive or repetition.
    pub fn due(&self) -> Option<Duration> {
        match &self.recovery {
            Recovery::Repetition(due) => *due,
            Recovery::Events(tickets) => Some(tickets.due()),
        }
    }

    /// Handles a packet from the router. Returns whether it was a keepalive, which is not for the program.
    pub fn takes_keepalive(&mut self, now: Duration, packet: &[u8]) -> bool {
        let Recovery::Events(tickets) = &mut self.recovery else { return false };
        let keepalive = Keepalive::parse(packet);
        // A request returns if the program behind a router of an earlier release echoes it.
        if let Some(Keepalive::Answer(ticket)) = keepalive {
            let event = tickets.answered(now, ticket);
            self.report(event);
        }
        keepalive.is_some()
    }
}

impl Tunnel {
    /// Sends events to the program of [`Programs::Socket`](super::Programs::Socket), in the format of `dmux-kit`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_events(mut self) -> Self {
        if let Local::Socket(program) = &mut self.programs {
            program.recovery = Recovery::Events(TicketHolder::default());
        }
        self
    }

    /// A tunnel with events for a program in this process, which gets the pipe. The address of its socket is ignored.
    #[doc(hidden)]
    pub async fn piped(config: &TunnelConfig, offload: bool) -> io::Result<(Self, Pipe)> {
        let (near, far) = Pipe::pair();
        let mut tunnel =
            Self::with_local(config, Local::Socket(Program::new(Port::Pipe(near))), None).await?.with_events();
        if !offload {
            tunnel.transport = tunnel.transport.one_by_one();
        }
        Ok((tunnel, far))
    }

    /// Handles a packet from the router. Returns whether it was the tunnel's own: a keepalive, a probe or a half.
    pub(super) fn takes_for_program(&mut self, now: Duration, packet: &[u8]) -> bool {
        let Some(program) = self.programs.program().filter(|program| program.tickets().is_some()) else { return false };
        match program.halves.receive(now, (), packet) {
            Unwrapped::Plain if program.takes_keepalive(now, packet) => self.follow_router(),
            Unwrapped::Plain => return false,
            Unwrapped::Packet(_, packet) => self.pass_to_programs(now, &packet),
            Unwrapped::Probe => self.probe_returned(now, packet.len()),
            Unwrapped::Nothing => {}
        }
        true
    }

    /// Probes the path only while its router takes halves, because the next one may be of an earlier release.
    fn follow_router(&mut self) {
        let Some(program) = self.programs.program() else { return };
        if program.tickets().is_some_and(TicketHolder::takes_halves) {
            self.path.get_or_insert_with(|| PathMtuDiscovery::new(DEFAULT_MTU));
        } else {
            program.width = Width::FULL;
            self.path = None;
        }
    }

    /// Sends the keepalive or the repetition that is due.
    pub(super) async fn send_for_program(&mut self, shim: &[u8]) -> io::Result<()> {
        let now = self.started.elapsed();
        let Local::Socket(program) = &mut self.programs else { return Ok(()) };
        let datagram = match &mut program.recovery {
            Recovery::Repetition(due) => {
                *due = None;
                [shim, &program.last].concat()
            }
            Recovery::Events(tickets) => {
                let (request, event) = tickets.request(now);
                program.report(event);
                self.monitor.solicited(now);
                let request = request.packet();
                let is_plain = program.has_full_width() || event.is_some();
                [shim, &if is_plain { request } else { program.halves.wrap(program.width, &request).concat() }].concat()
            }
        };
        self.follow_router();
        self.change_port().await;
        self.send(&datagram, datagram.len()).await
    }
}
