//! The steps of a [`Tunnel`] that serves an application on a socket.

use std::io;
use std::time::Duration;

use dmux_host_base::narrow::{Unwrapped, Width};
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::tickets::TicketHolder;
use dmux_overlay::pipe::Pipe;

use super::{Port, Program, Recovery};
use crate::local_end::Local;
use crate::{DEFAULT_MTU, Tunnel, TunnelConfig};

impl Tunnel {
    /// Sends events to the program of [`Programs::Socket`](crate::Programs::Socket), in the format of `dmux-kit`.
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
    pub(crate) fn takes_for_program(&mut self, now: Duration, packet: &[u8]) -> bool {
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
    pub(crate) async fn send_for_program(&mut self, shim: &[u8]) -> io::Result<()> {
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
