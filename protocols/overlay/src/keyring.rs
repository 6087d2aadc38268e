//! The keys of a session between two routers, and their regular replacement by a new Noise handshake. The session's
//! `Link` calls this module for each datagram and each keepalive. To *seal* is to encrypt and authenticate, and to
//! *open* is the inverse.
//!
//! ```text
//!  router with the lower address                         its neighbour
//!                      ── initiation, in the old keys ──▶ also opens with the new keys
//!  seals with the new keys ◀── response, in the old keys ──
//!                      ── any datagram in the new keys ─▶ seals with the new keys
//! ```
//!
//! No datagram is lost, because a router seals only with keys that its neighbour has, and keeps the old keys for late
//! datagrams. Both messages follow the frame of each keepalive until they have had their effect. Release 0.1.1 ignores
//! those bytes, so a session with it keeps its first keys.

use std::mem;
use std::time::Duration;

use crate::handshake::{Answered, Handshake, Initiated, Keys};

/// Age at which keys are replaced, as in WireGuard.
pub const REKEY_AFTER: Duration = Duration::from_secs(120);
/// Time for which the old keys open late datagrams, after the neighbour has used the new keys.
pub const KEEP_PREVIOUS: Duration = Duration::from_secs(10);

/// The keys with which this router seals, and any others that it can open with.
#[derive(Debug)]
pub struct Keyring {
    current: Keys,
    replace_at: Duration,
    state: State,
}

/// The progress of a replacement.
///
/// ```text
///  Settled ─┬─ lower address: the keys are old ──▶ Initiated ── response ─────────────────┬─▶ Replaced
///     ▲     └─ higher address: initiation ───────▶ Answered ─── datagram in the new keys ─┘      │
///     └───────────────────────────── the previous keys are forgotten ────────────────────────────┘
/// ```
#[derive(Debug)]
enum State {
    Settled,
    /// This router waits for the response.
    Initiated(Box<Initiated>),
    /// This router waits for a datagram in the new keys.
    Answered(Answered),
    /// `forget_at` is `None` while the neighbour still seals with the previous keys.
    Replaced {
        previous: Keys,
        forget_at: Option<Duration>,
    },
}

/// An authentic datagram, which may be a replay.
#[derive(Debug)]
pub struct Opened<'a> {
    pub counter: u64,
    pub content: &'a [u8],
}

impl Keyring {
    pub fn new(now: Duration, keys: Keys) -> Self {
        Self { current: keys, replace_at: now + REKEY_AFTER, state: State::Settled }
    }

    /// The keys to seal with.
    pub fn current(&self) -> &Keys {
        &self.current
    }

    /// Decrypts a datagram in place. `None` if it is forged, or its keys are forgotten.
    pub fn open<'a>(&mut self, now: Duration, datagram: &'a mut [u8]) -> Option<Opened<'a>> {
        if let Some((counter, place)) = self.current.open(datagram) {
            // The neighbour's first datagram in the new keys starts the last seconds of the previous ones.
            if let State::Replaced { forget_at, .. } = &mut self.state {
                forget_at.get_or_insert(now + KEEP_PREVIOUS);
            }
            return Some(Opened { counter, content: &datagram[place] });
        }

        // Keys of Noise leave a datagram unchanged if they cannot open it, so other keys can be tried.
        let (counter, place) = match &self.state {
            State::Answered(answered) => answered.keys.open(datagram)?,
            State::Replaced { previous, .. } => previous.open(datagram)?,
            State::Settled | State::Initiated(_) => return None,
        };

        // A datagram in the new keys proves that the neighbour has got the response.
        match mem::replace(&mut self.state, State::Settled) {
            State::Answered(answered) => self.replace(now, answered.keys),
            other => self.state = other,
        }
        Some(Opened { counter, content: &datagram[place] })
    }

    /// Begins a replacement, or forgets the previous keys, if it is time. Only the router with the lower address, which
    /// has *precedence*, begins one.
    pub fn run_timers(&mut self, now: Duration, handshake: &Handshake) {
        match self.state {
            State::Settled if handshake.has_precedence && now >= self.replace_at => {
                if let Some(initiated) = handshake.initiate() {
                    self.state = State::Initiated(Box::new(initiated));
                }
            }
            State::Replaced { forget_at: Some(at), .. } if now >= at => self.state = State::Settled,
            _ => {}
        }
    }

    /// The bytes to append to a keepalive: the initiation or the response that has had no effect yet, or nothing.
    pub fn rekeying_message(&self) -> &[u8] {
        match &self.state {
            State::Initiated(initiated) => &initiated.initiation,
            State::Answered(answered) => &answered.response,
            State::Settled | State::Replaced { .. } => &[],
        }
    }

    /// Handles the bytes after the neighbour's keepalive. A late message of the last replacement starts nothing: it is
    /// in the previous keys, and all messages are ignored until those are forgotten.
    pub fn receive(&mut self, now: Duration, handshake: &mut Handshake, message: &[u8]) {
        if !Handshake::is_message(message) {
            return;
        }

        match mem::replace(&mut self.state, State::Settled) {
            State::Settled if !handshake.has_precedence => {
                if let Some(answered) = handshake.answer(now, message) {
                    self.state = State::Answered(answered);
                }
            }
            State::Initiated(initiated) => {
                // An invalid response leaves the state `Settled`, so `run_timers` initiates anew.
                if let Some(keys) = initiated.finish(message) {
                    self.replace(now, keys);
                }
            }
            other => self.state = other,
        }
    }

    fn replace(&mut self, now: Duration, keys: Keys) {
        let previous = mem::replace(&mut self.current, keys);
        self.state = State::Replaced { previous, forget_at: None };
        self.replace_at = now + REKEY_AFTER;
        tracing::debug!("the session with a neighbour has new keys");
    }
}
