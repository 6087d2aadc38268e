//! State of one peer: its outstanding probes, its distance, and whether it answers.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_mechanisms::{ResponseTime, smoothed_rtt};

use super::loss::{Loss, distance_us};
use super::{
    MAX_ALLOWANCE, MAX_FALSE_ALARM_PROBABILITY, MAX_MISSES, MAX_OUTSTANDING, MIN_ALLOWANCE, PeerView, RECOVERY_REPLIES,
};

/// Minimum samples before a round trip is used.
const MIN_SAMPLES: u32 = 3;
/// Selection gets a new distance only if it differs from the last one by more than a twentieth and by more than this,
/// because each change causes planning.
const MIN_DISTANCE_CHANGE_US: u64 = 250;

/// Probing interval of a peer, and the number of misses that make it unreachable.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbeSchedule {
    pub interval: Duration,
    pub misses: u32,
    pub isolation_timeout: Duration,
}

/// A probe whose reply is still accepted.
#[derive(Debug, Clone, Copy)]
struct OutstandingProbe {
    sequence: u32,
    at: Duration,
    deadline: Duration,
    overdue: bool,
    /// A later probe was answered: this one is lost, but the peer is not silent.
    answered_later: bool,
    /// An extra probe to a reference peer. Its loss does not count against the peer.
    is_reference: bool,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub address: Ipv4Addr,
    pub watched: bool,
    pub next_probe: Duration,
    /// The next probe is an extra one, as a reference peer.
    pub is_reference_peer: bool,
    /// Time of the last reply.
    pub heard: Option<Duration>,
    /// Time of the first probe after the last reply.
    unanswered_since: Option<Duration>,
    outstanding: VecDeque<OutstandingProbe>,
    /// As this controller measures it, with its own delays and those of its switch.
    answers: ResponseTime,
    /// Minimum round trip of the current window, and the end of the window.
    window: Option<Duration>,
    window_ends: Duration,
    smoothed: Duration,
    samples: u32,
    loss: Loss,
    /// Consecutive probes lost while other peers answered.
    missed: u32,
    /// Consecutive probes lost while no peer answered.
    missed_without_reference: u32,
    reachable: bool,
    /// Consecutive replies since the peer became unreachable.
    returned: u32,
    distance_us: Option<u64>,
    pub reported: Option<(u32, u16)>,
}

impl Peer {
    pub fn new(address: Ipv4Addr, next_probe: Duration) -> Self {
        Self {
            address,
            watched: false,
            next_probe,
            is_reference_peer: false,
            heard: None,
            unanswered_since: None,
            outstanding: VecDeque::new(),
            answers: ResponseTime::default(),
            window: None,
            window_ends: Duration::ZERO,
            smoothed: Duration::ZERO,
            samples: 0,
            loss: Loss::default(),
            missed: 0,
            missed_without_reference: 0,
            reachable: true,
            returned: 0,
            distance_us: None,
            reported: None,
        }
    }

    pub fn assume_unreachable(&mut self) {
        self.reachable = false;
    }

    pub fn is_reachable(&self) -> bool {
        self.reachable
    }

    /// Whether its last probe was lost, but it still counts as reachable.
    pub fn is_in_doubt(&self) -> bool {
        self.reachable && self.missed + self.missed_without_reference > 0
    }

    /// Smoothed round trip in µs and loss, once there are enough samples.
    pub fn measured(&self) -> Option<(u32, u16)> {
        let rtt = u32::try_from(self.smoothed.as_micros()).unwrap_or(u32::MAX);
        (self.samples >= MIN_SAMPLES).then(|| (rtt, self.loss.permille()))
    }

    pub fn view(&self) -> PeerView {
        PeerView {
            rtt: (self.samples >= MIN_SAMPLES).then_some(self.smoothed),
            loss_permille: self.loss.permille(),
            distance: self.distance_us.map(Duration::from_micros),
            reachable: self.reachable,
            watched: self.watched,
        }
    }

    /// The time after which an unanswered probe counts as lost.
    pub fn allowance(&self, now: Duration) -> Duration {
        if self.answers.mean().is_none() {
            return MAX_ALLOWANCE;
        }
        self.answers.margin(now).max(MIN_ALLOWANCE)
    }

    /// Timeout of the first unanswered probe.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.outstanding.iter().filter(|sent| !sent.overdue).map(|sent| sent.deadline).min()
    }

    /// Whether a reply with this sequence number is accepted.
    pub fn awaits(&self, sequence: u32) -> bool {
        self.outstanding.iter().any(|sent| sent.sequence == sequence)
    }

    pub fn last_sent(&self) -> Option<Duration> {
        self.outstanding.back().map(|sent| sent.at).max(self.heard)
    }

    pub fn sent(&mut self, now: Duration, sequence: u32) {
        while self.outstanding.len() >= MAX_OUTSTANDING {
            self.outstanding.pop_front();
        }
        let deadline = now + self.allowance(now);
        let as_witness = std::mem::take(&mut self.is_reference_peer);
        self.outstanding.push_back(OutstandingProbe {
            sequence,
            at: now,
            deadline,
            overdue: false,
            answered_later: false,
            is_reference: as_witness,
        });
        self.unanswered_since.get_or_insert(now);
    }

    /// Extends the deadlines after the controller stalled for `late`, until now, so that waiting replies can still be
    /// read.
    pub fn extend_deadlines(&mut self, now: Duration, late: Duration) {
        for sent in self.outstanding.iter_mut().filter(|sent| !sent.overdue) {
            sent.at += late;
            sent.deadline = (sent.deadline + late).max(now + MIN_ALLOWANCE);
        }
        self.unanswered_since = self.unanswered_since.map(|since| since + late);
    }

    /// Counts the probes that have timed out. `others` is when a different peer last replied. Returns whether the peer
    /// has become unreachable.
    pub fn expire_probes(&mut self, now: Duration, pace: ProbeSchedule, others: Option<Duration>) -> bool {
        let before = (self.missed, self.missed_without_reference);
        let mut lost = 0;
        for sent in self.outstanding.iter_mut().filter(|sent| !sent.overdue && sent.deadline <= now) {
            sent.overdue = true;
            if sent.is_reference {
                continue;
            }
            // A loss counts only if another peer replied meanwhile. Otherwise this gateway's own link may have failed.
            let witnessed = others.is_some_and(|heard| heard + pace.interval > sent.at);
            match (sent.answered_later, witnessed) {
                (true, _) => lost += 1,
                (false, true) => self.missed = self.missed.saturating_add(1),
                (false, false) => self.missed_without_reference = self.missed_without_reference.saturating_add(1),
            }
        }
        if !self.reachable {
            if before != (self.missed, self.missed_without_reference) {
                self.returned = 0;
            }
            return false;
        }
        for _ in 0..lost {
            self.loss.add(true);
        }
        if before == (self.missed, self.missed_without_reference) {
            return lost > 0 && self.renew_distance();
        }
        let misses = self.required_misses(pace.misses);
        let silent = self.unanswered_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        let blind = silent >= pace.isolation_timeout.max(pace.interval * (misses + 1));
        if self.missed >= misses || (blind && self.missed.saturating_add(self.missed_without_reference) >= misses) {
            self.reachable = false;
            return true;
        }
        lost > 0 && self.renew_distance()
    }

    /// Number of consecutive misses that make the peer unreachable. Higher on a lossy path, so that the probability of
    /// a false alarm stays below [`MAX_FALSE_ALARM_PROBABILITY`].
    pub fn required_misses(&self, misses: u32) -> u32 {
        let loss = f64::from(self.loss.permille()) / 1000.0;
        let mut needed = misses;
        let mut chance = loss.powf(f64::from(misses));
        while chance > MAX_FALSE_ALARM_PROBABILITY && needed < misses.saturating_mul(MAX_MISSES) {
            chance *= loss;
            needed += 1;
        }
        needed
    }

    /// Handles the reply to a probe. `None` if no such probe is outstanding; otherwise whether the data for selection
    /// changed.
    pub fn reply(&mut self, now: Duration, sequence: u32, sample: Duration, window: Duration) -> Option<bool> {
        let at = self.outstanding.iter().position(|sent| sent.sequence == sequence)?;
        let sent = self.outstanding[at];
        self.outstanding.remove(at);
        // Drop older probes that have timed out. Those that have not may still be answered.
        let mut older = at;
        self.outstanding.retain(|sent| {
            let drop = older > 0 && sent.overdue;
            older = older.saturating_sub(1);
            !drop
        });
        self.outstanding.iter_mut().filter(|other| other.at < sent.at).for_each(|other| other.answered_later = true);
        self.answers.add_round_trip(now, now.saturating_sub(sent.at));
        self.heard = Some(now);
        self.unanswered_since = self.outstanding.iter().find(|sent| !sent.answered_later).map(|sent| sent.at);
        let missed = std::mem::take(&mut self.missed);
        self.missed_without_reference = 0;
        let mut changed = false;
        if !self.reachable {
            self.returned += 1;
            if self.returned >= RECOVERY_REPLIES {
                // The loss before the outage does not apply to the recovered path.
                (self.reachable, self.loss, self.returned) = (true, Loss::default(), 0);
                changed = true;
            }
        } else {
            // Added only after a reply, so that the misses of a failing peer do not count as path loss.
            (0..missed).for_each(|_| self.loss.add(true));
            self.loss.add(false);
        }
        self.smooth(now, sample, window);
        Some(self.renew_distance() || changed)
    }

    /// Smooths the minimum of each window, because queues only ever increase a round trip. The window also gives
    /// frequently probed peers the same smoothing time as all others.
    fn smooth(&mut self, now: Duration, sample: Duration, window: Duration) {
        let least = self.window.map_or(sample, |least| least.min(sample));
        self.samples = self.samples.saturating_add(1);
        if self.samples <= MIN_SAMPLES {
            // The minimum of the first samples, which include start-up delays.
            self.smoothed = least;
            self.window = (self.samples < MIN_SAMPLES).then_some(least);
            self.window_ends = now + window;
        } else if now >= self.window_ends {
            self.smoothed = smoothed_rtt(self.smoothed, least);
            self.window = None;
            self.window_ends = now + window;
        } else {
            self.window = Some(least);
        }
    }

    fn renew_distance(&mut self) -> bool {
        let Some((rtt, loss)) = self.measured() else { return false };
        let new = distance_us(rtt, loss);
        let news = self.distance_us.is_none_or(|old| old.abs_diff(new) > MIN_DISTANCE_CHANGE_US.max(old / 20));
        if news {
            self.distance_us = Some(new);
        }
        news
    }

    #[cfg(test)]
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }
}
