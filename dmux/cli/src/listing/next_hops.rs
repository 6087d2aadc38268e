//! Table of next hops.

use dmux_api::v1::NextHop;

use super::{Columns, age};

pub(super) fn next_hops(list: &[NextHop]) -> Columns {
    let mut t = Columns::new(&["GATEWAY", "NAME", "ADDRESS", "MAC", "STATE", "SINCE"], &["PORT"]);
    for hop in list {
        let or_none = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
        t.row([
            hop.gateway.to_string(),
            hop.name.clone(),
            or_none(&hop.address),
            or_none(&hop.mac),
            hop.state.clone(),
            if hop.since_ms == 0 { "-".into() } else { age(hop.since_ms) },
            hop.port.to_string(),
        ]);
    }
    t
}
