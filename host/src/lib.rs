//! The daemons of hosts as a library: clients, protocol routers, endpoints of access LANs, and members of anycast groups.
//!
//! Programs depend on this crate, whose paths stay compatible. The code is in the crates below `host/`, one for each
//! daemon, whose own paths may change in any release. Hidden items have the names of earlier releases.

/// The protocol router: registers, sends keepalives, passes its clients' packets to a [`Sink`](router::Sink), and
/// returns the answers.
pub mod router {
    pub use dmux_host_base::retry_policy::RetryPolicy;
    pub use dmux_host_base::transport::{FrameTransport, Transport};
    #[doc(hidden)]
    pub use dmux_host_router::PeersByProtocol;
    pub use dmux_host_router::{
        Action, Count, Delivery, Echo, EchoAny, EncryptedSink, Event, Outgoing, ReturnPath, RouterConfig, RouterCore,
        RouterDaemon, Sink, SocketSink, Stats, UdpTransport, WAY_LEN, metalink,
    };
    pub use dmux_wire::Now;

    #[doc(hidden)]
    pub use self::{RetryPolicy as Timers, ReturnPath as Way};

    /// A router of IPv6, which assigns a prefix to each client.
    pub mod ipv6 {
        pub use dmux_host_router::ipv6::*;

        #[doc(hidden)]
        pub use self::ClientLocation as Known;
    }
}

/// An endpoint on an access LAN: finds the gateway, attaches, and connects to metanets by metalinks.
pub mod endpoint {
    pub use dmux_host_access::{
        AccessPort, Action, ActiveMetalink, EndReason, EndpointConfig, EndpointCore, Event, MAX_CONNECTIONS,
        MetalinkRequest, NotSent, Shaper, multipoint, shown,
    };
    pub use dmux_host_base::retry_policy::RetryPolicy;
    pub use dmux_host_endpoint::{EndpointDaemon, MetaframeCounters, Tunnel};
    pub use dmux_wire::Now;

    #[doc(hidden)]
    pub use self::{
        ActiveMetalink as Held, EndReason as Gone, MetaframeCounters as Carried, MetalinkRequest as Wanted,
        RetryPolicy as Timers,
    };
}

/// The service behind the sockets of metanets' protocols, whose packets the kernel moves.
pub mod sockets {
    pub use dmux_host_endpoint::sockets::*;
    pub use dmux_lab_hosts::sockets as lab;
}

/// A server's membership in an anycast group, and its health checks.
pub mod member {
    #[doc(hidden)]
    pub use dmux_host_member::direct_return;
    pub use dmux_host_member::{Answer, MemberConfig, MemberCore, check, health, monitor, mss_clamp, probe};
}

/// Direct server return (DSR): a server with the group's own address.
pub mod dsr {
    pub use dmux_host_member::dsr::{DsrInterface, Joins};

    #[doc(hidden)]
    pub use self::DsrInterface as Direct;
}

/// A client for the programs of this machine: tunnels what the kernel routes to a TUN device.
pub mod tunnel {
    pub use dmux_host_client::{DEFAULT_MTU, IPV6, IpPrefix, PacketCounters, Programs, Tunnel, TunnelConfig};
    #[doc(hidden)]
    pub use dmux_host_client::{MAX_OPEN_PORTS, OpenPorts};
    pub use dmux_netdev::tun::DeviceConfig;

    #[doc(hidden)]
    pub use self::PacketCounters as Carried;
}

/// Encryption between clients and routers.
pub mod secure {
    pub use dmux_host_client::ClientEncryption;
    pub use dmux_host_encryption::{CheckChain, HandshakeError};
    pub use dmux_host_router::RouterEncryption;
}

/// The status of running clients and routers, and the sockets that answer it.
pub mod status {
    pub use dmux_host_base::status::{Daemon, PathReport, Status, StatusError, StatusRequests, listen, query, running};
    #[doc(hidden)]
    pub use dmux_host_base::status::{Json, listen_as, query_all, query_as};
    pub use dmux_host_client::status::{ClientStatus, InboundStatus};
    pub use dmux_host_encryption::{EncryptionStatus, RouterEncryptionStatus};
    pub use dmux_host_router::status::{RegistrationStatus, RouterMonitor, RouterStatus};
}

/// The certificate chain and key of a router, an endpoint or a server.
pub mod credentials {
    pub use dmux_host_base::credentials::{
        CERTIFICATE_FILE, Credentials, CredentialsError, ENDPOINT_CERTIFICATE_FILE, ENDPOINT_KEY_FILE, KEY_FILE,
        MEMBER_CERTIFICATE_FILE, MEMBER_KEY_FILE, fits,
    };
}

/// Substrate frames on a network interface.
pub mod interface {
    pub use dmux_host_access::interface::Interface;
}

/// Addresses, neighbours and routes of this machine's kernel.
pub mod kernel {
    pub use dmux_netdev::kernel::{
        Ipv6Uplink, default_router, ethernet_interfaces, forwards, has, is_wireless, neighbour, source_to,
    };
    #[doc(hidden)]
    pub use dmux_netdev::kernel::{default_source, uplink_without_carrier};
}

/// Network namespaces as the machines of labs and tests.
pub mod namespace {
    pub use dmux_lab_hosts::namespace::*;

    #[doc(hidden)]
    pub use self::NetNamespace as Machine;
}

#[doc(hidden)]
pub mod agent {
    pub use dmux_host_agent::{AGENT_MAC, CABLE, Map, Peer, Ports, Relay, Site, State};
}

#[doc(hidden)]
pub mod router_ipv6 {
    pub use crate::router::ipv6::Known;
}

#[doc(hidden)]
pub mod nearest {
    pub use dmux_host_base::nearest::{ToNearest, follow};
}

// All public items of these modules stay compatible.
pub use dmux_host_base::{link, ping, silence_reports, station};
pub use dmux_host_client::frame_client as client;
#[doc(hidden)]
pub use dmux_host_router::masquerade;
pub use dmux_kernel::privileges;
pub use dmux_lab_hosts::loopback;

#[doc(hidden)]
pub use self::dsr as direct;
