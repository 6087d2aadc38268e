//! End-host and IPvN router daemons.
//!
//! | module | content |
//! | --- | --- |
//! | [`router`] | the IPvN router adaptor: registers, sends keepalives, de-tunnels packets, sends answers |
//! | [`endpoint`] | an endpoint on an access LAN: discovers, attaches, connects to metanets by metalinks |
//! | [`sockets`] | sockets of metanets' protocols, whose packets the kernel moves |
//! | [`member`] | a server's membership in an anycast group, and its health checks |
//! | [`dsr`] | direct server return (DSR): a server with the group's own address |
//! | [`tunnel`] | a client for the programs of this machine: tunnels what the kernel routes to a TUN device |
//! | [`client`] | a client on a frame link: tunnels packets to the service address |
//! | `agent` | the tunnels of machines that have joined, and the ports of a site with one address |
//! | `nearest` | the choice among several gateways, in place of anycast |
//! | `masquerade` | IPv6 for clients from a machine without a prefix |
//! | `firewall` | the rules that let the packets of a joined machine pass its firewall |
//! | `forwarding` | IPv6 forwarding for a router's clients alone |
//! | [`ping`] | probes of the whole path, and their results (pure) |
//! | [`privileges`] | capabilities that a running daemon drops |
//! | `queue` | the short, fair queue in front of a metalink (pure) |
//! | `ecn` | congestion marks through the tunnels (pure) |
//! | [`secure`] | encryption between clients and routers |
//! | [`silence_reports`] | reports that no gateway answers |
//! | [`status`] | the status of running clients and routers, and the sockets that answer it |
//! | [`station`] | Ethernet, ARP and IPv4 of a host (pure), for hosts without a kernel interface |
//! | [`interface`] | substrate frames on a network interface |
//! | [`kernel`] | addresses, neighbours and routes of this machine's kernel |
//! | [`link`] | Ethernet frames in UDP datagrams |
//! | [`namespace`] | network namespaces as machines of labs and tests |
//! | [`loopback`] | free ports for daemons that a lab or a test starts later |
//! | [`credentials`] | certificate chain and key of a router, an endpoint or a server |

#[doc(hidden)]
pub mod agent;
pub mod client;
mod compat;
pub mod credentials;
mod device;
pub mod dsr;
mod ecn;
pub mod endpoint;
mod file_limit;
mod firewall;
mod forwarding;
mod gateway_check;
pub mod interface;
pub mod kernel;
pub mod link;
pub mod loopback;
#[doc(hidden)]
pub mod masquerade;
pub mod member;
pub mod namespace;
mod narrow;
#[doc(hidden)]
pub mod nearest;
mod nftables;
pub mod ping;
pub mod privileges;
mod queue;
mod retry_policy;
pub mod router;
mod rtnetlink;
pub mod secure;
pub mod silence_reports;
pub mod sockets;
mod source_rule;
pub mod station;
pub mod status;
mod tickets;
mod transport;
pub mod tunnel;
mod udp;

#[doc(hidden)]
pub use compat::*;

/// Items for the other crates of dmux. Any release may change them.
#[doc(hidden)]
pub mod internal {
    /// The packets of `dmux agent`.
    pub mod agent {
        pub use crate::agent::core::port_tests::{PortTest, TestNews, TestOrders, TestedPort};
        pub use crate::agent::device::DEVICE;
        pub use crate::agent::drops::{DropCause, DropCount, DropLog, DropReason};
        pub use crate::agent::kept_listeners::KeptListeners;
        pub use crate::agent::map::{Directions, OwnPorts, OwnServer};
        pub use crate::agent::port_question::PortState;
        pub use crate::agent::relay::run_relay;
        pub use crate::agent::status::{RelayStatus, TunnelStatus};
    }

    /// What `dmux endpoint` learns besides the events of its endpoint.
    pub mod endpoint {
        pub use crate::endpoint::daemon::LanReport;
        pub use crate::interface::state::InterfaceFault;
    }

    /// dmux's rules in a host's firewall.
    pub mod firewall {
        pub use crate::agent::device::GROUP_DEVICES;
        pub use crate::firewall::{Firewall, FirewallFault, Guard, Needs, guard, has_allow_list, remove_rules};
    }

    /// The daemon of `dmux member`.
    pub mod member {
        pub use crate::member::daemon::{
            Addressing, Gateway, JoinError, Lease, MemberError, MemberStatus, MembershipStatus, Nearest,
            NearestGateways, Notice, Server, Share, Stop, memberships, serve, serve_at_changing_gateways,
        };
    }

    /// IPv6 forwarding for a router's clients alone.
    pub mod forwarding {
        pub use crate::forwarding::{ClientForwarding, restore};
    }

    pub use crate::file_limit::raise_file_limit;
    pub use crate::status::denials::{Denial, Denials};
    pub use crate::status::router::denied_client_packets;
}
