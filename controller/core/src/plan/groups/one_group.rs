//! Plans all entries of one anycast group, a load-balanced address and port, and replaces its previous entries with
//! them.
//!
//! [`Planner::plan_one_group`] has two steps. It first collects everything in a [`Decision`], without touching the
//! plan. Then it replaces the entries of the backend servers (*members*), the hash buckets, and all others.
//!
//! The table `group_bucket` has up to three ranges for a group:
//!
//! ```text
//! │ buckets for this gateway's clients │ buckets for flows that other gateways send │ … │ records │
//! ```
//!
//! A *proxied* flow is one that another gateway has tunnelled here; a gateway to which this one tunnels is a *proxy*.
//! The second range exists only if proxied flows need other targets than the clients. *Records* are entries that no
//! hash selects. They keep the state of members for the controller's restart.
//!
//! A *scope* sends some clients to another group (`scopes.rs`), and a *second chance* tries the segments of an unknown
//! TCP connection at other gateways (`second_chance.rs`). Entries that several groups share are counted by reference: a
//! group *acquires* and *releases* them.
//!
//! `local.choices` and `local.scopes` are false for a switch that runs the program of an earlier release, which lacks
//! some of the actions.

use std::collections::{BTreeMap, HashSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::internal::{
    AnycastAddressAction, AnycastAddressKey, ForwardingMethod, GroupAction, GroupBucketAction, GroupKey, Prefix,
    SourceGuardAction, SourceGuardKey,
};

use super::bucket_assignment::{BucketTarget, CopyBuckets, copy_buckets, differences};
use super::choice::{self, FlowTarget, FlowTargets, GroupTargets, OtherGateway, Receiver};
use super::shared_entries::{FlowAddresses, ipv6_answer_entries, member_entry, member_key};
use super::{
    Candidates, FlowDistribution, MAX_GROUP_BUCKETS, PlannedGroup, bucket_key, bucket_number, record_slots,
    second_chance,
};
use crate::groups::{Shares, records, tunnel_number};
use crate::model::ipv6::Ipv6View;
use crate::model::{GroupAddress, Model, Policy};
use crate::plan::{Entry, Planner, static_entities};

/// Everything that is decided about a group before its entries change.
struct Decision {
    /// The unicast address of this gateway.
    gateway: Ipv4Addr,
    /// False if the group is gone, or this gateway does not serve it. Then all its entries are removed.
    is_served: bool,
    /// The members at this gateway, also those that get no new flows.
    members: FlowTargets,
    /// The other gateways that keep existing flows.
    proxies: Vec<Ipv4Addr>,
    /// The buckets for clients, followed by those for proxied flows.
    buckets: Vec<GroupBucketAction>,
    records: BTreeMap<u16, GroupBucketAction>,
    distribution: FlowDistribution,
    /// The entries that accept answers to IPv6 clients from members with direct server return.
    ipv6_answers: Vec<Entry>,
    second_chances: Vec<Entry>,
}

/// The targets of a group's buckets.
struct Buckets {
    for_clients: Vec<BucketTarget>,
    /// `None` if proxied flows use the buckets for clients.
    for_proxied: Option<Vec<BucketTarget>>,
    /// The number of members that get a copy of each packet.
    copies: u8,
}

/// The targets of one range of buckets.
struct BucketRange {
    targets: FlowTargets,
    /// The receiver for a client whose own host has all of the targets.
    spare: Option<Receiver>,
}

impl Planner {
    /// Plans a group, but not the groups whose scopes refer to it.
    pub(super) fn plan_one_group(&mut self, model: &Model, group: GroupAddress) {
        let mut planned = self.groups.take_planned(group);
        let decision = self.decide(model, group, &mut planned);
        let other_entries = self.other_entries(model, group, &decision);

        self.replace_members(group, &planned.members, &decision.members);
        self.replace_buckets(group, &planned, &decision);
        // The new entries are acquired first, so that an entry in both lists stays in the plan.
        for entry in &other_entries {
            self.acquire_entry(*entry);
        }
        for key in &planned.other_keys {
            self.release_entry(key);
        }

        planned.flow_distribution = if decision.buckets.is_empty() { None } else { Some(decision.distribution) };
        planned.members = decision.members;
        planned.buckets = decision.buckets;
        planned.records = decision.records;
        planned.other_keys = other_entries.iter().map(Entry::key).collect();
        let has_entries = !planned.other_keys.is_empty() || !planned.members.is_empty() || !planned.records.is_empty();
        if has_entries {
            self.groups.planned.insert(group, planned);
        }
    }

    /// Chooses the group's targets, and updates the assignment of buckets in `planned`.
    fn decide(&self, model: &Model, group: GroupAddress, planned: &mut PlannedGroup) -> Decision {
        // After a change of the anycast prefix, groups may remain whose addresses now belong to a third party.
        let own_gateway = model.gateway(self.local.gateway);
        let can_serve = own_gateway.is_some() && self.site.has_groups && model.serves(self.local.gateway, group);
        let served_group = if can_serve { model.group(group) } else { None };
        let gateway = own_gateway.map_or(Ipv4Addr::UNSPECIFIED, |gateway| gateway.unicast);

        let candidates = served_group.map(|served_group| self.candidates(model, served_group)).unwrap_or_default();
        let Candidates { policy, shares, others } = &candidates;
        let GroupTargets { proxies, watched, clients, proxied } =
            GroupTargets::new(group, policy, shares, others.clone());
        planned.watched = watched;

        // A spare receiver needs an entry in `member` to keep its flows. Of the other gateways, only proxies have one.
        let gateways_with_flows: Vec<_> =
            others.iter().filter(|other| proxies.contains(&other.address)).copied().collect();
        let clients = BucketRange {
            spare: choice::spare_target(group, policy, shares, gateways_with_flows.clone(), &clients),
            targets: clients,
        };
        let proxied = proxied.map(|targets| BucketRange {
            spare: choice::spare_target(group, policy, shares, Vec::new(), &targets),
            targets,
        });

        let has_ipv6 = self.site.ipv6.is_some() && Ipv6View(model).address_of(*group.address.ip()).is_some();
        // The shortcut of `joins.rs` updates only the buckets for clients and the members' own entries.
        let is_served_here = shares.values().any(|share| !share.silent && !share.backup);
        planned.allows_join_shortcut = is_served_here && proxied.is_none() && clients.spare.is_none() && !has_ipv6;

        let can_copy_packets = self.local.scopes;
        let max_copies = match served_group {
            Some(served_group) if can_copy_packets => served_group.policy.copies,
            _ => 1,
        };
        let targets = Buckets::assign(planned, clients, proxied, max_copies);
        let distribution = targets.distribution(policy.affinity, choice::has_live_members(policy, shares, others));
        let records = if served_group.is_some() {
            self.records(group, &candidates, &proxies, &targets.for_clients)
        } else {
            Vec::new()
        };
        let buckets = self.bucket_actions(targets);

        let has_members_here = !shares.is_empty();
        Decision {
            gateway,
            is_served: served_group.is_some(),
            members: self.members_here(group, shares),
            proxies,
            records: record_slots::assign_slots(buckets.len(), records),
            buckets,
            distribution,
            ipv6_answers: if has_ipv6 { ipv6_answer_entries(shares, gateway) } else { Vec::new() },
            second_chances: second_chance::entries(
                group,
                self.groups.number_of(group),
                gateways_with_flows,
                has_members_here,
            ),
        }
    }

    /// The targets that existing flows may have at this gateway, sorted by address.
    fn members_here(&self, group: GroupAddress, shares: &Shares) -> FlowTargets {
        let mut members: FlowTargets =
            shares.iter().map(|(member, share)| choice::local_target(group, *member, share)).collect();
        for (member, share) in shares {
            // A member that has changed to direct server return keeps its translated flows.
            if share.direct && self.groups.flags_of(group, member).was_translated {
                members.push((*member, FlowTarget { method: ForwardingMethod::Translated, weight: 1 }));
            }
        }
        members.sort_unstable_by_key(|(address, _)| *address);
        members
    }

    fn bucket_actions(&self, Buckets { for_clients, for_proxied, .. }: Buckets) -> Vec<GroupBucketAction> {
        // No member is near enough to serve clients here, so there is none for proxied flows either.
        if for_clients.is_empty() {
            return Vec::new();
        }
        let targets = for_clients.into_iter().chain(for_proxied.unwrap_or_default());
        targets.map(|target| self.bucket_action(target)).collect()
    }

    /// The records of the group's members, and of the gateways that have its flows. A member or gateway gets none if
    /// its buckets show all of its state. A *suspect* gateway is one that answers no probes.
    fn records(
        &self,
        group: GroupAddress,
        Candidates { policy, others, .. }: &Candidates<'_>,
        proxies: &[Ipv4Addr],
        for_clients: &[BucketTarget],
    ) -> Vec<(SocketAddrV4, GroupBucketAction)> {
        let with_bucket: HashSet<_> = for_clients.iter().map(|target| target.to.address).collect();
        // A tunnel has no port, so a number derived from the group takes its place.
        let tunnel_to = |other: &OtherGateway| SocketAddrV4::new(other.address, tunnel_number(group));
        let are_suspects_last_resort =
            others.iter().any(|other| other.is_suspect() && with_bucket.contains(&tunnel_to(other)));
        let is_weighted = policy.by == Policy::Weighted;

        let mut all = Vec::new();
        for other in others.iter().filter(|other| proxies.contains(&other.address)) {
            let address = tunnel_to(other);
            let has_bucket = with_bucket.contains(&address);
            let record = if other.is_suspect() && !are_suspects_last_resort {
                // It gets no new flows, but its existing ones wait for its return.
                Some(records::of_awaited_gateway(group, other.address))
            } else {
                records::of_gateway(group, other.address, other.count, is_weighted, has_bucket)
            };
            all.extend(record.and_then(|record| self.record_for_program(address, record, has_bucket)));
        }

        for (member, share) in self.local.members.get(&group).into_iter().flatten() {
            let (address, _) = choice::local_target(group, *member, share);
            let has_bucket = with_bucket.contains(&address);
            let record = records::of_member(group, *member, *share, self.groups.flags_of(group, member), has_bucket);
            all.extend(record.and_then(|record| self.record_for_program(address, record, has_bucket)));
        }
        all
    }

    /// A record in the form that the switch's program can store, with its address.
    fn record_for_program(
        &self,
        address: SocketAddrV4,
        record: GroupBucketAction,
        has_bucket: bool,
    ) -> Option<(SocketAddrV4, GroupBucketAction)> {
        match record {
            // Buckets of earlier programs have no room for the state, and only name the targets without new flows.
            GroupBucketAction::ToMemberBy { way, .. } if !self.local.choices => {
                if has_bucket {
                    return None;
                }
                let to = Receiver { address, method: way };
                Some((address, self.bucket_action(BucketTarget { to, fallback: None })))
            }
            _ => Some((address, record)),
        }
    }

    /// The group's entries besides its buckets and its members at this gateway.
    fn other_entries(&self, model: &Model, group: GroupAddress, decision: &Decision) -> Vec<Entry> {
        let dst = *group.address.ip();
        let scopes = if decision.is_served { self.scopes(model, group, decision.distribution) } else { Vec::new() };
        let mut entries = decision.ipv6_answers.clone();

        let serves_clients = !decision.buckets.is_empty() || !scopes.is_empty();
        if serves_clients {
            let flow_addresses = self.flow_addresses(decision.gateway);
            entries.push((AnycastAddressKey { dst }, AnycastAddressAction::GroupAddress).into());
            if !self.groups.are_withheld {
                let key = GroupKey { dst, protocol: group.transport.number(), dst_port: group.address.port() };
                entries.push((key, self.group_action(decision, flow_addresses)).into());
            }
            // With a current program, `plan_flow_addresses` has planned these entries for all groups.
            if !decision.members.is_empty() && !self.local.choices {
                entries.extend(flow_addresses.entries());
            }
        }

        // The switch drops packets from its own prefixes as spoofed, so the group's address may need an exception.
        // Two kinds of packets have the group's address as their source: answers of members at other gateways to
        // clients that this gateway routes to, and joins of members that have that address.
        let has_members = !decision.buckets.is_empty() || !decision.records.is_empty();
        let may_have_direct_members = self.local.choices && has_members;
        if !decision.proxies.is_empty() || !scopes.is_empty() || may_have_direct_members {
            entries.push((SourceGuardKey { src: Prefix::host(dst) }, SourceGuardAction::Allow).into());
        }

        // Existing flows to another gateway stay there.
        let group_number = self.groups.number_of(group);
        for &proxy in &decision.proxies {
            let address = SocketAddrV4::new(proxy, tunnel_number(group));
            entries.push(member_entry(group_number, address, ForwardingMethod::Proxy));
        }

        entries.extend(scopes);
        if self.site.has_second_chance {
            entries.extend(&decision.second_chances);
        }
        entries
    }

    /// The action of the group's entry in the table `group`.
    fn group_action(&self, decision: &Decision, flow_addresses: FlowAddresses) -> GroupAction {
        let gateway_addr = decision.gateway;
        let FlowAddresses { first: flow_addr, last_index: last_flow_addr } = flow_addresses;
        let FlowDistribution { mask, affinity, first_proxied, proxied_mask, copies, .. } = decision.distribution;
        if copies > 1 {
            let copies = static_entities::copy_group(copies);
            GroupAction::ToCopies { mask, gateway_addr, flow_addr, last_flow_addr, affinity, copies }
        } else if self.local.choices {
            GroupAction::ToMembersBy {
                mask,
                gateway_addr,
                flow_addr,
                last_flow_addr,
                affinity,
                first_proxied,
                proxied_mask,
            }
        } else {
            GroupAction::ToMembers { mask, gateway_addr }
        }
    }

    fn replace_members(&mut self, group: GroupAddress, old: &FlowTargets, new: &FlowTargets) {
        let group_number = self.groups.number_of(group);
        let (removed, added) = differences(old, new);

        // If only a member's weight has changed, it is in both lists. Its entry stays, because it is acquired first.
        for (address, target) in added {
            self.acquire_entry(member_entry(group_number, address, target.method));
        }
        for address in removed {
            self.release_entry(&member_key(group_number, address).into());
        }
    }

    /// Replaces the buckets and the records. A number may change from a record to a bucket or back, so old records are
    /// removed first, and new records are put last.
    fn replace_buckets(&mut self, group: GroupAddress, old: &PlannedGroup, new: &Decision) {
        for &slot in old.records.keys() {
            if !new.records.contains_key(&slot) {
                self.remove(&bucket_key(group, slot.into()).into());
            }
        }

        for (bucket, action) in new.buckets.iter().enumerate() {
            if old.buckets.get(bucket) != Some(action) {
                self.put((bucket_key(group, bucket), *action).into());
            }
        }
        for bucket in new.buckets.len()..old.buckets.len() {
            self.remove(&bucket_key(group, bucket).into());
        }

        for (&slot, record) in &new.records {
            if old.records.get(&slot) != Some(record) {
                self.put((bucket_key(group, slot.into()), *record).into());
            }
        }
    }
}

impl Buckets {
    /// Assigns the buckets of both ranges, continuing from the assignments in `planned`.
    fn assign(planned: &mut PlannedGroup, clients: BucketRange, proxied: Option<BucketRange>, max_copies: u8) -> Self {
        // Both ranges share the group's bucket numbers.
        let max_buckets = if proxied.is_some() { MAX_GROUP_BUCKETS / 2 } else { MAX_GROUP_BUCKETS };

        let for_proxied = match proxied {
            Some(BucketRange { targets, spare }) => {
                planned.proxied_buckets.assign(targets, max_buckets);
                Some(planned.proxied_buckets.targets(spare))
            }
            None => {
                planned.proxied_buckets.assign(FlowTargets::new(), max_buckets);
                None
            }
        };

        // With copies the members take turns in the buckets, so the assignment by weight is emptied.
        if let Some(CopyBuckets { copies, targets }) = copy_buckets(&clients.targets, max_copies) {
            planned.client_buckets.assign(FlowTargets::new(), max_buckets);
            return Self { for_clients: targets, for_proxied, copies };
        }
        planned.client_buckets.assign(clients.targets, max_buckets);
        Self { for_clients: planned.client_buckets.targets(clients.spare), for_proxied, copies: 1 }
    }

    /// How the switch finds these buckets.
    fn distribution(&self, affinity: bool, has_live_members: bool) -> FlowDistribution {
        let client_buckets = self.for_clients.len();
        // The last copies use the buckets after those that the hash selects.
        let beyond_hash = if self.copies > 1 { usize::from(self.copies) } else { 0 };
        let (first_proxied, proxied_buckets) = match &self.for_proxied {
            Some(for_proxied) => (client_buckets, for_proxied.len()),
            None => (0, client_buckets),
        };
        FlowDistribution {
            mask: bucket_number(client_buckets.saturating_sub(beyond_hash + 1)),
            affinity,
            first_proxied: bucket_number(first_proxied),
            proxied_mask: bucket_number(proxied_buckets.saturating_sub(1)),
            copies: self.copies,
            has_live_members,
        }
    }
}
