//! A client's handshake that is under way.

use std::time::Duration;

use crate::message::{MAX_PARTS, Message, NO_COOKIE, parts};
use crate::session::Session;
use crate::tls::Initiator;

#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) id: u64,
    pub(super) started: Duration,
    pub(super) step: Step,
    /// Number of transmissions of the current message.
    pub(super) tries: usize,
    pub(super) due: Duration,
    /// Whether a packet has arrived in the clear.
    pub(super) is_answered_in_clear: bool,
}

#[derive(Debug)]
pub(super) enum Step {
    Hello {
        initiator: Initiator,
        client_hello: Vec<u8>,
        cookie: u64,
        answer: Answer,
    },
    /// Complete, unless the router has not received the last message.
    Finish {
        session: Session,
        finished: Vec<u8>,
    },
}

/// The received parts of the router's answer.
#[derive(Debug, Default)]
pub(super) struct Answer {
    length: Option<u16>,
    parts: [Option<Vec<u8>>; MAX_PARTS],
}

impl Answer {
    fn missing(&self) -> impl Iterator<Item = u8> + '_ {
        let parts = self.parts.iter().take(parts(self.length));
        (0..).zip(parts).filter(|(_, part)| part.is_none()).map(|(n, _)| n)
    }

    /// Adds a part. Returns the whole answer if no other part is missing.
    pub(super) fn add(&mut self, part: u8, length: u16, bytes: &[u8]) -> Option<Vec<u8>> {
        *self.parts.get_mut(usize::from(part))? = Some(bytes.to_vec());
        self.length = Some(length);
        let whole = self.parts.iter().flatten().flatten().copied().collect::<Vec<_>>();
        (whole.len() == usize::from(length)).then_some(whole)
    }
}

impl Handshake {
    /// Whether packets arrive in the clear, but no answer to the hello.
    pub(super) fn is_ignored(&self) -> bool {
        let is_unanswered =
            matches!(self.step, Step::Hello { cookie: NO_COOKIE, answer: Answer { length: None, .. }, .. });
        self.is_answered_in_clear && is_unanswered
    }

    /// The current message, once for each missing part of the answer.
    pub(super) fn messages(&self) -> Vec<Vec<u8>> {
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
