//! A controller's P4Runtime session with a switch.
//!
//! ```text
//!                   ┌───────────────────────────── Session (cheap to clone) ─┐
//!   read, write,    │   unary calls, each with a deadline                    │──▶ switch
//!   set_pipeline …  │                                                        │
//!   send_packet_out │──▶ outbound queue ──▶ StreamChannel request stream     │──▶
//!                   │                                                        │
//!   arbitration()   │◀── watch ◀──┐                                          │
//!                   └─────────────┤ reader task ◀── StreamChannel responses ◀─── switch
//!   Events          ◀── queue ◀───┘
//! ```
//!
//! A session spawns the reader task, and on request a task for keepalives (`keepalive.rs`). The reader ends with the
//! stream. It also ends when the last clone of the session is dropped, which closes the stream, so that the switch can
//! elect another primary. The event queue is bounded, and the reader never waits for it: events that do not fit are
//! dropped and counted. So a flood of packets cannot delay the message that another controller is primary.

mod cells;
mod error;
mod keepalive;
mod pipeline;
mod read;
mod stream;
mod write;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::p4::v1::p4_runtime_client::P4RuntimeClient;
use crate::p4::v1::stream_message_request::Update as Outbound;
use crate::p4::v1::{DigestListAck, MasterArbitrationUpdate, PacketOut, StreamMessageRequest};
use crate::{ElectionId, Role};

pub use cells::{MeterCell, MeterCells};
pub use error::SessionError;
use keepalive::Health;
pub use pipeline::{Commit, Committed};
pub use read::{EntityStream, MAX_READ_ENTITIES};
pub use stream::{Arbitration, Event, Events};
pub use write::{MAX_BATCH_BYTES, MAX_UPDATES, WriteError, batches, delete, insert, modify};

/// Capacity of the queue of messages to the switch.
pub const OUTBOUND_QUEUE: usize = 1024;

/// Capacity of the queue of events from the switch.
pub const EVENT_QUEUE: usize = 4096;

/// Maximum size of a message from a switch. A switch may answer a wildcard read with a single message.
pub const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Maximum size of an answer's headers and trailers, which contain the results of all updates of a batch. The
/// specification requires at least 8192 + 100 bytes per update (§23.4), and error texts are often longer.
const MAX_HEADER_BYTES: u32 = 8192 + 1000 * MAX_UPDATES as u32;

/// The address of a switch, and the settings of a session with it.
#[derive(Debug, Clone)]
pub struct Target {
    /// `http://HOST:PORT`, or `https://…` with [`Target::tls`].
    pub endpoint: String,
    /// The switch's P4Runtime device id.
    pub device_id: u64,
    /// TLS settings, for an `https://` endpoint.
    pub tls: Option<ClientTlsConfig>,
    /// The controller's role. Default: the default role, which has all rights.
    pub role: Role,
    /// Timeout of the TCP and TLS connection.
    pub connect_timeout: Duration,
    /// Timeout of each call, and of each message of a read.
    pub call_timeout: Duration,
    /// Timeout of loading a program, which can take a switch long.
    pub pipeline_timeout: Duration,
}

impl Target {
    /// Settings without TLS, with timeouts for a nearby switch.
    pub fn new(endpoint: impl Into<String>, device_id: u64) -> Self {
        Self {
            endpoint: endpoint.into(),
            device_id,
            tls: None,
            role: Role::default(),
            connect_timeout: Duration::from_secs(3),
            call_timeout: Duration::from_secs(5),
            // BMv2 allocates all tables at once. A load that times out only waits behind itself when it is repeated.
            pipeline_timeout: Duration::from_mins(2),
        }
    }

    /// Enables TLS. The switch must present a certificate of this CA for `server_name`. `identity` is the client's
    /// certificate and key, for a switch that requires them. All in PEM. The endpoint must be `https://…`.
    #[must_use]
    pub fn with_tls(mut self, ca_pem: &[u8], server_name: &str, identity: Option<(&[u8], &[u8])>) -> Self {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca_pem)).domain_name(server_name);
        self.tls = Some(match identity {
            Some((cert, key)) => tls.identity(Identity::from_pem(cert, key)),
            None => tls,
        });
        self
    }

    async fn dial(&self) -> Result<P4RuntimeClient<Channel>, SessionError> {
        let invalid = |source| SessionError::Endpoint { endpoint: self.endpoint.clone(), source };
        let mut endpoint = Endpoint::from_shared(self.endpoint.clone())
            .map_err(invalid)?
            .connect_timeout(self.connect_timeout)
            .tcp_nodelay(true)
            // No HTTP/2 pings: servers on gRPC's C core treat frequent ones as abuse and close the connection.
            .tcp_keepalive(Some(Duration::from_secs(10)))
            .http2_max_header_list_size(MAX_HEADER_BYTES);
        if let Some(tls) = &self.tls {
            endpoint = endpoint.tls_config(tls.clone()).map_err(invalid)?;
        }
        let connect = tokio::time::timeout(self.connect_timeout, endpoint.connect()).await;
        let channel = connect
            .map_err(|_| self.timeout("the connection", self.connect_timeout))?
            .map_err(|source| SessionError::Connect { endpoint: self.endpoint.clone(), source })?;
        Ok(P4RuntimeClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
    }

    fn timeout(&self, call: &'static str, after: Duration) -> SessionError {
        SessionError::Timeout { endpoint: self.endpoint.clone(), call, after }
    }
}

/// A session with a switch. Clones share the session.
#[derive(Debug, Clone)]
pub struct Session {
    shared: Arc<Shared>,
    /// The timeout of [`Session::fail_fast`].
    fails_after: Option<Duration>,
    /// Set by [`Session::reading_after_load`]. The flag is whether the switch is known to have a program.
    is_loaded: Option<Arc<AtomicBool>>,
}

#[derive(Debug)]
struct Shared {
    target: Target,
    client: P4RuntimeClient<Channel>,
    outbound: mpsc::Sender<StreamMessageRequest>,
    /// The last claimed election id. Writes contain it, and arbitration answers are compared with it.
    claim: Arc<Mutex<Option<ElectionId>>>,
    arbitration: watch::Receiver<Arbitration>,
    highest: Arc<Mutex<Option<ElectionId>>>,
    /// Set to `Pending` when a claim is sent. The reader task sets the other states.
    arbitration_tx: Arc<watch::Sender<Arbitration>>,
    dropped_events: Arc<AtomicU64>,
    /// The cells of emulated direct meters.
    cells: OnceLock<MeterCells>,
    synchronises_counters: AtomicBool,
    reader: tokio::task::AbortHandle,
    health: Arc<Health>,
    /// The task that sends keepalives.
    keepalives: OnceLock<tokio::task::AbortHandle>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.reader.abort();
        if let Some(keepalives) = self.keepalives.get() {
            keepalives.abort();
        }
    }
}

impl Session {
    /// Connects, opens the stream, claims `election_id`, and waits for the switch's answer, which
    /// [`Session::arbitration`] returns. Without an election id the session is a standby, which reads and receives
    /// events but cannot write.
    pub async fn connect(target: Target, election_id: Option<ElectionId>) -> Result<(Self, Events), SessionError> {
        let mut client = target.dial().await?;
        let (outbound, requests) = mpsc::channel(OUTBOUND_QUEUE);
        // Queue the claim before the stream opens: some switches send nothing, not even headers, before they have read
        // it.
        outbound.try_send(claim(&target, election_id)).map_err(|_| SessionError::Busy)?;
        // An empty message is that of `close`.
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let open =
            client.stream_channel(tokio_stream::StreamExt::take_while(requests, |request| request.update.is_some()));
        let responses = tokio::time::timeout(target.call_timeout, open)
            .await
            .map_err(|_| target.timeout("StreamChannel", target.call_timeout))?
            .map_err(|status| SessionError::refused("StreamChannel", status))?
            .into_inner();

        let (arbitration_tx, arbitration) = watch::channel(Arbitration::Pending);
        let arbitration_tx = Arc::new(arbitration_tx);
        let claim = Arc::new(Mutex::new(election_id));
        let highest = Arc::<Mutex<_>>::default();
        let (events_tx, events) = mpsc::channel(EVENT_QUEUE);
        let dropped_events = Arc::new(AtomicU64::new(0));
        let reader = stream::Reader {
            responses,
            claim: claim.clone(),
            arbitration: arbitration_tx.clone(),
            highest: highest.clone(),
            events: events_tx,
            dropped: dropped_events.clone(),
        };
        let reader = tokio::spawn(reader.run()).abort_handle();
        let session = Self {
            shared: Arc::new(Shared {
                target,
                client,
                outbound,
                claim,
                arbitration,
                highest,
                arbitration_tx,
                dropped_events,
                cells: OnceLock::new(),
                synchronises_counters: AtomicBool::new(false),
                reader,
                health: Arc::new(Health::new()),
                keepalives: OnceLock::new(),
            }),
            fails_after: None,
            is_loaded: None,
        };
        session.verdict().await?;
        Ok((session, Events::new(events)))
    }

    /// The switch's device id.
    pub fn device_id(&self) -> u64 {
        self.shared.target.device_id
    }

    /// The name of the session's role. Empty for the default role.
    pub fn role(&self) -> &str {
        &self.shared.target.role.name
    }

    /// The last claimed election id.
    pub fn election_id(&self) -> Option<ElectionId> {
        *self.shared.claim.lock()
    }

    /// The highest election id that the switch has accepted from any controller of this role, by its last answer. It
    /// remains after its controller has disconnected: a controller with a lower id does not become primary, even if
    /// there is none.
    pub fn highest_election_id(&self) -> Option<ElectionId> {
        *self.shared.highest.lock()
    }

    /// The last arbitration state that the switch reported.
    pub fn arbitration(&self) -> Arbitration {
        self.shared.arbitration.borrow().clone()
    }

    /// A receiver for all later changes of [`Session::arbitration`], including the end of the session.
    pub fn watch_arbitration(&self) -> watch::Receiver<Arbitration> {
        let mut receiver = self.shared.arbitration.clone();
        receiver.mark_unchanged();
        receiver
    }

    /// Claims another election id on the same stream, for another epoch of ownership, and waits for the switch's
    /// answer. The current id is not sent again, because that changes nothing and BMv2 does not answer it.
    pub async fn claim(&self, election_id: Option<ElectionId>) -> Result<Arbitration, SessionError> {
        let is_new = {
            let mut claimed = self.shared.claim.lock();
            let is_new = *claimed != election_id;
            if is_new {
                *claimed = election_id;
                self.shared.arbitration_tx.send_if_modified(|now| {
                    let open = !matches!(now, Arbitration::Closed { .. });
                    if open {
                        *now = Arbitration::Pending;
                    }
                    open
                });
            }
            is_new
        };
        if is_new {
            self.send(claim(&self.shared.target, election_id)).await?;
        }
        self.verdict().await
    }

    /// Ends the stream for all clones, so that the switch accepts its election id from another session.
    pub fn close(&self) {
        let outbound = self.shared.outbound.clone();
        tokio::spawn(async move { outbound.send(StreamMessageRequest::default()).await.is_ok() });
    }

    /// Sends a packet-out. Waits while the queue is full.
    pub async fn send_packet_out(&self, packet: PacketOut) -> Result<(), SessionError> {
        self.send(StreamMessageRequest { update: Some(Outbound::Packet(packet)) }).await
    }

    /// Sends a packet-out. Fails at once if the queue is full.
    pub fn try_send_packet_out(&self, packet: PacketOut) -> Result<(), SessionError> {
        self.try_send(Outbound::Packet(packet))
    }

    /// Acknowledges a digest list, so that the switch may report its members again. Fails at once if the queue is full.
    pub fn try_acknowledge(&self, digest_id: u32, list_id: u64) -> Result<(), SessionError> {
        self.try_send(Outbound::DigestAck(DigestListAck { digest_id, list_id }))
    }

    /// Number of events that were dropped because the queue was full ([`EVENT_QUEUE`]).
    pub fn dropped_events(&self) -> u64 {
        self.shared.dropped_events.load(Ordering::Relaxed)
    }

    /// The switch's P4Runtime version. `None` if the switch does not support the call.
    pub async fn capabilities(&self) -> Result<Option<String>, SessionError> {
        let request = crate::p4::v1::CapabilitiesRequest { device_id: self.device_id() };
        let mut client = self.shared.client.clone();
        let answer = self.call("Capabilities", client.capabilities(request)).await;
        match answer {
            Ok(response) => Ok(Some(response.p4runtime_api_version)),
            Err(e) if e.code() == Some(tonic::Code::Unimplemented) => Ok(None),
            Err(e) => Err(e),
        }
    }

    fn try_send(&self, update: Outbound) -> Result<(), SessionError> {
        self.shared.outbound.try_send(StreamMessageRequest { update: Some(update) }).map_err(|e| match e {
            mpsc::error::TrySendError::Full(_) => SessionError::Busy,
            mpsc::error::TrySendError::Closed(_) => self.closed(),
        })
    }

    async fn send(&self, message: StreamMessageRequest) -> Result<(), SessionError> {
        let limit = self.shared.target.call_timeout;
        tokio::time::timeout(limit, self.shared.outbound.send(message))
            .await
            .map_err(|_| SessionError::Busy)?
            .map_err(|_| self.closed())
    }

    /// Waits for the answer to the last claim.
    async fn verdict(&self) -> Result<Arbitration, SessionError> {
        let limit = self.shared.target.call_timeout;
        let mut arbitration = self.shared.arbitration.clone();
        let answered = arbitration.wait_for(|a| *a != Arbitration::Pending);
        let verdict = tokio::time::timeout(limit, answered)
            .await
            .map_err(|_| self.shared.target.timeout("arbitration", limit))?
            .map_err(|_| self.closed())?
            .clone();
        match verdict {
            Arbitration::Closed { .. } => Err(self.closed()),
            verdict => Ok(verdict),
        }
    }

    fn closed(&self) -> SessionError {
        let reason = match self.arbitration() {
            Arbitration::Closed { reason } => reason,
            _ => "the stream ended".into(),
        };
        SessionError::Closed { endpoint: self.shared.target.endpoint.clone(), reason }
    }

    /// Makes a unary call with [`Target::call_timeout`].
    async fn call<T>(
        &self,
        name: &'static str,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, SessionError> {
        self.call_within(name, self.shared.target.call_timeout, call).await
    }

    async fn call_within<T>(
        &self,
        name: &'static str,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, SessionError> {
        self.answer(name, limit, call).await.map(tonic::Response::into_inner)
    }
}

fn claim(target: &Target, election_id: Option<ElectionId>) -> StreamMessageRequest {
    StreamMessageRequest {
        update: Some(Outbound::Arbitration(MasterArbitrationUpdate {
            device_id: target.device_id,
            role: target.role.to_message(),
            election_id: election_id.map(Into::into),
            status: None,
        })),
    }
}
