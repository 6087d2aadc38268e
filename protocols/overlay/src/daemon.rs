//! A router on its sockets: the program of `dmux router --socket --events`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use dmux_kit::router::{Event, Message, PeerLists, copy_requests};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};

use super::{Config, Router};
use crate::socket::{MAX_BATCH, MAX_DATAGRAM, bind, log_loss};

/// The UDP port at which routers reach each other.
pub const PORT: u16 = 51702;

#[derive(Debug)]
pub struct Daemon {
    pub router: Router,
    /// The socket for `dmux router`, to which the caller connects it.
    pub adaptor: UdpSocket,
    backbone: UdpSocket,
    peers: PeerLists,
    buffer: Vec<u8>,
    started: Instant,
}

impl Daemon {
    pub async fn open(config: Config) -> io::Result<Self> {
        Ok(Self {
            adaptor: bind(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)).await?,
            backbone: bind(SocketAddrV4::new(config.address, PORT)).await?,
            router: Router::new(config, rand::random()),
            peers: PeerLists::default(),
            buffer: vec![0; MAX_DATAGRAM],
            started: Instant::now(),
        })
    }

    /// Waits for datagrams or a timer, and handles them. Cancel safe.
    pub async fn step(&mut self) {
        tokio::select! {
            _ = self.adaptor.readable() => {}
            _ = self.backbone.readable() => {}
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
            let Ok((length, SocketAddr::V4(from))) = self.backbone.try_recv_from(&mut self.buffer) else { break };
            self.router.receive_from_router(now, *from.ip(), &mut self.buffer[..length]);
        }
        if now >= self.router.due() {
            self.router.poll(now);
        }
        for (to, datagram) in self.router.output.to_routers.drain(..) {
            log_loss(self.backbone.try_send_to(&datagram, (to, PORT).into()));
        }
        for (paths, message) in self.router.output.to_hosts.drain(..) {
            copy_requests(&paths, &message).for_each(|request| log_loss(self.adaptor.try_send(&request)));
        }
        // `dmux router` may run on this thread, and has these datagrams to send.
        tokio::task::yield_now().await;
    }
}
