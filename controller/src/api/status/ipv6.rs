//! The findings about a gateway's IPv6.

use std::collections::BTreeSet;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_tables::internal::{Ipv6AddressTable, Table};

use super::own::OwnChecks;
use crate::internal::Ipv6View;
use crate::internal::statistics::ListedMember;

impl OwnChecks<'_> {
    pub fn ipv6(&mut self, members: &[ListedMember]) {
        let service = self.service;
        if let Some((prefix, Some(fault))) = service.announcement.status.borrow().ipv6 {
            self.warn(
                Kind::NotAnnounced,
                &format!("{prefix} is not announced: {fault}"),
                "remove this cause; see docs/guide/ipv6.md",
            );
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
