//! A protocol router's state machine for one protocol: registration and keepalives. `daemon.rs` runs it.
//!
//! ```text
//!  idle ─▶ greeting ─▶ registering ─▶ registered ── stop, or a lasting outage of the sink ──▶ leaving ─▶ stopped
//!           ▲   ▲           │ refused                                                           │
//!           │   └─ waiting ◀┘                                                                   │
//!           └──────────────────────────────── the outage ends ──────────────────── suspended ◀──┘
//! ```
//!
//! A registration takes two round trips. The gateway answers the first, unsigned request (the *greeting*) with a
//! *challenge*, which contains a cookie. The second request repeats the cookie, and has the router's signature.
//! A registered router greets again if its draining or its credentials change, or if the gateway is silent or has
//! forgotten it. All requests go to `config.registration`, an anycast address of the gateways.
//!
//! In an *outage*, the router's sink (the part that handles clients' packets) cannot serve clients. A *check* is a
//! gateway's probe of the router. A *provider* is an organisation that runs routers; a client may ask for one.
//!
//! This file has the inputs. `requests.rs` builds the messages, `answers.rs` handles their answers, and `deadlines.rs`
//! handles timeouts.

mod answers;
mod deadlines;
mod requests;
mod session;

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_host_base::silence_reports::Silence;
use dmux_host_base::status::PathStatistics;
use dmux_kit::router::Problem;
use dmux_mechanisms::{Attempts, Liveness, Patience};
use dmux_wire::control::{self, CheckAck, Kind, RouterReport};
use dmux_wire::frame::Datagram;
use dmux_wire::{GatewayId, ProtocolId, ProviderId, Shim, ShimKind};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::sequence::{ClockWatch, SequenceNumbers};
use super::{Action, Delivery, Event, Now, RouterConfig};
use crate::status::RegistrationStatus;
pub(super) use requests::control_datagram;
use session::Session;

/// Duration of an outage after which the router deregisters. Gateways suppress a router that deregisters often
/// (flap dampening), so a quick restart of the router's program must not cause a deregistration.
const OUTAGE_GRACE: Duration = Duration::from_secs(1);
/// Assumed lifetime of a registration until a gateway has sent the actual one.
const ASSUMED_LIFETIME: Duration = Duration::from_secs(60);
/// Length of keepalives for the statistics: they do not probe the path MTU.
const KEEPALIVE_LENGTH: u16 = 0;

/// The router's state machine of registration. Pure: datagrams and time go in, [`Action`]s come out.
#[derive(Debug)]
pub struct RouterCore {
    config: RouterConfig,
    credentials: Credentials,
    random: StdRng,
    state: State,
    /// The requests that may still be answered.
    attempts: Attempts,
    /// Whether a gateway answers the keepalives.
    liveness: Liveness,
    sequence: SequenceNumbers,
    /// The cookie of the last challenge.
    cookie: Vec<u8>,
    /// Consecutive failed registrations.
    failures: u32,
    /// Whether registrations ask for no new clients.
    draining: bool,
    /// Expiry of the last confirmed registration if no further keepalive is answered.
    confirmed_until: Option<Duration>,
    /// Expiry of a registration whose answer may have been lost.
    unconfirmed_until: Option<Duration>,
    /// Lifetime of registrations, as last sent by a gateway.
    lifetime: Duration,
    /// Time since which registrations are unanswered, and when that is to be reported next.
    silence: Silence,
    /// Answers to keepalives, for the status.
    path_statistics: PathStatistics,
    /// The last refusal since a gateway has accepted the router, for the status.
    refusal: Option<String>,
    outage: Option<Outage>,
    /// What keepalives tell the gateway about the router.
    report: RouterReport,
    /// Whether the router stops after its deregistration. Otherwise it is only suspended.
    is_stopping: bool,
}

/// A time in which the router's sink cannot serve clients.
#[derive(Debug)]
struct Outage {
    since: Duration,
    reason: String,
}

/// The states in the module's drawing. Each `until` is the time at which its state times out.
#[derive(Debug)]
enum State {
    Idle,
    /// The router pauses after a refusal.
    Waiting {
        until: Duration,
        /// After a refusal because of the router's clock: its correction ends the wait.
        clock: Option<ClockWatch>,
    },
    /// The first, unsigned registration is sent.
    Greeting {
        until: Duration,
    },
    /// The signed registration is sent.
    Registering {
        until: Duration,
        /// The datagram, for retransmissions.
        bytes: Vec<u8>,
        /// Number of its transmissions.
        sent: u32,
        /// Number of challenges in this exchange.
        challenges: u32,
    },
    Registered(Session),
    /// The deregistration is sent.
    Leaving {
        until: Duration,
        /// Time of the next retransmission.
        resend: Duration,
        challenges: u32,
    },
    /// Not registered, because of an outage.
    Suspended,
    Stopped,
}

impl RouterCore {
    /// A router that has not started. `seed` must be random: nonces and jitter are derived from it.
    pub fn new(config: RouterConfig, credentials: Credentials, seed: [u8; 32]) -> Self {
        let random = StdRng::from_seed(seed);
        let mut report = RouterReport::default();
        report.answers_checks = true;
        Self {
            config,
            credentials,
            random,
            state: State::Idle,
            attempts: Attempts::default(),
            liveness: Liveness::new(Patience::dead_after(ASSUMED_LIFETIME)),
            sequence: SequenceNumbers::default(),
            cookie: Vec::new(),
            failures: 0,
            draining: false,
            confirmed_until: None,
            unconfirmed_until: None,
            lifetime: ASSUMED_LIFETIME,
            silence: Silence::new(Duration::ZERO),
            path_statistics: PathStatistics::default(),
            refusal: None,
            outage: None,
            report,
            is_stopping: false,
        }
    }

    /// Starts the registration.
    pub fn start(&mut self, now: Now) -> Vec<Action> {
        if self.outage.is_some() { self.leave(now) } else { self.send_greeting(now) }
    }

    /// Deregisters if a registration may exist: also while one is renewed, or before the first one is answered.
    /// [`is_stopped`](Self::is_stopped) is true once that is done.
    pub fn stop(&mut self, now: Now) -> Vec<Action> {
        self.is_stopping = true;
        match self.state {
            State::Leaving { .. } | State::Stopped => Vec::new(),
            _ => self.leave(now),
        }
    }

    /// Starts or ends an outage, in which the router cannot serve clients for this reason.
    pub(super) fn set_outage(&mut self, now: Now, reason: Option<String>) -> Vec<Action> {
        let since = self.outage.as_ref().map_or(now.mono, |outage| outage.since);
        self.outage = reason.map(|reason| Outage { since, reason });

        let is_suspended = matches!(self.state, State::Leaving { .. } | State::Suspended) && !self.is_stopping;
        if is_suspended && self.outage.is_none() { self.send_greeting(now) } else { Vec::new() }
    }

    /// Sets the problem that the next keepalives report.
    pub(super) fn set_problem(&mut self, problem: Option<&Problem>) {
        let text = problem.map_or("", |problem| &problem.text);
        text.clone_into(&mut self.report.problem);
        self.report.affects_clients = problem.is_some_and(|problem| problem.affects_clients);
    }

    /// Deregisters, if a registration may exist.
    fn leave(&mut self, now: Now) -> Vec<Action> {
        if !self.may_be_registered(now.mono) {
            self.state = if self.is_stopping { State::Stopped } else { State::Suspended };
            return Vec::new();
        }

        self.attempts.clear();
        let until = now.mono + self.config.timers.farewell;
        let resend = now.mono + self.config.timers.first_retry;
        self.state = State::Leaving { until, resend, challenges: 0 };
        self.send_deregistration(now, Vec::new())
    }

    /// Ends a deregistration, which a gateway has `confirmed` or which has timed out.
    fn finish_leaving(&mut self, confirmed: bool) -> Vec<Action> {
        if confirmed {
            self.confirmed_until = None;
            self.unconfirmed_until = None;
        }
        if !self.is_stopping {
            self.state = State::Suspended;
            return Vec::new();
        }
        self.state = State::Stopped;
        vec![Action::Tell(Event::Left { confirmed })]
    }

    /// Whether the router is registered, or tries to be.
    fn is_active(&self) -> bool {
        !matches!(self.state, State::Idle | State::Leaving { .. } | State::Suspended | State::Stopped)
    }

    /// Time of the deregistration for an outage.
    fn suspension_due(&self) -> Option<Duration> {
        let outage = self.outage.as_ref()?;
        if self.is_active() { Some(outage.since + OUTAGE_GRACE) } else { None }
    }

    /// Whether a registration is under way.
    fn is_registering(&self) -> bool {
        matches!(self.state, State::Greeting { .. } | State::Registering { .. })
    }

    /// Whether a gateway may still have a registration of this router, confirmed or not.
    fn may_be_registered(&self, now: Duration) -> bool {
        self.confirmed_until.max(self.unconfirmed_until).is_some_and(|until| now < until)
    }

    /// Starts or ends draining: a draining router keeps its clients and gets no new ones. The gateway receives the
    /// change at once if the router is registered, otherwise with the next registration.
    pub fn set_draining(&mut self, now: Now, draining: bool) -> Vec<Action> {
        if self.draining == draining {
            return Vec::new();
        }
        self.draining = draining;
        match self.state {
            State::Registered(_) | State::Greeting { .. } | State::Registering { .. } => self.send_greeting(now),
            State::Idle | State::Waiting { .. } | State::Leaving { .. } | State::Suspended | State::Stopped => {
                Vec::new()
            }
        }
    }

    /// Uses renewed credentials: registers again and keeps its clients.
    pub fn renew(&mut self, now: Now, credentials: Credentials) -> Vec<Action> {
        self.credentials = credentials;
        // Also while waiting, because the old certificate may be the reason for a refusal.
        if self.is_active() { self.send_greeting(now) } else { Vec::new() }
    }

    /// The router's protocol.
    pub fn protocol(&self) -> ProtocolId {
        self.config.protocol
    }

    /// Whether the router is draining.
    pub fn is_draining(&self) -> bool {
        self.draining
    }

    /// Whether the router has stopped.
    pub fn is_stopped(&self) -> bool {
        matches!(self.state, State::Stopped)
    }

    /// The gateway that receives the keepalives, while registered.
    pub fn gateway(&self) -> Option<GatewayId> {
        if let State::Registered(session) = &self.state { Some(session.gateway) } else { None }
    }

    /// The configuration, for other requests in the name of the registration.
    pub(super) fn config(&self) -> &RouterConfig {
        &self.config
    }

    /// The present credentials, which sign such requests.
    pub(super) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// The registration's status.
    pub(crate) fn status(&self, now: Duration) -> RegistrationStatus {
        let RouterConfig { registration, router, protocol, provider, .. } = self.config;
        let suppressed = match &self.state {
            State::Registered(session) => session.remaining_suppression(now),
            _ => None,
        };
        let gateway = self.gateway().map(|gateway| gateway.0);
        let problem = match &self.outage {
            Some(outage) => Some(outage.reason.clone()),
            None if gateway.is_none() => self.refusal.clone(),
            None => None,
        };

        RegistrationStatus {
            router,
            registration,
            protocol: protocol.0,
            provider: provider.0,
            gateway,
            draining: self.draining,
            suppressed_ms: suppressed.map(|rest| u64::try_from(rest.as_millis()).unwrap_or(u64::MAX)),
            path: self.path_statistics.report(now),
            problem,
        }
    }

    /// Time of the next [`tick`](Self::tick).
    pub fn deadline(&self) -> Option<Duration> {
        let of_state = match &self.state {
            State::Idle | State::Suspended | State::Stopped => None,
            State::Waiting { until, clock } => Some(clock.map_or(*until, |clock| clock.due().min(*until))),
            State::Greeting { until } | State::Registering { until, .. } => Some(*until),
            State::Registered(session) => Some(session.next_keepalive),
            State::Leaving { until, resend, .. } => Some(*until.min(resend)),
        };
        of_state.into_iter().chain(self.suspension_due()).min()
    }

    /// The tunnelled packet in the payload of a datagram. `None` if there is none, or if it is of another protocol or
    /// provider.
    pub fn delivery<'a>(&self, from: SocketAddrV4, payload: &'a [u8]) -> Option<Delivery<'a>> {
        let Datagram { shim, origin, payload } = Datagram::parse(payload).ok()?;
        let is_our_provider = shim.provider == ProviderId::ANY || shim.provider == self.config.provider;
        let is_for_us = shim.kind == ShimKind::Forward && shim.protocol == self.config.protocol && is_our_provider;
        if !is_for_us {
            return None;
        }
        Some(Delivery { gateway: from, shim, origin: origin?, packet: payload })
    }

    /// Handles the payload of any other datagram: answers to recent requests, and checks by gateways. Ignores all
    /// others.
    pub fn datagram(&mut self, now: Now, from: SocketAddrV4, payload: &[u8]) -> Vec<Action> {
        let Ok((Shim { kind: ShimKind::Control, .. }, message)) = Shim::parse(payload) else { return Vec::new() };
        match control::decode(message) {
            Ok((nonce, Kind::Check(check))) => self.answer_check(from, nonce, check.protocol, payload.len()),
            // The nonce proves that the answer's sender has seen the request.
            Ok((nonce, kind)) if from == self.config.registration => {
                let Some(request) = self.attempts.take(nonce) else { return Vec::new() };
                let round_trip = now.mono.saturating_sub(request.sent_at);
                // Any answer is a sign of life for the statistics, also if no keepalive is pending.
                self.path_statistics.returned(now.mono, KEEPALIVE_LENGTH);
                self.handle_answer(now, kind, round_trip)
            }
            _ => Vec::new(),
        }
    }

    /// Answers a gateway's check, also while the router only tries to register: a gateway that is cut off from the
    /// majority of its cluster (the quorum) cannot learn of registrations.
    /// There is no answer during an outage, so that gateways move the clients at once.
    fn answer_check(&self, from: SocketAddrV4, nonce: u64, protocol: u32, length: usize) -> Vec<Action> {
        let is_serving = self.is_active() && self.outage.is_none();
        if !is_serving || protocol != u32::from(self.config.protocol.0) {
            return Vec::new();
        }

        // The source may be forged, so the answer is no longer than the check.
        match control_datagram(nonce, Kind::CheckAck(CheckAck { protocol })) {
            Some(bytes) if bytes.len() <= length => vec![Action::Send { to: from, bytes }],
            _ => Vec::new(),
        }
    }

    /// Handles a deadline that has passed.
    pub fn tick(&mut self, now: Now) -> Vec<Action> {
        if self.deadline().is_none_or(|at| now.mono < at) {
            return Vec::new();
        }
        if self.suspension_due().is_some_and(|at| now.mono >= at) {
            return self.leave(now);
        }

        let is_silent = self.is_registering() && self.silence.report(now.mono).is_some();
        let mut actions = self.handle_deadline(now);
        if is_silent {
            actions.push(Action::Tell(Event::Silence));
        }
        actions
    }
}
