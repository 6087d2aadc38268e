//! The state of a client's [`Tunnel`], and the methods by which a daemon sets it up before [`Tunnel::run`].
//!
//! One task owns the tunnel. Its methods are spread over the modules by their jobs, starting from `run_loop.rs`. Those
//! modules count time as a `Duration` since the tunnel was opened.
//!
//! ```text
//!  applications ── local end ── Tunnel ─┬─ UDP to the service address ─┬─ gateway ── router
//!                                       └─ metalink ───────────────────┘
//! ```
//!
//! | term | meaning |
//! | --- | --- |
//! | local end | a TUN device, or a socket for applications with a protocol of their own |
//! | service address | the address of a dmux network; it leads to a gateway at one of its *sites* (locations) |
//! | router | the daemon that serves the packets' protocol; its *provider* is the organisation that runs it |
//! | access LAN | an Ethernet LAN that has a gateway of its own |
//! | metalink | a link with a reserved rate to that gateway, which the client prefers to UDP |

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::panic::AssertUnwindSafe;

use dmux_host_access::{AccessPort, EndpointCore};
use dmux_host_base::credentials::Credentials;
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::status::StatusRequests;
use dmux_host_base::udp::BatchedUdp;
use dmux_host_encryption::{RequirementQuery, SecureClient};
use dmux_kernel::link::index_of;
use dmux_wire::{ProtocolId, ProviderId, SHIM_LEN, Shim, ShimKind};
use tokio::sync::watch;
use tokio::time::Instant;

use super::IPV6;
use super::inbound::{InboundFilter, OpenPorts};
use super::ipv6::Ipv6Client;
use super::local_end::{LocalEnd, Programs};
use super::metalink::Metalink;
use super::network_monitor::NetworkMonitor;
use super::port_changes::PortChanges;
use super::status::{ClientMonitor, ClientStatus};

/// Configuration of a tunnel.
#[derive(Debug, Clone)]
pub struct TunnelConfig {
    /// The means by which this host's applications send and receive.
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
    /// Packets that the applications have sent.
    pub sent: u64,
    /// Number of sent packets that used a metalink.
    pub by_metalink: u64,
    /// Packets that were passed to the applications.
    pub delivered: u64,
    /// Dropped datagrams: from another source than the service address, without a valid tunnel header for a delivery,
    /// or of another protocol.
    pub strange: u64,
}

/// A client's tunnel. Its device ends with it.
#[derive(Debug)]
pub struct Tunnel {
    /// The device or the socket by which the applications send and receive.
    pub(super) local_end: LocalEnd,
    /// The UDP socket towards the service.
    pub(super) transport: BatchedUdp,
    /// All addresses of the service, of both IP families.
    pub(super) services: Vec<SocketAddr>,
    /// The address of the service that is in use.
    pub(super) service: SocketAddr,
    /// Announces a new value for `service` when another site has become the nearest. The receiver is not unwind
    /// safe, and the wrapper keeps that public trait of `Tunnel`.
    pub(super) nearest_site: AssertUnwindSafe<watch::Receiver<SocketAddr>>,
    /// The header before each packet in the tunnel.
    pub(super) shim: Shim,
    /// The encoded `shim`.
    pub(super) shim_bytes: Vec<u8>,
    /// Requests and uses the metalink; `None` unless an access LAN is configured and its socket works.
    pub(super) metalink: Option<Metalink>,
    /// Whether packets use the metalink in place of the UDP socket. The run loop decides that anew before each wait.
    pub(super) uses_metalink: bool,
    /// Path MTU discovery, if the protocol's routers echo probes.
    pub(super) path_mtu: Option<PathMtuDiscovery>,
    /// Router discovery and the configuration of the device, if the device carries IPv6.
    pub(super) ipv6: Option<Ipv6Client>,
    /// Drops connections from outside, as long as it exists.
    _inbound: Option<InboundFilter>,
    /// Watches this host's links and routes; `None` if the kernel reports no changes.
    pub(super) network_monitor: Option<NetworkMonitor>,
    /// Decides when to try another UDP port while the router does not answer.
    pub(super) port_changes: PortChanges,
    /// The session with the router; `None` if encryption is off.
    pub(super) encryption: Option<Box<SecureClient>>,
    /// While `encryption` is `None`, asks a silent router whether it requires encryption.
    pub(super) encryption_requirement: RequirementQuery,
    /// Collects what `dmux client status` shows.
    pub(super) status_monitor: ClientMonitor,
    /// The origin of the tunnel's clock.
    pub(super) started: Instant,
    pub(super) counters: PacketCounters,
}

impl Tunnel {
    /// Creates the device or binds the socket. Must be called within a tokio runtime.
    pub async fn open(config: &TunnelConfig) -> io::Result<Self> {
        Self::open_as(config, None).await
    }

    /// As [`open`](Self::open). The IPv6 addresses follow from `identity`, 32 hexadecimal digits, in place of the
    /// machine id.
    #[doc(hidden)]
    pub async fn open_as(config: &TunnelConfig, identity: Option<&str>) -> io::Result<Self> {
        let (local_end, ipv6) = LocalEnd::open(&config.programs, config.protocol, identity).await?;
        Self::with_local_end(config, local_end, ipv6).await
    }

    /// Binds the UDP socket of a tunnel whose local end is already open.
    pub(super) async fn with_local_end(
        config: &TunnelConfig,
        local_end: LocalEnd,
        ipv6: Option<Ipv6Client>,
    ) -> io::Result<Self> {
        let TunnelConfig { service, protocol, provider, .. } = *config;
        let device = match &config.programs {
            Programs::Kernel { device, .. } => Some(device),
            Programs::Socket(_) => None,
        };

        // The address is unspecified, so that the kernel selects the source address for each route.
        let mut transport = BatchedUdp::bind(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)).await?;
        if device.is_some_and(|device| !device.offload) {
            transport = transport.one_by_one();
        }

        let shim = Shim::new(ShimKind::Data, protocol, provider);
        let mut shim_bytes = Vec::with_capacity(SHIM_LEN);
        shim.emit(&mut shim_bytes);

        // All routers of IPv6 echo probes. Routers of other protocols say so later, in the answer to a keepalive.
        let path_mtu = match device {
            Some(device) if protocol == IPV6 => Some(PathMtuDiscovery::new(device.mtu)),
            _ => None,
        };
        let network_monitor = NetworkMonitor::open((*service.ip()).into())
            .inspect_err(|error| tracing::debug!(%error, "cannot watch this host's links and routes"))
            .ok();
        let device_name = device.map(|device| device.name.clone());
        let has_ipv6_device = path_mtu.is_some();
        let status_monitor = ClientMonitor::new(service, protocol, provider, device_name, has_ipv6_device);
        // With a single service address, nothing is ever sent on this channel.
        let (_, nearest) = watch::channel(service.into());

        Ok(Self {
            local_end,
            transport,
            services: vec![service.into()],
            service: service.into(),
            nearest_site: AssertUnwindSafe(nearest),
            shim,
            shim_bytes,
            metalink: None,
            uses_metalink: false,
            path_mtu,
            ipv6,
            _inbound: None,
            network_monitor,
            port_changes: PortChanges::default(),
            encryption: None,
            encryption_requirement: RequirementQuery::default(),
            status_monitor,
            started: Instant::now(),
            counters: PacketCounters::default(),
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

    /// Also gives the interface of a downstream LAN, one behind this host, an address from the client's /64. Without
    /// effect on other protocols than IPv6.
    #[must_use]
    pub fn with_lan(mut self, interface: &str) -> Self {
        if let Some(ipv6) = &mut self.ipv6 {
            ipv6.with_lan(interface);
            self.status_monitor.set_downstream_lan(interface);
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
        if index_of(device).is_none() {
            return Err(io::ErrorKind::NotFound.into());
        }

        self._inbound = Some(InboundFilter::new(device, open)?);
        self.status_monitor.set_inbound_filter(open.iter().map(OpenPorts::to_string).collect());
        Ok(self)
    }

    /// Uses a metalink whenever there is one. `endpoint` requests metalinks at the gateway of the access LAN at `port`,
    /// and only the first that its configuration names is used.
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
        self.status_monitor.answer_requests(requests);
        self
    }

    /// Whether the IPv6 router counts as unreachable. Always false with other protocols, for which silence may be
    /// normal.
    pub(super) fn is_ipv6_router_unreachable(&self) -> bool {
        self.ipv6.as_ref().is_some_and(|ipv6| !ipv6.is_reachable())
    }
}
