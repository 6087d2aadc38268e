//! A router on its sockets: the program of `dmux router --socket --events`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use dmux_kit::router::{Event, Message, Peer, PeerLists, ReturnPath, copy_requests};
use ed25519_dalek::SigningKey;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};

use crate::hosts::Messages;
use crate::mesh::Datagrams;
use crate::socket::{MAX_BATCH, MAX_DATAGRAM, bind, log_loss};

/// A protocol's router, without IO.
pub trait Router: Send + 'static {
    /// The protocol's number, and the UDP port at which its routers reach each other.
    const PROTOCOL: u16;
    const PORT: u16;
    type Status: serde::Serialize + Send + 'static;

    /// Takes the key of a renewed certificate.
    fn set_key(&mut self, key: SigningKey);
    fn set_peers(&mut self, now: Duration, peers: &[Peer]);
    fn receive_from_host(&mut self, now: Duration, path: ReturnPath, message: &[u8]);
    fn receive_from_router(&mut self, now: Duration, from: Ipv4Addr, datagram: &mut [u8]);
    /// Time of the next [`poll`](Self::poll).
    fn due(&self) -> Duration;
    fn poll(&mut self, now: Duration);
    /// The queues of datagrams, which the caller empties.
    fn output(&mut self) -> (&mut Messages, &mut Datagrams);
    fn status(&self) -> Self::Status;
}

#[derive(Debug)]
pub struct Daemon<R> {
    pub router: R,
    /// The socket for `dmux router`, to which the caller connects it.
    pub adaptor: UdpSocket,
    mesh: UdpSocket,
    peers: PeerLists,
    buffer: Vec<u8>,
    started: Instant,
}

impl<R: Router> Daemon<R> {
    pub async fn open(address: Ipv4Addr, router: R) -> io::Result<Self> {
        Ok(Self {
            router,
            adaptor: bind(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)).await?,
            mesh: bind(SocketAddrV4::new(address, R::PORT)).await?,
            peers: PeerLists::default(),
            buffer: vec![0; MAX_DATAGRAM],
            started: Instant::now(),
        })
    }

    /// Waits for datagrams or a timer, and handles them. Cancel safe.
    pub async fn step(&mut self) {
        tokio::select! {
            _ = self.adaptor.readable() => {}
            _ = self.mesh.readable() => {}
            () = sleep_until(self.started + self.router.due()) => {}
        }
        let now = self.started.elapsed();
        for _ in 0..MAX_BATCH {
            let Ok(length) = self.adaptor.try_recv(&mut self.buffer) else { break };
            match Message::parse(&self.buffer[..length]).and_then(|message| self.peers.join(message)) {
                Some(Message::Packet { path, packet }) => self.router.receive_from_host(now, path, &packet),
                Some(Message::Event(Event::Peers { peers, .. })) => self.router.set_peers(now, &peers),
                _ => {}
            }
        }
        for _ in 0..MAX_BATCH {
            let Ok((length, SocketAddr::V4(from))) = self.mesh.try_recv_from(&mut self.buffer) else { break };
            self.router.receive_from_router(now, *from.ip(), &mut self.buffer[..length]);
        }
        if now >= self.router.due() {
            self.router.poll(now);
        }
        let (to_hosts, to_routers) = self.router.output();
        for (to, datagram) in to_routers.drain(..) {
            log_loss(self.mesh.try_send_to(&datagram, (to, R::PORT).into()));
        }
        for (paths, message) in to_hosts.drain(..) {
            copy_requests(&paths, &message).for_each(|request| log_loss(self.adaptor.try_send(&request)));
        }
        // `dmux router` may run on this thread, and has these datagrams to send.
        tokio::task::yield_now().await;
    }
}
