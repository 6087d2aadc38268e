//! Anycast groups: one address, load-balanced over many ordinary IPv4 hosts ("Towards a Global IP Anycast Service",
//! §3.1).
//!
//! A group's *members* are its backend servers. The replicated state has only the groups themselves, which operators
//! add and remove by the commands here. A member is known only to the gateway at which it has joined.
//!
//! A group's address lies in an anycast prefix: the *dmux-prefix*, which all gateways announce, or one of
//! `anycast_prefix.rs`.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::ops::Bound;
use std::str::FromStr;

use dmux_wire::DMUX_PORT;
use dmux_wire::internal::twin;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Change, DEFAULT_MARGIN_MS, MAX_MARGIN_MS, Model, Policy, Refusal, Reply};

/// Maximum anycast groups.
pub const MAX_GROUPS: usize = 100_000;
/// Maximum length of a group's name in bytes.
pub const MAX_GROUP_NAME: usize = 64;

/// Maximum members that get a copy of each packet.
pub const MAX_COPIES: u8 = 4;

/// The transport protocol of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// The IPv4 protocol number.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }

    /// The transport protocol with this IPv4 protocol number.
    pub fn numbered(number: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp].into_iter().find(|transport| transport.number() == number)
    }
}

/// The transport address of a group, to which clients send. Written `198.51.100.20:80/tcp`. Groups are always stored
/// under IPv4 addresses, so an IPv6 address is read as its hash in the reserved range 248.0.0.0/6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupAddress {
    /// An address in the dmux-prefix or an anycast prefix, and a port.
    pub address: SocketAddrV4,
    pub transport: Transport,
}

/// The text is not the address of a group.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "`{0}` is not the address of a group; write an address, a port and tcp or udp, such as 198.51.100.20:80/tcp or [2001:db8::20]:80/tcp"
)]
pub struct NoGroupAddress(String);

impl fmt::Display for GroupAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let transport = match self.transport {
            Transport::Tcp => "tcp",
            Transport::Udp => "udp",
        };
        write!(f, "{}/{transport}", self.address)
    }
}

impl FromStr for GroupAddress {
    type Err = NoGroupAddress;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || NoGroupAddress(text.to_owned());
        let (address, transport) = text.split_once('/').ok_or_else(invalid)?;
        let transport = match transport.to_ascii_lowercase().as_str() {
            "tcp" => Transport::Tcp,
            "udp" => Transport::Udp,
            _ => return Err(invalid()),
        };
        let address = match address.parse().map_err(|_| invalid())? {
            SocketAddr::V4(address) => address,
            SocketAddr::V6(address) => SocketAddrV4::new(twin::hidden(*address.ip()), address.port()),
        };
        Ok(Self { address, transport })
    }
}

/// Load-balancing policy for the new flows of a group's clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPolicy {
    /// Selects the members at the closest gateway with members, or by weight all members at gateways within the margin.
    pub by: Policy,
    /// For [`Policy::Weighted`]: maximum extra distance of a gateway over the closest, in ms.
    pub margin_ms: u32,
    /// Members at gateways beyond this distance are not used, in ms.
    pub within_ms: Option<u32>,
    /// Session affinity: all flows of a client go to the same member while the membership is unchanged. Otherwise each
    /// flow is balanced separately.
    pub affinity: bool,
    /// Number of selected members, all at one gateway, that get a copy of each packet: 1 to [`MAX_COPIES`]. More than
    /// one for UDP only.
    #[serde(default = "one")]
    pub copies: u8,
}

fn one() -> u8 {
    1
}

impl Default for GroupPolicy {
    fn default() -> Self {
        Self { by: Policy::Closest, margin_ms: DEFAULT_MARGIN_MS, within_ms: None, affinity: true, copies: 1 }
    }
}

/// An anycast group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub address: GroupAddress,
    /// Display name; at most [`MAX_GROUP_NAME`] bytes.
    pub name: String,
    #[serde(default)]
    pub policy: GroupPolicy,
}

impl Group {
    /// Validates the group. The error is a message for the user.
    fn check(&self, model: &Model) -> Result<(), String> {
        let GroupAddress { address, transport } = self.address;
        if !model.is_for_groups(*address.ip()) {
            return Err(format!("{} is not in the anycast prefix {}", address.ip(), model.config().dmux_prefix));
        }
        let is_port_of_dmux = (transport, address.port()) == (Transport::Udp, DMUX_PORT);
        if address.port() == 0 || is_port_of_dmux {
            return Err(format!("port {} cannot be used for groups", address.port()));
        }
        // A group may have a range of ports, which begins at the port of its address.
        if let Some(other) = model.group_around(self.address) {
            return Err(format!("its port is in the range of {other}"));
        }

        if self.name.is_empty() || self.name.len() > MAX_GROUP_NAME {
            return Err(format!("its name has {} bytes; give 1 to {MAX_GROUP_NAME}", self.name.len()));
        }
        self.policy.check(transport)
    }
}

impl GroupPolicy {
    /// Validates the policy of a group with this transport. The error is a message for the user.
    fn check(&self, transport: Transport) -> Result<(), String> {
        let Self { by, margin_ms, copies, .. } = *self;
        if !(1..=MAX_COPIES).contains(&copies) {
            return Err(format!("{copies} copies of a packet; use 1 to {MAX_COPIES}"));
        }
        if copies > 1 && (transport != Transport::Udp || by != Policy::Closest) {
            return Err("copies to several members need udp and the policy closest".into());
        }
        if by == Policy::ClosestRouter {
            return Err(format!("groups do not support the policy {by}; use closest or weighted"));
        }
        if margin_ms > MAX_MARGIN_MS {
            return Err(format!("its margin is {margin_ms} ms; at most {MAX_MARGIN_MS}"));
        }
        Ok(())
    }
}

impl Model {
    /// The groups by address, from a bound on.
    pub fn groups_from(&self, from: Bound<GroupAddress>) -> impl Iterator<Item = &Group> {
        self.state.groups.range((from, Bound::Unbounded)).map(|(_, group)| group)
    }

    /// Whether there is any group.
    pub fn has_groups(&self) -> bool {
        !self.state.groups.is_empty()
    }

    /// The group at an address.
    pub fn group(&self, address: GroupAddress) -> Option<&Group> {
        self.state.groups.get(&address)
    }

    /// The lowest address of a group that is not below `from`.
    pub(super) fn first_group_address_from(&self, from: Ipv4Addr) -> Option<Ipv4Addr> {
        let first_key = GroupAddress { address: SocketAddrV4::new(from, 0), transport: Transport::Tcp };
        self.state.groups.range(first_key..).next().map(|(group, _)| *group.address.ip())
    }

    /// Adds a group, or replaces its name and policy.
    pub(super) fn put_group(&mut self, group: &Group) -> Result<Reply, Refusal> {
        group.check(self).map_err(Refusal::BadGroup)?;
        let groups = &mut self.state.groups;
        if groups.len() >= MAX_GROUPS && !groups.contains_key(&group.address) {
            return Err(Refusal::TooManyGroups(MAX_GROUPS));
        }

        // A group's name is not in the switch, so only a new policy needs planning.
        let before = groups.insert(group.address, group.clone());
        if before.is_none_or(|before| before.policy != group.policy) {
            self.record_change(Change::Group(group.address));
        }
        Ok(Reply::Done)
    }

    /// Removes a group with its scopes, filters and members' settings.
    pub(super) fn remove_group(&mut self, address: GroupAddress) -> Result<Reply, Refusal> {
        if self.state.groups.remove(&address).is_some() {
            self.forget_scopes(address);
            self.forget_filters(address);
            self.forget_ipv6(address);
            self.state.members.remove(&address);
            self.record_change(Change::Group(address));
        }
        Ok(Reply::Done)
    }
}
