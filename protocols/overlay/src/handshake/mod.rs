//! The keys of a session: Noise KK between the keys of both routers' certificates, in their X25519 form.
//!
//! An initiation may be a replay, so the responder's session begins with the first datagram that has the new keys.

mod earlier;

use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use ed25519_dalek::{SigningKey, VerifyingKey};
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use snow::{Builder, HandshakeState, StatelessTransportState};

use earlier::Earlier;

const NOISE: &str = "Noise_KK_25519_AESGCM_SHA256";
/// The first byte of each datagram.
pub const HELLO: u8 = 0;
pub const SEALED: u8 = 1;
const INITIATION: u8 = 2;
const RESPONSE: u8 = 3;
/// Length of the first byte and the counter of a sealed datagram.
const HEADER_LEN: usize = 1 + size_of::<u64>();
const TAG_LEN: usize = 16;
/// Length of both Noise messages: an ephemeral key and a tag.
const MESSAGE_LEN: usize = 32 + TAG_LEN;
/// Key exchanges a second, because anyone can forge a neighbour's address.
const MAX_EXCHANGES: u32 = 100;

#[derive(Debug)]
pub enum Keys {
    Noise(Box<StatelessTransportState>),
    Earlier { sealing: Box<LessSafeKey>, opening: Box<LessSafeKey> },
}

impl Keys {
    pub fn seal(&self, counter: u64, plain: &[u8]) -> Option<Vec<u8>> {
        let mut datagram = [&[SEALED][..], &counter.to_be_bytes(), plain, &[0; TAG_LEN]].concat();
        let body = &mut datagram[HEADER_LEN..];
        match self {
            Self::Noise(state) => _ = state.write_message(counter, plain, body).ok()?,
            Self::Earlier { sealing, .. } => {
                let (body, tag) = body.split_at_mut(plain.len());
                tag.copy_from_slice(
                    sealing.seal_in_place_separate_tag(nonce(counter), Aad::empty(), body).ok()?.as_ref(),
                );
            }
        }
        Some(datagram)
    }

    /// Decrypts in place, and returns the counter and the place of the content. `None` if the datagram is forged. Keys of
    /// Noise then leave it unchanged, so that other keys can be tried.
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

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// A handshake that waits for its response.
#[derive(Debug)]
pub struct Initiated {
    state: HandshakeState,
    pub initiation: Vec<u8>,
}

impl Initiated {
    /// The new keys. `None` if the response is invalid.
    pub fn finish(mut self, response: &[u8]) -> Option<Keys> {
        self.state.read_message(response.strip_prefix(&[RESPONSE])?, &mut [0; TAG_LEN]).ok()?;
        keys(self.state)
    }
}

/// An answered initiation. Its repetition gets the same response.
#[derive(Debug)]
pub struct Answered {
    initiation: Vec<u8>,
    pub response: Vec<u8>,
    pub keys: Keys,
}

#[derive(Debug)]
pub struct Handshake {
    context: String,
    key: SigningKey,
    neighbours_key: [u8; 32],
    /// Whether this router's initiation counts if both have sent one.
    pub has_precedence: bool,
    initiated: Option<Initiated>,
    answered: Option<Answered>,
    exchanges: RateLimiter,
    pub earlier: Earlier,
}

impl Handshake {
    /// `nonce` must be random. `None` if the public key is invalid.
    pub fn new(
        protocol: &str,
        own: (Ipv4Addr, &SigningKey),
        neighbour: (Ipv4Addr, &[u8; 32]),
        nonce: u64,
    ) -> Option<Self> {
        let public_key = VerifyingKey::from_bytes(neighbour.1).ok().filter(|key| !key.is_weak())?.to_montgomery();
        let shared = public_key.mul_clamped(own.1.to_scalar_bytes());
        let context = format!("dmux {protocol} link");
        Some(Self {
            earlier: Earlier::new(&context, shared.as_bytes(), own.0, neighbour.0, nonce),
            context: format!("{context} {} {}", own.0.min(neighbour.0), own.0.max(neighbour.0)),
            key: own.1.clone(),
            neighbours_key: public_key.to_bytes(),
            has_precedence: own.0 < neighbour.0,
            initiated: None,
            answered: None,
            exchanges: RateLimiter::default(),
        })
    }

    fn start(&self, initiates: bool) -> Result<HandshakeState, snow::Error> {
        let key = self.key.to_scalar_bytes();
        let builder = Builder::new(NOISE.parse()?)
            .prologue(self.context.as_bytes())?
            .local_private_key(&key)?
            .remote_public_key(&self.neighbours_key)?;
        if initiates { builder.build_initiator() } else { builder.build_responder() }
    }

    /// Begins a handshake with a new ephemeral key.
    pub fn initiate(&self) -> Option<Initiated> {
        let mut state = self.start(true).ok()?;
        let initiation = message(INITIATION, &mut state)?;
        Some(Initiated { state, initiation })
    }

    /// Answers an initiation. `None` if it is invalid, or there are too many.
    pub fn answer(&mut self, now: Duration, initiation: &[u8]) -> Option<Answered> {
        if !self.exchanges.admits_one(now, MAX_EXCHANGES) {
            return None;
        }

        let mut state = self.start(false).ok()?;
        state.read_message(initiation.strip_prefix(&[INITIATION])?, &mut [0; TAG_LEN]).ok()?;
        let response = message(RESPONSE, &mut state)?;
        Some(Answered { initiation: initiation.to_vec(), response, keys: keys(state)? })
    }

    /// The first datagrams of both handshakes.
    pub fn calls(&mut self) -> Option<[Vec<u8>; 2]> {
        if self.initiated.is_none() {
            self.initiated = self.initiate();
        }
        Some([self.initiated.as_ref()?.initiation.clone(), self.earlier.hello(0)?])
    }

    /// The answer to a datagram, and the keys if the session begins. `None` if it is refused.
    pub fn receive(&mut self, now: Duration, datagram: &[u8]) -> Option<(Option<Vec<u8>>, Option<Keys>)> {
        if datagram.first() != Some(&SEALED) && !Self::is_message(datagram) {
            return None;
        }
        match (datagram.split_first()?, &self.answered) {
            ((&HELLO, _), _) => self.earlier.receive(datagram),
            ((&SEALED, _), Some(answered)) => {
                answered.keys.open(&mut datagram.to_vec())?;
                Some((None, Some(self.answered.take()?.keys)))
            }
            ((&INITIATION, _), Some(answered)) if answered.initiation == datagram => {
                Some((Some(answered.response.clone()), None))
            }
            ((&INITIATION, _), _) if self.has_precedence && self.initiated.is_some() => {
                Some((Some(self.initiated.as_ref()?.initiation.clone()), None))
            }
            ((&INITIATION, _), _) => {
                let answered = self.answer(now, datagram)?;
                let response = answered.response.clone();
                self.answered = Some(answered);
                Some((Some(response), None))
            }
            ((&RESPONSE, body), _) if self.exchanges.admits_one(now, MAX_EXCHANGES) => {
                self.initiated.as_mut()?.state.read_message(body, &mut [0; TAG_LEN]).ok()?;
                Some((None, keys(self.initiated.take()?.state)))
            }
            _ => None,
        }
    }

    /// Whether a datagram has the form of a handshake's message.
    pub fn is_message(datagram: &[u8]) -> bool {
        matches!(datagram, [HELLO | INITIATION | RESPONSE, body @ ..] if body.len() == MESSAGE_LEN)
    }
}

fn message(kind: u8, state: &mut HandshakeState) -> Option<Vec<u8>> {
    let mut message = vec![kind; 1 + MESSAGE_LEN];
    state.write_message(&[], &mut message[1..]).ok()?;
    Some(message)
}

fn keys(state: HandshakeState) -> Option<Keys> {
    Some(Keys::Noise(state.into_stateless_transport_mode().ok()?.into()))
}
