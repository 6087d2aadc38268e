//! QUIC connections over i3, for `dmux i3 listen` and `dmux i3 connect`. In i3, a host receives the packets for an
//! identifier by inserting a *trigger* for it at the servers. So the two ends need no IP address of each other, and a
//! connection survives when either moves.
//!
//! A *name* is the hash of a key. A *listener* inserts a trigger for its name, and a *dialler* connects to that name.
//! The listener admits a dialler by its name, or by a *ticket*: an [`Address`] with a secret that is valid once.
//!
//! A dialler sends its ticket's secret on a unidirectional stream, and data on bidirectional ones, all without waiting.
//! The listener reads no data before it has admitted the dialler, and closes the connection with a [`Refusal`]
//! otherwise.
//!
//! Each bidirectional stream *forwards* one TCP connection, or standard input and output. The module `outages` makes a
//! connection resume soon after an outage of the network, with probes and a congestion controller that lets them pass.

mod outages;
mod socket;
mod stream;
mod tls;

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ed25519_dalek::SigningKey;
pub use quinn::Connection;
use quinn::{
    ConnectionError, Endpoint, EndpointConfig, Incoming, MtuDiscoveryConfig, TokioRuntime, TransportConfig, VarInt,
};
use quinn_proto::RandomConnectionIdGenerator;
use ring::digest::{SHA256, digest};
use ring::hmac;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::{Host, InvalidName, Name, Target, id};
use socket::{Dialled, MAX_DATAGRAM, Socket, address};
pub use stream::Stream;

/// Silence after which a connection ends, and the interval of its keepalives.
const IDLE_TIMEOUT: VarInt = VarInt::from_u32(120_000);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The round trip that is assumed before the first measurement. Lost first packets are repeated after three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Maximum number of streams that a connection has at once.
pub const MAX_STREAMS: u32 = 256;
/// The limit that QUIC is given. It is higher, because quinn grants new streams only after an eighth of the limit have
/// ended.
const GRANTED_STREAMS: u32 = MAX_STREAMS + MAX_STREAMS / 4;
/// Unread bytes of a stream, and of a connection: so many that paused streams never hold up another one.
const STREAM_WINDOW: u32 = 4 << 20;
const WINDOW: u32 = GRANTED_STREAMS * STREAM_WINDOW;
/// The bytes that a dialler may send before it is admitted.
const EARLY_WINDOW: u32 = 256 << 10;
/// Maximum number of connections that wait for their admission, and the time for that.
const MAX_WAITING: usize = 256;
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which dialling fails if the name has no trigger. A listener that restarts or moves has none for a moment.
const ABSENCE_TIMEOUT: Duration = Duration::from_millis(1200);
/// Time after which dialling fails in any case.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the last packets to leave when a node closes.
const LINGER: Duration = Duration::from_millis(20);

/// Reason why a listener closes a connection. The numbers are QUIC's error codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the listener does not admit this host's key: give it this host's name with --allow, or use a ticket")]
    UnknownKey = 1,
    #[error("the listener did not issue this ticket: each start of it prints a new one")]
    WrongTicket = 2,
    #[error("the ticket was used already: it admits one connection")]
    UsedTicket = 3,
}

/// Reason why a connection or a stream has failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("no host listens at this name: run `dmux i3 listen` there")]
    NoListener,
    #[error("the listener does not answer: it may have lost its network, or have been killed")]
    Silent,
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the listener cannot connect to the port of its --to")]
    TargetUnreachable,
    #[error("the other end has closed the connection before all data was written; its messages have the cause")]
    Closed,
    #[error("the connection has failed: {0}")]
    Connection(ConnectionError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Reason why a stream is not forwarded. It travels in [`Failure::Io`], because the released enum cannot grow.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotForwarded {
    #[error("the listener has no --to with this port, or is of an earlier release")]
    UnknownPort,
    #[error("a connection is refused: at most {MAX_STREAMS} are forwarded at once")]
    TooManyStreams,
}

impl From<NotForwarded> for Failure {
    fn from(why: NotForwarded) -> Self {
        Self::Io(io::Error::other(why))
    }
}

impl From<ConnectionError> for Failure {
    fn from(error: ConnectionError) -> Self {
        let ConnectionError::ApplicationClosed(close) = &error else { return Self::Connection(error) };
        let mut refusals = [Refusal::UnknownKey, Refusal::WrongTicket, Refusal::UsedTicket].into_iter();
        refusals.find(|refusal| *refusal as u64 == close.error_code.into_inner()).map_or(Self::Closed, Self::Refused)
    }
}

/// A listener's name, with the secret of a ticket or without. As text they are joined by a hyphen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub name: Name,
    pub secret: Option<u128>,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name)?;
        match self.secret {
            Some(secret) => write!(f, "-{}", id::text(secret)),
            None => Ok(()),
        }
    }
}

impl FromStr for Address {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        Ok(match text.split_once('-') {
            Some((name, secret)) => Self { name: name.parse()?, secret: Some(id::parse(secret).ok_or(InvalidName)?) },
            None => Self { name: text.parse()?, secret: None },
        })
    }
}

/// The diallers that a listener admits.
#[derive(Debug, Default)]
pub struct Admission {
    names: BTreeSet<Name>,
    secret: Option<u128>,
    /// Whether the secret has admitted a connection.
    is_used: AtomicBool,
}

impl Admission {
    /// Admits these names, and one connection with this secret.
    pub fn new(names: BTreeSet<Name>, secret: Option<u128>) -> Self {
        Self { names, secret, is_used: AtomicBool::new(false) }
    }

    /// Admits a dialler by its name, or else by the secret that it sends.
    async fn check(&self, connection: &Connection, name: Name) -> Result<(), Refusal> {
        if self.names.contains(&name) {
            return Ok(());
        }

        let mut stream = connection.accept_uni().await.map_err(|_| Refusal::UnknownKey)?;
        let given = stream.read_to_end(size_of::<u128>()).await.unwrap_or_default();
        if given.is_empty() {
            return Err(Refusal::UnknownKey);
        }

        // Hashes are compared, so that timing reveals nothing of the secret.
        let is_given =
            |secret: u128| digest(&SHA256, &secret.to_be_bytes()).as_ref() == digest(&SHA256, &given).as_ref();
        if !self.secret.is_some_and(is_given) {
            return Err(Refusal::WrongTicket);
        }
        let was_used = self.is_used.swap(true, Ordering::Relaxed);
        if was_used { Err(Refusal::UsedTicket) } else { Ok(()) }
    }
}

/// What the other end of a connection may do.
struct PeerLimits {
    /// The streams that it may have open, of each kind: unidirectional and bidirectional.
    streams: u32,
    /// The unread bytes that it may send.
    window: u32,
}

/// Until its admission, a dialler may open one stream for its ticket and one for data.
const UNADMITTED_DIALLER: PeerLimits = PeerLimits { streams: 1, window: EARLY_WINDOW };
/// A listener opens no streams.
const DIALLED_LISTENER: PeerLimits = PeerLimits { streams: 0, window: WINDOW };

/// The settings of a connection whose other end has these limits.
fn transport(PeerLimits { streams, window }: PeerLimits) -> Arc<TransportConfig> {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(MAX_DATAGRAM);
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(IDLE_TIMEOUT.into()))
        .keep_alive_interval(Some(KEEPALIVE_INTERVAL))
        .initial_rtt(INITIAL_RTT);
    config.max_concurrent_bidi_streams(streams.into()).max_concurrent_uni_streams(streams.into());
    config.stream_receive_window(STREAM_WINDOW.into()).receive_window(window.into());
    config.mtu_discovery_config(Some(discovery)).datagram_receive_buffer_size(None);
    config.congestion_controller_factory(Arc::new(outages::ProbingCubicFactory));
    config.into()
}

/// Whether another process already listens at this host's name. To find out, the host sends a QUIC packet with an
/// unknown version to its own name, which each QUIC server answers (RFC 9000 §6).
pub async fn is_taken(host: &Host) -> bool {
    const ATTEMPTS: usize = 5;
    /// Time for each attempt, beyond a round trip to the server, which shows the queues on the way.
    const PATIENCE: Duration = Duration::from_millis(200);
    const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);
    /// A long header with a reserved version and a connection ID of 8 bytes. The padding supplies that ID, and the
    /// length that servers require.
    const HEADER: [u8; 6] = [LONG_HEADER, 0x1a, 0x1a, 0x1a, 0x1a, CONNECTION_ID_LEN];
    const LONG_HEADER: u8 = 0xc0;
    const CONNECTION_ID_LEN: u8 = 8;
    const PADDING: [u8; 1200] = [0; _];

    let own = host.private_id().await;
    let began = Instant::now();
    // The trigger for the answer. Its result is ignored, because a server that refuses it will also refuse the
    // listener's trigger, which is reported.
    _ = timeout(MAX_ROUND_TRIP, host.insert(own, Target::Host)).await;
    let patience = PATIENCE + began.elapsed();

    // As each datagram of `Socket`, the probe begins with the prefix to which the answer is sent.
    let probe = [&own.prefix.to_be_bytes()[..], &HEADER, &PADDING].concat();
    let mut answer = None;
    for _ in 0..ATTEMPTS {
        if host.send(&[host.name().id()], &probe).is_ok() {
            answer = timeout(patience, host.receive()).await.ok();
        }
        if answer.is_some() {
            break;
        }
    }

    host.remove(own);
    matches!(answer, Some(crate::Received::Packet { .. }))
}

/// A QUIC endpoint on a host of i3, which either listens or dials.
#[derive(Debug)]
pub struct Node {
    endpoint: Endpoint,
    socket: Arc<Socket>,
    key: SigningKey,
}

impl Node {
    /// Waits until an i3 server answers. `key` identifies this end in TLS; that of a dialler's host may be another one.
    pub async fn open(host: Host, key: SigningKey) -> io::Result<Self> {
        let socket = Socket::open(host).await;
        // With the same secret after a restart, a listener can reset its old connections at once (RFC 9000 §10.3).
        let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), b"dmux i3 reset");
        let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, secret.as_ref())));
        // The default generator recognises only the connection IDs of this run, so old ones would get no reset.
        config.cid_generator(|| Box::new(RandomConnectionIdGenerator::default()));
        let endpoint = Endpoint::new_with_abstract_socket(config, None, socket.clone(), Arc::new(TokioRuntime))?;
        Ok(Self { endpoint, socket, key })
    }

    /// Inserts the public trigger of the host's name.
    pub async fn listen(&self, admission: Admission) -> io::Result<Listener> {
        let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls::server(&self.key)?));
        config.transport_config(transport(UNADMITTED_DIALLER)).max_incoming(MAX_WAITING);
        self.endpoint.set_server_config(Some(config));
        self.socket.host.insert(self.socket.host.name().id(), Target::Host).await.map_err(io::Error::other)?;
        Ok(Listener { endpoint: self.endpoint.clone(), admission: admission.into(), waiting: JoinSet::new() })
    }

    /// Connects to a listener. A refusal shows at the first read. A node dials one name only.
    pub async fn dial(&self, to: Address) -> Result<Connection, Failure> {
        *self.socket.dialled.lock() = Some(Dialled { name: to.name, private_trigger: None, is_absent: false });
        let mut config = quinn::ClientConfig::new(Arc::new(tls::client(&self.key, to.name)?));
        config.transport_config(transport(DIALLED_LISTENER));

        // TLS sends no server name if that is an IP address.
        let connecting = self.endpoint.connect_with(config, address(to.name.id()), "::").map_err(io::Error::other)?;
        let connection = tokio::select! {
            connected = connecting => connected?,
            failure = self.dial_timeout() => return Err(failure),
        };
        tokio::spawn(outages::probe_while_unanswered(connection.clone(), WINDOW));

        // The stream is empty without a ticket. Dropping the stream finishes it.
        let mut ticket = connection.open_uni().await?;
        let secret = to.secret.map(u128::to_be_bytes);
        ticket.write_all(secret.as_ref().map_or(&[], |secret| secret)).await.map_err(io::Error::from)?;
        Ok(connection)
    }

    /// Waits until dialling has failed. That is soon if a server reports that the name has no trigger.
    async fn dial_timeout(&self) -> Failure {
        sleep(ABSENCE_TIMEOUT).await;
        // The listener's private trigger is unknown until its first datagram has arrived.
        match *self.socket.dialled.lock() {
            Some(Dialled { private_trigger: None, is_absent: true, .. }) => return Failure::NoListener,
            Some(Dialled { private_trigger: None, .. }) => {
                tracing::warn!("{}; trying for some more seconds", Failure::Silent)
            }
            _ => {}
        }

        sleep(DIAL_TIMEOUT - ABSENCE_TIMEOUT).await;
        Failure::Silent
    }

    /// Closes all connections, and removes the triggers.
    pub async fn close(&self) {
        const NO_ERROR: u32 = 0;
        self.endpoint.close(NO_ERROR.into(), &[]);
        sleep(LINGER).await;
        self.socket.host.remove_all();
        sleep(LINGER).await;
    }
}

/// The incoming connections of a [`Node`].
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    admission: Arc<Admission>,
    /// The tasks of the connections that are not admitted yet.
    waiting: JoinSet<Option<(Name, Connection)>>,
}

impl Listener {
    /// Waits for an admitted connection, and returns it with the dialler's name. Cancel safe.
    pub async fn accept(&mut self) -> (Name, Connection) {
        loop {
            tokio::select! {
                Some(incoming) = self.endpoint.accept() => self.start(incoming),
                Some(admitted) = self.waiting.join_next() => {
                    if let Ok(Some(admitted)) = admitted {
                        return admitted;
                    }
                }
                else => std::future::pending().await,
            }
        }
    }

    /// Starts the handshake and the admission of a connection, if there is room.
    fn start(&mut self, incoming: Incoming) {
        if self.waiting.len() >= MAX_WAITING {
            return incoming.refuse();
        }
        // The second half of the room is for diallers that have answered a retry, and so have proved that they receive.
        if self.waiting.len() >= MAX_WAITING / 2 && !incoming.remote_address_validated() {
            return drop(incoming.retry());
        }

        let admitted = admit(incoming, self.admission.clone());
        self.waiting.spawn(async { timeout(ADMISSION_TIMEOUT, admitted).await.ok()? });
    }
}

/// Completes a handshake, and checks the dialler. An admitted connection gets its full limits.
async fn admit(incoming: Incoming, admission: Arc<Admission>) -> Option<(Name, Connection)> {
    let connection = incoming.await.ok()?;
    let name = tls::peer_name(&connection)?;
    if let Err(refusal) = admission.check(&connection, name).await {
        tracing::warn!(%name, ?refusal, "a connection is refused");
        connection.close((refusal as u32).into(), &[]);
        return None;
    }

    connection.set_max_concurrent_bi_streams(GRANTED_STREAMS.into());
    connection.set_receive_window(WINDOW.into());
    tokio::spawn(outages::probe_while_unanswered(connection.clone(), WINDOW));
    Some((name, connection))
}
