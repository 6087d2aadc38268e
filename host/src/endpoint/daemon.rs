//! An endpoint that exchanges metaframes with local users.

use std::io;
use std::net::SocketAddrV4;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dmux_wire::frame::Datagram;
use dmux_wire::metalink::MetanetId;
use dmux_wire::{ProviderId, Shim, ShimKind};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};

use super::lan::{AccessPort, Checks, Lan, WakeReason};
use super::{EndpointCore, Event, NotSent};
use crate::credentials::Credentials;
use crate::link::{FrameLink, MAX_FRAME};
use crate::queue::Lane;

/// Queue length for metaframes from users. When it is full, the users' socket buffers fill.
const INBOX: usize = 256;

/// The tunnel to the service address, which carries metaframes while there is no metalink, or a silent one.
#[derive(Debug)]
pub struct Tunnel {
    socket: UdpSocket,
}

impl Tunnel {
    /// Opens the tunnel. Sends nothing yet.
    pub async fn open(service: SocketAddrV4) -> io::Result<Self> {
        let socket = UdpSocket::bind("0.0.0.0:0").await?;
        socket.connect(service).await?;
        Ok(Self { socket })
    }

    /// Sends a metaframe. One that cannot be delivered is dropped.
    async fn send(&self, metanet: MetanetId, metaframe: &[u8]) {
        let shim = Shim::new(ShimKind::Data, metanet.protocol, metanet.provider);
        let datagram = Datagram { shim, origin: None, payload: metaframe }.to_vec();
        if let Err(error) = self.socket.send(&datagram).await {
            tracing::debug!(%error, "a metaframe could not be tunnelled");
        }
    }

    /// The next metaframe and its metanet. Cancel safe.
    async fn receive(&self, buffer: &mut [u8]) -> (MetanetId, Vec<u8>) {
        loop {
            let Ok(length) = self.socket.recv(buffer).await else { continue };
            if let Ok(Datagram { shim, origin: None, payload }) = Datagram::parse(&buffer[..length])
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

/// A running endpoint.
#[derive(Debug)]
pub struct EndpointDaemon {
    lan: Lan,
    tunnel: Option<Tunnel>,
    /// Links to the users of the metaframes, by connection.
    users: Vec<Option<Arc<FrameLink>>>,
    carried: Vec<MetaframeCounters>,
}

impl EndpointDaemon {
    /// `users`: by connection, the links that metaframes come from and go to. Sends nothing before [`run`](Self::run).
    pub fn new(core: EndpointCore, port: AccessPort, users: Vec<Option<FrameLink>>, tunnel: Option<Tunnel>) -> Self {
        let connections = core.metanets().len();
        let mut users: Vec<_> = users.into_iter().map(|user| user.map(Arc::new)).collect();
        users.resize_with(connections, || None);
        let checks = if tunnel.is_some() { Checks::WhenUnanswered } else { Checks::WithoutTunnel };
        let carried = vec![MetaframeCounters::default(); connections];
        Self { lan: Lan::new(core, port, checks), tunnel, users, carried }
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
        self.run_reporting_silence(stop, tell, |_, _| {}).await
    }

    /// As [`run`](Self::run). `silence` receives `true` for a metanet whose metalink falls silent, and `false` when it
    /// answers again. The end of the metalink ends its silence without a call.
    #[doc(hidden)]
    pub async fn run_reporting_silence(
        mut self,
        stop: impl Future<Output = ()>,
        mut tell: impl FnMut(Duration, &Event),
        mut silence: impl FnMut(MetanetId, bool),
    ) -> io::Result<Vec<MetaframeCounters>> {
        // MLI of each connection's metalink, while it is silent.
        let mut silent = vec![None; self.users.len()];
        let mut stop = pin!(stop);
        let mut stopping = false;
        let (outbox, mut inbox) = mpsc::channel(INBOX);
        let mut readers = tokio::task::JoinSet::new();
        for (n, user) in self.users.iter().enumerate() {
            if let Some(user) = user.clone() {
                readers.spawn(read(n, user, outbox.clone()));
            }
        }
        let mut tunnelled = vec![0; MAX_FRAME];
        self.lan.start(&mut tell).await?;
        while !self.lan.is_stopped() {
            let mut woken = WakeReason::Due;
            tokio::select! {
                on_lan = self.lan.wait() => {
                    woken = on_lan?;
                    if let Some((n, metaframe)) = self.lan.delivered(&woken) {
                        self.carried[n].received += 1;
                        self.pass_to_user(n, metaframe).await;
                    }
                }
                Some((n, metaframe)) = inbox.recv() => self.outgoing(n, &metaframe).await,
                (metanet, metaframe) = from_tunnel(self.tunnel.as_ref(), &mut tunnelled) => {
                    let same = |m: MetanetId| m.protocol == metanet.protocol
                        && (m.provider == metanet.provider || m.provider == ProviderId::ANY);
                    let n = self.lan.metanets().position(same);
                    if let Some(n) = n {
                        self.pass_to_user(n, &metaframe).await;
                    }
                }
                () = &mut stop, if !stopping => {
                    stopping = true;
                    self.lan.stop(&mut tell).await?;
                }
            }
            self.lan.proceed(woken, &mut tell).await?;
            self.lan.send_queued(Some).await?;
            for (n, metanet) in self.lan.metanets().enumerate() {
                let mli = self.lan.held(n).map(|held| held.mli);
                let is_silent = self.lan.is_silent(n);
                if mli.is_some() && is_silent != (silent[n] == mli) {
                    silence(metanet, is_silent);
                }
                silent[n] = mli.filter(|_| is_silent);
            }
            for (n, metaframe) in self.lan.take_undelivered() {
                self.outgoing(n, &metaframe).await;
            }
        }
        for (n, carried) in self.carried.iter_mut().enumerate() {
            carried.sent = self.lan.sent(n);
            carried.dropped += self.lan.dropped(n);
        }
        Ok(self.carried)
    }

    /// Sends a metaframe from a user.
    async fn outgoing(&mut self, n: usize, metaframe: &[u8]) {
        let Some(metanet) = self.lan.metanets().nth(n) else { return };
        let queued = if self.lan.is_silent(n) {
            Err(NotSent::NoMetalink)
        } else {
            self.lan.enqueue(n, metaframe, Lane::of_data(metanet.protocol, metaframe, 0), 0)
        };

        match (queued, &self.tunnel) {
            (Ok(()), _) => {}
            (Err(NotSent::NoMetalink), Some(tunnel)) => {
                tunnel.send(metanet, metaframe).await;
                self.carried[n].tunnelled += 1;
            }
            (Err(_), _) => self.carried[n].dropped += 1,
        }
    }

    /// Passes a metaframe to its user. It is lost if the user does not listen.
    async fn pass_to_user(&self, n: usize, metaframe: &[u8]) {
        if let Some(user) = self.users.get(n).and_then(Option::as_ref)
            && let Err(error) = user.send(metaframe).await
        {
            tracing::debug!(%error, "a metaframe could not be passed to its user");
        }
    }
}

/// Reads the metaframes of one user.
async fn read(n: usize, user: Arc<FrameLink>, outbox: mpsc::Sender<(usize, Vec<u8>)>) {
    let mut buffer = vec![0; MAX_FRAME];
    while let Ok(length) = user.receive(&mut buffer).await {
        if outbox.send((n, buffer[..length].to_vec())).await.is_err() {
            return;
        }
    }
}

async fn from_tunnel(tunnel: Option<&Tunnel>, buffer: &mut [u8]) -> (MetanetId, Vec<u8>) {
    match tunnel {
        Some(tunnel) => tunnel.receive(buffer).await,
        None => std::future::pending().await,
    }
}
