//! The WireGuard sessions with other agents. Their keys are the machines' Ed25519 keys, as points of X25519.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use dmux_wire::internal::{AGENT_PORT, INNER_PREFIX};
use ed25519_dalek::{SigningKey, VerifyingKey};
use tokio::net::UdpSocket;

use super::map::Map;

/// Room for any packet with the tunnel's headers.
pub(super) const BUFFER: usize = (1 << 16) + 64;
/// Handshake messages in a second beyond which sources need cookies.
const HANDSHAKES_WITHOUT_COOKIE: u64 = 400;
/// Interval between handshakes with a silent site, which may have restarted.
const HANDSHAKE_EVERY: Duration = Duration::from_secs(1);
/// Silence after which a machine's session is dropped: three probes. A machine whose clock has gone back is accepted then.
const FORGET_AFTER: Duration = Duration::from_secs(35);

struct Session {
    noise: Box<Tunn>,
    /// The other side's outer address, once it has proved it.
    outer: Option<SocketAddr>,
    heard: Duration,
    next_handshake: Duration,
}

struct Tunnel {
    public_key: [u8; 32],
    key: PublicKey,
    session: Option<Session>,
    /// Bytes from the machine, and to it.
    bytes: [u64; 2],
}

pub(super) struct Tunnels {
    pub socket: UdpSocket,
    secret: StaticSecret,
    public: PublicKey,
    limiter: Arc<RateLimiter>,
    /// By the machines' inner addresses.
    all: BTreeMap<Ipv4Addr, Tunnel>,
    by_key: HashMap<PublicKey, Ipv4Addr>,
    out: Vec<u8>,
}

/// A socket for bursts, whose datagrams hops may fragment, because no error would reach the sender of their content.
pub(super) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)
        .map_err(|error| io::Error::new(error.kind(), format!("UDP port {}: {error}", address.port())))?;
    tune(&socket)?;
    UdpSocket::from_std(socket)
}

pub(super) fn tune(socket: &impl std::os::fd::AsFd) -> io::Result<()> {
    use dmux_kernel::socket::set_option;
    // Larger buffers only reduce loss under load, so a refusal is not an error.
    for option in [libc::SO_RCVBUF, libc::SO_RCVBUFFORCE, libc::SO_SNDBUF] {
        let _ = set_option(socket, libc::SOL_SOCKET, option, &(2_i32 << 20));
    }
    // Raw sockets of IPv6 do not have the option.
    match set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_DONT) {
        Err(error) if error.raw_os_error() == Some(libc::ENOPROTOOPT) => {}
        result => result?,
    }
    socket2::SockRef::from(socket).set_nonblocking(true)
}

/// Sends a datagram, or loses it as a network would.
pub(super) fn send(socket: &impl std::os::fd::AsFd, to: SocketAddr, bytes: &[u8]) {
    if let Err(error) = socket2::SockRef::from(socket).send_to(bytes, &to.into()) {
        tracing::debug!(%error, %to, "a packet could not be sent");
    }
}

fn send_result(socket: &UdpSocket, to: Option<SocketAddr>, result: &TunnResult<'_>) {
    if let (Some(to), TunnResult::WriteToNetwork(bytes)) = (to, result) {
        send(socket, to, bytes);
    }
}

impl Tunnels {
    pub fn open(key: &SigningKey) -> io::Result<Self> {
        let secret = StaticSecret::from(key.to_scalar_bytes());
        let public = PublicKey::from(&secret);
        let limiter = Arc::new(RateLimiter::new(&public, HANDSHAKES_WITHOUT_COOKIE));
        Ok(Self {
            socket: bind((Ipv4Addr::UNSPECIFIED, 0).into())?,
            secret,
            public,
            limiter,
            all: BTreeMap::new(),
            by_key: HashMap::new(),
            out: vec![0; BUFFER],
        })
    }

    pub fn set_map(&mut self, map: &Map) {
        let others = map.peers.iter().filter(|(machine, _)| **machine != map.own);
        let tunnels = others.filter_map(|(machine, &super::map::Peer { public_key, .. })| {
            let new = || {
                Some(Tunnel {
                    public_key,
                    key: VerifyingKey::from_bytes(&public_key).ok()?.to_montgomery().to_bytes().into(),
                    session: None,
                    bytes: [0; 2],
                })
            };
            Some((*machine, self.all.remove(machine).filter(|known| known.public_key == public_key).or_else(new)?))
        });
        self.all = tunnels.collect();
        self.by_key = self.all.iter().map(|(machine, tunnel)| (tunnel.key, *machine)).collect();
    }

    fn begin(&mut self, now: Duration, machine: Ipv4Addr) -> Option<()> {
        let Tunnel { key, session, .. } = self.all.get_mut(&machine)?;
        let index = machine.to_bits() ^ INNER_PREFIX.address().to_bits();
        let noise = || Box::new(Tunn::new(self.secret.clone(), *key, None, None, index, Some(self.limiter.clone())));
        session.get_or_insert_with(|| Session { noise: noise(), outer: None, heard: now, next_handshake: now });
        Some(())
    }

    /// Starts a handshake with a silent site, if one is due.
    pub fn dial(&mut self, now: Duration, machine: Ipv4Addr, outer: Ipv4Addr) -> Option<()> {
        self.begin(now, machine)?;
        let session = self.all.get_mut(&machine)?.session.as_mut().filter(|session| now >= session.next_handshake)?;
        session.next_handshake = now + HANDSHAKE_EVERY;
        session.outer = Some((outer, AGENT_PORT).into());
        send_result(&self.socket, session.outer, &session.noise.format_handshake_initiation(&mut self.out, true));
        Some(())
    }

    /// `None` without a session.
    pub fn send(&mut self, machine: Ipv4Addr, packet: &[u8]) -> Option<()> {
        let Tunnel { session, bytes, .. } = self.all.get_mut(&machine)?;
        let session = session.as_mut().filter(|session| session.noise.time_since_last_handshake().is_some())?;
        send_result(&self.socket, Some(session.outer?), &session.noise.encapsulate(packet, &mut self.out));
        bytes[1] += packet.len() as u64;
        Some(())
    }

    /// The packet in a datagram, and the machine that has sent it.
    pub fn receive<'a>(
        &mut self,
        now: Duration,
        from: SocketAddr,
        datagram: &[u8],
        room: &'a mut [u8],
    ) -> Option<(Ipv4Addr, &'a mut [u8])> {
        let message = self.limiter.verify_packet(Some(from.ip()), datagram, &mut self.out);
        let message = message.inspect_err(|cookie| send_result(&self.socket, Some(from), cookie)).ok()?;
        // The last byte of an index counts the sessions.
        let of_index = |index: u32| Ipv4Addr::from_bits(INNER_PREFIX.address().to_bits() | index >> 8);
        let machine = match &message {
            Packet::HandshakeInit(first) => {
                let machine = *self
                    .by_key
                    .get(&parse_handshake_anon(&self.secret, &self.public, first).ok()?.peer_static_public.into())?;
                self.begin(now, machine).map(|()| machine)?
            }
            Packet::HandshakeResponse(answer) => of_index(answer.receiver_idx),
            Packet::PacketCookieReply(cookie) => of_index(cookie.receiver_idx),
            Packet::PacketData(data) => of_index(data.receiver_idx),
        };

        let Tunnel { session, bytes, .. } = self.all.get_mut(&machine)?;
        let session = session.as_mut()?;
        let result = session.noise.decapsulate(Some(from.ip()), datagram, room);
        send_result(&self.socket, Some(from), &result);
        // Only data moves a session, because a handshake can be replayed.
        let TunnResult::WriteToTunnelV4(packet, _) = result else { return None };
        session.outer = Some(from);
        session.heard = now;
        bytes[0] += packet.len() as u64;
        Some((machine, packet))
    }

    /// To be called every second.
    pub fn tick(&mut self, now: Duration) {
        self.limiter.reset_count();
        for Tunnel { session, .. } in self.all.values_mut() {
            session.take_if(|session| now >= session.heard + FORGET_AFTER);
            if let Some(session) = session {
                send_result(&self.socket, session.outer, &session.noise.update_timers(&mut self.out));
            }
        }
    }

    /// The machines that have had a session: the outer address of each, and its bytes.
    pub fn counts(&self) -> Vec<(Ipv4Addr, Option<SocketAddr>, [u64; 2])> {
        let used = self.all.iter().filter(|(_, tunnel)| tunnel.bytes[0] > 0);
        used.map(|(machine, tunnel)| {
            (*machine, tunnel.session.as_ref().and_then(|session| session.outer), tunnel.bytes)
        })
        .collect()
    }
}
