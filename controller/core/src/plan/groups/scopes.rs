//! The entries of scopes: clients that are served by the members of another group, if it has any.

use dmux_tables::internal::{GroupScopeAction, GroupScopeKey, Ipv6ScopeAction, Ipv6ScopeKey};

use super::FlowDistribution;
use crate::model::ipv6::Ipv6View;
use crate::model::{GroupAddress, Model};
use crate::plan::{Entry, Planner, entries, ipv6};

impl Planner {
    pub(super) fn scopes(&self, model: &Model, group: GroupAddress) -> Vec<Entry> {
        macro_rules! entry {
            ($key:ident, $action:ident, $client:expr, $to:expr) => {{
                let FlowDistribution { mask, affinity, first_proxied, proxied_mask } =
                    self.groups.planned.get($to)?.flow_distribution?;
                let GroupAddress { address, transport } = group;
                let key = $key {
                    dst: *address.ip(),
                    protocol: transport.number(),
                    dst_port: address.port(),
                    client: $client,
                };
                let (dst, dst_port) = (*$to.address.ip(), $to.address.port());
                Some((key, $action::ToScope { dst, dst_port, mask, affinity, first_proxied, proxied_mask }).into())
            }};
        }
        let of_ipv4 = model.scopes(group).iter().filter(|_| self.local.scopes);
        let of_ipv4 =
            of_ipv4.filter_map(|(clients, to)| entry!(GroupScopeKey, GroupScopeAction, entries::lpm(*clients), to));
        let of_ipv6 = Ipv6View(model).scopes(group).filter(|_| self.site.ipv6.is_some());
        let of_ipv6 =
            of_ipv6.filter_map(|(clients, to)| entry!(Ipv6ScopeKey, Ipv6ScopeAction, ipv6::lpm(clients), &to));
        of_ipv4.chain(of_ipv6).collect()
    }
}
