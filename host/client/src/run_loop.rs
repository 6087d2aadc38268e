//! The run loop of a client: [`Tunnel::run`] waits for the next thing that happens, and calls the module that handles
//! it.
//!
//! ```text
//!  ┌─▶ has the path changed? ── yes ──▶ restart probes, send a keepalive ──┐
//!  │        │ no                                                           │
//!  │        ▼                                                              │
//!  │   wait for a `Wakeup` ──▶ handle it, and perhaps send ────────────────┤
//!  └───────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! | term | meaning |
//! | --- | --- |
//! | local end | the TUN device or the socket of this host's applications |
//! | path | the way to the router: UDP to the *service* (the dmux network's address), or a metalink |
//! | metalink | a link with a reserved rate to the gateway of an *access LAN*, if this host is on one |
//! | shim | the header before each packet in UDP |
//! | keepalive | a shim without a packet; it keeps a NAT's mapping, and shows the router on which path to answer |

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::time::Duration;

use dmux_host_access::{Event, WakeReason};
use dmux_host_base::link::MAX_FRAME;
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::silence_reports::Silence;
use dmux_host_encryption::SecureClient;
use dmux_mechanisms::Backoff;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::datagrams::{DatagramBuffer, Datagrams};
use super::ipv6::Ipv6Client;
use super::metalink::Metalink;
use super::network_monitor::{NetworkChange, NetworkMonitor};
use super::status::ClientStatus;
use super::{PacketCounters, Tunnel};

/// Interval of keepalives on an idle tunnel. NAT mappings expire, some after 30 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Interval of keepalives while no packet has come back, because the router may have just started.
const EARLY_KEEPALIVES: Backoff = Backoff { min: Duration::from_millis(100), max: KEEPALIVE_INTERVAL };

/// What has ended the loop's wait.
enum Wakeup {
    /// The local end was read. Its packets, if any, are in [`LoopState::outgoing`].
    LocalEnd,
    /// A datagram has arrived, and is in this range of [`LoopState::incoming`].
    Datagram {
        from: SocketAddr,
        range: Range<usize>,
    },
    /// Another site of the service has become the nearest.
    NearestSite,
    /// This host's links, addresses or routes have changed.
    Network(NetworkChange),
    /// A router solicitation or an answer to the IPv6 router is due.
    ControlPacketsDue,
    /// Something has happened on the access LAN.
    AccessLan(io::Result<WakeReason>),
    /// `dmux client status` waits for an answer.
    StatusRequest(oneshot::Sender<ClientStatus>),
    KeepaliveDue,
    MtuProbesDue,
    /// A message of the encryption's handshake is due.
    HandshakeDue,
    /// A packet on behalf of the application on the socket is due.
    ApplicationDue,
    Stop,
}

/// The buffers and timers that only the run loop needs.
struct LoopState {
    /// The applications' packets of this round.
    outgoing: DatagramBuffer,
    /// The buffer for a datagram from the service.
    incoming: Vec<u8>,
    /// Time of the last data or keepalive. The next keepalive is due `keepalive_interval` later.
    last_sent: Instant,
    keepalive_interval: Duration,
    /// Decides when to log that no router answers.
    silence: Silence,
    /// Whether the service address or this host's uplink has changed in the last round.
    has_moved: bool,
}

impl LoopState {
    fn new(now: Duration) -> Self {
        Self {
            outgoing: DatagramBuffer::default(),
            incoming: vec![0; MAX_FRAME],
            last_sent: Instant::now(),
            keepalive_interval: EARLY_KEEPALIVES.min,
            silence: Silence::new(now),
            has_moved: false,
        }
    }

    /// Records that something has come back, on either path.
    fn on_received(&mut self, now: Duration) {
        self.keepalive_interval = KEEPALIVE_INTERVAL;
        self.silence = Silence::reported(now);
    }
}

impl Tunnel {
    /// Carries packets until `stop`, then releases the metalink. `tell` receives events of the access LAN, with the
    /// time on the clock of the leases. Fails only if the device or the socket is broken.
    pub async fn run(
        mut self,
        stop: impl Future<Output = ()>,
        mut tell: impl FnMut(Duration, &Event),
    ) -> io::Result<PacketCounters> {
        let mut stop = pin!(stop);
        let mut state = LoopState::new(self.started.elapsed());
        self.tell_metalink_of_tunnel_route();
        if let Some(metalink) = &mut self.metalink {
            metalink.start(&mut tell).await?;
        }

        loop {
            state.outgoing.clear();
            self.status_monitor.log_address();
            self.probe_metalink();

            // Each of these changes may alter the path MTU, or the way on which the router has to answer.
            let has_other_path = self.select_path().await?;
            let has_moved = std::mem::take(&mut state.has_moved);
            let has_other_encryption = self.take_encryption_change();
            if has_other_path || has_moved || has_other_encryption {
                state.keepalive_interval = EARLY_KEEPALIVES.min;
                self.on_path_changed();
                // The keepalive goes at once, because the router learns the client's return path from it.
                self.send_data_or_keepalive(&mut state, &mut tell).await?;
                continue;
            }

            match self.wait(&mut state, stop.as_mut()).await? {
                Wakeup::LocalEnd => self.send_data_or_keepalive(&mut state, &mut tell).await?,
                Wakeup::Datagram { from, range } => self.receive_datagrams(&mut state, from, range),
                Wakeup::NearestSite => {
                    self.follow_nearest_site();
                    state.has_moved = true;
                }
                Wakeup::Network(change) => state.has_moved = self.on_network_change(change).await,
                Wakeup::ControlPacketsDue => self.on_control_packets_due(&mut state.silence).await?,
                Wakeup::AccessLan(woken) => {
                    let has_received = self.on_access_lan_woken(woken, &mut tell).await;
                    if has_received {
                        state.on_received(self.started.elapsed());
                    }
                }
                Wakeup::StatusRequest(request) => self.answer_status_request(request),
                Wakeup::KeepaliveDue => {
                    state.keepalive_interval = EARLY_KEEPALIVES.after(state.keepalive_interval);
                    self.send_data_or_keepalive(&mut state, &mut tell).await?;
                }
                Wakeup::MtuProbesDue => self.send_mtu_probes().await?,
                Wakeup::HandshakeDue => self.send_handshake().await?,
                Wakeup::ApplicationDue => self.send_for_application().await?,
                Wakeup::Stop => break,
            }
        }

        if let Some(metalink) = self.metalink
            && let Err(error) = metalink.leave(&mut tell).await
        {
            tracing::debug!(%error, "cannot release the metalink; it ends with its lease");
        }
        Ok(self.counters)
    }

    /// Waits for all sources of work at once. Each of them is cancel safe, so those that lose the race lose nothing.
    async fn wait(&mut self, state: &mut LoopState, stop: Pin<&mut impl Future<Output = ()>>) -> io::Result<Wakeup> {
        let application_due = self.local_end.application().and_then(|application| application.due());
        let control_due = self.ipv6.as_ref().map(Ipv6Client::due);
        let probes_due = self.path_mtu.as_ref().map(PathMtuDiscovery::due);
        let handshake_due = self.encryption.as_deref().map(SecureClient::due);
        let collect = |packet: &[u8]| {
            state.outgoing.push(&self.shim_bytes, packet);
            self.counters.sent += 1;
        };

        let wakeup = tokio::select! {
            received = self.local_end.receive(collect) => {
                received?;
                Wakeup::LocalEnd
            }
            received = self.transport.receive_from(&mut state.incoming) => {
                let (path, range) = received?;
                Wakeup::Datagram { from: path.remote, range }
            }
            Ok(()) = self.nearest_site.changed() => Wakeup::NearestSite,
            change = wait_for_network(self.network_monitor.as_mut()) => Wakeup::Network(change),
            () = wait_until(self.started, control_due) => Wakeup::ControlPacketsDue,
            woken = wait_for_access_lan(self.metalink.as_mut()) => Wakeup::AccessLan(woken),
            request = self.status_monitor.next_request() => Wakeup::StatusRequest(request),
            () = sleep_until(state.last_sent + state.keepalive_interval) => Wakeup::KeepaliveDue,
            () = wait_until(self.started, probes_due) => Wakeup::MtuProbesDue,
            () = wait_until(self.started, handshake_due) => Wakeup::HandshakeDue,
            () = wait_until(self.started, application_due) => Wakeup::ApplicationDue,
            () = stop => Wakeup::Stop,
        };
        Ok(wakeup)
    }

    /// Sends the applications' packets of this round, or a keepalive if there are none.
    async fn send_data_or_keepalive(
        &mut self,
        state: &mut LoopState,
        tell: &mut impl FnMut(Duration, &Event),
    ) -> io::Result<()> {
        state.last_sent = Instant::now();
        if let Some(datagrams) = state.outgoing.datagrams() {
            self.record_outgoing(datagrams);
            self.send_data(datagrams).await?;
        } else {
            // A read of the socket ends without packets when a further application has appeared.
            self.serve_further_application();
            // On a path with a low MTU, an application's packets carry that MTU in a header. An empty keepalive lacks
            // it, so the router would take it for another return path.
            if self.local_end.application().is_some_and(|application| !application.has_full_width()) {
                return Ok(());
            }
            self.send_control(&[]).await?;
        }

        // The metalink's deadlines are checked here, too, because under load there may be no idle moment.
        self.on_access_lan_woken(Ok(WakeReason::Due), tell).await;
        Ok(())
    }

    /// Shows outgoing data to the parts that watch the path. The first packet stands for all, because the packets of
    /// one read belong to one stream.
    fn record_outgoing(&mut self, datagrams: Datagrams<'_>) {
        let now = self.started.elapsed();
        let packet = datagrams.first_packet();
        if let Some(ipv6) = &mut self.ipv6 {
            ipv6.sent(now, packet);
        }
        if let Some(path_mtu) = &mut self.path_mtu {
            path_mtu.carried(now, packet.len());
        }
    }

    /// Handles a datagram, and the further ones that the same system call has read.
    fn receive_datagrams(&mut self, state: &mut LoopState, from: SocketAddr, range: Range<usize>) {
        let now = self.started.elapsed();
        self.on_datagram(now, from, &state.incoming[range]);
        while let Some((path, range)) = self.transport.next_from(&mut state.incoming) {
            self.on_datagram(now, path.remote, &state.incoming[range]);
        }

        state.on_received(now);
        self.local_end.flush();
    }

    /// Solicits or answers the IPv6 router, and logs it if the router is unreachable.
    async fn on_control_packets_due(&mut self, silence: &mut Silence) -> io::Result<()> {
        self.change_port_if_due().await;

        let has_lost_router = self.send_control_packets().await?;
        if has_lost_router {
            // The silence counts from the last packet, so its first report is due at once.
            let last_received = self.ipv6.as_ref().map(Ipv6Client::received_at).unwrap_or_default();
            *silence = Silence::new(last_received);
        }

        if self.is_ipv6_router_unreachable() {
            let now = self.started.elapsed();
            self.report_encryption(now);
            self.report_metalink();
            self.status_monitor.log_silence(now, self.uses_metalink, silence.report(now));
        }
        Ok(())
    }

    /// Answers with the present status, and probes the path if the last measurement is too old.
    fn answer_status_request(&mut self, request: oneshot::Sender<ClientStatus>) {
        let now = self.started.elapsed();
        self.report_encryption(now);
        self.report_metalink();

        let should_probe = self.status_monitor.answer(now, self.uses_metalink, request);
        if should_probe && let Some(path_mtu) = &mut self.path_mtu {
            path_mtu.probe_now(now);
        }
    }
}

/// Waits for the access LAN; for ever if there is none.
async fn wait_for_access_lan(metalink: Option<&mut Metalink>) -> io::Result<WakeReason> {
    match metalink {
        Some(metalink) => metalink.wait().await,
        None => std::future::pending().await,
    }
}

/// Waits for a change of this host's network; for ever if the kernel reports none.
async fn wait_for_network(network: Option<&mut NetworkMonitor>) -> NetworkChange {
    match network {
        Some(network) => network.changed().await,
        None => std::future::pending().await,
    }
}

/// Waits until `due` after `started`; for ever if nothing is due.
async fn wait_until(started: Instant, due: Option<Duration>) {
    match due {
        Some(due) => sleep_until(started + due).await,
        None => std::future::pending().await,
    }
}
