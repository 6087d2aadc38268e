//! The client's side: starts handshakes, and protects packets with the latest session.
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
use handshake::{Answer, Handshake, Step};

/// Timeouts of the successive transmissions of a message.
const TIMEOUTS: [Duration; 4] =
    [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2)];
/// Minimum interval between handshakes, because others can cause them.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval while no router answers. The first packet of a router ends it.
const MAX_INTERVAL: Duration = Duration::from_secs(30);
/// The same without a session: then no packet causes a router to answer, if either side requires encryption.
const MAX_INTERVAL_WITHOUT_SESSION: Duration = Duration::from_secs(4);
/// Interval after a router has answered in the clear only.
const CLEAR_INTERVALS: Backoff = Backoff { min: Duration::from_secs(10), max: Duration::from_secs(600) };
/// Maximum time of an answer. Routers with encryption also return probes in the clear, so only lost answers show that the
/// router is another one.
const MAX_ANSWER_TIME: Duration = Duration::from_secs(1);
/// Interval of new keys. Later theft of a key does not reveal earlier packets.
const REKEY_INTERVAL: Duration = Duration::from_secs(600);
/// Time without an answer to a packet after which the router may be another one that does not support encryption.
/// It grows with each handshake for this reason, because a stream may be unidirectional.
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
    /// Packets that were sent before the last handshake may still arrive.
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
    answer_timeout: Duration,
    /// Whether packets are encrypted, until this is read.
    change: Option<bool>,
    /// Whether there are new keys, until this is read.
    has_new_keys: bool,
    /// The reason for the last failure, which is logged once.
    failure: Option<HandshakeError>,
    /// Number of data messages that failed authentication, with all keys.
    failed_decryptions: u64,
    packet: Vec<u8>,
}

/// The session that protects packets.
#[derive(Debug)]
struct Current {
    session: Session,
    /// Name in the router's certificate; `None` if certificates are not checked.
    router: Option<String>,
    since: Duration,
    /// Time of the first packet after the last answer, without keepalives.
    unanswered: Option<Duration>,
    /// Whether a new one is needed at once: the path has changed, or the router does not know this one.
    is_stale: bool,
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
        let renewal = match &self.current {
            Some(current) if !current.is_stale && !current.session.is_half_used() => {
                let unanswered = current.unanswered.map(|since| since + self.answer_timeout);
                unanswered.into_iter().fold(current.since + REKEY_INTERVAL, Duration::min)
            }
            _ => Duration::ZERO,
        };
        renewal.max(self.not_before)
    }

    /// Messages to send now, unchanged.
    pub fn messages(&mut self, now: Duration) -> Vec<Vec<u8>> {
        self.expire(now);
        if now < self.due() {
            return Vec::new();
        }
        if self.handshake.is_none() {
            let unanswered = self.current.as_ref().and_then(|current| current.unanswered);
            let is_unanswered = unanswered.is_some_and(|since| now >= since + self.answer_timeout);
            self.answer_timeout =
                if is_unanswered { ANSWER_TIMEOUT.after(self.answer_timeout) } else { ANSWER_TIMEOUT.min };
            match Initiator::start(self.tls.clone()) {
                Ok((initiator, client_hello)) => {
                    let step = Step::Hello { initiator, client_hello, cookie: NO_COOKIE, answer: Answer::default() };
                    let id = self.next_id;
                    self.next_id = id.wrapping_add(1);
                    self.handshake =
                        Some(Handshake { id, started: now, step, tries: 0, due: now, is_answered_in_clear: false });
                }
                Err(error) => self.fail(now, false, Some(error)),
            }
        }
        let Some(handshake) = &mut self.handshake else { return Vec::new() };
        let Some(timeout) = TIMEOUTS.get(handshake.tries) else {
            let is_ignored = handshake.is_ignored();
            self.fail(now, is_ignored, is_ignored.then(|| HandshakeError::Rejected(UNSUPPORTED.into())));
            return Vec::new();
        };
        handshake.tries += 1;
        handshake.due = now + *timeout;
        let mut messages = handshake.messages();
        // A probe in the clear distinguishes a router without encryption from silence, because all others return it.
        let is_probed = if self.is_required { handshake.tries > 1 } else { self.current.is_some() };
        if is_probed {
            messages.push(vec![0; MIN_MTU.into()]);
        }
        messages
    }

    /// Protects datagrams that start with `headers` bytes in the clear. Each has `length` bytes, except for the last,
    /// which may be shorter.
    pub fn protect(&mut self, now: Duration, datagrams: &[u8], length: usize, headers: usize) -> Protected {
        self.expire(now);
        match &mut self.current {
            Some(current) => {
                // Routers do not answer keepalives, which are empty.
                if length > headers {
                    current.unanswered.get_or_insert(now);
                }
                match current.session.seal_all(datagrams, length, headers) {
                    Some((payloads, length)) => Protected::Encrypted { payloads, length },
                    None => Protected::Dropped,
                }
            }
            None if self.is_required => Protected::Dropped,
            None => Protected::Clear,
        }
    }

    /// Whether packets are encrypted at present.
    pub fn is_active(&self) -> bool {
        self.current.is_some()
    }

    /// Handles a packet from the router. Returns it if it is for this machine.
    pub fn received<'a>(&'a mut self, now: Duration, packet: &'a [u8]) -> Option<&'a [u8]> {
        self.expire(now);
        if self.handshake.is_none() && mem::take(&mut self.is_silent) {
            self.not_before = now;
        }
        if !is_message(packet) {
            if let Some(handshake) = &mut self.handshake {
                handshake.is_answered_in_clear = true;
            }
            return (!self.is_required && self.current.is_none()).then_some(packet);
        }
        if packet.first() == Some(&DATA) {
            return self.open(now, packet);
        }
        match Message::parse(packet)? {
            Message::Answer { part, handshake, length, bytes } => self.answered(now, handshake, part, length, bytes),
            Message::Retry { handshake, cookie } => self.retry(now, handshake, cookie),
            Message::Unknown { session, counter } => {
                if let Some(current) = &mut self.current
                    && current.session.id() == session
                    && current.session.has_sent(counter)
                {
                    current.is_stale = true;
                }
            }
            Message::Hello { .. } | Message::Finish { .. } | Message::Query | Message::Required => {}
        }
        None
    }

    /// Handles the router's request to repeat a hello with a cookie, or to start again.
    fn retry(&mut self, now: Duration, id: u64, new: u64) {
        let Some(handshake) = self.handshake.as_mut().filter(|handshake| handshake.id == id) else { return };
        match &mut handshake.step {
            Step::Hello { cookie, .. } if *cookie != new => {
                // On a slow line, the first round trip has used up the repetitions.
                if *cookie == NO_COOKIE {
                    handshake.tries = handshake.tries.min(1);
                }
                *cookie = new;
                handshake.due = now;
            }
            Step::Finish { .. } if new == NO_COOKIE => {
                self.not_before = handshake.started + MIN_INTERVAL;
                self.handshake = None;
            }
            Step::Hello { .. } | Step::Finish { .. } => {}
        }
    }

    /// Discards the keys that must not be used any more.
    fn expire(&mut self, now: Duration) {
        self.previous.take_if(|session| session.has_ended(now));
        self.handshake
            .take_if(|handshake| matches!(&handshake.step, Step::Finish { session, .. } if session.has_ended(now)));
        if self.current.take_if(|current| current.session.has_ended(now)).is_some() {
            self.change = Some(false);
        }
    }

    /// Handles a part of the router's answer.
    fn answered(&mut self, now: Duration, id: u64, part: u8, length: u16, bytes: &[u8]) {
        let whole = match &mut self.handshake {
            Some(Handshake { id: own, step: Step::Hello { answer, .. }, .. }) if *own == id => {
                answer.add(part, length, bytes)
            }
            _ => None,
        };
        let Some(whole) = whole else { return };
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
        let next = match &mut self.handshake {
            Some(Handshake { step: Step::Finish { session, .. }, .. }) if session.id() == id => Some(session),
            _ => None,
        };
        let is_next = next.is_some();
        let current = self.current.as_mut().map(|current| &mut current.session);
        let sessions = [next, current, self.previous.as_mut()];
        let session = sessions.into_iter().flatten().find(|session| session.id() == id)?;
        let opened = session.open(&mut self.packet);
        if opened == Err(OpenError::Forged) {
            self.failed_decryptions += 1;
        }
        let at = opened.ok()?;
        if is_next {
            self.establish(now);
        }
        if let Some(current) = self.current.as_mut().filter(|current| current.session.id() == id) {
            current.unanswered = None;
        }
        let packet = &self.packet[at];
        // The router's answer to the last message of a handshake has no packet.
        (packet.len() > MIN_PACKET || packet.iter().any(|byte| *byte != 0)).then_some(packet)
    }

    /// Uses the session of the handshake, because the router uses it.
    fn establish(&mut self, now: Duration) {
        let Some(Handshake { step: Step::Finish { session, .. }, .. }) = self.handshake.take() else { return };
        let router = self.router.lock().clone();
        let current = Current { session, router, since: now, unanswered: None, is_stale: false };
        match self.current.replace(current) {
            Some(before) => self.previous = Some(before.session),
            None => self.change = Some(true),
        }
        (self.not_before, self.interval, self.failure) = (now + MIN_INTERVAL, Duration::ZERO, None);
        self.has_new_keys = true;
    }

    /// Ends a failed handshake. `error`: `None` if an answer is missing.
    fn fail(&mut self, now: Duration, is_answered_in_clear: bool, error: Option<HandshakeError>) {
        self.handshake = None;
        if let Some(error) = error.as_ref().filter(|error| self.failure.as_ref() != Some(error)) {
            tracing::warn!("no encryption with this router: {error}");
        }
        self.failure = error;
        let backoff = if is_answered_in_clear && !self.is_required {
            CLEAR_INTERVALS
        } else if self.failure.is_none() && self.current.is_none() {
            Backoff { min: MIN_INTERVAL, max: MAX_INTERVAL_WITHOUT_SESSION }
        } else {
            Backoff { min: MIN_INTERVAL, max: MAX_INTERVAL }
        };
        self.interval = backoff.after(self.interval);
        self.not_before = now + self.interval;
        self.is_silent = !is_answered_in_clear;
        let unanswered = self.current.as_ref().and_then(|current| current.unanswered);
        let is_unanswered = unanswered.is_some_and(|since| now >= since + MAX_ANSWER_TIME);
        if is_answered_in_clear && !self.is_required && is_unanswered {
            self.previous = self.current.take().map(|current| current.session);
            self.change = Some(false);
        }
    }
}
