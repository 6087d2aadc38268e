//! A client for the programs of this machine: packets that the kernel routes to a TUN device are tunnelled to the
//! service address, and packets that a gateway delivers come out of the device.
//!
//! ```text
//!  programs ── kernel ── TUN device ──▶ shim, UDP ──▶ service address ──▶ router
//!                             ▲                                             │
//!                             └──────── from the service address only ◀─────┘
//! ```
//!
//! With IPv6, the client configures the device from router advertisements. Programs with a protocol that the kernel does
//! not support use a socket in place of the device.
//!
//! On an access LAN that offers the metanet, packets use a metalink while there is one. The client receives on both
//! paths all the time, so a change loses no packets in flight.

mod autoconf;
mod control_packets;
mod encryption;
mod families;
pub mod frame_client;
mod handshakes;
mod inbound;
mod ipv6;
mod kernel_config;
mod lan;
mod local_end;
mod metalink;
mod network_monitor;
mod paths;
mod port_changes;
mod program;
mod reachability;
mod router_advertisements;
mod routes;
mod shared_socket;
mod stable_address;
pub mod status;

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::time::Duration;

use dmux_host_access::{AccessPort, EndpointCore, Event, WakeReason};
use dmux_host_base::credentials::Credentials;
use dmux_host_base::link::MAX_FRAME;
use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::silence_reports::Silence;
use dmux_host_base::status::StatusRequests;
use dmux_host_base::transport::Transport;
use dmux_host_base::udp::BatchedUdp;
use dmux_host_encryption::{RequirementQuery, SecureClient};
use dmux_kernel::link::index_of;
use dmux_mechanisms::Backoff;
use dmux_wire::{ProtocolId, ProviderId, SHIM_LEN, Shim, ShimKind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::status::{ClientMonitor, ClientStatus};
pub use dmux_netdev::tun::DeviceConfig;
pub use encryption::ClientEncryption;
use inbound::InboundFilter;
#[doc(hidden)]
pub use inbound::{MAX_OPEN_PORTS, OpenPorts};
use ipv6::Ipv6Client;
use local_end::Local;
pub use local_end::Programs;
use metalink::Metalink;
use network_monitor::{NetworkChange, NetworkMonitor};
use port_changes::PortChanges;
pub use routes::IpPrefix;

/// Largest packet that reaches a router unfragmented over Ethernet: 1500 bytes without IPv4, UDP, the shim and the
/// gateway's origin header.
pub const DEFAULT_MTU: u16 = 1500 - 20 - 8 - 8 - 8;
/// IPv6, by its IP protocol number: the protocol whose addresses are configured automatically.
pub const IPV6: ProtocolId = ProtocolId(41);
/// Interval of keepalives on an idle tunnel. NAT mappings expire, some after 30 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Interval of keepalives while no packet has come back, because the router may have just started.
const EARLY_KEEPALIVES: Backoff = Backoff { min: Duration::from_millis(100), max: KEEPALIVE_INTERVAL };

/// Configuration of a tunnel.
#[derive(Debug, Clone)]
pub struct TunnelConfig {
    /// Source and sink of the packets.
    pub programs: Programs,
    /// Service address and port of the dmux network.
    pub service: SocketAddrV4,
    /// Protocol of the packets.
    pub protocol: ProtocolId,
    /// Provider of the routers that should get the packets.
    pub provider: ProviderId,
}

/// Packet counters of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PacketCounters {
    pub sent: u64,
    /// Number of sent packets that used a metalink.
    pub by_metalink: u64,
    pub delivered: u64,
    /// Datagrams from another source than the service address, or of another protocol.
    pub strange: u64,
}

/// A client's tunnel. Its device ends with it.
#[derive(Debug)]
pub struct Tunnel {
    programs: Local,
    transport: BatchedUdp,
    /// The addresses of the service, and the one in use.
    services: Vec<SocketAddr>,
    service: SocketAddr,
    /// Later values of `service`.
    nearest: std::panic::AssertUnwindSafe<watch::Receiver<SocketAddr>>,
    shim: Shim,
    /// The access LAN, if configured.
    metalink: Option<Metalink>,
    /// Whether packets use the metalink.
    uses_metalink: bool,
    /// Path MTU discovery, if the protocol's routers echo probes.
    path: Option<PathMtuDiscovery>,
    /// Configuration of the device, with IPv6.
    ipv6: Option<Ipv6Client>,
    /// Drops connections from outside, as long as it exists.
    _inbound: Option<InboundFilter>,
    /// `None` if the kernel reports no changes.
    network: Option<NetworkMonitor>,
    port_changes: PortChanges,
    /// `None`: packets are in the clear.
    encryption: Option<Box<SecureClient>>,
    /// Finds out whether the router requires the encryption that this client lacks.
    requirement: RequirementQuery,
    monitor: ClientMonitor,
    started: Instant,
    carried: PacketCounters,
}

impl Tunnel {
    /// Creates the device or binds the socket. Must be called within a tokio runtime.
    pub async fn open(config: &TunnelConfig) -> io::Result<Self> {
        Self::open_as(config, None).await
    }

    /// As [`open`](Self::open). The IPv6 addresses follow from `identity`, 32 hexadecimal digits, in place of the machine id.
    #[doc(hidden)]
    pub async fn open_as(config: &TunnelConfig, identity: Option<&str>) -> io::Result<Self> {
        let (programs, ipv6) = Local::open(&config.programs, config.protocol, identity).await?;
        Self::with_local(config, programs, ipv6).await
    }

    async fn with_local(config: &TunnelConfig, programs: Local, ipv6: Option<Ipv6Client>) -> io::Result<Self> {
        // Unspecified, so that the kernel selects the source address for each route.
        let transport = BatchedUdp::bind(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)).await?;
        let transport = match &config.programs {
            Programs::Kernel { device, .. } if !device.offload => transport.one_by_one(),
            _ => transport,
        };
        let shim = Shim::new(ShimKind::Data, config.protocol, config.provider);
        let path = match &config.programs {
            Programs::Kernel { device, .. } if config.protocol == IPV6 => Some(PathMtuDiscovery::new(device.mtu)),
            _ => None,
        };
        let network = NetworkMonitor::open((*config.service.ip()).into())
            .inspect_err(|error| tracing::debug!(%error, "cannot watch this host's links and routes"))
            .ok();
        let device = match &config.programs {
            Programs::Kernel { device, .. } => Some(device.name.clone()),
            Programs::Socket(_) => None,
        };
        let TunnelConfig { service, protocol, provider, .. } = *config;
        let monitor = ClientMonitor::new(service, protocol, provider, device, path.is_some());
        Ok(Self {
            programs,
            transport,
            services: vec![service.into()],
            service: service.into(),
            nearest: std::panic::AssertUnwindSafe(watch::channel(service.into()).1),
            shim,
            metalink: None,
            uses_metalink: false,
            path,
            ipv6,
            _inbound: None,
            network,
            port_changes: PortChanges::default(),
            encryption: None,
            requirement: RequirementQuery::default(),
            monitor,
            started: Instant::now(),
            carried: PacketCounters::default(),
        })
    }

    /// Routes only the prefixes of [`Programs::Kernel`] to the device, without a default route. Without effect on other
    /// protocols than IPv6, which have no default route.
    #[must_use]
    pub fn without_default_route(mut self) -> Self {
        if let Some(ipv6) = &mut self.ipv6 {
            ipv6.without_default_route();
        }
        self
    }

    /// Also gives the interface of a LAN behind this host an address from the client's /64. Without effect on other
    /// protocols than IPv6.
    #[must_use]
    pub fn with_lan(mut self, interface: &str) -> Self {
        if let Some(ipv6) = &mut self.ipv6 {
            ipv6.with_lan(interface);
            self.monitor.serves_lan(interface);
        }
        self
    }

    /// Drops the packets that arrive by `device`, except for answers to this host's packets. The kernel
    /// needs nftables with connection tracking (Linux 5.12).
    pub fn without_inbound_connections(self, device: &str) -> io::Result<Self> {
        self.with_open_ports(device, &[])
    }

    /// As [`without_inbound_connections`](Self::without_inbound_connections), but accepts connections to these ports.
    #[doc(hidden)]
    pub fn with_open_ports(mut self, device: &str, open: &[OpenPorts]) -> io::Result<Self> {
        index_of(device).ok_or(io::ErrorKind::NotFound)?;
        self._inbound = Some(InboundFilter::new(device, open)?);
        self.monitor.filters_inbound(open.iter().map(OpenPorts::to_string).collect());
        Ok(self)
    }

    /// Uses the metalink of the endpoint's first connection whenever there is one.
    #[must_use]
    pub fn on_lan(self, endpoint: EndpointCore, port: AccessPort) -> Self {
        Self { metalink: Some(Metalink::new(endpoint, port)), ..self }
    }

    /// Uses renewed credentials from this channel for the endpoint of [`on_lan`](Self::on_lan).
    #[must_use]
    pub fn renewed_by(mut self, credentials: watch::Receiver<Credentials>) -> Self {
        if let Some(metalink) = &mut self.metalink {
            metalink.renewed_by(credentials);
        }
        self
    }

    /// Answers these requests for the client's status.
    #[must_use]
    pub fn answering(mut self, requests: StatusRequests<ClientStatus>) -> Self {
        self.monitor.answer_requests(requests);
        self
    }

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

    /// Handles a packet for this machine.
    fn take(&mut self, now: Duration, packet: &[u8]) {
        self.monitor.received(now, packet);
        if self.takes_for_program(now, packet) {
            return;
        }
        let was_reachable = self.ipv6.as_ref().is_none_or(Ipv6Client::is_reachable);
        let is_for_programs = self.ipv6.as_mut().is_none_or(|ipv6| ipv6.received(now, packet));
        // The path may be another one after an outage, during which the probes have backed off.
        let has_returned = !was_reachable && self.ipv6.as_ref().is_some_and(Ipv6Client::is_reachable);
        if has_returned && let Some(path) = &mut self.path {
            path.probe_now(now);
        }
        if self.ipv6.is_some() && packet.len() >= MIN_PROBE.into() && packet.iter().all(|byte| *byte == 0) {
            self.probe_returned(now, packet.len());
        } else if is_for_programs {
            self.pass_to_programs(now, packet);
        }
    }

    fn probe_returned(&mut self, now: Duration, length: usize) {
        if let Some(path) = &mut self.path {
            path.returned(length);
            self.fit_path();
        }
        self.monitor.returned(now, length);
    }

    fn pass_to_programs(&mut self, now: Duration, packet: &[u8]) {
        if let Some(path) = &mut self.path {
            path.carried(now, packet.len());
        }
        self.carried.delivered += 1;
        self.programs.send(packet);
    }

    fn deliver(&mut self, now: Duration, from: SocketAddr, datagram: &[u8]) {
        match Shim::parse(datagram) {
            Ok((shim, packet))
                if from == self.service && (shim.kind, shim.protocol) == (ShimKind::Deliver, self.shim.protocol) =>
            {
                self.port_changes = PortChanges::default();
                self.arrived(now, packet, self.transport.received_ecn().unwrap_or_default());
            }
            _ => self.carried.strange += 1,
        }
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

#[cfg(test)]
mod tests;
