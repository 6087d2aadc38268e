//! The findings about a gateway's IPv6.

use std::collections::BTreeSet;

use dmux_api::states::{FindingKind as Kind, NextHopState, Severity};
use dmux_api::v1;
use dmux_tables::internal::{Ipv6AddressTable, Table};

use super::own::OwnChecks;
use crate::internal::Ipv6View;
use crate::internal::statistics::ListedMember;

impl OwnChecks<'_> {
    pub fn ipv6(&mut self, hops: &[v1::NextHop], members: &[ListedMember]) {
        let service = self.service;
        if let Some((prefix, Some(fault))) = service.announcement.status.borrow().ipv6 {
            self.warn(
                Kind::NotAnnounced,
                &format!("{prefix} is not announced: {fault}"),
                "remove this cause; see docs/guide/ipv6.md",
            );
        }

        let is_dead = |hop: &v1::NextHop| matches!(hop.state(), NextHopState::Unreachable | NextHopState::NoLink);
        let has_prefix = service.store.read(|r| Ipv6View(r).announced_prefix().is_some());
        // Without [announce], the site's routers go on sending clients here.
        let fails_clients = has_prefix && service.announcement.via.is_none() && hops.iter().all(is_dead);
        for v1::NextHop { name, address, .. } in hops.iter().filter(|hop| is_dead(hop)) {
            let severity = if fails_clients { Severity::Critical } else { Severity::Warning };
            let cause = format!("IPv6 next hop {name} ({address}) does not answer");
            self.add(severity, Kind::NextHop, &cause, "check that router, and its address in [site.ipv6.next_hops]");
        }

        let remedy = match service.current.borrow().routing.ipv6 {
            _ if !service.tables.contains(&Ipv6AddressTable::TABLE_ID) => {
                "let them join at a gateway with the full program"
            }
            None => "add [site.ipv6] to its configuration, which may be empty, and restart its controller",
            Some(_) => return,
        };
        for group in members.iter().map(|listed| listed.group).collect::<BTreeSet<_>>() {
            if service.store.read(|r| Ipv6View(r).given().contains_key(group.address.ip())) {
                let cause = format!("the gateway has no IPv6, so its members of {group} get no IPv6 clients");
                self.add(Severity::Critical, Kind::GroupUnserved, &cause, remedy);
            }
        }
    }
}
