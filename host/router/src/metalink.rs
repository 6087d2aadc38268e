//! A protocol router on an access LAN, which exchanges its clients' packets with the gateway over metalinks: Ethernet
//! links with a reserved rate, one for each protocol.
//!
//! ```text
//!  RouterDaemon ◀──▶ MetalinkTransport ◀── two channels ──▶ RouterEndpoint ◀── metalinks ──▶ gateway
//!                           └──────────── the inner transport ◀────────────── IPv4 ────────▶ any gateway
//! ```
//!
//! To the router, packets from a metalink come from a gateway with a made-up address, so its answers return the same
//! way. Registration, checks and the packets of other gateways use the router's IPv4 address, as all packets do while
//! there is no metalink.
//!
//! An *endpoint* is a host's end of its metalinks, and [`Lan`] runs it. It has one numbered *connection* for each
//! *metanet*, the network of one protocol, and a connection *holds* a metalink while the gateway grants one.

mod arrivals;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;
use std::time::Duration;

use dmux_host_access::queue::{FlowId, Lane};
use dmux_host_access::{AccessPort, EndpointCore, Event, Lan, WakeReason};
use dmux_host_base::credentials::Credentials;
use dmux_host_base::ecn::Ecn;
use dmux_host_base::transport::Transport;
use dmux_wire::frame::Datagram;
use dmux_wire::{DMUX_PORT, Shim};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::sleep;

use arrivals::Arrivals;

/// The gateway in the return paths of packets from a metalink. No host has this address (RFC 1122, 3.2.1.3).
pub(super) const METALINK: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(0, 0, 0, 1), DMUX_PORT);
/// Datagrams that wait between the router and its endpoint, in each direction.
const QUEUE: usize = 1024;

/// A transport with metalinks beside it.
#[derive(Debug)]
pub struct MetalinkTransport<T> {
    inner: T,
    to_lan: mpsc::Sender<Vec<u8>>,
    from_lan: Mutex<mpsc::Receiver<Vec<u8>>>,
    /// The longest datagram on the metalinks.
    mtu: watch::Receiver<usize>,
}

/// The endpoint of a [`MetalinkTransport`].
#[derive(Debug)]
pub struct RouterEndpoint {
    lan: Lan,
    from_router: mpsc::Receiver<Vec<u8>>,
    to_router: mpsc::Sender<Vec<u8>>,
    mtu: watch::Sender<usize>,
}

impl<T> MetalinkTransport<T> {
    /// `core` requests a metalink for each protocol. The router must register with UDP port 51704.
    pub fn new(inner: T, core: EndpointCore, port: AccessPort) -> (Self, RouterEndpoint) {
        let lan = Lan::of_router(core, port);
        let (to_lan, from_router) = mpsc::channel(QUEUE);
        let (to_router, from_lan) = mpsc::channel(QUEUE);
        let mtu = watch::Sender::new(usize::MAX);
        let transport = Self { inner, to_lan, from_lan: from_lan.into(), mtu: mtu.subscribe() };
        (transport, RouterEndpoint { lan, from_router, to_router, mtu })
    }
}

impl<T: Transport> Transport for MetalinkTransport<T> {
    async fn send(&self, to: SocketAddrV4, payload: &[u8]) -> io::Result<()> {
        if to != METALINK {
            return self.inner.send(to, payload).await;
        }
        self.to_lan.send(payload.to_vec()).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    async fn send_many(&self, to: SocketAddrV4, payloads: &[u8], length: usize) -> io::Result<Option<usize>> {
        if to != METALINK {
            return self.inner.send_many(to, payloads, length).await;
        }
        for payload in payloads.chunks(length.max(1)) {
            self.send(to, payload).await?;
        }

        // The endpoint drops payloads that are too long, and the caller learns the limit here.
        let mtu = *self.mtu.borrow();
        Ok(if length > mtu { Some(mtu) } else { None })
    }

    async fn send_with_ecn(
        &self,
        to: SocketAddrV4,
        payloads: &[u8],
        length: usize,
        ecn: Ecn,
    ) -> io::Result<Option<usize>> {
        if to == METALINK {
            return self.send_many(to, payloads, length).await;
        }
        self.inner.send_with_ecn(to, payloads, length, ecn).await
    }

    fn received_ecn(&self) -> Option<Ecn> {
        self.inner.received_ecn()
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(SocketAddrV4, Range<usize>)> {
        let mut from_lan = self.from_lan.lock().await;
        let datagram = tokio::select! {
            received = self.inner.receive(buffer) => return received,
            datagram = from_lan.recv() => datagram.ok_or(io::ErrorKind::BrokenPipe)?,
        };
        let length = datagram.len().min(buffer.len());
        buffer[..length].copy_from_slice(&datagram[..length]);
        Ok((METALINK, 0..length))
    }

    fn next(&self, buffer: &mut [u8]) -> Option<(SocketAddrV4, Range<usize>)> {
        self.inner.next(buffer)
    }
}

impl RouterEndpoint {
    /// Uses renewed credentials from this channel.
    pub fn renewed_by(&mut self, credentials: watch::Receiver<Credentials>) {
        self.lan.renewed_by(credentials);
    }

    /// Keeps the metalinks until the transport is dropped, then releases them. `report` gets every event, with the time
    /// on the clock of the leases.
    ///
    /// # Errors
    /// The access port has failed.
    pub async fn run(self, mut report: impl FnMut(Duration, &Event)) -> io::Result<()> {
        let Self { mut lan, mut from_router, to_router, mtu } = self;
        // A gateway's offer has the MTU of the metalinks, which the transport needs.
        let mut report = |now, event: &Event| {
            if let Event::Found(offer) = event {
                mtu.send_replace(offer.mtu.into());
            }
            report(now, event);
        };

        let mut arrivals = Arrivals::default();
        let mut is_stopping = false;
        lan.start(&mut report).await?;
        while !lan.is_stopped() {
            let mut woken = WakeReason::Due;
            let next_arrival = arrivals.due().map(|due| due.saturating_sub(lan.elapsed()));
            tokio::select! {
                on_lan = lan.wait() => woken = on_lan?,
                () = sleep(next_arrival.unwrap_or_default()), if next_arrival.is_some() => {}
                datagram = from_router.recv(), if !is_stopping => match datagram {
                    Some(datagram) => send(&mut lan, &datagram),
                    None => {
                        is_stopping = true;
                        lan.stop(&mut report).await?;
                    }
                },
            }

            // Clients' packets reach the router at the rate of their metalink.
            let now = lan.elapsed();
            if let Some((connection, datagram)) = lan.delivered(&woken)
                && let Some(active_metalink) = lan.held(connection)
            {
                arrivals.push(now, connection, active_metalink.rate, datagram);
            }
            while let Some(datagram) = arrivals.pop(now) {
                // A full channel drops it, as a socket does.
                let _ = to_router.try_send(datagram);
            }

            // The endpoint handles its control messages and timers, and sends the router's packets that are due.
            lan.proceed(woken, &mut report).await?;
            // The sink has already finished these packets, so the endpoint's last step for them changes nothing.
            lan.send_queued(Some).await?;
            // This drops the packets that were queued for a metalink that has ended.
            lan.take_undelivered();
        }
        Ok(())
    }
}

/// Queues a datagram at the metalink of its protocol.
fn send(lan: &mut Lan, datagram: &[u8]) {
    let Ok((shim, _)) = Shim::parse(datagram) else { return };
    let Some(connection) = lan.metanets().position(|metanet| metanet.protocol == shim.protocol) else { return };
    // No encryption follows that would add bytes.
    let growth = 0;
    if let Err(why) = lan.enqueue(connection, datagram, lane_of(datagram), growth) {
        tracing::debug!(?why, "an answer is dropped");
    }
}

/// The lane of a datagram from or to a client: its place in a fair queue. No datagram gets the priority lane of dmux's
/// own messages, because any client could fill that lane.
fn lane_of(datagram: &[u8]) -> Lane {
    let Ok(Datagram { shim, origin, payload }) = Datagram::parse(datagram) else {
        return Lane::Opaque { flow: FlowId::SHARED };
    };
    let headers_len = datagram.len() - payload.len();
    match Lane::of_data(shim.protocol, datagram, headers_len) {
        // Encrypted packets show no flows, so they take turns by client.
        Lane::Opaque { .. } => Lane::Opaque { flow: FlowId::of(origin) },
        lane => lane,
    }
}
