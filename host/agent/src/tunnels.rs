//! The WireGuard sessions with other agents. Their keys are the machines' Ed25519 keys, as points of X25519.
//!
//! The relay passes in packets and datagrams, and the library boringtun does the cryptography. There is a [`Tunnel`]
//! for each other machine of the map, known by its *inner* address. It has a [`Session`] while that machine is heard.
//! Datagrams travel between *outer* addresses. Machines *dial* the sites (the gateways' machines), which learn a
//! machine's outer address from its data.
//!
//! The *relay* is the agent's loop, and the *map* its list of the network's machines. *Probes* are packets inside a
//! tunnel, by which the agents measure it. A packet that exceeds the tunnel's MTU travels in *parts*.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use dmux_host_base::udp::{BatchedUdp, Path};
use dmux_kernel::socket::bind_both_families;
use dmux_wire::internal::ip_packet::is_ipv6;
use dmux_wire::internal::{AGENT_PORT, INNER_PREFIX};
use ed25519_dalek::{SigningKey, VerifyingKey};
use tokio::net::UdpSocket;

use super::drops::DropReason;
use super::holder::Holder;
use super::map::Map;
use super::outbox::Outbox;
use super::parts::{self, Arrival, Reassembly};
use super::sockets::{BUFFER, enlarge_buffers};
use super::status::TunnelStatus;

/// For [`Tunnels::bind`]: the kernel chooses the port.
pub(super) const ANY_PORT: u16 = 0;
/// Handshake messages in a second beyond which sources need cookies.
const HANDSHAKES_WITHOUT_COOKIE: u64 = 400;
/// Interval between handshakes with a silent site, which may have restarted. Only the last two can be answered, so
/// twice this is the longest round trip at which a tunnel opens.
const HANDSHAKE_EVERY: Duration = Duration::from_millis(1_250);
/// Silence after which a machine's session is dropped: three probes. A machine whose clock has gone back is accepted
/// then.
const FORGET_AFTER: Duration = Duration::from_secs(35);
/// The header and the authentication tag of a data message.
const DATA_OVERHEAD: usize = 32;

/// The WireGuard state for one machine.
struct Session {
    noise: Box<Tunn>,
    /// The outer addresses, once the other side has proved its own.
    outer: Option<Path>,
    /// The time of the last data, or of the start of the session.
    last_heard: Duration,
    next_handshake: Duration,
    reassembly: Reassembly,
}

/// What is kept about a machine, also between its sessions.
struct Tunnel {
    /// The machine's Ed25519 key, and the same as a point of X25519.
    public_key: [u8; 32],
    key: PublicKey,
    session: Option<Session>,
    /// Keeps out a second machine with the same key.
    holder: Holder,
    bytes_from: u64,
    bytes_to: u64,
}

/// The content of a datagram.
pub(super) enum Received<'a> {
    /// An IPv4 packet from the machine with this inner address.
    Packet { machine: Ipv4Addr, packet: &'a mut [u8] },
    /// A message of WireGuard itself, or a part of a packet. It has been handled.
    NoPacket,
}

/// The tunnels to the machines of the map, which share one socket.
pub(super) struct Tunnels {
    pub socket: BatchedUdp,
    /// Whether machines dial this socket, as they do at a site.
    is_dialled: bool,
    outbox: Outbox,
    secret: StaticSecret,
    public: PublicKey,
    limiter: Arc<RateLimiter>,
    /// By the machines' inner addresses.
    by_machine: BTreeMap<Ipv4Addr, Tunnel>,
    by_key: HashMap<PublicKey, Ipv4Addr>,
    /// A buffer for boringtun's own messages.
    scratch: Vec<u8>,
    /// The identification of the last packet that was sent in parts.
    last_split: u16,
}

/// Queues the datagram that boringtun wants to send, if there is one and its address is known.
fn queue_result(outbox: &mut Outbox, to: Option<Path>, result: &TunnResult<'_>) {
    if let (Some(to), TunnResult::WriteToNetwork(bytes)) = (to, result) {
        outbox.push(to, bytes);
    }
}

fn open_socket(port: u16) -> io::Result<BatchedUdp> {
    let socket = bind_both_families(socket2::Type::DGRAM, port)
        .map_err(|error| io::Error::new(error.kind(), format!("UDP port {port}: {error}")))?;
    let transport = BatchedUdp::shared(UdpSocket::from_std(socket.into())?)?;
    enlarge_buffers(transport.socket());
    Ok(transport)
}

impl Tunnel {
    /// The keys and the outer address of the session, if its handshake is complete. Counts `length` bytes as sent.
    fn count_and_get_session(&mut self, length: usize) -> Result<(&mut Tunn, Path), DropReason> {
        let Some(Session { noise, outer: Some(outer), .. }) = &mut self.session else {
            return Err(DropReason::NoSession);
        };
        if noise.time_since_last_handshake().is_none() {
            return Err(DropReason::NoSession);
        }
        self.bytes_to += length as u64;
        Ok((noise, *outer))
    }
}

fn encrypt(noise: &mut Tunn, packet: &[u8], to: Path, outbox: &mut Outbox) {
    if let TunnResult::WriteToNetwork(datagram) = noise.encapsulate(packet, outbox.room(packet.len() + DATA_OVERHEAD)) {
        let length = datagram.len();
        outbox.commit(to, length);
    }
}

impl Tunnels {
    /// Opens the socket at any port. There are no tunnels before [`set_map`](Self::set_map).
    pub fn open(key: &SigningKey) -> io::Result<Self> {
        let secret = StaticSecret::from(key.to_scalar_bytes());
        let public = PublicKey::from(&secret);
        let limiter = Arc::new(RateLimiter::new(&public, HANDSHAKES_WITHOUT_COOKIE));
        Ok(Self {
            socket: open_socket(ANY_PORT)?,
            is_dialled: false,
            outbox: Outbox::default(),
            secret,
            public,
            limiter,
            by_machine: BTreeMap::new(),
            by_key: HashMap::new(),
            scratch: vec![0; BUFFER],
            last_split: 0,
        })
    }

    /// Moves to another UDP port. Only a site takes [`AGENT_PORT`].
    pub fn bind(&mut self, port: u16) -> io::Result<()> {
        self.socket = open_socket(port)?;
        self.is_dialled = port == AGENT_PORT;
        Ok(())
    }

    /// Ends the sessions of machines that the map no longer has, and admits new machines.
    pub fn set_map(&mut self, map: &Map) {
        self.by_machine
            .retain(|machine, tunnel| map.peers.get(machine).is_some_and(|peer| peer.public_key == tunnel.public_key));

        for (machine, peer) in &map.peers {
            if *machine == map.own || self.by_machine.contains_key(machine) {
                continue;
            }
            let Ok(key) = VerifyingKey::from_bytes(&peer.public_key) else { continue };
            let key = PublicKey::from(key.to_montgomery().to_bytes());
            let tunnel = Tunnel {
                public_key: peer.public_key,
                key,
                session: None,
                holder: Holder::default(),
                bytes_from: 0,
                bytes_to: 0,
            };
            self.by_machine.insert(*machine, tunnel);
        }
        self.by_key = self.by_machine.iter().map(|(machine, tunnel)| (tunnel.key, *machine)).collect();
    }

    /// Gives a machine the state for a handshake, unless it has that.
    fn prepare_session(&mut self, now: Duration, machine: Ipv4Addr) {
        let Some(tunnel @ Tunnel { session: None, .. }) = self.by_machine.get_mut(&machine) else { return };
        let noise =
            Tunn::new(self.secret.clone(), tunnel.key, None, None, index_of(machine), Some(self.limiter.clone()));
        tunnel.session = Some(Session {
            noise: Box::new(noise),
            outer: None,
            last_heard: now,
            next_handshake: now,
            reassembly: Reassembly::default(),
        });
    }

    /// Starts a handshake with a site that does not answer, if one is due.
    pub fn dial(&mut self, now: Duration, machine: Ipv4Addr, outer: IpAddr) {
        self.prepare_session(now, machine);
        let Some(Tunnel { session: Some(session), .. }) = self.by_machine.get_mut(&machine) else { return };
        if now < session.next_handshake {
            return;
        }

        session.next_handshake = now + HANDSHAKE_EVERY;
        session.outer = Some(SocketAddr::from((outer, AGENT_PORT)).into());
        let force_resend = true;
        let initiation = session.noise.format_handshake_initiation(&mut self.scratch, force_resend);
        queue_result(&mut self.outbox, session.outer, &initiation);
    }

    /// Encrypts a packet, and sends it at the next [`flush`](Self::flush). It is split if it exceeds the tunnel's MTU.
    pub fn send(&mut self, machine: Ipv4Addr, packet: &[u8], mtu: Option<u16>) -> Result<(), DropReason> {
        let tunnel = self.by_machine.get_mut(&machine).ok_or(DropReason::NoSession)?;
        let (noise, to) = tunnel.count_and_get_session(packet.len())?;
        match mtu {
            Some(mtu) if packet.len() > mtu.into() => {
                self.last_split = self.last_split.wrapping_add(1);
                for part in parts::split(packet, mtu, self.last_split)? {
                    encrypt(noise, &part, to, &mut self.outbox);
                }
            }
            _ => encrypt(noise, packet, to, &mut self.outbox),
        }
        Ok(())
    }

    /// Sends a probe of the MTU, which arrives whole or not at all.
    pub fn send_unfragmented(&mut self, machine: Ipv4Addr, packet: &[u8]) -> Result<(), DropReason> {
        let tunnel = self.by_machine.get_mut(&machine).ok_or(DropReason::NoSession)?;
        let (noise, to) = tunnel.count_and_get_session(packet.len())?;
        if let TunnResult::WriteToNetwork(datagram) = noise.encapsulate(packet, &mut self.scratch) {
            // A probe that exceeds the interface's MTU stays unanswered, which is its result.
            let _ = self.socket.send_probe(to, datagram);
        }
        Ok(())
    }

    /// Sends the queued datagrams.
    pub async fn flush(&mut self) {
        self.outbox.flush(&self.socket).await;
    }

    /// Authenticates a datagram, and decrypts its packet into `decrypted`.
    pub fn receive<'a>(
        &mut self,
        now: Duration,
        arrival: Path,
        datagram: &[u8],
        decrypted: &'a mut [u8],
    ) -> Result<Received<'a>, DropReason> {
        let arrival = arrival.to_canonical();
        let from = arrival.remote;
        // A site with several addresses must answer from the one that was dialled, because NATs and firewalls drop all
        // else. Other machines leave their source to the kernel, so that it follows a change of network.
        let back = if self.is_dialled { arrival } else { from.into() };

        let machine = self.claimed_sender(now, back, datagram)?;
        let Some(Tunnel { session: Some(session), holder, bytes_from, .. }) = self.by_machine.get_mut(&machine) else {
            return Err(DropReason::Unauthenticated);
        };
        if !holder.admits(now, from) {
            if matches!(Tunn::parse_incoming_packet(datagram), Ok(Packet::HandshakeInit(_))) {
                holder.on_refused_handshake(now, from);
            }
            return Err(DropReason::SecondMachine);
        }

        let result = session.noise.decapsulate(Some(from.ip()), datagram, decrypted);
        queue_result(&mut self.outbox, Some(back), &result);
        let mut length = match result {
            TunnResult::WriteToTunnelV4(packet, _) => packet.len(),
            TunnResult::WriteToTunnelV6(..) => return Err(DropReason::NoRoute),
            TunnResult::Done | TunnResult::WriteToNetwork(_) => return Ok(Received::NoPacket),
            TunnResult::Err(_) => return Err(DropReason::Unauthenticated),
        };

        // Only data moves a session, because a handshake can be replayed.
        session.outer = Some(back);
        session.last_heard = now;
        *bytes_from += length as u64;

        match session.reassembly.add(&decrypted[..length])? {
            Arrival::NoPart => {}
            Arrival::Incomplete => return Ok(Received::NoPacket),
            // Tunnels carry only IPv4, whole or in parts.
            Arrival::Whole(packet) if is_ipv6(&packet) => return Err(DropReason::NoRoute),
            Arrival::Whole(packet) => {
                length = packet.len();
                decrypted[..length].copy_from_slice(&packet);
            }
        }
        Ok(Received::Packet { machine, packet: &mut decrypted[..length] })
    }

    /// Notes the *instance*, the random number of the other agent's run, in the probe that [`receive`](Self::receive)
    /// has just returned.
    pub fn on_instance(&mut self, now: Duration, machine: Ipv4Addr, instance: u64) {
        if let Some(Tunnel { session: Some(Session { outer: Some(outer), .. }), holder, .. }) =
            self.by_machine.get_mut(&machine)
        {
            holder.on_probe(now, instance, outer.remote);
        }
    }

    /// The machine that a datagram names. That machine's session then verifies the datagram.
    fn claimed_sender(&mut self, now: Duration, from: Path, datagram: &[u8]) -> Result<Ipv4Addr, DropReason> {
        let message = match self.limiter.verify_packet(Some(from.remote.ip()), datagram, &mut self.scratch) {
            Ok(message) => message,
            Err(cookie) => {
                queue_result(&mut self.outbox, Some(from), &cookie);
                return Err(DropReason::Unauthenticated);
            }
        };

        match message {
            Packet::HandshakeInit(initiation) => {
                let Ok(handshake) = parse_handshake_anon(&self.secret, &self.public, &initiation) else {
                    return Err(DropReason::Unauthenticated);
                };
                let key = PublicKey::from(handshake.peer_static_public);
                let machine = *self.by_key.get(&key).ok_or(DropReason::Unauthenticated)?;
                self.prepare_session(now, machine);
                Ok(machine)
            }
            Packet::HandshakeResponse(response) => Ok(machine_of(response.receiver_idx)),
            Packet::PacketCookieReply(cookie) => Ok(machine_of(cookie.receiver_idx)),
            Packet::PacketData(data) => Ok(machine_of(data.receiver_idx)),
        }
    }

    /// To be called every second.
    pub fn tick(&mut self, now: Duration) {
        self.limiter.reset_count();
        for Tunnel { session, .. } in self.by_machine.values_mut() {
            session.take_if(|session| now >= session.last_heard + FORGET_AFTER);
            if let Some(session) = session {
                queue_result(&mut self.outbox, session.outer, &session.noise.update_timers(&mut self.scratch));
            }
        }
    }

    /// The tunnels that have had a session.
    pub fn status(&self, now: Duration, mtu: impl Fn(Ipv4Addr) -> Option<u16>) -> Vec<TunnelStatus> {
        let mut used = Vec::new();
        for (&machine, tunnel) in self.by_machine.iter().filter(|(_, tunnel)| tunnel.bytes_from > 0) {
            let path = tunnel.session.as_ref().and_then(|session| session.outer);
            used.push(TunnelStatus {
                machine,
                outer: path.map(|path| path.remote),
                local: path.and_then(|path| path.local),
                rival: tunnel.holder.rival(now),
                mtu: mtu(machine),
                bytes_from: tunnel.bytes_from,
                bytes_to: tunnel.bytes_to,
            });
        }
        used
    }
}

/// A machine's index in boringtun: the host part of its inner address.
fn index_of(machine: Ipv4Addr) -> u32 {
    machine.to_bits() ^ INNER_PREFIX.address().to_bits()
}

/// The machine of a message's receiver index, whose last byte counts the sessions.
fn machine_of(receiver_index: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(INNER_PREFIX.address().to_bits() | receiver_index >> 8)
}
