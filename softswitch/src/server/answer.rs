//! Answers to the Read RPC: a snapshot, produced at once and sent at the client's pace.
//!
//! ```text
//!   gate held (no writes) ┌────────────┐  a few messages as they are,   ┌────────────┐
//!   tables … ────────────▶│ produce()  │─ the rest encoded (compact) ──▶│ Answer     │──▶ gRPC
//!                         └────────────┘                                └────────────┘
//! ```
//!
//! A snapshot blocks writes, so it must not wait for a slow client. Messages that the client has not read yet are
//! queued in encoded form, which takes a fifth of the memory, and decoded when they are sent. For a fast client, only a
//! few messages are queued.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use dmux_p4rt::p4::v1;
use prost::Message;
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::Status;

use crate::entities::config::ForwardingPipeline;
use crate::entities::error::batch_status;
use crate::entities::role::Access;

/// Maximum concurrent reads. Further ones are rejected.
pub const MAX_READS: usize = 32;

/// Maximum entities of one message.
const CHUNK_ENTITIES: usize = 512;

/// Maximum bytes of one message, except for a single larger entity: clients accept 4 MiB by default.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum messages queued without encoding.
const MAX_UNENCODED_MESSAGES: usize = 8;

/// Maximum bytes of encoded messages in the queues of all answers. A read that needs more fails with
/// RESOURCE_EXHAUSTED.
pub const MAX_WAITING_BYTES: usize = 1 << 30;

enum AnswerPart {
    Plain(v1::ReadResponse),
    Encoded(QueuedMessage),
    Failed(Status),
}

/// A queued message in encoded form. Its bytes count towards [`MAX_WAITING_BYTES`] until it is dropped.
struct QueuedMessage {
    bytes: Vec<u8>,
    all: Arc<AtomicUsize>,
}

impl QueuedMessage {
    /// `None` if the limit is exceeded.
    fn new(bytes: Vec<u8>, all: &Arc<AtomicUsize>) -> Option<Self> {
        let before = all.fetch_add(bytes.len(), Ordering::Relaxed);
        let waiting = Self { bytes, all: Arc::clone(all) };
        (before + waiting.bytes.len() <= MAX_WAITING_BYTES).then_some(waiting)
    }
}

impl Drop for QueuedMessage {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// The message stream of one answer.
pub(crate) struct Answer {
    pieces: mpsc::UnboundedReceiver<AnswerPart>,
    waiting: Arc<AtomicUsize>,
    /// A turn for other tasks after a full message. Without it, a long answer holds the server's thread, and with it
    /// the packet-ins: the controller would take its routers and peers for dead.
    pause: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// The read's permit, shared with the [`AnswerWriter`], which outlives the answer of a cancelled read.
    _room: Arc<OwnedSemaphorePermit>,
}

/// Starts a read on a blocking thread, which blocks writes until it has read everything. `all` counts the queued bytes
/// of all answers.
pub(crate) fn answer(
    pipeline: Arc<ForwardingPipeline>,
    filter: Access,
    requests: Vec<v1::Entity>,
    gate: OwnedRwLockReadGuard<()>,
    room: OwnedSemaphorePermit,
    all: Arc<AtomicUsize>,
) -> Answer {
    // Unbounded, but limited by the size of the tables and by `MAX_WAITING_BYTES`.
    let (sender, pieces) = mpsc::unbounded_channel();
    let waiting = Arc::new(AtomicUsize::new(0));
    let room = Arc::new(room);
    let writer = AnswerWriter {
        _room: Arc::clone(&room),
        sender,
        waiting: Arc::clone(&waiting),
        all,
        entities: Vec::new(),
        bytes: 0,
        aborted: false,
    };
    tokio::task::spawn_blocking(move || {
        writer.produce(&pipeline, &filter, &requests);
        drop(gate);
    });
    Answer { pieces, waiting, pause: None, _room: room }
}

struct AnswerWriter {
    /// Before the sender, so that it is released before the client sees the end of the answer.
    _room: Arc<OwnedSemaphorePermit>,
    sender: mpsc::UnboundedSender<AnswerPart>,
    waiting: Arc<AtomicUsize>,
    all: Arc<AtomicUsize>,
    entities: Vec<v1::Entity>,
    bytes: usize,
    /// Whether the answer was aborted, because too many bytes are queued.
    aborted: bool,
}

impl AnswerWriter {
    fn produce(mut self, pipeline: &ForwardingPipeline, filter: &Access, requests: &[v1::Entity]) {
        let mut results = Vec::with_capacity(requests.len());
        for request in requests {
            // The rest of a cancelled read would only block writes.
            if self.sender.is_closed() {
                return;
            }
            results.push(pipeline.select(request, &mut |entity| {
                if filter.covers_entity(&entity) {
                    self.add(entity);
                }
            }));
        }
        self.flush();
        if self.aborted {
            return;
        }
        if let Err(status) = batch_status("read", &results) {
            self.send(AnswerPart::Failed(status));
        }
    }

    fn add(&mut self, entity: v1::Entity) {
        // After an abort or a disconnect, further entities are dropped.
        if self.aborted || self.sender.is_closed() {
            return;
        }
        let bytes = entity.encoded_len();
        if self.bytes + bytes > CHUNK_BYTES {
            self.flush();
        }
        self.entities.push(entity);
        self.bytes += bytes;
        if self.entities.len() >= CHUNK_ENTITIES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if self.entities.is_empty() {
            return;
        }
        let message = v1::ReadResponse { entities: std::mem::take(&mut self.entities) };
        self.bytes = 0;
        if self.waiting.load(Ordering::Relaxed) < MAX_UNENCODED_MESSAGES {
            self.send(AnswerPart::Plain(message));
        } else if let Some(waiting) = QueuedMessage::new(message.encode_to_vec(), &self.all) {
            self.send(AnswerPart::Encoded(waiting));
        } else {
            self.aborted = true;
            self.send(AnswerPart::Failed(Status::resource_exhausted(format!(
                "{MAX_WAITING_BYTES} bytes of responses are queued for slow clients: read faster, or less at once"
            ))));
        }
    }

    fn send(&self, piece: AnswerPart) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        // An error means that the client has disconnected.
        let _ = self.sender.send(piece);
    }
}

impl Stream for Answer {
    type Item = Result<v1::ReadResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
            self.pause = None;
        }
        let Some(piece) = ready!(self.pieces.poll_recv(context)) else { return Poll::Ready(None) };
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        let message = match piece {
            AnswerPart::Plain(message) => Ok(message),
            AnswerPart::Encoded(waiting) => v1::ReadResponse::decode(waiting.bytes.as_slice())
                .map_err(|e| Status::internal(format!("a response could not be decoded again: {e}"))),
            AnswerPart::Failed(status) => Err(status),
        };
        if message.as_ref().is_ok_and(|message| message.entities.len() >= CHUNK_ENTITIES) {
            self.pause = Some(Box::pin(tokio::task::yield_now()));
        }
        Poll::Ready(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_bytes_are_counted_and_limited() {
        let all = Arc::new(AtomicUsize::new(0));
        let first = QueuedMessage::new(vec![0; 100], &all).unwrap();
        all.fetch_add(MAX_WAITING_BYTES - 200, Ordering::Relaxed);
        let second = QueuedMessage::new(vec![0; 100], &all).unwrap();
        assert!(QueuedMessage::new(vec![0; 1], &all).is_none());
        drop(first);
        assert!(QueuedMessage::new(vec![0; 100], &all).is_some());
        drop(second);
        assert_eq!(all.load(Ordering::Relaxed), MAX_WAITING_BYTES - 200, "what was refused is not counted");
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_messages_of_a_long_answer() {
        let (sender, pieces) = mpsc::unbounded_channel();
        let full = || v1::ReadResponse { entities: vec![v1::Entity::default(); CHUNK_ENTITIES] };
        assert!((0..2).all(|_| sender.send(AnswerPart::Plain(full())).is_ok()));
        let room = Arc::new(Arc::new(tokio::sync::Semaphore::new(1)).try_acquire_owned().expect("a permit"));
        let mut answer = Answer { pieces, waiting: Arc::new(AtomicUsize::new(2)), pause: None, _room: room };
        let other = tokio::spawn(async {});
        for _ in 0..2 {
            assert!(tokio_stream::StreamExt::next(&mut answer).await.is_some_and(|message| message.is_ok()));
        }
        assert!(other.is_finished());
    }
}
