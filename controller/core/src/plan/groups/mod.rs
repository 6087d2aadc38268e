//! The entries of anycast groups with members, here or at other gateways.

mod bucket_assignment;
mod choice;
mod joins;
mod one_group;
mod record_slots;
mod scopes;
mod second_chance;
mod shared_entries;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use dmux_tables::internal::{
    AnycastAddressAction, AnycastAddressKey, ForwardingMethod, GroupAction, GroupBucketAction, GroupBucketKey,
    GroupKey, Prefix, SourceGuardAction, SourceGuardKey,
};
use dmux_wire::GatewayId;

use self::bucket_assignment::{BucketAssignment, BucketTarget, differences};
use self::choice::{FlowTarget, FlowTargets, GroupTargets, OtherGateway};
use self::shared_entries::{flow_entries, member_entry, member_key};
use super::{Delta, Entry, Key, Planner, static_entities};
use crate::groups::records::{self, FlagsByMember, MemberFlags};
use crate::groups::{self, Cell, Shares, tunnel_number};
use crate::model::ipv6::Ipv6View;
use crate::model::{Group, GroupAddress, GroupPolicy, Model, NodeId, Policy};
use crate::selection::BucketOwners;

/// The number of values of a 16-bit hash.
const MAX_GROUP_BUCKETS: usize = 1 << 16;

/// The planned groups, and the entries that several groups share: those of addresses and members.
#[derive(Debug, Default)]
pub(super) struct Groups {
    planned: BTreeMap<GroupAddress, PlannedGroup>,
    /// The bucket owners of an earlier plan: for clients, and for flows that other gateways send.
    previous_owners: BTreeMap<GroupAddress, [BucketOwners; 2]>,
    /// The flags of the members here.
    flags: BTreeMap<GroupAddress, FlagsByMember>,
    /// Number of groups that need each entry.
    uses: BTreeMap<Key, usize>,
    /// The planned addresses of flows: the first, and the index of the last.
    flow_addresses: Option<(Ipv4Addr, u8)>,
    /// A server has one entry for all groups that it serves ([`Planner::share_member_entries`]).
    has_shared_members: bool,
    /// The table `group` stays empty ([`Planner::withhold_groups`]).
    are_withheld: bool,
    /// See [`Planner::member_removals`].
    pub(super) member_removals: u64,
}

impl Groups {
    /// The state that a planner built from scratch continues from.
    pub(super) fn with_history_only(&self) -> Self {
        let owners = |planned: &PlannedGroup| [&planned.clients, &planned.proxied].map(|dealt| dealt.owners.clone());
        let dealt = self.planned.iter().map(|(&group, planned)| (group, owners(planned))).collect();
        Self {
            previous_owners: dealt,
            flags: self.flags.clone(),
            has_shared_members: self.has_shared_members,
            are_withheld: self.are_withheld,
            // The new plan may lack any member.
            member_removals: self.member_removals + 1,
            ..Self::default()
        }
    }

    /// The number of a group in the entries of its members.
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
    clients: BucketAssignment,
    /// Buckets for flows that other gateways send, if they differ from those for clients.
    proxied: BucketAssignment,
    /// The buckets as written to the switch.
    buckets: Vec<GroupBucketAction>,
    /// The buckets with records.
    records: BTreeMap<u16, GroupBucketAction>,
    /// Entries other than members and buckets.
    others: Vec<Key>,
    /// Gateways that need fast failure detection.
    watched: Vec<GatewayId>,
    /// `None` without buckets.
    flow_distribution: Option<FlowDistribution>,
    /// One serving member more or less changes only the owners of buckets ([`joins`]).
    takes_joins: bool,
}

/// The members and gateways among which a group's targets are chosen.
#[derive(Debug, Default)]
struct Candidates<'a> {
    policy: GroupPolicy,
    shares: Cow<'a, Shares>,
    others: Vec<OtherGateway>,
}

/// Parameters that map a group's new flows to buckets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FlowDistribution {
    mask: u16,
    affinity: bool,
    /// The first bucket for flows that other gateways send.
    first_proxied: u16,
    proxied_mask: u16,
    /// The buckets suffice for this many copies of a packet.
    copies: u8,
    /// If not, the buckets lead to suspects, as a last resort.
    has_live_members: bool,
}

impl Planner {
    /// Adapts the planner to a program of an earlier release, in which a server has one entry for all groups that it
    /// serves. To be called before there are members.
    pub fn share_member_entries(&mut self) {
        self.groups.has_shared_members = true;
    }

    /// While groups are withheld, their members have entries and can join, but no packet of a client reaches the flows.
    /// Returns the changed keys.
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
        if let Some(planned) = self.groups.planned.get_mut(&group) {
            planned.takes_joins &= self.groups.flags.get(&group).into_iter().flatten().eq(&flags);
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
            if !old.is_some_and(|old| self.plan_joins(group, &old)) {
                self.plan_group(model, group);
            }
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

    /// The same, each with its group.
    #[doc(hidden)]
    pub fn proxies_by_group(&self) -> impl Iterator<Item = (GroupAddress, GatewayId)> {
        self.groups.planned.iter().flat_map(|(group, planned)| planned.watched.iter().map(|gateway| (*group, *gateway)))
    }

    /// The members and gateways that get a group's new flows.
    fn choose(&self, model: &Model, group: &Group) -> GroupTargets {
        let Candidates { policy, shares, others } = self.candidates(model, group);
        GroupTargets::new(group.address, &policy, &shares, others)
    }

    fn candidates(&self, model: &Model, group: &Group) -> Candidates<'_> {
        let elsewhere = self.local.elsewhere.get(&group.address).into_iter().flatten();
        let others = elsewhere.filter_map(|(&id, &count)| {
            let address = model.gateway(id)?.unicast;
            let mut other = OtherGateway { gateway: id, distance: self.distances.to(id), address, count };
            // An operator has said that this gateway goes away, so nothing waits for its return.
            if other.is_suspect() && model.is_gateway_drained(id) {
                other.count = count.with_movable_flows(true);
            }
            Some(other)
        });
        let others: Vec<_> = others.collect();
        // Programs of older releases support only one target gateway.
        let policy =
            if self.local.choices { group.policy } else { GroupPolicy { by: Policy::Closest, ..group.policy } };
        let mut shares = self.local.members.get(&group.address).map(Cow::Borrowed).unwrap_or_default();
        let has_live_members = choice::has_live_members(&policy, &shares, &others);
        for (member, flags) in self.groups.flags.get(&group.address).into_iter().flatten() {
            // Without an entry in `member`, each of its flows gets another member with its next packet.
            if flags.is_closed || flags.is_shedding && has_live_members {
                shares.to_mut().remove(member);
            }
        }
        Candidates { policy, shares, others }
    }

    /// The gateways whose members get new flows of this gateway's clients.
    pub fn serving(&self, model: &Model, group: GroupAddress) -> BTreeSet<GatewayId> {
        let Some(group) = model.group(group).filter(|_| self.site.has_groups) else { return BTreeSet::new() };
        let GroupTargets { clients, .. } = self.choose(model, group);
        let gateways: BTreeMap<_, _> = model.gateways().map(|gateway| (gateway.unicast, gateway.id)).collect();
        let at = |(end, how): &(SocketAddrV4, FlowTarget)| match how.way {
            ForwardingMethod::Proxy => gateways.get(end.ip()).copied(),
            ForwardingMethod::Translated | ForwardingMethod::Direct => Some(self.local.gateway),
        };
        clients.iter().filter_map(at).collect()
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
        let other = |gateway: &&GatewayId| !serving.contains(&self.local.gateway) && **gateway != self.local.gateway;
        serving.iter().filter(other).min_by_key(|&&gateway| self.distances.to(gateway)).copied()
    }

    /// Plans a group, and the groups whose scopes refer to it.
    pub(super) fn plan_group(&mut self, model: &Model, address: GroupAddress) {
        self.plan_flow_addresses(model);
        self.plan_one_group(model, address);
        let scoped = Ipv6View(model).all_scopes().filter_map(|(group, _, to)| (to == address).then_some(group));
        for group in BTreeSet::from_iter(scoped) {
            self.plan_one_group(model, group);
        }
    }

    /// Keeps the addresses of flows while there are groups, even without members here. A server that has left still sends
    /// to them; without these packets neither the client nor the server would learn that the connection has ended.
    fn plan_flow_addresses(&mut self, model: &Model) {
        let gateway = model.gateway(self.local.gateway).filter(|_| self.local.choices && model.has_groups());
        let wanted = gateway.map(|gateway| self.flow_addresses(gateway.unicast));
        let before = std::mem::replace(&mut self.groups.flow_addresses, wanted);
        if before != wanted {
            wanted.into_iter().flat_map(flow_entries).for_each(|entry| self.acquire_entry(entry));
            before.into_iter().flat_map(flow_entries).for_each(|entry| self.release_entry(&entry.key()));
        }
    }
}
