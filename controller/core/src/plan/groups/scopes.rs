//! The table entries of scopes, which `one_group.rs` adds to those of each anycast group.
//!
//! A *scope* applies to the clients from one prefix. When they send to one group, the *visited* one, it gives their
//! flows to the backend servers (*members*) of another group.
//!
//! The switch then hashes a flow to one of the other group's buckets, so a scope's entry repeats that group's
//! [`FlowDistribution`]. If that group cannot serve, the scope has no entry, and its clients stay with the visited
//! group.

use std::net::Ipv4Addr;

use dmux_tables::internal::{GroupScopeAction, GroupScopeKey, Ipv6ScopeAction, Ipv6ScopeKey};
use dmux_wire::Ipv4Prefix;
use dmux_wire::internal::{Ipv6Prefix, twin};

use super::FlowDistribution;
use crate::model::ipv6::Ipv6View;
use crate::model::{GroupAddress, Model};
use crate::plan::ipv6::StandInOverlap;
use crate::plan::{Entry, Planner, entries, ipv6};

/// A group that can take new flows, and how its buckets are selected.
#[derive(Debug, Clone, Copy)]
struct GroupWithBuckets {
    group: GroupAddress,
    buckets: FlowDistribution,
}

impl Planner {
    /// The entries of a group's scopes. `visited` describes the group's own buckets.
    pub(super) fn scopes(&self, model: &Model, group: GroupAddress, visited: FlowDistribution) -> Vec<Entry> {
        let mut entries = Vec::new();
        let has_table_of_scopes = self.local.scopes;
        if has_table_of_scopes {
            entries = self.ipv4_scopes(model, GroupWithBuckets { group, buckets: visited });
        }
        if self.site.ipv6.is_some() {
            for (clients, to) in Ipv6View(model).scopes(group) {
                entries.extend(self.if_able_to_serve(to, visited).map(|to| ipv6_entry(group, clients, to)));
            }
        }
        entries
    }

    fn ipv4_scopes(&self, model: &Model, visited: GroupWithBuckets) -> Vec<Entry> {
        let scopes = model.scopes(visited.group);
        let mut entries = Vec::new();
        let mut covers_stand_ins = false;
        // A prefix inside the range of stand-ins (see below) has no IPv4 clients, so it gets no entry.
        for (&clients, &to) in scopes {
            let overlap = StandInOverlap::of(clients);
            if let Some(to) = self.if_able_to_serve(to, visited.buckets)
                && overlap != StandInOverlap::Inside
            {
                entries.push(ipv4_entry(visited.group, clients, to));
                covers_stand_ins |= overlap == StandInOverlap::Around;
            }
        }

        // The switch gives each IPv6 client a stand-in, an IPv4 address from a reserved range, and also looks that up
        // in the IPv4 scopes. Only 0.0.0.0/0 is meant for those clients. So if another prefix contains the range, a
        // more specific entry sends the range where 0.0.0.0/0 goes.
        if covers_stand_ins {
            let of_everybody = scopes.get(&Ipv4Prefix::containing(Ipv4Addr::UNSPECIFIED, 0));
            let to = of_everybody.and_then(|to| self.if_able_to_serve(*to, visited.buckets)).unwrap_or(visited);
            entries.push(ipv4_entry(visited.group, twin::STAND_INS, to));
        }
        entries
    }

    /// The scope's group, if it can serve the clients of the visited group.
    ///
    /// A group may send copies of each packet to several members. The switch makes them before it looks for a scope,
    /// so the scope's group needs a bucket for each of the visited group's copies. A group without live members serves
    /// only if the visited group has none either.
    fn if_able_to_serve(&self, group: GroupAddress, visited: FlowDistribution) -> Option<GroupWithBuckets> {
        let buckets = self.groups.planned.get(&group)?.flow_distribution?;
        let is_worse = visited.has_live_members && !buckets.has_live_members;
        if is_worse || buckets.copies < visited.copies {
            return None;
        }
        Some(GroupWithBuckets { group, buckets })
    }
}

fn ipv4_entry(GroupAddress { address, transport }: GroupAddress, clients: Ipv4Prefix, to: GroupWithBuckets) -> Entry {
    let client = entries::lpm(clients);
    let key = GroupScopeKey { dst: *address.ip(), protocol: transport.number(), dst_port: address.port(), client };
    let FlowDistribution { mask, affinity, first_proxied, proxied_mask, .. } = to.buckets;
    let dst = *to.group.address.ip();
    let dst_port = to.group.address.port();
    (key, GroupScopeAction::ToScope { dst, dst_port, mask, affinity, first_proxied, proxied_mask }).into()
}

fn ipv6_entry(GroupAddress { address, transport }: GroupAddress, clients: Ipv6Prefix, to: GroupWithBuckets) -> Entry {
    let client = ipv6::lpm(clients);
    let key = Ipv6ScopeKey { dst: *address.ip(), protocol: transport.number(), dst_port: address.port(), client };
    let FlowDistribution { mask, affinity, first_proxied, proxied_mask, .. } = to.buckets;
    let dst = *to.group.address.ip();
    let dst_port = to.group.address.port();
    (key, Ipv6ScopeAction::ToScope { dst, dst_port, mask, affinity, first_proxied, proxied_mask }).into()
}
