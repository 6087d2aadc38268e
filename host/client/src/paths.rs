//! Selection of the path for a client's packets: a metalink of the access LAN, or the tunnel.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use dmux_host_access::queue::Lane;
use dmux_host_access::{Event, WakeReason};
use dmux_host_base::ecn::Ecn;
use dmux_host_base::udp::BatchedUdp;
use dmux_host_encryption::{OVERHEAD, Protected, SecureClient};
use dmux_wire::{ORIGIN_LEN, SHIM_LEN};

use super::metalink::Metalink;
use super::{IPV6, Tunnel};

impl Tunnel {
    /// Sends packets of the programs, each after its shim, over the current path.
    pub(super) async fn send_data(&mut self, packets: &[u8], length: usize) -> io::Result<()> {
        if !self.uses_metalink {
            // Packets of one read are of one stream, and have one ECN field.
            let first = packets.get(SHIM_LEN..).unwrap_or_default();
            let ecn = self.ipv6.as_ref().map_or(Ecn::NotEct, |ipv6| ipv6.outer_ecn(first));
            return self.send_with_ecn(packets, length, ecn).await;
        }

        // They are encrypted after the queue, which has to see their flows and to mark them.
        let is_encrypted = self.encryption.as_deref().is_some_and(SecureClient::is_active);
        let growth = if is_encrypted { OVERHEAD } else { 0 };
        let protocol = self.shim.protocol;
        let mtu = self.send_by_metalink(packets, length, growth, |packet| Lane::of_data(protocol, packet, 0)).await;
        // The gateway adds an origin header on the way to the router, so an encrypted packet leaves room for that, too.
        self.reduce_mtu(mtu, if is_encrypted { OVERHEAD + ORIGIN_LEN } else { 0 });
        Ok(())
    }

    /// Sends packets unchanged, each after its shim, over the current path. On a metalink they precede all data. `added`:
    /// bytes by which each is longer than the packet of the programs.
    pub(super) async fn transmit(&mut self, packets: &[u8], length: usize, added: usize, ecn: Ecn) -> io::Result<()> {
        let longest = if self.uses_metalink {
            self.send_by_metalink(packets, length, 0, |_| Lane::Own).await
        } else {
            send_by_tunnel(&self.transport, self.service, packets, length, ecn).await?
        };
        self.reduce_mtu(longest, added);
        Ok(())
    }

    /// Tells the programs if the path has refused packets above `longest`, of which `added` bytes are not theirs.
    fn reduce_mtu(&mut self, longest: Option<usize>, added: usize) {
        let Some(longest) = longest else { return };
        let longest = longest.saturating_sub(added);
        let now = self.started.elapsed();
        self.programs.reduce_mtu(self.path.as_mut().map_or(longest, |path| path.refused(now, longest)));
    }

    /// Handles an event of the access LAN. Returns whether it was a packet.
    pub(super) async fn on_lan_woken(
        &mut self,
        woken: io::Result<WakeReason>,
        tell: &mut impl FnMut(Duration, &Event),
    ) -> bool {
        let now = self.started.elapsed();
        let Some(metalink) = &mut self.metalink else { return false };
        let mut came = false;
        let done = match woken {
            Ok(woken) => {
                let packet = metalink.delivered(&woken).map(<[u8]>::to_vec);
                let done = metalink.proceed(woken, tell).await;
                if let Some(packet) = packet {
                    came = true;
                    self.arrived(now, &packet, Ecn::NotEct);
                    self.programs.flush();
                }
                done
            }
            Err(error) => Err(error),
        };
        self.keep_lan(done);
        self.send_queued().await;
        came
    }

    /// After a failure of the access LAN, uses the tunnel only.
    fn keep_lan(&mut self, done: io::Result<()>) {
        if let Err(error) = done {
            tracing::warn!(%error, "the access LAN has failed; the tunnel is used until the client is started again");
            self.metalink = None;
        }
    }

    /// Selects the metalink or the tunnel. Returns whether the path has changed.
    pub(super) async fn select_path(&mut self, shim: &[u8]) -> io::Result<bool> {
        let carries = self.metalink.as_ref().is_some_and(Metalink::is_usable);
        let changes = carries != self.uses_metalink;
        self.uses_metalink = carries;
        if changes {
            self.renew_encryption();
            tracing::info!(way = if carries { "metalink" } else { "tunnel" }, "packets use another path");
        }

        for packet in self.metalink.as_mut().map(Metalink::take_undelivered).unwrap_or_default() {
            let datagram = [shim, &packet].concat();
            self.send_data(&datagram, datagram.len()).await?;
        }
        Ok(changes)
    }

    /// Tells the metalink whether the tunnel has a route.
    pub(super) fn update_fallback(&mut self) {
        let Some(mut metalink) = self.metalink.take() else { return };
        metalink.set_has_tunnel(!self.has_lost_its_route());
        self.metalink = Some(metalink);
    }

    /// Solicits the router if the metalink needs an answer. That answer keeps it in use while its controller is away.
    pub(super) fn probe_metalink(&mut self) {
        let is_due = self.metalink.as_mut().is_some_and(Metalink::take_probe);
        if is_due
            && self.uses_metalink
            && let Some(ipv6) = &mut self.ipv6
        {
            ipv6.path_changed(self.started.elapsed());
        }
    }

    /// Passes the metalink's problem to the status.
    pub(super) fn report_metalink(&mut self) {
        let problem = self.metalink.as_ref().and_then(Metalink::problem);
        self.monitor.set_metalink_problem(problem);
    }

    /// Binds another port for the next solicitation of an unreachable router, if that is due.
    pub(super) async fn change_port(&mut self) {
        let tickets = self.programs.program().and_then(|program| program.tickets());
        // Routers of early releases deliver packets, and answer no keepalives.
        let state = tickets
            .filter(|tickets| tickets.has_ticket() || self.carried.delivered == 0)
            .and_then(|tickets| tickets.state());
        let is_lost = state == Some(dmux_kit::host::Event::NoRouter)
            || self.ipv6.as_ref().is_some_and(|ipv6| !ipv6.is_reachable());
        let is_silent = is_lost && !self.uses_metalink;
        if !is_silent || !self.port_changes.is_due(self.started.elapsed()) {
            return;
        }
        if self.try_family(self.service.is_ipv4()).await.unwrap_or(false) {
            tracing::info!(service = %self.service, "nothing comes back, so packets go to the other family");
        }
        match self.transport.rebind(self.service).await {
            Ok(local) => {
                tracing::debug!(port = local.port(), "nothing comes back, so packets leave from another port");
                self.monitor.port_changed(self.started.elapsed());
                self.renew_encryption();
            }
            Err(error) => tracing::debug!(%error, "cannot bind another port"),
        }
    }

    /// Sends packets over the metalink, without the shims before them. Returns the MTU if a packet exceeds it.
    async fn send_by_metalink(
        &mut self,
        packets: &[u8],
        length: usize,
        growth: usize,
        lane: impl Fn(&[u8]) -> Lane,
    ) -> Option<usize> {
        let metalink = self.metalink.as_mut()?;
        let mut longest = None;
        for packet in packets.chunks(length).map(|packet| &packet[SHIM_LEN..]) {
            // Ethernet pads an empty keepalive with zeros. Only IPv6 routers can determine that from a packet.
            if !packet.is_empty() || self.shim.protocol == IPV6 {
                longest = metalink.enqueue(packet, lane(packet), growth).or(longest);
            }
            self.carried.by_metalink += u64::from(!packet.is_empty());
        }

        self.send_queued().await;
        longest
    }

    /// Sends the packets that the metalink's queue releases now.
    async fn send_queued(&mut self) {
        let Some(metalink) = &mut self.metalink else { return };
        let now = self.started.elapsed();
        let done = metalink.send_queued(|packet| protected(self.encryption.as_deref_mut(), now, packet)).await;
        self.keep_lan(done);
    }
}

/// A packet in the form in which it may be sent; `None` if encryption is required and there are no keys.
fn protected(encryption: Option<&mut SecureClient>, now: Duration, packet: Vec<u8>) -> Option<Vec<u8>> {
    let Some(encryption) = encryption else { return Some(packet) };
    match encryption.protect(now, &packet, packet.len(), 0) {
        Protected::Clear => Some(packet),
        Protected::Encrypted { payloads, .. } => Some(payloads),
        Protected::Dropped => None,
    }
}

/// Sends datagrams by the tunnel. Returns the maximum packet length if they exceed it.
async fn send_by_tunnel(
    transport: &BatchedUdp,
    service: SocketAddr,
    packets: &[u8],
    length: usize,
    ecn: Ecn,
) -> io::Result<Option<usize>> {
    match transport.send_to_with_ecn(service.into(), packets, length, ecn).await {
        Ok(longest) => Ok(longest.map(|longest| longest.saturating_sub(SHIM_LEN))),
        Err(error) if is_broken(&error) => Err(error),
        Err(error) => {
            tracing::debug!(%error, "the kernel refuses datagrams");
            Ok(None)
        }
    }
}

/// Whether the socket itself has failed. The kernel refuses datagrams for many temporary reasons, such as EINVAL for a
/// blackhole route.
fn is_broken(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), None | Some(libc::EBADF | libc::ENOTSOCK | libc::EFAULT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_the_kernel_are_temporary_and_a_closed_socket_is_not() {
        // A blackhole route, a prohibited one, a firewall, and a full queue.
        for code in [libc::EINVAL, libc::EACCES, libc::EPERM, libc::ENOBUFS, libc::ENETDOWN] {
            assert!(!is_broken(&io::Error::from_raw_os_error(code)), "{code}");
        }
        assert!(is_broken(&io::Error::from_raw_os_error(libc::EBADF)));
        assert!(is_broken(&io::Error::other("the runtime ends")));
    }
}
