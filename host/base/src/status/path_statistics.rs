//! Round-trip time, loss and silence of a path, from packets that the other end returns. For the status of
//! clients and routers.
//!
//! A *request* is any packet that expects an answer, and only shows whether the path is silent. A *probe* is a request that
//! the other end returns unchanged, and also measures it. Probes have no numbers, and differ only by their lengths. Those
//! that are sent at one time are a *transmission*.

use std::time::Duration;

use dmux_mechanisms::smoothed_rtt;
use serde::{Deserialize, Serialize};

/// Time after which a probe counts as lost, unless the path is slow.
const MIN_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of successive unanswered requests of a silent path. Fewer may be ordinary loss.
const MIN_UNANSWERED: u32 = 3;
/// Age at which a measurement is repeated for a report.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Number of the latest probes from which the loss is computed: the bits of [`PathStatistics::losses`].
const MAX_RESULTS: u32 = u128::BITS;

/// Measures a path. Pure: each call gets the time, on any monotonic clock.
#[derive(Debug, Clone, Default)]
pub struct PathStatistics {
    /// The last measured round-trip time.
    rtt: Option<Duration>,
    smoothed: Option<Smoothed>,
    /// Time of the last returned probe.
    measured: Option<Duration>,
    /// Age of the last returned probe: its round-trip time, or more if an earlier transmission was lost.
    delay: Duration,
    /// The probes that were sent last and their repetitions, the oldest first.
    probes: Vec<Probe>,
    /// Length of the longest returned probe of a transmission.
    longest: Option<u16>,
    /// Results of earlier probes, the latest in the lowest bit: 1 is a loss.
    losses: u128,
    /// Number of valid bits in `losses`.
    results: u32,
    last_answer: Option<Duration>,
    /// Time of the first answer after the start or the last silence.
    answering: Option<Duration>,
    unanswered: Option<Unanswered>,
}

/// The smoothed round-trip time and its variation: SRTT and RTTVAR of RFC 6298.
#[derive(Debug, Clone, Copy)]
struct Smoothed {
    rtt: Duration,
    variation: Duration,
}

/// The requests after the last answer.
#[derive(Debug, Clone, Copy)]
struct Unanswered {
    /// Time of the first one.
    since: Duration,
    requests: u32,
}

#[derive(Debug, Clone, Copy)]
struct Probe {
    length: u16,
    sent: Duration,
    /// A probe of this length was unanswered when it was replaced, so its answer may be taken for this one's.
    is_ambiguous: bool,
    is_returned: bool,
}

/// Quality of a path.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PathReport {
    /// The last measured round-trip time, in ms.
    pub rtt_ms: Option<f64>,
    /// The smoothed round-trip time (RFC 6298), in ms.
    pub smoothed_rtt_ms: Option<f64>,
    /// Variation of the round-trip time (RFC 6298), in ms.
    pub rtt_variation_ms: Option<f64>,
    /// Loss of the latest probes, in both directions together.
    pub loss_percent: Option<f64>,
    /// Number of probes from which the loss is computed.
    pub probes: u32,
    /// Time since the first answer after the start, or after the last silence.
    pub answering_ms: Option<u64>,
    /// Time since the last answer.
    pub last_answer_ms: Option<u64>,
    /// Whether requests stay unanswered now.
    pub silent: bool,
}

impl PathStatistics {
    /// Records a request whose answer does not measure the path. It replaces the last probes.
    pub fn requested(&mut self, now: Duration) {
        self.settle();
        self.expect_answer(now);
    }

    /// Records probes that are sent together, by their lengths. The other end returns those that fit the path.
    pub fn probed(&mut self, now: Duration, lengths: &[u16]) {
        if lengths.is_empty() {
            return;
        }
        let is_pending = |length: u16| self.probes.iter().any(|probe| probe.length == length && !probe.is_returned);
        let probe = |&length: &u16| Probe { length, sent: now, is_ambiguous: is_pending(length), is_returned: false };
        let probes = lengths.iter().map(probe).collect();
        self.settle();
        self.probes = probes;
        self.expect_answer(now);
    }

    /// Records repetitions of the last probes, whose answers may still be on their way.
    pub fn repeated(&mut self, now: Duration, lengths: &[u16]) {
        if lengths.is_empty() {
            return;
        }
        for &length in lengths {
            let is_ambiguous = self.probes.iter().any(|probe| probe.length == length && probe.is_ambiguous);
            self.probes.push(Probe { length, sent: now, is_ambiguous, is_returned: false });
        }
        self.expect_answer(now);
    }

    /// Records a returned probe. Probes of one length are all alike, so it counts as the oldest unanswered one.
    pub fn returned(&mut self, now: Duration, length: u16) {
        let is_pending = |probe: &Probe| probe.length == length && !probe.is_returned;
        if let Some(oldest) = self.probes.iter().position(is_pending) {
            let Probe { sent, is_ambiguous, .. } = self.probes[oldest];
            // Only the first answer to a transmission is measured, because the others wait behind it in queues.
            let is_first = !self.probes.iter().any(|probe| probe.sent == sent && probe.is_returned);
            self.probes[oldest].is_returned = true;
            self.delay = now.saturating_sub(sent);
            // While another transmission is unanswered, the answer may be to that (Karn's algorithm, RFC 6298 §3).
            let is_certain = !is_ambiguous && !self.probes.iter().any(is_pending);
            if is_first && is_certain {
                self.measure(self.delay);
            }
            self.measured = Some(now);
        }
        self.answered(now);
    }

    /// Records any packet from the other end.
    pub fn answered(&mut self, now: Duration) {
        if self.answering.is_none() || self.is_silent(now) {
            self.answering = Some(now);
        }
        self.last_answer = Some(now);
        self.unanswered = None;
    }

    /// Discards the measurements, because packets take another path.
    pub fn path_changed(&mut self) {
        let Self { last_answer, answering, unanswered, .. } = *self;
        *self = Self { last_answer, answering, unanswered, ..Self::default() };
    }

    /// Whether requests stay unanswered.
    pub fn is_silent(&self, now: Duration) -> bool {
        let Some(Unanswered { since, requests }) = self.unanswered else { return false };
        requests >= MIN_UNANSWERED && now.saturating_sub(since) >= self.timeout()
    }

    /// Whether a request had to be repeated, and there is no answer yet.
    pub fn is_unanswered(&self) -> bool {
        self.unanswered.is_some_and(|unanswered| unanswered.requests > 1)
    }

    /// The smoothed round-trip time; zero before the first measurement.
    pub fn round_trip(&self) -> Duration {
        self.smoothed.map_or(Duration::ZERO, |smoothed| smoothed.rtt)
    }

    /// Time after which a probe counts as lost.
    fn timeout(&self) -> Duration {
        MIN_PROBE_TIMEOUT.max(self.delay * 3 / 2)
    }

    /// Whether the last measurement is too old for a report.
    pub fn is_outdated(&self, now: Duration) -> bool {
        self.measured.is_none_or(|at| now.saturating_sub(at) >= MAX_AGE)
    }

    /// Whether an answer to the last probes is still possible.
    pub fn is_probing(&self, now: Duration) -> bool {
        self.probes.iter().any(|probe| !probe.is_returned && now.saturating_sub(probe.sent) < self.timeout())
    }

    /// The last probes count as lost once no answer is possible.
    pub fn report(&self, now: Duration) -> PathReport {
        let mut settled = self.clone();
        if !self.is_probing(now) {
            settled.settle();
        }

        let age = |at| u64::try_from(now.saturating_sub(at).as_millis()).unwrap_or(u64::MAX);
        PathReport {
            rtt_ms: self.rtt.map(milliseconds),
            smoothed_rtt_ms: self.smoothed.map(|smoothed| milliseconds(smoothed.rtt)),
            rtt_variation_ms: self.smoothed.map(|smoothed| milliseconds(smoothed.variation)),
            loss_percent: settled.loss_percent(),
            probes: settled.results,
            answering_ms: self.answering.map(age),
            last_answer_ms: self.last_answer.map(age),
            silent: self.is_silent(now),
        }
    }

    /// Rounded to a tenth of a percent.
    fn loss_percent(&self) -> Option<f64> {
        if self.results == 0 {
            return None;
        }
        let per_mille = f64::from(self.losses.count_ones()) * 1000.0 / f64::from(self.results);
        Some(per_mille.round() / 10.0)
    }

    /// Records a request beside the probes.
    pub fn expect_answer(&mut self, now: Duration) {
        let unanswered = self.unanswered.get_or_insert(Unanswered { since: now, requests: 0 });
        unanswered.requests = unanswered.requests.saturating_add(1);
    }

    /// RFC 6298 §2.
    fn measure(&mut self, sample: Duration) {
        self.rtt = Some(sample);
        self.smoothed = Some(match self.smoothed {
            None => Smoothed { rtt: sample, variation: sample / 2 },
            Some(Smoothed { rtt, variation }) => {
                Smoothed { rtt: smoothed_rtt(rtt, sample), variation: (variation * 3 + rtt.abs_diff(sample)) / 4 }
            }
        });
    }

    /// Records the results of the last probes. Those longer than the longest returned one do not count, because they may
    /// exceed the path MTU.
    fn settle(&mut self) {
        let probes = std::mem::take(&mut self.probes);
        let returned = probes.iter().filter(|probe| probe.is_returned);
        self.longest = returned.map(|probe| probe.length).max().or(self.longest);
        for probe in probes.iter().filter(|probe| Some(probe.length) <= self.longest) {
            self.losses = self.losses << 1 | u128::from(!probe.is_returned);
            self.results = MAX_RESULTS.min(self.results + 1);
        }
    }
}

/// Milliseconds, rounded to microseconds.
fn milliseconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn round_trips_are_smoothed_as_in_rfc_6298() {
        let mut path = PathStatistics::default();
        assert_eq!(path.report(ms(0)), PathReport::default());
        path.probed(ms(1000), &[0]);
        path.returned(ms(1100), 0);
        path.probed(ms(2000), &[0]);
        path.returned(ms(2060), 0);
        let expected = PathReport {
            rtt_ms: Some(60.0),
            smoothed_rtt_ms: Some(95.0),
            rtt_variation_ms: Some(47.5),
            loss_percent: Some(0.0),
            probes: 2,
            answering_ms: Some(1900),
            last_answer_ms: Some(940),
            silent: false,
        };
        assert_eq!(path.report(ms(3000)), expected);
    }

    #[test]
    fn only_the_first_answer_to_new_probes_measures_the_round_trip() {
        let mut path = PathStatistics::default();
        path.probed(ms(0), &[1456, 1280]);
        path.returned(ms(30), 1456);
        path.returned(ms(90), 1280);
        assert_eq!(path.report(ms(90)).rtt_ms, Some(30.0));
        path.probed(ms(1000), &[1280]);
        path.probed(ms(1200), &[1280]);
        path.returned(ms(1210), 1280);
        assert_eq!(path.report(ms(1210)).rtt_ms, Some(30.0), "the answer may be to either probe");
        path.returned(ms(1300), 1280);
        path.returned(ms(1300), 9);
        assert_eq!(path.report(ms(1300)).rtt_ms, Some(30.0), "no probe is pending");
    }

    #[test]
    fn probes_that_are_repeated_before_their_answers_are_not_lost() {
        let mut path = PathStatistics::default();
        path.probed(ms(0), &[1456, 1280]);
        path.repeated(ms(200), &[1456, 1280]);
        path.repeated(ms(700), &[1456, 1280]);
        for at in [1200, 1400, 1900] {
            assert_eq!(path.report(ms(at)).rtt_ms, None, "the answers so far may be to any transmission");
            path.returned(ms(at), 1456);
            path.returned(ms(at + 5), 1280);
            assert!(path.report(ms(at + 400)).loss_percent.is_none_or(|loss| loss == 0.0));
        }
        let report = path.report(ms(2000));
        assert_eq!((report.rtt_ms, report.loss_percent, report.probes), (Some(1200.0), Some(0.0), 6));

        path.probed(ms(9000), &[1456]);
        path.repeated(ms(9200), &[1456]);
        path.repeated(ms(9700), &[1456]);
        assert!(!path.is_silent(ms(10_199)) && path.is_silent(ms(10_900)));
    }

    #[test]
    fn a_repetition_does_not_hide_a_loss() {
        let mut path = PathStatistics::default();
        path.probed(ms(0), &[1456]);
        path.repeated(ms(200), &[1456]);
        path.returned(ms(230), 1456);
        let report = path.report(ms(1200));
        assert_eq!((report.rtt_ms, report.loss_percent, report.probes), (None, Some(50.0), 2));
    }

    #[test]
    fn probes_that_exceed_the_path_mtu_are_not_lost() {
        let mut path = PathStatistics::default();
        path.probed(ms(0), &[1456, 1420, 1380, 1280]);
        path.returned(ms(20), 1380);
        path.returned(ms(20), 1280);
        assert_eq!(path.report(ms(20)).probes, 0, "the others may still return");
        path.probed(ms(200), &[1456, 1420]);
        let report = path.report(ms(2000));
        assert_eq!((report.loss_percent, report.probes), (Some(0.0), 2));
        path.probed(ms(3000), &[1456, 1380, 1280]);
        path.returned(ms(3020), 1380);
        let report = path.report(ms(4000));
        assert_eq!((report.loss_percent, report.probes), (Some(25.0), 4));
    }

    #[test]
    fn the_loss_is_that_of_the_latest_probes() {
        let mut path = PathStatistics::default();
        for n in 0..200 {
            path.probed(ms(n * 1000), &[0]);
            if n < 100 || n % 4 > 0 {
                path.returned(ms(n * 1000 + 10), 0);
            }
        }
        let report = path.report(ms(300_000));
        // Every fourth of the last 100 probes is lost, and none of the 28 before them.
        assert_eq!((report.loss_percent, report.probes), (Some(19.5), 128));
    }

    #[test]
    fn several_unanswered_requests_are_a_silence() {
        let mut path = PathStatistics::default();
        path.answered(ms(100));
        for at in [60_000, 60_200, 60_700] {
            assert!(!path.is_silent(ms(at)));
            path.requested(ms(at));
        }
        assert!(!path.is_silent(ms(60_999)), "an answer may be on its way");
        let report = path.report(ms(61_000));
        assert_eq!((report.silent, report.last_answer_ms, report.answering_ms), (true, Some(60_900), Some(60_900)));
        path.answered(ms(70_000));
        let report = path.report(ms(71_000));
        assert_eq!((report.silent, report.last_answer_ms, report.answering_ms), (false, Some(1000), Some(1000)));
    }

    #[test]
    fn another_path_is_measured_anew() {
        let mut path = PathStatistics::default();
        path.probed(ms(0), &[0]);
        path.returned(ms(10), 0);
        assert!(!path.is_outdated(ms(5009)) && path.is_outdated(ms(5010)));
        path.path_changed();
        assert!(path.is_outdated(ms(11)) && !path.is_probing(ms(11)));
        let report = path.report(ms(1010));
        assert_eq!((report.rtt_ms, report.probes, report.answering_ms), (None, 0, Some(1000)));
    }
}
