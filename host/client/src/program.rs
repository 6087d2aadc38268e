//! The program of `dmux client --socket`, with its events.

mod tunnel;

use std::collections::VecDeque;
use std::time::Duration;

use dmux_host_base::narrow::{Halves, Width};
use dmux_host_base::tickets::{Keepalive, TicketHolder};
use dmux_kit::host::{self, Event};
use dmux_overlay::pipe::Pipe;

use super::shared_socket::SharedSocket;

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
