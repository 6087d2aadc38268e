use proptest::prelude::*;

use super::*;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const PATIENCE: Patience = Patience { suspect_after: Duration::from_millis(300), dead_after: Duration::from_secs(4) };

fn asked_at(time: Duration) -> Liveness {
    let mut liveness = Liveness::new(PATIENCE);
    liveness.asked(time);
    liveness
}

#[test]
fn silence_counts_from_the_first_unanswered_request() {
    let mut liveness = asked_at(SECOND);
    liveness.asked(1200 * MS);

    assert_eq!(liveness.verdict(1299 * MS), Verdict::Alive);
    assert_eq!(liveness.deadline(1299 * MS), Some(1300 * MS));
    assert_eq!(liveness.verdict(1300 * MS), Verdict::Suspect);
    assert_eq!(liveness.deadline(1300 * MS), Some(5 * SECOND));
    assert_eq!(liveness.verdict(5 * SECOND), Verdict::Dead);
    assert_eq!(liveness.deadline(5 * SECOND), None);
}

#[test]
fn nobody_is_silent_without_being_asked() {
    assert_eq!(Liveness::new(PATIENCE).verdict(1000 * SECOND), Verdict::Alive);
}

#[test]
fn a_near_miss_widens_the_margin() {
    let mut liveness = asked_at(Duration::ZERO);
    liveness.heard(200 * MS);
    liveness.asked(200 * MS);
    assert_eq!(liveness.deadline(200 * MS), Some(200 * MS + 2 * 200 * MS + PATIENCE.suspect_after));
}

#[test]
fn a_restart_of_the_other_side_delays_no_later_suspicion() {
    let mut liveness = asked_at(Duration::ZERO);
    liveness.answered(2 * SECOND, Duration::ZERO);
    assert_eq!(liveness.verdict(2 * SECOND), Verdict::Alive);

    liveness.asked(2 * SECOND);
    assert_eq!(liveness.deadline(2 * SECOND), Some(2 * SECOND + PATIENCE.suspect_after));
}

#[test]
fn an_answer_without_a_number_teaches_a_slow_path_but_not_a_break() {
    for (waited, margin) in [(2 * SECOND, 4 * SECOND), (60 * SECOND, Duration::ZERO)] {
        let mut liveness = asked_at(Duration::ZERO);
        liveness.answered_any(waited);
        assert_eq!(liveness.response_time().margin(waited), margin);
    }
}

#[test]
fn a_stall_of_the_judge_is_no_silence() {
    let mut liveness = asked_at(Duration::ZERO);
    liveness.woke(60 * SECOND, 100 * MS);
    assert_eq!(liveness.verdict(60 * SECOND), Verdict::Alive);
    assert_eq!(liveness.deadline(60 * SECOND), Some(60 * SECOND + 200 * MS));
}

#[test]
fn a_stall_does_not_undo_a_verdict() {
    let mut liveness = asked_at(Duration::ZERO);
    liveness.woke(60 * SECOND, SECOND);
    assert_eq!(liveness.verdict(60 * SECOND), Verdict::Suspect);
}

#[test]
fn a_judge_that_is_always_late_suspects_nobody() {
    let mut liveness = asked_at(Duration::ZERO);
    let mut now = Duration::ZERO;
    for _ in 0..100 {
        let due = liveness.deadline(now).unwrap();
        now = due + 100 * MS;
        liveness.woke(now, due);
        assert_eq!(liveness.verdict(now), Verdict::Alive);
    }
}

#[test]
fn repetitions_back_off_within_their_bounds() {
    let liveness = asked_at(Duration::ZERO);
    let bounds = Backoff { min: 75 * MS, max: SECOND };
    let interval_ms = |silent_ms: u32| liveness.retry_interval(silent_ms * MS, bounds).as_millis();
    assert_eq!([0, 300, 1_000, 60_000].map(interval_ms), [75, 75, 250, 1_000]);
}

proptest! {
    /// A request every 80 ms, on a path whose round trip jumps.
    #[test]
    fn no_round_trip_of_up_to_three_seconds_is_death_and_a_steady_one_is_no_suspicion(
        round_trips in prop::collection::vec(0..3_000_u32, 1..6),
    ) {
        const PHASE: u32 = 8_000;
        let mut liveness = Liveness::new(PATIENCE);
        let mut in_flight = Vec::new();
        for (phase, round_trip) in (0..).zip(round_trips) {
            for step in (0..PHASE).step_by(10) {
                let now = (phase * PHASE + step) * MS;
                if step % 80 == 0 {
                    liveness.asked(now);
                    in_flight.push(now..now + round_trip * MS);
                }
                for answer in in_flight.extract_if(.., |answer| answer.end <= now) {
                    liveness.answered(now, now - answer.start);
                }

                let worst = if step > 3_100 { Verdict::Alive } else { Verdict::Suspect };
                prop_assert!(liveness.verdict(now) <= worst);
            }
        }
    }
}
