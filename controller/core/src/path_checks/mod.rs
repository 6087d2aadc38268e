//! Checks of routers and members on the path that clients take ("Towards a Global IP Anycast Service", §3.2 and
//! §3.6.1).
//!
//! A *target* is a router, or a member (backend server) of an anycast group. [`PathChecks`] only decides when to check
//! it; the caller makes the frames. Missing answers to clients and ICMP errors are *suspicions*. A suspicion only
//! starts a *series* of up to four checks, so forged errors and one-way protocols move no client. All checks of a
//! series have one nonce, which their answers repeat.
//!
//! ```text
//!   Up ─ suspicion, routine ─▶ Checking ⇄ SelfTest ─ four misses, or a refusal ─▶ Down
//!    ▲                            │                                               │
//!    └────────── answer ──────────┴───────────────────────────────────────────────┘
//! ```
//!
//! A self-test is a frame through this gateway's own switch. One follows the second check, and its return proves that
//! the checks have left the switch. Another one precedes the verdict: any answer that waits in the switch arrives
//! before it. So a stalled switch or controller accuses no target.
//!
//! A series lasts for a fixed *patience*, plus a *margin* for what [recent answers](ResponseTime) took. An answer that
//! comes after the verdict still counts, and makes the next series wait for as long.
//!
//! | module | content |
//! | --- | --- |
//! | `frames` | checks of members and ICMP errors, as bytes |
//! | `rounds` | periodic checks of routers that send no keepalives to this gateway |
//! | `traffic` | suspicions about routers, from the switch's counters |
//! | `tunnels` | whether the tunnels to other gateways deliver, for `dmux status` |

pub mod frames;
pub mod rounds;
#[cfg(test)]
mod tests;
pub mod traffic;
pub mod tunnels;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_mechanisms::{Attempts, RateLimiter, ResponseTime};
use dmux_wire::splitmix::mix;

/// Unanswered checks after which a target has failed.
const CHECKS_PER_SERIES: u32 = 4;
/// The number of checks after which the first self-test is sent.
const CHECKS_BEFORE_SELF_TEST: u32 = 2;
/// Duration of a series on a path without delay: in general, and after an error from the target's address.
const PATIENCE: Duration = Duration::from_millis(280);
const PATIENCE_AFTER_ERROR: Duration = Duration::from_millis(60);
/// The margin until a target has answered.
const FIRST_MARGIN: Duration = Duration::from_secs(1);
/// An answer without a nonce that comes later than this is the end of a break, and shows no round trip.
const MAX_UNNUMBERED_WAIT: Duration = Duration::from_secs(3);
/// A change of the round trip that needs no further measurement.
const JITTER: Duration = Duration::from_millis(5);
/// Time for which errors get the general patience after an answer has refuted one, because they may be forged.
const DOUBT_ERRORS_FOR: Duration = Duration::from_mins(10);
/// A self-test that returns later than this proves nothing, and the series is repeated.
const SELF_TEST_TIMEOUT: Duration = Duration::from_millis(100);
/// Minimum time between the starts of two series.
const SERIES_INTERVAL: Duration = Duration::from_millis(50);
/// The same for a target that need not answer checks, and never has.
const UNSUPPORTED_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks of a failed target, and of one whose round trip has changed.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Indices of the queues. Routine checks of many targets must not delay a series.
const SERIES_QUEUE: usize = 0;
const ROUTINE_QUEUE: usize = 1;
/// Mean time between two checks of all series: 500 a second.
const SERIES_SPACING: Duration = Duration::from_millis(2);
/// The lower 24 bits of a nonce are random, and identify its target. The upper 8 number the target's series.
const TARGET_MASK: u32 = (1 << 24) - 1;
/// The difference between the nonces of two successive series of a target.
const NONCE_STEP: u32 = TARGET_MASK + 1;
/// Checks of a queue that may be sent together.
const BURST: u32 = 50;

/// A sign that clients get no answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspicion {
    /// Packets go to the target, and none come back.
    Silence,
    /// An ICMP error or a reset.
    Error,
}

/// How a target has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// It has answered no check of a series.
    Silent,
    /// A check has caused a reset or an ICMP error.
    Refused,
}

/// A frame to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outbound<K> {
    /// A check, whose answer must contain the nonce.
    Check(K, u32),
    /// A frame through this gateway's own switch, with its nonce.
    SelfTest(u32),
}

/// What is expected of all targets.
#[derive(Debug, Clone, Copy)]
pub struct CheckPolicy {
    /// Interval between checks without a suspicion.
    pub routine: Duration,
    /// Mean time between two routine checks of all targets, including failed ones.
    pub routine_spacing: Duration,
    /// Whether a target that has never answered can fail. Routers of earlier releases do not support checks.
    pub must_answer: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The next routine check begins a series.
    Up,
    /// A series is under way, of which `sent` checks have left. With 0, it has not begun and has no nonce yet.
    Checking { cause: Suspicion, sent: u32 },
    /// The series waits for the self-test with this nonce.
    SelfTest { cause: Suspicion, sent: u32, nonce: u32 },
    /// The target has failed, and is checked until it returns.
    Down { failure: Failure, since: Duration },
}

impl State {
    /// The index of the queue in which a target in this state waits.
    fn queue(self) -> usize {
        if matches!(self, Self::Up | Self::Down { .. }) { ROUTINE_QUEUE } else { SERIES_QUEUE }
    }
}

/// What a nonce was used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Series,
    /// All checks of a failed target. Their answer shows no round trip.
    Recovery,
}

#[derive(Debug)]
struct Target {
    state: State,
    /// The time of its next step.
    due: Duration,
    /// The nonce of the latest checks.
    nonce: u32,
    /// The recent nonces without an answer, each with the time of its first use.
    unanswered: Attempts<Purpose>,
    /// Start of the last series. A series is repeated when its self-test does not return in time. That keeps this
    /// start, because the checks before the repetition may still be answered.
    series_start: Duration,
    response_time: ResponseTime,
    /// It has answered a check at some time, so it supports them.
    has_answered: bool,
    /// Time of its last answer to a check or to a client.
    seen_at: Option<Duration>,
    /// Its interval between routine checks.
    routine: Duration,
    /// The earliest start of the next series.
    next_series: Duration,
    /// Until then, errors count only as much as silence.
    doubts_errors_until: Duration,
    /// It can fail even if it has never answered.
    must_answer: bool,
}

impl Target {
    fn advance_nonce(&mut self, now: Duration, purpose: Purpose) {
        self.nonce = self.nonce.wrapping_add(NONCE_STEP);
        self.unanswered.add(now, self.nonce.into(), purpose);
    }

    /// Adds a measured round trip. Returns whether it confirms the known one: neither is much more than twice
    /// the other.
    fn record_round_trip(&mut self, now: Duration, measured: Duration) -> bool {
        let before = self.response_time.mean().unwrap_or_default();
        self.response_time.add_round_trip(now, measured);
        measured.abs_diff(before) <= measured.min(before) + JITTER
    }

    /// Time between two checks of a series.
    fn check_interval(&self, now: Duration, cause: Suspicion) -> Duration {
        let patience = if cause == Suspicion::Error { PATIENCE_AFTER_ERROR } else { PATIENCE };
        let margin = if self.response_time.mean().is_some() { self.response_time.margin(now) } else { FIRST_MARGIN };
        (patience + margin) / CHECKS_PER_SERIES
    }
}

/// The checked routers or members.
#[derive(Debug)]
pub struct PathChecks<K> {
    policy: CheckPolicy,
    targets: BTreeMap<K, Target>,
    /// The targets by the part of their nonces in [`TARGET_MASK`].
    by_nonce: BTreeMap<u32, K>,
    /// The targets by the time of their next step: in [`SERIES_QUEUE`] and in [`ROUTINE_QUEUE`], each with its rate
    /// limit.
    queues: [BTreeSet<(Duration, K)>; 2],
    limiters: [RateLimiter; 2],
    failed: BTreeSet<K>,
    /// Targets that have failed or returned since [`Self::take_changes`].
    changed: BTreeSet<K>,
    /// Secret, so that only a target and the path to it know its nonce.
    seed: u64,
    nonces_drawn: u64,
}

impl<K: Ord + Copy> PathChecks<K> {
    /// No targets yet. `seed` must be unpredictable.
    pub fn new(policy: CheckPolicy, seed: u64) -> Self {
        Self {
            policy,
            targets: BTreeMap::new(),
            by_nonce: BTreeMap::new(),
            queues: Default::default(),
            limiters: Default::default(),
            failed: BTreeSet::new(),
            changed: BTreeSet::new(),
            seed,
            nonces_drawn: 0,
        }
    }

    /// Adds a target, unless it is known. Its first check is due at once.
    pub fn add(&mut self, now: Duration, key: K) {
        if self.targets.contains_key(&key) {
            return;
        }
        let nonce = self.new_nonce();
        let target = Target {
            state: State::Up,
            due: now,
            nonce,
            unanswered: Attempts::default(),
            series_start: now,
            response_time: ResponseTime::default(),
            has_answered: false,
            seen_at: None,
            routine: self.policy.routine,
            next_series: Duration::ZERO,
            doubts_errors_until: Duration::ZERO,
            must_answer: self.policy.must_answer,
        };
        self.queues[ROUTINE_QUEUE].insert((now, key));
        self.by_nonce.insert(nonce & TARGET_MASK, key);
        self.targets.insert(key, target);
    }

    /// Lets a target fail although it has never answered, whatever the policy.
    pub fn expect_answers(&mut self, key: &K) {
        if let Some(target) = self.targets.get_mut(key) {
            target.must_answer = true;
        }
    }

    /// Replaces the policy's interval between routine checks for one target.
    pub fn set_routine(&mut self, now: Duration, key: K, routine: Duration) {
        let Some(target) = self.targets.get_mut(&key) else { return };
        target.routine = routine;
        if target.state == State::Up && target.due > now + routine {
            self.set_state(key, State::Up, now + routine);
        }
    }

    /// Stops checking a target.
    pub fn remove(&mut self, key: &K) {
        if let Some(target) = self.targets.remove(key) {
            self.queues[target.state.queue()].remove(&(target.due, *key));
            self.by_nonce.remove(&(target.nonce & TARGET_MASK));
            self.failed.remove(key);
        }
    }

    /// All targets.
    pub fn targets(&self) -> impl Iterator<Item = K> {
        self.targets.keys().copied()
    }

    /// The targets that are down.
    pub fn failed(&self) -> &BTreeSet<K> {
        &self.failed
    }

    /// How the target has failed, and when.
    pub fn failure(&self, key: &K) -> Option<(Failure, Duration)> {
        let State::Down { failure, since } = self.targets.get(key)?.state else { return None };
        Some((failure, since))
    }

    /// When the target last answered a check or a client.
    pub fn seen_at(&self, key: &K) -> Option<Duration> {
        self.targets.get(key)?.seen_at
    }

    /// The targets that have failed or returned since the last call.
    pub fn take_changes(&mut self) -> BTreeSet<K> {
        std::mem::take(&mut self.changed)
    }

    /// The target whose latest checks have this nonce.
    pub fn with_nonce(&self, nonce: u32) -> Option<K> {
        self.owner_of(nonce).filter(|key| self.targets.get(key).is_some_and(|target| target.nonce == nonce))
    }

    /// The nonces of a target's current series and of the one before. `None` unless a check has gone unanswered: that
    /// is, while the target is up, and until the second check of a series.
    pub fn repeated_nonces(&self, key: &K) -> Option<[u32; 2]> {
        let target = self.targets.get(key)?;
        match target.state {
            State::Up | State::Checking { sent: 0 | 1, .. } => None,
            _ => Some([target.nonce, target.nonce.wrapping_sub(NONCE_STEP)]),
        }
    }

    /// The target of any series with this nonce.
    pub fn owner_of(&self, nonce: u32) -> Option<K> {
        self.by_nonce.get(&(nonce & TARGET_MASK)).copied()
    }

    /// Starts a series, unless one is under way. An error restarts a series that began for silence, with less patience.
    pub fn suspect(&mut self, now: Duration, key: K, suspicion: Suspicion) {
        let Some(target) = self.targets.get(&key) else { return };
        let cause = if now < target.doubts_errors_until { Suspicion::Silence } else { suspicion };
        match target.state {
            State::Up => {
                let due = now.max(target.next_series);
                self.set_state(key, State::Checking { cause, sent: 0 }, due);
            }
            State::Checking { cause: Suspicion::Silence, sent } if cause == Suspicion::Error => {
                // A series that has not begun keeps its time, which respects `SERIES_INTERVAL`.
                let due = if sent == 0 { target.due } else { now };
                self.set_state(key, State::Checking { cause, sent: 0 }, due);
            }
            State::Checking { .. } | State::SelfTest { .. } | State::Down { .. } => {}
        }
    }

    /// Handles the answer to any recent check. Returns whether the nonce is that of such a check.
    pub fn on_answer(&mut self, now: Duration, nonce: u32) -> bool {
        let Some(key) = self.owner_of(nonce) else { return false };
        let Some(target) = self.targets.get_mut(&key) else { return false };
        // All checks of a series have one nonce, and only their first answer counts. Further answers in the latest
        // series are valid, but change nothing.
        let Some(check) = target.unanswered.take(nonce.into()) else { return target.nonce == nonce };

        let is_rtt_confirmed =
            check.what == Purpose::Series && target.record_round_trip(now, now.saturating_sub(check.sent_at));
        self.mark_up(now, key, is_rtt_confirmed);
        true
    }

    /// Handles an answer without a nonce. It is timed from the start of the last series, because a round trip that is
    /// measured too short would make a slow target fail. The price: lost checks, too, widen the margin for a while.
    pub fn on_unnumbered_answer(&mut self, now: Duration, key: K) {
        let Some(target) = self.targets.get_mut(&key) else { return };
        let awaits_no_answer = matches!(target.state, State::Up | State::Checking { sent: 0, .. });
        if awaits_no_answer {
            return;
        }

        let waited = now.saturating_sub(target.series_start);
        let mut is_rtt_confirmed = false;
        if waited <= MAX_UNNUMBERED_WAIT {
            is_rtt_confirmed = target.record_round_trip(now, waited);
        }
        self.mark_up(now, key, is_rtt_confirmed);
    }

    /// Notes that a target answers its clients. That refutes silence, but no error, which may be newer.
    pub fn on_traffic(&mut self, now: Duration, key: K) {
        let Some(target) = self.targets.get_mut(&key) else { return };
        target.seen_at = Some(now);

        let is_thought_silent = match target.state {
            State::Up | State::Checking { sent: 0, .. } => false,
            State::Checking { cause, .. } | State::SelfTest { cause, .. } => cause == Suspicion::Silence,
            State::Down { failure, .. } => failure == Failure::Silent,
        };
        if is_thought_silent {
            let next_check = now + target.routine;
            self.set_state(key, State::Up, next_check);
        }
    }

    /// Marks a target as up. Unless the answer has confirmed its round trip, it is soon checked again, to measure that.
    fn mark_up(&mut self, now: Duration, key: K, is_rtt_confirmed: bool) {
        let Some(target) = self.targets.get_mut(&key) else { return };
        target.has_answered = true;
        target.seen_at = Some(now);

        match target.state {
            // The answer is older than the suspicion.
            State::Checking { sent: 0, .. } => return,
            State::Checking { cause: Suspicion::Error, .. } | State::SelfTest { cause: Suspicion::Error, .. } => {
                // The target answers in spite of the error, so that may have been forged.
                target.doubts_errors_until = now + DOUBT_ERRORS_FOR;
            }
            _ => {}
        }
        let next_check = if is_rtt_confirmed { target.routine } else { RECHECK_INTERVAL };
        self.set_state(key, State::Up, now + next_check);
    }

    /// Handles a reset or an ICMP error that contains the nonce of a check.
    pub fn on_refusal(&mut self, now: Duration, key: K) {
        let state = self.targets.get(&key).map(|target| target.state);
        if matches!(state, Some(State::Checking { sent: 1.., .. } | State::SelfTest { .. })) {
            self.fail(now, key, Failure::Refused);
        }
    }

    /// Handles the return of a self-test.
    pub fn on_self_test(&mut self, now: Duration, nonce: u32) {
        let mut waiting = Vec::new();
        for &(due, key) in &self.queues[SERIES_QUEUE] {
            let is_in_time = now < due;
            if is_in_time
                && let Some(target) = self.targets.get(&key)
                && let State::SelfTest { cause, sent, nonce: awaited } = target.state
                && awaited == nonce
            {
                waiting.push((key, cause, sent, target.check_interval(now, cause)));
            }
        }

        for (key, cause, sent, pause) in waiting {
            if sent == CHECKS_PER_SERIES {
                // The switch works, and any answer would have arrived before the self-test.
                self.fail(now, key, Failure::Silent);
            } else {
                self.set_state(key, State::Checking { cause, sent }, now + pause);
            }
        }
    }

    /// The mean time between two checks of each queue.
    fn spacings(&self) -> [Duration; 2] {
        [SERIES_SPACING, self.policy.routine_spacing]
    }

    /// The time from which the rate limit of a queue allows a check.
    fn available_at(&self, queue: usize) -> Duration {
        self.limiters[queue].available_at(self.spacings()[queue] * BURST)
    }

    /// The frames to send now, and the time of the next call.
    pub fn tick(&mut self, now: Duration) -> (Vec<Outbound<K>>, Option<Duration>) {
        let mut frames = Vec::new();
        let mut self_test = None;
        for (queue, spacing) in self.spacings().into_iter().enumerate().rev() {
            while let Some(&(due, key)) = self.queues[queue].first()
                && due.max(self.available_at(queue)) <= now
            {
                if let Some(nonce) = self.step(now, key, &mut self_test) {
                    self.limiters[queue].spend(now, spacing);
                    frames.push(Outbound::Check(key, nonce));
                }
            }
        }

        frames.extend(self_test.map(Outbound::SelfTest));
        let next_step = |queue: usize| self.queues[queue].first().map(|(due, _)| self.available_at(queue).max(*due));
        (frames, [SERIES_QUEUE, ROUTINE_QUEUE].into_iter().filter_map(next_step).min())
    }

    /// Advances a target that is due. Returns the nonce if it gets a check. All targets of one tick share `self_test`.
    fn step(&mut self, now: Duration, key: K, self_test: &mut Option<u32>) -> Option<u32> {
        let target = self.targets.get_mut(&key)?;
        let (cause, sent) = match target.state {
            // A routine check begins a series, and a self-test that has timed out repeats one.
            State::Up | State::SelfTest { .. } => (Suspicion::Silence, 0),
            State::Checking { cause, sent } => (cause, sent),
            state @ State::Down { .. } => {
                let nonce = target.nonce;
                self.set_state(key, state, now + RECHECK_INTERVAL);
                return Some(nonce);
            }
        };

        // Silence is no failure of a target that may not support checks. It is only checked more rarely.
        let may_lack_support = !target.must_answer && !target.has_answered;
        if sent == CHECKS_PER_SERIES && may_lack_support {
            target.next_series = now + UNSUPPORTED_INTERVAL;
            self.set_state(key, State::Up, now + UNSUPPORTED_INTERVAL.max(self.policy.routine));
            return None;
        }

        let pause = target.check_interval(now, cause);
        if sent == 0 {
            target.advance_nonce(now, Purpose::Series);
            target.next_series = now + SERIES_INTERVAL;
            let is_repetition = matches!(target.state, State::SelfTest { .. });
            if !is_repetition {
                target.series_start = now;
            }
        }

        // One self-test follows the second check, and another one precedes the verdict.
        let is_verdict_due = sent == CHECKS_PER_SERIES;
        let needs_self_test = is_verdict_due || sent + 1 == CHECKS_BEFORE_SELF_TEST;
        let (check, sent) = if sent < CHECKS_PER_SERIES { (Some(target.nonce), sent + 1) } else { (None, sent) };
        if needs_self_test {
            let nonce = *self_test.get_or_insert_with(|| self.new_nonce());
            self.set_state(key, State::SelfTest { cause, sent, nonce }, now + SELF_TEST_TIMEOUT);
        } else {
            self.set_state(key, State::Checking { cause, sent }, now + pause);
        }
        check
    }

    fn fail(&mut self, now: Duration, key: K, failure: Failure) {
        if let Some(target) = self.targets.get_mut(&key) {
            target.advance_nonce(now, Purpose::Recovery);
        }
        self.set_state(key, State::Down { failure, since: now }, now + RECHECK_INTERVAL);
    }

    /// Sets a target's state and the time of its next step.
    fn set_state(&mut self, key: K, state: State, due: Duration) {
        let Some(target) = self.targets.get_mut(&key) else { return };
        self.queues[target.state.queue()].remove(&(target.due, key));
        self.queues[state.queue()].insert((due, key));
        target.state = state;
        target.due = due;

        let is_down = matches!(state, State::Down { .. });
        let has_changed = if is_down { self.failed.insert(key) } else { self.failed.remove(&key) };
        if has_changed {
            self.changed.insert(key);
        }
    }

    /// A random nonce whose part in [`TARGET_MASK`] no target has.
    fn new_nonce(&mut self) -> u32 {
        loop {
            self.nonces_drawn += 1;
            // The lower half of a mixed number.
            let nonce = mix(self.seed ^ mix(self.nonces_drawn)) as u32;
            if !self.by_nonce.contains_key(&(nonce & TARGET_MASK)) {
                return nonce;
            }
        }
    }
}
