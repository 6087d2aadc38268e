//! The requests of a [`RouterCore`]: their content, their signatures, and the pauses between them.
//!
//! Each `send_…` method returns the action that sends its request. A `cookie` is that of the gateway's challenge, or
//! empty if the request answers none.

use std::time::Duration;

use dmux_host_base::retry_policy::backed_off;
use dmux_host_base::silence_reports::Silence;
use dmux_wire::control::{
    self, Deregister, Domain, Keepalive, Kind, Register, RegisterBody, RouterReport, SessionBody,
};
use dmux_wire::frame::Datagram;
use dmux_wire::{Now, Shim, ShimKind};
use ed25519_dalek::Signer;
use rand::RngExt;

use super::{KEEPALIVE_LENGTH, RouterCore, State};
use crate::Action;

impl RouterCore {
    /// Starts to measure the time without an answer, unless a registration is pending already.
    fn begin_registration(&mut self, now: Now) {
        if !self.is_registering() {
            self.silence = Silence::new(now.mono);
            self.attempts.clear();
        }
        self.path_statistics.requested(now.mono);
    }

    /// Starts a registration with an unsigned request, which the gateway answers with a challenge.
    pub(super) fn send_greeting(&mut self, now: Now) -> Vec<Action> {
        self.begin_registration(now);
        let body = self.register_body(now, Vec::new()).encode();
        let until = now.mono + self.retry_pause();
        self.state = State::Greeting { until };
        self.send(now, Kind::Register(Register { body, chain: Vec::new(), signature: Vec::new() }))
    }

    /// Answers a challenge with the signed registration. `challenges` counts those of this exchange.
    pub(super) fn send_registration(&mut self, now: Now, cookie: Vec<u8>, challenges: u32) -> Vec<Action> {
        self.begin_registration(now);
        let body = self.register_body(now, cookie).encode();
        let signature = self.sign(Domain::Register, &body);
        let chain = self.credentials.chain.clone();
        let actions = self.send(now, Kind::Register(Register { body, chain, signature }));

        // A gateway may accept it, and its answer may be lost.
        self.unconfirmed_until = Some(now.mono + self.lifetime);

        let bytes = match actions.first() {
            Some(Action::Send { bytes, .. }) => bytes.clone(),
            _ => Vec::new(),
        };
        // The challenge has just shown how long an answer takes.
        let until = now.mono + self.retry_pause() + self.liveness.response_time().mean().unwrap_or_default();
        self.state = State::Registering { until, bytes, sent: 1, challenges };
        actions
    }

    /// Sends a signed keepalive with the router's report.
    pub(super) fn send_keepalive(&mut self, now: Now, cookie: Vec<u8>) -> Vec<Action> {
        let body = self.session_body(now, cookie, self.report.clone());
        let signature = self.sign(Domain::Keepalive, &body);
        self.liveness.asked(now.mono);
        self.path_statistics.probed(now.mono, &[KEEPALIVE_LENGTH]);
        self.send(now, Kind::Keepalive(Keepalive { body, signature }))
    }

    /// Asks the gateway to remove the registration.
    pub(super) fn send_deregistration(&mut self, now: Now, cookie: Vec<u8>) -> Vec<Action> {
        let body = self.session_body(now, cookie, RouterReport::default());
        let signature = self.sign(Domain::Deregister, &body);
        self.send(now, Kind::Deregister(Deregister { body, signature }))
    }

    fn register_body(&mut self, now: Now, cookie: Vec<u8>) -> RegisterBody {
        // 0 leaves the interval to the gateway.
        let keepalive_interval_ms =
            self.config.keepalive.map_or(0, |interval| u32::try_from(interval.as_millis()).unwrap_or(u32::MAX));
        RegisterBody {
            protocol: self.config.protocol,
            provider: self.config.provider,
            router: self.config.router,
            weight: self.config.weight,
            sequence: self.next_sequence(now),
            cookie,
            keepalive_interval_ms,
            draining: self.draining,
        }
    }

    /// The encoded body of a keepalive or a deregistration, followed by the report.
    fn session_body(&mut self, now: Now, mut cookie: Vec<u8>, mut report: RouterReport) -> Vec<u8> {
        // `sequence.rs` explains when a recorded message could be replayed without a cookie.
        report.requires_cookie = self.sequence.requires_cookie(now);
        if report.requires_cookie && cookie.is_empty() {
            cookie.clone_from(&self.cookie);
        }

        let sequence = self.next_sequence(now);
        let rtt = if let State::Registered(session) = &self.state { session.rtt } else { None };
        // 0 means that there is no measurement.
        let rtt_us = rtt.map_or(0, |rtt| u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX).max(1));
        let protocol = self.config.protocol;
        let router = self.config.router;
        [SessionBody { protocol, router, sequence, cookie, rtt_us }.encode(), report.encode()].concat()
    }

    fn next_sequence(&mut self, now: Now) -> u64 {
        let is_registered = self.confirmed_until.is_some_and(|until| now.mono < until);
        self.sequence.next(now, is_registered)
    }

    fn sign(&self, domain: Domain, body: &[u8]) -> Vec<u8> {
        self.credentials.key.sign(&domain.signed_bytes(body)).to_bytes().to_vec()
    }

    /// Sends a message. One that is too long is dropped; the chain's length was checked at loading.
    fn send(&mut self, now: Now, kind: Kind) -> Vec<Action> {
        let nonce = self.random.random();
        self.attempts.add(now.mono, nonce, ());
        let Some(bytes) = control_datagram(nonce, kind) else { return Vec::new() };
        vec![Action::Send { to: self.config.registration, bytes }]
    }

    /// Pause before the next registration: doubled with every failure, up to half the lifetime of a registration. A
    /// registration may outlive an outage of its controller, but expires unless the router answers soon after the
    /// controller's return.
    pub(super) fn retry_pause(&mut self) -> Duration {
        let timers = &self.config.timers;
        let max_pause = timers.first_retry.max(self.lifetime / 2);
        let pause = backed_off(timers, self.failures).min(max_pause);
        self.jittered(pause)
    }

    /// Random duration between 75 % and 100 % of `time`.
    pub(super) fn jittered(&mut self, time: Duration) -> Duration {
        time.mul_f64(self.random.random_range(0.75..=1.0))
    }
}

/// The payload of a datagram with a control message; `None` if the message is too long.
pub(crate) fn control_datagram(nonce: u64, kind: Kind) -> Option<Vec<u8>> {
    let message = control::encode(nonce, kind).ok()?;
    Some(Datagram { shim: Shim::of_no_protocol(ShimKind::Control), origin: None, payload: &message }.to_vec())
}
