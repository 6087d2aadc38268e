//! The state of a client's tunnel, and the methods that set it up.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use dmux_host_access::{AccessPort, EndpointCore};
use dmux_host_base::credentials::Credentials;
use dmux_host_base::path_mtu::PathMtuDiscovery;
use dmux_host_base::status::StatusRequests;
use dmux_host_base::udp::BatchedUdp;
use dmux_host_encryption::{RequirementQuery, SecureClient};
use dmux_kernel::link::index_of;
use dmux_wire::{ProtocolId, ProviderId, Shim, ShimKind};
use tokio::sync::watch;
use tokio::time::Instant;

use super::IPV6;
use super::inbound::{InboundFilter, OpenPorts};
use super::ipv6::Ipv6Client;
use super::local_end::{Local, Programs};
use super::metalink::Metalink;
use super::network_monitor::NetworkMonitor;
use super::port_changes::PortChanges;
use super::status::{ClientMonitor, ClientStatus};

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
    pub(super) programs: Local,
    pub(super) transport: BatchedUdp,
    /// The addresses of the service, and the one in use.
    pub(super) services: Vec<SocketAddr>,
    pub(super) service: SocketAddr,
    /// Later values of `service`.
    pub(super) nearest: std::panic::AssertUnwindSafe<watch::Receiver<SocketAddr>>,
    pub(super) shim: Shim,
    /// The access LAN, if configured.
    pub(super) metalink: Option<Metalink>,
    /// Whether packets use the metalink.
    pub(super) uses_metalink: bool,
    /// Path MTU discovery, if the protocol's routers echo probes.
    pub(super) path: Option<PathMtuDiscovery>,
    /// Configuration of the device, with IPv6.
    pub(super) ipv6: Option<Ipv6Client>,
    /// Drops connections from outside, as long as it exists.
    _inbound: Option<InboundFilter>,
    /// `None` if the kernel reports no changes.
    pub(super) network: Option<NetworkMonitor>,
    pub(super) port_changes: PortChanges,
    /// `None`: packets are in the clear.
    pub(super) encryption: Option<Box<SecureClient>>,
    /// Finds out whether the router requires the encryption that this client lacks.
    pub(super) requirement: RequirementQuery,
    pub(super) monitor: ClientMonitor,
    pub(super) started: Instant,
    pub(super) carried: PacketCounters,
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

    pub(super) async fn with_local(
        config: &TunnelConfig,
        programs: Local,
        ipv6: Option<Ipv6Client>,
    ) -> io::Result<Self> {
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
}
