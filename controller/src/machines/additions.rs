//! What requests have gained since 0.1.1. [`Request`] is released, so it cannot gain fields. The additions share its JSON
//! object, and a controller of that release ignores them.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_wire::internal::PortRange;
use serde::{Deserialize, Serialize};

use super::Request;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Additions {
    /// The version of the asking program.
    pub version: String,
    /// The machine asks for its own removal. A success is answered like any request of a removed machine.
    pub leaves: bool,
    /// From an agent to the controller of its site: the results of its checks that an operator should see.
    pub findings: Vec<AgentFinding>,
    /// Likewise: it has not finished its first checks, so the lack of findings means nothing.
    pub is_checking: bool,
    /// Likewise: sentences about what is no fault, such as what the machine's owner has opened.
    pub notes: Vec<String>,
    /// Likewise: the IPv6 address at which it takes visitors, and the ports that it has opened there.
    pub ipv6_ports: Option<(Ipv6Addr, Vec<PortRange>)>,
    /// Likewise: what servers have reported about its public ports.
    pub port_tests: Vec<PortReport>,
    /// Likewise: the inner addresses of the servers that do not answer in their tunnels.
    pub silent_servers: Vec<Ipv4Addr>,
}

/// A server's last visit to a gateway's public port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortReport {
    /// The name of its machine.
    pub server: String,
    /// The IP protocol number.
    pub protocol: u8,
    pub port: u16,
    /// Consecutive visits without an answer.
    pub misses: u32,
    pub age: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentFinding {
    /// Otherwise it is a warning.
    pub is_outage: bool,
    pub cause: String,
    pub remedy: String,
}

#[derive(Serialize)]
pub(super) struct FullRequest<'a> {
    #[serde(flatten)]
    pub request: &'a Request,
    #[serde(flatten)]
    pub additions: &'a Additions,
}
