//! Keepalives, hold time and delays between attempts.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// The delays before the next attempts, if all end with an error.
fn delays(count: usize, fail: impl Fn(&mut Session, Duration)) -> Vec<Duration> {
    let mut session = Session::new(gateway(), START, 7);
    let mut now = START;
    let mut list = Vec::new();
    for _ in 0..count {
        session.tick(now);
        fail(&mut session, now);
        let next = session.deadline().unwrap();
        list.push(next - now);
        now = next;
    }
    list
}

fn are_within(delays: &[Duration], seconds: &[u32]) -> bool {
    delays.len() == seconds.len()
        && delays.iter().zip(seconds).all(|(delay, most)| (SECOND * *most * 3 / 4..=SECOND * *most).contains(delay))
}

#[test]
fn an_unreachable_neighbour_is_tried_every_second_then_every_five() {
    let delays = delays(12, |session, now| session.failed(now, SessionError::Connect("refused".into())));
    assert!(are_within(&delays, &[1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 5, 5]), "{delays:?}");
}

#[test]
fn endless_rejection_is_tried_once_a_minute() {
    let delays = delays(9, |session, now| {
        session.connected(now);
        session.received(now, &open_bytes(&router_open()));
        session.received(now, &message_bytes(MessageType::Keepalive, &[]));
        session.received(now, &message_bytes(MessageType::Notification, &[6, 1]));
    });
    assert!(are_within(&delays, &[1, 2, 4, 8, 16, 32, 60, 60, 60]), "{delays:?}");
}

#[test]
fn a_cease_because_of_bfd_is_no_rejection() {
    let bfd_down = message_bytes(MessageType::Notification, &[6, 10]);
    let delays = delays(4, |session, now| {
        session.connected(now);
        session.received(now, &bfd_down);
    });
    assert!(are_within(&delays, &[1, 1, 1, 1]), "{delays:?}");

    let mut session = session_in(State::Established, gateway());
    session.received(START, &bfd_down);
    session.path_up(START);
    assert_eq!(session.state(), State::Connect);
}

#[test]
fn a_session_that_lasted_resets_the_delay() {
    for (lasted, longest) in [(29, 5), (30, 1)] {
        let mut session = Session::new(gateway(), START, 7);
        let mut now = START;
        for _ in 0..10 {
            session.tick(now);
            session.failed(now, SessionError::ConnectTimeout);
            now = session.deadline().unwrap();
        }
        session.tick(now);
        session.connected(now);
        session.received(now, &open_bytes(&router_open()));
        session.received(now, &message_bytes(MessageType::Keepalive, &[]));
        now += lasted * SECOND;
        session.failed(now, SessionError::Closed);
        assert!(are_within(&[session.deadline().unwrap() - now], &[longest]), "after {lasted} s");
    }
}

#[test]
fn keepalives_are_sent_at_a_third_of_the_shorter_hold_time() {
    let mut session = session_in(State::Established, gateway());
    session.announce(START, announcement(&[]));
    take_output(&mut session);
    let mut now = START;
    for _ in 0..20 {
        let next = session.deadline().unwrap();
        assert!((SECOND * 9 / 4..=SECOND * 3).contains(&(next - now)));
        now = next;
        session.received(now, &message_bytes(MessageType::Keepalive, &[]));
        session.tick(now);
        assert_eq!(messages(&take_output(&mut session))[0], (MessageType::Keepalive, vec![]));
    }
    session.tick(now + 9 * SECOND);
    assert!(is_error(&session, &SessionError::HoldTimer));
}

#[test]
fn without_a_hold_time_a_silent_session_lasts() {
    let mut session = session_in(State::OpenSent, gateway());
    session.received(START, &open_bytes(&Open { hold_s: 0, ..router_open() }));
    session.received(START, &message_bytes(MessageType::Keepalive, &[]));
    session.announce(START, announcement(&[]));
    take_output(&mut session);
    assert_eq!((session.state(), session.deadline()), (State::Established, None));
}

#[test]
fn a_neighbour_that_bfd_reaches_again_is_tried_at_once() {
    let mut session = session_in(State::Established, gateway());
    session.path_down(START);
    assert_eq!(closing_notification(&mut session), Some(Notification::new(6, 10, &[])));
    session.path_up(START);
    assert_eq!(session.next_action(), Some(Action::Connect));

    let mut rejected = session_in(State::OpenSent, gateway());
    rejected.received(START, &open_bytes(&Open { speaker_as: 1, ..router_open() }));
    rejected.path_up(START);
    assert_eq!(rejected.state(), State::Idle);
}

#[test]
fn the_first_attempt_waits_for_bfd_but_only_a_part_of_the_restart_time() {
    for (restart_s, patience_ms) in [(60, 3000), (10, 2500), (1, 250), (0, 0)] {
        let mut session = Session::new(SessionConfig { restart_s, ..gateway() }, START, 1);
        session.await_path(START);
        assert_eq!(session.deadline(), Some(START + Duration::from_millis(patience_ms)));
    }
}

#[test]
fn the_first_attempt_gives_the_neighbour_time_to_hear_of_the_former_bfd_session() {
    for (restart_s, pause_ms) in [(60, 500), (1, 250)] {
        let mut session = Session::new(SessionConfig { restart_s, ..gateway() }, START, 1);
        session.await_path(START);
        session.path_up(START);
        assert_eq!(session.next_action(), None);

        let due = START + Duration::from_millis(pause_ms);
        assert_eq!(session.deadline(), Some(due));
        session.tick(due);
        assert_eq!(session.next_action(), Some(Action::Connect));
    }
}

#[test]
fn routes_of_a_neighbour_that_restarts_stay_for_its_restart_time() {
    let (_, mut router) = connected_pair(gateway(), router());
    router.failed(START, SessionError::Closed);
    assert_eq!(router.kept_after_end(), Some(10 * SECOND));

    let (_, mut router) = connected_pair(gateway(), super::router());
    router.received(START, &message_bytes(MessageType::Notification, &[6, 2]));
    assert_eq!(router.kept_after_end(), None);
}
