//! For `ExplainFlow`: follows the first packet of a flow through the switch's tables for anycast groups, by reading the
//! entry that it would hit in each. The steps mirror p4src/group.p4.
//!
//! ```text
//!   anycast address ─▶ group ─▶ scope ─▶ IPv6 scope ─▶ bucket ─▶ member
//! ```
//!
//! A group is a load-balanced address and port, and its members are its servers. The group's entry names a set of hash
//! buckets. A scope replaces that set by another group's, for a prefix of clients. A hash of the flow selects one
//! bucket of the set, and the bucket names the member, or another gateway that has members (a proxy).
//!
//! No packet is sent: this file repeats the switch's hash and its decisions.

use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_p4rt::client::Session;
use dmux_tables::internal::{
    AnycastAddressKey, GroupAction, GroupBucketAction, GroupBucketKey, GroupKey, GroupScopeAction, GroupScopeKey,
    Ipv6ScopeAction, Ipv6ScopeKey, MemberKey,
};

use crate::api::proofs::NoProof;
use crate::groups::{Cell, Flow};
use crate::internal::explain::Lookup;
use crate::internal::model::GroupAddress;
use crate::internal::plan::{Entry, Key};
use crate::selection::client_hash;
use crate::switch::io;

/// The entries that a new flow hits, and the resulting member.
#[derive(Default)]
pub(super) struct FlowTrace {
    /// Each key that was looked up, with the switch's entry for it.
    pub lookups: Vec<(Key, Option<Entry>)>,
    /// `None` if the packet gets no member.
    pub member: Option<SocketAddrV4>,
    /// The indexes of the register cells that may hold the flow.
    pub cells: Vec<u32>,
}

/// The buckets among which a flow's hash selects.
struct BucketSet {
    /// The group whose members are in the buckets.
    group: GroupAddress,
    /// The number of buckets, less one.
    mask: u16,
    /// Whether only the client's address is hashed, so that all its flows get the same member.
    affinity: bool,
}

impl FlowTrace {
    /// Reads the switch. `has_scopes`: the group has scopes for IPv4. `ipv6_scope`: the key of the scope of an IPv6
    /// client.
    pub async fn read(
        session: &Session,
        flow: Flow,
        has_scopes: bool,
        ipv6_scope: Option<Ipv6ScopeKey>,
    ) -> Result<Self, NoProof> {
        let mut trace = Self::default();
        let GroupKey { dst, protocol, dst_port } = group_key(flow.group);
        trace.look_up(session, AnycastAddressKey { dst }).await?;
        let found = trace.look_up(session, GroupKey { dst, protocol, dst_port }).await?;
        let Some(Entry::Group(_, action)) = found else { return Ok(trace) };

        let mut buckets = match action {
            // The action of earlier releases.
            GroupAction::ToMembers { mask, .. } => {
                trace.cells = flow.former_cells().into();
                BucketSet { group: flow.group, mask, affinity: true }
            }
            GroupAction::ToMembersBy { mask, last_flow_addr, affinity, .. }
            | GroupAction::ToCopies { mask, last_flow_addr, affinity, .. } => {
                trace.cells = flow.cells(last_flow_addr).collect();
                BucketSet { group: flow.group, mask, affinity }
            }
        };
        if has_scopes && let Some(of_scope) = trace.look_up_scope(session, flow).await? {
            buckets = of_scope;
        }
        if let Some(key) = ipv6_scope
            && let Some(Entry::Ipv6Scope(_, scope)) = trace.look_up(session, key).await?
        {
            let Ipv6ScopeAction::ToScope { dst, dst_port, mask, affinity, .. } = scope;
            buckets = BucketSet { group: other_group(flow.group, dst, dst_port), mask, affinity };
        }

        let hash = if buckets.affinity { client_hash(*flow.client.ip()) } else { flow.hash() };
        let mut bucket = hash & buckets.mask;
        // Such a group sends each packet to several members. The switch adds each copy's number, from 1, to the bucket.
        // The trace follows the first copy.
        if matches!(action, GroupAction::ToCopies { .. }) {
            bucket += 1;
        }

        if let Some(member) = trace.look_up_bucket(session, flow, buckets.group, bucket).await? {
            trace.look_up_member(session, buckets.group, member).await?;
            trace.member = Some(member);
        }
        Ok(trace)
    }

    /// Reads and records the entry with exactly this key.
    async fn look_up(&mut self, session: &Session, key: impl Into<Key>) -> Result<Option<Entry>, NoProof> {
        let key = key.into();
        let hit = io::best_entry(session, &Lookup::one(key)).await.map_err(NoProof::unreadable)?;
        self.lookups.push((key, hit));
        Ok(hit)
    }

    /// The buckets of the most specific IPv4 scope that contains the client. A miss is not recorded, because it has no
    /// one key.
    async fn look_up_scope(&mut self, session: &Session, flow: Flow) -> Result<Option<BucketSet>, NoProof> {
        let GroupKey { dst, protocol, dst_port } = group_key(flow.group);
        let lookup =
            Lookup::longest(*flow.client.ip(), |client| GroupScopeKey { dst, protocol, dst_port, client }.into());
        let hit = io::best_entry(session, &lookup).await.map_err(NoProof::unreadable)?;
        let Some(Entry::GroupScope(key, action)) = hit else { return Ok(None) };
        self.lookups.push((key.into(), hit));

        let GroupScopeAction::ToScope { dst, dst_port, mask, affinity, .. } = action;
        Ok(Some(BucketSet { group: other_group(flow.group, dst, dst_port), mask, affinity }))
    }

    /// The member, or the gateway that acts as a proxy, in a bucket of `group`.
    async fn look_up_bucket(
        &mut self,
        session: &Session,
        flow: Flow,
        group: GroupAddress,
        bucket: u16,
    ) -> Result<Option<SocketAddrV4>, NoProof> {
        let GroupKey { dst, protocol, dst_port } = group_key(group);
        let found = self.look_up(session, GroupBucketKey { dst, protocol, dst_port, bucket }).await?;
        let Some(Entry::GroupBucket(_, action)) = found else { return Ok(None) };

        let member = match action {
            GroupBucketAction::ToMember { dst, dst_port } => SocketAddrV4::new(dst, dst_port),
            GroupBucketAction::ToProxy { dst, number } => SocketAddrV4::new(dst, number),
            // A member that is itself the client does not get its own packets, so the bucket names a second member.
            GroupBucketAction::ToMemberBy { dst, other, other_port, .. } if dst == *flow.client.ip() => {
                SocketAddrV4::new(other, other_port)
            }
            GroupBucketAction::ToMemberBy { dst, dst_port, .. } => SocketAddrV4::new(dst, dst_port),
        };
        Ok(if member.ip().is_unspecified() { None } else { Some(member) })
    }

    /// Records the entry of a member of this group.
    async fn look_up_member(
        &mut self,
        session: &Session,
        group: GroupAddress,
        member: SocketAddrV4,
    ) -> Result<(), NoProof> {
        let key = MemberKey { dst: *member.ip(), dst_port: member.port(), group: Cell::group_number(group) };
        if self.look_up(session, key).await.is_err() {
            // Programs of earlier releases refuse keys with a group.
            self.look_up(session, MemberKey { group: 0, ..key }).await?;
        }
        Ok(())
    }
}

fn group_key(group: GroupAddress) -> GroupKey {
    GroupKey { dst: *group.address.ip(), protocol: group.transport.number(), dst_port: group.address.port() }
}

/// The group to which a scope of `group` leads. Both have the same transport protocol.
fn other_group(group: GroupAddress, address: Ipv4Addr, port: u16) -> GroupAddress {
    GroupAddress { address: SocketAddrV4::new(address, port), transport: group.transport }
}
