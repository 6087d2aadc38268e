//! The steps by which an [`EndpointCore`] finds a gateway and attaches to it. `core.rs` calls them for each tick and
//! frame.
//!
//! ```text
//!  endpoint ── Discover (broadcast) ──▶ gateway
//!           ◀─ Offer: its addresses, its MTU, and a cookie
//!           ── Attach: the cookie, signed if the gateway requires it ──▶
//!           ◀─ Attached, or Refused
//! ```
//!
//! The *attachment* is the gateway's record of the endpoint. Without it, the gateway answers no request for a metalink.
//! A gateway drops it when its controller restarts, or when an endpoint without metalinks has been quiet for long.
//!
//! The *cookie* proves that the endpoint receives frames at its port and address. A *metalink* is a link with a
//! reserved rate, and its packets are *metaframes*. An *MLI* is the link number in a frame; these messages use MLI 0.
//!
//! | [`State`] | ends by | next state |
//! | --- | --- | --- |
//! | `Discovering` | an offer | `Attaching`, or `Waiting` if the endpoint lacks a required certificate |
//! | `Attaching` | `Attached`, `Refused`, or no answer | `Attached`, `Waiting`, or `Discovering` |
//! | `Attached` | the gateway's word that it has no attachment, or a long idle time | `Waiting`, or `Discovering` |
//! | `Waiting` | its time | `Discovering` |
//!
//! A [`Connection`] requests and renews one metalink. An answer to it also proves that the endpoint is attached.

use std::time::Duration;

use dmux_host_base::retry_policy::{backed_off, printable};
use dmux_wire::MacAddr;
use dmux_wire::control::{Domain, RefusalCode};
use dmux_wire::internal::routed_mtu;
use dmux_wire::metalink::{self, Attach, AttachBody, Discover, Kind, Offer, Refused};
use ed25519_dalek::Signer;

use super::{EndpointCore, State};
use crate::connection::Connection;
use crate::frames::{self, Incoming};
use crate::request::{MAX_TRANSMISSIONS, Request};
use crate::{Action, Event, Now};

/// Maximum accepted `retry_after` of a refused attachment.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
/// Maximum pause between discoveries while the endpoint has a metalink, or has just been plugged in.
const FREQUENT_DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

impl EndpointCore {
    /// Begins a new discovery.
    pub(super) fn discover(&mut self, now: Now, out: &mut Vec<Action>) {
        let nonce = self.random.nonce();
        let frame = frames::discovery(self.config.mac, MacAddr::BROADCAST, nonce, &Kind::Discover(Discover::default()));
        self.state = State::Discovering(self.send_request(nonce, frame, now, out));
    }

    /// Repeats the pending discovery or attachment, or begins a new discovery, if that is due.
    pub(super) fn tick_attachment(&mut self, now: Now, out: &mut Vec<Action>) {
        let needs_new_attachment = self.needs_new_attachment(now.mono);
        match &mut self.state {
            State::Waiting { until } if *until <= now.mono => self.discover(now, out),
            State::Attaching(request) if request.due <= now.mono && request.transmissions >= MAX_TRANSMISSIONS => {
                self.failed_attempts = self.failed_attempts.saturating_add(1);
                self.discover(now, out);
            }
            State::Discovering(request) | State::Attaching(request) if request.due <= now.mono => {
                request.repeat(now.mono, &self.config.timers, &mut self.random, out);
            }
            State::Attached if needs_new_attachment => self.discover(now, out),
            _ => {}
        }
    }

    /// Whether a connection wants to send a request, but the endpoint has been idle for so long that the gateway has
    /// dropped its attachment. An idle endpoint does not attach again earlier, because that would only expire, too.
    fn needs_new_attachment(&self, now: Duration) -> bool {
        if self.has_metalink() || self.is_leaving() {
            return false;
        }
        let is_request_due = self.connections.iter().filter_map(Connection::due).any(|due| due <= now);
        is_request_due && now.saturating_sub(self.last_answer) >= self.attachment_idle_timeout
    }

    /// Handles a message on the MLI of discovery. Only the answer to the pending request has an effect.
    pub(super) fn handle_discovery_message(&mut self, now: Now, incoming: &Incoming<'_>, out: &mut Vec<Action>) {
        let Ok(decoded) = metalink::decode(incoming.payload) else { return };
        let Ok(kind) = decoded.kind else { return };
        let (State::Discovering(request) | State::Attaching(request)) = &self.state else { return };
        if request.nonce != decoded.nonce {
            return;
        }

        match (&self.state, kind) {
            (State::Discovering(_), Kind::Offer(mut offer)) if offer.gateway_mac == incoming.src => {
                // The decoded `Offer` has no field for the second MTU, so that is read from the message's bytes.
                let mtu_to_router = routed_mtu(incoming.payload);
                offer.mtu = self.usable_mtu(offer.mtu, mtu_to_router);
                self.on_offer(now, offer, out);
            }
            (State::Attaching(_), Kind::Attached(attached)) => {
                self.attachment_idle_timeout = Duration::from_millis(attached.idle_after_ms.into());
                self.on_attached(now, out);
            }
            (State::Attaching(_), Kind::Refused(refused)) => self.on_attachment_refused(now, &refused, out),
            _ => {}
        }
    }

    /// The longest metaframe that the gateway forwards; it drops longer ones without a message.
    ///
    /// The gateway adds headers to a host's metaframes when it passes them on to a *protocol router*, the daemon that
    /// serves their protocol. So `mtu_to_router` limits hosts, but not an endpoint that is such a router itself.
    fn usable_mtu(&self, mtu_on_lan: u16, mtu_to_router: Option<u16>) -> u16 {
        let mtu = mtu_on_lan.min(self.port_mtu);
        match mtu_to_router {
            Some(mtu_to_router) if !self.is_router => mtu.min(mtu_to_router),
            _ => mtu,
        }
    }

    /// Attaches to the gateway that has answered the discovery.
    fn on_offer(&mut self, now: Now, offer: Offer, out: &mut Vec<Action>) {
        // Metalinks of another gateway are of no use here.
        if let Some(old) = &self.gateway
            && (old.gateway != offer.gateway || old.gateway_mac != offer.gateway_mac)
        {
            for connection in &mut self.connections {
                connection.end_after_move(now, out);
            }
        }
        out.push(Action::Tell(Event::Found(offer.clone())));

        let attach = self.attach_message(&offer);
        let gateway_mac = offer.gateway_mac;
        self.gateway = Some(offer);
        let Some(attach) = attach else {
            out.push(Action::Tell(Event::NoCertificate));
            let pause = self.random.jittered(self.config.timers.refused_retry);
            self.discover_after(now, pause);
            return;
        };

        let nonce = self.random.nonce();
        let frame = frames::discovery(self.config.mac, gateway_mac, nonce, &Kind::Attach(attach));
        self.state = State::Attaching(self.send_request(nonce, frame, now, out));
    }

    /// The reply to an offer; `None` if the gateway requires a certificate, and the endpoint has none.
    fn attach_message(&self, offer: &Offer) -> Option<Attach> {
        let body = AttachBody { cookie: offer.cookie.clone(), gateway: offer.gateway, mac: self.config.mac }.encode();
        if !offer.authenticate {
            return Some(Attach { body, chain: Vec::new(), signature: Vec::new() });
        }

        let credentials = self.credentials.as_ref()?;
        let signature = credentials.key.sign(&Domain::Attach.signed_bytes(&body));
        Some(Attach { body, chain: credentials.chain.clone(), signature: signature.to_bytes().to_vec() })
    }

    /// Lets the connections repeat their pending requests, and send those that became due meanwhile.
    fn on_attached(&mut self, now: Now, out: &mut Vec<Action>) {
        // `failed_attempts` stays until a connection gets an answer, so the pauses grow if the gateway drops each new
        // attachment at once.
        self.last_answer = now.mono;
        self.set_attached(out);
        self.for_each_connection(now, out, |connection, context| {
            connection.resend(context);
            connection.tick(context);
        });
    }

    /// Reports the refusal, and starts over after a pause that is at least as long as the gateway demands.
    fn on_attachment_refused(&mut self, now: Now, refused: &Refused, out: &mut Vec<Action>) {
        let backoff = self.next_backoff();
        let demanded = Duration::from_millis(refused.retry_after_ms.into()).min(MAX_RETRY_AFTER);
        // A bad cookie is temporary, too, because the next offer brings a new one.
        let is_temporary = matches!(
            refused.code,
            RefusalCode::Busy | RefusalCode::ClusterUnavailable | RefusalCode::Limit | RefusalCode::BadCookie
        );
        let retry_after = if !is_temporary && demanded.is_zero() {
            self.random.jittered(self.config.timers.refused_retry)
        } else {
            backoff.max(demanded)
        };

        let text = printable(&refused.text);
        out.push(Action::Tell(Event::Refused { metanet: None, code: refused.code, text, fits: None, retry_after }));
        self.discover_after(now, retry_after);
    }

    /// Handles an answer to a connection's request. It proves the attachment, so no discovery is needed.
    pub(super) fn on_attachment_confirmed(&mut self, now: Now, out: &mut Vec<Action>) {
        self.failed_attempts = 0;
        self.last_answer = now.mono;
        if !self.is_attached() {
            self.set_attached(out);
        }
    }

    /// Handles the gateway's word that it has no attachment of this endpoint. An endpoint that is leaving attaches
    /// again, too, because only then can it release its metalinks.
    pub(super) fn on_attachment_dropped(&mut self, now: Now, out: &mut Vec<Action>) {
        // In the other states, a new attachment is already under way.
        if !self.is_attached() {
            return;
        }
        out.push(Action::Tell(Event::Lost));
        let pause = self.next_backoff();
        self.discover_after(now, pause);
    }

    fn set_attached(&mut self, out: &mut Vec<Action>) {
        self.state = State::Attached;
        if let Some(offer) = &self.gateway {
            out.push(Action::Tell(Event::Attached { gateway: offer.gateway }));
        }
    }

    fn discover_after(&mut self, now: Now, pause: Duration) {
        self.state = State::Waiting { until: now.mono + pause };
    }

    /// Counts a failed attempt, and returns the pause before the next one.
    fn next_backoff(&mut self) -> Duration {
        let pause = backed_off(&self.config.timers, self.failed_attempts);
        self.failed_attempts = self.failed_attempts.saturating_add(1);
        self.random.jittered(pause)
    }

    /// Sends a discovery or an attachment for the first time.
    fn send_request(&mut self, nonce: u64, frame: Vec<u8>, now: Now, out: &mut Vec<Action>) -> Request {
        let timers = &self.config.timers;
        let is_urgent = self.has_metalink() || now.mono < self.frequent_discovery_until;
        let max_interval = if is_urgent { timers.max_retry.min(FREQUENT_DISCOVERY_INTERVAL) } else { timers.max_retry };
        Request::send(nonce, frame, now.mono, max_interval, timers, &mut self.random, out)
    }
}
