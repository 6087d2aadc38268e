//! The fields that a machine's request to a gateway has gained since release 0.1.1. [`Request`] is part of the released
//! API, so it cannot gain fields. These share its JSON object, and a controller of that release ignores them.
//!
//! Most of them come only from an *agent*, the daemon that keeps a joined machine's tunnels, to the controller on the
//! same machine. The controller shows them in `dmux status`.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_wire::internal::PortRange;
use serde::{Deserialize, Serialize};

use super::Request;

/// The later fields of a request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Additions {
    /// The version of the asking program.
    pub version: String,
    /// The machine asks for its own removal. A success is answered like any request of a removed machine.
    pub leaves: bool,
    /// The results of the agent's checks that an operator should see.
    pub findings: Vec<AgentFinding>,
    /// The agent has not finished its first checks, so the lack of findings means nothing.
    pub is_checking: bool,
    /// The agent's sentences about what is no fault, such as what the machine's owner has opened.
    pub notes: Vec<String>,
    /// The IPv6 address at which the agent takes visitors, and the ports that it has opened there.
    pub ipv6_ports: Option<(Ipv6Addr, Vec<PortRange>)>,
    /// What servers have reported about the gateway's public ports.
    pub port_tests: Vec<PortReport>,
    /// The inner addresses of the servers that do not answer in their tunnels.
    pub silent_servers: Vec<Ipv4Addr>,
}

/// The last test of a port at a gateway's public address, which a server makes by connecting to it as a client would.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortReport {
    /// The name of its machine.
    pub server: String,
    /// The IP protocol number.
    pub protocol: u8,
    pub port: u16,
    /// Consecutive visits without an answer.
    pub misses: u32,
    /// The time since the visit.
    pub age: Duration,
}

/// A fault that an agent has found, and how to mend it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentFinding {
    /// Otherwise it is a warning.
    pub is_outage: bool,
    pub cause: String,
    pub remedy: String,
}

/// A request as it is sent: one JSON object with the fields of both parts.
#[derive(Serialize)]
pub(super) struct FullRequest<'a> {
    #[serde(flatten)]
    pub request: &'a Request,
    #[serde(flatten)]
    pub additions: &'a Additions,
}
