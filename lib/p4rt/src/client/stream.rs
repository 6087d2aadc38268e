//! Messages from the switch on the stream: arbitration, packets, digests and errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tonic::{Code, Streaming};

use crate::ElectionId;
use crate::p4::v1::stream_message_response::Update;
use crate::p4::v1::{
    DigestList, IdleTimeoutNotification, MasterArbitrationUpdate, PacketIn, StreamError, StreamMessageResponse,
};

/// The last arbitration state that the switch reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Arbitration {
    /// Waiting for the answer to a claim.
    Pending,
    /// This session is the primary and may write.
    Primary,
    /// This session is a backup and cannot write.
    Backup {
        /// The primary's election id. `None` if there is no primary.
        primary: Option<ElectionId>,
    },
    /// The stream and with it the session have ended.
    Closed {
        /// The error of the switch or the transport.
        reason: String,
    },
}

impl Arbitration {
    /// Whether this session may write.
    pub fn is_primary(&self) -> bool {
        *self == Self::Primary
    }

    /// Interprets an answer for a session with the last claim `claim`. `None`: it answers an earlier claim.
    fn from_answer(answer: &MasterArbitrationUpdate, claim: Option<ElectionId>) -> Option<Self> {
        let named = answer.election_id.map(ElectionId::from);
        let code = answer.status.as_ref().map_or(Code::Ok, |s| s.code.into());
        match code {
            // BMv2 treats a missing id as 0, and may then report a standby as primary. A standby cannot write.
            Code::Ok if claim.is_none() => Some(Self::Backup { primary: None }),
            Code::Ok if named == claim => Some(Self::Primary),
            Code::Ok => None,
            Code::NotFound => Some(Self::Backup { primary: None }),
            _ => Some(Self::Backup { primary: named }),
        }
    }
}

/// A message from the switch other than an answer.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// A frame sent to the controller.
    PacketIn(PacketIn),
    /// The switch refused a message on the stream. Optional and unreliable (§16.6).
    StreamError(StreamError),
    Digest(DigestList),
    /// Entries without a hit for their idle timeout. Unreliable, but repeated (§16.4).
    IdleTimeout(IdleTimeoutNotification),
}

/// A session's events, in order.
#[derive(Debug)]
pub struct Events(mpsc::Receiver<Event>);

impl Events {
    pub(super) fn new(receiver: mpsc::Receiver<Event>) -> Self {
        Self(receiver)
    }

    /// Waits for the next event. `None`: the session has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        self.0.recv().await
    }

    /// The next event, if there is one already.
    pub fn try_next(&mut self) -> Option<Event> {
        self.0.try_recv().ok()
    }
}

pub(super) struct Reader {
    pub responses: Streaming<StreamMessageResponse>,
    pub claim: Arc<Mutex<Option<ElectionId>>>,
    pub arbitration: Arc<watch::Sender<Arbitration>>,
    pub highest: Arc<Mutex<Option<ElectionId>>>,
    pub events: mpsc::Sender<Event>,
    pub dropped: Arc<AtomicU64>,
}

impl Reader {
    pub async fn run(mut self) {
        let reason = loop {
            match self.responses.message().await {
                Ok(Some(response)) => self.handle(response),
                Ok(None) => break "the switch closed the stream".to_owned(),
                Err(status) => break format!("{:?}: {}", status.code(), status.message()),
            }
        };
        self.arbitration.send_replace(Arbitration::Closed { reason });
    }

    fn handle(&self, response: StreamMessageResponse) {
        match response.update {
            Some(Update::Arbitration(answer)) => {
                *self.highest.lock() = answer.election_id.map(ElectionId::from);
                // Locked until the state is published, so that no claim comes in between.
                let claim = self.claim.lock();
                if let Some(verdict) = Arbitration::from_answer(&answer, *claim) {
                    self.arbitration.send_replace(verdict);
                }
            }
            Some(Update::Packet(packet)) => self.deliver(Event::PacketIn(packet)),
            Some(Update::Error(error)) => self.deliver(Event::StreamError(error)),
            Some(Update::Digest(list)) => self.deliver(Event::Digest(list)),
            Some(Update::IdleTimeoutNotification(n)) => self.deliver(Event::IdleTimeout(n)),
            // Extensions for other architectures.
            Some(Update::Other(_)) | None => {}
        }
    }

    fn deliver(&self, event: Event) {
        if self.events.try_send(event).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic_types::pb;

    use super::*;

    fn answer(code: Code, id: Option<u128>) -> MasterArbitrationUpdate {
        MasterArbitrationUpdate {
            device_id: 1,
            role: None,
            election_id: id.map(|n| ElectionId(n).into()),
            status: Some(pb::Status { code: code as i32, ..Default::default() }),
        }
    }

    #[test]
    fn ok_with_our_id_makes_us_primary() {
        let verdict = Arbitration::from_answer(&answer(Code::Ok, Some(5)), Some(ElectionId(5)));
        assert_eq!(verdict, Some(Arbitration::Primary));
    }

    #[test]
    fn ok_with_another_id_answers_an_older_claim() {
        let verdict = Arbitration::from_answer(&answer(Code::Ok, Some(4)), Some(ElectionId(5)));
        assert_eq!(verdict, None);
    }

    #[test]
    fn already_exists_makes_us_backup_of_the_named_primary() {
        let verdict = Arbitration::from_answer(&answer(Code::AlreadyExists, Some(9)), Some(ElectionId(5)));
        let primary = Some(ElectionId(9));
        assert_eq!(verdict, Some(Arbitration::Backup { primary }));
    }

    #[test]
    fn not_found_means_that_there_is_no_primary() {
        // The id is the highest one that the switch has seen, not a primary's.
        let verdict = Arbitration::from_answer(&answer(Code::NotFound, Some(9)), Some(ElectionId(5)));
        assert_eq!(verdict, Some(Arbitration::Backup { primary: None }));
    }

    #[test]
    fn a_standby_is_never_primary() {
        for id in [None, Some(0)] {
            let verdict = Arbitration::from_answer(&answer(Code::Ok, id), None);
            assert_eq!(verdict, Some(Arbitration::Backup { primary: None }));
        }
    }
}
