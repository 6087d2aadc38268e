//! The entries of anycast groups with members, here or at other gateways.
//!
//! An anycast group is a load-balanced address and port, and its members are the backend servers. This file has the
//! planner's state for groups, and decides which groups a change affects. `one_group.rs` plans each of them:
//!
//! ```text
//! members here ───┐              ┌─▶ bucket_assignment.rs ─▶ `group_bucket`: where new flows go
//!                 ├─▶ choice.rs ─┼─▶ shared_entries.rs ────▶ `member`: where existing flows may stay
//! other gateways ─┘              └─▶ record_slots.rs ──────▶ `group_bucket`: state for the controller's restart
//! ```
//!
//! `scopes.rs` and `second_chance.rs` add the entries of their tables. `joins.rs` is a shortcut for large groups.
//!
//! | term | meaning |
//! | --- | --- |
//! | shares | the members that have joined at this gateway, each with its weight and state |
//! | bucket | an entry that a hash of a new flow selects. It names a member, or another gateway |
//! | proxy, proxied flow | another gateway to which this one tunnels flows, and a flow that arrives in such a tunnel |
//! | silent member | one that fails, has timed out or drains; a last resort |
//! | suspect gateway | one that answers no probes; a last resort too |
//! | record | an entry that no flow selects, and that keeps a member's state in the switch |
//! | scope | a rule that sends the clients from one prefix to the members of another group |
//! | flow addresses | the source addresses to which the switch translates the flows to members |
//!
//! In `local`, `members` has the shares of each group, and `elsewhere` the numbers of its members at other gateways.
//! `local.choices` is false if the switch runs the P4 program of an earlier release, which lacks policies, fallbacks
//! and several flow addresses.

mod bucket_assignment;
mod choice;
mod joins;
mod one_group;
mod record_slots;
mod scopes;
mod second_chance;
mod shared_entries;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use dmux_tables::internal::{ForwardingMethod, GroupBucketAction, GroupBucketKey};
use dmux_wire::GatewayId;

use self::bucket_assignment::{BucketAssignment, BucketTarget};
use self::choice::{FlowTargets, GroupTargets, OtherGateway, Receiver};
use self::shared_entries::FlowAddresses;
use super::{Delta, Key, Planner};
use crate::groups::records::{FlagsByMember, MemberFlags};
use crate::groups::{self, Cell, Shares};
use crate::model::ipv6::Ipv6View;
use crate::model::{Group, GroupAddress, GroupPolicy, Model, NodeId, Policy};
use crate::selection::BucketOwners;

/// The number of values of a 16-bit hash.
const MAX_GROUP_BUCKETS: usize = 1 << 16;

/// The planned groups, and the entries that several groups share: those of addresses and members.
#[derive(Debug, Default)]
pub(super) struct Groups {
    planned: BTreeMap<GroupAddress, PlannedGroup>,
    /// The bucket owners of an earlier plan, for the groups that this planner has not planned yet.
    previous_owners: BTreeMap<GroupAddress, PreviousOwners>,
    /// The unusual states of the members here, such as failing, closed or shedding.
    flags: BTreeMap<GroupAddress, FlagsByMember>,
    /// Number of groups that need each entry.
    reference_counts: BTreeMap<Key, usize>,
    /// The flow addresses whose entries are planned for all groups together.
    flow_addresses: Option<FlowAddresses>,
    /// A server has one entry for all groups that it serves ([`Planner::share_member_entries`]).
    has_shared_members: bool,
    /// The table `group` stays empty ([`Planner::withhold_groups`]).
    are_withheld: bool,
    /// See [`Planner::member_removals`].
    pub(super) member_removals: u64,
}

/// The owners of the two assignments of a [`PlannedGroup`].
#[derive(Debug, Default)]
struct PreviousOwners {
    clients: BucketOwners,
    proxied: BucketOwners,
}

impl Groups {
    /// The state that a planner built from scratch continues from.
    pub(super) fn with_history_only(&self) -> Self {
        let mut previous_owners = BTreeMap::new();
        for (&group, planned) in &self.planned {
            let clients = planned.client_buckets.owners.clone();
            let proxied = planned.proxied_buckets.owners.clone();
            previous_owners.insert(group, PreviousOwners { clients, proxied });
        }
        Self {
            previous_owners,
            flags: self.flags.clone(),
            has_shared_members: self.has_shared_members,
            are_withheld: self.are_withheld,
            // The new plan may lack any member.
            member_removals: self.member_removals + 1,
            ..Self::default()
        }
    }

    /// Takes a group's state out for planning. A group that is new continues from its owners in an earlier plan, if
    /// any.
    fn take_planned(&mut self, group: GroupAddress) -> PlannedGroup {
        let previous = self.previous_owners.remove(&group).unwrap_or_default();
        self.planned.remove(&group).unwrap_or_else(|| PlannedGroup {
            client_buckets: BucketAssignment::continuing_from(previous.clients),
            proxied_buckets: BucketAssignment::continuing_from(previous.proxied),
            ..PlannedGroup::default()
        })
    }

    /// The number by which the table `member` tells the groups of one server apart; 0 if the program cannot do that.
    fn number_of(&self, group: GroupAddress) -> u16 {
        if self.has_shared_members { 0 } else { Cell::group_number(group) }
    }

    fn flags_of(&self, group: GroupAddress, member: &SocketAddrV4) -> MemberFlags {
        self.flags.get(&group).and_then(|flags| flags.get(member)).copied().unwrap_or_default()
    }
}

/// The planned entries of a group.
#[derive(Debug, Default)]
struct PlannedGroup {
    /// The members at this gateway.
    members: FlowTargets,
    /// Buckets for this gateway's clients.
    client_buckets: BucketAssignment,
    /// Buckets for flows that other gateways send, if they differ from those for clients.
    proxied_buckets: BucketAssignment,
    /// The buckets as written to the switch.
    buckets: Vec<GroupBucketAction>,
    /// The buckets with records.
    records: BTreeMap<u16, GroupBucketAction>,
    /// The keys of all other entries that the group has acquired.
    other_keys: Vec<Key>,
    /// Gateways that need fast failure detection.
    watched: Vec<GatewayId>,
    /// `None` without buckets.
    flow_distribution: Option<FlowDistribution>,
    /// One serving member more or less changes only the owners of buckets ([`joins`]).
    allows_join_shortcut: bool,
}

/// The members and gateways among which a group's targets are chosen.
#[derive(Debug, Default)]
struct Candidates<'a> {
    policy: GroupPolicy,
    /// The members at this gateway.
    shares: Cow<'a, Shares>,
    others: Vec<OtherGateway>,
}

/// Parameters that map a group's new flows to buckets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FlowDistribution {
    /// The bits of the hash that select the bucket of a client's flow.
    mask: u16,
    /// All flows of a client go to the same member.
    affinity: bool,
    /// The first bucket for flows that other gateways send.
    first_proxied: u16,
    /// The bits of the hash that select the bucket of such a flow, counted from `first_proxied`.
    proxied_mask: u16,
    /// The buckets suffice for this many copies of a packet.
    copies: u8,
    /// False if the buckets lead to silent members or suspect gateways, as a last resort.
    has_live_members: bool,
}

/// The key of one of a group's buckets.
fn bucket_key(group: GroupAddress, bucket: usize) -> GroupBucketKey {
    GroupBucketKey {
        dst: *group.address.ip(),
        protocol: group.transport.number(),
        dst_port: group.address.port(),
        bucket: bucket_number(bucket),
    }
}

/// A bucket's number in the switch. It fits, because a group has at most [`MAX_GROUP_BUCKETS`].
fn bucket_number(bucket: usize) -> u16 {
    u16::try_from(bucket).unwrap_or(u16::MAX)
}

impl Planner {
    /// Adapts the planner to a program of an earlier release, in which a server has one entry for all groups that it
    /// serves. To be called before there are members.
    pub fn share_member_entries(&mut self) {
        self.groups.has_shared_members = true;
    }

    /// Keeps the table `group` empty, or fills it again. Meanwhile members have their entries and can join, but no
    /// packet of a client reaches the flows. A switch that has kept its flows through a restart needs this until their
    /// members are restored, because it would end those flows. Returns the changed keys.
    #[doc(hidden)]
    pub fn withhold_groups(&mut self, model: &Model, are_withheld: bool) -> Delta {
        self.groups.are_withheld = are_withheld;
        self.plan_groups(model);
        std::mem::take(&mut self.delta)
    }

    /// A number that grows whenever a member or a gateway loses its entry, and so its flows.
    #[doc(hidden)]
    pub fn member_removals(&self) -> u64 {
        self.groups.member_removals
    }

    /// Sets the flags of a group's members, which the next [`update_members`](Self::update_members) of the group plans.
    #[doc(hidden)]
    pub fn set_member_flags(&mut self, group: GroupAddress, flags: FlagsByMember) {
        // Changed flags need the whole group to be planned.
        let old_flags = self.groups.flags.get(&group).into_iter().flatten();
        if let Some(planned) = self.groups.planned.get_mut(&group)
            && !old_flags.eq(&flags)
        {
            planned.allows_join_shortcut = false;
        }

        if flags.is_empty() {
            self.groups.flags.remove(&group);
        } else {
            self.groups.flags.insert(group, flags);
        }
    }

    /// Updates the members of groups at this gateway. Returns the changed keys.
    pub fn update_members(&mut self, model: &Model, changes: BTreeMap<GroupAddress, Shares>) -> Delta {
        for (group, shares) in changes {
            // The planner holds the only reference between two observations, so this does not copy the map.
            let members = Arc::make_mut(&mut self.local.members);
            let old = if shares.is_empty() { members.remove(&group) } else { members.insert(group, shares) };

            if let Some(old) = old
                && self.try_join_shortcut(group, &old)
            {
                continue;
            }
            self.plan_group(model, group);
        }
        std::mem::take(&mut self.delta)
    }

    /// Updates which other gateways have members of groups. Returns the changed keys.
    pub fn update_members_elsewhere(
        &mut self,
        model: &Model,
        changes: BTreeMap<GroupAddress, groups::MembersByGateway>,
    ) -> Delta {
        for (group, elsewhere) in changes {
            let known = Arc::make_mut(&mut self.local.elsewhere);
            if elsewhere.is_empty() {
                known.remove(&group);
            } else {
                known.insert(group, elsewhere);
            }
            self.plan_group(model, group);
        }
        std::mem::take(&mut self.delta)
    }

    /// Plans all groups that have members anywhere, or scopes.
    pub(super) fn plan_groups(&mut self, model: &Model) {
        self.plan_flow_addresses(model);
        let with_members = self.local.members.keys().chain(self.local.elsewhere.keys()).copied();
        let groups: BTreeSet<_> = with_members.chain(Ipv6View(model).all_scopes().map(|(group, ..)| group)).collect();
        for group in groups {
            self.plan_group(model, group);
        }
    }

    /// Plans the groups with members at other gateways, after a distance has changed.
    pub(super) fn plan_groups_elsewhere(&mut self, model: &Model) {
        let groups: Vec<_> = self.local.elsewhere.keys().copied().collect();
        for group in groups {
            self.plan_group(model, group);
        }
    }

    /// The gateways that serve clients of groups or would take over, repeated for each group that depends on them.
    pub fn proxies_in_use(&self) -> impl Iterator<Item = GatewayId> {
        self.groups.planned.values().flat_map(|planned| &planned.watched).copied()
    }

    /// The gateways of [`proxies_in_use`](Self::proxies_in_use), each with its group.
    #[doc(hidden)]
    pub fn proxies_by_group(&self) -> impl Iterator<Item = (GroupAddress, GatewayId)> {
        self.groups.planned.iter().flat_map(|(group, planned)| planned.watched.iter().map(|gateway| (*group, *gateway)))
    }

    /// The members here and the other gateways that may get a group's flows.
    fn candidates(&self, model: &Model, group: &Group) -> Candidates<'_> {
        let mut others = Vec::new();
        for (&gateway, &count) in self.local.elsewhere.get(&group.address).into_iter().flatten() {
            let Some(known) = model.gateway(gateway) else { continue };
            let mut other =
                OtherGateway { gateway, distance: self.distances.to(gateway), address: known.unicast, count };
            // An operator has said that this gateway goes away, so its flows move on and do not wait for it.
            if other.is_suspect() && model.is_gateway_drained(gateway) {
                other.count = count.with_movable_flows(true);
            }
            others.push(other);
        }

        // Programs of older releases support only one target gateway, so the closest one is used.
        let policy =
            if self.local.choices { group.policy } else { GroupPolicy { by: Policy::Closest, ..group.policy } };

        let mut shares = self.local.members.get(&group.address).map(Cow::Borrowed).unwrap_or_default();
        let has_live_members = choice::has_live_members(&policy, &shares, &others);
        for (member, flags) in self.groups.flags.get(&group.address).into_iter().flatten() {
            // A closed member gives up its flows, and a shedding one does if a healthy member can take them. Without
            // an entry in `member`, each of its flows gets another member with its next packet.
            if flags.is_closed || (flags.is_shedding && has_live_members) {
                shares.to_mut().remove(member);
            }
        }
        Candidates { policy, shares, others }
    }

    /// The gateways whose members get new flows of this gateway's clients.
    pub fn serving(&self, model: &Model, group: GroupAddress) -> BTreeSet<GatewayId> {
        if !self.site.has_groups {
            return BTreeSet::new();
        }
        let Some(group) = model.group(group) else { return BTreeSet::new() };
        let Candidates { policy, shares, others } = self.candidates(model, group);
        let choice = GroupTargets::new(group.address, &policy, &shares, others);

        let by_address: BTreeMap<_, _> = model.gateways().map(|gateway| (gateway.unicast, gateway.id)).collect();
        let mut serving = BTreeSet::new();
        for (address, target) in &choice.clients {
            let gateway = match target.method {
                ForwardingMethod::Proxy => by_address.get(address.ip()).copied(),
                ForwardingMethod::Translated | ForwardingMethod::Direct => Some(self.local.gateway),
            };
            serving.extend(gateway);
        }
        serving
    }

    /// The controllers of other gateways with members, the closest first.
    #[doc(hidden)]
    pub fn nodes_elsewhere(&self, model: &Model, group: GroupAddress) -> Vec<NodeId> {
        let mut gateways: Vec<_> = self.local.elsewhere.get(&group).into_iter().flat_map(BTreeMap::keys).collect();
        gateways.sort_by_key(|&&gateway| self.distances.to(gateway));
        gateways.into_iter().filter_map(|&gateway| Some(model.gateway(gateway)?.node)).collect()
    }

    /// The closest other gateway that serves the group, if this one does not serve it.
    pub fn proxy(&self, model: &Model, group: GroupAddress) -> Option<GatewayId> {
        let serving = self.serving(model, group);
        if serving.contains(&self.local.gateway) {
            return None;
        }
        serving.into_iter().min_by_key(|&gateway| self.distances.to(gateway))
    }

    /// Plans a group, and the groups whose scopes refer to it.
    pub(super) fn plan_group(&mut self, model: &Model, address: GroupAddress) {
        self.plan_flow_addresses(model);
        self.plan_one_group(model, address);

        // `all_scopes` has the scopes of both IPv4 and IPv6 clients.
        let referring = Ipv6View(model).all_scopes().filter(|(_, _, serving_group)| *serving_group == address);
        let referring: BTreeSet<_> = referring.map(|(group, ..)| group).collect();
        for group in referring {
            self.plan_one_group(model, group);
        }
    }

    /// Keeps the addresses of flows while there are groups, even without members here. A server that has left still
    /// sends to them; without these packets neither the client nor the server would learn that the connection has
    /// ended.
    fn plan_flow_addresses(&mut self, model: &Model) {
        let wanted = match model.gateway(self.local.gateway) {
            Some(gateway) if self.local.choices && model.has_groups() => Some(self.flow_addresses(gateway.unicast)),
            _ => None,
        };
        let before = std::mem::replace(&mut self.groups.flow_addresses, wanted);
        if before == wanted {
            return;
        }

        for entry in wanted.into_iter().flat_map(FlowAddresses::entries) {
            self.acquire_entry(entry);
        }
        for entry in before.into_iter().flat_map(FlowAddresses::entries) {
            self.release_entry(&entry.key());
        }
    }

    /// The site's flow addresses if the program supports them, or else the gateway's own address.
    fn flow_addresses(&self, gateway: Ipv4Addr) -> FlowAddresses {
        match self.local.flow_addresses {
            Some(prefix) if self.local.choices => {
                // The check of the configuration allows 16 addresses at most.
                let count = 1_u32 << (32 - prefix.length());
                FlowAddresses { first: prefix.address(), last_index: (count - 1) as u8 }
            }
            _ => FlowAddresses { first: gateway, last_index: 0 },
        }
    }

    /// The action of a bucket. Programs of earlier releases have no fallback.
    fn bucket_action(&self, BucketTarget { to, fallback }: BucketTarget) -> GroupBucketAction {
        const NO_FALLBACK: Receiver =
            Receiver { address: SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0), method: ForwardingMethod::Translated };

        let dst = *to.address.ip();
        let dst_port = to.address.port();
        if self.local.choices {
            let fallback = fallback.unwrap_or(NO_FALLBACK);
            GroupBucketAction::ToMemberBy {
                dst,
                dst_port,
                way: to.method,
                other: *fallback.address.ip(),
                other_port: fallback.address.port(),
                other_way: fallback.method,
            }
        } else if to.method == ForwardingMethod::Proxy {
            GroupBucketAction::ToProxy { dst, number: dst_port }
        } else {
            GroupBucketAction::ToMember { dst, dst_port }
        }
    }
}
