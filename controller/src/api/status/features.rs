//! The findings of `dmux status` about settings of groups and protocols that this gateway's P4 program cannot carry
//! out.
//!
//! Settings hold for the whole cluster, but a switch may run a reduced or older program. The tables that a program has
//! tell which features it supports.
//!
//! A *service* is a group or a protocol.
//!
//! A group is a load-balanced address and port. Three tables stand for its features:
//!
//! | a program without | cannot |
//! | --- | --- |
//! | `GroupTable` | serve groups at all |
//! | `GroupScopeTable` | send a prefix of clients to another group (scopes), or a packet to several servers (copies) |
//! | `GroupFilterTable` | deny prefixes of clients (filters), or serve a range of ports |

use std::collections::BTreeSet;
use std::ops::Bound;

use dmux_api::states::Severity;
use dmux_tables::internal::GroupFilterTable;
use dmux_tables::{GroupScopeTable, GroupTable, Table};

use super::own::OwnChecks;
use crate::internal::Ipv6View;
use crate::internal::model::filters::Service;
use crate::internal::model::{Group, Model};
use crate::problem::Problem;

impl OwnChecks<'_> {
    /// Adds a finding for each affected service. `outage` is the severity of a fault that fails clients: critical,
    /// or only a warning while this gateway gets no clients anyway.
    pub fn check_features(&mut self, model: &Model, outage: Severity) {
        let tables = &self.controller.program_table_ids;
        let has_groups = tables.contains(&GroupTable::TABLE_ID);
        let has_scopes = tables.contains(&GroupScopeTable::TABLE_ID);
        let has_filters = tables.contains(&GroupFilterTable::TABLE_ID);
        if has_groups && has_scopes && has_filters {
            return;
        }

        let filtered: BTreeSet<_> = model.filters().keys().map(|(service, _)| *service).collect();
        // The view adds IPv6 to the model, so these are the scopes of both families.
        let scoped: BTreeSet<_> = Ipv6View(model).all_scopes().map(|(group, ..)| group).collect();
        let gateway = self.controller.config.gateway_id();
        for Group { address, name, policy, .. } in model.groups_from(Bound::Unbounded) {
            // A group's anycast prefix may be limited to other gateways.
            if !model.serves(gateway, *address) {
                continue;
            }

            let has_port_range = model.last_ports().contains_key(address);
            // A program without scopes has no copies either, and one without filters has no port ranges.
            let (severity, fault) = if !has_groups {
                (outage, "drops the clients")
            } else if !has_scopes && (policy.copies > 1 || scoped.contains(address)) {
                (outage, "ignores the scopes and copies")
            } else if !has_filters && has_port_range {
                (outage, "serves only the first port")
            } else if !has_filters && filtered.contains(&Service::Group(*address)) {
                (Severity::Warning, "ignores the filters")
            } else {
                continue;
            };
            let other_way = "give the group an anycast prefix without this gateway (`dmux prefix`)";
            self.report_unsupported(
                severity,
                Service::Group(*address),
                &format!("{fault} of group {name} ({address})"),
                other_way,
            );
        }

        for service in filtered {
            if !has_filters && matches!(service, Service::Protocol(_)) {
                let fault = format!("ignores the filters of protocol {service}");
                self.report_unsupported(
                    Severity::Warning,
                    service,
                    &fault,
                    "filter at its upstream router, or drain the gateway",
                );
            }
        }
    }

    /// `other_way` is the remedy that needs no other program.
    fn report_unsupported(&mut self, severity: Severity, service: Service, fault: &str, other_way: &str) {
        // A Tofino has only one program.
        let remedy = if self.controller.is_tofino {
            other_way.to_owned()
        } else {
            format!("load the full program, or {other_way}")
        };
        self.findings.add_unserved(severity, self.controller.config.gateway_id(), service, || {
            Problem::new(format!("{}: its switch's program {fault}", self.name), remedy)
        });
    }
}
