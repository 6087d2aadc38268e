//! Finds the endpoints (hosts on an access LAN) whose frames get lost, for `dmux status`. It does no IO: `attachment`
//! reports the frames of endpoints, and sends the notices that this module asks for.
//!
//! | fault | how it is found |
//! | --- | --- |
//! | frames towards the gateway get lost | a quiet endpoint leaves several notices unanswered |
//! | frames towards the endpoint get lost | the endpoint sends a long *series* of discoveries or repeated requests |
//!
//! An endpoint holds a lease for its metalink (a link with a guaranteed rate), and renews it too rarely for a missing
//! renewal to show a fault in time. But it renews at once after a *notice*, a frame in which the gateway states the
//! metalink's parameters. So a lease holder that has been quiet for a while gets notices that change nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::internal::model::Endpoint;

/// Interval of the rounds of notices, and the most notices in one. Each may cause a renewal in the cluster's log.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const MAX_NOTICES_PER_ROUND: usize = 16;
/// Time without a request after which a holder gets notices.
const QUIET_FOR: Duration = Duration::from_secs(10);
/// The number of unanswered notices after which a lease holder counts as silent.
const UNANSWERED_NOTICES_UNTIL_SILENT: u32 = 3;

/// A series is a fault once it has this many frames and has lasted this long. A shorter one may be a chance loss.
const MIN_FAULTY_SERIES_FRAMES: u32 = 5;
const MIN_FAULTY_SERIES_DURATION: Duration = Duration::from_secs(8);
/// The pause that ends a series. An endpoint without an answer repeats its frame at least every 10 s. A refused
/// endpoint has got its answer, and tries again only after 30 s.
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
struct LeaseHolder {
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
    holders: BTreeMap<Endpoint, LeaseHolder>,
    series: BTreeMap<Endpoint, Series>,
}

impl EndpointWatch {
    /// Notes a discovery or an attachment.
    pub(super) fn on_discovery(&mut self, now: Duration, endpoint: Endpoint) {
        self.extend_series(now, endpoint);
    }

    /// Notes a request, which the switch takes only from attached endpoints. `digest` is a checksum of the frame, by
    /// which a repetition is recognised.
    pub(super) fn on_request(&mut self, now: Duration, endpoint: Endpoint, digest: u32) {
        let holder = self.holders.entry(endpoint).or_default();
        let is_repeated = holder.request == Some(digest);
        // A new request shows that the previous one was answered, unless that one was repeated: then the endpoint may
        // have given it up.
        let has_got_answer = !is_repeated && !holder.has_repeated;
        *holder =
            LeaseHolder { heard_at: now, request: Some(digest), has_repeated: is_repeated, ..LeaseHolder::default() };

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

    /// To be called once in each [`ROUND_INTERVAL`]. Returns the endpoints that get a notice now.
    pub(super) fn run_round(
        &mut self,
        now: Duration,
        has_renewable_lease: impl Fn(&Endpoint) -> bool,
    ) -> Vec<Endpoint> {
        self.series.retain(|_, series| now < series.last + SERIES_ENDS_AFTER);
        // An endpoint without a lease is kept for a while, because its request for one may still be under way.
        self.holders.retain(|endpoint, holder| has_renewable_lease(endpoint) || now < holder.heard_at + QUIET_FOR);

        // Those that have waited longest come first, so that all get their turn.
        let mut quiet: Vec<_> =
            self.holders.iter_mut().filter(|(_, holder)| now >= holder.heard_at + QUIET_FOR).collect();
        quiet.sort_by_key(|(_, holder)| holder.notified_at.max(holder.heard_at));
        let mut due = Vec::new();
        for (endpoint, holder) in quiet.into_iter().take(MAX_NOTICES_PER_ROUND) {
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
            if holder.notices > UNANSWERED_NOTICES_UNTIL_SILENT {
                faults.insert(*endpoint, EndpointFault::Silent);
            }
        }
        for (endpoint, series) in &self.series {
            if series.frames >= MIN_FAULTY_SERIES_FRAMES && series.last >= series.since + MIN_FAULTY_SERIES_DURATION {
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

    /// Runs a minute of rounds. Alice begins with a request, and then acts after each round, knowing whether it has a
    /// notice.
    fn after_a_minute(has_lease: bool, mut act: impl FnMut(&mut EndpointWatch, u32, bool)) -> EndpointWatch {
        let mut watch = EndpointWatch::default();
        watch.on_request(Duration::ZERO, ALICE, 0);
        for round in 1..=30 {
            let has_notice = watch.run_round(ROUND_INTERVAL * round, |_| has_lease) == [ALICE];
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
                watch.on_request(ROUND_INTERVAL * round, ALICE, round);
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
        let watch = after_a_minute(true, |watch, round, _| watch.on_request(ROUND_INTERVAL * round, ALICE, round / 3));
        assert_eq!(watch.faults(), [(ALICE, EndpointFault::Repeats)]);
    }

    #[test]
    fn discoveries_are_a_fault_only_if_no_request_follows() {
        let stuck = after_a_minute(false, |watch, round, _| watch.on_discovery(ROUND_INTERVAL * round, ALICE));
        assert_eq!(stuck.faults(), [(ALICE, EndpointFault::Repeats)]);

        let restarting = after_a_minute(true, |watch, round, _| {
            watch.on_discovery(ROUND_INTERVAL * round, ALICE);
            watch.on_request(ROUND_INTERVAL * round, ALICE, round);
        });
        assert_eq!(restarting.faults(), []);
    }
}
