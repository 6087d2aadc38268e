//! The loop of a protocol router. It does the IO of the pure state machines, and passes clients' packets to a sink.
//!
//! ```text
//!                   ┌─ a client's packet ──────▶ Sink ── answers ──▶ Pacing ──▶ transport
//!  transport ───────┼─ rates of metalinks ─────▶ Pacing
//!                   ├─ a page of peers ────────▶ PeerList ──▶ a watch channel
//!                   └─ other control messages ─▶ RouterCore ── actions ──▶ transport, events
//! ```
//!
//! The *sink* is what the router does with its clients' packets. `Pacing` queues the answers to clients on *metalinks*,
//! links with a reserved rate. *Peers* are the other routers of a protocol. A router that *drains* keeps its clients
//! and gets no new ones, and in an *outage* its sink can serve none.
//!
//! `dmux router` and applications build a [`RouterDaemon`] and call [`run`](RouterDaemon::run).

use std::future::Future;
use std::io;
use std::net::SocketAddrV4;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dmux_host_base::credentials::{Credentials, CredentialsWatch};
use dmux_host_base::ecn::Ecn;
use dmux_host_base::link::MAX_FRAME;
use dmux_wire::{Ipv4Prefix, Origin, ProtocolId, Shim};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use super::metalink::METALINK;
use super::pacing::{Metalink, Pacing, RateRequest, Released};
use super::peer_list::{PeerList, PeersByProtocol};
use super::sink::{Content, Unfinished};
use super::{Action, Delivery, Event, IPV6, Now, Outgoing, RouterCore, Sink, Transport};
use crate::status::{RouterMonitor, RouterPackets, RouterStatus};

/// Packet counters of a router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Packets of clients that were passed to the sink.
    pub delivered: u64,
    /// Answers that were sent back.
    pub returned: u64,
}

/// Runs the [`RouterCore`]s of one address, one for each protocol, with their transport, clock and sink.
#[derive(Debug)]
pub struct RouterDaemon<T, S> {
    cores: Vec<RouterCore>,
    transport: T,
    sink: S,
    renewed: CredentialsWatch,
    /// The addresses of the clients that are served; `None`: all.
    clients: Option<Ipv4Prefix>,
    pacing: Pacing,
    stats: Stats,
    monitor: RouterMonitor,
    /// One for each core. Empty without [`Self::listing_peers`].
    peer_lists: Vec<PeerList>,
    /// The channel in which the lists of peers are published.
    peers: Option<watch::Sender<PeersByProtocol>>,
    started: Instant,
}

impl<T: Transport, S: Sink> RouterDaemon<T, S> {
    /// All cores must have the same address and port, and different protocols. Sends nothing before [`run`](Self::run).
    pub fn new(cores: Vec<RouterCore>, transport: T, sink: S) -> Self {
        Self {
            cores,
            transport,
            sink,
            renewed: CredentialsWatch::default(),
            clients: None,
            pacing: Pacing::new(rand::random()),
            stats: Stats::default(),
            monitor: RouterMonitor::default(),
            peer_lists: Vec::new(),
            peers: None,
            started: Instant::now(),
        }
    }

    /// Uses renewed credentials from this channel.
    #[must_use]
    pub fn renewed_by(self, credentials: watch::Receiver<Credentials>) -> Self {
        Self { renewed: CredentialsWatch::by(credentials), ..self }
    }

    /// Serves only the clients in a prefix, and those on metalinks.
    #[must_use]
    pub fn serving_only(self, clients: Option<Ipv4Prefix>) -> Self {
        Self { clients, ..self }
    }

    /// Answers requests for the status by this monitor.
    #[must_use]
    pub fn monitored_by(self, monitor: RouterMonitor) -> Self {
        Self { monitor, ..self }
    }

    /// Fetches the other routers of each protocol while registered, and publishes them in this channel.
    #[doc(hidden)]
    #[must_use]
    pub fn listing_peers(self, peers: watch::Sender<PeersByProtocol>) -> Self {
        Self { peer_lists: self.cores.iter().map(|_| PeerList::default()).collect(), peers: Some(peers), ..self }
    }

    /// Registers and serves until `stop`, then deregisters. Drains while `drain` is true. `tell` receives every event
    /// with its protocol. Fails only if the transport does.
    pub async fn run(
        mut self,
        stop: impl Future<Output = ()>,
        mut drain: watch::Receiver<bool>,
        mut tell: impl FnMut(ProtocolId, &Event),
    ) -> io::Result<Stats> {
        let mut stop = pin!(stop);
        let mut stopping = false;
        let mut is_drain_open = true;
        let mut outages = self.sink.outage();
        let mut buffer = vec![0; MAX_FRAME];

        // The cores learn of draining and of an outage first, because both change the first registration.
        let draining = *drain.borrow_and_update();
        let outage = outages.as_mut().and_then(|outages| outages.borrow_and_update().clone());
        self.step_cores(&mut tell, |core, now| {
            let mut actions = core.set_draining(now, draining);
            actions.extend(core.set_outage(now, outage.clone()));
            actions.extend(core.start(now));
            actions
        })
        .await?;

        while !self.cores.iter().all(RouterCore::is_stopped) {
            self.send_queued().await?;
            let next_poll = self.poll_peers().await?;
            let wait = self.time_to_next_deadline(next_poll);

            tokio::select! {
                received = self.transport.receive(&mut buffer) => {
                    // The transport may have received several datagrams with one system call.
                    let mut received = Some(received?);
                    while let Some((from, range)) = received {
                        self.handle_datagram(from, &buffer[range], &mut tell).await?;
                        received = self.transport.next(&mut buffer);
                    }
                    self.sink.flush();
                    // Deadlines are checked after each batch, because under load there may be no idle moment.
                    self.step_cores(&mut tell, RouterCore::tick).await?;
                }
                packets = self.sink.unfinished() => {
                    self.send_or_queue(packets?).await?;
                    self.step_cores(&mut tell, RouterCore::tick).await?;
                }
                () = sleep(wait) => self.step_cores(&mut tell, RouterCore::tick).await?,
                request = self.monitor.request() => self.answer_status(request),
                outage = next_outage(outages.as_mut()) => {
                    self.step_cores(&mut tell, |core, now| core.set_outage(now, outage.clone())).await?;
                }
                () = &mut stop, if !stopping => {
                    stopping = true;
                    self.step_cores(&mut tell, RouterCore::stop).await?;
                }
                credentials = self.renewed.next(), if !stopping => {
                    self.step_cores(&mut tell, |core, now| core.renew(now, credentials.clone())).await?;
                }
                changed = drain.changed(), if is_drain_open && !stopping => {
                    is_drain_open = changed.is_ok();
                    let draining = *drain.borrow_and_update();
                    self.step_cores(&mut tell, |core, now| core.set_draining(now, draining)).await?;
                }
            }
        }
        Ok(self.stats)
    }

    /// Time until a core, the pacing or the poll of peers is due.
    fn time_to_next_deadline(&self, next_poll: Option<Duration>) -> Duration {
        let of_cores = self.cores.iter().filter_map(RouterCore::deadline);
        match of_cores.chain(next_poll).chain(self.pacing.due()).min() {
            Some(deadline) => deadline.saturating_sub(self.started.elapsed()),
            None => Duration::MAX,
        }
    }

    fn answer_status(&self, request: oneshot::Sender<RouterStatus>) {
        let now = self.now().mono;
        let registrations = self.cores.iter().map(|core| core.status(now)).collect();
        let Stats { delivered, returned } = self.stats;
        let packets = RouterPackets { delivered, returned, over_rate: self.pacing.dropped() };
        self.monitor.answer(packets, self.sink.denials(), self.sink.encryption(), registrations, request);
    }

    async fn handle_datagram(
        &mut self,
        from: SocketAddrV4,
        payload: &[u8],
        tell: &mut impl FnMut(ProtocolId, &Event),
    ) -> io::Result<()> {
        if let Some(delivery) = self.cores.iter().find_map(|core| core.delivery(from, payload)) {
            return self.deliver(delivery).await;
        }

        let now = self.started.elapsed();
        if self.pacing.handle_answer(payload) {
            return Ok(());
        }
        for (core, list) in self.cores.iter().zip(&mut self.peer_lists) {
            if from == core.config().registration && list.handle_answer(now, payload) {
                return Ok(());
            }
        }
        // All cores get the answer; only the one whose request has this nonce uses it.
        self.step_cores(tell, |core, now| core.datagram(now, from, payload)).await
    }

    /// Passes a client's packet to the sink, and sends the sink's answer.
    async fn deliver(&mut self, delivery: Delivery<'_>) -> io::Result<()> {
        if let Some(served) = self.clients
            && let Origin::Client { address, .. } = delivery.origin
            && !served.contains(address)
        {
            return Ok(());
        }

        let from = delivery.gateway;
        self.stats.delivered += 1;
        if let Some(metalink) = Metalink::of(from, delivery.shim.protocol, delivery.origin) {
            self.pacing.received_from(self.started.elapsed(), metalink);
        }

        // Only IPv6 packets can take the congestion mark of their datagram, and a metalink has no outer IP header.
        let answer = match self.transport.received_ecn() {
            Some(outer) if delivery.shim.protocol == IPV6 && from != METALINK => {
                self.sink.packet_with_ecn(&delivery, outer)
            }
            _ => self.sink.packet(&delivery),
        };
        let Some(answer) = answer else { return Ok(()) };

        let outgoing = Outgoing::single(from, delivery.answer(&answer));
        self.send_or_queue(Unfinished { outgoing, content: Content::Messages }).await
    }

    /// Queues the packets that go to metalinks, and sends the others.
    async fn send_or_queue(&mut self, packets: Unfinished) -> io::Result<()> {
        let Some(Unfinished { outgoing, content }) = self.pacing.admit(self.started.elapsed(), packets) else {
            return Ok(());
        };
        match content {
            Content::Messages => self.send_messages(outgoing).await,
            Content::Data | Content::ToEncrypt { .. } => self.send_data(outgoing).await,
        }
    }

    /// Sends the queued packets and the requests for rates that are due.
    async fn send_queued(&mut self) -> io::Result<()> {
        let now = self.started.elapsed();
        for released in self.pacing.take_due(now) {
            match released {
                Released::Messages(messages) => self.send_messages(messages).await?,
                Released::Data(data) => self.send_data(data).await?,
            }
        }

        self.pacing.sweep(now);
        for RateRequest { gateway, payload } in self.pacing.take_requests(now) {
            // A router's own metalink carries no control messages. Any gateway knows the rates, so any of the router's
            // registration addresses will do.
            let to = match self.cores.first() {
                Some(core) if gateway.address == METALINK => core.config().registration,
                _ => gateway.address,
            };
            self.transport.send(to, &payload).await?;
        }
        Ok(())
    }

    /// Sends answers of the sink as they are, one datagram each.
    async fn send_messages(&mut self, messages: Outgoing) -> io::Result<()> {
        for message in messages.payloads.chunks(messages.length.max(1)) {
            self.stats.returned += 1;
            self.transport.send(messages.gateway, message).await?;
        }
        Ok(())
    }

    /// Lets the sink finish a batch of data, for example encrypt it, and sends it.
    async fn send_data(&mut self, data: Outgoing) -> io::Result<()> {
        let ecn = self.sink.outer_ecn(&data);
        let Some(Outgoing { gateway, payloads, length }) = self.sink.finish(data) else { return Ok(()) };
        // A gateway removes the outer IP header of a packet to a metalink, so a congestion mark there would be lost.
        let is_to_metalink = Shim::parse(&payloads).is_ok_and(|(shim, _)| shim.metalink);
        let ecn = if is_to_metalink { Ecn::NotEct } else { ecn };

        self.stats.returned += payloads.len().div_ceil(length.max(1)) as u64;
        if let Some(longest) = self.transport.send_with_ecn(gateway, &payloads, length, ecn).await? {
            self.sink.too_long(longest);
        }
        Ok(())
    }

    /// Publishes new lists of peers, and sends the requests that are due. Returns the time of the next one.
    async fn poll_peers(&mut self) -> io::Result<Option<Duration>> {
        let Some(published) = &self.peers else { return Ok(None) };
        let now = self.started.elapsed();

        let mut next_request = None;
        for (core, list) in self.cores.iter().zip(&mut self.peer_lists) {
            let is_registered = core.gateway().is_some();
            if !is_registered {
                continue;
            }

            let config = core.config();
            if let Some(peers) = list.take_whole() {
                published.send_modify(|all| {
                    all.insert(config.protocol.0, peers.into());
                });
            }
            if now >= list.due()
                && let Some(request) = list.request(now, config, &core.credentials().key, rand::random())
            {
                self.transport.send(config.registration, &request).await?;
            }
            if next_request.is_none_or(|next| list.due() < next) {
                next_request = Some(list.due());
            }
        }
        Ok(next_request)
    }

    /// Calls `step` for each core and performs its actions.
    async fn step_cores(
        &mut self,
        tell: &mut impl FnMut(ProtocolId, &Event),
        mut step: impl FnMut(&mut RouterCore, Now) -> Vec<Action>,
    ) -> io::Result<()> {
        let now = self.now();
        for core in &mut self.cores {
            core.set_problem(self.sink.problem());
            for action in step(core, now) {
                match action {
                    Action::Send { to, bytes } => self.transport.send(to, &bytes).await?,
                    Action::Tell(event) => tell(core.protocol(), &event),
                }
            }
        }
        Ok(())
    }

    fn now(&self) -> Now {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now { mono: self.started.elapsed(), unix }
    }
}

/// The next change of a sink's [outage](Sink::outage). Cancel safe.
async fn next_outage(outages: Option<&mut watch::Receiver<Option<String>>>) -> Option<String> {
    if let Some(outages) = outages
        && outages.changed().await.is_ok()
    {
        return outages.borrow_and_update().clone();
    }
    std::future::pending().await
}
