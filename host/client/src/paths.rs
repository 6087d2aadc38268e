//! The choice of the path to the router, and what the client does when the path changes. The run loop calls these
//! steps.
//!
//! Packets use the *metalink*, a link with a reserved rate on an access LAN, while it works. Otherwise they use the
//! *tunnel*, UDP to the service address. The tunnel's path changes, too: with this host's uplink, with the nearest site
//! (location) of the service, and with the UDP port. Each change renews the keys of the encryption.
//!
//! The *service address* is that of the dmux network, and may exist in both IP *families*. Each `tell` below receives
//! the events of the access LAN.

use std::io;
use std::time::Duration;

use dmux_host_access::{Event, WakeReason};
use dmux_host_base::ecn::Ecn;
use dmux_kit::host::Event as ApplicationEvent;

use super::Tunnel;
use super::datagrams::Datagrams;
use super::metalink::Metalink;
use super::network_monitor::NetworkChange;
use super::port_changes::PortChanges;

impl Tunnel {
    /// Selects the metalink or the tunnel. Returns whether the choice has changed.
    pub(super) async fn select_path(&mut self) -> io::Result<bool> {
        let uses_metalink = self.metalink.as_ref().is_some_and(Metalink::is_usable);
        let has_changed = uses_metalink != self.uses_metalink;
        self.uses_metalink = uses_metalink;
        if has_changed {
            self.renew_encryption();
            tracing::info!(way = if uses_metalink { "metalink" } else { "tunnel" }, "packets use another path");
        }

        // Packets that were queued for a metalink when it ended take the selected path.
        let undelivered = self.metalink.as_mut().map(Metalink::take_undelivered).unwrap_or_default();
        for packet in undelivered {
            let datagram = self.with_shim(&packet);
            self.send_data(Datagrams::single(&datagram)).await?;
        }
        Ok(has_changed)
    }

    /// Restarts all that the client has measured or learned on the old path.
    pub(super) fn on_path_changed(&mut self) {
        self.status_monitor.path_changed();
        let now = self.started.elapsed();
        if let Some(path_mtu) = &mut self.path_mtu {
            path_mtu.restart(now);
        }
        if let Some(ipv6) = &mut self.ipv6 {
            ipv6.rediscover_router(now);
        }
        if let Some(application) = self.local_end.application() {
            application.path_changed(now);
        }
    }

    /// Sends to the site that has become the nearest.
    pub(super) fn follow_nearest_site(&mut self) {
        self.service = *self.nearest_site.borrow();
        self.status_monitor.set_service(self.service);
        self.renew_encryption();
    }

    /// Follows a change of this host's links, addresses or routes. Returns whether the tunnel takes another path.
    pub(super) async fn on_network_change(&mut self, change: NetworkChange) -> bool {
        let has_new_family = self.lacks_route_to_service() && self.try_other_family().await;

        self.tell_metalink_of_tunnel_route();
        if let Some(ipv6) = &self.ipv6 {
            ipv6.restore(self.started.elapsed(), change.may_have_lost_route);
        }

        let has_new_path = change.has_new_uplink || has_new_family;
        if has_new_path {
            self.port_changes = PortChanges::default();
            self.renew_encryption();
        }
        has_new_path
    }

    /// Tries the other IP family and another UDP port, if the router has not answered in the tunnel for a while.
    pub(super) async fn change_port_if_due(&mut self) {
        let is_router_lost = self.are_keepalives_unanswered() || self.is_ipv6_router_unreachable();
        if !is_router_lost || self.uses_metalink {
            return;
        }
        if !self.port_changes.take_due_change(self.started.elapsed()) {
            return;
        }

        if self.try_other_family().await {
            tracing::info!(service = %self.service, "nothing comes back, so packets go to the other family");
        }
        match self.transport.rebind(self.service).await {
            Ok(local) => {
                tracing::debug!(port = local.port(), "nothing comes back, so packets leave from another port");
                self.status_monitor.port_changed(self.started.elapsed());
                self.renew_encryption();
            }
            Err(error) => tracing::debug!(%error, "cannot bind another port"),
        }
    }

    /// Whether the keepalives for an application on the socket show that its router is lost.
    fn are_keepalives_unanswered(&mut self) -> bool {
        let Some(tickets) = self.local_end.application().and_then(|application| application.tickets()) else {
            return false;
        };
        // A ticket is the router's answer to a keepalive. Routers of early releases deliver packets, but send none.
        let is_early_router = !tickets.has_ticket() && self.counters.delivered > 0;
        !is_early_router && tickets.state() == Some(ApplicationEvent::NoRouter)
    }

    /// Lets the access LAN handle what has woken it, and sends what its queue releases. Returns whether a packet has
    /// arrived over the metalink.
    pub(super) async fn on_access_lan_woken(
        &mut self,
        woken: io::Result<WakeReason>,
        tell: &mut impl FnMut(Duration, &Event),
    ) -> bool {
        let now = self.started.elapsed();
        let Some(metalink) = &mut self.metalink else { return false };
        let woken = match woken {
            Ok(woken) => woken,
            Err(error) => {
                self.give_up_access_lan(&error);
                return false;
            }
        };

        let packet = metalink.delivered(&woken).map(<[u8]>::to_vec);
        let proceeded = metalink.proceed(woken, tell).await;
        if let Some(packet) = &packet {
            self.on_router_packet(now, packet, Ecn::NotEct);
            self.local_end.flush();
        }

        match proceeded {
            Ok(()) => self.send_queued().await,
            Err(error) => self.give_up_access_lan(&error),
        }
        packet.is_some()
    }

    /// Uses only the tunnel from now on, because the access LAN's socket has failed.
    pub(super) fn give_up_access_lan(&mut self, error: &io::Error) {
        tracing::warn!(%error, "the access LAN has failed; the tunnel is used until the client is started again");
        self.metalink = None;
    }

    /// Tells the metalink whether the tunnel has a route, and so could take over.
    pub(super) fn tell_metalink_of_tunnel_route(&mut self) {
        let Some(mut metalink) = self.metalink.take() else { return };
        metalink.set_has_tunnel(!self.lacks_route_to_service());
        self.metalink = Some(metalink);
    }

    /// Solicits the IPv6 router if the metalink needs a sign of life. The gateway forwards packets even while its
    /// controller, which renews leases, is away. The router's answer then keeps the metalink in use.
    pub(super) fn probe_metalink(&mut self) {
        let needs_answer = self.metalink.as_mut().is_some_and(Metalink::take_probe);
        if needs_answer
            && self.uses_metalink
            && let Some(ipv6) = &mut self.ipv6
        {
            ipv6.rediscover_router(self.started.elapsed());
        }
    }

    /// Passes the metalink's problem to the status.
    pub(super) fn report_metalink(&mut self) {
        let problem = self.metalink.as_ref().and_then(Metalink::problem);
        self.status_monitor.set_metalink_problem(problem);
    }
}
