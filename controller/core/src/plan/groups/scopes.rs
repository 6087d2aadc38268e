//! The entries of scopes. A scope sends the clients from one prefix that visit a group to the members of another group.
//!
//! A scope's entry repeats how the other group's buckets are selected. If that group cannot serve, the scope has no
//! entry, and its clients stay with the visited group.

use std::net::Ipv4Addr;

use dmux_tables::internal::{GroupScopeAction, GroupScopeKey, Ipv6ScopeAction, Ipv6ScopeKey};
use dmux_wire::Ipv4Prefix;
use dmux_wire::internal::{Ipv6Prefix, twin};

use super::FlowDistribution;
use crate::model::ipv6::Ipv6View;
use crate::model::{GroupAddress, Model};
use crate::plan::ipv6::StandInOverlap;
use crate::plan::{Entry, Planner, entries, ipv6};

/// A group that has buckets.
#[derive(Debug, Clone, Copy)]
struct Serving {
    group: GroupAddress,
    buckets: FlowDistribution,
}

impl Planner {
    /// The entries of a group's scopes. `own` describes the group's own buckets.
    pub(super) fn scopes(&self, model: &Model, group: GroupAddress, own: FlowDistribution) -> Vec<Entry> {
        let mut entries = Vec::new();
        if self.local.scopes {
            entries = self.ipv4_scopes(model, Serving { group, buckets: own });
        }
        if self.site.ipv6.is_some() {
            for (clients, to) in Ipv6View(model).scopes(group) {
                entries.extend(self.able_to_serve(to, own).map(|to| ipv6_entry(group, clients, to)));
            }
        }
        entries
    }

    fn ipv4_scopes(&self, model: &Model, own: Serving) -> Vec<Entry> {
        let scopes = model.scopes(own.group);
        let mut entries = Vec::new();
        let mut covers_stand_ins = false;
        for (&clients, &to) in scopes {
            let overlap = StandInOverlap::of(clients);
            if let Some(to) = self.able_to_serve(to, own.buckets)
                && overlap != StandInOverlap::Inside
            {
                entries.push(ipv4_entry(own.group, clients, to));
                covers_stand_ins |= overlap == StandInOverlap::Around;
            }
        }

        // The switch also looks an IPv6 client up by its stand-in, an IPv4 address from a reserved range. Of the
        // operator's IPv4 prefixes only 0.0.0.0/0 may match that, so a more specific entry shields the range from all
        // others.
        if covers_stand_ins {
            let of_everybody = scopes.get(&Ipv4Prefix::containing(Ipv4Addr::UNSPECIFIED, 0));
            let to = of_everybody.and_then(|to| self.able_to_serve(*to, own.buckets)).unwrap_or(own);
            entries.push(ipv4_entry(own.group, twin::STAND_INS, to));
        }
        entries
    }

    /// The scope's group, if it can serve the clients of the visited group.
    ///
    /// The switch copies a packet before it looks for a scope, so the scope's group needs a bucket for each of the
    /// visited group's copies. A group without live members serves only if the visited group has none either.
    fn able_to_serve(&self, group: GroupAddress, visited: FlowDistribution) -> Option<Serving> {
        let buckets = self.groups.planned.get(&group)?.flow_distribution?;
        let is_worse = visited.has_live_members && !buckets.has_live_members;
        if is_worse || buckets.copies < visited.copies {
            return None;
        }
        Some(Serving { group, buckets })
    }
}

fn ipv4_entry(GroupAddress { address, transport }: GroupAddress, clients: Ipv4Prefix, to: Serving) -> Entry {
    let client = entries::lpm(clients);
    let key = GroupScopeKey { dst: *address.ip(), protocol: transport.number(), dst_port: address.port(), client };
    let FlowDistribution { mask, affinity, first_proxied, proxied_mask, .. } = to.buckets;
    let dst = *to.group.address.ip();
    let dst_port = to.group.address.port();
    (key, GroupScopeAction::ToScope { dst, dst_port, mask, affinity, first_proxied, proxied_mask }).into()
}

fn ipv6_entry(GroupAddress { address, transport }: GroupAddress, clients: Ipv6Prefix, to: Serving) -> Entry {
    let client = ipv6::lpm(clients);
    let key = Ipv6ScopeKey { dst: *address.ip(), protocol: transport.number(), dst_port: address.port(), client };
    let FlowDistribution { mask, affinity, first_proxied, proxied_mask, .. } = to.buckets;
    let dst = *to.group.address.ip();
    let dst_port = to.group.address.port();
    (key, Ipv6ScopeAction::ToScope { dst, dst_port, mask, affinity, first_proxied, proxied_mask }).into()
}
