//! The outgoing queues of a controller's StreamChannel.

use std::pin::Pin;
use std::task::{Context, Poll};

use arc_swap::ArcSwap;
use dmux_p4rt::p4::v1::StreamMessageResponse;
use dmux_p4rt::p4::v1::stream_message_response::Update;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

use crate::entities::role::Access;

/// Maximum packet-ins and stream errors queued for a controller. Further ones are dropped and counted (§16.1 allows the
/// loss of both).
pub const PACKET_QUEUE: usize = 1024;

/// Maximum queued arbitration messages. They must not be lost, so a controller with a full queue is disconnected.
pub const NOTICE_QUEUE: usize = 64;

/// The sending end of a controller's stream.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct StreamSender {
    notices: mpsc::Sender<Result<StreamMessageResponse, Status>>,
    packets: mpsc::Sender<StreamMessageResponse>,
}

/// The receiving end, read by gRPC: arbitration messages first, then packets. It ends after an error, or when all
/// senders are dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct StreamReceiver {
    notices: mpsc::Receiver<Result<StreamMessageResponse, Status>>,
    packets: mpsc::Receiver<StreamMessageResponse>,
    ended: bool,
}

/// The stream of one role's primary.
#[doc(hidden)]
pub struct PrimaryStream {
    pub sender: StreamSender,
    /// The role's access rights, which limit the notifications that it receives.
    pub access: Access,
}

/// The primaries' streams, which receive packet-ins and notifications.
#[doc(hidden)]
pub type Primaries = ArcSwap<Vec<PrimaryStream>>;

pub(crate) fn channel() -> (StreamSender, StreamReceiver) {
    let (notices, notices_out) = mpsc::channel(NOTICE_QUEUE);
    let (packets, packets_out) = mpsc::channel(PACKET_QUEUE);
    (StreamSender { notices, packets }, StreamReceiver { notices: notices_out, packets: packets_out, ended: false })
}

fn message(update: Update) -> StreamMessageResponse {
    StreamMessageResponse { update: Some(update) }
}

impl StreamSender {
    /// Queues an arbitration message. False if the queue is full; the stream must then be closed.
    pub(crate) fn send_notice(&self, update: Update) -> bool {
        self.notices.try_send(Ok(message(update))).is_ok()
    }

    pub(crate) fn end(&self, status: Status) {
        // If the queue is full, the stream ends without the status, when the last sender is dropped.
        let _ = self.notices.try_send(Err(status));
    }

    /// Queues a packet or an error report. False if the queue is full or the controller has disconnected.
    pub fn try_send(&self, update: Update) -> bool {
        self.packets.try_send(message(update)).is_ok()
    }
}

impl Stream for StreamReceiver {
    type Item = Result<StreamMessageResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let notices = self.notices.poll_recv(context);
        if let Poll::Ready(Some(notice)) = notices {
            self.ended = notice.is_err();
            return Poll::Ready(Some(notice));
        }
        match (notices, self.packets.poll_recv(context)) {
            (_, Poll::Ready(Some(packet))) => Poll::Ready(Some(Ok(packet))),
            (Poll::Ready(None), Poll::Ready(None)) => Poll::Ready(None),
            _ => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_p4rt::p4::v1::{MasterArbitrationUpdate, PacketIn};
    use tokio_stream::StreamExt;

    fn notice() -> Update {
        Update::Arbitration(MasterArbitrationUpdate::default())
    }

    fn packet() -> Update {
        Update::Packet(PacketIn::default())
    }

    #[tokio::test]
    async fn notices_overtake_queued_packets() {
        let (sender, mut receiver) = channel();
        assert!(sender.try_send(packet()));
        assert!(sender.send_notice(notice()));
        assert_eq!(receiver.next().await.unwrap().unwrap().update, Some(notice()));
        assert_eq!(receiver.next().await.unwrap().unwrap().update, Some(packet()));
    }

    #[tokio::test]
    async fn a_full_packet_queue_refuses_and_does_not_block_notices() {
        let (sender, mut receiver) = channel();
        let taken = (0..PACKET_QUEUE + 10).filter(|_| sender.try_send(packet())).count();
        assert_eq!(taken, PACKET_QUEUE);
        assert!(sender.send_notice(notice()));
        assert_eq!(receiver.next().await.unwrap().unwrap().update, Some(notice()));
    }

    #[tokio::test]
    async fn a_full_notice_queue_is_reported() {
        let (sender, _receiver) = channel();
        assert_eq!((0..NOTICE_QUEUE + 1).filter(|_| sender.send_notice(notice())).count(), NOTICE_QUEUE);
    }

    #[tokio::test]
    async fn a_status_ends_the_stream_despite_queued_packets() {
        let (sender, mut receiver) = channel();
        assert!(sender.try_send(packet()));
        sender.end(Status::aborted("enough"));
        assert_eq!(receiver.next().await.unwrap().unwrap_err().code(), tonic::Code::Aborted);
        assert!(receiver.next().await.is_none());
    }

    #[tokio::test]
    async fn the_stream_ends_when_the_last_sender_is_gone_and_everything_was_read() {
        let (sender, mut receiver) = channel();
        assert!(sender.try_send(packet()));
        drop(sender);
        assert!(receiver.next().await.unwrap().is_ok());
        assert!(receiver.next().await.is_none());
    }
}
