//! The steps of a [`Tunnel`] that serves an application on a socket or a pipe, called by `receive.rs` and the run loop.
//!
//! For an application *with events*, the client exchanges keepalives with the router, and tells the application when
//! the path or the router changes. If the router supports it, the client also probes the path MTU, and both sides split
//! longer packets into *halves*.

use std::io;
use std::time::Duration;

use dmux_host_base::narrow::{Unwrapped, Width};
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::tickets::TicketHolder;
use dmux_overlay::pipe::Pipe;

use super::{Port, Program, Recovery};
use crate::local_end::LocalEnd;
use crate::{DEFAULT_MTU, Tunnel, TunnelConfig};

impl Tunnel {
    /// Sends events to the program of [`Programs::Socket`](crate::Programs::Socket), in the format of `dmux-kit`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_events(mut self) -> Self {
        if let LocalEnd::Socket(program) = &mut self.local_end {
            program.recovery = Recovery::Events(TicketHolder::default());
        }
        self
    }

    /// A tunnel with events for a program in this process, which gets the pipe. The address of its socket is ignored.
    #[doc(hidden)]
    pub async fn piped(config: &TunnelConfig, offload: bool) -> io::Result<(Self, Pipe)> {
        let (tunnel_end, program_end) = Pipe::pair();
        let local_end = LocalEnd::Socket(Program::new(Port::Pipe(tunnel_end)));
        let mut tunnel = Self::with_local_end(config, local_end, None).await?.with_events();
        if !offload {
            tunnel.transport = tunnel.transport.one_by_one();
        }
        Ok((tunnel, program_end))
    }

    /// Handles a packet from the router if it is a keepalive, a probe or a wrapped packet for an application with
    /// events. Returns false for all other packets, which the caller passes on as they are.
    pub(crate) fn intercept_for_program(&mut self, now: Duration, packet: &[u8]) -> bool {
        let Some(program) = self.local_end.program() else { return false };
        if !program.has_events() {
            return false;
        }

        match program.halves.receive(now, (), packet) {
            Unwrapped::Plain => {
                if !program.intercept_keepalive(now, packet) {
                    return false;
                }
                self.adapt_to_router();
            }
            Unwrapped::Packet(_, whole) => self.pass_to_programs(now, &whole),
            Unwrapped::Probe => self.on_probe_returned(now, packet.len()),
            // For example, a half that waits for the other half.
            Unwrapped::Nothing => {}
        }
        true
    }

    /// Probes the path and splits packets only while the router supports that, because the next router may be of an
    /// earlier release.
    fn adapt_to_router(&mut self) {
        let Some(program) = self.local_end.program() else { return };
        if program.tickets().is_some_and(TicketHolder::takes_halves) {
            self.path_mtu.get_or_insert_with(|| PathMtuDiscovery::new(DEFAULT_MTU));
        } else {
            program.width = Width::FULL;
            self.path_mtu = None;
        }
    }

    /// Sends the keepalive that is due or, for an application without events, repeats its last packet.
    pub(crate) async fn send_for_program(&mut self) -> io::Result<()> {
        let now = self.started.elapsed();
        let Some(program) = self.local_end.program() else { return Ok(()) };
        let packet = program.take_due_packet(now);
        if program.has_events() {
            self.monitor.solicited(now);
        }

        // An unanswered keepalive may just have shown that the router is lost.
        self.adapt_to_router();
        self.change_port_if_due().await;
        self.send_control(&packet).await
    }
}
