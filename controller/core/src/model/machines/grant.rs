//! *Grants*: the roles that a machine may have in the network, such as gateway or client.
//!
//! An operator makes an *invitation* with some grants, and hands its token to a machine. The machine gets the grants
//! when it joins with that token (`join.rs`). The API and the lists of `dmux get` carry grants as text.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use dmux_wire::{GatewayId, MacAddr, ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};

use crate::model::GroupAddress;

/// The gateway of an invitation that leaves the choice of the id to the cluster.
pub(super) const NEXT_FREE_GATEWAY: GatewayId = GatewayId(0);
/// The only role of an operator that may make tokens.
const ADMIN: &str = "admin";
const ROLES: [&str; 3] = ["read", "operate", ADMIN];

/// One thing that a machine may be. Written as in `router 41:2`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Grant {
    /// The machine runs this gateway. In an invitation, gateway 0 is the next free one.
    Site { gateway: GatewayId },
    /// It runs a protocol router of this protocol and provider.
    Router { protocol: ProtocolId, provider: ProviderId },
    /// It is a backend server of this anycast group.
    Member { group: GroupAddress },
    /// It is a client of the network.
    Client,
    /// It is the host with this MAC address on an access LAN.
    Endpoint { mac: MacAddr },
    /// It may use the operator API, as `read`, `operate` or `admin`.
    Operator { role: String },
}

/// All grants of a machine or an invitation.
pub type Grants = BTreeSet<Grant>;

impl Grant {
    /// The gateway of a `Site`.
    pub fn gateway(&self) -> Option<GatewayId> {
        if let Self::Site { gateway } = self { Some(*gateway) } else { None }
    }

    /// The anycast group of a `Member`.
    pub fn group(&self) -> Option<GroupAddress> {
        if let Self::Member { group } = self { Some(*group) } else { None }
    }

    /// Whether this is the grant of an operator who may make tokens.
    pub(super) fn is_admin(&self) -> bool {
        matches!(self, Self::Operator { role } if role == ADMIN)
    }

    /// The grants as tokens and JSON carry them, separated by commas.
    pub fn list(all: &Grants) -> String {
        all.iter().map(Self::to_string).collect::<Vec<_>>().join(", ")
    }

    /// The grant as messages show it. They say `gateway` where the API, which all releases share, has `site`.
    pub fn label(&self) -> String {
        match self {
            Self::Site { gateway: NEXT_FREE_GATEWAY } => "gateway".to_owned(),
            Self::Site { gateway } => format!("gateway {gateway}"),
            _ => self.to_string(),
        }
    }

    /// The grants as messages show them, separated by commas.
    pub fn labels(all: &Grants) -> String {
        all.iter().map(Self::label).collect::<Vec<_>>().join(", ")
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Site { gateway: NEXT_FREE_GATEWAY } => f.write_str("site"),
            Self::Site { gateway } => write!(f, "site {gateway}"),
            Self::Router { protocol, provider } => write!(f, "router {protocol}:{provider}"),
            Self::Member { group } => write!(f, "member {group}"),
            Self::Client => f.write_str("client"),
            Self::Endpoint { mac } => write!(f, "endpoint {mac}"),
            Self::Operator { role } => write!(f, "operator {role}"),
        }
    }
}

impl FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some(grant) = parse(text) else {
            let shortened = format!("{text:.80}");
            return Err(format!("{shortened:?} is no grant; `dmux invite --help` lists all"));
        };
        Ok(grant)
    }
}

fn parse(text: &str) -> Option<Grant> {
    // A kind without a value has the value 0, so `site` is the next free gateway.
    let (kind, value) = text.split_once(' ').unwrap_or((text, "0"));
    match kind {
        "site" => Some(Grant::Site { gateway: GatewayId(value.parse().ok()?) }),
        "router" => parse_router(value),
        "member" => Some(Grant::Member { group: value.parse().ok()? }),
        "client" if value == "0" => Some(Grant::Client),
        "endpoint" => Some(Grant::Endpoint { mac: value.parse().ok()? }),
        "operator" if ROLES.contains(&value) => Some(Grant::Operator { role: value.to_owned() }),
        _ => None,
    }
}

/// Parses `PROTOCOL:PROVIDER`.
fn parse_router(value: &str) -> Option<Grant> {
    let (protocol, provider) = value.split_once(':')?;
    let protocol = ProtocolId(protocol.parse().ok()?);
    let provider = ProviderId(provider.parse().ok()?);

    let is_reserved = protocol.0 == 0 || provider.0 == 0 || provider == ProviderId::ANY;
    if is_reserved {
        return None;
    }
    Some(Grant::Router { protocol, provider })
}
