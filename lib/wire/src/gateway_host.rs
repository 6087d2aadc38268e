//! The IPv6 addresses of the gateways' machines, which IPv6 routers close to their clients.
//!
//! ```text
//!  each gateway ──GatewayHost──▶ the replicated state ──RouterNotice, as a file──▶ the routers of joined machines
//! ```

use std::net::{Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::ipv6_prefix::Ipv6Prefix;

/// A range of TCP or UDP ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRange {
    /// The IP protocol number.
    pub protocol: u8,
    pub first: u16,
    pub last: u16,
}

impl PortRange {
    pub fn contains(self, protocol: u8, port: u16) -> bool {
        protocol == self.protocol && (self.first..=self.last).contains(&port)
    }
}

/// The machine of a gateway. This type is a part of the replicated state, whose rules for changes apply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayHost {
    /// The subnets of its global IPv6 addresses.
    pub subnets: Vec<Ipv6Prefix>,
    /// The address at which its agent takes the visitors of groups, and the ports that the agent has opened there.
    pub public_address: Option<Ipv6Addr>,
    pub open_ports: Vec<PortRange>,
}

impl GatewayHost {
    /// The subnet of an interface's address. It is at least a /64, although DHCPv6 assigns addresses as /128.
    pub fn subnet(address: Ipv6Addr, prefix_length: u8) -> Ipv6Prefix {
        const SUBNET_LENGTH: u8 = 64;
        Ipv6Prefix::containing(address, prefix_length.min(SUBNET_LENGTH))
    }
}

/// What the gateways tell an IPv6 router about the network, in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouterNotice {
    pub gateways: Vec<GatewayHost>,
    /// The inner addresses of removed machines, whose prefixes are free again.
    pub removed: Vec<Ipv4Addr>,
}

impl RouterNotice {
    /// The name of its file in a machine's directory.
    pub const FILE: &str = "ipv6-router.json";
}
