//! The entries of anycast groups with members, here or at other gateways.

mod bucket_assignment;
mod choice;
mod joins;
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

    fn plan_one_group(&mut self, model: &Model, address: GroupAddress) {
        let [clients, proxied] =
            self.groups.previous_owners.remove(&address).unwrap_or_default().map(BucketAssignment::continuing_from);
        let new = || PlannedGroup { clients, proxied, ..PlannedGroup::default() };
        let mut planned = self.groups.planned.remove(&address).unwrap_or_else(new);
        // After a change of the dmux-prefix, groups may remain whose addresses now belong to a third party.
        let group = model.group(address).filter(|_| model.serves(self.local.gateway, address));
        let gateway = model.gateway(self.local.gateway).map(|gateway| gateway.unicast);
        let group = group.filter(|_| gateway.is_some() && self.site.has_groups);
        let gateway = gateway.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let Candidates { policy, shares, others } =
            group.map(|group| self.candidates(model, group)).unwrap_or_default();
        let affinity = policy.affinity;
        let has_ipv6 = self.site.ipv6.is_some() && Ipv6View(model).address_of(*address.address.ip()).is_some();
        let returners = if has_ipv6 { shared_entries::ipv6_returners(&shares, gateway) } else { Vec::new() };
        let is_served_here = shares.values().any(|share| !share.silent && !share.backup);
        let mut members: FlowTargets = shares.iter().map(|member| choice::local_target(address, member)).collect();
        let was_translated = shares
            .iter()
            .filter(|(member, share)| share.direct && self.groups.flags_of(address, member).was_translated);
        members.extend(
            was_translated.map(|(member, _)| (*member, FlowTarget { way: ForwardingMethod::Translated, weight: 1 })),
        );
        members.sort_unstable_by_key(|(end, _)| *end);
        let has_live_members = choice::has_live_members(&policy, &shares, &others);
        let choice = GroupTargets::new(address, &policy, &shares, others.clone());
        // Only gateways with an entry keep flows.
        let with_entry: Vec<_> =
            others.iter().filter(|other| choice.proxies.contains(&other.address)).copied().collect();
        let second_chances =
            second_chance::entries(address, self.groups.number_of(address), with_entry.clone(), !shares.is_empty());
        let spare = choice::spare_target(address, &policy, &shares, with_entry, &choice.clients);
        let proxied_spare =
            choice.proxied.as_ref().and_then(|to| choice::spare_target(address, &policy, &shares, Vec::new(), to));

        let group_number = self.groups.number_of(address);
        let (gone, come) = differences(&planned.members, &members);
        // If only a member's weight has changed, it is in both lists, so its entry stays.
        for (end, how) in come {
            self.acquire_entry(member_entry(group_number, end, how));
        }
        for end in gone {
            self.release_entry(&member_key(group_number, end).into());
        }
        planned.members = members;

        let is_split = choice.proxied.is_some();
        let most = if is_split { MAX_GROUP_BUCKETS / 2 } else { MAX_GROUP_BUCKETS };
        let wanted = group.map_or(1, |group| group.policy.copies);
        let copies = if self.local.scopes { bucket_assignment::copy_targets(&choice.clients, wanted) } else { None };
        let several = copies.is_some();
        planned.takes_joins = is_served_here && !is_split && spare.is_none() && !has_ipv6;
        planned.clients.deal(if several { FlowTargets::new() } else { choice.clients }, most);
        planned.proxied.deal(choice.proxied.unwrap_or_default(), most);
        let (copies, in_turn) = copies.unwrap_or_else(|| (1, planned.clients.targets(spare)));
        let leads = [in_turn, planned.proxied.targets(proxied_spare)];
        let [for_clients, for_proxied] = [&leads[0], &leads[usize::from(is_split)]].map(Vec::len);
        let records =
            group.map(|_| self.records(address, &policy, &others, &choice.proxies, &leads[0])).unwrap_or_default();
        let mut buckets: Vec<_> = leads.into_iter().flatten().map(|lead| self.bucket(lead)).collect();
        if for_clients == 0 {
            // No member is near enough to serve clients here, so there is none for flows that other gateways send
            // either.
            buckets.clear();
        }
        let records = record_slots::place(buckets.len(), records);

        let (dst, dst_port, protocol) = (*address.address.ip(), address.address.port(), address.transport.number());
        // At most `MAX_GROUP_BUCKETS`.
        let at = |bucket: usize| u16::try_from(bucket).unwrap_or(u16::MAX);
        let key = |bucket| GroupBucketKey { dst, protocol, dst_port, bucket: at(bucket) };
        for bucket in planned.records.keys().filter(|bucket| !records.contains_key(bucket)) {
            self.remove(&key((*bucket).into()).into());
        }
        for bucket in 0..buckets.len().max(planned.buckets.len()) {
            match [&planned.buckets, &buckets].map(|all| all.get(bucket).copied()) {
                [before, Some(now)] if before != Some(now) => self.put((key(bucket), now).into()),
                [Some(_), None] => self.remove(&key(bucket).into()),
                _ => {}
            }
        }

        for (&bucket, &record) in records.iter().filter(|(bucket, now)| planned.records.get(bucket) != Some(now)) {
            self.put((key(bucket.into()), record).into());
        }

        let mut others = returners;
        let spread = FlowDistribution {
            // The last copies use the buckets after those that the hash selects.
            mask: at(for_clients.saturating_sub(if several { usize::from(copies) + 1 } else { 1 })),
            affinity,
            first_proxied: at(if is_split { for_clients } else { 0 }),
            proxied_mask: at(for_proxied.saturating_sub(1)),
            copies,
            has_live_members,
        };
        planned.flow_distribution = (!buckets.is_empty()).then_some(spread);
        let scopes = if group.is_some() { self.scopes(model, address, spread) } else { Vec::new() };
        if !buckets.is_empty() || !scopes.is_empty() {
            others.push((AnycastAddressKey { dst }, AnycastAddressAction::GroupAddress).into());
            let (flow_addr, last_flow_addr) = self.flow_addresses(gateway);
            let FlowDistribution { mask, first_proxied, proxied_mask, .. } = spread;
            let to_members = if several {
                let copies = static_entities::copy_group(copies);
                GroupAction::ToCopies { mask, gateway_addr: gateway, flow_addr, last_flow_addr, affinity, copies }
            } else if self.local.choices {
                GroupAction::ToMembersBy {
                    mask,
                    gateway_addr: gateway,
                    flow_addr,
                    last_flow_addr,
                    affinity,
                    first_proxied,
                    proxied_mask,
                }
            } else {
                GroupAction::ToMembers { mask, gateway_addr: gateway }
            };
            if !self.groups.are_withheld {
                others.push((GroupKey { dst, protocol, dst_port }, to_members).into());
            }
            if !planned.members.is_empty() && !self.local.choices {
                others.extend(flow_entries((flow_addr, last_flow_addr)));
            }
        }
        let has_members = !buckets.is_empty() || !records.is_empty();
        if !choice.proxies.is_empty() || !scopes.is_empty() || (self.local.choices && has_members) {
            // Two kinds of packets have the group's address as their source: answers of members at other gateways to
            // clients that this gateway routes to, and joins of members that have that address.
            others.push((SourceGuardKey { src: Prefix::host(dst) }, SourceGuardAction::Allow).into());
        }
        // Existing flows to another gateway stay there.
        others.extend(choice.proxies.iter().map(|&dst| {
            member_entry(
                group_number,
                SocketAddrV4::new(dst, tunnel_number(address)),
                FlowTarget { way: ForwardingMethod::Proxy, weight: 1 },
            )
        }));
        others.extend(scopes);
        others.extend(second_chances.into_iter().filter(|_| self.site.has_second_chance));
        others.iter().for_each(|entry| self.acquire_entry(*entry));
        let before = std::mem::replace(&mut planned.others, others.iter().map(Entry::key).collect());
        before.iter().for_each(|key| self.release_entry(key));

        planned.watched = choice.watched;
        planned.buckets = buckets;
        planned.records = records;
        if !planned.others.is_empty() || !planned.members.is_empty() || !planned.records.is_empty() {
            self.groups.planned.insert(address, planned);
        }
    }

    /// The records of a group's members, and of the gateways that have flows of it.
    fn records(
        &self,
        group: GroupAddress,
        policy: &GroupPolicy,
        others: &[OtherGateway],
        proxies: &[Ipv4Addr],
        for_clients: &[BucketTarget],
    ) -> Vec<(SocketAddrV4, GroupBucketAction)> {
        let with_bucket: HashSet<_> = for_clients.iter().map(|target| target.to.0).collect();
        let has_bucket = |end: SocketAddrV4| with_bucket.contains(&end);
        let end_of = |other: &OtherGateway| SocketAddrV4::new(other.address, tunnel_number(group));
        let are_suspects_avoided = !others.iter().any(|other| other.is_suspect() && has_bucket(end_of(other)));
        let gateways = others.iter().filter(|other| proxies.contains(&other.address)).filter_map(|other| {
            let end = end_of(other);
            if other.is_suspect() && are_suspects_avoided {
                return Some((end, records::of_awaited_gateway(group, other.address)));
            }
            let is_weighted = policy.by == Policy::Weighted;
            Some((end, records::of_gateway(group, other.address, other.count, is_weighted, has_bucket(end))?))
        });
        let members = self.local.members.get(&group).into_iter().flatten().filter_map(|(member, share)| {
            let end = share.end(group, *member);
            Some((
                end,
                records::of_member(group, *member, *share, self.groups.flags_of(group, member), has_bucket(end))?,
            ))
        });
        let for_program = |(end, record)| match record {
            // Buckets of earlier programs have no room for the state, and only name those without new flows.
            GroupBucketAction::ToMemberBy { way, .. } if !self.local.choices => {
                (!has_bucket(end)).then(|| (end, self.bucket(BucketTarget { to: (end, way), fallback: None })))
            }
            _ => Some((end, record)),
        };
        gateways.chain(members).filter_map(for_program).collect()
    }

    /// The first of the addresses that members see as flow sources, and the index of the last.
    fn flow_addresses(&self, gateway: Ipv4Addr) -> (Ipv4Addr, u8) {
        match self.local.flow_addresses.filter(|_| self.local.choices) {
            // The configuration check allows 16 at most.
            Some(prefix) => (prefix.address(), ((1_u32 << (32 - prefix.length())) - 1) as u8),
            None => (gateway, 0),
        }
    }

    fn bucket(&self, BucketTarget { to: (to, way), fallback: or }: BucketTarget) -> GroupBucketAction {
        let (dst, dst_port) = (*to.ip(), to.port());
        if self.local.choices {
            let (other, other_way) =
                or.unwrap_or((SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0), ForwardingMethod::Translated));
            let (other, other_port) = (*other.ip(), other.port());
            GroupBucketAction::ToMemberBy { dst, dst_port, way, other, other_port, other_way }
        } else if way == ForwardingMethod::Proxy {
            GroupBucketAction::ToProxy { dst, number: dst_port }
        } else {
            GroupBucketAction::ToMember { dst, dst_port }
        }
    }
}
