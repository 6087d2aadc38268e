//! Every event in every state.

use super::*;
use crate::bgp::message::MessageType::{Keepalive, Notification as Notify, RouteRefresh, Update};

#[derive(Debug, Clone, Copy)]
enum Event {
    /// All timers expire.
    Silence,
    ConnectionOpens,
    ConnectionEnds,
    Open,
    Message(MessageType, &'static [u8]),
    NotBgp,
    BfdDown,
    BfdUp,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Stay,
    To(State),
    /// The session ends with a NOTIFICATION.
    End(u8, u8),
    /// The connection is closed without one.
    Close,
}

use Outcome::{Close, End, Stay, To};
use State::{Connect, Established, Idle, OpenConfirm, OpenSent};

const STATES: [State; 5] = [Idle, Connect, OpenSent, OpenConfirm, Established];
#[rustfmt::skip]
const TABLE: [(Event, [Outcome; 5]); 12] = [
    // event                                Idle           Connect       OpenSent          OpenConfirm      Established
    (Event::Silence,                       [To(Connect),  Close,        End(4, 0),        End(4, 0),       End(4, 0)]),
    (Event::ConnectionOpens,               [To(OpenSent), To(OpenSent), Stay,             Stay,            Stay]),
    (Event::ConnectionEnds,                [Stay,         Close,        Close,            Close,           Close]),
    (Event::Open,                          [Stay,         Stay,         To(OpenConfirm),  End(5, 2),       End(5, 3)]),
    (Event::Message(Keepalive, &[]),       [Stay,         Stay,         End(5, 1),        To(Established), Stay]),
    (Event::Message(Update, &[0; 4]),      [Stay,         Stay,         End(5, 1),        End(5, 2),       Stay]),
    (Event::Message(RouteRefresh, &[0, 1, 0, 1]), [Stay,  Stay,         End(5, 1),        End(5, 2),       Stay]),
    (Event::Message(Notify, &[6, 2]),      [Stay,         Stay,         Close,            Close,           Close]),
    (Event::Message(Notify, &[4, 0]),      [Stay,         Stay,         Close,            Close,           Close]),
    (Event::NotBgp,                        [Stay,         Stay,         End(1, 1),        End(1, 1),       End(1, 1)]),
    (Event::BfdDown,                       [Stay,         Close,        End(6, 10),       End(6, 10),      End(6, 10)]),
    (Event::BfdUp,                         [To(Connect),  Stay,         Stay,             Stay,            Stay]),
];

#[test]
fn each_event_has_its_outcome_in_each_state() {
    for (event, outcomes) in TABLE {
        for (state, expected) in STATES.into_iter().zip(outcomes) {
            let mut session = session_in(state, gateway());
            apply(event, &mut session);
            assert_eq!(outcome(state, &mut session), expected, "{event:?} in {state}");
            assert_eq!(session.next_action(), None, "{event:?} in {state}");
        }
    }
}

fn apply(event: Event, session: &mut Session) {
    match event {
        Event::Silence => session.tick(START + Duration::from_secs(60)),
        Event::ConnectionOpens => session.connected(START),
        Event::ConnectionEnds => session.failed(START, SessionError::Closed),
        Event::Open => session.received(START, &open_bytes(&router_open())),
        Event::Message(kind, body) => session.received(START, &message_bytes(kind, body)),
        Event::NotBgp => session.received(START, b"HTTP/1.1 400 Bad Request\r\n"),
        Event::BfdDown => session.path_down(START),
        Event::BfdUp => session.path_up(START),
    }
}

fn outcome(before: State, session: &mut Session) -> Outcome {
    if session.state() == Connect && before == Idle {
        assert_eq!(session.next_action(), Some(Action::Connect));
    }
    match session.state() {
        state if state == before => Stay,
        Idle => match closing_notification(session) {
            Some(Notification { code, subcode, .. }) => End(code, subcode),
            None => Close,
        },
        state => To(state),
    }
}
