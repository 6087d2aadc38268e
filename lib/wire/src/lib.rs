//! dmux packet codecs: shim, origin, probe, substrate header, Ethernet, IPv4, UDP, control and metalink messages; no
//! IO, no clock.
//!
//! Each header is a plain value with `parse` and `emit`. `parse` accepts untrusted bytes: it never panics, and its
//! results are within the given slice. `emit` appends to a `Vec`, and returns [`WireError::TooLong`] where a length
//! field could overflow. Parsing emitted bytes returns the original value.
//!
//! [`text`] decodes the text files that users write for hosts and controllers.

pub mod arp;
pub mod checksum;
mod compat;
pub mod control;
mod error;
pub mod ethernet;
#[doc(hidden)]
pub mod failed_checks;
mod fragment;
pub mod frame;
mod gateway_host;
pub mod icmpv4;
mod icmpv6_error;
mod ids;
mod ip_packet;
pub mod ipv4;
pub mod ipv6;
mod ipv6_prefix;
pub mod metalink;
mod mss_clamp;
pub mod ndp;
mod now;
pub mod offload;
mod packet_too_big;
mod prefix;
mod probe;
mod rate;
mod reason;
mod shim;
#[doc(hidden)]
pub mod splitmix;
mod substrate;
mod tcp;
pub mod text;
mod twin;
pub mod udp;
#[doc(hidden)]
pub mod units;

pub use arp::Arp;
pub use compat::DropReason;
pub use error::WireError;
pub use ethernet::{Ethernet, Vlan};
pub use ids::{DMUX_PORT, GatewayId, MacAddr, ParseMacError, ProtocolId, ProviderId, ServiceIndex};
pub use ipv4::Ipv4;
pub use ipv6::Ipv6;
pub use now::Now;
pub use prefix::{Ipv4Prefix, PrefixError};
pub use probe::{PROBE_LEN, Probe, ProbeType};
pub use rate::Rate;
pub use reason::PuntReason;
pub use shim::{MLI_MAX, ORIGIN_LEN, Origin, SHIM_LEN, Shim, ShimKind};
pub use substrate::{CONTROL_MLI, MLI_DISCOVERY, PROVISIONED_MLI_MAX, SHARED_MLIS, SUBSTRATE_LEN, Substrate};
pub use udp::Udp;

/// For the crates of dmux: any release may change it.
pub mod internal {
    pub use crate::fragment::MIN_MTU;
    pub use crate::gateway_host::{GatewayHost, PortRange, RouterNotice};
    pub use crate::ipv6_prefix::{AnyPrefix, Ipv6Prefix};
    pub use crate::metalink::routed_mtu::{encode_offer, routed_mtu};
    pub use crate::reason::DropReason;
    pub use crate::tcp::{TCP_LEN, Tcp, TcpSegment};

    pub mod fragment {
        pub use crate::fragment::*;
    }

    pub mod icmpv6_error {
        pub use crate::icmpv6_error::*;
    }

    pub mod ip_packet {
        pub use crate::ip_packet::*;
    }

    pub mod mss_clamp {
        pub use crate::mss_clamp::*;
    }

    pub mod packet_too_big {
        pub use crate::packet_too_big::*;
    }

    pub mod twin {
        pub use crate::twin::*;
    }

    /// The UDP port by which a router asks its gateway to use its metalink. As a part of the registration it is signed
    /// and replicated.
    pub const METALINK_ROUTER_PORT: u16 = 51_704;

    /// Metalinks in one request for rates.
    pub const MAX_RATES: usize = 48;
    /// Bytes of padding for each of them, which make the request as long as any answer.
    pub const RATE_PADDING: usize = 20;

    /// Maximum ports of groups at a gateway with one address. Each needs a descriptor in each address family.
    pub const MAX_PUBLIC_PORTS: usize = 500;
    /// The ports that no group gets there: those of ssh and of dmux, which are free while these restart.
    pub const RESERVED_PORTS: [std::ops::RangeInclusive<u16>; 3] = [22..=22, 9559..=9559, 51_701..=51_780];

    /// UDP port of the tunnels between agents.
    pub const AGENT_PORT: u16 = 51_705;
    /// The inner addresses of machines that have joined: a part of the range for benchmarks, which is never routed (RFC 6890).
    pub const INNER_PREFIX: crate::Ipv4Prefix =
        crate::Ipv4Prefix::containing(std::net::Ipv4Addr::new(198, 19, 0, 0), 16);
}
