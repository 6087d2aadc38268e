//! One probed gateway: its outstanding probes, its distance, and whether it answers. The `Prober` has a [`Peer`] for
//! each.
//!
//! ```text
//!              enough misses in a row
//!  reachable ─────────────────────────────▶ unreachable
//!      ▲        `RECOVERY_REPLIES` in a row      │
//!      └─────────────────────────────────────────┘
//! ```
//!
//! A probe is *overdue* when its *allowance*, the time that recent replies suggest, has passed. If a later probe was
//! answered, it only adds to the path's loss. Otherwise it is a *miss*. A miss counts fully only if another gateway has
//! replied meanwhile, as a *reference* that this gateway's own link works.
//!
//! The *distance* is the smoothed round trip plus a penalty for loss. Gateways prefer the routers at the closest
//! gateways.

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
    /// The silence after which misses count although no gateway replies.
    pub isolation_timeout: Duration,
}

/// A probe whose reply is still accepted.
#[derive(Debug, Clone, Copy)]
struct OutstandingProbe {
    sequence: u32,
    sent_at: Duration,
    deadline: Duration,
    overdue: bool,
    /// A later probe was answered: this one is lost, but the peer is not silent.
    answered_later: bool,
    /// An extra probe to a reference peer. Its loss does not count against the peer.
    is_reference: bool,
}

/// The probes that have just become overdue.
struct Overdue {
    /// The number of those after which a later probe was answered.
    lost: u32,
    /// Whether any of them is a miss.
    has_missed: bool,
}

/// The state of one probed gateway.
#[derive(Debug)]
pub(super) struct Peer {
    pub address: Ipv4Addr,
    /// It is probed often, because clients depend on it.
    pub watched: bool,
    pub next_probe: Duration,
    /// The next probe is an extra one, as a reference peer.
    pub is_reference_peer: bool,
    /// Time of the last reply.
    pub last_reply_at: Option<Duration>,
    /// Time of the first probe after the last reply.
    unanswered_since: Option<Duration>,
    outstanding: VecDeque<OutstandingProbe>,
    /// As this controller measures it, with its own delays and those of its switch.
    response_time: ResponseTime,
    /// Minimum round trip of the current window, and the end of the window.
    window_minimum: Option<Duration>,
    window_end: Duration,
    /// The smoothed round trip between the switches.
    smoothed_rtt: Duration,
    samples: u32,
    loss: Loss,
    /// Consecutive probes lost while other peers answered.
    missed: u32,
    /// Consecutive probes lost while no peer answered.
    missed_without_reference: u32,
    reachable: bool,
    /// Consecutive replies since the peer became unreachable.
    recovery_replies: u32,
    /// The distance that the selection of routers uses.
    distance_us: Option<u64>,
    /// The round trip in µs and the loss in thousandths that were last reported to the cluster.
    pub reported: Option<(u32, u16)>,
}

impl Peer {
    /// A peer that counts as reachable until its probes are missed.
    pub fn new(address: Ipv4Addr, next_probe: Duration) -> Self {
        Self {
            address,
            watched: false,
            next_probe,
            is_reference_peer: false,
            last_reply_at: None,
            unanswered_since: None,
            outstanding: VecDeque::new(),
            response_time: ResponseTime::default(),
            window_minimum: None,
            window_end: Duration::ZERO,
            smoothed_rtt: Duration::ZERO,
            samples: 0,
            loss: Loss::default(),
            missed: 0,
            missed_without_reference: 0,
            reachable: true,
            recovery_replies: 0,
            distance_us: None,
            reported: None,
        }
    }

    /// Lets the peer count as unreachable until it answers.
    pub fn assume_unreachable(&mut self) {
        self.reachable = false;
    }

    /// Whether the peer counts as answering.
    pub fn is_reachable(&self) -> bool {
        self.reachable
    }

    /// Whether its last probe was lost, but it still counts as reachable.
    pub fn is_in_doubt(&self) -> bool {
        self.reachable && self.missed + self.missed_without_reference > 0
    }

    /// Smoothed round trip in µs and loss, once there are enough samples.
    pub fn measured(&self) -> Option<(u32, u16)> {
        if self.samples < MIN_SAMPLES {
            return None;
        }
        let rtt_us = u32::try_from(self.smoothed_rtt.as_micros()).unwrap_or(u32::MAX);
        Some((rtt_us, self.loss.permille()))
    }

    /// The state for the prober's callers.
    pub fn view(&self) -> PeerView {
        PeerView {
            rtt: (self.samples >= MIN_SAMPLES).then_some(self.smoothed_rtt),
            loss_permille: self.loss.permille(),
            distance: self.distance_us.map(Duration::from_micros),
            reachable: self.reachable,
            watched: self.watched,
        }
    }

    /// The time after which an unanswered probe counts as lost.
    pub fn allowance(&self, now: Duration) -> Duration {
        if self.response_time.mean().is_none() {
            return MAX_ALLOWANCE;
        }
        self.response_time.margin(now).max(MIN_ALLOWANCE)
    }

    /// Timeout of the first unanswered probe.
    pub fn next_deadline(&self) -> Option<Duration> {
        self.outstanding.iter().filter(|probe| !probe.overdue).map(|probe| probe.deadline).min()
    }

    /// Whether a reply with this sequence number is accepted.
    pub fn awaits(&self, sequence: u32) -> bool {
        self.outstanding.iter().any(|probe| probe.sequence == sequence)
    }

    /// The time of the last outstanding probe or of the last reply, whichever is later.
    pub fn last_sent(&self) -> Option<Duration> {
        self.outstanding.back().map(|probe| probe.sent_at).max(self.last_reply_at)
    }

    /// Records a probe that is sent now.
    pub fn record_probe(&mut self, now: Duration, sequence: u32) {
        while self.outstanding.len() >= MAX_OUTSTANDING {
            self.outstanding.pop_front();
        }
        let deadline = now + self.allowance(now);
        let is_reference = std::mem::take(&mut self.is_reference_peer);
        self.outstanding.push_back(OutstandingProbe {
            sequence,
            sent_at: now,
            deadline,
            overdue: false,
            answered_later: false,
            is_reference,
        });
        self.unanswered_since.get_or_insert(now);
    }

    /// Extends the deadlines after the controller stalled for `late`, until now, so that waiting replies can still be
    /// read.
    pub fn extend_deadlines(&mut self, now: Duration, late: Duration) {
        for probe in self.outstanding.iter_mut().filter(|probe| !probe.overdue) {
            probe.sent_at += late;
            probe.deadline = (probe.deadline + late).max(now + MIN_ALLOWANCE);
        }
        self.unanswered_since = self.unanswered_since.map(|since| since + late);
    }

    /// Counts the probes that have timed out. `other_heard_at` is when a different peer last replied. Returns whether
    /// the peer has become unreachable, or its distance has changed.
    pub fn expire_probes(&mut self, now: Duration, schedule: ProbeSchedule, other_heard_at: Option<Duration>) -> bool {
        let Overdue { lost, has_missed } = self.mark_overdue(now, schedule.interval, other_heard_at);
        if !self.reachable {
            if has_missed {
                self.recovery_replies = 0;
            }
            return false;
        }

        for _ in 0..lost {
            self.loss.add(true);
        }
        if has_missed && self.has_missed_too_many(now, schedule) {
            self.reachable = false;
            return true;
        }
        lost > 0 && self.update_distance()
    }

    /// Marks the probes whose deadline has passed, and counts the misses among them.
    fn mark_overdue(&mut self, now: Duration, interval: Duration, other_heard_at: Option<Duration>) -> Overdue {
        let misses_before = (self.missed, self.missed_without_reference);
        let mut lost = 0;
        for probe in self.outstanding.iter_mut().filter(|probe| !probe.overdue && probe.deadline <= now) {
            probe.overdue = true;
            if probe.is_reference {
                continue;
            }

            // Another peer has replied since about the time of this probe.
            let has_reference = other_heard_at.is_some_and(|heard| heard + interval > probe.sent_at);
            if probe.answered_later {
                lost += 1;
            } else if has_reference {
                self.missed = self.missed.saturating_add(1);
            } else {
                self.missed_without_reference = self.missed_without_reference.saturating_add(1);
            }
        }
        Overdue { lost, has_missed: misses_before != (self.missed, self.missed_without_reference) }
    }

    fn has_missed_too_many(&self, now: Duration, schedule: ProbeSchedule) -> bool {
        let required = self.required_misses(schedule.misses);
        // Misses without a reference may be the fault of this gateway's own link, so they count only after a long
        // silence.
        let silence = self.unanswered_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        let is_long_silence = silence >= schedule.isolation_timeout.max(schedule.interval * (required + 1));
        let misses =
            if is_long_silence { self.missed.saturating_add(self.missed_without_reference) } else { self.missed };
        misses >= required
    }

    /// Number of consecutive misses that make the peer unreachable. Higher on a lossy path, so that the probability of
    /// a false alarm stays below [`MAX_FALSE_ALARM_PROBABILITY`].
    pub fn required_misses(&self, misses: u32) -> u32 {
        let loss = f64::from(self.loss.permille()) / 1000.0;
        let mut needed = misses;
        let mut chance = loss.powf(f64::from(misses));
        // `MAX_MISSES` is no number of misses, but a factor for the configured number.
        while chance > MAX_FALSE_ALARM_PROBABILITY && needed < misses.saturating_mul(MAX_MISSES) {
            chance *= loss;
            needed += 1;
        }
        needed
    }

    /// Handles the reply to a probe, with the round trip between the switches as `sample`. `None` if no such probe is
    /// outstanding; otherwise whether the distance or the reachability has changed.
    pub fn on_reply(&mut self, now: Duration, sequence: u32, sample: Duration, window: Duration) -> Option<bool> {
        let probe = self.take_outstanding(sequence)?;
        self.response_time.add_round_trip(now, now.saturating_sub(probe.sent_at));
        self.last_reply_at = Some(now);
        self.unanswered_since = self.outstanding.iter().find(|probe| !probe.answered_later).map(|probe| probe.sent_at);
        let missed = std::mem::take(&mut self.missed);
        self.missed_without_reference = 0;

        let was_reachable = self.reachable;
        if was_reachable {
            // Added only after a reply, so that the misses of a failing peer do not count as path loss.
            for _ in 0..missed {
                self.loss.add(true);
            }
            self.loss.add(false);
        } else {
            self.recovery_replies += 1;
            if self.recovery_replies >= RECOVERY_REPLIES {
                self.reachable = true;
                self.recovery_replies = 0;
                // The loss before the outage does not apply to the recovered path.
                self.loss = Loss::default();
            }
        }

        self.smooth(now, sample, window);
        let has_new_distance = self.update_distance();
        Some(has_new_distance || self.reachable != was_reachable)
    }

    /// Removes an answered probe, and notes in the older ones that a later probe was answered.
    fn take_outstanding(&mut self, sequence: u32) -> Option<OutstandingProbe> {
        let position = self.outstanding.iter().position(|probe| probe.sequence == sequence)?;
        let answered = self.outstanding.remove(position)?;

        // Older probes that are overdue are dropped. The others may still be answered.
        let mut index = 0;
        self.outstanding.retain(|probe| {
            let is_older = index < position;
            index += 1;
            !(is_older && probe.overdue)
        });
        for other in &mut self.outstanding {
            if other.sent_at < answered.sent_at {
                other.answered_later = true;
            }
        }
        Some(answered)
    }

    /// Smooths the minimum of each window, because queues only ever increase a round trip. The window also gives
    /// frequently probed peers the same smoothing time as all others.
    fn smooth(&mut self, now: Duration, sample: Duration, window: Duration) {
        let least = self.window_minimum.map_or(sample, |least| least.min(sample));
        self.samples = self.samples.saturating_add(1);
        if self.samples <= MIN_SAMPLES {
            // The minimum of the first samples, which include start-up delays.
            self.smoothed_rtt = least;
            self.window_minimum = (self.samples < MIN_SAMPLES).then_some(least);
            self.window_end = now + window;
        } else if now >= self.window_end {
            self.smoothed_rtt = smoothed_rtt(self.smoothed_rtt, least);
            self.window_minimum = None;
            self.window_end = now + window;
        } else {
            self.window_minimum = Some(least);
        }
    }

    /// Takes the measurements as the distance, if they differ enough from it. Returns whether they did.
    fn update_distance(&mut self) -> bool {
        let Some((rtt, loss)) = self.measured() else { return false };
        let new = distance_us(rtt, loss);
        let has_changed = self.distance_us.is_none_or(|old| old.abs_diff(new) > MIN_DISTANCE_CHANGE_US.max(old / 20));
        if has_changed {
            self.distance_us = Some(new);
        }
        has_changed
    }

    #[cfg(test)]
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }
}
