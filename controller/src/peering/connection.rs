//! Messages on a stream to a controller of another cluster. Each is sent as its length, four bytes in network order,
//! and then its bytes.
//!
//! `tls` makes the connections of a real controller, and simulated clusters make theirs in memory. Machines that join
//! by a token use the same framing with their own messages.

use std::pin::Pin;
use std::time::Duration;

use dmux_controller_core::peering::{MAX_MESSAGE, wire};
use dmux_tls::internal::Place;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, watch};

use super::tls::Identity;
use crate::internal::model::peering::{PeeringRefusal, Reason};

/// Timeout of one message for a peer that does not read.
const SEND_WITHIN: Duration = Duration::from_secs(30);

/// Bytes that are read at a time.
const READ_BYTES: usize = 16 << 10;

/// A pending connection. The error is a message for the user.
pub type Dialled = Pin<Box<dyn Future<Output = Result<Connection, String>> + Send>>;

/// Opens connections to other clusters.
pub trait Dial: Send + Sync {
    /// Connects to `HOST:PORT`.
    fn dial(&self, address: &str) -> Dialled;
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection whose other side has the key of a certificate that is not verified yet.
pub struct Connection {
    stream: Box<dyn Stream>,
    /// Bytes that were read, and are no whole message yet.
    received: Vec<u8>,
    /// The certificates that the other side has presented, in DER.
    pub(crate) chain: Vec<Vec<u8>>,
    /// The other side's address, on an accepted connection.
    pub(crate) source: Option<std::net::SocketAddr>,
    /// An accepted connection's place among those that wait for their first message. When all places are taken, a newer
    /// connection evicts it.
    pub(super) place: Option<Place>,
    /// Never read: it is held so that an accepted connection counts against its listener's limit until it is dropped.
    pub(super) permit: Option<OwnedSemaphorePermit>,
    /// This cluster's certificate, on a dialled connection. A change is a renewal since the handshake.
    pub(super) identity: Option<watch::Receiver<Option<Identity>>>,
}

/// A failure that the next attempt, or another address, may not have. In the texts, "it" is the other side.
pub(super) fn unavailable(why: impl std::fmt::Display) -> PeeringRefusal {
    Reason::Unavailable.because(why.to_string())
}

fn malformed() -> PeeringRefusal {
    Reason::Malformed.because("it does not speak the peering protocol")
}

impl Connection {
    /// `chain` has the other side's certificates, in DER.
    pub fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, chain: Vec<Vec<u8>>) -> Self {
        Self {
            stream: Box::new(stream),
            received: Vec::new(),
            chain,
            source: None,
            place: None,
            permit: None,
            identity: None,
        }
    }

    /// Whether the presented certificate has been renewed. The peer would close the connection when it expires.
    pub(super) fn is_outdated(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| identity.has_changed().unwrap_or(false))
    }

    /// Sends a message. Fails if the other side does not read it in time.
    pub async fn send(&mut self, message: &wire::Message) -> Result<(), PeeringRefusal> {
        self.send_bytes(&message.encode_to_vec()).await
    }

    /// The same for a message that is encoded already.
    pub(crate) async fn send_bytes(&mut self, message: &[u8]) -> Result<(), PeeringRefusal> {
        let frame = [&(message.len() as u32).to_be_bytes()[..], message].concat();
        let sent = async {
            self.stream.write_all(&frame).await?;
            self.stream.flush().await
        };
        tokio::time::timeout(SEND_WITHIN, sent).await.map_err(|_| unavailable("it does not read"))?.map_err(unavailable)
    }

    /// The next message. A call may be cancelled without a loss.
    pub async fn receive(&mut self) -> Result<wire::Message, PeeringRefusal> {
        wire::Message::decode(&*self.receive_bytes(MAX_MESSAGE).await?).map_err(|_| malformed())
    }

    /// The same without decoding. A message longer than `max_length` is an error.
    pub(crate) async fn receive_bytes(&mut self, max_length: usize) -> Result<Vec<u8>, PeeringRefusal> {
        loop {
            if let Some(message) = self.take_message(max_length)? {
                // The connection has shown that it is in use, so it can no longer be evicted.
                self.place = None;
                return Ok(message);
            }
            self.read_more().await?;
        }
    }

    /// Removes the first message from the received bytes, if it is complete.
    fn take_message(&mut self, max_length: usize) -> Result<Option<Vec<u8>>, PeeringRefusal> {
        let Some((length, rest)) = self.received.split_first_chunk() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > max_length {
            return Err(malformed());
        }

        let Some(bytes) = rest.get(..length) else { return Ok(None) };
        let message = bytes.to_vec();
        self.received.drain(..size_of::<u32>() + length);
        Ok(Some(message))
    }

    async fn read_more(&mut self) -> Result<(), PeeringRefusal> {
        self.received.reserve(READ_BYTES);
        let read = self.stream.read_buf(&mut self.received);
        let result = match &mut self.place {
            Some(place) => place.unless_evicted(read).await.ok_or_else(|| unavailable("the listener is full"))?,
            None => read.await,
        };

        match result {
            Ok(1..) => Ok(()),
            Err(error) if error.kind() != std::io::ErrorKind::UnexpectedEof => Err(unavailable(error)),
            // TLS reports a close without its alert as an unexpected end.
            Ok(0) | Err(_) => Err(unavailable("it has closed the connection")),
        }
    }

    /// The next message, if it arrives within this time.
    pub async fn receive_within(&mut self, time: Duration) -> Result<wire::Message, PeeringRefusal> {
        tokio::time::timeout(time, self.receive()).await.map_err(|_| unavailable("it does not answer"))?
    }
}
