//! The findings of `dmux status` about a gateway's IPv6: a prefix that it does not announce, and members of anycast
//! groups that cannot get their group's IPv6 clients here.
//!
//! A group is a load-balanced address and port, and its members are its servers. A gateway serves IPv6 only if its P4
//! program has the tables for it, and its configuration has `[site.ipv6]`. `gateway.rs` calls this check while the
//! switch is up.

use std::collections::BTreeSet;

use dmux_api::states::{FindingKind as Kind, Severity};
use dmux_tables::internal::{Ipv6AddressTable, Table};

use super::own::OwnChecks;
use crate::internal::Ipv6View;
use crate::internal::statistics::ListedMember;

impl OwnChecks<'_> {
    /// `members` are those that have joined at this gateway.
    pub fn check_ipv6(&mut self, members: &[ListedMember]) {
        let controller = self.controller;
        // The status has the cluster's IPv6 prefix, and the reason if this gateway withholds it.
        if let Some((prefix, Some(fault))) = controller.announcement.status.borrow().ipv6 {
            self.warn(
                Kind::NotAnnounced,
                &format!("{prefix} is not announced: {fault}"),
                "remove this cause; see docs/guide/ipv6.md",
            );
        }

        let remedy = if !controller.program_table_ids.contains(&Ipv6AddressTable::TABLE_ID) {
            "let them join at a gateway with the full program"
        } else if controller.current_config.borrow().routing.ipv6.is_none() {
            "add [site.ipv6] to its configuration, which may be empty, and restart its controller"
        } else {
            // The gateway serves IPv6.
            return;
        };
        for group in members.iter().map(|listed| listed.group).collect::<BTreeSet<_>>() {
            let has_ipv6_address = controller.store.read(|r| Ipv6View(r).given().contains_key(group.address.ip()));
            if has_ipv6_address {
                let cause = format!("the gateway has no IPv6, so its members of {group} get no IPv6 clients");
                self.add(Severity::Critical, Kind::GroupUnserved, &cause, remedy);
            }
        }
    }
}
