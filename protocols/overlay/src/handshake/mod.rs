//! The handshake that gives two routers the keys of a session. It is Noise KK, in which each side knows the other's
//! public key beforehand: that of its certificate, converted to X25519. A `Link` calls this module to begin its
//! session, and the session's `Keyring` calls it to replace the keys.
//!
//! ```text
//!  initiator ── INITIATION ──────────────────▶ responder
//!  has keys  ◀──────────────────── RESPONSE ──
//!            ── SEALED, with the new keys ───▶ has keys
//! ```
//!
//! An initiation may be a replay, so the responder's session begins with the first datagram that has the new keys. If
//! both routers initiate, the lower address has *precedence*. `HELLO` is the only message of another
//! handshake, which [`earlier`] has for neighbours of an old release.

mod earlier;

use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use ed25519_dalek::{SigningKey, VerifyingKey};
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use snow::{Builder, HandshakeState, StatelessTransportState};

use earlier::{Earlier, UNKNOWN_NONCE};

const NOISE: &str = "Noise_KK_25519_AESGCM_SHA256";
/// The first byte of each datagram.
pub const HELLO: u8 = 0;
pub const SEALED: u8 = 1;
const INITIATION: u8 = 2;
const RESPONSE: u8 = 3;
/// Length of the first byte and the counter of a sealed datagram.
const HEADER_LEN: usize = 1 + size_of::<u64>();
const TAG_LEN: usize = 16;
/// Length of both Noise messages: an ephemeral key and a tag. A hello has the same length after its first byte.
const MESSAGE_LEN: usize = 32 + TAG_LEN;
/// Maximum number of key exchanges a second. They are costly, and anyone can ask for one by forging a neighbour's
/// address.
const MAX_EXCHANGES: u32 = 100;

/// The keys of both directions of a session. To *seal* is to encrypt and authenticate, and to *open* is the inverse.
#[derive(Debug)]
pub enum Keys {
    Noise(Box<StatelessTransportState>),
    Earlier { sealing: Box<LessSafeKey>, opening: Box<LessSafeKey> },
}

impl Keys {
    /// The datagram with this content. A counter must never be used twice.
    pub fn seal(&self, counter: u64, plain: &[u8]) -> Option<Vec<u8>> {
        let mut datagram = [&[SEALED][..], &counter.to_be_bytes(), plain, &[0; TAG_LEN]].concat();
        let body = &mut datagram[HEADER_LEN..];
        match self {
            Self::Noise(state) => {
                state.write_message(counter, plain, body).ok()?;
            }
            Self::Earlier { sealing, .. } => {
                let (content, room_for_tag) = body.split_at_mut(plain.len());
                let tag = sealing.seal_in_place_separate_tag(nonce(counter), Aad::empty(), content).ok()?;
                room_for_tag.copy_from_slice(tag.as_ref());
            }
        }
        Some(datagram)
    }

    /// Decrypts in place, and returns the counter and the place of the content. `None` if the datagram is forged. Keys
    /// of Noise then leave it unchanged, so that other keys can be tried.
    pub fn open(&self, datagram: &mut [u8]) -> Option<(u64, Range<usize>)> {
        let (counter, body) = datagram.get_mut(1..)?.split_first_chunk_mut()?;
        let counter = u64::from_be_bytes(*counter);
        let length = match self {
            Self::Noise(state) => {
                let sealed = body.to_vec();
                let Ok(length) = state.read_message(counter, &sealed, body) else {
                    body.copy_from_slice(&sealed);
                    return None;
                };
                length
            }
            Self::Earlier { opening, .. } => opening.open_in_place(nonce(counter), Aad::empty(), body).ok()?.len(),
        };
        Some((counter, HEADER_LEN..HEADER_LEN + length))
    }
}

/// The AEAD nonce for a datagram's counter.
fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// This router's part in one Noise handshake.
#[derive(Debug, Clone, Copy)]
enum Role {
    Initiator,
    Responder,
}

/// A handshake that waits for its response.
#[derive(Debug)]
pub struct Initiated {
    state: HandshakeState,
    pub initiation: Vec<u8>,
}

impl Initiated {
    /// Returns the new keys, or `None` if the response is invalid. The handshake ends in either case, so a forged
    /// response could abort it. It is therefore used only to replace keys, where the response arrives inside the
    /// session.
    pub fn finish(mut self, response: &[u8]) -> Option<Keys> {
        self.state.read_message(response.strip_prefix(&[RESPONSE])?, &mut [0; TAG_LEN]).ok()?;
        finished_keys(self.state)
    }
}

/// An answered initiation. Its repetition gets the same response.
#[derive(Debug)]
pub struct Answered {
    initiation: Vec<u8>,
    pub response: Vec<u8>,
    pub keys: Keys,
}

/// The result of a datagram that is not refused.
#[derive(Debug)]
pub struct Progress {
    /// The datagram to send back.
    pub answer: Option<Vec<u8>>,
    /// The keys, if the session begins.
    pub keys: Option<Keys>,
}

/// This router's side of the handshakes with one neighbour.
#[derive(Debug)]
pub struct Handshake {
    /// Noise's prologue, which names the protocol and both routers.
    context: String,
    key: SigningKey,
    neighbours_key: [u8; 32],
    /// Whether this router's initiation counts if both have sent one.
    pub has_precedence: bool,
    /// The initiation that this router has sent to begin a session, until it is answered.
    initiated: Option<Initiated>,
    /// The neighbour's last initiation, until a sealed datagram confirms its keys.
    answered: Option<Answered>,
    exchanges: RateLimiter,
    /// The handshake for a neighbour without Noise.
    pub earlier: Earlier,
}

impl Handshake {
    /// Takes the address and the key of each router. `None` if the public key is invalid. `nonce` must be random. It
    /// goes into the hellos of the earlier handshake, and has nothing to do with the AEAD nonces.
    pub fn new(
        protocol: &str,
        (own, key): (Ipv4Addr, &SigningKey),
        (neighbour, public_key): (Ipv4Addr, &[u8; 32]),
        nonce: u64,
    ) -> Option<Self> {
        let public_key = VerifyingKey::from_bytes(public_key).ok().filter(|key| !key.is_weak())?.to_montgomery();
        // Only the earlier handshake needs this Diffie-Hellman value. Noise computes its own.
        let shared = public_key.mul_clamped(key.to_scalar_bytes());
        let context = format!("dmux {protocol} link");
        Some(Self {
            earlier: Earlier::new(&context, shared.as_bytes(), own, neighbour, nonce),
            context: format!("{context} {} {}", own.min(neighbour), own.max(neighbour)),
            key: key.clone(),
            neighbours_key: public_key.to_bytes(),
            has_precedence: own < neighbour,
            initiated: None,
            answered: None,
            exchanges: RateLimiter::default(),
        })
    }

    fn start(&self, role: Role) -> Result<HandshakeState, snow::Error> {
        let key = self.key.to_scalar_bytes();
        let builder = Builder::new(NOISE.parse()?)
            .prologue(self.context.as_bytes())?
            .local_private_key(&key)?
            .remote_public_key(&self.neighbours_key)?;
        match role {
            Role::Initiator => builder.build_initiator(),
            Role::Responder => builder.build_responder(),
        }
    }

    /// Begins a handshake with a new ephemeral key. The caller keeps it, as the keyring does to replace keys.
    pub fn initiate(&self) -> Option<Initiated> {
        let mut state = self.start(Role::Initiator).ok()?;
        let initiation = next_message(INITIATION, &mut state)?;
        Some(Initiated { state, initiation })
    }

    /// Answers an initiation. `None` if it is invalid, or there are too many.
    pub fn answer(&mut self, now: Duration, initiation: &[u8]) -> Option<Answered> {
        if !self.exchanges.admits_one(now, MAX_EXCHANGES) {
            return None;
        }

        let mut state = self.start(Role::Responder).ok()?;
        // The buffer is for a payload, which these messages do not have.
        state.read_message(initiation.strip_prefix(&[INITIATION])?, &mut [0; TAG_LEN]).ok()?;
        let response = next_message(RESPONSE, &mut state)?;
        Some(Answered { initiation: initiation.to_vec(), response, keys: finished_keys(state)? })
    }

    /// The datagrams that begin a session: the initiation of Noise, and the hello of the earlier handshake.
    pub fn first_datagrams(&mut self) -> Option<[Vec<u8>; 2]> {
        if self.initiated.is_none() {
            self.initiated = self.initiate();
        }
        Some([self.initiated.as_ref()?.initiation.clone(), self.earlier.hello(UNKNOWN_NONCE)?])
    }

    /// Gives up the own initiation, because a session has begun. Until then, any initiation is answered with the own one,
    /// unchecked.
    pub fn forget_initiation(&mut self) {
        self.initiated = None;
    }

    /// Handles a datagram while there is no session. `None` if it is refused.
    pub fn receive(&mut self, now: Duration, datagram: &[u8]) -> Option<Progress> {
        let (&kind, body) = datagram.split_first()?;
        if kind != SEALED && !Self::is_message(datagram) {
            return None;
        }

        match kind {
            HELLO => self.earlier.receive(datagram),
            INITIATION => {
                let answer = self.on_initiation(now, datagram)?;
                Some(Progress { answer: Some(answer), keys: None })
            }
            RESPONSE => {
                if !self.exchanges.admits_one(now, MAX_EXCHANGES) {
                    return None;
                }
                // The initiation is kept until a response is authentic. snow restores its state after a forged one.
                self.initiated.as_mut()?.state.read_message(body, &mut [0; TAG_LEN]).ok()?;
                Some(Progress { answer: None, keys: finished_keys(self.initiated.take()?.state) })
            }
            SEALED => {
                // It only proves that the initiator has the keys. Its content is dropped.
                self.answered.as_ref()?.keys.open(&mut datagram.to_vec())?;
                Some(Progress { answer: None, keys: Some(self.answered.take()?.keys) })
            }
            _ => None,
        }
    }

    /// The answer to an initiation: a response, or this router's own initiation if that has precedence.
    fn on_initiation(&mut self, now: Duration, initiation: &[u8]) -> Option<Vec<u8>> {
        if let Some(answered) = &self.answered
            && answered.initiation == initiation
        {
            return Some(answered.response.clone());
        }
        // The own initiation may have been lost, so it is repeated for the neighbour to answer.
        if self.has_precedence
            && let Some(own) = &self.initiated
        {
            return Some(own.initiation.clone());
        }

        let answered = self.answer(now, initiation)?;
        let response = answered.response.clone();
        self.answered = Some(answered);
        Some(response)
    }

    /// Whether a datagram has the form of a handshake's message.
    pub fn is_message(datagram: &[u8]) -> bool {
        matches!(datagram, [HELLO | INITIATION | RESPONSE, body @ ..] if body.len() == MESSAGE_LEN)
    }
}

/// The next message of a handshake, after the byte for its kind.
fn next_message(kind: u8, state: &mut HandshakeState) -> Option<Vec<u8>> {
    let mut message = vec![kind; 1 + MESSAGE_LEN];
    state.write_message(&[], &mut message[1..]).ok()?;
    Some(message)
}

/// The keys of a finished handshake.
fn finished_keys(state: HandshakeState) -> Option<Keys> {
    Some(Keys::Noise(state.into_stateless_transport_mode().ok()?.into()))
}
