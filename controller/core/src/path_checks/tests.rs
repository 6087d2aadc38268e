use proptest::prelude::*;

use super::*;

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Targets behind a switch, in steps of a millisecond.
struct Rig {
    checks: PathChecks<u32>,
    now: Duration,
    /// `None`: the targets are silent.
    round_trip: Option<Duration>,
    /// The switch holds all frames until then.
    stalled_until: Duration,
    in_flight: Vec<(Duration, Outbound<u32>)>,
    sent: usize,
    has_failed: bool,
}

impl Rig {
    fn new(targets: u32, must_answer: bool, round_trip: Option<Duration>) -> Self {
        let mut checks = PathChecks::new(
            CheckPolicy { routine_spacing: Duration::from_millis(10), routine: ms(2_000), must_answer },
            7,
        );
        (0..targets).for_each(|key| checks.add(Duration::ZERO, key));
        let zero = Duration::ZERO;
        let mut rig =
            Self { checks, now: zero, round_trip, stalled_until: zero, in_flight: vec![], sent: 0, has_failed: false };
        rig.run(ms(1_000));
        rig
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += ms(1);
            let now = self.now;
            for (_, frame) in self.in_flight.extract_if(.., |(at, _)| now >= self.stalled_until.max(*at)) {
                match frame {
                    Outbound::Check(_, nonce) => _ = self.checks.on_answer(now, nonce),
                    Outbound::SelfTest(nonce) => self.checks.on_self_test(now, nonce),
                }
                self.has_failed |= !self.checks.failed().is_empty();
            }
            let (frames, next) = self.checks.tick(now);
            assert!(next.is_none_or(|next| next > now));
            for frame in frames {
                let is_check = matches!(frame, Outbound::Check(..));
                let delay = if is_check { self.round_trip } else { Some(Duration::ZERO) };
                self.sent += usize::from(is_check);
                self.in_flight.extend(delay.map(|delay| (now.max(self.stalled_until) + delay, frame)));
            }
        }
    }

    /// Silences the targets, and returns the time from a suspicion to the failure.
    fn time_to_fail(&mut self, suspicion: Suspicion) -> Duration {
        let began = self.now;
        self.round_trip = None;
        self.checks.suspect(began, 0, suspicion);
        while self.checks.failed().is_empty() && self.now < began + ms(5_000) {
            self.run(ms(1));
        }
        self.now - began
    }
}

/// The margin after a single round trip of 2 ms, and the rig's steps of 1 ms.
const MARGIN: Duration = Duration::from_millis(11);

#[test]
fn a_silent_target_fails_after_its_patience_and_returns_with_one_answer() {
    for (suspicion, patience) in [(Suspicion::Error, PATIENCE_AFTER_ERROR), (Suspicion::Silence, PATIENCE)] {
        let mut rig = Rig::new(1, false, Some(ms(2)));
        assert_eq!(rig.time_to_fail(suspicion), patience + MARGIN);
        assert_eq!(rig.checks.take_changes(), [0].into());
        rig.round_trip = Some(ms(2));
        rig.run(RECHECK_INTERVAL + ms(2));
        assert_eq!((rig.checks.failure(&0), rig.checks.take_changes()), (None, [0].into()));
    }
}

#[test]
fn one_late_answer_delays_failovers_for_less_than_a_minute() {
    let mut rig = Rig::new(1, false, Some(ms(2)));
    rig.stalled_until = rig.now + ms(60);
    rig.checks.suspect(rig.now, 0, Suspicion::Silence);
    rig.run(ms(50_500));
    assert!(rig.time_to_fail(Suspicion::Silence) < PATIENCE + 4 * JITTER);
}

const SUSPECTED_AT: Duration = Duration::from_secs(1);

/// A target that has answered one check without a nonce after 2 ms. Its next series begins at [`SUSPECTED_AT`].
fn suspected_target_without_nonces() -> PathChecks<u32> {
    let policy = CheckPolicy { routine_spacing: ms(10), routine: ms(2_000), must_answer: true };
    let mut checks = PathChecks::new(policy, 7);
    checks.add(Duration::ZERO, 0);
    checks.tick(Duration::ZERO);
    checks.on_unnumbered_answer(ms(2), 0);
    checks.suspect(SUSPECTED_AT, 0, Suspicion::Silence);
    checks
}

/// The target's margin after an answer that comes `wait` after the suspicion, while no self-test returns.
fn margin_after_an_unnumbered_answer(wait: Duration) -> Duration {
    let mut checks = suspected_target_without_nonces();
    let answered_at = SUSPECTED_AT + wait;

    let mut now = SUSPECTED_AT;
    while now < answered_at {
        checks.tick(now);
        now += ms(1);
    }

    checks.on_unnumbered_answer(answered_at, 0);
    assert_eq!(checks.targets[&0].state, State::Up);
    checks.targets[&0].response_time.margin(answered_at)
}

#[test]
fn an_answer_without_a_nonce_is_timed_from_the_first_check_although_the_series_was_repeated() {
    for round_trip in [ms(700), ms(2_000)] {
        let margin = margin_after_an_unnumbered_answer(round_trip);
        assert!(margin > round_trip, "{margin:?} after {round_trip:?}");
    }
}

#[test]
fn an_answer_without_a_nonce_after_a_long_stall_does_not_widen_the_margin() {
    assert!(margin_after_an_unnumbered_answer(MAX_UNNUMBERED_WAIT + ms(100)) <= MARGIN);
}

#[test]
fn a_target_whose_path_becomes_slow_fails_once_and_returns_with_its_late_answer() {
    for round_trip in [ms(700), ms(2_000)] {
        let mut rig = Rig::new(1, true, Some(ms(2)));
        rig.round_trip = Some(round_trip);
        rig.checks.suspect(rig.now, 0, Suspicion::Silence);
        rig.run(round_trip + ms(2));
        assert!(rig.has_failed && rig.checks.failed().is_empty());

        rig.has_failed = false;
        for _ in 0..600 {
            rig.checks.suspect(rig.now, 0, Suspicion::Silence);
            rig.run(ms(100));
        }
        assert!(!rig.has_failed, "{round_trip:?}");
    }
}

#[test]
fn answers_to_clients_refute_silence_but_no_error() {
    for (suspicion, fails) in [(Suspicion::Silence, false), (Suspicion::Error, true)] {
        let mut rig = Rig::new(1, true, Some(ms(2)));
        rig.round_trip = None;
        rig.checks.suspect(rig.now, 0, suspicion);
        rig.run(ms(30));
        rig.checks.on_traffic(rig.now, 0);
        rig.run(ms(500));
        assert_eq!(rig.has_failed, fails, "{suspicion:?}");
    }
}

#[test]
fn an_answer_counts_once() {
    let mut rig = Rig::new(1, true, Some(ms(2)));
    let replayed = rig.checks.targets[&0].nonce;
    rig.time_to_fail(Suspicion::Silence);
    rig.checks.on_answer(rig.now, replayed);
    assert!(rig.checks.failure(&0).is_some());
}

#[test]
fn only_a_repeated_check_names_the_nonces_that_may_be_half_open() {
    let mut rig = Rig::new(1, true, Some(ms(2)));
    let earlier = rig.checks.targets[&0].nonce;
    rig.round_trip = None;
    rig.checks.suspect(rig.now, 0, Suspicion::Silence);

    rig.run(ms(1));
    assert_eq!(rig.checks.repeated_nonces(&0), None);
    rig.run(PATIENCE / 2);
    assert_eq!(rig.checks.repeated_nonces(&0), Some([rig.checks.targets[&0].nonce, earlier]));
}

#[test]
fn a_refuted_error_makes_further_ones_count_as_silence() {
    let mut rig = Rig::new(1, false, Some(ms(2)));
    rig.checks.suspect(rig.now, 0, Suspicion::Error);
    rig.run(ms(100));
    assert_eq!(rig.time_to_fail(Suspicion::Error), PATIENCE + MARGIN);
}

#[test]
fn a_refusal_counts_only_for_a_check_that_was_sent() {
    let mut rig = Rig::new(1, true, Some(ms(2)));
    rig.checks.on_refusal(rig.now, 0);
    assert_eq!(rig.checks.failure(&0), None);
    rig.checks.suspect(rig.now, 0, Suspicion::Error);
    rig.run(ms(1));
    rig.checks.on_refusal(rig.now, 0);
    assert_eq!(rig.checks.failure(&0), Some((Failure::Refused, rig.now)));
}

#[test]
fn a_target_that_has_never_answered_fails_only_if_it_must_answer() {
    for must_answer in [false, true] {
        let mut rig = Rig::new(1, must_answer, None);
        for _ in 0..100 {
            rig.checks.suspect(rig.now, 0, Suspicion::Silence);
            rig.run(ms(100));
        }
        assert_eq!(rig.has_failed, must_answer);
        assert!(must_answer || rig.sent == CHECKS_PER_SERIES as usize, "{} checks", rig.sent);
    }
}

#[test]
fn a_suspicion_overtakes_the_routine_checks_of_many_targets() {
    let mut rig = Rig::new(10_000, true, Some(ms(2)));
    assert!(rig.sent <= 100 + BURST as usize + 1, "{} checks in a second", rig.sent);
    assert_eq!(rig.time_to_fail(Suspicion::Error), PATIENCE_AFTER_ERROR + MARGIN);
}

proptest! {
    #[test]
    fn neither_suspicions_nor_stalls_of_the_switch_fail_a_live_target(
        round_trip in 1..400_u64,
        steps in prop::collection::vec((any::<bool>(), prop::option::of(0..2_000_u64), 1..400_u64), 1..12),
    ) {
        let mut rig = Rig::new(1, true, Some(ms(round_trip)));
        for (is_error, stall, time) in steps {
            rig.checks.suspect(rig.now, 0, if is_error { Suspicion::Error } else { Suspicion::Silence });
            rig.stalled_until = rig.stalled_until.max(rig.now + ms(stall.unwrap_or(0)));
            rig.run(ms(time));
        }
        rig.run(ms(3_000));
        prop_assert!(!rig.has_failed);
    }
}
