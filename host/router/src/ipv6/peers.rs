//! The socket to the other routers with the same prefix.
//!
//! `peer_sessions.rs` encrypts the messages. Without it, routers authenticate each other by IPv4 address only.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::credentials::Credentials;
use dmux_host_base::link::MAX_FRAME;
use dmux_overlay::socket::log_loss;
use dmux_wire::ProviderId;
use dmux_wire::frame::Datagram;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::peer_messages::{
    ClientLocation, HELLO, PeerMessage, VERSION, datagrams, parse, path_mtu, reservation_datagrams,
};
use super::peer_sessions::PeerSessions;
use super::reservations::Reservation;
use crate::{Outgoing, PeersByProtocol, relay};

/// UDP port of the routers.
pub const PEER_PORT: u16 = 51_701;
/// Requested size of the receive buffer, because relayed packets arrive in bursts.
const RECEIVE_BUFFER: usize = 4 << 20;
/// Datagrams between two pauses when all clients are sent: fewer than a socket buffer holds.
const DATAGRAMS_PER_BURST: usize = 32;
const PAUSE: Duration = Duration::from_millis(5);

/// The other routers with the same prefix.
#[derive(Debug)]
pub struct Peers {
    socket: Arc<UdpSocket>,
    own: SocketAddrV4,
    peers: Vec<SocketAddr>,
    buffer: Vec<u8>,
    /// The wrapper keeps the type unwind safe, as it has been in releases.
    discovery: AssertUnwindSafe<Option<Discovery>>,
    encryption: AssertUnwindSafe<Option<Encryption>>,
}

#[derive(Debug, Clone)]
struct Encryption {
    /// The tasks of [`Peers::answer`] share them.
    sessions: Arc<Mutex<PeerSessions>>,
    credentials: watch::Receiver<Credentials>,
    started: Instant,
}

fn ipv4(address: &SocketAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address.ip() { Some(address) } else { None }
}

/// The datagram with a message for a peer, if it can get one.
fn seal(encryption: Option<&Encryption>, peer: SocketAddr, message: &[u8]) -> Option<Vec<u8>> {
    match encryption {
        Some(encryption) => encryption.sessions.lock().seal(ipv4(&peer)?, message),
        None => Some(message.to_vec()),
    }
}

/// Peers that the gateway lists.
#[derive(Debug)]
struct Discovery {
    listed: watch::Receiver<PeersByProtocol>,
    /// The provider whose routers are all peers.
    provider: Option<ProviderId>,
    /// The configured peers, which stay.
    fixed: Vec<SocketAddr>,
    /// Peers that lack this router's clients. Their sessions may have outlasted a gap in their registration.
    new: Vec<SocketAddr>,
}

impl Peers {
    /// Binds an address of this machine, and requests the clients of `peers`.
    pub async fn open(own: Ipv4Addr, peers: &[Ipv4Addr]) -> io::Result<Self> {
        let own = SocketAddrV4::new(own, PEER_PORT);
        let socket = UdpSocket::bind(own).await?;
        // A larger buffer only reduces loss under load, so a refusal is not an error.
        let _ = SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER);
        let peers: Vec<_> = peers.iter().map(|peer| (*peer, PEER_PORT).into()).collect();
        for peer in &peers {
            // A peer that is not running yet sends its own request when it starts.
            let _ = socket.send_to(&[VERSION, HELLO], peer).await;
        }
        Ok(Self {
            socket: Arc::new(socket),
            own,
            peers,
            buffer: vec![0; MAX_FRAME],
            discovery: AssertUnwindSafe(None),
            encryption: AssertUnwindSafe(None),
        })
    }

    /// Also takes the listed routers of this provider as peers.
    #[doc(hidden)]
    #[must_use]
    pub fn discovering(self, listed: watch::Receiver<PeersByProtocol>, provider: ProviderId) -> Self {
        let discovery = Discovery { listed, provider: Some(provider), fixed: self.peers.clone(), new: Vec::new() };
        Self { discovery: AssertUnwindSafe(Some(discovery)), ..self }
    }

    /// Takes `fixed` and the listed routers of `provider` as peers.
    #[doc(hidden)]
    #[must_use]
    pub fn following(
        self,
        listed: watch::Receiver<PeersByProtocol>,
        provider: Option<ProviderId>,
        fixed: &[Ipv4Addr],
    ) -> Self {
        let fixed: Vec<_> = fixed.iter().map(|peer| (*peer, PEER_PORT).into()).collect();
        Self {
            peers: fixed.clone(),
            discovery: AssertUnwindSafe(Some(Discovery { listed, provider, fixed, new: Vec::new() })),
            ..self
        }
    }

    /// Encrypts all messages, with the listed keys. `own` is the address in the certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn encrypted(self, own: Ipv4Addr, credentials: watch::Receiver<Credentials>, is_required: bool) -> Self {
        let mut sessions = PeerSessions::new(own, credentials.borrow().key.clone(), is_required, rand::random());
        sessions.mesh.wanted = self.peers.iter().filter_map(ipv4).collect();
        let encryption = Encryption { sessions: Arc::new(Mutex::new(sessions)), credentials, started: Instant::now() };
        Self { own: SocketAddrV4::new(own, PEER_PORT), encryption: AssertUnwindSafe(Some(encryption)), ..self }
    }

    /// Takes over the gateway's list.
    fn follow_list(&mut self) {
        let Some(Discovery { listed, provider, fixed, new }) = &mut *self.discovery else {
            return;
        };
        let routers: Vec<_> = listed.borrow_and_update().values().flat_map(|peers| peers.to_vec()).collect();
        let others = routers
            .iter()
            .filter(|peer| Some(ProviderId(peer.provider)) == *provider && peer.address != *self.own.ip());
        let all: BTreeSet<SocketAddr> =
            others.map(|peer| (peer.address, PEER_PORT).into()).chain(fixed.clone()).collect();

        for peer in all.iter().filter(|peer| !self.peers.contains(peer)) {
            tracing::info!(peer = %peer.ip(), "a router of the same provider is a peer now");
            new.push(*peer);
        }
        if let Some(encryption) = &*self.encryption {
            let mut sessions = encryption.sessions.lock();
            sessions.set_registered(encryption.started.elapsed(), &routers);
            sessions.mesh.wanted = all.iter().filter_map(ipv4).collect();
        }
        self.peers = all.into_iter().collect();
    }

    /// Keeps the sessions. Returns a peer that lacks this router's clients.
    fn poll_sessions(&mut self) -> Option<SocketAddr> {
        let Encryption { sessions, credentials, started } = self.encryption.as_mut()?;
        let mut sessions = sessions.lock();
        if credentials.has_changed().unwrap_or(false) {
            sessions.mesh.key = credentials.borrow_and_update().key.clone();
        }
        for (to, datagram) in sessions.poll(started.elapsed()) {
            log_loss(self.socket.try_send_to(&datagram, (to, PEER_PORT).into()));
        }
        Some((sessions.states.new.pop()?, PEER_PORT).into())
    }

    /// Sends packets to the peer that has their client's keys. Returns `false` for all other packets.
    pub(super) fn relay(&self, outgoing: &Outgoing) -> bool {
        let Outgoing { gateway, payloads, length } = outgoing;
        let origin = Datagram::parse(payloads).ok().and_then(|datagram| datagram.origin);
        let is_for_session =
            self.encryption.is_some() && origin.is_some_and(|origin| relay::is_relayed(*gateway, &origin));
        if is_for_session {
            payloads.chunks(*length).for_each(|payload| self.send_to((*gateway).into(), payload));
        }
        is_for_session
    }

    /// The next message and its sender. Cancel safe.
    pub(super) async fn receive(&mut self) -> (SocketAddr, PeerMessage) {
        loop {
            if let Some(new) = self.poll_sessions().or_else(|| self.discovery.as_mut()?.new.pop()) {
                self.send_to(new, &[VERSION, HELLO]);
                return (new, PeerMessage::Hello);
            }
            let due =
                self.encryption.as_ref().map(|encryption| encryption.started + encryption.sessions.lock().mesh.due());
            let changed = async { self.discovery.as_mut()?.listed.changed().await.ok() };
            let received = tokio::select! {
                received = self.socket.recv_from(&mut self.buffer) => received,
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => continue,
                Some(()) = changed => {
                    self.follow_list();
                    continue;
                }
            };
            // An ICMP error from a peer that is not running.
            let Ok((length, from)) = received else { continue };
            let datagram = &mut self.buffer[..length];
            let message = match self.encryption.as_ref().zip(ipv4(&from)) {
                Some((Encryption { sessions, started, .. }, peer)) => {
                    sessions.lock().open(started.elapsed(), peer, datagram)
                }
                None => Some(&*datagram),
            };
            let Some(message) = message else { continue };
            match parse(message).filter(|message| self.is_from_peer(from, message)) {
                Some(said) => return (from, said),
                None => tracing::debug!(%from, "ignored a datagram from an unknown peer or in an unknown format"),
            }
        }
    }

    fn is_from_peer(&self, from: SocketAddr, message: &PeerMessage) -> bool {
        match message {
            PeerMessage::Relayed(_) => self.peers.iter().any(|peer| peer.ip() == from.ip()),
            _ => self.peers.contains(&from),
        }
    }

    /// Sends some clients to all peers.
    pub(super) fn send_to_all(&self, clients: &[ClientLocation]) {
        datagrams(self.own, clients).for_each(|datagram| self.send(&datagram));
    }

    /// Sends new reservations to all peers.
    pub(super) fn send_reservations(&self, reservations: &[Reservation]) {
        reservation_datagrams(reservations).for_each(|datagram| self.send(&datagram));
    }

    /// Sends the path MTU of a client to all peers.
    pub(super) fn send_path_mtu(&self, upper: u64, mtu: u16) {
        self.send(&path_mtu(upper, mtu));
    }

    fn send(&self, datagram: &[u8]) {
        self.peers.iter().for_each(|peer| self.send_to(*peer, datagram));
    }

    fn send_to(&self, peer: SocketAddr, message: &[u8]) {
        if let Some(datagram) = seal(self.encryption.as_ref(), peer, message) {
            log_loss(self.socket.try_send_to(&datagram, peer));
        }
    }

    /// Sends reservations and clients to a peer that has started, in a separate task.
    pub(super) fn answer(&self, peer: SocketAddr, reservations: &[Reservation], clients: &[ClientLocation]) {
        let socket = self.socket.clone();
        let encryption = self.encryption.clone();
        let datagrams: Vec<_> = reservation_datagrams(reservations).chain(datagrams(self.own, clients)).collect();
        tokio::spawn(async move {
            for piece in datagrams.chunks(DATAGRAMS_PER_BURST) {
                for message in piece {
                    let Some(datagram) = seal(encryption.as_ref(), peer, message) else { return };
                    // The peer may have stopped.
                    let _ = socket.send_to(&datagram, peer).await;
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use dmux_host_encryption::session_origin;
    use dmux_wire::ipv6::Echo;

    use super::*;
    use crate::ReturnPath;
    use crate::ipv6::peer_messages::tests::known;
    use crate::ipv6::{FirstHop, Sender};

    #[tokio::test]
    async fn a_router_gets_ten_thousand_clients_at_its_start() {
        let addresses = [Ipv4Addr::new(127, 41, 7, 1), Ipv4Addr::new(127, 41, 7, 2)];
        let mut first = Peers::open(addresses[0], &addresses[1..]).await.unwrap();
        let mut second = Peers::open(addresses[1], &addresses[..1]).await.unwrap();
        let patience = Duration::from_secs(20);
        let (from, said) = tokio::time::timeout(patience, first.receive()).await.unwrap();
        assert_eq!(said, PeerMessage::Hello);
        let all: Vec<_> = (0..10_000).map(known).collect();
        first.answer(from, &[], &all);
        let mut heard = Vec::new();
        while heard.len() < all.len() {
            if let (_, PeerMessage::Clients(clients)) = tokio::time::timeout(patience, second.receive()).await.unwrap()
            {
                heard.extend(clients);
            }
        }
        assert!(heard == all);
    }

    /// The next message that is no request for all clients.
    async fn next(peers: &mut Peers) -> PeerMessage {
        loop {
            let (_, message) = tokio::time::timeout(Duration::from_secs(20), peers.receive()).await.unwrap();
            if message != PeerMessage::Hello {
                return message;
            }
        }
    }

    #[tokio::test]
    async fn a_packet_for_an_encrypted_client_reaches_the_router_with_its_keys() {
        let now = Duration::ZERO;
        let addresses = [1, 2, 3].map(|host| Ipv4Addr::new(127, 41, 8, host));
        let mut near_peers = Peers::open(addresses[0], &[addresses[1]]).await.unwrap();
        let mut far_peers = Peers::open(addresses[1], &[addresses[0]]).await.unwrap();
        let [mut near, mut far] = [(); 2].map(|()| FirstHop::new("2001:db8:7::/48".parse().unwrap(), 1456));
        let way = ReturnPath { origin: session_origin(0xab_cdef), ..known(1).way };
        let subnet = near.clients.assign(now, Sender::Stranger, 0xa1, way, None).unwrap();
        near_peers.send_to_all(&near.everybody());
        let PeerMessage::Clients(clients) = next(&mut far_peers).await else { panic!("the client") };
        far.learn(now, &clients[0]);

        let echo = Echo { reply: false, identifier: 1, sequence: 2, data: &[7; 1400] };
        let server = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 9);
        let packet = echo.packet(server, near.prefix.address(subnet, 5)).unwrap();
        let relay = far.routed(&packet).unwrap();
        for (address, packet) in [(addresses[2], &b"of no peer"[..]), (addresses[1], &packet)] {
            let router = UdpSocket::bind((address, 0)).await.unwrap();
            router.send_to(&relay.answer(packet), relay.gateway).await.unwrap();
        }
        assert_eq!(next(&mut near_peers).await, PeerMessage::Relayed(packet.clone()));
        assert_eq!(near.relayed(&packet), Some(way));
        assert_eq!(far.relayed(&packet), None, "a packet is relayed once, so that it cannot loop");
    }
}
