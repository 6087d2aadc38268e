//! The task of one BGP session. The pure state machine [`Session`] speaks the protocol; this module gives it a socket
//! and a clock.
//!
//! ```text
//!   announcement, configuration, BFD ──▶ Session ◀──bytes──▶ TCP connection to the neighbour
//!                                           └──▶ SessionStatus, for the actor and the operator API
//! ```
//!
//! `speaker::run` spawns [`run`] for each neighbour. The collector of the labs uses [`ConnectedSession`] for the
//! connections that it accepts.

use std::collections::BTreeMap;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::socket::{self, ConnectError};
use super::{NeighbourSettings, SessionStatus, Sessions, off_link};
use crate::announce::bgp::{Action, Session, SessionConfig, SessionError, State};
use crate::announce::{Announcement, bfd};
use crate::config::{ConfigFile, NeighbourConfig};
use crate::internal::Ipv6Announcement;
use crate::random::random_u64;

/// Bytes that are read at once.
const READ_BUFFER: usize = 64 * 1024;
/// Time for a NOTIFICATION to reach the neighbour. Below the delay before the next attempt.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

type BfdStates = watch::Receiver<BTreeMap<Ipv4Addr, bfd::State>>;

/// Runs the session with a neighbour until the configuration no longer has it, or a sender is dropped.
pub(super) async fn run(
    address: Ipv4Addr,
    mut config: watch::Receiver<Arc<ConfigFile>>,
    mut announcement: watch::Receiver<Announcement>,
    mut ipv6: watch::Receiver<Ipv6Announcement>,
    mut bfd_states: BfdStates,
    sessions: watch::Sender<Sessions>,
) {
    let Some(mut settings) = NeighbourSettings::of(&config.borrow_and_update(), address) else { return };
    let mut connected = ConnectedSession::to_neighbour(&settings, announcement.borrow_and_update().clone());
    if settings.neighbour.bfd_ms.is_some() {
        // The first attempt waits a short time for BFD: the end of the previous process's BFD session would otherwise
        // end the new BGP session, too.
        connected.session.await_path(connected.now());
    }
    let mut status = SessionStatus::new(&settings);
    // The BFD session may have its state already.
    bfd_states.mark_changed();

    loop {
        connected.session.announce_ipv6(connected.now(), *ipv6.borrow_and_update());
        connected.run_due_steps();
        status.update(&settings, &connected.session);
        sessions.send_if_modified(|all| {
            let before = all.insert(address, status.clone());
            before.as_ref() != Some(&status)
        });

        // The announcement comes first: a neighbour that sends without end must not delay a withdrawal.
        tokio::select! {
            biased;
            changed = announcement.changed() => {
                if changed.is_err() {
                    return;
                }
                let next = announcement.borrow_and_update().clone();
                connected.session.announce(connected.now(), next);
            }
            // The next turn of the loop passes it to the session.
            Ok(()) = ipv6.changed() => {}
            changed = config.changed() => {
                if changed.is_err() {
                    return;
                }
                let Some(new) = NeighbourSettings::of(&config.borrow_and_update(), address) else { break };
                if new.can_continue(&settings) {
                    connected.session.set_path(connected.now(), new.session.path.clone());
                    status.check_next_hop(&new);
                } else {
                    tracing::info!("BGP session with {address} restarts with new parameters");
                    // No NOTIFICATION, so that the neighbour keeps the routes meanwhile (RFC 4724).
                    connected = ConnectedSession::to_neighbour(&new, announcement.borrow_and_update().clone());
                    status = SessionStatus { bfd: status.bfd, ..SessionStatus::new(&new) };
                }
                settings = new;
            }
            Ok(()) = bfd_states.changed() => {
                let state = bfd_states.borrow_and_update().get(&address).copied();
                connected.follow_bfd(status.bfd, state);
                status.bfd = state;
            }
            () = connected.wait() => {}
        }
    }

    tracing::info!("BGP session with {address} ends, because the configuration no longer has the neighbour");
    connected.deconfigure();
    sessions.send_modify(|all| _ = all.remove(&address));
}

impl SessionStatus {
    fn new(settings: &NeighbourSettings) -> Self {
        let mut status = Self {
            remote_as: settings.neighbour.remote_as,
            state: State::Idle,
            since: Instant::now(),
            last_error: String::new(),
            bfd: None,
            established: 0,
            rejected: 0,
            off_link: None,
            carries_ipv6: false,
        };
        status.check_next_hop(settings);
        status
    }

    /// Copies the session's state, and logs its changes.
    fn update(&mut self, settings: &NeighbourSettings, session: &Session) {
        let address = settings.neighbour.address;
        let last_error = session.last_error().map(ToString::to_string).unwrap_or_default();
        if self.state != session.state() {
            if session.state() == State::Established {
                tracing::info!("BGP session with {address} is established");
                // The interface may have got its address after the start.
                self.check_next_hop(settings);
            }
            self.state = session.state();
            self.since = Instant::now();
        }
        if self.last_error != last_error {
            tracing::warn!("BGP session with {address}: {last_error}");
            self.last_error = last_error;
        }
        self.carries_ipv6 = session.carries_ipv6();
        self.established = session.established();
        self.rejected = session.rejected();
    }

    /// Warns once if the routes' next hop is not on the neighbour's link.
    fn check_next_hop(&mut self, settings: &NeighbourSettings) {
        let warning = off_link::warning(settings.neighbour.address, settings.session.path.next_hop);
        if warning != self.off_link
            && let Some(new) = &warning
        {
            tracing::warn!("{new}");
        }
        self.off_link = warning;
    }
}

type Connecting = Pin<Box<dyn Future<Output = Result<TcpStream, ConnectError>> + Send>>;

/// The TCP connection of a session.
pub(super) enum Connection {
    Closed,
    Connecting(Connecting),
    Open(TcpStream),
}

/// A session and its connection.
pub(super) struct ConnectedSession {
    pub(super) session: Session,
    connection: Connection,
    /// `None`: the neighbour connects.
    neighbour: Option<NeighbourConfig>,
    /// The zero of the session's clock.
    start: Instant,
    buffer: Box<[u8]>,
}

impl ConnectedSession {
    /// `neighbour` is `None` for a connection that was accepted.
    pub(super) fn new(config: SessionConfig, connection: Connection, neighbour: Option<NeighbourConfig>) -> Self {
        let mut session = Session::new(config, Duration::ZERO, random_u64());
        if matches!(connection, Connection::Open(_)) {
            session.connected(Duration::ZERO);
        }
        Self { session, connection, neighbour, start: Instant::now(), buffer: vec![0; READ_BUFFER].into() }
    }

    /// A session that connects to its neighbour.
    fn to_neighbour(settings: &NeighbourSettings, announcement: Announcement) -> Self {
        let mut connected = Self::new(settings.session.clone(), Connection::Closed, Some(settings.neighbour.clone()));
        connected.session.announce(Duration::ZERO, announcement);
        connected.session.offer_ipv6(settings.ipv6_next_hop);
        connected
    }

    /// The time of the session's clock.
    pub(super) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Tells the session when BFD finds that the path to the neighbour works or has failed.
    fn follow_bfd(&mut self, before: Option<bfd::State>, state: Option<bfd::State>) {
        let was_up = before == Some(bfd::State::Up);
        match state {
            Some(bfd::State::Up) if !was_up => self.session.path_up(self.now()),
            // Init means that the state Down was too short to be seen.
            Some(bfd::State::Down | bfd::State::Init) if was_up => self.session.path_down(self.now()),
            _ => {}
        }
    }

    /// Does all that is due and possible without waiting.
    pub(super) fn run_due_steps(&mut self) {
        self.session.tick(self.now());
        self.perform_actions();
        if let Err(error) = self.write() {
            self.session.failed(self.now(), SessionError::Connection(error.to_string()));
            self.perform_actions();
        }
    }

    /// Ends the session for good, so that the neighbour drops the routes.
    fn deconfigure(self) {
        if let Connection::Open(stream) = self.connection {
            tokio::spawn(timeout(CLOSE_TIMEOUT, close(stream, self.session.deconfigure())));
        }
    }

    /// Opens and closes connections, as the session asks.
    fn perform_actions(&mut self) {
        while let Some(action) = self.session.next_action() {
            match (action, self.neighbour.clone()) {
                (Action::Connect, Some(neighbour)) => {
                    self.connection = Connection::Connecting(Box::pin(socket::connect(neighbour)));
                }
                (Action::Connect, None) => {}
                (Action::Close(last_bytes), _) => {
                    let connection = std::mem::replace(&mut self.connection, Connection::Closed);
                    if let Connection::Open(stream) = connection
                        && !last_bytes.is_empty()
                    {
                        tokio::spawn(timeout(CLOSE_TIMEOUT, close(stream, last_bytes)));
                    }
                }
            }
        }
    }

    /// Writes as much of the session's output as the socket takes.
    fn write(&mut self) -> io::Result<()> {
        while let Connection::Open(stream) = &self.connection
            && !self.session.output().is_empty()
        {
            match stream.try_write(self.session.output()) {
                Ok(length) => self.session.sent(self.now(), length),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Waits for the connection or the next deadline. May be cancelled.
    pub(super) async fn wait(&mut self) {
        let deadline = self.session.deadline().map(|at| self.start + at);
        let timer = async {
            match deadline {
                Some(at) => sleep_until(at).await,
                None => pending().await,
            }
        };
        let has_output = !self.session.output().is_empty();
        let interest = if has_output { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };

        // Received bytes come before the timer: after a stall of this process they prove that the neighbour is there.
        tokio::select! {
            biased;
            result = self.connection.next(interest, &mut self.buffer) => {
                let now = self.start.elapsed();
                match result {
                    Ok(Event::Connected) => self.session.connected(now),
                    Ok(Event::Received(0)) => self.session.failed(now, SessionError::Closed),
                    Ok(Event::Received(length)) => self.session.received(now, &self.buffer[..length]),
                    Ok(Event::Writable) => {}
                    Err(error) => self.session.failed(now, error),
                }
            }
            () = timer => {}
        }
    }
}

/// What has happened on a connection.
enum Event {
    Connected,
    /// Length; 0: the neighbour has closed the connection.
    Received(usize),
    Writable,
}

impl Connection {
    /// Waits until the connection is made, has bytes, or can take some. May be cancelled.
    async fn next(&mut self, interest: Interest, buffer: &mut [u8]) -> Result<Event, SessionError> {
        match self {
            Self::Closed => pending().await,
            Self::Connecting(attempt) => {
                let stream = attempt.await.map_err(|error| SessionError::Connect(error.to_string()))?;
                *self = Self::Open(stream);
                Ok(Event::Connected)
            }
            Self::Open(stream) => {
                let failed = |error: io::Error| SessionError::Connection(error.to_string());
                stream.ready(interest).await.map_err(failed)?;
                match stream.try_read(buffer) {
                    Ok(length) => Ok(Event::Received(length)),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(Event::Writable),
                    Err(error) => Err(failed(error)),
                }
            }
        }
    }
}

/// Sends the last bytes, then waits until the neighbour closes too: unread bytes would reset the connection, and the
/// neighbour could lose the NOTIFICATION.
async fn close(mut stream: TcpStream, last_bytes: Vec<u8>) -> io::Result<()> {
    stream.write_all(&last_bytes).await?;
    stream.shutdown().await?;
    let mut discarded = [0; 4096];
    while stream.read(&mut discarded).await? > 0 {}
    Ok(())
}
