//! One next hop of either address family: when it is asked, and what its answers and its silence mean.
//!
//! ARP and IPv6 neighbour discovery share this state machine; the resolvers make the frames. The *held* station is the
//! one whose MAC address is in use.
//!
//! ```text
//!             answer               silent for the timeout               silent for `DEAD_AFTER` more
//!  Resolving ────────▶ Reachable ─────────────────────────▶ Unreachable ────────────────────────────▶ dead
//!                          ▲                                     │                                     │
//!                          └──────────────── answer ─────────────┴─────────────────────────────────────┘
//! ```
//!
//! A reachable next hop is asked by unicast, and by broadcast if it does not answer. Another station that answers a
//! broadcast is only a *candidate*: it replaces the held one if that stays silent.
//!
//! Silence has two stages, so that a short one moves flows but does not withdraw the gateway's anycast routes. *Dead*
//! is no `State` of its own, but a flag:
//!
//! | condition | `state` | `is_dead` | `mac` | gets flows | counts as a way out of the site |
//! | --- | --- | --- | --- | --- | --- |
//! | never answered | `Resolving` | any | `None` | no | no |
//! | reachable | `Reachable` | false | held | yes | yes |
//! | unreachable | `Unreachable` | false | the last one | as a last resort | yes |
//! | dead | `Unreachable` | true | the last one | IPv4: as a last resort; IPv6: no | no |
//!
//! Independently of that, the next hop is *paused* while its port is unusable: `next_request` is `None`, nothing is
//! asked, and the condition stays as it is.

use std::time::Duration;

use dmux_mechanisms::{Backoff, Liveness, Patience, Verdict};
use dmux_tables::PortId;
use dmux_wire::MacAddr;

use super::{ANSWER_TIMEOUT, REQUEST_INTERVAL, State, is_unicast};

/// A *round* is the requests that fit into the timeout after which a next hop is unreachable.
const REQUESTS_PER_ROUND: u8 = 4;
/// The first requests of a round go to the held MAC address only.
const UNICAST_REQUESTS: u8 = 2;
/// Requests after which a next hop that has never answered is absent. Those after the first round are a second apart.
const ABSENT_AFTER: u8 = REQUESTS_PER_ROUND + 4;
/// Time for which a next hop is unreachable before it counts as dead.
const DEAD_AFTER: Duration = Duration::from_secs(4);

/// What the requests of this process have shown of a next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// The time of its last answer.
    AnsweredAt(Duration),
    /// It has not answered yet, and it is too early for a verdict.
    Awaited,
    /// It has been asked for seconds, and has never answered.
    Absent,
}

/// The reason why a reply does not simply count.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReplyError {
    /// No request waits for it, or it shows a duplicate that was reported before.
    Unsolicited,
    /// Two stations answer for the address. `held` stays in use.
    Duplicate { held: MacAddr, other: MacAddr },
}

/// A next hop with an address of the type `A`.
#[derive(Debug, Clone)]
pub(super) struct Neighbour<A> {
    pub name: String,
    pub address: A,
    pub port: PortId,
    pub port_mac: MacAddr,
    /// The gateway's address at the port, from which requests are sent.
    pub own: A,
    pub mac: Option<MacAddr>,
    pub state: State,
    /// Start of the state.
    pub since: Duration,
    /// Time of its last answer to this process.
    pub answered_at: Option<Duration>,
    /// When to call [`Self::advance`]: for the next request, or earlier if the silence changes the verdict before.
    /// `None` while the port is unusable.
    pub next_call: Option<Duration>,
    /// Times the silence since the first unanswered request, and allows a margin for what recent answers took.
    liveness: Liveness,
    /// Set by a long silence, and cleared only by an answer. It is not derived from `liveness`, because a pause resets
    /// that.
    is_dead: bool,
    /// Requests since the last answer.
    unanswered_requests: u8,
    /// When to send the next request; `None` while the port is unusable.
    next_request: Option<Duration>,
    /// A different station that answered a broadcast. It replaces the held one if that stays silent.
    candidate: Option<MacAddr>,
    /// Two stations have answered for the address, and the caller was told. That happens only once.
    is_duplicate_reported: bool,
}

/// The silences after which a next hop is unreachable ("suspect") and dead.
fn patience(timeout: Duration) -> Patience {
    Patience { suspect_after: timeout, dead_after: timeout + DEAD_AFTER }
}

impl<A: Clone> Neighbour<A> {
    /// A next hop that has not been asked yet.
    pub fn new(name: String, address: A, port: PortId, port_mac: MacAddr, own: A) -> Self {
        Self {
            name,
            address,
            port,
            port_mac,
            own,
            mac: None,
            state: State::Resolving,
            since: Duration::ZERO,
            answered_at: None,
            next_call: None,
            liveness: Liveness::new(patience(ANSWER_TIMEOUT * u32::from(REQUESTS_PER_ROUND))),
            is_dead: false,
            unanswered_requests: 0,
            next_request: None,
            candidate: None,
            is_duplicate_reported: false,
        }
    }

    /// Sets the silence after which the next hop is unreachable.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.liveness.patience = patience(timeout);
    }

    /// Takes over what an earlier configuration has learned about the same station.
    pub fn inherit(&mut self, earlier: &Self) {
        let patience = self.liveness.patience;
        *self = Self { name: self.name.clone(), port_mac: self.port_mac, own: self.own.clone(), ..earlier.clone() };
        self.liveness.patience = patience;
    }

    /// The state and the MAC address. Callers compare them to notice a change.
    pub fn resolution(&self) -> (State, Option<MacAddr>) {
        (self.state, self.mac)
    }

    /// Whether it may still answer its first requests.
    pub fn is_resolving(&self) -> bool {
        self.state == State::Resolving && self.next_request.is_some() && self.unanswered_requests <= REQUESTS_PER_ROUND
    }

    /// Whether it has never answered, and the request that was just sent is the first after a whole round.
    pub fn has_just_missed_first_round(&self) -> bool {
        self.state == State::Resolving && self.unanswered_requests == REQUESTS_PER_ROUND + 1
    }

    /// What the requests of this process have shown.
    pub fn contact(&self) -> Contact {
        match self.answered_at {
            Some(at) => Contact::AnsweredAt(at),
            None if self.unanswered_requests > ABSENT_AFTER => Contact::Absent,
            None => Contact::Awaited,
        }
    }

    /// Whether it has a MAC address, and is not dead.
    pub fn may_be_alive(&self) -> bool {
        self.state != State::Resolving && !self.is_dead
    }

    /// Takes the address that the switch has from an earlier controller, so that a restart changes no route.
    pub fn adopt(&mut self, now: Duration, mac: MacAddr) {
        if self.mac.is_none() && is_unicast(mac) {
            self.mac = Some(mac);
            self.state = State::Reachable;
            self.since = now;
            // The next call of `advance` then begins a new round, which checks the adopted address.
            self.pause();
        }
    }

    /// Stops the requests, because the port is unusable.
    pub fn pause(&mut self) {
        self.next_call = None;
        self.next_request = None;
        self.unanswered_requests = 0;
        self.candidate = None;
        self.liveness.suspend();
    }

    /// Forgets the present silence, because the switch may have dropped the answers.
    pub fn excuse_silence(&mut self) {
        self.liveness.suspend();
    }

    /// Judges the next hop. Returns the destination of the next request if it is due.
    pub fn advance(&mut self, now: Duration) -> Option<MacAddr> {
        // If this call is late, the controller's own delay must not count as the next hop's silence.
        self.liveness.woke(now, self.next_call.unwrap_or(now));
        let is_due = now >= *self.next_request.get_or_insert(now);

        let mut destination = None;
        if is_due && let Some(mac) = self.candidate.take() {
            // The held station has not answered in time, so the candidate replaces it.
            self.make_reachable(now, mac);
        } else {
            self.judge(now);
            if is_due {
                destination = Some(self.record_request(now));
            }
        }

        self.next_call = self.next_request.into_iter().chain(self.liveness.deadline(now)).min();
        destination
    }

    /// Updates the state from the length of the silence.
    fn judge(&mut self, now: Duration) {
        let verdict = self.liveness.verdict(now);
        if verdict != Verdict::Alive && self.state == State::Reachable && self.candidate.is_none() {
            self.state = State::Unreachable;
            self.since = now;
        }
        self.is_dead |= verdict == Verdict::Dead;
    }

    /// Records a request, and schedules the next one. Returns the request's destination.
    fn record_request(&mut self, now: Duration) -> MacAddr {
        let is_unicast_enough = self.state == State::Reachable && self.unanswered_requests < UNICAST_REQUESTS;
        self.unanswered_requests = self.unanswered_requests.saturating_add(1);
        self.liveness.asked(now);

        // Retries are quick while they may still prevent a verdict, and back off towards the usual interval.
        let pause = if self.unanswered_requests <= REQUESTS_PER_ROUND || self.may_be_alive() {
            self.liveness.retry_interval(now, Backoff { min: self.answer_timeout(), max: REQUEST_INTERVAL })
        } else {
            REQUEST_INTERVAL
        };
        self.next_request = Some(now + pause);

        match self.mac {
            Some(held) if is_unicast_enough => held,
            _ => MacAddr::BROADCAST,
        }
    }

    /// The least time for an answer before a request is repeated.
    fn answer_timeout(&self) -> Duration {
        self.liveness.patience.suspect_after / u32::from(REQUESTS_PER_ROUND)
    }

    /// Handles a well-formed reply from the next hop's address to this gateway.
    ///
    /// # Errors
    /// The reply was not asked for, or two stations answer.
    pub fn on_reply(&mut self, now: Duration, mac: MacAddr) -> Result<(), ReplyError> {
        let is_pending = self.unanswered_requests > 0 && self.next_request.is_some();
        let is_broadcast = self.state != State::Reachable || self.unanswered_requests > UNICAST_REQUESTS;
        match self.mac {
            // A different station may take over only in answer to a broadcast, and only if no third one has answered.
            Some(held) if held != mac => {
                let is_only_candidate = self.candidate.is_none_or(|candidate| candidate == mac);
                if is_pending && is_broadcast && is_only_candidate {
                    // The held station may answer, too.
                    self.candidate = Some(mac);
                    self.next_request = self.next_request.min(Some(now + self.answer_timeout()));
                    return Ok(());
                }
                Err(self.report_duplicate(held, mac))
            }
            _ if !is_pending => Err(ReplyError::Unsolicited),
            // The held station, or the first one ever. Its answer counts even if a candidate makes it a duplicate.
            _ => {
                let candidate = self.candidate.take();
                self.make_reachable(now, mac);
                match candidate {
                    Some(other) => Err(self.report_duplicate(mac, other)),
                    None => Ok(()),
                }
            }
        }
    }

    /// Makes the station with this MAC address the held one, and reachable.
    fn make_reachable(&mut self, now: Duration, mac: MacAddr) {
        // Both calls end the silence. `answered_any` also takes its length as a response time, which would be wrong for
        // a station that is new here: that has not been slow, only absent.
        if self.mac == Some(mac) {
            self.liveness.answered_any(now);
        } else {
            self.liveness.suspend();
        }

        if self.resolution() != (State::Reachable, Some(mac)) {
            self.state = State::Reachable;
            self.mac = Some(mac);
            self.since = now;
        }
        self.answered_at = Some(now);
        self.is_dead = false;
        self.unanswered_requests = 0;
        self.next_request = Some(now + REQUEST_INTERVAL);
        self.next_call = self.next_request;
    }

    /// The error for two stations with one address. It names them only the first time.
    fn report_duplicate(&mut self, held: MacAddr, other: MacAddr) -> ReplyError {
        if self.is_duplicate_reported {
            return ReplyError::Unsolicited;
        }
        self.is_duplicate_reported = true;
        ReplyError::Duplicate { held, other }
    }
}
