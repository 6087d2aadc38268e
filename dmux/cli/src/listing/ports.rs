//! Tables of switch ports, and of the audit log.

use dmux_api::v1::{Change, Port};

use super::{Columns, age};

pub(super) fn ports(list: &[Port]) -> Columns {
    let header = ["GATEWAY", "PORT", "ROLE", "LINK", "NEIGHBOURS", "RECEIVED", "SENT", "ERRORS"];
    let mut t = Columns::new(&header, &["RECEIVED/B", "SENT/B", "VIOLATIONS", "MAC"]);
    for p in list {
        let counted = |of: fn(&dmux_api::v1::PortCounts) -> u64| {
            p.counts.as_ref().map_or_else(|| "?".to_owned(), |counts| of(counts).to_string())
        };
        t.row([
            p.gateway.to_string(),
            p.number.to_string(),
            p.role.clone(),
            p.link.clone(),
            p.leads_to.join(", "),
            counted(|counts| counts.received_frames),
            counted(|counts| counts.sent_frames),
            counted(|counts| counts.receive_errors + counts.send_errors),
            counted(|counts| counts.received_bytes),
            counted(|counts| counts.sent_bytes),
            p.violations.to_string(),
            p.mac.clone(),
        ]);
    }
    t
}

pub(super) fn changes(list: &[Change]) -> Columns {
    let mut t = Columns::new(&["AGE", "BY", "CALL", "CHANGE", "RESULT"], &["GATEWAY"]);
    for c in list {
        t.row([
            age(c.at_ms),
            if c.by.is_empty() { "(local)".into() } else { c.by.clone() },
            c.call.clone(),
            c.what.clone(),
            if c.refused.is_empty() { "done".into() } else { format!("refused: {}", c.refused) },
            c.gateway.to_string(),
        ]);
    }
    t
}
