//! State machine of a session (RFC 4271 §8). It has no socket and no clock: the caller passes the time and the
//! events of the connection, performs the [`Action`]s, and calls [`Session::tick`] at [`Session::deadline`].

mod input;
mod ipv6;
mod types;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

pub use self::types::{Action, SessionConfig, State};
use super::adj_rib_out::{AdjRibOut, append_end_of_rib};
use super::message::{self, MessageType};
use super::open::{GracefulRestart, IPV4_UNICAST, IPV6_UNICAST, Open};
use super::{Notification, PathConfig, ReceivedRoute, SessionError};
use crate::Announcement;
use dmux_mechanisms::Backoff;
use dmux_wire::Ipv4Prefix;
use dmux_wire::splitmix;

/// Time for the TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for BFD before the first attempt. Some neighbours begin BFD only with a BGP session.
/// BFD's handshake has three packets, and a BFD session that is down may send only one a second.
const PATH_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between BFD and the first attempt. BFD's handshake can be over before the neighbour's BGP daemon has heard that
/// the BFD session of the previous process went down. That news would end the new BGP session.
const PATH_SETTLING: Duration = Duration::from_millis(500);
/// Time for OPEN and KEEPALIVE, however slowly their bytes arrive.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before the next attempt.
const RETRY: Duration = Duration::from_secs(1);
/// Attempts with this delay. They have to succeed within the restart time, and GoBGP refuses connections for 5 s after
/// the end of a session.
const QUICK_ATTEMPTS: u32 = 10;
/// Delay after these attempts.
const SLOW_RETRY: Duration = Duration::from_secs(5);
/// Maximum delay while the neighbour rejects the session, which takes a person to correct. Doubles up to it.
const MAX_REJECTED_RETRY: Duration = Duration::from_secs(60);
/// Sessions that last as long reset the delays.
const STABLE: Duration = Duration::from_secs(30);
/// Time without progress after which a neighbour counts as one that does not read (RFC 9687).
const SEND_HOLD: Duration = Duration::from_secs(8 * 60);
/// Routes are appended to the output only below this length, so that a neighbour that does not read takes no memory.
const OUTPUT_TARGET: usize = 64 * 1024;

/// A session with one neighbour.
#[derive(Debug)]
pub struct Session {
    config: SessionConfig,
    state: State,
    /// In Idle, the time of the next attempt; otherwise the time limit of the neighbour. `None`: never.
    expires: Option<Duration>,
    /// The first attempt waits for BFD.
    is_awaiting_path: bool,
    next_keepalive: Option<Duration>,
    /// Negotiated; zero: neither keepalives nor a limit.
    hold: Duration,
    neighbour_has_four_octet_as: bool,
    /// Time for which the neighbour's routes are valid without a session.
    neighbour_restart: Option<Duration>,
    has_received_end_of_rib: bool,
    established_at: Option<Duration>,
    /// The session was established before, so neighbours have the routes of this process.
    has_been_established: bool,
    /// Attempts without an answer.
    unanswered: u32,
    /// Sessions and attempts that the neighbour's configuration or software ended.
    rejections: u32,
    last_error: Option<SessionError>,
    established: u64,
    rejected: u64,
    /// State of the generator for delays.
    jitter: u64,

    actions: VecDeque<Action>,
    /// The first bytes of an incomplete message.
    input: Vec<u8>,
    output: Vec<u8>,
    /// Since when the output waits.
    blocked_since: Option<Duration>,

    announcement: Announcement,
    /// End of the time for which an undecided announcement keeps the routes of the previous process.
    decide_until: Duration,
    advertised: AdjRibOut,
    ipv6: ipv6::Ipv6Routes,
    has_sent_end_of_rib: bool,
    routes: BTreeMap<Ipv4Prefix, ReceivedRoute>,
}

impl Session {
    /// The first attempt is due at once. `jitter` is random, so that speakers do not act in step.
    pub fn new(config: SessionConfig, now: Duration, jitter: u64) -> Self {
        let decide_until = now + Duration::from_secs(config.restart_s.into());
        let expires = (!config.is_passive).then_some(now);
        Self {
            config,
            state: State::Idle,
            expires,
            is_awaiting_path: false,
            next_keepalive: None,
            hold: Duration::ZERO,
            neighbour_has_four_octet_as: false,
            neighbour_restart: None,
            has_received_end_of_rib: false,
            established_at: None,
            has_been_established: false,
            unanswered: 0,
            rejections: 0,
            last_error: None,
            established: 0,
            rejected: 0,
            jitter,
            actions: VecDeque::new(),
            input: Vec::new(),
            output: Vec::new(),
            blocked_since: None,
            announcement: Announcement::Undecided,
            decide_until,
            advertised: AdjRibOut::default(),
            ipv6: ipv6::Ipv6Routes::default(),
            has_sent_end_of_rib: false,
            routes: BTreeMap::new(),
        }
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// Reason of the last end of the session or attempt.
    pub fn last_error(&self) -> Option<&SessionError> {
        self.last_error.as_ref()
    }

    /// Times that the session was established.
    pub fn established(&self) -> u64 {
        self.established
    }

    /// Messages of the neighbour that were refused or ignored.
    pub fn rejected(&self) -> u64 {
        self.rejected
    }

    /// Routes of the neighbour, if [`SessionConfig::accepts`] has a limit.
    pub fn routes(&self) -> &BTreeMap<Ipv4Prefix, ReceivedRoute> {
        &self.routes
    }

    /// The neighbour has sent all routes that it had at the start of the session (RFC 4724 §2).
    pub fn has_received_end_of_rib(&self) -> bool {
        self.has_received_end_of_rib
    }

    /// Time for which the neighbour's routes stay valid after the end of the session: it restarts. `None`: not at all.
    pub fn kept_after_end(&self) -> Option<Duration> {
        let is_restart = matches!(self.last_error, Some(SessionError::Closed | SessionError::Connection(_)));
        self.neighbour_restart.filter(|_| is_restart)
    }

    #[cfg(test)]
    pub(super) fn input_capacity(&self) -> usize {
        self.input.capacity()
    }

    pub fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Bytes for the neighbour. [`Self::sent`] removes those that the connection has taken.
    pub fn output(&self) -> &[u8] {
        &self.output
    }

    /// Time at which [`Self::tick`] is due, if there is no event before.
    pub fn deadline(&self) -> Option<Duration> {
        let decision = (self.state == State::Established && (self.awaits_decision() || self.ipv6.awaits_decision()))
            .then_some(self.decide_until);
        let send_hold = self.blocked_since.map(|since| since + SEND_HOLD);
        [self.expires, self.next_keepalive, decision, send_hold].into_iter().flatten().min()
    }

    /// Acts on deadlines that have passed. Pass received bytes first: they may have arrived in time.
    pub fn tick(&mut self, now: Duration) {
        if self.expires.is_some_and(|at| at <= now) {
            match self.state {
                State::Idle => self.connect(now),
                State::Connect => self.end(now, SessionError::ConnectTimeout),
                State::OpenSent | State::OpenConfirm => self.end(now, SessionError::OpenTimeout),
                State::Established => self.end(now, SessionError::HoldTimer),
            }
        }
        if self.blocked_since.is_some_and(|since| since + SEND_HOLD <= now) {
            self.end(now, SessionError::SendHoldTimer);
        }
        if self.next_keepalive.is_some_and(|at| at <= now) {
            self.send_keepalive(now);
        }
        self.send_routes(now);
    }

    /// The connection is open, by either side.
    pub fn connected(&mut self, now: Duration) {
        if !matches!(self.state, State::Idle | State::Connect) {
            return;
        }
        self.state = State::OpenSent;
        self.expires = Some(now + OPEN_TIMEOUT);
        let restart = (self.config.restart_s > 0).then_some(GracefulRestart {
            restarting: !self.has_been_established,
            time_s: self.config.restart_s,
            // The switch forwards without a controller.
            forwarding: true,
        });
        let open = Open {
            speaker_as: self.config.local_as,
            hold_s: self.config.hold_s,
            router_id: self.config.router_id,
            four_octet_as: true,
            route_refresh: true,
            families: [IPV4_UNICAST].into_iter().chain(self.ipv6.next_hop.map(|_| IPV6_UNICAST)).collect(),
            restart,
        };
        self.append(now, |output| open.append(output));
    }

    /// The connection or the attempt ended.
    pub fn failed(&mut self, now: Duration, error: SessionError) {
        let is_early = matches!(self.state, State::OpenSent | State::OpenConfirm);
        let error = match error {
            SessionError::Closed | SessionError::Connection(_) if is_early => SessionError::Refused,
            error => error,
        };
        if self.state != State::Idle {
            self.end(now, error);
        }
    }

    /// The connection has taken bytes of the output.
    pub fn sent(&mut self, now: Duration, length: usize) {
        self.output.drain(..length.min(self.output.len()));
        self.blocked_since = (!self.output.is_empty()).then_some(now);
        self.send_routes(now);
    }

    /// Sets the routes that the neighbour should have.
    pub fn announce(&mut self, now: Duration, announcement: Announcement) {
        // A decision stands until the next one.
        if announcement != Announcement::Undecided {
            self.announcement = announcement;
        }
        self.send_routes(now);
    }

    /// Changes the attributes of the routes. The neighbour replaces its routes, and the session stays.
    pub fn set_path(&mut self, now: Duration, path: PathConfig) {
        if self.config.path != path {
            self.config.path = path;
            self.advertised.refresh();
            self.ipv6.is_requested = true;
            self.send_routes(now);
        }
    }

    /// Ends the session for good. Returns the last bytes for an open connection: without their NOTIFICATION the
    /// neighbour would keep the routes for the restart time.
    pub fn deconfigure(mut self) -> Vec<u8> {
        Notification::peer_deconfigured().append(&mut self.output);
        self.output
    }

    /// Delays the first attempt until [`path_up`](Self::path_up), for a short time at most. The neighbour may still have
    /// the BFD session of the previous process. Its end would end a new BGP session, too, and remove the routes.
    #[doc(hidden)]
    pub fn await_path(&mut self, now: Duration) {
        let patience = self.within_restart_time(PATH_TIMEOUT);
        if self.state == State::Idle {
            self.expires = self.expires.map(|_| now + patience);
            self.is_awaiting_path = true;
        }
    }

    /// Limits a wait before the first attempt, because the neighbour keeps the routes only for the restart time.
    fn within_restart_time(&self, wait: Duration) -> Duration {
        wait.min(Duration::from_secs(self.config.restart_s.into()) / 4)
    }

    /// BFD lost the neighbour.
    pub fn path_down(&mut self, now: Duration) {
        if self.state != State::Idle {
            self.end(now, SessionError::BfdDown);
        }
    }

    /// Handles that BFD reaches the neighbour again: connects at once instead of after the retry delay, unless the
    /// neighbour has rejected the session.
    pub fn path_up(&mut self, now: Duration) {
        let is_rejected = self.last_error.as_ref().is_some_and(SessionError::is_rejection);
        if self.state == State::Idle && self.expires.is_some() && !is_rejected {
            let pause = if self.is_awaiting_path { self.within_restart_time(PATH_SETTLING) } else { Duration::ZERO };
            self.expires = Some(now + pause);
            self.tick(now);
        }
    }

    fn connect(&mut self, now: Duration) {
        self.is_awaiting_path = false;
        self.state = State::Connect;
        self.expires = Some(now + CONNECT_TIMEOUT);
        self.actions.push_back(Action::Connect);
    }

    /// Ends the connection and sets the time of the next one.
    fn end(&mut self, now: Duration, error: SessionError) {
        if self.state == State::Idle {
            return;
        }
        let mut last_bytes = std::mem::take(&mut self.output);
        match error.notification() {
            Some(notification) if self.state != State::Connect => notification.append(&mut last_bytes),
            _ => last_bytes.clear(),
        }
        self.actions.push_back(Action::Close(last_bytes));
        if self.established_at.take().is_some_and(|at| now.saturating_sub(at) >= STABLE) {
            (self.unanswered, self.rejections) = (0, 0);
        }
        let delay = self.retry_delay(&error);
        self.rejected +=
            u64::from(error.notification().is_some_and(|notification| matches!(notification.code, 1..=3 | 5)));
        self.last_error = Some(error);
        self.state = State::Idle;
        self.expires = if self.config.is_passive { None } else { Some(now + self.jittered(delay)) };
        self.next_keepalive = None;
        self.blocked_since = None;
        self.input = Vec::new();
        self.routes = BTreeMap::new();
    }

    fn retry_delay(&mut self, error: &SessionError) -> Duration {
        let count = if error.is_rejection() { &mut self.rejections } else { &mut self.unanswered };
        let earlier = std::mem::replace(count, count.saturating_add(1));
        match error.is_rejection() {
            true => Backoff { min: RETRY, max: MAX_REJECTED_RETRY }.nth(earlier),
            false if earlier < QUICK_ATTEMPTS => RETRY,
            false => SLOW_RETRY,
        }
    }

    fn establish(&mut self, now: Duration) {
        self.state = State::Established;
        self.established += 1;
        self.established_at = Some(now);
        self.has_been_established = true;
        self.advertised = AdjRibOut::default();
        self.ipv6.sent = crate::Ipv6Announcement::Undecided;
        self.has_sent_end_of_rib = false;
        self.has_received_end_of_rib = false;
        self.restart_hold_timer(now);
        self.send_routes(now);
    }

    fn restart_hold_timer(&mut self, now: Duration) {
        self.expires = (!self.hold.is_zero()).then(|| now + self.hold);
    }

    fn send_keepalive(&mut self, now: Duration) {
        self.append(now, |output| message::append(output, MessageType::Keepalive, |_| {}));
        self.next_keepalive = (!self.hold.is_zero()).then(|| now + self.jittered(self.hold / 3));
    }

    fn awaits_decision(&self) -> bool {
        self.announcement == Announcement::Undecided && !self.has_sent_end_of_rib
    }

    /// Sends the missing UPDATEs. While nothing is decided, the neighbour keeps the routes of the previous process,
    /// because it receives no End-of-RIB marker.
    fn send_routes(&mut self, now: Duration) {
        self.send_ipv6_routes(now);
        let is_blocked = self.output.len() >= OUTPUT_TARGET;
        if self.state != State::Established || is_blocked || self.awaits_decision() && now < self.decide_until {
            return;
        }
        let none = BTreeSet::new();
        let (prefixes, draining) = match &self.announcement {
            Announcement::Undecided => (&none, false),
            Announcement::Prefixes { prefixes, draining } => (prefixes, *draining),
        };
        let length = self.output.len();
        let external_as = (self.config.local_as != self.config.remote_as).then_some(self.config.local_as);
        let attributes = self.config.path.encode(external_as, draining, self.neighbour_has_four_octet_as);
        self.advertised.update(prefixes, draining, &attributes, &mut self.output);
        if !std::mem::replace(&mut self.has_sent_end_of_rib, true) {
            append_end_of_rib(&mut self.output);
        }
        if self.output.len() > length {
            self.blocked_since.get_or_insert(now);
        }
    }

    fn append(&mut self, now: Duration, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.output);
        self.blocked_since.get_or_insert(now);
    }

    /// 75 to 100 % of a time (RFC 4271 §10).
    fn jittered(&mut self, time: Duration) -> Duration {
        let permille = 750 + (splitmix::next(&mut self.jitter) % 251) as u32;
        time * permille / 1000
    }
}
