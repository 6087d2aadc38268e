use super::*;

const HEALTHY: Conditions = Conditions {
    owns_gateway: true,
    is_connected: true,
    is_programmed: true,
    has_link: true,
    has_next_hop: true,
    is_drained: false,
    shuts_down: false,
};
const DISCONNECTED: Conditions = Conditions { is_connected: false, is_programmed: false, ..HEALTHY };
const DRAINED: Conditions = Conditions { is_drained: true, ..HEALTHY };

/// Number of the first test frame, so that the numbers wrap.
const FIRST: u32 = u32::MAX - 2;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A gateway whose controller is called exactly when it is due.
struct Gateway {
    health: Health,
    now: u64,
    conditions: Conditions,
    /// Whether test frames come back.
    returns_frames: bool,
    /// Whether the switch answers by P4Runtime.
    answers_calls: bool,
    /// Each new state with its time in ms.
    states: Vec<(u64, State)>,
}

impl Gateway {
    fn new() -> Self {
        let health = Health::new(ms(0), Some(FIRST));
        Self {
            health,
            now: 0,
            conditions: DISCONNECTED,
            returns_frames: true,
            answers_calls: false,
            states: Vec::new(),
        }
    }

    /// A gateway that has announced its prefixes since 0 ms.
    fn announced() -> Self {
        let mut gateway = Self::new();
        gateway.set(HEALTHY);
        assert_eq!(std::mem::take(&mut gateway.states), [(0, State::Announced)]);
        gateway
    }

    fn tick(&mut self) -> u64 {
        let mut step = self.health.tick(ms(self.now), &self.conditions);
        if let Some(sequence) = step.test_frame {
            if self.returns_frames {
                self.health.on_test_frame(sequence);
            }
            if self.answers_calls && self.health.is_switch_in_doubt() {
                self.health.on_api_answer();
            }
            step = self.health.tick(ms(self.now), &self.conditions);
        }
        if self.states.last().map(|(_, state)| *state) != Some(self.health.state()) {
            self.states.push((self.now, self.health.state()));
        }
        step.due.map_or(u64::MAX, |due| due.as_millis() as u64)
    }

    fn has_low_preference(&self) -> bool {
        matches!(self.health.announcement(&BTreeSet::new()), Announcement::Prefixes { draining: true, .. })
    }

    fn set(&mut self, conditions: Conditions) {
        self.conditions = conditions;
        self.tick();
    }

    fn run_until(&mut self, end: u64) {
        let mut due = self.tick();
        while due <= end {
            assert!(due > self.now, "a deadline in the past: {due} ms at {} ms", self.now);
            self.now = due;
            due = self.tick();
        }
        self.now = end;
        self.tick();
    }
}

#[test]
fn prefixes_are_withdrawn_at_once_by_each_fault_and_return_after_three_seconds() {
    for (fault, conditions) in [
        (Fault::NotOwner, Conditions { owns_gateway: false, ..HEALTHY }),
        (Fault::Disconnected, DISCONNECTED),
        (Fault::NotProgrammed, Conditions { is_programmed: false, ..HEALTHY }),
        (Fault::NoLink, Conditions { has_link: false, ..HEALTHY }),
        (Fault::NoNextHop, Conditions { has_next_hop: false, ..HEALTHY }),
    ] {
        let mut gateway = Gateway::announced();
        gateway.run_until(1_000);
        gateway.set(conditions);
        assert_eq!(gateway.health.reason(), fault.to_string());
        gateway.run_until(1_050);
        gateway.set(HEALTHY);
        assert!(gateway.health.reason().starts_with("announced again after 3 s without a fault; the last one: "));
        gateway.run_until(9_000);
        let states = [(0, State::Announced), (1_000, State::Withdrawn), (4_050, State::Announced)];
        assert_eq!(gateway.states, states, "{fault}");
        assert_eq!(gateway.health.reason(), "");
    }
}

#[test]
fn a_frozen_switch_loses_its_preference_after_three_lost_test_frames_and_its_prefixes_after_three_seconds() {
    let mut gateway = Gateway::announced();
    gateway.run_until(1_010);
    // The frame of 1000 ms has come back; those of 1100, 1200 and 1300 ms are lost.
    gateway.returns_frames = false;
    gateway.run_until(1_399);
    assert!(!gateway.has_low_preference());
    gateway.run_until(1_400);
    assert!(gateway.has_low_preference());

    gateway.run_until(5_000);
    assert_eq!(gateway.states, [(0, State::Announced), (4_100, State::Withdrawn)]);
    assert_eq!((gateway.health.reason(), gateway.health.lost_test_frames()), (Fault::Hangs.to_string(), 39));
    // It continues at 5 s, and the frame of 5100 ms comes back.
    gateway.returns_frames = true;
    gateway.run_until(9_000);
    assert_eq!(gateway.states[2..], [(8_100, State::Announced)]);
}

#[test]
fn a_false_alarm_ends_with_the_next_test_frame_and_earns_no_hold_down() {
    let mut gateway = Gateway::announced();
    for second in (1_000..60_000).step_by(3_000) {
        gateway.run_until(second);
        gateway.returns_frames = false;
        gateway.run_until(second + 2_000);
        assert!(gateway.has_low_preference());
        gateway.returns_frames = true;
        gateway.run_until(second + 2_100);
        assert!(!gateway.has_low_preference());
    }
    assert_eq!(gateway.states, [(0, State::Announced)]);
}

#[test]
fn a_switch_that_answers_calls_is_overloaded_at_first_and_stuck_after_ten_seconds() {
    let mut gateway = Gateway::announced();
    gateway.run_until(1_010);
    gateway.returns_frames = false;
    gateway.answers_calls = true;
    gateway.run_until(4_000);
    assert!(gateway.health.is_switch_overloaded() && !gateway.has_low_preference());

    gateway.run_until(20_000);
    assert_eq!(gateway.states, [(0, State::Announced), (11_100, State::Withdrawn)]);
}

#[test]
fn a_switch_is_overloaded_while_its_test_frames_are_late() {
    let mut gateway = Gateway::announced();
    let mut in_flight = Vec::new();
    for (times, delay, is_overloaded) in [(1..2_000, 20, false), (2_000..4_000, 250, true), (4_000..6_000, 20, false)] {
        for now in times {
            for (_, sequence) in in_flight.extract_if(.., |(arrival, _)| *arrival <= now) {
                gateway.health.on_test_frame(sequence);
            }
            let step = gateway.health.tick(ms(now), &HEALTHY);
            in_flight.extend(step.test_frame.map(|sequence| (now + delay, sequence)));
        }
        assert_eq!(gateway.health.is_switch_overloaded(), is_overloaded, "frames take {delay} ms");
    }
    assert_eq!(gateway.health.state(), State::Announced);
}

#[test]
fn two_lost_test_frames_in_a_row_withdraw_nothing() {
    let mut gateway = Gateway::announced();
    for second in 1..10 {
        gateway.returns_frames = true;
        gateway.run_until(second * 1_000 + 50);
        gateway.returns_frames = false;
        gateway.run_until(second * 1_000 + 250);
    }
    // The last one may still come back.
    assert_eq!((&gateway.states[..], gateway.health.lost_test_frames()), (&[(0, State::Announced)][..], 17));
}

#[test]
fn lost_test_frames_do_not_matter_while_the_switch_punts_other_frames() {
    let mut gateway = Gateway::announced();
    gateway.returns_frames = false;
    // A flood of forged probe replies uses up the rate at which they are punted.
    for now in (0..5_000).step_by(50) {
        gateway.run_until(now);
        gateway.health.on_packet_in();
    }
    assert_eq!(gateway.states, [(0, State::Announced)]);
    assert_eq!(gateway.health.lost_test_frames(), 48);
}

#[test]
fn a_program_that_returns_no_test_frames_is_not_taken_for_a_hung_switch() {
    let mut gateway = Gateway::new();
    gateway.returns_frames = false;
    gateway.set(HEALTHY);
    gateway.run_until(5_000);
    // A frame of the previous process.
    gateway.health.on_test_frame(FIRST.wrapping_sub(1));
    gateway.run_until(10_000);
    assert_eq!((&gateway.states[..], gateway.health.lost_test_frames()), (&[(0, State::Announced)][..], 0));
    // So is the program of the next session.
    gateway.returns_frames = true;
    gateway.run_until(11_000);
    gateway.set(DISCONNECTED);
    gateway.returns_frames = false;
    gateway.set(HEALTHY);
    gateway.run_until(30_000);
    assert_eq!(gateway.states[1..], [(11_000, State::Withdrawn), (14_000, State::Announced)]);
}

#[test]
fn a_controller_that_was_stalled_does_not_blame_the_switch() {
    let mut gateway = Gateway::announced();
    gateway.run_until(1_000);
    // Its timer ends before it reads the answers.
    gateway.returns_frames = false;
    for stall in 0..100 {
        gateway.now += 151 + 10 * stall;
        gateway.tick();
    }
    assert_eq!((&gateway.states[..], gateway.health.lost_test_frames()), (&[(0, State::Announced)][..], 0));
}

#[test]
fn a_gateway_that_flaps_is_withdrawn_for_up_to_a_minute_until_it_has_been_stable() {
    let mut gateway = Gateway::announced();
    let mut withdrawn_for = |stable_for: u64| {
        gateway.run_until(gateway.now + stable_for);
        gateway.set(DISCONNECTED);
        gateway.states.clear();
        gateway.set(HEALTHY);
        let began = gateway.now;
        while gateway.health.state() == State::Withdrawn {
            gateway.run_until(gateway.now + 100);
        }
        (gateway.now - began) / 1_000
    };
    assert_eq!([1_000; 7].map(&mut withdrawn_for), [3, 6, 12, 24, 48, 60, 60]);
    assert_eq!([299_900, 300_000, 1_000].map(&mut withdrawn_for), [60, 3, 6]);
}

#[test]
fn a_fault_during_the_wait_starts_it_again() {
    let mut gateway = Gateway::announced();
    gateway.run_until(1_000);
    gateway.set(DISCONNECTED);
    gateway.set(HEALTHY);
    gateway.run_until(3_900);
    gateway.set(DISCONNECTED);
    gateway.run_until(4_000);
    gateway.set(HEALTHY);
    gateway.run_until(20_000);
    assert_eq!(gateway.states[1..], [(1_000, State::Withdrawn), (7_000, State::Announced)]);
}

#[test]
fn neighbours_keep_their_routes_until_the_first_decision() {
    let prefixes = BTreeSet::from(["198.51.100.0/24".parse().unwrap()]);
    let none = Announcement::Prefixes { prefixes: BTreeSet::new(), draining: false };
    let mut restarted = Gateway::new();
    restarted.run_until(2_000);
    assert_eq!(restarted.health.announcement(&prefixes), Announcement::Undecided);
    restarted.set(HEALTHY);
    assert_eq!(restarted.states, [(0, State::Starting), (2_000, State::Announced)]);
    let all = Announcement::Prefixes { prefixes: prefixes.clone(), draining: false };
    assert_eq!(restarted.health.announcement(&prefixes), all);

    let mut without_switch = Gateway::new();
    without_switch.run_until(12_000);
    assert_eq!(without_switch.states, [(0, State::Starting), (10_000, State::Withdrawn)]);
    assert_eq!(without_switch.health.announcement(&prefixes), none);
    without_switch.set(HEALTHY);
    without_switch.run_until(20_000);
    assert_eq!(without_switch.states[2..], [(15_000, State::Announced)]);

    let mut drained = Gateway::new();
    drained.run_until(1_000);
    drained.set(DRAINED);
    assert_eq!((drained.health.state(), drained.health.announcement(&prefixes)), (State::Withdrawn, none));
    drained.set(HEALTHY);
    assert_eq!(drained.health.state(), State::Announced, "a start is no fault");
}

#[test]
fn a_drained_gateway_has_a_low_preference_for_five_seconds_and_returns_at_once() {
    let prefixes = BTreeSet::from(["198.51.100.0/24".parse().unwrap()]);
    let mut gateway = Gateway::announced();
    gateway.run_until(1_000);
    gateway.set(DRAINED);
    let low = Announcement::Prefixes { prefixes: prefixes.clone(), draining: true };
    assert_eq!(gateway.health.announcement(&prefixes), low);
    gateway.run_until(7_000);
    assert_eq!(gateway.health.reason(), "an operator drains the gateway");
    gateway.set(HEALTHY);
    gateway.run_until(8_000);
    gateway.set(DRAINED);
    gateway.run_until(9_000);
    gateway.set(HEALTHY);
    let states = [
        (0, State::Announced),
        (1_000, State::Draining),
        (6_000, State::Withdrawn),
        (7_000, State::Announced),
        (8_000, State::Draining),
        (9_000, State::Announced),
    ];
    assert_eq!(gateway.states, states);
}

#[test]
fn a_fault_while_draining_withdraws_the_prefixes_for_good() {
    let mut gateway = Gateway::announced();
    gateway.run_until(1_000);
    gateway.set(DRAINED);
    gateway.run_until(2_000);
    gateway.set(Conditions { has_link: false, ..DRAINED });
    assert_eq!(gateway.health.reason(), "an operator drains the gateway; no WAN port has a link");
    gateway.set(DRAINED);
    gateway.run_until(20_000);
    assert_eq!(gateway.states[1..], [(1_000, State::Draining), (2_000, State::Withdrawn)]);
    gateway.set(HEALTHY);
    assert_eq!(gateway.health.state(), State::Announced, "it was healthy for longer than necessary");
}

#[test]
fn without_test_frames_there_is_nothing_to_do_until_something_changes() {
    let mut health = Health::new(ms(0), None);
    assert_eq!(health.tick(ms(0), &HEALTHY), Step { test_frame: None, due: None });
    assert_eq!(health.state(), State::Announced);
}
