//! Discovery of the gateway, and attachment to it.

use std::time::Duration;

use dmux_host_base::retry_policy::{backed_off, printable};
use dmux_wire::MacAddr;
use dmux_wire::control::{Domain, RefusalCode};
use dmux_wire::metalink::{Attach, AttachBody, Discover, Kind, Offer, Refused};
use ed25519_dalek::Signer;

use super::{EndpointCore, State};
use crate::request::Request;
use crate::{Action, Event, Now, frames};

/// Maximum accepted `retry_after` of a refused attachment.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
/// Maximum pause between discoveries while the endpoint has a metalink, or has just been plugged in.
const MAX_URGENT_RETRY: Duration = Duration::from_secs(1);

impl EndpointCore {
    /// The longest metaframe that arrives, given the sizes in an offer. The switch drops longer ones without a message.
    pub(super) fn usable_mtu(&self, on_lan: u16, routed: Option<u16>) -> u16 {
        let mtu = on_lan.min(self.port_mtu);
        match routed {
            Some(routed) if !self.is_router => mtu.min(routed),
            _ => mtu,
        }
    }

    pub(super) fn set_attached(&mut self, out: &mut Vec<Action>) {
        self.state = State::Attached;
        if let Some(offer) = &self.gateway {
            out.push(Action::Tell(Event::Attached { gateway: offer.gateway }));
        }
    }

    /// Handles an answer on MLI 0.
    pub(super) fn handle_discovery_answer(
        &mut self,
        now: Now,
        src: MacAddr,
        nonce: u64,
        kind: Kind,
        out: &mut Vec<Action>,
    ) {
        match (&self.state, kind) {
            (State::Discovering(request), Kind::Offer(offer)) if request.nonce == nonce && offer.gateway_mac == src => {
                self.found(now, offer, out);
            }
            (State::Attaching(request), Kind::Attached(attached)) if request.nonce == nonce => {
                self.idle_after = Duration::from_millis(attached.idle_after_ms.into());
                self.last_answer = now.mono;
                self.set_attached(out);
                self.for_each_connection(now, out, |connection, desk| {
                    connection.resend(desk);
                    // Sends at once what became due meanwhile.
                    connection.tick(desk);
                });
            }
            (State::Attaching(request), Kind::Refused(refused)) if request.nonce == nonce => {
                self.attachment_refused(now, &refused, out);
            }
            _ => {}
        }
    }

    fn found(&mut self, now: Now, offer: Offer, out: &mut Vec<Action>) {
        let same = |old: &Offer| (old.gateway, old.gateway_mac) == (offer.gateway, offer.gateway_mac);
        if !self.gateway.as_ref().is_none_or(same) {
            self.connections.iter_mut().for_each(|connection| connection.moved(now, out));
        }
        out.push(Action::Tell(Event::Found(offer.clone())));
        let body = AttachBody { cookie: offer.cookie.clone(), gateway: offer.gateway, mac: self.config.mac }.encode();
        let (chain, signature) = match (offer.authenticate, &self.credentials) {
            (false, _) => (Vec::new(), Vec::new()),
            (true, Some(own)) => {
                let signature = own.key.sign(&Domain::Attach.signed_bytes(&body));
                (own.chain.clone(), signature.to_bytes().to_vec())
            }
            (true, None) => {
                out.push(Action::Tell(Event::NoCertificate));
                self.gateway = Some(offer);
                let pause = self.dice.jittered(self.config.timers.refused_retry);
                return self.wait(now, pause);
            }
        };
        let nonce = self.dice.nonce();
        let kind = Kind::Attach(Attach { body, chain, signature });
        let frame = frames::discovery(self.config.mac, offer.gateway_mac, nonce, &kind);
        self.gateway = Some(offer);
        self.state = State::Attaching(self.request(nonce, frame, now, out));
    }

    /// Handles a refused attachment.
    fn attachment_refused(&mut self, now: Now, refused: &Refused, out: &mut Vec<Action>) {
        use RefusalCode as C;
        let pause = self.pause();
        let asked = Duration::from_millis(refused.retry_after_ms.into()).min(MAX_RETRY_AFTER);
        let passing = matches!(refused.code, C::Busy | C::ClusterUnavailable | C::Limit | C::BadCookie);
        let retry_after = match passing {
            true => pause.max(asked),
            false if asked.is_zero() => self.dice.jittered(self.config.timers.refused_retry),
            false => asked.max(pause),
        };
        let text = printable(&refused.text);
        out.push(Action::Tell(Event::Refused { metanet: None, code: refused.code, text, fits: None, retry_after }));
        self.wait(now, retry_after);
    }

    pub(super) fn discover(&mut self, now: Now, out: &mut Vec<Action>) {
        let nonce = self.dice.nonce();
        let frame = frames::discovery(self.config.mac, MacAddr::BROADCAST, nonce, &Kind::Discover(Discover::default()));
        self.state = State::Discovering(self.request(nonce, frame, now, out));
    }

    pub(super) fn wait(&mut self, now: Now, pause: Duration) {
        self.state = State::Waiting { until: now.mono + pause };
    }

    /// Pause after a failed attempt.
    pub(super) fn pause(&mut self) -> Duration {
        let pause = backed_off(&self.config.timers, self.failures);
        self.failures = self.failures.saturating_add(1);
        self.dice.jittered(pause)
    }

    fn request(&mut self, nonce: u64, frame: Vec<u8>, now: Now, out: &mut Vec<Action>) -> Request {
        let timers = &self.config.timers;
        let has_metalink = self.connections.iter().any(|connection| connection.held().is_some());
        let is_urgent = has_metalink || now.mono < self.urgent_until;
        let max_retry = if is_urgent { timers.max_retry.min(MAX_URGENT_RETRY) } else { timers.max_retry };
        Request::send(nonce, frame, now.mono, max_retry, (timers, &mut self.dice), out)
    }
}
