use super::*;

const INTERVAL: Duration = Duration::from_millis(100);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn session() -> Session {
    Session::new(INTERVAL, NonZeroU32::new(1).unwrap())
}

/// A packet of a neighbour with an interval of 100 ms.
fn packet(state: State) -> Packet {
    Packet {
        diagnostic: Diagnostic::NONE,
        state,
        poll: false,
        is_final: false,
        demand: false,
        detect_multiplier: NonZeroU8::new(3).unwrap(),
        own_discriminator: NonZeroU32::new(2).unwrap(),
        your_discriminator: NonZeroU32::new(1),
        desired_min_tx: INTERVAL,
        required_min_rx: INTERVAL,
    }
}

/// Sends everything that is due.
fn drain(session: &mut Session, now: Duration) -> Vec<Packet> {
    std::iter::from_fn(|| session.poll(now, 25)).collect()
}

/// A session that is up since 0 ms. Its Poll Sequence has ended, and nothing is due.
fn up() -> Session {
    let mut session = session();
    session.receive(ms(0), &packet(State::Init));
    session.receive(ms(0), &Packet { is_final: true, ..packet(State::Up) });
    assert_eq!(drain(&mut session, ms(0)).len(), 1);
    session
}

#[test]
fn every_state_changes_as_in_rfc_5880_section_6_8_6() {
    use State::{AdminDown, Down, Init, Up};
    let states = [AdminDown, Down, Init, Up];
    // A row for each local state, a column for each received one.
    let table = [
        (AdminDown, [AdminDown, AdminDown, AdminDown, AdminDown]),
        (Down, [Down, Init, Up, Down]),
        (Init, [Down, Init, Up, Up]),
        (Up, [Down, Down, Up, Up]),
    ];
    for (local, row) in table {
        for (received, expected) in states.into_iter().zip(row) {
            let next = transition(local, received).map_or(local, |(state, _)| state);
            assert_eq!(next, expected, "{local}, received {received}");
        }
    }
}

#[test]
fn silence_for_the_detection_time_ends_a_session() {
    for (received, before) in [(State::Down, State::Init), (State::Init, State::Up)] {
        let mut session = session();
        session.receive(ms(50), &packet(received));
        drain(&mut session, ms(349));
        assert_eq!(session.state(), before);
        let sent = drain(&mut session, ms(350));
        assert_eq!((session.state(), session.diagnostic()), (State::Down, Diagnostic::DETECTION_TIME_EXPIRED));
        // The neighbour may come back with another discriminator.
        assert_eq!((sent.len(), sent[0].your_discriminator, sent[0].poll), (1, None, false));
    }
}

#[test]
fn a_packet_that_waited_in_the_socket_keeps_the_session_up() {
    let mut session = up();
    // This process was suspended for a second. It handles the socket first.
    session.receive(ms(1000), &packet(State::Up));
    drain(&mut session, ms(1000));
    assert_eq!(session.state(), State::Up);
}

#[test]
fn packets_are_slow_until_the_session_is_up() {
    let mut session = session();
    let first = drain(&mut session, ms(0));
    assert_eq!((first.len(), first[0].desired_min_tx, first[0].required_min_rx), (1, ms(1000), INTERVAL));
    assert_eq!(session.deadline(), Some(ms(1000)));

    session.receive(ms(10), &packet(State::Init));
    let first = drain(&mut session, ms(10));
    // New intervals are confirmed by a Poll Sequence.
    assert_eq!((first.len(), first[0].state, first[0].desired_min_tx), (1, State::Up, INTERVAL));
    assert!(first[0].poll);
    assert_eq!(session.deadline(), Some(ms(110)));
    assert!(drain(&mut session, ms(110))[0].poll);
    session.receive(ms(120), &Packet { is_final: true, ..packet(State::Up) });
    assert!(!drain(&mut session, ms(210))[0].poll);
}

#[test]
fn a_poll_is_answered_at_once_and_only_by_a_final_packet() {
    let mut session = up();
    session.receive(ms(10), &Packet { poll: true, ..packet(State::Up) });
    assert_eq!(session.deadline(), Some(Duration::ZERO));
    let answers = drain(&mut session, ms(10));
    assert_eq!(answers.len(), 1);
    assert!(answers[0].is_final && !answers[0].poll);
    // The periodic packet is not postponed.
    assert_eq!(session.deadline(), Some(ms(100)));
}

#[test]
fn many_polls_between_two_calls_get_one_answer() {
    let mut session = up();
    for _ in 0..1000 {
        session.receive(ms(10), &Packet { poll: true, ..packet(State::Up) });
    }
    assert_eq!(drain(&mut session, ms(10)).len(), 1);
}

#[test]
fn the_longer_interval_of_both_ends_applies() {
    let mut session = up();
    // The neighbour receives at most a packet every 300 ms, and sends one every 500 ms.
    session.receive(ms(10), &Packet { required_min_rx: ms(300), desired_min_tx: ms(500), ..packet(State::Up) });
    assert_eq!(session.deadline(), Some(ms(300)));
    drain(&mut session, ms(1509));
    assert_eq!(session.state(), State::Up);
    drain(&mut session, ms(1510));
    assert_eq!(session.state(), State::Down);
}

#[test]
fn a_neighbour_cannot_request_more_packets_than_configured() {
    let mut session = up();
    let us = Duration::from_micros(1);
    session.receive(ms(10), &Packet { required_min_rx: us, desired_min_tx: us, ..packet(State::Up) });
    assert_eq!(session.deadline(), Some(ms(100)));
    // Nor shorten the detection time.
    drain(&mut session, ms(309));
    assert_eq!(session.state(), State::Up);

    let mut eager = Session::new(Duration::ZERO, NonZeroU32::new(1).unwrap());
    eager.receive(ms(0), &Packet { required_min_rx: us, ..packet(State::Init) });
    drain(&mut eager, ms(0));
    assert_eq!(eager.deadline(), Some(MIN_INTERVAL));
}

#[test]
fn a_neighbour_can_stop_periodic_packets() {
    let detection = Some(ms(310));
    for quiet in [
        Packet { required_min_rx: Duration::ZERO, ..packet(State::Up) },
        // Demand mode (RFC 5880 §6.6)
        Packet { demand: true, ..packet(State::Up) },
    ] {
        let mut session = up();
        session.receive(ms(10), &quiet);
        assert_eq!(session.deadline(), detection);
        assert!(drain(&mut session, ms(200)).is_empty());
        // A change of the state is sent nevertheless.
        let sent = drain(&mut session, ms(310));
        assert_eq!((sent.len(), sent[0].state), (1, State::Down));
    }
}

#[test]
fn demand_mode_applies_after_the_poll_sequence() {
    let mut session = session();
    session.receive(ms(0), &packet(State::Init));
    session.receive(ms(0), &Packet { demand: true, ..packet(State::Up) });
    drain(&mut session, ms(0));
    assert!(drain(&mut session, ms(100))[0].poll);
    session.receive(ms(110), &Packet { demand: true, is_final: true, ..packet(State::Up) });
    assert!(drain(&mut session, ms(300)).is_empty());
}

#[test]
fn a_session_that_the_neighbour_disables_has_not_failed() {
    let mut session = up();
    session.receive(ms(10), &packet(State::AdminDown));
    assert_eq!(session.state(), State::AdminDown);
    assert_eq!(drain(&mut session, ms(10))[0].state, State::Down);
    // The neighbour ends its packets, then enables the session.
    drain(&mut session, ms(310));
    assert_eq!(session.state(), State::AdminDown);
    session.receive(ms(400), &packet(State::Down));
    assert_eq!(session.state(), State::Init);
}

#[test]
fn jitter_shortens_intervals_by_up_to_a_quarter() {
    let range = |multiplier| {
        let multiplier = NonZeroU8::new(multiplier).unwrap();
        let percent = (0..=u8::MAX).map(|random| jitter(multiplier, random));
        (percent.clone().min(), percent.max())
    };
    assert_eq!(range(3), (Some(75), Some(100)));
    assert_eq!(range(1), (Some(75), Some(90)));
}
