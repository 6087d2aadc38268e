//! The router's side: answers handshakes, and finds the session of each client.
//!
//! | attack | limit |
//! | --- | --- |
//! | amplification with forged sources | no answer is longer than its request |
//! | handshakes from forged sources | [`MAX_UNVERIFIED`] per second; others must return a cookie |
//! | handshakes from one host | [`MAX_PER_SOURCE`] per second |
//! | handshakes from many hosts | [`MAX_HANDSHAKES`] per second, [`MAX_PENDING`] incomplete ones |
//! | sessions from one host, or from many | [limits](super::session_table) by source and in all |
//! | replayed packets | replay window |
//! | packets in the clear, or of the attacker's own session, from a client's address | each session has an [origin](session_origin) of its own, so they count as another client's |
//! | packets of the attacker's own session from another client's address | a session is only used for packets to the address of its handshake |

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_mechanisms::{Cookies, RateLimiter, SourceLimiter};
use dmux_wire::{GatewayId, Origin};
use rustls::ServerConfig;

use super::Protected;
use super::message::{DATA, Message, NO_COOKIE, is_message, part, session_and_counter};
use super::session::OpenError;
use super::session_table::{Client, SessionTable, Source};
use super::tls::{HandshakeError, Responder, server_config};
use crate::RouterEncryptionStatus;

/// Maximum number of handshakes per second without a cookie.
const MAX_UNVERIFIED: u32 = 200;
/// Maximum number of handshakes per second, because each takes a key agreement and a signature.
const MAX_HANDSHAKES: u32 = 1000;
/// Maximum number of handshakes per second from one IPv4 address, so that one host cannot keep the others from theirs.
const MAX_PER_SOURCE: u32 = 250;
/// Maximum number of incomplete handshakes. Each takes some kilobytes.
const MAX_PENDING: usize = 4096;
/// Lifetime of an incomplete handshake: longer than all transmissions of a message.
pub(super) const PENDING_TIMEOUT: Duration = Duration::from_secs(10);
/// The gateway in the origins of sessions. No gateway has this id.
const NO_GATEWAY: GatewayId = GatewayId(0);

/// The origin of a session's packets for sinks. Sinks identify the client behind each new origin. So the packets of a
/// client are only encrypted with keys that it has agreed on itself, and never leave in the clear.
pub fn session_origin(id: u32) -> Origin {
    Origin::Metalink { mli: id, gateway: NO_GATEWAY }
}

/// The session that has this origin.
pub fn session_at(origin: &Origin) -> Option<u32> {
    match *origin {
        Origin::Metalink { mli, gateway: NO_GATEWAY } => Some(mli),
        _ => None,
    }
}

/// Result for a packet from a client.
#[derive(Debug, PartialEq, Eq)]
pub enum Received<'a> {
    /// The packet, decrypted if it was encrypted. Its answer must pass [`SecureRouter::answers`].
    Packet {
        packet: &'a [u8],
        /// Session and counter, if the packet was encrypted.
        session: Option<(u32, u32)>,
    },
    /// An answer to the packet's origin, to be sent unchanged.
    Answer(Vec<u8>),
    Dropped,
}

/// Sessions of all clients. Pure: each call gets the time, on any monotonic clock.
#[derive(Debug)]
pub struct SecureRouter {
    tls: Arc<ServerConfig>,
    is_required: bool,
    cookies: Cookies<8>,
    /// Key of session identifiers.
    secret: RandomState,
    sessions: SessionTable,
    pending: HashMap<(Origin, u64), Pending>,
    /// The handshakes in the order of their start.
    order: VecDeque<(Duration, (Origin, u64))>,
    /// Number of started handshakes.
    started: u32,
    unverified: RateLimiter,
    handshakes: SourceLimiter<Source>,
    /// Number of data messages that failed authentication, with all keys.
    failed_decryptions: u64,
    /// Number of packets that were dropped because they were in the clear.
    refused_in_clear: u64,
    packet: Vec<u8>,
}

#[derive(Debug)]
enum Pending {
    Answered(Responder),
    /// The handshake is complete. The identifier of its session.
    Complete(u32),
}

impl SecureRouter {
    /// Packets in the clear are accepted, unless encryption `is_required`. `secret` must be random.
    pub fn new(is_required: bool, credentials: &Credentials, secret: RandomState) -> Result<Self, HandshakeError> {
        Ok(Self {
            tls: server_config(credentials)?,
            is_required,
            cookies: Cookies::new(&rand::random()),
            secret,
            sessions: SessionTable::default(),
            pending: HashMap::new(),
            order: VecDeque::new(),
            started: 0,
            unverified: RateLimiter::default(),
            handshakes: SourceLimiter::new(MAX_PER_SOURCE, MAX_HANDSHAKES),
            failed_decryptions: 0,
            refused_in_clear: 0,
            packet: Vec::new(),
        })
    }

    /// Uses a renewed certificate for later handshakes.
    pub fn renew(&mut self, credentials: &Credentials) -> Result<(), HandshakeError> {
        self.tls = server_config(credentials)?;
        Ok(())
    }

    pub fn status(&self) -> RouterEncryptionStatus {
        RouterEncryptionStatus {
            required: self.is_required,
            sessions: self.sessions.len(),
            failed_decryptions: self.failed_decryptions,
            refused_in_clear: self.refused_in_clear,
        }
    }

    /// The address of a session's client; `None` for other origins, and after the end of the session.
    pub fn address(&self, of: &Origin) -> Option<Origin> {
        self.sessions.origin(session_at(of)?)
    }

    /// Protects datagrams to a client, which start with `headers` bytes in the clear. Each has `length` bytes, except for
    /// the last, which may be shorter.
    pub fn protect(
        &mut self,
        now: Duration,
        to: &Origin,
        datagrams: &[u8],
        length: usize,
        headers: usize,
    ) -> Protected {
        let Some(id) = session_at(to) else {
            return if self.is_required { Protected::Dropped } else { Protected::Clear };
        };
        // Without a session, the client's next packet causes a handshake.
        let client = self.sessions.usable(now, id);
        match client.and_then(|client| client.session.seal_all(datagrams, length, headers)) {
            Some((payloads, length)) => Protected::Encrypted { payloads, length },
            None => Protected::Dropped,
        }
    }

    /// The messages to the origin of a packet. First the sink's answer, with the packet's own session if it was
    /// encrypted. Then a request for a handshake if the client has another address, because only a handshake shows that
    /// the client receives there. A client behind a NAT cannot notice such a change by itself.
    pub fn answers(
        &mut self,
        now: Duration,
        to: &Origin,
        session: Option<(u32, u32)>,
        answer: Option<Vec<u8>>,
    ) -> Vec<Vec<u8>> {
        let Some((id, counter)) = session else { return Vec::from_iter(answer) };
        let Some(client) = self.sessions.usable(now, id) else { return Vec::new() };
        let sealed = answer.and_then(|answer| client.session.seal_all(&answer, answer.len(), 0));
        let request = (client.origin != *to).then(|| Message::Unknown { session: id, counter }.to_vec());
        sealed.map(|(sealed, _)| sealed).into_iter().chain(request).collect()
    }

    /// Handles a packet from a client.
    pub fn received<'a>(&'a mut self, now: Duration, from: Origin, packet: &'a [u8]) -> Received<'a> {
        if !is_message(packet) {
            let is_accepted = !self.is_required && session_at(&from).is_none();
            if is_accepted {
                return Received::Packet { packet, session: None };
            }
            self.refused_in_clear += 1;
            return Received::Dropped;
        }
        if packet.first() == Some(&DATA) {
            return self.open(now, packet);
        }
        self.expire(now);
        let answer = match Message::parse(packet) {
            Some(Message::Hello { part, handshake, cookie, client_hello }) => {
                self.hello(now, from, handshake, cookie, client_hello, part)
            }
            Some(Message::Finish { handshake, finished }) => self.finish(now, (from, handshake), finished),
            Some(Message::Query) if self.is_required => Some(Message::Required.to_vec()),
            _ => None,
        };
        answer.map_or(Received::Dropped, Received::Answer)
    }

    fn open(&mut self, now: Duration, message: &[u8]) -> Received<'_> {
        let Some((id, counter)) = session_and_counter(message) else { return Received::Dropped };
        // The client may have reached another router before, or this one before its restart.
        let unknown = || Received::Answer(Message::Unknown { session: id, counter }.to_vec());
        let Some(client) = self.sessions.usable(now, id) else { return unknown() };
        self.packet.clear();
        self.packet.extend_from_slice(message);
        match client.session.open(&mut self.packet) {
            Ok(at) => {
                client.heard = now;
                Received::Packet { packet: &self.packet[at], session: Some((id, counter)) }
            }
            Err(OpenError::Replayed) => Received::Dropped,
            Err(OpenError::Forged) => {
                self.failed_decryptions += 1;
                unknown()
            }
        }
    }

    /// Answers a hello with the requested part of the TLS messages, or with a cookie.
    fn hello(
        &mut self,
        now: Duration,
        from: Origin,
        handshake: u64,
        cookie: u64,
        client_hello: &[u8],
        requested: u8,
    ) -> Option<Vec<u8>> {
        let key = (from, handshake);
        if !self.pending.contains_key(&key) {
            let mut origin = vec![u8::from(matches!(from, Origin::Metalink { .. }))];
            from.emit(&mut origin);
            let is_proven = self.cookies.check(now, &origin, &cookie.to_be_bytes());
            if !is_proven && !self.unverified.admits_one(now, MAX_UNVERIFIED) {
                let cookie = u64::from_be_bytes(self.cookies.make(now, &origin));
                return Some(Message::Retry { handshake, cookie }.to_vec());
            }

            let source = Source::from(from);
            if !self.sessions.has_room(source) || !self.handshakes.admit(now, source, 1) {
                return None;
            }
            let id = self.free_id()?;
            let responder = Responder::start(now, self.tls.clone(), id, client_hello);
            let responder =
                responder.inspect_err(|error| tracing::debug!(?from, %error, "a handshake has failed")).ok()?;
            self.pending.insert(key, Pending::Answered(responder));
            self.order.push_back((now, key));
        }
        let Some(Pending::Answered(responder)) = self.pending.get(&key) else { return None };
        let (answer, length) = (responder.answer(), u16::try_from(responder.answer().len()).ok()?);
        Some(Message::Answer { part: requested, handshake, length, bytes: part(answer, requested)? }.to_vec())
    }

    /// Completes a handshake. The answer shows the client that the router uses the session.
    fn finish(&mut self, now: Duration, key: (Origin, u64), finished: &[u8]) -> Option<Vec<u8>> {
        let Some(pending) = self.pending.remove(&key) else {
            // The hello came from another address, or reached another router.
            return Some(Message::Retry { handshake: key.1, cookie: NO_COOKIE }.to_vec());
        };
        let id = match pending {
            Pending::Complete(id) => id,
            Pending::Answered(responder) => {
                let session = responder.complete(finished);
                let session = session.inspect_err(|error| tracing::debug!(%error, "a handshake has failed")).ok()?;
                let id = session.id();
                self.sessions.insert(Client { session, origin: key.0, heard: now });
                id
            }
        };
        self.pending.insert(key, Pending::Complete(id));
        let mut answer = Vec::new();
        self.sessions.usable(now, id)?.session.seal(&[], &mut answer).then_some(answer)
    }

    /// An unpredictable identifier of 24 bits without a session. The next 2²⁴ handshakes have others, because sinks may
    /// still have packets for a client that is gone: a Feistel network permutes the number of the handshake.
    fn free_id(&mut self) -> Option<u32> {
        const HALF: u32 = (1 << 12) - 1;
        (0..16).find_map(|_| {
            self.started = self.started.wrapping_add(1);
            let (mut left, mut right) = ((self.started >> 12) & HALF, self.started & HALF);
            for round in 0..4_u8 {
                let mixed = left ^ (self.secret.hash_one((round, right)) as u32 & HALF);
                (left, right) = (right, mixed);
            }
            let id = (left << 12) | right;
            self.sessions.origin(id).is_none().then_some(id)
        })
    }

    /// Removes old handshakes and sessions.
    pub fn expire(&mut self, now: Duration) {
        while let Some((started, key)) = self.order.front().copied()
            && (now >= started + PENDING_TIMEOUT || self.order.len() > MAX_PENDING)
        {
            self.order.pop_front();
            self.pending.remove(&key);
        }
        self.sessions.expire(now);
    }
}
