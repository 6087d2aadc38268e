//! A router's state machine: registration and keepalives.

use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_wire::control::{
    self, Accepted, CheckAck, Deregister, Domain, Keepalive, KeepaliveAck, Kind, RefusalCode, Refused, Register,
    RegisterBody, SessionBody,
};
use dmux_wire::frame::Datagram;
use dmux_wire::{GatewayId, ProtocolId, ProviderId, Shim, ShimKind};
use ed25519_dalek::Signer;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::sequence::{ClockWatch, SequenceNumbers};
use super::{Action, Delivery, Event, Now, RouterConfig};
use crate::credentials::Credentials;
use crate::retry_policy::{backed_off, printable};
use crate::silence_reports::Silence;
use crate::status::{PathStatistics, RegistrationStatus};

/// Retransmissions of a signed registration before the exchange starts again.
const RESENDS: u32 = 2;
/// Maximum number of cookies in one exchange, because each costs a signature.
const MAX_CHALLENGES: u32 = 3;
/// Accepted range of a gateway's keepalive interval.
const KEEPALIVE_BOUNDS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3600));
/// Maximum pause of a suppressed router (flap dampening, RFC 2439) before it registers again, because an operator may
/// have cleared its penalty.
const MAX_SUPPRESSED_PAUSE: Duration = Duration::from_secs(60);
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
    /// Nonce of the pending request. The first answer consumes it.
    nonce: Option<u64>,
    sequence: SequenceNumbers,
    /// Consecutive failed registrations.
    failures: u32,
    /// Registrations request no new clients.
    draining: bool,
    /// Expiry of the last confirmed registration if no further keepalive is answered.
    confirmed: Option<Duration>,
    /// Expiry of a registration whose answer may have been lost.
    unconfirmed: Option<Duration>,
    /// Lifetime of registrations, as last sent by a gateway.
    lifetime: Duration,
    /// Time since which registrations are unanswered.
    silence: Silence,
    /// Answers to keepalives, for the status.
    path: PathStatistics,
    /// The last refusal since a gateway has accepted the router, for the status.
    refusal: Option<String>,
}

#[derive(Debug)]
enum State {
    Idle,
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
        bytes: Vec<u8>,
        sent: u32,
        challenges: u32,
    },
    Registered(Session),
    /// The deregistration is sent.
    Leaving {
        until: Duration,
        resend: Duration,
        challenges: u32,
    },
    Stopped,
}

#[derive(Debug, Clone, Copy)]
struct Session {
    gateway: GatewayId,
    keepalive: Duration,
    expires_after: Duration,
    /// Time of the next keepalive.
    next: Duration,
    /// Time of the last answer from a gateway.
    heard: Duration,
    /// The last keepalive was already answered with a cookie.
    challenged: bool,
    /// Time of the last keepalive.
    sent: Option<Duration>,
    /// Smoothed round-trip time of keepalives.
    rtt: Option<Duration>,
    /// End of the suppression (flap dampening). Until then only the gateway that accepted the registration has it.
    held: Option<Duration>,
    /// The gateway has accepted the registration without a quorum, and loses it with a restart.
    is_provisional: bool,
}

impl Session {
    /// Updates the round-trip time after an answer. The first answer of another gateway does not count, because it may
    /// include a query to the other controllers.
    fn measure(&mut self, now: Duration, moved: bool) {
        let sample = self.sent.take().map(|sent| now.saturating_sub(sent));
        self.rtt = match (self.rtt, sample) {
            _ if moved => None,
            // RFC 6298 §2.
            (Some(rtt), Some(sample)) => Some((rtt * 7 + sample) / 8),
            (rtt, sample) => rtt.or(sample),
        };
    }
}

impl RouterCore {
    /// A router that has not started. `seed` must be random: nonces and jitter are derived from it.
    pub fn new(config: RouterConfig, credentials: Credentials, seed: [u8; 32]) -> Self {
        let random = StdRng::from_seed(seed);
        Self {
            config,
            credentials,
            random,
            state: State::Idle,
            nonce: None,
            sequence: SequenceNumbers::default(),
            failures: 0,
            draining: false,
            confirmed: None,
            unconfirmed: None,
            lifetime: ASSUMED_LIFETIME,
            silence: Silence::new(Duration::ZERO),
            path: PathStatistics::default(),
            refusal: None,
        }
    }

    /// Starts the registration.
    pub fn start(&mut self, now: Now) -> Vec<Action> {
        self.send_first_registration(now)
    }

    /// Deregisters if a registration may exist: also while one is renewed, or before the first one is answered.
    /// [`is_stopped`](Self::is_stopped) is true once that is done.
    pub fn stop(&mut self, now: Now) -> Vec<Action> {
        match self.state {
            State::Leaving { .. } | State::Stopped => Vec::new(),
            _ if self.may_be_registered(now.mono) => {
                let until = now.mono + self.config.timers.farewell;
                let resend = now.mono + self.config.timers.first_retry;
                self.state = State::Leaving { until, resend, challenges: 0 };
                self.send_deregistration(now, Vec::new())
            }
            _ => {
                self.state = State::Stopped;
                Vec::new()
            }
        }
    }

    fn may_be_registered(&self, now: Duration) -> bool {
        self.confirmed.max(self.unconfirmed).is_some_and(|until| now < until)
    }

    /// Starts or ends draining: a draining router keeps its clients and gets no new ones. The gateway receives the
    /// change at once if the router is registered, otherwise with the next registration.
    pub fn set_draining(&mut self, now: Now, draining: bool) -> Vec<Action> {
        if self.draining == draining {
            return Vec::new();
        }
        self.draining = draining;
        match self.state {
            State::Registered(_) | State::Greeting { .. } | State::Registering { .. } => {
                self.send_first_registration(now)
            }
            State::Idle | State::Waiting { .. } | State::Leaving { .. } | State::Stopped => Vec::new(),
        }
    }

    /// Uses renewed credentials: registers again and keeps its clients.
    pub fn renew(&mut self, now: Now, credentials: Credentials) -> Vec<Action> {
        self.credentials = credentials;
        match self.state {
            // Also while waiting, because the old certificate may be the reason for a refusal.
            State::Waiting { .. } | State::Registered(_) | State::Greeting { .. } | State::Registering { .. } => {
                self.send_first_registration(now)
            }
            State::Idle | State::Leaving { .. } | State::Stopped => Vec::new(),
        }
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

    /// The registration's status.
    pub(crate) fn status(&self, now: Duration) -> RegistrationStatus {
        let RouterConfig { registration, router, protocol, provider, .. } = self.config;
        let suppressed = match &self.state {
            State::Registered(session) => session.held.filter(|until| now < *until).map(|until| until - now),
            _ => None,
        };
        let gateway = self.gateway().map(|gateway| gateway.0);
        RegistrationStatus {
            router,
            registration,
            protocol: protocol.0,
            provider: provider.0,
            gateway,
            draining: self.draining,
            suppressed_ms: suppressed.map(|rest| u64::try_from(rest.as_millis()).unwrap_or(u64::MAX)),
            path: self.path.report(now),
            problem: self.refusal.clone().filter(|_| gateway.is_none()),
        }
    }

    /// Time of the next [`tick`](Self::tick).
    pub fn deadline(&self) -> Option<Duration> {
        match &self.state {
            State::Idle | State::Stopped => None,
            State::Waiting { until, clock } => Some(clock.map_or(*until, |clock| clock.due().min(*until))),
            State::Greeting { until } | State::Registering { until, .. } => Some(*until),
            State::Registered(session) => Some(session.next),
            State::Leaving { until, resend, .. } => Some(*until.min(resend)),
        }
    }

    /// The tunnelled packet in the payload of a datagram. `None` if there is none, or if it is of another protocol or
    /// provider.
    pub fn delivery<'a>(&self, from: SocketAddrV4, payload: &'a [u8]) -> Option<Delivery<'a>> {
        let Datagram { shim, origin, payload } = Datagram::parse(payload).ok()?;
        let provider = shim.provider == ProviderId::ANY || shim.provider == self.config.provider;
        let ours = shim.kind == ShimKind::Forward && shim.protocol == self.config.protocol && provider;
        ours.then_some(Delivery { gateway: from, shim, origin: origin?, packet: payload })
    }

    /// Handles the payload of any other datagram: answers to the pending request, and checks by gateways. Ignores all
    /// others.
    pub fn datagram(&mut self, now: Now, from: SocketAddrV4, payload: &[u8]) -> Vec<Action> {
        let Ok((Shim { kind: ShimKind::Control, .. }, message)) = Shim::parse(payload) else { return Vec::new() };
        match control::decode(message) {
            Ok((nonce, Kind::Check(check))) => self.answer_check(from, nonce, check.protocol, payload.len()),
            // The nonce proves that the answer's sender has seen the request.
            Ok((nonce, kind)) if from == self.config.registration && self.nonce == Some(nonce) => {
                self.nonce = None;
                self.path.returned(now.mono, KEEPALIVE_LENGTH);
                self.handle_answer(now, kind)
            }
            _ => Vec::new(),
        }
    }

    /// Answers a gateway's check, registered or not: a gateway without a quorum cannot learn of registrations.
    fn answer_check(&self, from: SocketAddrV4, nonce: u64, protocol: u32, length: usize) -> Vec<Action> {
        let is_serving = !matches!(self.state, State::Idle | State::Leaving { .. } | State::Stopped);
        if !is_serving || protocol != u32::from(self.config.protocol.0) {
            return Vec::new();
        }
        // The source may be forged, so the answer is no longer than the check.
        let answer =
            control_datagram(nonce, Kind::CheckAck(CheckAck { protocol })).filter(|bytes| bytes.len() <= length);
        answer.map(|bytes| Action::Send { to: from, bytes }).into_iter().collect()
    }

    /// Handles a deadline that has passed.
    pub fn tick(&mut self, now: Now) -> Vec<Action> {
        if self.deadline().is_none_or(|at| now.mono < at) {
            return Vec::new();
        }
        let is_silent = self.is_registering() && self.silence.report(now.mono).is_some();
        let mut actions = self.handle_deadline(now);
        if is_silent {
            actions.push(Action::Tell(Event::Silence));
        }
        actions
    }

    /// Whether a registration is under way.
    fn is_registering(&self) -> bool {
        matches!(self.state, State::Greeting { .. } | State::Registering { .. })
    }

    /// Sends what is due.
    fn handle_deadline(&mut self, now: Now) -> Vec<Action> {
        match &mut self.state {
            State::Waiting { until, clock } => {
                let is_corrected = clock.as_mut().is_some_and(|clock| clock.is_corrected(now));
                if is_corrected || now.mono >= *until { self.send_first_registration(now) } else { Vec::new() }
            }
            State::Greeting { .. } => {
                self.failures = self.failures.saturating_add(1);
                self.send_first_registration(now)
            }
            State::Registering { bytes, sent, .. } if *sent <= RESENDS => {
                *sent += 1;
                let bytes = bytes.clone();
                self.unconfirmed = Some(now.mono + self.lifetime);
                let pause = self.pause();
                if let State::Registering { until, .. } = &mut self.state {
                    *until = now.mono + pause;
                }
                vec![Action::Send { to: self.config.registration, bytes }]
            }
            State::Registering { .. } => {
                self.failures = self.failures.saturating_add(1);
                self.send_first_registration(now)
            }
            State::Registered(session) => {
                if now.mono.saturating_sub(session.heard) >= session.expires_after {
                    let mut actions = vec![Action::Tell(Event::Silence)];
                    actions.extend(self.send_first_registration(now));
                    self.silence = Silence::reported(now.mono);
                    return actions;
                }
                let keepalive = session.keepalive;
                session.challenged = false;
                let pause = self.jittered(keepalive);
                if let State::Registered(session) = &mut self.state {
                    session.next = now.mono + pause;
                }
                self.send_keepalive(now, Vec::new())
            }
            State::Leaving { until, .. } if now.mono >= *until => {
                self.state = State::Stopped;
                vec![Action::Tell(Event::Left { confirmed: false })]
            }
            State::Leaving { resend, .. } => {
                *resend = now.mono + self.config.timers.first_retry;
                self.send_deregistration(now, Vec::new())
            }
            State::Idle | State::Stopped => Vec::new(),
        }
    }

    /// Handles an answer to the pending request.
    fn handle_answer(&mut self, now: Now, kind: Kind) -> Vec<Action> {
        match kind {
            Kind::Challenge(challenge) if challenge.cookie.len() <= control::MAX_COOKIE => {
                self.challenged(now, challenge.cookie)
            }
            Kind::Accepted(accepted) => self.accepted(now, &accepted),
            Kind::Refused(refused) => self.refused(now, &refused),
            Kind::KeepaliveAck(ack) => self.acknowledged(now, &ack),
            Kind::DeregisterAck(_) if matches!(self.state, State::Leaving { .. }) => {
                self.state = State::Stopped;
                vec![Action::Tell(Event::Left { confirmed: true })]
            }
            _ => Vec::new(),
        }
    }

    fn challenged(&mut self, now: Now, cookie: Vec<u8>) -> Vec<Action> {
        match &mut self.state {
            State::Greeting { .. } => self.send_registration(now, cookie, 1),
            State::Registering { challenges, .. } if *challenges < MAX_CHALLENGES => {
                let challenges = *challenges + 1;
                self.send_registration(now, cookie, challenges)
            }
            // This gateway has no registration of the router yet, because only the one that accepted it stores a
            // suppressed or provisional one.
            State::Registered(session)
                if session.is_provisional || session.held.is_some_and(|until| now.mono < until) =>
            {
                self.send_registration(now, cookie, 1)
            }
            State::Registered(session) if !session.challenged => {
                session.challenged = true;
                self.send_keepalive(now, cookie)
            }
            State::Leaving { challenges, .. } if *challenges < MAX_CHALLENGES => {
                *challenges += 1;
                self.send_deregistration(now, cookie)
            }
            _ => Vec::new(),
        }
    }

    fn accepted(&mut self, now: Now, accepted: &Accepted) -> Vec<Action> {
        if !matches!(self.state, State::Registering { .. }) {
            return Vec::new();
        }
        let (least, most) = KEEPALIVE_BOUNDS;
        let keepalive = Duration::from_millis(accepted.keepalive_interval_ms.into()).clamp(least, most);
        let expires_after = Duration::from_millis(accepted.expires_after_ms.into()).clamp(keepalive * 2, most * 4);
        self.sequence.accept(now);
        let gateway = GatewayId(u16::try_from(accepted.gateway).unwrap_or(0));
        (self.failures, self.refusal) = (0, None);
        let next = now.mono + self.jittered(keepalive);
        let heard = now.mono;
        let challenged = false;
        let held = Some(Duration::from_millis(accepted.held_ms.into())).filter(|held| !held.is_zero());
        let (sent, rtt, held_until) = (None, None, held.map(|held| now.mono + held));
        let session = Session {
            gateway,
            keepalive,
            expires_after,
            next,
            heard,
            challenged,
            sent,
            rtt,
            held: held_until,
            is_provisional: accepted.provisional,
        };
        self.state = State::Registered(session);
        (self.confirmed, self.unconfirmed, self.lifetime) = (Some(heard + expires_after), None, expires_after);
        let mut actions = vec![Action::Tell(Event::Registered { gateway, keepalive, expires_after })];
        actions.extend(held.map(|remaining| Action::Tell(Event::Held { remaining })));
        actions
    }

    fn acknowledged(&mut self, now: Now, ack: &KeepaliveAck) -> Vec<Action> {
        let State::Registered(session) = &mut self.state else { return Vec::new() };
        session.heard = now.mono;
        self.sequence.accept(now);
        let to = GatewayId(u16::try_from(ack.gateway).unwrap_or(0));
        let from = std::mem::replace(&mut session.gateway, to);
        session.measure(now.mono, from != to);
        self.refusal = None;
        if from != to {
            self.path.path_changed();
        }
        self.confirmed = Some(now.mono + session.expires_after);
        if from == to { Vec::new() } else { vec![Action::Tell(Event::Moved { from, to })] }
    }

    fn refused(&mut self, now: Now, refused: &Refused) -> Vec<Action> {
        let code = refused.code();
        let passing = matches!(
            code,
            RefusalCode::Busy | RefusalCode::ClusterUnavailable | RefusalCode::Limit | RefusalCode::NotRegistered
        );
        let text = printable(&refused.text);
        self.refusal = Some(text.clone());
        if code == RefusalCode::NotRegistered {
            (self.confirmed, self.unconfirmed) = (None, None);
        } else if !passing && matches!(self.state, State::Greeting { .. } | State::Registering { .. }) {
            // An earlier registration may still exist.
            self.unconfirmed = None;
        }
        match self.state {
            State::Registered(_) if code == RefusalCode::NotRegistered => {
                let mut actions = vec![Action::Tell(Event::Forgotten)];
                actions.extend(self.send_first_registration(now));
                actions
            }
            // The next keepalive is the retry.
            State::Registered(session) if passing => {
                let retry_after = session.next.saturating_sub(now.mono);
                vec![Action::Tell(Event::Refused { code, text, retry_after })]
            }
            // Flap dampening ends by itself, so the pause is shorter than after other refusals.
            State::Greeting { .. } | State::Registering { .. } if code == RefusalCode::Dampened => {
                let asked = Duration::from_millis(refused.retry_after_ms.into());
                let retry_after = asked.clamp(self.config.timers.first_retry, MAX_SUPPRESSED_PAUSE);
                self.failures = 0;
                self.state = State::Waiting { until: now.mono + retry_after, clock: None };
                vec![Action::Tell(Event::Refused { code, text, retry_after })]
            }
            State::Greeting { .. } | State::Registering { .. } | State::Registered(_) => {
                if code == RefusalCode::ClockSkew && self.sequence.refuse(now) {
                    return self.send_first_registration(now);
                }
                self.failures = self.failures.saturating_add(1);
                let pause = self.pause();
                let retry_after = if passing {
                    let asked = Duration::from_millis(refused.retry_after_ms.into());
                    pause.max(asked.min(self.config.timers.refused_retry))
                } else {
                    pause.max(self.config.timers.refused_retry)
                };
                let is_clock = matches!(code, RefusalCode::ClockSkew | RefusalCode::Replayed);
                let clock = is_clock.then(|| ClockWatch::new(now));
                self.state = State::Waiting { until: now.mono + retry_after, clock };
                vec![Action::Tell(Event::Refused { code, text, retry_after })]
            }
            State::Leaving { .. } if code == RefusalCode::NotRegistered => {
                self.state = State::Stopped;
                vec![Action::Tell(Event::Left { confirmed: true })]
            }
            _ => Vec::new(),
        }
    }

    /// Starts to measure the time without an answer, unless a registration is pending already.
    fn begin_registration(&mut self, now: Now) {
        if !self.is_registering() {
            self.silence = Silence::new(now.mono);
        }
        self.path.requested(now.mono);
    }

    fn send_first_registration(&mut self, now: Now) -> Vec<Action> {
        self.begin_registration(now);
        let body = self.register_body(now, Vec::new()).encode();
        let until = now.mono + self.pause();
        self.state = State::Greeting { until };
        self.send(Kind::Register(Register { body, chain: Vec::new(), signature: Vec::new() }))
    }

    fn send_registration(&mut self, now: Now, cookie: Vec<u8>, challenges: u32) -> Vec<Action> {
        self.begin_registration(now);
        let body = self.register_body(now, cookie).encode();
        let signature = self.sign(Domain::Register, &body);
        let chain = self.credentials.chain.clone();
        let actions = self.send(Kind::Register(Register { body, chain, signature }));
        self.unconfirmed = Some(now.mono + self.lifetime);
        let bytes = match actions.first() {
            Some(Action::Send { bytes, .. }) => bytes.clone(),
            _ => Vec::new(),
        };
        let until = now.mono + self.pause();
        self.state = State::Registering { until, bytes, sent: 1, challenges };
        actions
    }

    fn send_keepalive(&mut self, now: Now, cookie: Vec<u8>) -> Vec<Action> {
        let body = self.session_body(now, cookie);
        let signature = self.sign(Domain::Keepalive, &body);
        if let State::Registered(session) = &mut self.state {
            session.sent = Some(now.mono);
        }
        self.path.probed(now.mono, &[KEEPALIVE_LENGTH]);
        self.send(Kind::Keepalive(Keepalive { body, signature }))
    }

    fn send_deregistration(&mut self, now: Now, cookie: Vec<u8>) -> Vec<Action> {
        let body = self.session_body(now, cookie);
        let signature = self.sign(Domain::Deregister, &body);
        self.send(Kind::Deregister(Deregister { body, signature }))
    }

    fn register_body(&mut self, now: Now, cookie: Vec<u8>) -> RegisterBody {
        let wish = self.config.keepalive.map_or(0, |d| u32::try_from(d.as_millis()).unwrap_or(u32::MAX));
        RegisterBody {
            protocol: self.config.protocol,
            provider: self.config.provider,
            router: self.config.router,
            weight: self.config.weight,
            sequence: self.next_sequence(now),
            cookie,
            keepalive_interval_ms: wish,
            draining: self.draining,
        }
    }

    fn session_body(&mut self, now: Now, cookie: Vec<u8>) -> Vec<u8> {
        let sequence = self.next_sequence(now);
        let rtt = if let State::Registered(session) = &self.state { session.rtt } else { None };
        let rtt_us = rtt.map_or(0, |rtt| u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX).max(1));
        let (protocol, router) = (self.config.protocol, self.config.router);
        SessionBody { protocol, router, sequence, cookie, rtt_us }.encode()
    }

    fn next_sequence(&mut self, now: Now) -> u64 {
        let is_registered = self.confirmed.is_some_and(|until| now.mono < until);
        self.sequence.next(now, is_registered)
    }

    fn sign(&self, domain: Domain, body: &[u8]) -> Vec<u8> {
        self.credentials.key.sign(&domain.signed_bytes(body)).to_bytes().to_vec()
    }

    /// Sends a message. One that is too long is dropped; the chain's length was checked at loading.
    fn send(&mut self, kind: Kind) -> Vec<Action> {
        let nonce = self.random.random();
        self.nonce = Some(nonce);
        let Some(bytes) = control_datagram(nonce, kind) else { return Vec::new() };
        vec![Action::Send { to: self.config.registration, bytes }]
    }

    /// Pause before the next registration: doubled with every failure, up to half the lifetime of a registration. A
    /// registration may outlive an outage of its controller, but expires unless the router answers soon after the
    /// controller's return.
    fn pause(&mut self) -> Duration {
        let timers = &self.config.timers;
        let most = timers.first_retry.max(self.lifetime / 2);
        let pause = backed_off(timers, self.failures).min(most);
        self.jittered(pause)
    }

    /// Random duration between 75 % and 100 % of `time`.
    fn jittered(&mut self, time: Duration) -> Duration {
        time.mul_f64(self.random.random_range(0.75..=1.0))
    }
}

/// The payload of a datagram with a control message; `None` if the message is too long.
fn control_datagram(nonce: u64, kind: Kind) -> Option<Vec<u8>> {
    let message = control::encode(nonce, kind).ok()?;
    Some(Datagram { shim: Shim::of_no_protocol(ShimKind::Control), origin: None, payload: &message }.to_vec())
}
