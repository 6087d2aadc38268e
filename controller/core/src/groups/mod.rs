//! Members of anycast groups that have joined at this gateway, with their health checks; and [`Proxies`], which finds
//! the gateways with further members.
//!
//! An anycast group is a load-balanced address and port, and its members are the backend servers. A member joins at one
//! gateway, and stays while it renews its *lease*. The switch pins each flow to a member.
//!
//! ```text
//!               joins, or is found in the switch when the controller starts          no renewal for a lease
//!  no member ─────────────────────────────────────────────────────────────▶ member ──────────────────────────▶ silent member
//!        ▲                                                                     │ ▲                                │  │
//!        │                                                              leaves │ └────────── joins again ─────────┘  │
//!        └─────────────────────────────────────────────────────────────────────┴───────── silent for GRACE more ─────┘
//! ```
//!
//! A silent member gets no new flows if there are other members, but keeps its existing ones, because it may only be
//! slow. So it is with members whose health checks fail, and with those that an operator drains ([`MemberState`]).
//!
//! Members are not replicated ("soft state", §3.1 of "Towards a Global IP Anycast Service"): a restarted controller
//! restores them from its switch, and learns within a lease which of them are still alive. Only the operators' settings
//! of members are replicated ([`MemberSettings`](crate::model::MemberSettings)).
//!
//! | module | content |
//! | --- | --- |
//! | `members`, `member_state` | the members here, with leases and settings |
//! | `records` | their state in the switch, for a restart of the controller |
//! | `flow`, `census` | the switch's flow cells; number of flows of each member |
//! | `flow_owners` | the members that the cells name: to restore them, or to end their flows |
//! | `change_log`, `statistics` | limits log lines about members; figures for the metrics |
//! | `count`, `join`, `rendezvous`, `ingress`, `proxies` | exchange of member counts between gateways |
//! | `remote`, `recent_joins` | the counts of gateways with which that exchange fails; whether their servers have moved |

pub(crate) mod census;
pub(crate) mod change_log;
mod count;
mod flow;
pub(crate) mod flow_owners;
mod ingress;
mod join;
pub(crate) mod member_state;
mod members;
pub(crate) mod messages;
mod proxies;
mod recent_joins;
pub(crate) mod records;
pub(crate) mod remote;
mod rendezvous;
pub(crate) mod statistics;

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use crate::model::GroupAddress;

pub use count::Count;
pub use flow::{Cell, Flow};
pub use ingress::IngressProxy;
pub use join::{JoinProxy, MemberReport};
pub use member_state::{MemberChange, MemberState, MemberStatus};
pub(crate) use members::longest_stay;
pub use members::{Members, TooManyMembers};
pub use proxies::{Proxies, STARTUP_DELAY};
pub use rendezvous::{
    FORGET_AFTER, MAX_INACCURACY, MembersByGateway, MembershipDelta, RENDEZVOUS_PROXIES, RendezvousProxy,
    rendezvous_proxies,
};

#[doc(hidden)]
pub use crate::compat::groups::*;

/// Minimum lease of a member that was found in the switch.
pub const LEASE: Duration = Duration::from_secs(10);
/// Minimum lease, for few members.
pub const SHORTEST_LEASE: Duration = Duration::from_secs(3);
/// Time for which TCP connections wait for a member or a gateway that has stopped answering. A connection without a
/// load balancer would survive such a break, too.
pub(crate) const TCP_PATIENCE: Duration = Duration::from_secs(60);
/// Time after its lease for which a silent member keeps its flows, if they are UDP, or it has stopped or closes on
/// failure.
pub const GRACE: Duration = Duration::from_secs(7);
/// Maximum members in one reply to a request for some.
pub const MAX_SAMPLED_MEMBERS: usize = 64;
/// Maximum members of all groups together.
pub const MAX_MEMBERS: usize = 100_000;

/// A member's parameters for load balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// Relative weight; at least 1.
    pub weight: u16,
    /// Gets new flows only if all other members are backups too.
    pub backup: bool,
    /// The member has the group's address and gets packets unmodified (direct server return, DSR).
    pub direct: bool,
    /// Gets new flows only if the group has no other members, not even backups: no renewal arrived within the last
    /// lease, the server's health checks fail, or an operator drains it.
    pub silent: bool,
}

impl Share {
    /// Default: equal weight.
    pub const EQUAL: Self = Self { weight: 1, backup: false, direct: false, silent: false };

    /// The address and port by which the switch identifies the member. A DSR member has the [`tunnel_number`] as its
    /// port.
    pub fn end(&self, group: GroupAddress, member: SocketAddrV4) -> SocketAddrV4 {
        if self.direct { SocketAddrV4::new(*member.ip(), tunnel_number(group)) } else { member }
    }

    /// The addresses and ports in the member's flows: a DSR member may still have translated ones.
    #[doc(hidden)]
    pub fn ends(&self, group: GroupAddress, member: SocketAddrV4) -> impl Iterator<Item = SocketAddrV4> + use<> {
        let end = self.end(group, member);
        let direct_end = if end == member { None } else { Some(end) };
        direct_end.into_iter().chain([member])
    }
}

/// Identifies a group in the switch where packets leave in a tunnel and so have no destination port. Two groups in
/// 65,536 share a number; then existing flows may stay at a gateway that has no members of their group any more.
pub fn tunnel_number(group: GroupAddress) -> u16 {
    let GroupAddress { address, transport } = group;
    let [a, b, c, d] = address.ip().octets();
    let [high, low] = address.port().to_be_bytes();
    (crc32fast::hash(&[a, b, c, d, high, low, transport.number()]) & 0xffff) as u16
}

/// Replaces the [`tunnel_number`] in the flows for which a switch is *searching*: a change of routes has brought it
/// packets of a flow that it does not know, so it tries another gateway. Such a flow may be elsewhere, so it must not
/// wait for a gateway that has stopped answering.
pub(crate) fn search_number(group: GroupAddress) -> u16 {
    !tunnel_number(group)
}

/// The members of a group, with their shares.
pub type Shares = BTreeMap<SocketAddrV4, Share>;
