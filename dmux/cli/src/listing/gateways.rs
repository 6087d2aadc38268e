//! Tables of gateways and of their switches.

use dmux_api::GatewayNames;
use dmux_api::states::SwitchReachability::{Reachable, Unreachable};
use dmux_api::v1::{Gateway, Switch, TableUse};

use super::{Columns, silent_for};
use crate::api_client::micros;

pub(super) fn gateways(list: &[Gateway]) -> Columns {
    let header = ["ID", "NAME", "ADDRESS", "CONTROLLER", "SWITCH", "DRAINED", "RTT"];
    let mut t = Columns::new(&header, &["NODE", "EPOCH", "API"]);
    let names = GatewayNames::new(list.iter().map(|gateway| (gateway.id, gateway.name.clone())));
    for g in list {
        t.row([
            g.id.to_string(),
            g.name.clone(),
            g.address.clone(),
            silent_for(if g.role.is_empty() { "?" } else { &g.role }, g.silent_ms),
            match g.switch_by {
                _ if g.unasked => "?".into(),
                // From a controller of an earlier release.
                _ if g.switch.is_empty() => if g.reachable { Reachable } else { Unreachable }.into(),
                0 => g.switch.clone(),
                by => format!("{} (seen by {})", g.switch, names.name(by)),
            },
            if g.drained { "drained" } else { "-" }.into(),
            g.rtt_us.map_or_else(|| "-".into(), micros),
            g.node.to_string(),
            g.epoch.to_string(),
            g.api.clone(),
        ]);
    }
    t.column_if_used("PUBLIC ADDRESSES", list.iter().map(|gateway| gateway.public_addresses.join(", ")));
    t
}

pub(super) fn switches(list: &[Switch]) -> Columns {
    let header = ["GATEWAY", "STATE", "ENTRIES", "REFUSED", "FULLEST", "DROPS"];
    let more = [
        "SWITCH",
        "RESYNCS",
        "LAST RESYNC",
        "EPOCH",
        "APPLIED",
        "PACKET-INS",
        "PACKET-OUTS",
        "ATTACHED",
        "ENDPOINTS",
        "TABLES",
    ];
    let mut t = Columns::new(&header, &more);
    let usage = |u: &TableUse| format!("{} {}/{}", u.table, u.entries, u.size);
    for s in list {
        // Without an endpoint the switch could not be queried, so the counters are unknown, not 0.
        let known = |text: String| if s.endpoint.is_empty() { "?".into() } else { text };
        let fuller = |a: &&TableUse, b: &&TableUse| (a.entries * b.size).cmp(&(b.entries * a.size));
        let fullest = s.tables.iter().filter(|u| u.size > 0).max_by(fuller).map_or_else(|| "-".into(), usage);
        let drops = s.drops.iter().map(|d| format!("{} {}", d.reason, d.packets)).collect::<Vec<_>>().join(", ");
        let told = s.endpoints.iter().map(|e| format!("{} {}", e.what, e.count)).collect::<Vec<_>>().join(", ");
        t.row([
            s.gateway.to_string(),
            match (silent_for(&s.state, s.silent_ms), s.detail.as_str()) {
                (state, "") => state,
                (state, detail) => format!("{state}: {detail}"),
            },
            known(s.planned.to_string()),
            known(s.refused.to_string()),
            known(fullest),
            if !s.drops_read && s.drops.is_empty() {
                "?".into()
            } else {
                known(if drops.is_empty() { "none".into() } else { drops })
            },
            if s.endpoint.is_empty() { "-".into() } else { format!("{} #{}", s.endpoint, s.device_id) },
            known(s.resyncs.to_string()),
            known(format!("{:.1} ms", s.resync_us as f64 / 1000.0)),
            known(s.epoch.to_string()),
            known(s.applied.to_string()),
            known(s.packet_ins.to_string()),
            known(s.packet_outs.to_string()),
            known(s.attached.to_string()),
            if told.is_empty() { "-".into() } else { told },
            s.tables.iter().filter(|u| u.entries > 0).map(usage).collect::<Vec<_>>().join(", "),
        ]);
    }
    t
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_table_of_switches_names_all_tables_in_use() {
        let table = |table: &str, entries, size| TableUse { table: table.into(), entries, size };
        let switch = Switch {
            endpoint: "127.0.0.1:9559".into(),
            tables: vec![table("router", 3, 10), table("bucket", 0, 5), table("demux", 1, 9)],
            ..Switch::default()
        };
        let wide = switches(&[switch]).text(true);
        assert!(wide.contains("router 3/10, demux 1/9") && !wide.contains("bucket"), "{wide}");
    }

    #[test]
    fn unavailable_values_are_shown_as_unknown_instead_of_zero() {
        let switch = Switch { gateway: 2, state: "controller unreachable".into(), ..Switch::default() };
        let wide = switches(&[switch]).text(true);
        let row = wide.lines().nth(1).unwrap_or_default();
        assert!(row.contains("controller unreachable") && row.contains('?'), "{wide}");
        assert!(!row.contains(" 0 ") && !row.contains("none"), "{wide}");
    }

    #[test]
    fn public_addresses_have_a_column_only_if_a_gateway_has_some() {
        let with_uplink = Gateway { id: 1, node: 7, ..Gateway::default() };
        let public_addresses = vec!["203.0.113.2".into(), "2001:db8::2".into()];
        let with_one_address = Gateway { id: 2, public_addresses, ..Gateway::default() };
        assert!(!gateways(std::slice::from_ref(&with_uplink)).text(true).contains("PUBLIC"));

        let table = gateways(&[with_uplink, with_one_address]);
        let last = table.narrow - 1;
        assert_eq!(table.header[last..=last + 1], ["PUBLIC ADDRESSES", "NODE"]);
        assert_eq!(table.rows[0].cells[last..=last + 1], ["-", "7"]);
        assert_eq!(table.rows[1].cells[last], "203.0.113.2, 2001:db8::2");
    }

    #[test]
    fn a_dead_controller_is_distinguished_from_its_working_switch() {
        let gateway =
            Gateway { id: 2, name: "paris".into(), role: "silent".into(), reachable: true, ..Gateway::default() };
        let text = gateways(&[gateway]).text(false);
        let row: Vec<_> = text.lines().nth(1).unwrap_or_default().split_whitespace().collect();
        assert_eq!(row, ["2", "paris", "silent", "reachable", "-", "-"], "{text}");
    }
}
