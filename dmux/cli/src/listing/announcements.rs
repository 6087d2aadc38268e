//! Table of announcements.

use dmux_api::v1::{Announcement, RoutingSession};

use super::{Columns, age};

/// One row for each BGP session, and one for a gateway without any.
pub(super) fn announcements(list: &[Announcement]) -> Columns {
    let header = ["GATEWAY", "PREFIXES", "STATE", "SINCE", "WHY", "NEIGHBOUR", "BGP", "BFD"];
    let more = ["VIA", "AS", "SESSION SINCE", "ESTABLISHED", "REJECTED", "LAST ERROR"];
    let mut t = Columns::new(&header, &more);
    let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
    for a in list {
        let row = |session: Option<&RoutingSession>| {
            let shown = |get: fn(&RoutingSession) -> String| session.map_or_else(|| "-".into(), get);
            [
                a.gateway.to_string(),
                or_dash(&a.prefixes.join(", ")),
                a.state.clone(),
                age(a.since_ms),
                or_dash(&a.detail),
                shown(|s| s.address.clone()),
                shown(|s| s.state.clone()),
                or_dash(session.map_or("", |s| &s.bfd)),
                or_dash(&a.via),
                shown(|s| s.remote_as.to_string()),
                shown(|s| age(s.since_ms)),
                shown(|s| s.established.to_string()),
                shown(|s| s.rejected.to_string()),
                or_dash(session.map_or("", |s| &s.last_error)),
            ]
        };
        t.row(row(a.sessions.first()));
        for session in a.sessions.iter().skip(1) {
            t.further_row(row(Some(session)));
        }
    }
    t
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_session_has_a_row_and_so_has_a_gateway_without_sessions() {
        let session = |last: u8, state: &str| RoutingSession {
            address: format!("10.0.1.{last}"),
            state: state.into(),
            last_error: if state == "idle" { "wrong AS".into() } else { String::new() },
            ..RoutingSession::default()
        };
        let announced = Announcement {
            gateway: 1,
            prefixes: vec!["198.51.100.0/24".into()],
            state: "announced".into(),
            sessions: vec![session(253, "established"), session(254, "idle")],
            ..Announcement::default()
        };
        let silent = Announcement { gateway: 2, state: "not configured".into(), ..Announcement::default() };
        let all = [announced, silent];
        let [narrow, wide] = [false, true].map(|wide| announcements(&all).text(wide));
        assert_eq!(narrow.lines().count(), 4, "{narrow}");
        assert!(narrow.contains("10.0.1.253  established") && narrow.contains("not configured"), "{narrow}");
        assert!(!narrow.contains("wrong AS") && wide.contains("wrong AS"), "{wide}");
    }
}
