//! Requests to the actor about the members (backend servers) of anycast groups, and their answers.
//!
//! The operator API's `Groups` service sends them as `Input::Membership`, and so do its tasks that count and clear the
//! switch's flows. `members/requests.rs` handles them.
//!
//! A *flow* is the switch's record of which member has a client's connection. The *plan* is the set of entries that the
//! switch should have. A *grant* is a joined machine's permission to serve a group.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use dmux_wire::GatewayId;
use dmux_wire::failed_checks::FailedChecks;
use tokio::sync::oneshot;

use crate::actor::clock::SwitchClock;
use crate::groups::TooManyMembers;
use crate::internal::census::{FlowCounts, UsedCells};
use crate::internal::members::ServerReport;
use crate::internal::messages::MemberQuery;
use crate::internal::model::{GroupAddress, NodeId, Refusal};
use crate::internal::plan::{Entry, Key};
use crate::internal::statistics::ListedMember;

/// A request about the members of anycast groups.
#[derive(Debug)]
pub(crate) enum Membership {
    /// Adds a member or renews its lease. The answer is the lease, and why the gateway's checks fail, if they do.
    Join {
        group: GroupAddress,
        member: SocketAddrV4,
        report: ServerReport,
        /// The server asks for checks; for UDP, with this question.
        check: Option<Vec<u8>>,
        reply: oneshot::Sender<Result<(Duration, Option<FailedChecks>), JoinError>>,
    },
    /// Removes a member. The answer is whether it was one.
    Leave { group: GroupAddress, member: SocketAddrV4, reply: oneshot::Sender<bool> },
    /// Ends the flows of a drained member. The answer is whether there is one.
    CloseFlows { group: GroupAddress, member: SocketAddrV4, reply: oneshot::Sender<bool> },
    /// Returns all members, by group, to the operator API.
    ListMembers(oneshot::Sender<Vec<ListedMember>>),
    /// Returns the subjects of the members' certificates.
    Names(oneshot::Sender<Arc<MemberNames>>),
    /// Returns the switch's clock for a count of flows, if there are members here and the clock is known.
    FlowClock(oneshot::Sender<Option<SwitchClock>>),
    /// Returns how many members have left the plan. `None` while the plan may lack some that have not, as after a
    /// start.
    Departures(oneshot::Sender<Option<Departures>>),
    /// The number of flows of each member, or `None` if the switch does not show them.
    FlowsCounted(Option<Arc<FlowCounts>>),
    /// A task can read the switch's flows. The answer, once the switch's entries are known, is whether it has to.
    CanReadFlows(oneshot::Sender<bool>),
    /// The flows of a restarted switch.
    FlowsKept(UsedCells),
    /// Returns the planned entries of these keys, and the switch's clock, to the operator API.
    Planned(Vec<Key>, oneshot::Sender<(Vec<Option<Entry>>, Option<SwitchClock>)>),
    /// Returns a random sample of the members here, and the controllers of gateways with further members, the closest
    /// first, to the operator API.
    Sample(MemberQuery, oneshot::Sender<(Vec<SocketAddrV4>, Vec<NodeId>)>),
    /// Returns the destinations of new flows, for each group that has members, to the operator API.
    Serving(oneshot::Sender<BTreeMap<GroupAddress, FlowTargets>>),
}

/// What the task needs that clears the flows of departed members.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Departures {
    /// Grows whenever a member or a gateway leaves the plan, so a change means that there are flows to clear.
    pub count: u64,
    /// At the last count of flows, the table of TCP was full.
    pub is_full: bool,
    /// The switch's clock, which shows the flows that have expired.
    pub clock: SwitchClock,
}

/// Destinations of the new flows of a group's clients at this gateway.
#[derive(Debug, Clone)]
pub(crate) struct FlowTargets {
    /// Approximate number of members at other gateways, including backups.
    pub elsewhere: u32,
    /// Gateways at which members get new flows.
    pub gateways: BTreeSet<GatewayId>,
    /// The closest other gateway with members; `None` if members here get new flows.
    pub proxy: Option<GatewayId>,
}

/// Reason why a host cannot join a group.
#[derive(Debug)]
pub(crate) enum JoinError {
    /// The group does not exist.
    Refused(Refusal),
    /// The group or the gateway has its maximum of members.
    TooMany(TooManyMembers),
    /// The switch's program has no tables for groups.
    NoGroupsHere,
    /// The switch's program keeps no flows, and the member needs its addresses translated.
    OnlyDirect,
    /// Other gateways serve the group's prefix. Members join at this address.
    Elsewhere(Ipv4Addr),
    /// The server is a joined machine without the grant of this group.
    NoGrant,
}

/// Error text for a server that joins at a gateway that does not serve the group's prefix.
pub(crate) fn wrong_gateway_text(registration: Ipv4Addr) -> String {
    format!("other gateways serve the group's prefix; join at {registration}")
}

/// Names by group and server.
pub(crate) type MemberNames = BTreeMap<(GroupAddress, SocketAddrV4), String>;

/// The text of [`JoinError::OnlyDirect`].
pub(crate) const ONLY_DIRECT: &str =
    "this gateway's switch only tunnels: give --direct, or --registration with the address of another gateway";

/// The text of [`JoinError::NoGrant`].
pub(crate) const NO_GRANT: &str = "this machine has no grant for the group; join with a token of `dmux invite member`";
