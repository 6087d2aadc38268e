//! The states of the members of anycast groups: what a server reports ([`ServerReport`]), what operators see
//! ([`MemberStatus`]), and the changes for the log ([`MemberChange`]).
//!
//! A member is a backend server that runs `dmux member`. It stays while it renews its *lease* at the gateway. With
//! direct server return (DSR), it answers clients without the gateway.

use std::fmt;
use std::net::SocketAddrV4;
use std::time::Duration;

use super::Share;
use crate::model::GroupAddress;

/// The long lease that a group's only server gets if it asks for it. No other server could take its clients, so nothing
/// is gained by noticing its failure quickly.
pub const IDLE_LEASE: Duration = Duration::from_secs(45);

/// Whether a member gets new flows, or the reason why it does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum MemberState {
    Serving,
    /// Gets new flows only while the group has no regular members.
    Backup,
    /// An operator drains it.
    Drained,
    /// The server reports that its health checks fail.
    Failing,
    /// No renewal arrived within the last lease.
    Silent,
    /// The gateway's checks of the server fail.
    Unreachable,
    /// `dmux member` has ended. The member is removed unless it starts again.
    Stopping,
    /// It has joined at another gateway, and stays at this one while it has flows here.
    Moved,
}

impl MemberState {
    /// The states that servers and operators cause. [`Self::all`] has the others, too.
    pub const ALL: [Self; 5] = [Self::Serving, Self::Backup, Self::Drained, Self::Failing, Self::Silent];

    /// Every state.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().chain([Self::Unreachable, Self::Stopping, Self::Moved])
    }
}

impl fmt::Display for MemberState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Serving => "serving",
            Self::Backup => "backup",
            Self::Drained => "drained",
            Self::Failing => "failing",
            Self::Silent => "silent",
            Self::Unreachable => "unreachable",
            Self::Stopping => "stopping",
            Self::Moved => "moved",
        })
    }
}

/// A member, for operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberStatus {
    /// Its parameters for load balancing, with the weight that an operator has set, if any. Here `silent` means only
    /// that its lease has ended.
    pub share: Share,
    pub state: MemberState,
    /// An operator drains the member. `state` may name another reason that takes precedence.
    pub is_drained: bool,
    /// An operator has ended its flows.
    pub is_closed: bool,
}

/// A server's request to join, or to renew its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerReport {
    pub share: Share,
    /// The server's health checks fail.
    pub is_failing: bool,
    /// Whether its flows move to other members while checks fail. By default, only those of UDP: a TCP client notices a
    /// dead connection and opens another, but one of UDP keeps its socket.
    pub close_on_failure: Option<bool>,
    /// `dmux member` ends, and may start again.
    pub is_stopping: bool,
    /// A fallback request: the server's requests for DSR, which come from the group's address, get no answer, so it
    /// sends this one from its own address. It renews the lease of an existing member, and changes nothing else.
    pub is_standby: bool,
    /// The server has joined at another gateway.
    pub has_moved: bool,
    /// The server is a member at several gateways that announce the same addresses.
    pub is_at_several_gateways: bool,
    /// The gateway gives the server an [`IDLE_LEASE`].
    pub is_idle: bool,
}

impl ServerReport {
    /// The report of a server without any fault or option.
    pub const fn healthy(share: Share) -> Self {
        Self {
            share,
            is_failing: false,
            close_on_failure: None,
            is_stopping: false,
            is_standby: false,
            has_moved: false,
            is_at_several_gateways: false,
            is_idle: false,
        }
    }
}

/// A member has joined (no state before), left (no state now), or changed its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberChange {
    pub group: GroupAddress,
    pub member: SocketAddrV4,
    pub before: Option<MemberState>,
    pub now: Option<MemberState>,
}

impl fmt::Display for MemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.before, self.now) {
            (None, Some(MemberState::Serving)) => f.write_str("joined"),
            (None, Some(now)) => write!(f, "joined: {now}"),
            (Some(MemberState::Silent), None) => f.write_str("removed, because it was silent"),
            (_, None) => f.write_str("left"),
            (Some(before), Some(now)) => write!(f, "{now} (before: {before})"),
        }
    }
}
