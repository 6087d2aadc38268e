//! The client's side of the encryption: starts handshakes, and protects packets with the latest session.
//!
//! The client's tunnel passes its outgoing packets to [`SecureClient::protect`], and the router's packets to
//! [`SecureClient::received`]. At the time [`SecureClient::due`] it sends the [`SecureClient::messages`] of a
//! handshake.
//!
//! ```text
//!             ┌──────────── session ◀── first data of the router ── finish ◀── answer ──┐
//!  packets ───┤                                                                         │
//!             └─ in the clear, or dropped if encryption is required      hello ─────────┘
//! ```
//!
//! A handshake starts without a session, after a while, when the client's address changes, when the router does not know
//! the session, and when nothing comes back. The previous session is used until the next one is complete, so that an
//! attacker cannot end it.
//!
//! No packet in the clear is accepted while there is a session. If encryption is optional, a router that answers in the
//! clear and not to handshakes ends the session. Without any answer it remains for the lifetime of its keys, because the
//! network may have failed for a moment.

mod handshake;

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_wire::internal::MIN_MTU;
use rustls::ClientConfig;

use super::Protected;
use super::message::{DATA, Message, NO_COOKIE, is_message, session_and_counter};
use super::session::{MIN_PACKET, OpenError, Session};
use super::tls::{CheckChain, CheckedName, HandshakeError, Initiator, client_config};
use crate::EncryptionStatus;
use handshake::{Handshake, Step};

/// Minimum interval between handshakes, because forged messages can cause them.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between handshakes while no router answers. Any packet from a router ends the wait.
const MAX_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum interval between handshakes without a session. It is shorter, because a router answers nothing but a
/// handshake then, if either side requires encryption.
const MAX_INTERVAL_WITHOUT_SESSION: Duration = Duration::from_secs(4);
/// Intervals between handshakes with a router that answers in the clear only.
const CLEAR_INTERVALS: Backoff = Backoff { min: Duration::from_secs(10), max: Duration::from_secs(600) };
/// Time for which encrypted packets must be unanswered before the client falls back to the clear. Routers with
/// encryption also return probes in the clear, so only lost answers show that the client has reached another router.
const MAX_ANSWER_TIME: Duration = Duration::from_secs(1);
/// Interval of new keys. Later theft of a key does not reveal earlier packets.
const REKEY_INTERVAL: Duration = Duration::from_secs(600);
/// Time without an answer to a packet after which the router may be another one that does not support encryption.
/// It grows with each handshake that it causes, because a stream may be unidirectional.
const ANSWER_TIMEOUT: Backoff = Backoff { min: Duration::from_secs(3), max: MAX_INTERVAL };

/// Reason for a failure if a router answers in the clear, and ignores handshakes.
const UNSUPPORTED: &str =
    "it answers in the clear only; it needs `--encrypt auto` or `require`, and a release that has them";

/// Encryption of a client's packets. Pure: each call gets the time, on any monotonic clock.
#[derive(Debug)]
pub struct SecureClient {
    tls: Arc<ClientConfig>,
    /// Name of the router in the current handshake.
    router: CheckedName,
    is_required: bool,
    current: Option<Current>,
    /// The session before the current one, because packets that the router sent with it may still arrive.
    previous: Option<Session>,
    handshake: Option<Handshake>,
    /// Identifier of the next handshake.
    next_id: u64,
    /// Earliest start of the next handshake.
    not_before: Duration,
    /// Interval after the last handshake, if it failed.
    interval: Duration,
    /// Whether no packet has arrived since the last failed handshake started.
    is_silent: bool,
    /// The present value of [`ANSWER_TIMEOUT`].
    answer_timeout: Duration,
    /// A change that [`Self::take_change`] has not returned yet: whether packets are encrypted now.
    change: Option<bool>,
    /// Whether there are keys that [`Self::take_new_keys`] has not reported yet.
    has_new_keys: bool,
    /// The reason for the last failure, which is logged once.
    failure: Option<HandshakeError>,
    /// Number of data messages that failed authentication, with all keys.
    failed_decryptions: u64,
    /// The buffer in which packets are decrypted.
    packet: Vec<u8>,
}

/// The session that protects packets.
#[derive(Debug)]
struct Current {
    session: Session,
    /// Name in the router's certificate; `None` if certificates are not checked.
    router: Option<String>,
    /// Time at which the handshake was complete.
    since: Duration,
    /// Time of the first packet after the last answer, without keepalives.
    unanswered_since: Option<Duration>,
    /// Whether a new session is needed at once, because the path has changed or the router does not know this session.
    is_stale: bool,
}

impl Current {
    /// Time at which a handshake should replace the session.
    fn renewal_due(&self, answer_timeout: Duration) -> Duration {
        if self.is_stale || self.session.is_half_used() {
            return Duration::ZERO;
        }
        let rekey = self.since + REKEY_INTERVAL;
        match self.unanswered_since {
            Some(since) => rekey.min(since + answer_timeout),
            None => rekey,
        }
    }
}

impl SecureClient {
    /// Packets that cannot be encrypted are sent in the clear, unless encryption `is_required`. `check` accepts a
    /// router's certificate; without it any router is accepted. `first_id` must be random.
    pub fn new(is_required: bool, check: Option<Arc<CheckChain>>, first_id: u64) -> Result<Self, HandshakeError> {
        let router = CheckedName::default();
        Ok(Self {
            tls: client_config(check, router.clone())?,
            router,
            is_required,
            current: None,
            previous: None,
            handshake: None,
            next_id: first_id,
            not_before: Duration::ZERO,
            interval: Duration::ZERO,
            is_silent: false,
            answer_timeout: ANSWER_TIMEOUT.min,
            change: None,
            has_new_keys: false,
            failure: None,
            failed_decryptions: 0,
            packet: Vec::new(),
        })
    }

    /// Whether packets are encrypted, and for which router.
    pub fn status(&self) -> EncryptionStatus {
        EncryptionStatus {
            active: self.current.is_some(),
            required: self.is_required,
            router: self.current.as_ref().and_then(|current| current.router.clone()),
            problem: self.failure.as_ref().map(ToString::to_string),
            failed_decryptions: self.failed_decryptions,
        }
    }

    /// Whether packets are dropped while there is no session.
    pub fn is_required(&self) -> bool {
        self.is_required
    }

    /// Whether packets are encrypted, if this has changed since the last call.
    pub fn take_change(&mut self) -> Option<bool> {
        self.change.take()
    }

    /// Whether there are new keys since the last call. The router then identifies the client again.
    pub fn take_new_keys(&mut self) -> bool {
        mem::take(&mut self.has_new_keys)
    }

    /// Starts a handshake at once: the client has another address, for which the router has no session.
    pub fn path_changed(&mut self, now: Duration) {
        // Changes of the path must not keep the client from finding out that its router has no encryption.
        self.handshake.take_if(|handshake| !handshake.is_ignored());
        self.not_before = now;
        if let Some(current) = &mut self.current {
            current.is_stale = true;
        }
    }

    /// Time of the next call of [`messages`](Self::messages).
    pub fn due(&self) -> Duration {
        if let Some(handshake) = &self.handshake {
            return handshake.due;
        }
        match &self.current {
            Some(current) => current.renewal_due(self.answer_timeout).max(self.not_before),
            None => self.not_before,
        }
    }

    /// The messages of a handshake that are due. They are sent as they are, without [`protect`](Self::protect).
    pub fn messages(&mut self, now: Duration) -> Vec<Vec<u8>> {
        self.expire(now);
        if now < self.due() {
            return Vec::new();
        }
        if self.handshake.is_none() {
            self.start_handshake(now);
        }

        let Some(handshake) = &mut self.handshake else { return Vec::new() };
        let Some(mut messages) = handshake.transmit(now) else {
            // The last transmission has timed out. An *ignored* handshake has seen only packets in the clear.
            if handshake.is_ignored() {
                self.fail(now, true, Some(HandshakeError::Rejected(UNSUPPORTED.into())));
            } else {
                self.fail(now, false, None);
            }
            return Vec::new();
        };

        // A router without encryption ignores the handshake, but returns a probe of zeros in the clear. That tells it
        // from a router that is down. The probe is needed only while the client sends no other packets in the clear.
        // If encryption is required, it never sends any, and the probe goes with each retransmission.
        let needs_probe = if self.is_required { handshake.tries > 1 } else { self.current.is_some() };
        if needs_probe {
            messages.push(vec![0; MIN_MTU.into()]);
        }
        messages
    }

    fn start_handshake(&mut self, now: Duration) {
        if self.is_unanswered_for(now, self.answer_timeout) {
            self.answer_timeout = ANSWER_TIMEOUT.after(self.answer_timeout);
        } else {
            self.answer_timeout = ANSWER_TIMEOUT.min;
        }

        match Initiator::start(self.tls.clone()) {
            Ok((initiator, client_hello)) => {
                self.handshake = Some(Handshake::new(now, self.next_id, initiator, client_hello));
                self.next_id = self.next_id.wrapping_add(1);
            }
            Err(error) => self.fail(now, false, Some(error)),
        }
    }

    /// Whether a packet of the current session has been without an answer for this time.
    fn is_unanswered_for(&self, now: Duration, time: Duration) -> bool {
        let Some(current) = &self.current else { return false };
        current.unanswered_since.is_some_and(|since| now >= since + time)
    }

    /// Protects datagrams that start with `headers` bytes in the clear. Each has `length` bytes, except for the last,
    /// which may be shorter.
    pub fn protect(&mut self, now: Duration, datagrams: &[u8], length: usize, headers: usize) -> Protected {
        self.expire(now);
        let Some(current) = &mut self.current else {
            return if self.is_required { Protected::Dropped } else { Protected::Clear };
        };

        // Routers do not answer keepalives, which are empty.
        if length > headers {
            current.unanswered_since.get_or_insert(now);
        }
        match current.session.seal_all(datagrams, length, headers) {
            Some((payloads, length)) => Protected::Encrypted { payloads, length },
            None => Protected::Dropped,
        }
    }

    /// Whether packets are encrypted at present.
    pub fn is_active(&self) -> bool {
        self.current.is_some()
    }

    /// Handles a packet from the router. Returns it if it is for this machine.
    pub fn received<'a>(&'a mut self, now: Duration, packet: &'a [u8]) -> Option<&'a [u8]> {
        self.expire(now);
        // A router answers again, so the wait after a failed handshake ends.
        if self.handshake.is_none() && self.is_silent {
            self.is_silent = false;
            self.not_before = now;
        }

        if !is_message(packet) {
            if let Some(handshake) = &mut self.handshake {
                handshake.is_answered_in_clear = true;
            }
            let accepts_clear = !self.is_required && self.current.is_none();
            return if accepts_clear { Some(packet) } else { None };
        }
        if packet.first() == Some(&DATA) {
            return self.open(now, packet);
        }

        match Message::parse(packet)? {
            Message::Answer { part, handshake, length, bytes } => self.on_answer(now, handshake, part, length, bytes),
            Message::Retry { handshake, cookie } => self.on_retry(now, handshake, cookie),
            Message::Unknown { session, counter } => self.on_unknown(session, counter),
            Message::Hello { .. } | Message::Finish { .. } | Message::Query | Message::Required => {}
        }
        None
    }

    /// Handles the router's report that it has no key for a packet. The report is not authenticated, so it must name a
    /// recent packet.
    fn on_unknown(&mut self, session: u32, counter: u32) {
        let Some(current) = &mut self.current else { return };
        if current.session.id() == session && current.session.has_sent(counter) {
            current.is_stale = true;
        }
    }

    /// Handles the router's request to repeat a hello with a cookie, or to start again.
    fn on_retry(&mut self, now: Duration, id: u64, new_cookie: u64) {
        let Some(handshake) = self.handshake.as_mut().filter(|handshake| handshake.id == id) else { return };
        match &mut handshake.step {
            Step::Hello { cookie, .. } if *cookie != new_cookie => {
                // On a slow link, the round trip for the first cookie may have used up the retransmissions.
                if *cookie == NO_COOKIE {
                    handshake.tries = handshake.tries.min(1);
                }
                *cookie = new_cookie;
                handshake.due = now;
            }
            // The router does not know this handshake: the hello reached another one, or came from another address.
            Step::Finish { .. } if new_cookie == NO_COOKIE => {
                self.not_before = handshake.started + MIN_INTERVAL;
                self.handshake = None;
            }
            Step::Hello { .. } | Step::Finish { .. } => {}
        }
    }

    /// Discards the keys that must not be used any more.
    fn expire(&mut self, now: Duration) {
        self.previous.take_if(|session| session.has_ended(now));
        self.handshake.take_if(|handshake| handshake.session().is_some_and(|session| session.has_ended(now)));
        if self.current.take_if(|current| current.session.has_ended(now)).is_some() {
            self.change = Some(false);
        }
    }

    /// Handles a part of the router's answer.
    fn on_answer(&mut self, now: Duration, id: u64, part: u8, length: u16, bytes: &[u8]) {
        let Some(handshake) = self.handshake.as_mut().filter(|handshake| handshake.id == id) else { return };
        let Step::Hello { answer, .. } = &mut handshake.step else { return };
        let Some(whole) = answer.add(part, length, bytes) else { return };

        // TLS consumes the initiator, so the handshake is taken apart, and built again for its next step.
        let Some(Handshake { started, step: Step::Hello { initiator, .. }, is_answered_in_clear, .. }) =
            self.handshake.take()
        else {
            return;
        };
        match initiator.complete(now, &whole) {
            Ok((session, finished)) => {
                let step = Step::Finish { session, finished };
                self.handshake = Some(Handshake { id, started, step, tries: 0, due: now, is_answered_in_clear });
            }
            Err(error) => self.fail(now, is_answered_in_clear, Some(error)),
        }
    }

    /// Decrypts a data message with the session that it names.
    fn open(&mut self, now: Duration, message: &[u8]) -> Option<&[u8]> {
        let (id, _) = session_and_counter(message)?;
        self.packet.clear();
        self.packet.extend_from_slice(message);

        let next = self.handshake.as_mut().and_then(Handshake::session);
        let completes_handshake = next.as_ref().is_some_and(|session| session.id() == id);
        let current = self.current.as_mut().map(|current| &mut current.session);
        let sessions = [next, current, self.previous.as_mut()];
        let session = sessions.into_iter().flatten().find(|session| session.id() == id)?;

        let range = match session.open(&mut self.packet) {
            Ok(range) => range,
            Err(OpenError::Replayed) => return None,
            Err(OpenError::Forged) => {
                self.failed_decryptions += 1;
                return None;
            }
        };

        if completes_handshake {
            self.establish(now);
        }
        if let Some(current) = &mut self.current
            && current.session.id() == id
        {
            current.unanswered_since = None;
        }

        // The router's answer to the last message of a handshake has no packet.
        let packet = &self.packet[range];
        let is_only_padding = packet.len() <= MIN_PACKET && packet.iter().all(|byte| *byte == 0);
        if is_only_padding { None } else { Some(packet) }
    }

    /// Uses the session of the handshake, because the router uses it.
    fn establish(&mut self, now: Duration) {
        let Some(Handshake { step: Step::Finish { session, .. }, .. }) = self.handshake.take() else { return };
        let router = self.router.lock().clone();
        let current = Current { session, router, since: now, unanswered_since: None, is_stale: false };
        match self.current.replace(current) {
            Some(before) => self.previous = Some(before.session),
            None => self.change = Some(true),
        }

        self.not_before = now + MIN_INTERVAL;
        self.interval = Duration::ZERO;
        self.failure = None;
        self.has_new_keys = true;
    }

    /// Ends a failed handshake. `error`: `None` if an answer is missing.
    /// `is_answered_in_clear`: whether the router has shown that it serves packets in the clear.
    fn fail(&mut self, now: Duration, is_answered_in_clear: bool, error: Option<HandshakeError>) {
        self.handshake = None;
        if let Some(error) = &error
            && self.failure.as_ref() != Some(error)
        {
            tracing::warn!("no encryption with this router: {error}");
        }
        self.failure = error;

        let can_use_clear = is_answered_in_clear && !self.is_required;
        let backoff = if can_use_clear {
            CLEAR_INTERVALS
        } else if self.failure.is_none() && self.current.is_none() {
            Backoff { min: MIN_INTERVAL, max: MAX_INTERVAL_WITHOUT_SESSION }
        } else {
            Backoff { min: MIN_INTERVAL, max: MAX_INTERVAL }
        };
        self.interval = backoff.after(self.interval);
        self.not_before = now + self.interval;
        self.is_silent = !is_answered_in_clear;

        // The client has reached a router without encryption, so the session is of no use.
        if can_use_clear && self.is_unanswered_for(now, MAX_ANSWER_TIME) {
            self.previous = self.current.take().map(|current| current.session);
            self.change = Some(false);
        }
    }
}
