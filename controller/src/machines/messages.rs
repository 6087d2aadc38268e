//! The messages between a machine and a site, in JSON. A machine stores the last answer, so new fields need defaults.

use std::net::{Ipv4Addr, SocketAddr};

use dmux_wire::Ipv4Prefix;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Grants, Machine};
use crate::internal::model::{Fingerprint, GroupAddress};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    pub join: Option<Join>,
    /// The address or name of a new site. `None`: the source of the connection.
    pub host: Option<String>,
    /// The certificates that the machine has.
    pub held: Option<Issue>,
    /// From an agent to the controller of its site.
    pub report: Option<Report>,
}

#[derive(Serialize, Deserialize)]
pub struct Join {
    pub secret: [u8; 32],
    pub name: String,
    /// The machine's clock, in seconds since the Unix epoch.
    pub unix_s: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub problems: Vec<String>,
    pub tunnels: Vec<TunnelReport>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TunnelReport {
    pub machine: Ipv4Addr,
    /// `None` while the machine is silent.
    pub source: Option<SocketAddr>,
    /// Bytes from the machine, and to it.
    pub sent: u64,
    pub received: u64,
}

/// The circumstances of a machine's certificates. It gets new ones when any of them changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issue {
    pub issuer: Fingerprint,
    /// Seconds since the Unix epoch.
    pub renew_at: u64,
    pub grants: Grants,
    /// That of a site, or else empty.
    pub host: String,
}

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
    pub own: Machine,
    pub prefix: Ipv4Prefix,
    pub ipv6_prefix: Option<dmux_wire::internal::Ipv6Prefix>,
    pub service: Ipv4Addr,
    pub registration: Ipv4Addr,
    pub certificate_lifetime_s: u32,
    pub sites: Vec<Site>,
    pub last_ports: Vec<(GroupAddress, u16)>,
    /// Only sites get these two.
    pub public_groups: Vec<GroupAddress>,
    pub machines: Vec<Machine>,
}

impl Network {
    pub fn last_port(&self, group: GroupAddress) -> u16 {
        self.last_ports.iter().find(|(of, _)| *of == group).map_or(group.address.port(), |(_, last)| *last)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub machine: Machine,
    pub host: String,
    pub issuer: Fingerprint,
    pub gateway: Ipv4Addr,
    pub has_one_address: bool,
    pub is_drained: bool,
}

/// The least informative is the first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error, Serialize, Deserialize)]
pub enum Refused {
    #[error("no site answers ({0}); check that it runs, and that firewalls pass TCP to that port")]
    Unreachable(String),
    /// Another site, or another try, may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Final(String),
}
