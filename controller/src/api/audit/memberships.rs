//! Keeps repetitions out of the audit log. Pure.
//!
//! A member is a server of an anycast group. It renews its lease by repeating `Join`, and retries a call that fails.
//! The audit layer logs a `Join` or `Leave` only if it differs from the last call about that member in its method, its
//! caller or its outcome, or if that call is a minute old.

use std::collections::HashMap;

use crate::api::audit_log::LogEntry;

/// Time after which a repeated call counts as a new one, in ms. It is far above a lease.
const REMEMBERED_MS: u64 = 60_000;

/// The last call about each member. The key is the call's description, which names only the member and its group.
#[derive(Debug, Default)]
pub(super) struct RecentMemberships {
    last: HashMap<String, LogEntry>,
    next_cleanup_ms: u64,
}

impl RecentMemberships {
    /// Notes a call. Returns whether it differs from the last one about its member.
    pub fn is_news(&mut self, call: &LogEntry) -> bool {
        let is_recent = |earlier: &LogEntry| call.at_ms.abs_diff(earlier.at_ms) < REMEMBERED_MS;
        if call.at_ms >= self.next_cleanup_ms {
            self.next_cleanup_ms = call.at_ms + REMEMBERED_MS;
            self.last.retain(|_, earlier| is_recent(earlier));
        }

        let Some(last) = self.last.insert(call.what.clone(), call.clone()) else { return true };
        let is_same = last.call == call.call && last.by == call.by && last.refused == call.refused;
        !(is_same && is_recent(&last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(name: &str, second: u64) -> LogEntry {
        let what = "member 10.0.0.5:80 of 198.51.100.20:80/tcp".to_owned();
        LogEntry { at_ms: second * 1000, by: "desk".to_owned(), call: name.to_owned(), what, refused: String::new() }
    }

    #[test]
    fn a_member_is_logged_when_it_joins_and_leaves_and_not_at_its_renewals() {
        let mut recent = RecentMemberships::default();
        let joins = (0..600).filter(|second| recent.is_news(&call("Join", *second))).count();
        assert_eq!(joins, 1);

        assert!(recent.is_news(&call("Leave", 600)));
        assert!(recent.is_news(&call("Join", 601)));
        assert!(recent.is_news(&call("Join", 700)), "its lease has long ended");
        assert!(recent.is_news(&LogEntry { by: "other".to_owned(), ..call("Join", 701) }));
    }
}
