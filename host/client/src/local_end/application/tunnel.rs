//! The steps of a [`Tunnel`] that serves an application on a socket or a pipe, called by `receive.rs` and the run loop.
//!
//! For an application *with events*, the client exchanges keepalives with the router, and tells the application when
//! the path or the router changes. If the router supports it, the client also probes the path MTU, and both sides split
//! longer packets into *halves*. On such a path, each packet is *wrapped* in a header with the path's MTU, its *width*.
//!
//! The router answers a keepalive with a *ticket*, which also says whether it can join halves.

use std::io;
use std::time::Duration;

use dmux_host_base::narrow::{Unwrapped, Width};
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::tickets::TicketHolder;
use dmux_overlay::pipe::Pipe;

use super::{Application, Channel, Recovery};
use crate::local_end::LocalEnd;
use crate::{DEFAULT_MTU, Tunnel, TunnelConfig};

impl Tunnel {
    /// Sends events to the application of [`Programs::Socket`](crate::Programs::Socket), in the format of `dmux-kit`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_events(mut self) -> Self {
        if let LocalEnd::Socket(application) = &mut self.local_end {
            application.recovery = Recovery::Events(TicketHolder::default());
        }
        self
    }

    /// A tunnel with events for an application in this process, which gets the pipe. The configured address of
    /// the socket is ignored.
    #[doc(hidden)]
    pub async fn piped(config: &TunnelConfig, offload: bool) -> io::Result<(Self, Pipe)> {
        let (tunnel_end, application_end) = Pipe::pair();
        let local_end = LocalEnd::Socket(Application::new(Channel::Pipe(tunnel_end)));
        let mut tunnel = Self::with_local_end(config, local_end, None).await?.with_events();
        if !offload {
            tunnel.transport = tunnel.transport.one_by_one();
        }
        Ok((tunnel, application_end))
    }

    /// Handles a packet from the router if it is a keepalive, a probe or a wrapped packet for an application with
    /// events. Returns false for all other packets, which the caller passes on as they are.
    pub(crate) fn intercept_for_application(&mut self, now: Duration, packet: &[u8]) -> bool {
        let Some(application) = self.local_end.application() else { return false };
        if !application.has_events() {
            return false;
        }

        match application.halves.receive(now, (), packet) {
            // The packet is not wrapped.
            Unwrapped::Plain => {
                if !application.intercept_keepalive(now, packet) {
                    return false;
                }
                self.adapt_to_router();
            }
            Unwrapped::Packet(_, whole) => self.pass_to_applications(now, &whole),
            Unwrapped::Probe => self.on_probe_returned(now, packet.len()),
            // For example, a half that waits for the other half.
            Unwrapped::Nothing => {}
        }
        true
    }

    /// Probes the path and splits packets only while the router supports that, because the next router may be of an
    /// earlier release.
    fn adapt_to_router(&mut self) {
        let Some(application) = self.local_end.application() else { return };
        if application.tickets().is_some_and(TicketHolder::takes_halves) {
            self.path_mtu.get_or_insert_with(|| PathMtuDiscovery::new(DEFAULT_MTU));
        } else {
            application.width = Width::FULL;
            self.path_mtu = None;
        }
    }

    /// Sends the keepalive that is due or, for an application without events, repeats its last packet.
    pub(crate) async fn send_for_application(&mut self) -> io::Result<()> {
        let now = self.started.elapsed();
        let Some(application) = self.local_end.application() else { return Ok(()) };
        let packet = application.take_due_packet(now);
        if application.has_events() {
            self.status_monitor.expect_answer(now);
        }

        // An unanswered keepalive may just have shown that the router is lost.
        self.adapt_to_router();
        self.change_port_if_due().await;
        self.send_control(&packet).await
    }
}
