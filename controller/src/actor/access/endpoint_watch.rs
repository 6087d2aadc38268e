//! Finds the endpoints whose frames get lost, for `dmux status`. Pure.
//!
//! An endpoint renews its lease too rarely to be missed in time, but renews it at once after a notice. So the holder of a
//! lease that has been quiet for a while gets a notice that changes nothing. That shows losses towards the gateway. Losses
//! towards an endpoint show in the messages that it repeats.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::internal::model::Endpoint;

/// Interval of the rounds of notices, and the most notices in one. Each may cause a renewal in the cluster's log.
pub(super) const ROUND: Duration = Duration::from_secs(2);
const MAX_NOTICES: usize = 16;
/// Time without a request after which a holder gets notices.
const QUIET_FOR: Duration = Duration::from_secs(10);
/// Unanswered notices after which it counts as silent.
const SILENT_AFTER: u32 = 3;

/// Frames without progress, and their time, from which they are no chance loss.
const FUTILE_FRAMES: u32 = 5;
const FUTILE_FOR: Duration = Duration::from_secs(8);
/// Pause that ends a series of them. An endpoint repeats at least every 10 s, and a refused one only after 30 s.
const SERIES_ENDS_AFTER: Duration = Duration::from_secs(14);
/// Maximum number of series, because any station can begin one.
const MAX_SERIES: usize = 256;

/// How the loss of frames shows at an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndpointFault {
    /// It holds a lease, and answers no notices.
    Silent,
    /// It keeps looking for its gateway, or repeating its requests.
    Repeats,
}

/// An endpoint that has sent a request. A host for which an operator has claimed a metalink may never do that.
#[derive(Debug, Default)]
struct Holder {
    heard_at: Duration,
    /// A digest of its last request, and whether that has come more than once.
    request: Option<u32>,
    has_repeated: bool,
    /// Notices since that request, and the time of the last one.
    notices: u32,
    notified_at: Duration,
}

/// A run of frames that show no progress: discoveries, attachments and repeated requests.
#[derive(Debug)]
struct Series {
    since: Duration,
    last: Duration,
    frames: u32,
}

/// The recent frames of all endpoints. `attachment` feeds it, and sends the notices.
#[derive(Debug, Default)]
pub(crate) struct EndpointWatch {
    holders: BTreeMap<Endpoint, Holder>,
    series: BTreeMap<Endpoint, Series>,
}

impl EndpointWatch {
    /// Notes a discovery or an attachment.
    pub(super) fn on_discovery(&mut self, now: Duration, endpoint: Endpoint) {
        self.extend_series(now, endpoint);
    }

    /// Notes a frame on the control MLI, which the switch takes only from attached endpoints. A repeated frame has the
    /// same `digest`.
    pub(super) fn on_request(&mut self, now: Duration, endpoint: Endpoint, digest: u32) {
        let holder = self.holders.entry(endpoint).or_default();
        let is_repeated = holder.request == Some(digest);
        // An endpoint that had to repeat a request may only have given it up.
        let has_got_answer = !is_repeated && !holder.has_repeated;
        *holder = Holder { heard_at: now, request: Some(digest), has_repeated: is_repeated, ..Holder::default() };

        if is_repeated {
            self.extend_series(now, endpoint);
        } else if has_got_answer {
            self.series.remove(&endpoint);
        }
    }

    fn extend_series(&mut self, now: Duration, endpoint: Endpoint) {
        if self.series.len() >= MAX_SERIES && !self.series.contains_key(&endpoint) {
            return;
        }
        let series = self.series.entry(endpoint).or_insert(Series { since: now, last: now, frames: 0 });
        series.last = now;
        series.frames = series.frames.saturating_add(1);
    }

    /// Whether no rounds are needed.
    pub(super) fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.series.is_empty()
    }

    /// To be called once in each [`ROUND`]. Returns the endpoints that get a notice now.
    pub(super) fn round(&mut self, now: Duration, has_renewable_lease: impl Fn(&Endpoint) -> bool) -> Vec<Endpoint> {
        self.series.retain(|_, series| now < series.last + SERIES_ENDS_AFTER);
        // A claim may still be under way.
        self.holders.retain(|endpoint, holder| has_renewable_lease(endpoint) || now < holder.heard_at + QUIET_FOR);

        // Those that have waited longest come first, so that all get their turn.
        let mut quiet: Vec<_> =
            self.holders.iter_mut().filter(|(_, holder)| now >= holder.heard_at + QUIET_FOR).collect();
        quiet.sort_by_key(|(_, holder)| holder.notified_at.max(holder.heard_at));
        let mut due = Vec::new();
        for (endpoint, holder) in quiet.into_iter().take(MAX_NOTICES) {
            holder.notices = holder.notices.saturating_add(1);
            holder.notified_at = now;
            due.push(*endpoint);
        }
        due
    }

    /// The endpoints that have a fault now.
    pub fn faults(&self) -> Vec<(Endpoint, EndpointFault)> {
        let mut faults = BTreeMap::new();
        for (endpoint, holder) in &self.holders {
            // The last notice may still be under way.
            if holder.notices > SILENT_AFTER {
                faults.insert(*endpoint, EndpointFault::Silent);
            }
        }
        for (endpoint, series) in &self.series {
            if series.frames >= FUTILE_FRAMES && series.last >= series.since + FUTILE_FOR {
                faults.insert(*endpoint, EndpointFault::Repeats);
            }
        }
        faults.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::MacAddr;

    use super::*;

    const ALICE: Endpoint = Endpoint { port: 2, mac: MacAddr([2, 0, 0, 0, 5, 2]) };

    /// Runs a minute of rounds. Alice begins with a request, and then acts after each round, knowing whether it has a notice.
    fn after_a_minute(has_lease: bool, mut act: impl FnMut(&mut EndpointWatch, u32, bool)) -> EndpointWatch {
        let mut watch = EndpointWatch::default();
        watch.on_request(Duration::ZERO, ALICE, 0);
        for round in 1..=30 {
            let has_notice = watch.round(ROUND * round, |_| has_lease) == [ALICE];
            act(&mut watch, round, has_notice);
        }
        watch
    }

    #[test]
    fn a_holder_that_answers_its_notices_has_no_fault() {
        let mut notices = 0;
        let watch = after_a_minute(true, |watch, round, has_notice| {
            if has_notice {
                notices += 1;
                watch.on_request(ROUND * round, ALICE, round);
            }
        });
        assert_eq!(watch.faults(), []);
        assert_eq!(notices, 6);
    }

    #[test]
    fn silence_is_a_fault_only_with_a_lease() {
        assert_eq!(after_a_minute(true, |_, _, _| {}).faults(), [(ALICE, EndpointFault::Silent)]);
        assert!(after_a_minute(false, |_, _, _| {}).is_idle());
    }

    #[test]
    fn an_endpoint_that_gets_no_answers_is_found_by_its_repetitions() {
        let watch = after_a_minute(true, |watch, round, _| watch.on_request(ROUND * round, ALICE, round / 3));
        assert_eq!(watch.faults(), [(ALICE, EndpointFault::Repeats)]);
    }

    #[test]
    fn discoveries_are_a_fault_only_if_no_request_follows() {
        let stuck = after_a_minute(false, |watch, round, _| watch.on_discovery(ROUND * round, ALICE));
        assert_eq!(stuck.faults(), [(ALICE, EndpointFault::Repeats)]);

        let restarting = after_a_minute(true, |watch, round, _| {
            watch.on_discovery(ROUND * round, ALICE);
            watch.on_request(ROUND * round, ALICE, round);
        });
        assert_eq!(restarting.faults(), []);
    }
}
