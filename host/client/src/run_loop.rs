//! The run loop of a client.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use dmux_host_access::{Event, WakeReason};
use dmux_host_base::link::MAX_FRAME;
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::silence_reports::Silence;
use dmux_host_encryption::SecureClient;
use dmux_mechanisms::Backoff;
use dmux_wire::SHIM_LEN;
use tokio::time::{Instant, sleep_until};

use super::ipv6::Ipv6Client;
use super::metalink::Metalink;
use super::network_monitor::{NetworkChange, NetworkMonitor};
use super::port_changes::PortChanges;
use super::{PacketCounters, Tunnel};

/// Interval of keepalives on an idle tunnel. NAT mappings expire, some after 30 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Interval of keepalives while no packet has come back, because the router may have just started.
const EARLY_KEEPALIVES: Backoff = Backoff { min: Duration::from_millis(100), max: KEEPALIVE_INTERVAL };

impl Tunnel {
    /// Carries packets until `stop`, then releases the metalink. `tell` receives events of the access LAN, with the
    /// time on the clock of the leases. Fails only if the device or the socket is broken.
    pub async fn run(
        mut self,
        stop: impl Future<Output = ()>,
        mut tell: impl FnMut(Duration, &Event),
    ) -> io::Result<PacketCounters> {
        let mut stop = pin!(stop);
        let mut shim = Vec::with_capacity(SHIM_LEN);
        self.shim.emit(&mut shim);
        let (mut out, mut back) = (Vec::new(), vec![0; MAX_FRAME]);
        let (mut quiet_since, mut patience) = (Instant::now(), EARLY_KEEPALIVES.min);
        let mut silence = Silence::new(self.started.elapsed());
        let mut has_moved = false;
        self.update_fallback();
        if let Some(metalink) = &mut self.metalink {
            metalink.start(&mut tell).await?;
        }
        loop {
            out.clear();
            self.monitor.log_address();
            self.probe_metalink();
            let changes =
                self.select_path(&shim).await? | std::mem::take(&mut has_moved) | self.has_changed_encryption();
            // Length of each datagram except the last, which may be shorter.
            let mut length = SHIM_LEN;
            let each = |packet: &[u8]| {
                if out.is_empty() {
                    length += packet.len();
                }
                out.extend_from_slice(&shim);
                out.extend_from_slice(packet);
                self.carried.sent += 1;
            };
            // Send a keepalive at once: the router learns the client's return path from it.
            if changes {
                patience = EARLY_KEEPALIVES.min;
                self.monitor.path_changed();
                let now = self.started.elapsed();
                if let Some(path) = &mut self.path {
                    path.restart(now);
                }
                if let Some(ipv6) = &mut self.ipv6 {
                    ipv6.path_changed(now);
                }
                if let Some(program) = self.programs.program() {
                    program.path_changed(now);
                }
            } else {
                let program_due = self.programs.program().and_then(|program| program.due());
                let control_due = self.ipv6.as_ref().map(Ipv6Client::due);
                tokio::select! {
                    received = self.programs.receive(each) => received?,
                    received = self.transport.receive_from(&mut back) => {
                        let mut received = Some(received?);
                        let now = self.started.elapsed();
                        while let Some((path, at)) = received {
                            self.deliver(now, path.remote, &back[at]);
                            received = self.transport.next_from(&mut back);
                        }
                        patience = KEEPALIVE_INTERVAL;
                        silence = Silence::reported(now);
                        self.programs.flush();
                        continue;
                    }
                    Ok(()) = self.nearest.changed() => {
                        self.service = *self.nearest.borrow();
                        self.monitor.set_service(self.service);
                        self.renew_encryption();
                        has_moved = true;
                        continue;
                    }
                    change = network_change(self.network.as_mut()) => {
                        let has_new_family = self.has_lost_its_route() && self.try_family(self.service.is_ipv4()).await.unwrap_or(false);
                        has_moved = self.on_network_change(NetworkChange { has_new_uplink: change.has_new_uplink || has_new_family, ..change });
                        continue;
                    }
                    () = until(self.started, control_due) => {
                        self.change_port().await;
                        if self.send_control_packets(&shim).await? {
                            // Due at once, because the router has not answered for longer than a first report waits.
                            silence = Silence::new(self.ipv6.as_ref().map(Ipv6Client::received_at).unwrap_or_default());
                        }
                        if self.ipv6.as_ref().is_some_and(|ipv6| !ipv6.is_reachable()) {
                            self.report(&mut silence);
                        }
                        continue;
                    }
                    woken = on_lan(self.metalink.as_mut()) => {
                        if self.on_lan_woken(woken, &mut tell).await {
                            patience = KEEPALIVE_INTERVAL;
                            silence = Silence::reported(self.started.elapsed());
                        }
                        continue;
                    }
                    request = self.monitor.request() => {
                        let now = self.started.elapsed();
                        self.report_encryption(now);
                        self.report_metalink();
                        if self.monitor.answer(now, self.uses_metalink, request) && let Some(path) = &mut self.path {
                            path.probe_now(now);
                        }
                        continue;
                    }
                    () = sleep_until(quiet_since + patience) => patience = EARLY_KEEPALIVES.after(patience),
                    () = until(self.started, self.path.as_ref().map(PathMtuDiscovery::due)) => {
                        self.send_mtu_probes(&shim).await?;
                        continue;
                    }
                    () = until(self.started, self.encryption.as_deref().map(SecureClient::due)) => {
                        self.send_handshake(&shim).await?;
                        continue;
                    }
                    () = until(self.started, program_due) => {
                        self.send_for_program(&shim).await?;
                        continue;
                    }
                    () = &mut stop => break,
                }
            }
            quiet_since = Instant::now();
            if out.is_empty() {
                self.serve_further_program();
                if self.programs.program().is_some_and(|program| !program.has_full_width()) {
                    continue;
                }
                self.send(&shim, SHIM_LEN).await?;
            } else {
                let now = self.started.elapsed();
                if let Some(ipv6) = &mut self.ipv6 {
                    // Packets of one read are of one stream.
                    ipv6.sent(now, &out[SHIM_LEN..length]);
                }
                if let Some(path) = &mut self.path {
                    path.carried(now, length - SHIM_LEN);
                }
                self.send_data(&out, length).await?;
            }
            // The metalink's deadlines are checked here, too, because under load there may be no idle moment.
            self.on_lan_woken(Ok(WakeReason::Due), &mut tell).await;
        }
        if let Some(metalink) = self.metalink
            && let Err(error) = metalink.leave(&mut tell).await
        {
            tracing::debug!(%error, "cannot release the metalink; it ends with its lease");
        }
        Ok(self.carried)
    }

    /// Reports that no router answers, if a report is due. With other protocols than IPv6, silence may be normal.
    fn report(&mut self, silence: &mut Silence) {
        let now = self.started.elapsed();
        self.report_encryption(now);
        self.report_metalink();
        self.monitor.log_silence(now, self.uses_metalink, silence.report(now));
    }

    /// Restores the device's configuration. Returns whether packets take another path.
    fn on_network_change(&mut self, change: NetworkChange) -> bool {
        self.update_fallback();
        if let Some(ipv6) = &self.ipv6 {
            ipv6.restore(self.started.elapsed(), change.removes_routes);
        }
        if change.has_new_uplink {
            self.port_changes = PortChanges::default();
            self.renew_encryption();
        }
        change.has_new_uplink
    }
}

async fn on_lan(metalink: Option<&mut Metalink>) -> io::Result<WakeReason> {
    match metalink {
        Some(metalink) => metalink.wait().await,
        None => std::future::pending().await,
    }
}

async fn network_change(network: Option<&mut NetworkMonitor>) -> NetworkChange {
    match network {
        Some(network) => network.changed().await,
        None => std::future::pending().await,
    }
}

/// Waits until `due` after `started`.
async fn until(started: Instant, due: Option<Duration>) {
    match due {
        Some(due) => sleep_until(started + due).await,
        None => std::future::pending().await,
    }
}
