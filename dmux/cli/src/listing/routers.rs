//! Tables of routers and of revoked keys.

use dmux_api::v1::{Revocation, Router};
use dmux_wire::units::date;

use super::{Columns, age};
use crate::input::in_time;

pub(super) fn routers(list: &[Router]) -> Columns {
    let header = ["PROTOCOL", "PROVIDER", "ROUTER", "NAME", "GATEWAY", "WEIGHT", "STATE", "AGE", "PACKETS"];
    let mut t = Columns::new(&header, &["BYTES", "INDEX", "REGISTERED", "DRAINING", "PENALTY", "REUSED"]);
    let count = |n: Option<u64>| n.map_or_else(|| "-".into(), |n| n.to_string());
    for r in list {
        t.row([
            r.protocol.to_string(),
            r.provider.to_string(),
            r.address.clone(),
            r.name.clone(),
            r.gateway.to_string(),
            r.weight.to_string(),
            // The reuse time has a column of its own in wide format only.
            r.reuse_at_ms.map_or_else(|| r.state.clone(), |at| format!("{}, back {}", r.state, in_time(at)))
                + if r.provisional { ", provisional" } else { "" },
            if r.registered_at_ms == 0 { "-".into() } else { age(r.registered_at_ms) },
            count(r.packets),
            count(r.bytes),
            r.index.to_string(),
            if r.registered_at_ms == 0 { "-".into() } else { date(r.registered_at_ms) },
            r.draining_since_ms.map_or_else(|| "-".into(), |since| format!("for {}", age(since))),
            r.penalty.to_string(),
            r.reuse_at_ms.map_or_else(|| "-".into(), in_time),
        ]);
    }
    t
}

pub(super) fn revocations(list: &[Revocation]) -> Columns {
    let mut t = Columns::new(&["FINGERPRINT", "AGE", "NOTE"], &["REVOKED"]);
    for r in list {
        t.row([r.fingerprint.clone(), age(r.revoked_at_ms), r.note.clone(), date(r.revoked_at_ms)]);
    }
    t
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_table_is_the_narrow_one_with_more_to_the_right() {
        let router = Router {
            protocol: 41,
            address: "203.0.113.1:4000".into(),
            packets: Some(12),
            bytes: Some(3456),
            index: 77,
            ..Router::default()
        };
        let [narrow, wide] = [false, true].map(|wide| routers(std::slice::from_ref(&router)).text(wide));
        assert!(narrow.contains("PACKETS") && narrow.contains("203.0.113.1:4000"), "{narrow}");
        assert!(!narrow.contains("BYTES") && !narrow.contains("3456"), "{narrow}");
        assert!(wide.contains("BYTES") && wide.contains("3456") && wide.contains("77"), "{wide}");
        for (narrow, wide) in narrow.lines().zip(wide.lines()) {
            assert!(wide.starts_with(narrow.trim_end()), "{narrow}\n{wide}");
        }
    }
}
