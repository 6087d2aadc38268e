//! A client's handshake that is under way: its step, its retransmissions, and the parts of the router's answer.
//! `client.rs` starts it, and passes the router's messages to it.
//!
//! ```text
//!  Hello ── all parts of the answer ──▶ Finish ── first data of the router ──▶ the client uses the session
//! ```

use std::time::Duration;

use crate::message::{MAX_PARTS, Message, NO_COOKIE, parts};
use crate::session::Session;
use crate::tls::Initiator;

/// Timeouts of the successive transmissions of a message.
const TIMEOUTS: [Duration; 4] =
    [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2)];

/// A handshake that has neither succeeded nor failed.
#[derive(Debug)]
pub(super) struct Handshake {
    /// The identifier in all messages of the handshake.
    pub(super) id: u64,
    pub(super) started: Duration,
    pub(super) step: Step,
    /// Number of transmissions of the current message.
    pub(super) tries: usize,
    /// Time of the next transmission.
    pub(super) due: Duration,
    /// Whether a packet has arrived in the clear.
    pub(super) is_answered_in_clear: bool,
}

/// The message that the client repeats until the router answers it.
#[derive(Debug)]
pub(super) enum Step {
    Hello {
        initiator: Initiator,
        client_hello: Vec<u8>,
        /// From the router's last retry, or else [`NO_COOKIE`].
        cookie: u64,
        answer: Answer,
    },
    /// Complete, unless the router has not received the last message.
    Finish { session: Session, finished: Vec<u8> },
}

/// The received parts of the router's answer.
#[derive(Debug, Default)]
pub(super) struct Answer {
    /// Length of the whole answer; `None` before its first part.
    length: Option<u16>,
    parts: [Option<Vec<u8>>; MAX_PARTS],
}

impl Answer {
    /// The numbers of the parts that have not arrived.
    fn missing(&self) -> impl Iterator<Item = u8> + '_ {
        let expected = self.parts.iter().take(parts(self.length));
        (0..).zip(expected).filter(|(_, part)| part.is_none()).map(|(number, _)| number)
    }

    /// Adds a part. Returns the whole answer if no other part is missing.
    pub(super) fn add(&mut self, part: u8, length: u16, bytes: &[u8]) -> Option<Vec<u8>> {
        let slot = self.parts.get_mut(usize::from(part))?;
        *slot = Some(bytes.to_vec());
        self.length = Some(length);

        let mut whole = Vec::new();
        for part in self.parts.iter().flatten() {
            whole.extend_from_slice(part);
        }
        if whole.len() == usize::from(length) { Some(whole) } else { None }
    }
}

impl Handshake {
    /// A handshake whose hello is due at once.
    pub(super) fn new(now: Duration, id: u64, initiator: Initiator, client_hello: Vec<u8>) -> Self {
        let step = Step::Hello { initiator, client_hello, cookie: NO_COOKIE, answer: Answer::default() };
        Self { id, started: now, step, tries: 0, due: now, is_answered_in_clear: false }
    }

    /// Counts a transmission, and returns its messages. `None` if the last transmission has timed out.
    pub(super) fn transmit(&mut self, now: Duration) -> Option<Vec<Vec<u8>>> {
        let timeout = TIMEOUTS.get(self.tries)?;
        self.tries += 1;
        self.due = now + *timeout;
        Some(self.messages())
    }

    /// The new session, once its keys are agreed.
    pub(super) fn session(&mut self) -> Option<&mut Session> {
        match &mut self.step {
            Step::Hello { .. } => None,
            Step::Finish { session, .. } => Some(session),
        }
    }

    /// Whether packets arrive in the clear, but no answer to the hello.
    pub(super) fn is_ignored(&self) -> bool {
        let is_unanswered =
            matches!(self.step, Step::Hello { cookie: NO_COOKIE, answer: Answer { length: None, .. }, .. });
        self.is_answered_in_clear && is_unanswered
    }

    /// The current message, once for each missing part of the answer.
    fn messages(&self) -> Vec<Vec<u8>> {
        let handshake = self.id;
        match &self.step {
            Step::Hello { client_hello, cookie, answer, .. } => {
                let hello = |part| Message::Hello { part, handshake, cookie: *cookie, client_hello }.to_vec();
                answer.missing().map(hello).collect()
            }
            Step::Finish { finished, .. } => vec![Message::Finish { handshake, finished }.to_vec()],
        }
    }
}
