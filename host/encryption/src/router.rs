//! The router's side of the encryption: answers handshakes, and finds the session of each client.
//!
//! The router's sink passes each packet from a client to [`SecureRouter::received`], and packets for clients to
//! [`SecureRouter::protect`]. An *origin* is a client's address and port, or its metalink, as the gateway reports it.
//! A *metalink* is a client's virtual link on a gateway's LAN, and a *sink* is what the router does with packets.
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
//! | packets of the attacker's own session from another client's address | only their direct answers go there |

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
/// Session identifiers that are tried for a handshake, in case some are in use.
const MAX_ID_ATTEMPTS: usize = 16;

/// The origin under which sinks see the packets of a session. It has the form of a metalink of no gateway. Sinks
/// identify the client behind each new origin, so a client's packets are only encrypted with keys that it has agreed on
/// itself, and never leave in the clear.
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
    pending: HashMap<HandshakeKey, Pending>,
    /// The pending handshakes with the times of their starts, the oldest first.
    order: VecDeque<(Duration, HandshakeKey)>,
    /// Counter from which the identifiers of sessions are derived.
    id_counter: u32,
    /// The limit of handshakes without a cookie.
    unverified: RateLimiter,
    /// The limits of all handshakes.
    handshakes: SourceLimiter<Source>,
    /// Number of data messages that failed authentication, with all keys.
    failed_decryptions: u64,
    /// Number of packets that were dropped because they were in the clear.
    refused_in_clear: u64,
    /// The buffer in which packets are decrypted.
    packet: Vec<u8>,
}

/// Identifies a handshake. Clients choose the `id`, so it is unique only with their origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct HandshakeKey {
    origin: Origin,
    id: u64,
}

/// A recent handshake. It is kept so that a repeated message gets the same answer.
#[derive(Debug)]
enum Pending {
    /// The hello is answered, and the finish has not arrived.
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
            id_counter: 0,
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

    /// The counters for the status of the router.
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
        let Some(client) = self.sessions.usable(now, id) else { return Protected::Dropped };
        match client.session.seal_all(datagrams, length, headers) {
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

        let mut messages = Vec::new();
        if let Some(answer) = answer
            && let Some((sealed, _)) = client.session.seal_all(&answer, answer.len(), 0)
        {
            messages.push(sealed);
        }
        if client.origin != *to {
            messages.push(Message::Unknown { session: id, counter }.to_vec());
        }
        messages
    }

    /// Handles a packet from a client.
    pub fn received<'a>(&'a mut self, now: Duration, from: Origin, packet: &'a [u8]) -> Received<'a> {
        if !is_message(packet) {
            // A forged origin of a session would let a packet in the clear pass for a decrypted one.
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
                self.on_hello(now, HandshakeKey { origin: from, id: handshake }, cookie, client_hello, part)
            }
            Some(Message::Finish { handshake, finished }) => {
                self.on_finish(now, HandshakeKey { origin: from, id: handshake }, finished)
            }
            Some(Message::Query) if self.is_required => Some(Message::Required.to_vec()),
            _ => None,
        };
        answer.map_or(Received::Dropped, Received::Answer)
    }

    /// Decrypts a data message with the session that it names, from any origin, because clients move.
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
                // The client may have a session with the same identifier at another router.
                unknown()
            }
        }
    }

    /// Answers a hello with the requested part of the TLS messages, or with a cookie.
    fn on_hello(
        &mut self,
        now: Duration,
        key: HandshakeKey,
        cookie: u64,
        client_hello: &[u8],
        requested_part: u8,
    ) -> Option<Vec<u8>> {
        if !self.pending.contains_key(&key) {
            // A valid cookie proves that the client receives at its origin.
            let origin = cookie_input(key.origin);
            let is_proven = self.cookies.check(now, &origin, &cookie.to_be_bytes());
            if !is_proven && !self.unverified.admits_one(now, MAX_UNVERIFIED) {
                let cookie = u64::from_be_bytes(self.cookies.make(now, &origin));
                return Some(Message::Retry { handshake: key.id, cookie }.to_vec());
            }

            let responder = self.start_handshake(now, key.origin, client_hello)?;
            self.pending.insert(key, Pending::Answered(responder));
            self.order.push_back((now, key));
        }

        let Some(Pending::Answered(responder)) = self.pending.get(&key) else { return None };
        let length = u16::try_from(responder.answer().len()).ok()?;
        let bytes = part(responder.answer(), requested_part)?;
        Some(Message::Answer { part: requested_part, handshake: key.id, length, bytes }.to_vec())
    }

    /// Passes a ClientHello to TLS. `None` if a limit is reached, or TLS refuses the message.
    fn start_handshake(&mut self, now: Duration, from: Origin, client_hello: &[u8]) -> Option<Responder> {
        let source = Source::from(from);
        if !self.sessions.has_room(source) || !self.handshakes.admit(now, source, 1) {
            return None;
        }

        let id = self.free_id()?;
        match Responder::start(now, self.tls.clone(), id, client_hello) {
            Ok(responder) => Some(responder),
            Err(error) => {
                tracing::debug!(?from, %error, "a handshake has failed");
                None
            }
        }
    }

    /// Completes a handshake. The answer is a data message without a packet, which shows the client that the router uses
    /// the session.
    fn on_finish(&mut self, now: Duration, key: HandshakeKey, finished: &[u8]) -> Option<Vec<u8>> {
        let Some(pending) = self.pending.remove(&key) else {
            // The hello came from another address, or reached another router.
            return Some(Message::Retry { handshake: key.id, cookie: NO_COOKIE }.to_vec());
        };

        let id = match pending {
            Pending::Complete(id) => id,
            Pending::Answered(responder) => {
                let session = responder.complete(finished);
                let session = session.inspect_err(|error| tracing::debug!(%error, "a handshake has failed")).ok()?;
                let id = session.id();
                self.sessions.insert(Client { session, origin: key.origin, heard: now });
                id
            }
        };
        self.pending.insert(key, Pending::Complete(id));

        let client = self.sessions.usable(now, id)?;
        let mut answer = Vec::new();
        let is_sealed = client.session.seal(&[], &mut answer);
        if is_sealed { Some(answer) } else { None }
    }

    /// An unpredictable identifier of 24 bits that no session has. It is a permutation of a counter, so it recurs only
    /// after 2²⁴ handshakes. That matters because sinks may still have packets for a client that is gone.
    fn free_id(&mut self) -> Option<u32> {
        for _ in 0..MAX_ID_ATTEMPTS {
            self.id_counter = self.id_counter.wrapping_add(1);
            let id = permute(&self.secret, self.id_counter);
            if self.sessions.origin(id).is_none() {
                return Some(id);
            }
        }
        None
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

/// The bytes from which the cookie of an origin is made: its kind, then its header.
fn cookie_input(origin: Origin) -> Vec<u8> {
    let is_metalink = matches!(origin, Origin::Metalink { .. });
    let mut bytes = vec![u8::from(is_metalink)];
    origin.emit(&mut bytes);
    bytes
}

/// A secret permutation of the lower 24 bits of a number, by a Feistel network.
fn permute(secret: &RandomState, number: u32) -> u32 {
    const ROUNDS: u8 = 4;
    const HALF_BITS: u32 = 12;
    const HALF_MASK: u32 = (1 << HALF_BITS) - 1;

    let mut left = (number >> HALF_BITS) & HALF_MASK;
    let mut right = number & HALF_MASK;
    for round in 0..ROUNDS {
        let mixed = left ^ (secret.hash_one((round, right)) as u32 & HALF_MASK);
        left = right;
        right = mixed;
    }
    (left << HALF_BITS) | right
}
