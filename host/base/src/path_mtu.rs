//! Path MTU discovery between the client and its router, in both directions. Pure. The agent uses it for its
//! tunnels, too.
//!
//! ICMP errors are not reliable: they often reach the gateway, or are not sent. So the client probes with packets of
//! zeros of several lengths, and the router echoes them: the longest one that returns fits (as for transports in RFC
//! 8899). Then the client reports the path MTU to the router, which answers the senders of longer packets.
//!
//! A *round* is up to three transmissions of probes. After the first round, it begins with the known length, and tries
//! shorter ones only if that is lost.
//!
//! ```text
//!  start, or another path ─▶ probes of all lengths ─▶ now and then a probe of the known length ─┐
//!                                     ▲                                                         │
//!                                     └───────────────── it is lost ────────────────────────────┘
//! ```
//!
//! At each [`due`](PathMtuDiscovery::due) time, the caller reads the result with
//! [`found_mtu`](PathMtuDiscovery::found_mtu) and [`report`](PathMtuDiscovery::report), and then sends the probes that
//! [`take_due_lengths`](PathMtuDiscovery::take_due_lengths) names.

use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_wire::internal::MIN_MTU;
use dmux_wire::internal::packet_too_big::{self, ROUTER};

/// Length of the shortest MTU probe. Packets of zeros that are shorter are keepalives.
pub const MIN_PROBE: u16 = 1200;
/// Probed lengths besides the device's MTU: PPPoE, two lengths that tunnels leave, the minimum of IPv6, and two for
/// paths below it. The first of these fits links of 1280 bytes.
const LENGTHS: [u16; 6] = [1448, 1420, 1380, MIN_MTU, 1244, MIN_PROBE];
/// Timeouts of the successive probes in a round, besides their round-trip time.
const PROBE_TIMEOUTS: [Duration; 3] = [Duration::from_millis(200), Duration::from_millis(500), Duration::from_secs(1)];
/// Interval of rounds, because the path may change where the client cannot see it, for example behind a NAT. It is
/// long, because a round costs 3 kB of a line that may be metered.
const ROUND_INTERVAL: Duration = Duration::from_mins(5);
/// The same after a packet of the programs. Its answer may be long, and lost without a trace.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The same after a packet that a narrower path would drop: its stream stalls until the next round.
const STREAM_INTERVAL: Duration = Duration::from_secs(3);
/// Interval before the next round if no probe has returned, because the network may have just started.
const RETRY_INTERVAL: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(300) };

/// State of the discovery.
#[derive(Debug)]
pub struct PathMtuDiscovery {
    /// The device's MTU.
    mtu: u16,
    /// The shorter lengths that are probed.
    steps: &'static [u16],
    /// The kernel's path MTU to the gateway, if it has reported a lower one since the last round.
    kernel_mtu: Option<u16>,
    /// The start of the next round, or the timeout of the last probes.
    due: Duration,
    phase: Phase,
    round_trip: Duration,
    /// The longest probe that has returned since the last round ended; 0 if none has.
    longest_returned: u16,
    /// The result of the last round on this path. If a probe of this length returns again, the round ends.
    known: Option<u16>,
    /// Interval before the next round if no probe returns in this one.
    retry_interval: Duration,
    /// Whether the router has a report of a smaller path MTU than the device's.
    is_reported: bool,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// Between two rounds.
    Waiting,
    Probing(Round),
}

#[derive(Debug, Clone, Copy, Default)]
struct Round {
    /// Number of times that probes were sent.
    transmissions: usize,
    /// Interval after this round, if packets of the programs have passed during it.
    next_interval: Option<Duration>,
}

impl PathMtuDiscovery {
    /// The first round is due at once. `mtu` is the device's.
    pub fn new(mtu: u16) -> Self {
        Self::with_steps(mtu, &LENGTHS)
    }

    /// For a tunnel with other headers than the client's.
    pub fn with_steps(mtu: u16, steps: &'static [u16]) -> Self {
        Self {
            mtu,
            steps,
            kernel_mtu: None,
            due: Duration::ZERO,
            phase: Phase::Waiting,
            round_trip: Duration::ZERO,
            longest_returned: 0,
            known: None,
            retry_interval: RETRY_INTERVAL.min,
            is_reported: false,
        }
    }

    /// Time of the next call of [`take_due_lengths`](Self::take_due_lengths).
    pub fn due(&self) -> Duration {
        self.due
    }

    /// Starts again, because the path has changed.
    pub fn restart(&mut self, now: Duration) {
        *self = Self { due: now, is_reported: self.is_reported, ..Self::with_steps(self.mtu, self.steps) };
    }

    /// Starts the next round now.
    pub fn probe_now(&mut self, now: Duration) {
        if !self.is_probing() {
            self.due = self.due.min(now);
        }
    }

    /// Whether the next probes repeat those of a round.
    pub fn is_probing(&self) -> bool {
        matches!(self.phase, Phase::Probing(_))
    }

    /// Sets the round-trip time, for which probes wait in addition.
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
    }

    /// Handles a packet of the programs, in either direction: the next round is due sooner.
    pub fn carried(&mut self, now: Duration, length: usize) {
        let interval = if length > MIN_PROBE.into() { STREAM_INTERVAL } else { ACTIVE_INTERVAL };
        match &mut self.phase {
            Phase::Probing(round) => round.next_interval = Some(interval.min(round.next_interval.unwrap_or(interval))),
            Phase::Waiting => self.due = self.due.min(now + interval),
        }
    }

    /// Lengths to probe now, the longest first; empty if none is due or the round is over. Rounds begin and end here.
    pub fn take_due_lengths(&mut self, now: Duration) -> Vec<u16> {
        if now < self.due {
            return Vec::new();
        }
        let round = self.round();
        if self.is_over(round) {
            self.end_round(now, round);
            return Vec::new();
        }

        self.phase = Phase::Probing(Round { transmissions: round.transmissions + 1, ..round });
        self.due = now + PROBE_TIMEOUTS[round.transmissions] + self.round_trip;

        // Shorter probes than the known length only follow if it does not return.
        let known = self.expected();
        let shortest = if round.transmissions == 0 { known.unwrap_or(0) } else { 0 };
        let possible = shortest..=self.upper_limit();
        let mut lengths = vec![self.upper_limit()];
        lengths.extend(known);
        lengths.extend(self.steps);
        lengths.retain(|length| possible.contains(length) && *length > self.longest_returned);
        lengths.sort_unstable_by(|a, b| b.cmp(a));
        lengths.dedup();
        lengths
    }

    /// The present round, or the one that is about to begin.
    fn round(&self) -> Round {
        match self.phase {
            Phase::Probing(round) => round,
            Phase::Waiting => Round::default(),
        }
    }

    /// No longer packet is probed.
    fn upper_limit(&self) -> u16 {
        self.kernel_mtu.unwrap_or(self.mtu)
    }

    /// The length that passes if the path is unchanged.
    fn expected(&self) -> Option<u16> {
        self.known.map(|known| known.min(self.upper_limit()))
    }

    fn is_over(&self, round: Round) -> bool {
        let has_no_tries_left = round.transmissions >= PROBE_TIMEOUTS.len();
        let has_reached_limit = self.longest_returned >= self.upper_limit();
        let is_confirmed =
            round.transmissions > 0 && self.expected().is_some_and(|known| self.longest_returned >= known);
        has_no_tries_left || has_reached_limit || is_confirmed
    }

    /// Waits for the next round, which only confirms the result of this one.
    fn end_round(&mut self, now: Duration, round: Round) {
        let Self { longest_returned, known, retry_interval, .. } = *self;
        if longest_returned > 0 {
            self.restart(now + round.next_interval.unwrap_or(ROUND_INTERVAL));
            self.known = Some(longest_returned);
            return;
        }

        // A silent path says nothing about its MTU.
        self.restart(now + retry_interval.min(round.next_interval.unwrap_or(RETRY_INTERVAL.max)));
        self.known = known;
        self.retry_interval = RETRY_INTERVAL.after(retry_interval);
    }

    /// Handles an error of the kernel: packets longer than `longest` do not fit. Returns the length that is known to.
    pub fn refused(&mut self, now: Duration, longest: usize) -> usize {
        let longest = u16::try_from(longest).unwrap_or(u16::MAX).min(self.mtu);
        if self.kernel_mtu != Some(longest) {
            // The round begins anew, below this limit.
            self.kernel_mtu = Some(longest);
            self.due = now;
            if let Phase::Probing(round) = &mut self.phase {
                round.transmissions = 0;
            }
            // A longer probe has returned on the previous path.
            if self.longest_returned > longest {
                self.longest_returned = 0;
            }
        }
        self.expected().unwrap_or(longest).into()
    }

    /// Handles an echoed probe.
    pub fn returned(&mut self, length: usize) {
        if let Ok(length) = u16::try_from(length)
            && length <= self.upper_limit()
        {
            self.longest_returned = self.longest_returned.max(length);
        }
    }

    /// The path MTU, once it is known: the longest probe has returned, or the timeout has passed.
    pub fn found_mtu(&self, now: Duration) -> Option<u16> {
        if self.longest_returned == 0 {
            return None;
        }

        // A stream's congestion also loses probes, so a known path is narrower only after all repetitions.
        let seems_narrower = self.expected().is_some_and(|known| self.longest_returned < known);
        let needed = if seems_narrower { PROBE_TIMEOUTS.len() } else { 1 };
        let has_waited = self.round().transmissions >= needed && now >= self.due;
        if self.longest_returned == self.upper_limit() || has_waited { Some(self.longest_returned) } else { None }
    }

    /// A report for the router, if the path MTU is known and smaller than the device's, or was. `own`: the device's
    /// link-local address, by which the router identifies the client. Must be called before
    /// [`take_due_lengths`](Self::take_due_lengths), each time: the repetitions replace lost reports.
    pub fn report(&mut self, now: Duration, own: Ipv6Addr) -> Option<Vec<u8>> {
        let mtu = self.found_mtu(now)?;
        let is_smaller = mtu < self.mtu;
        if !is_smaller && !self.is_reported {
            return None;
        }
        let report = packet_too_big::message(own, ROUTER, mtu, &[])?;
        self.is_reported = is_smaller;
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one round on a path with MTU `passes`. Returns the reported MTUs and the probed lengths.
    fn round(path: &mut PathMtuDiscovery, now: &mut Duration, passes: u16, loses_first: bool) -> (Vec<u16>, Vec<u16>) {
        let (mut takes, mut sent) = (Vec::new(), Vec::new());
        for n in 0.. {
            *now = (*now).max(path.due());
            takes.extend(path.found_mtu(*now));
            let lengths = path.take_due_lengths(*now);
            if lengths.is_empty() {
                takes.dedup();
                return (takes, sent);
            }
            for length in lengths {
                sent.push(length);
                if length <= passes && !(loses_first && n == 0) {
                    path.returned(length.into());
                    takes.extend(path.found_mtu(*now));
                }
            }
        }
        unreachable!("a round ends")
    }

    #[test]
    fn the_longest_echoed_probe_determines_the_mtu() {
        let mut now = Duration::from_secs(1);
        let mut path = PathMtuDiscovery::new(1456);
        let all = [1456, 1448, 1420, 1380, 1280, 1244, 1200];
        assert_eq!(round(&mut path, &mut now, 1500, false), (vec![1456], all.to_vec()));
        assert_eq!(path.due(), now + ROUND_INTERVAL);
        assert_eq!(round(&mut path, &mut now, 1500, false), (vec![1456], vec![1456]), "one probe confirms it");
        assert_eq!(round(&mut path, &mut now, 1500, true).0, [1456], "one lost probe changes nothing");
        // The path changes where the client cannot see it.
        let (takes, sent) = round(&mut path, &mut now, 1430, false);
        assert_eq!((takes, &sent[..8]), (vec![1420], &[&[1456][..], &all].concat()[..]));
        assert_eq!(round(&mut path, &mut now, 1430, false), (vec![1420], vec![1456, 1448, 1420]));
        assert_eq!(round(&mut path, &mut now, 1500, false).0, [1456]);
        assert_eq!(round(&mut path, &mut now, 0, false).0, [0_u16; 0], "nothing returns, so nothing is known");
        assert_eq!(path.due(), now + RETRY_INTERVAL.min);
        round(&mut path, &mut now, 0, false);
        assert_eq!(path.due(), now + 2 * RETRY_INTERVAL.min);
        path.returned(1457);
        assert_eq!(path.found_mtu(now), None, "it was never sent");
    }

    #[test]
    fn a_path_that_narrows_during_a_stream_is_measured_within_five_seconds() {
        let mut now = Duration::from_secs(1);
        let mut path = PathMtuDiscovery::new(1456);
        round(&mut path, &mut now, 1456, false);
        path.carried(now, 100);
        assert_eq!(path.due(), now + ACTIVE_INTERVAL);
        // The last packet of the stream arrives during a round.
        now = path.due();
        path.take_due_lengths(now);
        path.returned(1456);
        path.carried(now, 1456);
        path.carried(now, 100);
        let narrowed = now;
        round(&mut path, &mut now, 1456, false);
        assert_eq!(round(&mut path, &mut now, 1400, false).0, [1380]);
        assert_eq!(now - narrowed, Duration::from_millis(4900));
        assert_eq!(path.due(), now + ROUND_INTERVAL, "the host is idle again");
    }

    #[test]
    fn two_lost_probes_do_not_narrow_a_known_path() {
        let mut now = Duration::from_secs(1);
        let mut path = PathMtuDiscovery::new(1456);
        round(&mut path, &mut now, 1456, false);
        assert_eq!(path.take_due_lengths(path.due()), [1456]);
        assert!(path.take_due_lengths(path.due()).contains(&1200));
        path.returned(1200);
        assert_eq!(round(&mut path, &mut now, 1456, false).0, [1456]);
    }

    #[test]
    fn probes_on_a_slow_line_wait_for_their_round_trip() {
        let mut path = PathMtuDiscovery::new(1456);
        path.set_round_trip(Duration::from_millis(1200));
        path.take_due_lengths(Duration::ZERO);
        assert_eq!(path.due(), Duration::from_millis(1400));
    }

    #[test]
    fn another_path_is_probed_at_once() {
        let mut now = Duration::from_secs(1);
        let mut path = PathMtuDiscovery::new(1456);
        round(&mut path, &mut now, 1456, false);
        path.restart(now);
        assert_eq!(path.take_due_lengths(now), [1456, 1448, 1420, 1380, 1280, 1244, 1200]);
        path.returned(1420);
        assert_eq!(path.found_mtu(now), None, "a longer one may return yet");
        now += PROBE_TIMEOUTS[0];
        assert_eq!(path.found_mtu(now), Some(1420));
    }

    #[test]
    fn the_kernel_path_mtu_is_probed_first() {
        let mut now = Duration::from_secs(1);
        let mut path = PathMtuDiscovery::new(1456);
        path.take_due_lengths(now);
        path.refused(now, 1364);
        path.returned(1280);
        assert_eq!(round(&mut path, &mut now, 1364, false), (vec![1364], vec![1364]));
        // The kernel learns of a smaller one after a longer probe has returned.
        path.restart(now);
        path.take_due_lengths(now);
        path.returned(1456);
        path.refused(now, 1364);
        assert_eq!(path.found_mtu(now), None);
        assert_eq!(round(&mut path, &mut now, 1364, false), (vec![1364], vec![1364, 1280, 1244, 1200]));
        // The next round starts with the device's MTU, which the kernel refuses again.
        now = path.due();
        assert_eq!(path.take_due_lengths(now), [1456, 1448, 1420, 1380, 1364]);
        path.refused(now, 1364);
        assert_eq!(round(&mut path, &mut now, 1364, false), (vec![1364], vec![1364]));
    }

    #[test]
    fn the_router_gets_reports_while_the_path_mtu_is_smaller_and_one_when_it_is_not() {
        let own = Ipv6Addr::new(0xfe80, 0, 0, 0, 1, 2, 3, 4);
        let mut path = PathMtuDiscovery::new(1456);
        let mut reports = |now: Duration, passes: u16| {
            path.restart(now);
            let mut reported = Vec::new();
            while path.due() < now + Duration::from_secs(2) {
                let now = path.due();
                let report = path.report(now, own);
                reported.extend(report.map(|report| packet_too_big::parse_report(&report).expect("a report")));
                for length in path.take_due_lengths(now) {
                    if length <= passes {
                        path.returned(length.into());
                    }
                }
            }
            reported
        };
        let start = Duration::from_secs(100);
        assert!(reports(start, 1500).is_empty());
        assert_eq!(reports(2 * start, 1424), [(own, 1420); 3]);
        assert_eq!(reports(3 * start, 1500), [(own, 1456)]);
        assert!(reports(4 * start, 1500).is_empty());
    }
}
