//! The entries of one group.

use super::*;

impl Planner {
    pub(super) fn plan_one_group(&mut self, model: &Model, address: GroupAddress) {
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
    pub(super) fn flow_addresses(&self, gateway: Ipv4Addr) -> (Ipv4Addr, u8) {
        match self.local.flow_addresses.filter(|_| self.local.choices) {
            // The configuration check allows 16 at most.
            Some(prefix) => (prefix.address(), ((1_u32 << (32 - prefix.length())) - 1) as u8),
            None => (gateway, 0),
        }
    }

    pub(super) fn bucket(&self, BucketTarget { to: (to, way), fallback: or }: BucketTarget) -> GroupBucketAction {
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
