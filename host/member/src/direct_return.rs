//! Finds out whether the network forwards a server's packets with the group's address as their source, as direct server
//! return (DSR) needs. The daemon asks this module which request to send next. No IO, no clock.
//!
//! The test is the request to join itself, which is sent from the group's address. If those get no answer while
//! requests from the server's own address do, the server falls back to SNAT: the gateway translates the addresses.
//!
//! A *standby* request is such a request from the server's own address. It shows that the gateway is alive, without
//! changing an existing membership to SNAT. The states are the kinds of the next request:
//!
//! ```text
//!            unanswered                 answered several times,
//!   Direct ─────────────▶ Standby ───── and Direct never in between ─────▶ Translated
//!     ▲ ▲                    │                                                 │
//!     │ └─ answered or not ──┘                                                 │
//!     └──────────────────────────────── now and then ──────────────────────────┘
//! ```
//!
//! Silence alone proves nothing, because the controller may be restarting, and a change to SNAT ends the server's
//! connections.

use std::time::Duration;

use crate::core::{Answer, MemberCore, RequestKind};

/// Unanswered direct requests before the first standby request. Gateways of earlier releases take that for a change to
/// SNAT, so it is not sent at once.
const MAX_TIMEOUTS: u32 = 4;
/// The same while no direct request has ever been answered.
const MAX_TIMEOUTS_AT_START: u32 = 2;
/// Answered standby requests without an answered direct one, after which the network counts as dropping.
const MAX_STANDBY_ANSWERS: u32 = 10;
/// The same while no direct request has ever been answered.
const MAX_STANDBY_ANSWERS_AT_START: u32 = 4;
/// Renewals with SNAT between two direct requests: half a minute.
const RENEWALS_BETWEEN_TRIES: u32 = 40;

/// A kind of request to join.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Request {
    /// From the group's address.
    #[default]
    Direct,
    /// From the server's own address. It only renews the lease of an existing member. A new server becomes a member,
    /// because gateways accept packets from the group's address only while the group has members. It is a *backup*,
    /// which gets clients only if there is no other member.
    Standby,
    /// From the server's own address, for SNAT.
    Translated,
}

/// The requests of a server that wants DSR.
#[derive(Debug, Default)]
pub struct DirectReturn {
    /// The kind of the next request. Until `on_answer`, also that of the request whose result is awaited.
    next: Request,
    /// Whether a direct request has ever been answered.
    has_ever_worked: bool,
    /// Whether the network counts as dropping direct requests.
    is_dropped: bool,
    /// Consecutive unanswered direct requests.
    timeouts: u32,
    /// Answered standby requests among them.
    standby_answers: u32,
    /// Renewals with SNAT since the last direct request.
    renewals: u32,
}

impl DirectReturn {
    /// The most requests until one has a result, if the gateway answers all that reach it and challenges each.
    ///
    /// A *challenge* is an answer that demands the request again, with a cookie. After the first timeouts, each round
    /// takes three requests: a standby one, its repetition, and an unanswered direct one. The join with SNAT takes two.
    pub const MAX_REQUESTS: u32 = MAX_TIMEOUTS + 3 * MAX_STANDBY_ANSWERS + 2;

    /// Whether the next request has to be sent from the group's address.
    pub fn is_from_group(&self) -> bool {
        self.next == Request::Direct
    }

    /// Whether the server has fallen back to SNAT.
    pub fn is_dropped(&self) -> bool {
        self.is_dropped
    }

    /// The next request, as in [`MemberCore::ask`].
    pub fn ask(&self, core: &mut MemberCore, unix: Duration, nonce: u64) -> Vec<u8> {
        match self.next {
            Request::Direct => core.ask_direct(unix, nonce),
            Request::Standby => core.ask_standby(unix, nonce),
            Request::Translated => core.ask(unix, nonce, false),
        }
    }

    /// Notes which request an answer belongs to, before [`on_answer`](Self::on_answer). On a slow link it is not
    /// the last one.
    pub fn note_answered(&mut self, core: &MemberCore) {
        match core.last_answered.map(|request| request.what) {
            Some(RequestKind::Direct) => self.next = Request::Direct,
            Some(RequestKind::Standby) => self.next = Request::Standby,
            Some(RequestKind::Join) => self.next = Request::Translated,
            Some(RequestKind::Leave) | None => {}
        }
    }

    /// Whether the next request is a standby request. Its timeout would start the test again.
    pub fn is_standby(&self) -> bool {
        self.next == Request::Standby
    }

    /// Handles the answer to a request of the kind `next`, `None` after a timeout. Returns what it means for the
    /// membership.
    pub fn on_answer(&mut self, answer: Option<Answer>) -> Option<Answer> {
        match (self.next, &answer) {
            (Request::Direct, Some(_)) => *self = Self { has_ever_worked: true, ..Self::default() },
            (Request::Direct, None) => self.on_direct_timeout(),

            // The gateway is alive, so another direct request follows at once.
            (Request::Standby, Some(Answer::Joined(_))) => {
                self.standby_answers += 1;
                self.next = Request::Direct;
                return Some(Answer::Again);
            }
            // The gateway is away, so the missing answers have proved nothing.
            (Request::Standby, None) => *self = Self { has_ever_worked: self.has_ever_worked, ..Self::default() },

            (Request::Translated, Some(Answer::Joined(_))) => {
                self.renewals = (self.renewals + 1) % RENEWALS_BETWEEN_TRIES;
                if self.renewals == 0 {
                    self.next = Request::Direct;
                }
            }
            (Request::Standby | Request::Translated, _) => {}
        }
        answer
    }

    fn on_direct_timeout(&mut self) {
        let max_timeouts = if self.has_ever_worked { MAX_TIMEOUTS } else { MAX_TIMEOUTS_AT_START };
        let max_standby_answers = if self.has_ever_worked { MAX_STANDBY_ANSWERS } else { MAX_STANDBY_ANSWERS_AT_START };

        self.timeouts = self.timeouts.saturating_add(1);
        if self.standby_answers >= max_standby_answers {
            self.is_dropped = true;
        }

        // A server with SNAT returns to it after a single unanswered try.
        if self.is_dropped {
            self.next = Request::Translated;
        } else if self.timeouts >= max_timeouts {
            self.next = Request::Standby;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOINED: Answer = Answer::Joined(Duration::from_secs(3));

    /// Sends requests to a gateway that answers some kinds, until the server has joined. Returns the last one.
    fn join(path: &mut DirectReturn, answered: &[Request]) -> Option<Request> {
        (0..DirectReturn::MAX_REQUESTS).find_map(|_| {
            let request = path.next;
            (path.on_answer(answered.contains(&request).then_some(JOINED)) == Some(JOINED)).then_some(request)
        })
    }

    const ALL: [Request; 3] = [Request::Direct, Request::Standby, Request::Translated];

    #[test]
    fn no_outage_of_the_gateway_causes_snat() {
        for lost in 0..50 {
            let mut path = DirectReturn::default();
            for _ in 0..2 * MAX_STANDBY_ANSWERS {
                (0..lost).for_each(|_| assert_eq!(path.on_answer(None), None));
                assert_eq!(join(&mut path, &ALL), Some(Request::Direct), "after {lost} lost requests");
            }
        }
    }

    #[test]
    fn snat_lasts_as_long_as_the_network_drops_direct_requests() {
        let mut path = DirectReturn::default();
        for _ in 0..2 {
            for _ in 0..3 * RENEWALS_BETWEEN_TRIES {
                assert_eq!((join(&mut path, &ALL[1..]), path.is_dropped()), (Some(Request::Translated), true));
            }
            let last = (0..=RENEWALS_BETWEEN_TRIES).map(|_| join(&mut path, &ALL)).last();
            assert_eq!((last, path.is_dropped()), (Some(Some(Request::Direct)), false));
        }
    }
}
