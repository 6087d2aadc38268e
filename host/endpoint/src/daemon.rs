//! The event loop of `dmux endpoint`, which carries metaframes between local applications and their metanets.
//!
//! A *metanet* is the network of one protocol, a *metaframe* a packet of that protocol, and a *metalink* the endpoint's
//! link to a metanet, which it leases from a gateway on its LAN. The endpoint has a *connection* for each metanet,
//! which is known by its position in the configuration. A connection's *user* is the application that exchanges its
//! metaframes by a local socket. [`Lan`] attaches to the gateway, and holds a metalink for each connection.
//!
//! ```text
//!  user ◀──▶ EndpointDaemon ◀─┬─▶ Lan ◀──▶ metalink on the access LAN
//!                             └─▶ Tunnel ◀──▶ service address, while the metalink is missing or silent
//! ```

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dmux_host_access::queue::Lane;
use dmux_host_access::{AccessPort, Checks, EndpointCore, Event, Lan, NotSent, WakeReason};
use dmux_host_base::credentials::Credentials;
use dmux_host_base::link::{FrameLink, MAX_FRAME};
use dmux_wire::frame::Datagram;
use dmux_wire::metalink::MetanetId;
use dmux_wire::{MacAddr, ProviderId, Shim, ShimKind};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// Queue length for metaframes from users. When it is full, the users' socket buffers fill.
const INBOX: usize = 256;
/// Minimum interval between the reports about a connection's metaframes that are too long.
const TOO_LONG_INTERVAL: Duration = Duration::from_secs(10);

/// What a running endpoint reports besides its events. A metalink is *silent* while the gateway does not answer its
/// checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LanReport {
    /// A metalink has fallen silent, or answers again. The end of the metalink ends its silence without a report.
    Silence { metanet: MetanetId, is_silent: bool },
    /// The endpoint uses the interface with this index from now on, with this address.
    NewInterface { index: i32, mac: MacAddr },
    /// A metaframe of `length` bytes was dropped, because the metalink carries at most `mtu`.
    TooLong { metanet: MetanetId, length: usize, mtu: usize },
}

/// The tunnel to the service address, which carries metaframes while there is no metalink, or a silent one.
#[derive(Debug)]
pub struct Tunnel {
    /// Not connected, so that it needs no route at the start, and its source address follows the host's.
    socket: UdpSocket,
    service: SocketAddr,
}

impl Tunnel {
    /// Opens the tunnel. Sends nothing yet.
    pub async fn open(service: SocketAddrV4) -> io::Result<Self> {
        let socket = UdpSocket::bind("0.0.0.0:0").await?;
        Ok(Self { socket, service: service.into() })
    }

    /// Sends a metaframe. Fails if the host has no route, for example.
    async fn send(&self, metanet: MetanetId, metaframe: &[u8]) -> io::Result<()> {
        let shim = Shim::new(ShimKind::Data, metanet.protocol, metanet.provider);
        let datagram = Datagram { shim, origin: None, payload: metaframe }.to_vec();
        self.socket.send_to(&datagram, self.service).await?;
        Ok(())
    }

    /// The next metaframe and its metanet. Cancel safe.
    async fn receive(&self, buffer: &mut [u8]) -> (MetanetId, Vec<u8>) {
        loop {
            let Ok((length, from)) = self.socket.recv_from(buffer).await else { continue };
            if from == self.service
                && let Ok(Datagram { shim, origin: None, payload }) = Datagram::parse(&buffer[..length])
                && shim.kind == ShimKind::Deliver
            {
                let metanet = MetanetId { protocol: shim.protocol, provider: shim.provider };
                return (metanet, payload.to_vec());
            }
        }
    }
}

/// Counters of one connection, in metaframes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MetaframeCounters {
    /// Sent over the metalink.
    pub sent: u64,
    /// Received over the metalink.
    pub received: u64,
    /// Sent through the tunnel, because there was no metalink, or a silent one.
    pub tunnelled: u64,
    /// Dropped: no metalink or tunnel, too long, or above the metalink's rate.
    pub dropped: u64,
}

/// A metaframe that a user has sent.
struct FromUser {
    connection: usize,
    metaframe: Vec<u8>,
}

/// A running endpoint.
#[derive(Debug)]
pub struct EndpointDaemon {
    lan: Lan,
    tunnel: Option<Tunnel>,
    /// Links to the users of the metaframes, by connection.
    users: Vec<Option<Arc<FrameLink>>>,
    /// The counters of each connection.
    counters: Vec<MetaframeCounters>,
    /// The earliest time of the next [`LanReport::TooLong`], by connection.
    next_too_long: Vec<Duration>,
}

impl EndpointDaemon {
    /// `users`: by connection, the links that metaframes come from and go to. Sends nothing before [`run`](Self::run).
    pub fn new(core: EndpointCore, port: AccessPort, users: Vec<Option<FrameLink>>, tunnel: Option<Tunnel>) -> Self {
        let connections = core.metanets().len();
        let mut users: Vec<_> = users.into_iter().map(|user| user.map(Arc::new)).collect();
        users.resize_with(connections, || None);

        // Checks find a silent metalink, so that the tunnel can take over.
        let checks = if tunnel.is_some() { Checks::WhenUnanswered } else { Checks::WithoutTunnel };
        Self {
            lan: Lan::new(core, port, checks),
            tunnel,
            users,
            counters: vec![MetaframeCounters::default(); connections],
            next_too_long: vec![Duration::ZERO; connections],
        }
    }

    /// Checks the metalinks at intervals, for sockets: the kernel moves their packets, and they have their own tunnel.
    #[doc(hidden)]
    #[must_use]
    pub fn with_periodic_checks(mut self) -> Self {
        self.lan.set_checks(Checks::Periodic);
        self
    }

    /// Uses renewed credentials from this channel.
    #[must_use]
    pub fn renewed_by(mut self, credentials: watch::Receiver<Credentials>) -> Self {
        self.lan.renewed_by(credentials);
        self
    }

    /// Attaches, connects and carries metaframes until `stop`, then releases all metalinks. `tell` receives every
    /// event, with the time on the clock of the leases. Returns the counters of each connection. Fails only if the
    /// access port does.
    pub async fn run(
        self,
        stop: impl Future<Output = ()>,
        tell: impl FnMut(Duration, &Event),
    ) -> io::Result<Vec<MetaframeCounters>> {
        self.run_reporting(stop, tell, |_| {}).await
    }

    /// As [`run`](Self::run). `silence` receives `true` for a metanet whose metalink falls silent, and `false` when it
    /// answers again. The end of the metalink ends its silence without a call.
    #[doc(hidden)]
    pub async fn run_reporting_silence(
        self,
        stop: impl Future<Output = ()>,
        tell: impl FnMut(Duration, &Event),
        mut silence: impl FnMut(MetanetId, bool),
    ) -> io::Result<Vec<MetaframeCounters>> {
        self.run_reporting(stop, tell, |report| {
            if let LanReport::Silence { metanet, is_silent } = report {
                silence(metanet, is_silent);
            }
        })
        .await
    }

    /// As [`run`](Self::run), with further reports.
    #[doc(hidden)]
    pub async fn run_reporting(
        mut self,
        stop: impl Future<Output = ()>,
        mut tell: impl FnMut(Duration, &Event),
        mut report: impl FnMut(LanReport),
    ) -> io::Result<Vec<MetaframeCounters>> {
        let mut silent_mlis = vec![None; self.users.len()];
        let mut stop = pin!(stop);
        let mut is_stopping = false;
        let (outbox, mut inbox) = mpsc::channel(INBOX);
        let _readers = self.spawn_readers(&outbox);
        let mut tunnel_buffer = vec![0; MAX_FRAME];

        self.lan.start(&mut tell).await?;
        while !self.lan.is_stopped() {
            let mut woken = WakeReason::Due;
            tokio::select! {
                on_lan = self.lan.wait() => {
                    woken = on_lan?;
                    if let Some((connection, metaframe)) = self.lan.delivered(&woken) {
                        self.counters[connection].received += 1;
                        self.pass_to_user(connection, metaframe).await;
                    }
                }
                Some(FromUser { connection, metaframe }) = inbox.recv() => {
                    self.send(connection, &metaframe, &mut report).await;
                }
                (metanet, metaframe) = from_tunnel(self.tunnel.as_ref(), &mut tunnel_buffer) => {
                    if let Some(connection) = self.connection_to(metanet) {
                        self.pass_to_user(connection, &metaframe).await;
                    }
                }
                () = &mut stop, if !is_stopping => {
                    is_stopping = true;
                    self.lan.stop(&mut tell).await?;
                }
            }

            self.lan.proceed(woken, &mut tell).await?;
            // `Some` leaves each metaframe as it is, where other daemons encrypt it.
            self.lan.send_queued(Some).await?;

            if let Some((index, mac)) = self.lan.take_new_interface() {
                report(LanReport::NewInterface { index, mac });
            }
            self.report_silences(&mut silent_mlis, &mut report);

            // What was queued for a metalink that has ended is sent again, through the tunnel if there is one.
            for (connection, metaframe) in self.lan.take_undelivered() {
                self.send(connection, &metaframe, &mut report).await;
            }
        }

        for (connection, counters) in self.counters.iter_mut().enumerate() {
            counters.sent = self.lan.sent(connection);
            counters.dropped += self.lan.dropped(connection);
        }
        Ok(self.counters)
    }

    /// Starts a task for each user, which passes the user's metaframes to `outbox`. Dropping the result ends the tasks.
    fn spawn_readers(&self, outbox: &mpsc::Sender<FromUser>) -> JoinSet<()> {
        let mut readers = JoinSet::new();
        for (connection, user) in self.users.iter().enumerate() {
            if let Some(user) = user.clone() {
                readers.spawn(read_user(connection, user, outbox.clone()));
            }
        }
        readers
    }

    /// The first connection that takes metaframes of this metanet: one to the same provider, or to any provider.
    fn connection_to(&self, metanet: MetanetId) -> Option<usize> {
        self.lan.metanets().position(|own| {
            let provider_matches = own.provider == metanet.provider || own.provider == ProviderId::ANY;
            own.protocol == metanet.protocol && provider_matches
        })
    }

    /// Reports the metalinks that have fallen silent, or answer again, since the last call. For each connection,
    /// `silent_mlis` remembers the number (MLI) of the metalink that was silent then.
    fn report_silences(&self, silent_mlis: &mut [Option<u32>], report: &mut impl FnMut(LanReport)) {
        for (connection, metanet) in self.lan.metanets().enumerate() {
            let Some(metalink) = self.lan.held(connection) else {
                silent_mlis[connection] = None;
                continue;
            };

            let was_silent = silent_mlis[connection] == Some(metalink.mli);
            let is_silent = self.lan.is_silent(connection);
            if is_silent != was_silent {
                report(LanReport::Silence { metanet, is_silent });
            }
            silent_mlis[connection] = if is_silent { Some(metalink.mli) } else { None };
        }
    }

    /// Queues a user's metaframe for the metalink, or sends it through the tunnel.
    async fn send(&mut self, connection: usize, metaframe: &[u8], report: &mut impl FnMut(LanReport)) {
        let Some(metanet) = self.lan.metanets().nth(connection) else { return };

        let has_metalink = self.lan.held(connection).is_some();
        let needs_tunnel = !has_metalink || self.lan.is_silent(connection);
        if needs_tunnel && let Some(tunnel) = &self.tunnel {
            match tunnel.send(metanet, metaframe).await {
                Ok(()) => {
                    self.counters[connection].tunnelled += 1;
                    return;
                }
                // A silent metalink is still worth a try, because only its controller may be away.
                Err(error) => tracing::debug!(%error, "a metaframe could not be tunnelled"),
            }
        }

        // The lane names the metaframe's flow for the queue. This daemon adds no header and does not encrypt.
        let data_offset = 0;
        let growth_by_encryption = 0;
        let lane = Lane::of_data(metanet.protocol, metaframe, data_offset);
        let Err(reason) = self.lan.enqueue(connection, metaframe, lane, growth_by_encryption) else { return };
        self.counters[connection].dropped += 1;
        if let NotSent::TooLong { mtu } = reason
            && self.next_too_long[connection] <= self.lan.elapsed()
        {
            self.next_too_long[connection] = self.lan.elapsed() + TOO_LONG_INTERVAL;
            report(LanReport::TooLong { metanet, length: metaframe.len(), mtu });
        }
    }

    /// Passes a metaframe to its user. It is lost if the user does not listen.
    async fn pass_to_user(&self, connection: usize, metaframe: &[u8]) {
        if let Some(Some(user)) = self.users.get(connection)
            && let Err(error) = user.send(metaframe).await
        {
            tracing::debug!(%error, "a metaframe could not be passed to its user");
        }
    }
}

/// Passes the metaframes of one user to the event loop, until the user's link fails or the loop ends.
async fn read_user(connection: usize, user: Arc<FrameLink>, outbox: mpsc::Sender<FromUser>) {
    let mut buffer = vec![0; MAX_FRAME];
    while let Ok(length) = user.receive(&mut buffer).await {
        let metaframe = buffer[..length].to_vec();
        if outbox.send(FromUser { connection, metaframe }).await.is_err() {
            return;
        }
    }
}

/// The next metaframe from the tunnel. Never returns if there is no tunnel.
async fn from_tunnel(tunnel: Option<&Tunnel>, buffer: &mut [u8]) -> (MetanetId, Vec<u8>) {
    match tunnel {
        Some(tunnel) => tunnel.receive(buffer).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
