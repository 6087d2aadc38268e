//! The socket to a router's *peers*: the other IPv6 routers with the same prefix.
//!
//! A packet for a client may arrive at any of them, so they tell each other the subnet and the return path of each
//! client. `tun.rs` sends and receives these messages (`peer_messages.rs`) through [`Peers`]. A router that starts, or
//! gains a peer, sends a *hello*, which the peer answers with all its clients.
//!
//! Peers are configured, or taken from the gateway's list of routers. `peer_sessions.rs` encrypts the messages. Without
//! it, routers authenticate each other by IPv4 address only.
//!
//! Only one router has the keys of an encrypted client, so the others *relay* that client's packets to it (`relay.rs`).

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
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
    self, ClientLocation, HELLO_MESSAGE, PeerMessage, client_messages, path_mtu_message, reservation_messages,
};
use super::peer_sessions::PeerSessions;
use super::prefix::UpperHalf;
use super::reservations::Reservation;
use crate::{Outgoing, PeersByProtocol, relay};

/// UDP port of the routers.
pub const PEER_PORT: u16 = 51_701;
/// Requested size of the receive buffer, because relayed packets arrive in bursts.
const RECEIVE_BUFFER: usize = 4 << 20;
/// Datagrams between two pauses when all clients are sent: fewer than a socket buffer holds.
const DATAGRAMS_PER_BURST: usize = 32;
const BURST_PAUSE: Duration = Duration::from_millis(5);

/// The other routers with the same prefix.
#[derive(Debug)]
pub struct Peers {
    socket: Arc<UdpSocket>,
    /// The address at which peers reach this router.
    own: SocketAddrV4,
    peers: Vec<SocketAddr>,
    buffer: Vec<u8>,
    /// The wrapper keeps the type unwind safe, as it has been in releases.
    discovery: AssertUnwindSafe<Option<Discovery>>,
    encryption: AssertUnwindSafe<Option<Encryption>>,
}

/// The state of the encryption between peers.
#[derive(Debug, Clone)]
struct Encryption {
    /// The tasks of [`Peers::answer_hello`] share them.
    sessions: Arc<Mutex<PeerSessions>>,
    credentials: watch::Receiver<Credentials>,
    started: Instant,
}

impl Encryption {
    /// Time at which the sessions have to be polled.
    fn due(&self) -> Instant {
        self.started + self.sessions.lock().mesh.due()
    }
}

/// The socket address of the peer with this IP address.
fn peer_at(address: Ipv4Addr) -> SocketAddr {
    (address, PEER_PORT).into()
}

fn ipv4(address: &SocketAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address.ip() { Some(address) } else { None }
}

/// The datagram that carries a message to a peer. `None` while the peer has no session and may get nothing in the
/// clear.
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
    /// Peers that the list has just added, and that still need a hello. Waiting for a new session would not do, because
    /// an old one may have outlasted a gap in the peer's registration.
    new: Vec<SocketAddr>,
}

impl Peers {
    /// Binds an address of this machine, and requests the clients of `peers`.
    pub async fn open(own: Ipv4Addr, peers: &[Ipv4Addr]) -> io::Result<Self> {
        let own = SocketAddrV4::new(own, PEER_PORT);
        let socket = UdpSocket::bind(own).await?;
        // A larger buffer only reduces loss under load, so a refusal is not an error.
        let _ = SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER);

        let peers: Vec<_> = peers.iter().copied().map(peer_at).collect();
        for peer in &peers {
            // A peer that is not running yet sends its own request when it starts.
            let _ = socket.send_to(&HELLO_MESSAGE, peer).await;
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
        let fixed: Vec<_> = fixed.iter().copied().map(peer_at).collect();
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

    /// Makes the configured routers and the listed ones of the provider the peers. The sessions get the listed keys,
    /// and are `wanted` with exactly these peers.
    fn follow_list(&mut self) {
        let Some(Discovery { listed, provider, fixed, new }) = &mut *self.discovery else {
            return;
        };
        let routers: Vec<_> = listed.borrow_and_update().values().flat_map(|peers| peers.to_vec()).collect();
        let mut all: BTreeSet<SocketAddr> = fixed.iter().copied().collect();
        for router in &routers {
            if Some(ProviderId(router.provider)) == *provider && router.address != *self.own.ip() {
                all.insert(peer_at(router.address));
            }
        }

        for peer in all.iter().filter(|peer| !self.peers.contains(peer)) {
            tracing::info!(neighbour = %peer.ip(), "a router of the same provider is a neighbour now");
            new.push(*peer);
        }
        if let Some(encryption) = &*self.encryption {
            let mut sessions = encryption.sessions.lock();
            sessions.set_registered(encryption.started.elapsed(), &routers);
            sessions.mesh.wanted = all.iter().filter_map(ipv4).collect();
        }
        self.peers = all.into_iter().collect();
    }

    /// Sends the datagrams that the sessions need. Returns a peer that has just become able to get messages.
    fn poll_sessions(&mut self) -> Option<SocketAddr> {
        let Encryption { sessions, credentials, started } = self.encryption.as_mut()?;
        let mut sessions = sessions.lock();
        if credentials.has_changed().unwrap_or(false) {
            sessions.mesh.key = credentials.borrow_and_update().key.clone();
        }
        for (to, datagram) in sessions.poll(started.elapsed()) {
            log_loss(self.socket.try_send_to(&datagram, peer_at(to)));
        }
        sessions.take_new_peer().map(peer_at)
    }

    /// Sends packets to the peer that has their client's keys. Returns `false` for all other packets.
    pub(super) fn try_relay(&self, outgoing: &Outgoing) -> bool {
        let Outgoing { gateway, payloads, length } = outgoing;
        // Without sessions, the router's transport sends them to the peer, as it would to a gateway.
        if self.encryption.is_none() {
            return false;
        }
        let Ok(Datagram { origin: Some(origin), .. }) = Datagram::parse(payloads) else { return false };
        if !relay::is_relayed(*gateway, &origin) {
            return false;
        }

        for payload in payloads.chunks(*length) {
            self.send_to((*gateway).into(), payload);
        }
        true
    }

    /// The next message and its sender. Meanwhile it keeps the sessions, and follows the gateway's list. Cancel safe.
    pub(super) async fn receive(&mut self) -> (SocketAddr, PeerMessage) {
        loop {
            // Both sides lack the other's clients. So a new peer gets a hello, and is treated as if it had sent one.
            if let Some(new) = self.poll_sessions().or_else(|| self.take_discovered()) {
                self.send_to(new, &HELLO_MESSAGE);
                return (new, PeerMessage::Hello);
            }

            let sessions_due = self.encryption.as_ref().map(Encryption::due);
            let list_changed = async { self.discovery.as_mut()?.listed.changed().await.ok() };
            let received = tokio::select! {
                received = self.socket.recv_from(&mut self.buffer) => received,
                () = sleep_until(sessions_due.unwrap_or_else(Instant::now)), if sessions_due.is_some() => continue,
                Some(()) = list_changed => {
                    self.follow_list();
                    continue;
                }
            };

            // An error is the ICMP message of a peer that is not running.
            let Ok((length, from)) = received else { continue };
            if let Some(message) = self.read_message(from, length) {
                return (from, message);
            }
        }
    }

    /// A peer that the gateway's list has added.
    fn take_discovered(&mut self) -> Option<SocketAddr> {
        self.discovery.as_mut()?.new.pop()
    }

    /// Decrypts and parses the datagram in the buffer. `None` if it has no valid message from a peer.
    fn read_message(&mut self, from: SocketAddr, length: usize) -> Option<PeerMessage> {
        let datagram = &mut self.buffer[..length];
        let bytes = if let Some(encryption) = &*self.encryption
            && let Some(peer) = ipv4(&from)
        {
            encryption.sessions.lock().open(encryption.started.elapsed(), peer, datagram)?
        } else {
            &*datagram
        };

        match peer_messages::parse(bytes) {
            Some(message) if self.is_from_peer(from, &message) => Some(message),
            _ => {
                tracing::debug!(%from, "ignored a datagram from an unknown peer or in an unknown format");
                None
            }
        }
    }

    fn is_from_peer(&self, from: SocketAddr, message: &PeerMessage) -> bool {
        match message {
            // These may come from the port at which the peer talks to gateways.
            PeerMessage::Relayed(_) => self.peers.iter().any(|peer| peer.ip() == from.ip()),
            _ => self.peers.contains(&from),
        }
    }

    /// Sends some clients to all peers.
    pub(super) fn send_clients(&self, clients: &[ClientLocation]) {
        for message in client_messages(self.own, clients) {
            self.broadcast(&message);
        }
    }

    /// Sends new reservations to all peers.
    pub(super) fn send_reservations(&self, reservations: &[Reservation]) {
        for message in reservation_messages(reservations) {
            self.broadcast(&message);
        }
    }

    /// Sends the path MTU of a client to all peers.
    pub(super) fn send_path_mtu(&self, upper: UpperHalf, mtu: u16) {
        self.broadcast(&path_mtu_message(upper, mtu));
    }

    fn broadcast(&self, message: &[u8]) {
        for peer in &self.peers {
            self.send_to(*peer, message);
        }
    }

    fn send_to(&self, peer: SocketAddr, message: &[u8]) {
        if let Some(datagram) = seal(self.encryption.as_ref(), peer, message) {
            log_loss(self.socket.try_send_to(&datagram, peer));
        }
    }

    /// Sends reservations and clients to a peer that has started, in a separate task.
    pub(super) fn answer_hello(&self, peer: SocketAddr, reservations: &[Reservation], clients: &[ClientLocation]) {
        let socket = self.socket.clone();
        let encryption = self.encryption.clone();
        let messages: Vec<_> = reservation_messages(reservations).chain(client_messages(self.own, clients)).collect();
        tokio::spawn(async move {
            for burst in messages.chunks(DATAGRAMS_PER_BURST) {
                for message in burst {
                    let Some(datagram) = seal(encryption.as_ref(), peer, message) else { return };
                    // The peer may have stopped.
                    let _ = socket.send_to(&datagram, peer).await;
                }
                tokio::time::sleep(BURST_PAUSE).await;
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
        first.answer_hello(from, &[], &all);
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
        near_peers.send_clients(&near.everybody());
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
        assert_eq!(near.return_path_of_relayed(&packet), Some(way));
        assert_eq!(far.return_path_of_relayed(&packet), None, "a packet is relayed once, so that it cannot loop");
    }
}
