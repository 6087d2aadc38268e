//! The socket of `dmux client --socket`, with the events for its program.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use dmux_kit::host::{self, Event};
use tokio::net::UdpSocket;

use super::{Local, Tunnel};
use crate::endpoint;
use crate::link::MAX_FRAME;
use crate::tickets::{Keepalive, TicketHolder};
use crate::udp::enlarge_receive_buffer;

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
pub(super) struct ProgramSocket {
    socket: UdpSocket,
    /// Source of the last datagram.
    program: Option<SocketAddr>,
    buffer: Vec<u8>,
    /// Length of the program's last packet, which is still in the buffer.
    last_length: usize,
    recovery: Recovery,
}

impl ProgramSocket {
    pub async fn bind(at: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(at).await?;
        enlarge_receive_buffer(&socket);
        let recovery = Recovery::Repetition(None);
        Ok(Self { socket, program: None, buffer: vec![0; MAX_FRAME], last_length: 0, recovery })
    }

    /// Waits for a packet. Cancel safe.
    pub async fn receive(&mut self) -> &[u8] {
        loop {
            // The error is an ICMP "port unreachable" for an earlier packet.
            let Ok((length, from)) = self.socket.recv_from(&mut self.buffer).await else { continue };
            let is_new = self.program.replace(from) != Some(from);
            if is_new || length > 0 {
                self.last_length = length;
            }
            match &mut self.recovery {
                Recovery::Repetition(due) => *due = due.filter(|_| length == 0),
                Recovery::Events(tickets) => {
                    let state = tickets.state().filter(|_| is_new);
                    self.report(state);
                    if length == 0 {
                        continue;
                    }
                }
            }
            return &self.buffer[..length];
        }
    }

    /// Passes a packet to the program. It gets none before it has sent a datagram.
    pub fn send(&self, packet: &[u8]) {
        match self.recovery {
            Recovery::Repetition(_) => self.send_datagram(packet),
            Recovery::Events(_) => self.send_datagram(&host::packet_datagram(packet)),
        }
    }

    fn report(&self, event: Option<Event>) {
        if let Some(event) = event {
            self.send_datagram(&host::event_datagram(event));
        }
    }

    fn send_datagram(&self, datagram: &[u8]) {
        if let Some(program) = self.program
            && let Err(error) = self.socket.try_send_to(datagram, program)
        {
            tracing::debug!(%error, "cannot send a datagram to the program");
        }
    }

    pub fn path_changed(&mut self, now: Duration) {
        match &mut self.recovery {
            Recovery::Repetition(due) => *due = Some(now + REPEAT_AFTER).filter(|_| self.last_length > 0),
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
            program.recovery = Recovery::Events(TicketHolder::new());
        }
        self
    }

    /// Accepts only the datagrams of the program at this address. Returns the address to which it sends.
    #[doc(hidden)]
    pub async fn connect_program(&mut self, address: SocketAddr) -> io::Result<SocketAddr> {
        let program = self.programs.program().ok_or(io::ErrorKind::Unsupported)?;
        program.socket.connect(address).await?;
        program.socket.local_addr()
    }

    /// Sends the keepalive or the repetition that is due.
    pub(super) async fn send_for_program(
        &mut self,
        shim: &[u8],
        tell: &mut impl FnMut(Duration, &endpoint::Event),
    ) -> io::Result<()> {
        let now = self.started.elapsed();
        let Local::Socket(program) = &mut self.programs else { return Ok(()) };
        let datagram = match &mut program.recovery {
            Recovery::Repetition(due) => {
                *due = None;
                [shim, &program.buffer[..program.last_length]].concat()
            }
            Recovery::Events(tickets) => {
                let (request, event) = tickets.request(now);
                program.report(event);
                self.monitor.solicited(now);
                [shim, &request.packet()].concat()
            }
        };
        self.send(&datagram, datagram.len(), tell).await
    }
}
