//! The messages between a machine and a site (a gateway), in JSON. A machine stores the last answer, so new fields need
//! defaults.
//!
//! A machine sends a [`Request`] when it joins, and again from time to time. It gets an [`Answer`] with what it has to
//! know about the network and, when they are due, new certificates; or else it is [`Refused`].

use std::net::{Ipv4Addr, SocketAddr};

use dmux_wire::Ipv4Prefix;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Grants, Machine};
use crate::internal::model::{Fingerprint, GroupAddress};

/// A machine's request. Its key is known from the TLS handshake.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    /// Only when the machine presents a token.
    pub join: Option<Join>,
    /// The address or name of a new site. `None`: the source of the connection.
    pub host: Option<String>,
    /// The certificates that the machine has.
    pub held: Option<Issue>,
    /// From an agent to the controller of its site.
    pub report: Option<Report>,
}

/// The token by which a machine joins, or gets further grants.
#[derive(Serialize, Deserialize)]
pub struct Join {
    /// The token's secret.
    pub secret: [u8; 32],
    /// The name that the machine asks for.
    pub name: String,
    /// The machine's clock, in seconds since the Unix epoch.
    pub unix_s: u64,
}

/// The state of a gateway's agent, for `dmux status`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub problems: Vec<String>,
    pub tunnels: Vec<TunnelReport>,
}

/// The agent's tunnel to one machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TunnelReport {
    /// The machine's address inside the tunnel.
    pub machine: Ipv4Addr,
    /// The address from which its packets come; `None` while the machine is silent.
    pub source: Option<SocketAddr>,
    /// Bytes from the machine, and to it.
    pub sent: u64,
    pub received: u64,
}

/// The record of how a machine's certificates were issued. The machine sends it back with each request, and gets new
/// certificates when one of these values no longer holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issue {
    /// The key of the CA that has issued them.
    pub issuer: Fingerprint,
    /// When they are renewed, in seconds since the Unix epoch.
    pub renew_at: u64,
    pub grants: Grants,
    /// The address or name in the certificate of a gateway's controller; empty for other machines.
    pub host: String,
}

/// A site's answer to a machine that it trusts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub network: Network,
    /// The certificates that the machine has after this answer.
    pub issue: Issue,
    /// New certificates and the authorities in PEM, by the names of their files.
    pub files: Vec<(String, String)>,
    /// The log index of the answering controller, which shows an outdated answer of one without a quorum.
    pub applied: u64,
    pub has_quorum: bool,
}

/// The part of the replicated state that a machine needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The asking machine.
    pub own: Machine,
    /// The anycast prefix of the network.
    pub prefix: Ipv4Prefix,
    pub ipv6_prefix: Option<dmux_wire::internal::Ipv6Prefix>,
    /// The anycast address to which clients send.
    pub service: Ipv4Addr,
    /// The anycast address at which routers and members register.
    pub registration: Ipv4Addr,
    pub certificate_lifetime_s: u32,
    pub sites: Vec<Site>,
    /// The last port of each group that has a range of ports.
    pub last_ports: Vec<(GroupAddress, u16)>,
    /// The groups that are offered at a gateway's own public address. Only sites get them.
    pub public_groups: Vec<GroupAddress>,
    /// All trusted machines. Only sites get them.
    pub machines: Vec<Machine>,
}

impl Network {
    /// The last port of a group's range; its only port if it has no range.
    pub fn last_port(&self, group: GroupAddress) -> u16 {
        self.last_ports.iter().find(|(of, _)| *of == group).map_or(group.address.port(), |(_, last)| *last)
    }
}

/// A gateway that machines can ask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub machine: Machine,
    /// Its address or name.
    pub host: String,
    /// The key of its CA for machines.
    pub issuer: Fingerprint,
    /// The unicast address of its switch.
    pub gateway: Ipv4Addr,
    /// Its switch has no uplink of its own, and shares the machine's address.
    pub has_one_address: bool,
    pub is_drained: bool,
}

/// Why a request has no answer. The variants are ordered from the least informative to the most.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error, Serialize, Deserialize)]
pub enum Refused {
    #[error("no gateway answers ({0}); check that it runs, and that firewalls pass TCP to that port")]
    Unreachable(String),
    /// Another site, or another try, may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// Asking again is of no use.
    #[error("{0}")]
    Final(String),
}
