//! The application of `dmux client --socket`, which exchanges packets of its own protocol with the client, one in each
//! datagram. [`Application`] is the client's state for it, and `application/tunnel.rs` connects that to the run loop.
//!
//! The router answers on the path of the last packet, so it must hear from the client after each change of the path:
//!
//! - For a plain application, the client repeats the application's last packet.
//! - For an application *with events*, the client sends keepalives, which the router answers with a *ticket* that names
//!   the path. From the tickets, the client derives events for the application, such as "no router answers".
//!
//! With events, the client also handles a path with a low MTU, which it calls the path's *width*: it splits each longer
//! packet into two *halves*, and the router joins them ([`dmux_host_base::narrow`]).

mod tunnel;

use std::collections::VecDeque;
use std::time::Duration;

use dmux_host_base::narrow::{Halves, Width};
use dmux_host_base::tickets::{Keepalive, TicketHolder};
use dmux_kit::host::{self, Event};
use dmux_overlay::pipe::Pipe;

use super::shared_socket::SharedSocket;

/// Time after a change of the path in which an application without events may send a packet itself.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// The means by which the router learns the host's new path.
#[derive(Debug)]
enum Recovery {
    /// The application's last packet is repeated, because the application does not learn of the change.
    Repetition { due: Option<Duration> },
    /// The client sends keepalives, and the application gets events.
    Events(TicketHolder),
}

/// The means by which the client exchanges datagrams with the application.
#[derive(Debug)]
pub(crate) enum Channel {
    /// The client's UDP socket.
    Socket(Box<SharedSocket>),
    /// A channel within this process.
    Pipe(Pipe),
}

/// The client's state for one application.
#[derive(Debug)]
pub(crate) struct Application {
    pub(crate) channel: Channel,
    /// The last packet of an application without events.
    last_packet: Vec<u8>,
    recovery: Recovery,
    /// The path's MTU. Below the full width, each packet gets a header, and long ones are split.
    width: Width,
    /// Splits packets for the router, and joins those from the router. There is one peer, so the peers' key is `()`.
    halves: Halves<()>,
    /// Packets and halves for the router.
    outgoing: VecDeque<Vec<u8>>,
}

impl Application {
    /// An application without events, on a path of full width.
    pub(crate) fn new(channel: Channel) -> Self {
        Self {
            channel,
            last_packet: Vec::new(),
            recovery: Recovery::Repetition { due: None },
            width: Width::FULL,
            halves: Halves::new(0),
            outgoing: VecDeque::new(),
        }
    }

    /// The state of the keepalives; `None` for an application without events.
    pub(crate) fn tickets(&self) -> Option<&TicketHolder> {
        if let Recovery::Events(tickets) = &self.recovery { Some(tickets) } else { None }
    }

    /// Whether the application gets events.
    pub(crate) fn has_events(&self) -> bool {
        self.tickets().is_some()
    }

    /// Waits for packets, and passes a batch to `each`: all have one length, except that the last may be shorter.
    /// Returns without packets if a further application has appeared on the socket. Cancel safe.
    pub(crate) async fn receive(&mut self, mut each: impl FnMut(&[u8])) {
        while self.outgoing.is_empty() {
            let datagram = match &mut self.channel {
                Channel::Socket(socket) => socket.receive().await,
                Channel::Pipe(pipe) => Some(pipe.receive().await),
            };
            let Some(datagram) = datagram else { return };
            self.enqueue(datagram);

            // What already waits in a pipe can join the batch.
            while let Channel::Pipe(pipe) = &mut self.channel
                && let Some(datagram) = pipe.try_receive()
            {
                self.enqueue(datagram);
            }
        }

        // A batch is sent with UDP segmentation offload, which cuts it into equal parts and a shorter rest.
        let first_length = self.outgoing[0].len();
        while let Some(packet) = self.outgoing.pop_front_if(|packet| packet.len() <= first_length) {
            each(&packet);
            if packet.len() < first_length {
                break;
            }
        }
    }

    /// Queues a packet of the application for the router.
    fn enqueue(&mut self, packet: Vec<u8>) {
        // An application that has just started gets the present state as its first event.
        if let Channel::Socket(socket) = &mut self.channel
            && socket.take_new_application()
        {
            self.last_packet.clear();
            self.report(self.tickets().and_then(TicketHolder::state));
        }

        match &mut self.recovery {
            // This packet shows the router the path, so no repetition is needed.
            Recovery::Repetition { due } if !packet.is_empty() => {
                *due = None;
                self.last_packet.clone_from(&packet);
            }
            // The empty datagram only tells the client where the application is.
            Recovery::Events(_) if packet.is_empty() => return,
            _ => {}
        }

        if self.has_full_width() {
            self.outgoing.push_back(packet);
        } else {
            self.outgoing.extend(self.halves.wrap(self.width, &packet));
        }
    }

    /// Passes a packet to the application. It gets none before it has sent a datagram.
    pub(crate) fn send(&self, packet: &[u8]) {
        let datagram = if self.has_events() { host::packet_datagram(packet) } else { packet.to_vec() };
        self.send_datagram(datagram);
    }

    /// Passes an event to the application, if there is one.
    fn report(&self, event: Option<Event>) {
        if let Some(event) = event {
            self.send_datagram(host::event_datagram(event));
        }
    }

    fn send_datagram(&self, datagram: Vec<u8>) {
        match &self.channel {
            Channel::Socket(socket) => socket.send(&datagram),
            Channel::Pipe(pipe) => pipe.send(datagram),
        }
    }

    /// Whether packets are sent as they are, without the header that tells the router the width.
    pub(crate) fn has_full_width(&self) -> bool {
        self.width == Width::FULL
    }

    /// Splits packets above `longest` bytes from now on, if the router can join them.
    pub(crate) fn set_mtu(&mut self, longest: usize) {
        let width = Width::fitting(longest);
        match &mut self.recovery {
            Recovery::Events(tickets) if tickets.takes_halves() => {
                if self.width == width {
                    return;
                }
                self.width = width;
                tracing::info!(mtu = width.longest(), "the path MTU has changed; longer packets are sent in halves");
                // The width is a part of the path that a ticket names, so a keepalive is due at once.
                tickets.path_changed(Duration::ZERO);
            }
            _ => tracing::debug!(longest, "a packet of the program exceeds the path MTU"),
        }
    }

    /// Schedules the packet from which the router learns the new path.
    pub(crate) fn path_changed(&mut self, now: Duration) {
        match &mut self.recovery {
            Recovery::Repetition { due } if self.last_packet.is_empty() => *due = None,
            Recovery::Repetition { due } => *due = Some(now + REPEAT_AFTER),
            Recovery::Events(tickets) => tickets.path_changed(now),
        }
    }

    /// Time of the next keepalive or repetition.
    pub(crate) fn due(&self) -> Option<Duration> {
        match &self.recovery {
            Recovery::Repetition { due } => *due,
            Recovery::Events(tickets) => Some(tickets.due()),
        }
    }

    /// Returns the packet that is [`due`](Self::due): the application's last one, or a keepalive.
    fn take_due_packet(&mut self, now: Duration) -> Vec<u8> {
        let tickets = match &mut self.recovery {
            Recovery::Repetition { due } => {
                *due = None;
                return self.last_packet.clone();
            }
            Recovery::Events(tickets) => tickets,
        };

        let (keepalive, loss_of_router) = tickets.request(now);
        self.report(loss_of_router);

        // The router that replaces a lost one may be of an earlier release, which cannot unwrap a packet.
        let packet = keepalive.packet();
        if self.has_full_width() || loss_of_router.is_some() {
            return packet;
        }
        // A keepalive is short, so it gets the header with the width, but is not split.
        self.halves.wrap(self.width, &packet).concat()
    }

    /// Handles a packet from the router if it is a keepalive, which is not for the application. Returns whether it was
    /// one.
    fn intercept_keepalive(&mut self, now: Duration, packet: &[u8]) -> bool {
        let Recovery::Events(tickets) = &mut self.recovery else { return false };
        let Some(keepalive) = Keepalive::parse(packet) else { return false };

        // The client's own request is ignored. It returns if the application behind a router of an earlier release
        // echoes it.
        if let Keepalive::Answer(ticket) = keepalive {
            let event = tickets.answered(now, ticket);
            self.report(event);
        }
        true
    }
}
