//! Batched UDP sockets: datagrams of one length to one address are sent with one system call (UDP_SEGMENT), and all
//! waiting ones are received with one (recvmmsg, UDP_GRO).

mod gso_routes;
mod received_batch;
mod refusal;

use std::fmt;
use std::io::{self};
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, Instant};

use dmux_kernel::socket::set_option;
use dmux_netdev::kernel::any_for;
use dmux_wire::{ORIGIN_LEN, SHIM_LEN, Shim};
use parking_lot::{Mutex, MutexGuard};
use quinn_udp::{EcnCodepoint, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use self::gso_routes::GsoRoutes;
use self::received_batch::ReceivedBatch;
use self::refusal::{HEADERS, Refusal, is_undeliverable, path_mtu};
use crate::ecn::Ecn;
use crate::transport::Transport;

/// Maximum payload of an IPv4 datagram, which also limits each batch.
const MAX_PAYLOAD: usize = 65_507;
/// Requested size of socket buffers; the system may grant less.
const SOCKET_BUFFER: usize = 4 << 20;
/// Pause of batches after an interface has refused one. The next route may use another interface.
const BATCH_PAUSE: Duration = Duration::from_secs(60);
/// Bytes that the encryption between client and router adds to a packet.
pub const ENCRYPTION_OVERHEAD: usize = 24;
/// Lengths of datagrams that may be fragmented after [`BatchedUdp::with_fragments`]: those of IPv6 packets up to the
/// minimum MTU of 1280 bytes, with shim and origin header, also if encrypted. Shorter ones fit all paths.
const FRAGMENTABLE: RangeInclusive<usize> = 1200..=1280 + SHIM_LEN + ORIGIN_LEN + ENCRYPTION_OVERHEAD;

/// The two ends of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path {
    pub remote: SocketAddr,
    /// This machine's address. With `None`, the kernel chooses the source by its routes.
    pub local: Option<IpAddr>,
}

impl From<SocketAddr> for Path {
    fn from(remote: SocketAddr) -> Self {
        Self { remote, local: None }
    }
}

impl Path {
    /// The same with IPv4 addresses in place of those that a socket of both families has mapped.
    pub fn to_canonical(self) -> Self {
        let mut remote = self.remote;
        remote.set_ip(remote.ip().to_canonical());
        Self { remote, local: self.local.map(|local| local.to_canonical()) }
    }

    fn transmit(self, contents: &[u8], length: usize) -> Transmit<'_> {
        Transmit { destination: self.remote, ecn: None, contents, segment_size: Some(length), src_ip: self.local }
    }
}

/// A UDP socket with batched IO.
pub struct BatchedUdp {
    socket: UdpSocket,
    state: UdpSocketState,
    /// Maximum number of datagrams in a batch; 1 without UDP_SEGMENT.
    max_segments: usize,
    /// End of the pause after a refused batch.
    batches_from: Mutex<Option<Instant>>,
    routes: Mutex<GsoRoutes>,
    /// Whether the socket is set to allow fragments now. That is an option of the whole socket, so it is switched before
    /// a datagram that needs the other value. `None`: fragments are never allowed.
    fragments: Option<Mutex<bool>>,
    /// Lengths of the datagrams that may be fragmented.
    fragmentable: RangeInclusive<usize>,
    arrived: Mutex<ReceivedBatch>,
    /// The socket has a DSCP for answers to metalinks.
    marks_metalinks: bool,
    /// A full send buffer loses datagrams, and delays no caller.
    never_waits: bool,
}

impl BatchedUdp {
    /// Binds an address and port. Datagrams are never fragmented.
    pub async fn bind(local: SocketAddrV4) -> io::Result<Self> {
        Self::bind_any(local.into()).await
    }

    async fn bind_any(local: SocketAddr) -> io::Result<Self> {
        Self::of(UdpSocket::bind(local).await?)
    }

    fn of(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        // Larger buffers only reduce loss under load, so a refusal is not an error.
        let _ = state.set_send_buffer_size((&socket).into(), SOCKET_BUFFER);
        let _ = state.set_recv_buffer_size((&socket).into(), SOCKET_BUFFER);
        // Datagrams that exceed the path MTU fail with EMSGSIZE instead of being fragmented.
        set_option(&socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_DO)?;
        if socket.local_addr()?.is_ipv6() {
            set_option(&socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &libc::IPV6_PMTUDISC_DO)?;
        }
        // The state's own value stays 1 after any refused batch, also if the path MTU was the reason.
        let max_segments = state.max_gso_segments();
        Ok(Self {
            socket,
            state,
            max_segments,
            batches_from: Mutex::default(),
            routes: Mutex::default(),
            fragments: None,
            fragmentable: FRAGMENTABLE,
            arrived: Mutex::default(),
            marks_metalinks: false,
            never_waits: false,
        })
    }

    /// For a socket that many peers share, so that none may delay the others. Hops may fragment its IPv4 datagrams.
    pub fn shared(socket: UdpSocket) -> io::Result<Self> {
        Ok(Self { never_waits: true, ..Self::of(socket)?.with_all_fragments() })
    }

    pub fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Sends a probe of the path MTU: nothing may fragment it, and the kernel's own estimate does not limit it.
    pub fn send_probe(&self, path: Path, payload: &[u8]) -> io::Result<()> {
        let mut are_fragments_allowed = self.fragments.as_ref().map(Mutex::lock);
        set_option(&self.socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_PROBE)?;
        let sent = self.state.try_send((&self.socket).into(), &path.transmit(payload, payload.len()));

        set_option(&self.socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &libc::IP_PMTUDISC_DO)?;
        if let Some(are_allowed) = &mut are_fragments_allowed {
            **are_allowed = false;
        }
        sent
    }

    /// Replaces the socket by one with another port, in the family of `to`, and returns its address. Queued datagrams are lost.
    pub async fn rebind(&mut self, to: SocketAddr) -> io::Result<SocketAddr> {
        // The old socket is still open, so the kernel selects another port.
        let next = Self::bind_any(any_for(to)).await?;
        let fragments = self.fragments.as_ref().map(|_| Mutex::default());
        *self = Self { max_segments: self.max_segments, fragments, fragmentable: self.fragmentable.clone(), ..next };
        self.local_addr()
    }

    /// Sends datagrams one by one, for interfaces that corrupt segmented ones.
    #[must_use]
    pub fn one_by_one(self) -> Self {
        Self { max_segments: 1, ..self }
    }

    /// Lets hops fragment the datagrams that carry IPv6 packets of up to 1280 bytes, the minimum MTU of IPv6. For
    /// routers: gateways forward such datagrams to clients unchanged, and clients reassemble them. Clients need another
    /// solution, because gateways drop fragments to their own addresses.
    #[must_use]
    pub fn with_fragments(self) -> Self {
        Self { fragments: Some(Mutex::default()), ..self }
    }

    /// Lets hops fragment all datagrams.
    #[must_use]
    pub fn with_all_fragments(self) -> Self {
        Self { fragmentable: 0..=MAX_PAYLOAD, ..self.with_fragments() }
    }

    /// Gives this DSCP to a router's answers to endpoints on metalinks. They are then sent one by one.
    pub fn with_metalink_dscp(self, dscp: u8) -> io::Result<Self> {
        rustix::net::sockopt::set_ip_tos(&self.socket, dscp << 2)?;
        Ok(Self { marks_metalinks: true, ..self })
    }

    /// Whether any of these datagrams gets the DSCP. Only gateways set the flag that it depends on.
    fn is_marked(&self, payloads: &[u8], length: usize) -> bool {
        let is_to_metalink = |datagram| Shim::parse(datagram).is_ok_and(|(shim, _)| shim.metalink);
        self.marks_metalinks && payloads.chunks(length.max(1)).any(is_to_metalink)
    }

    /// The bound address and port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn arrived(&self) -> MutexGuard<'_, ReceivedBatch> {
        self.arrived.lock()
    }

    async fn transmit(&self, path: Path, contents: &[u8], length: usize, ecn: Ecn) -> io::Result<()> {
        let transmit = Transmit { ecn: EcnCodepoint::from_bits(ecn as u8), ..path.transmit(contents, length) };
        let send = || {
            let _unchanged = self.set_fragments(length);
            // The library replaces the socket's DSCP by 0.
            if self.is_marked(contents, length) {
                return socket2::SockRef::from(&self.socket).send_to(contents, &path.remote.into()).map(drop);
            }
            self.state.try_send((&self.socket).into(), &transmit)
        };
        if self.never_waits { send() } else { self.socket.async_io(Interest::WRITABLE, send).await }
    }

    /// Sets whether datagrams of this length may be fragmented. The setting cannot change while the guard exists.
    fn set_fragments(&self, length: usize) -> Option<MutexGuard<'_, bool>> {
        let mut are_allowed = self.fragments.as_ref()?.lock();
        let allow = self.fragmentable.contains(&length);
        if length >= *self.fragmentable.start() && allow != *are_allowed {
            let value = if allow { libc::IP_PMTUDISC_DONT } else { libc::IP_PMTUDISC_DO };
            match set_option(&self.socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &value) {
                Ok(()) => *are_allowed = allow,
                Err(error) => tracing::debug!(%error, "cannot change whether datagrams may be fragmented"),
            }
        }
        Some(are_allowed)
    }

    /// Maximum number of datagrams of this length in a batch.
    fn max_batch(&self, length: usize) -> usize {
        let is_paused = || self.batches_from.lock().is_some_and(|end| Instant::now() < end);
        if self.max_segments == 1 || is_paused() {
            1
        } else {
            self.max_segments.min(MAX_PAYLOAD / length.max(1)).max(1)
        }
    }

    /// Sends datagrams one by one for a while, because the interface has refused a batch.
    fn pause_batches(&self, error: &io::Error) {
        if self.batches_from.lock().replace(Instant::now() + BATCH_PAUSE).is_none() {
            tracing::warn!(%error, "the network interface cannot segment datagrams (GSO); sending them one by one");
        }
    }

    /// As [`Transport::send_many`], for both families.
    pub async fn send_to(&self, path: Path, payloads: &[u8], length: usize) -> io::Result<Option<usize>> {
        self.send_to_with_ecn(path, payloads, length, Ecn::NotEct).await
    }

    /// As [`send_to`](Self::send_to), with this ECN field.
    pub async fn send_to_with_ecn(
        &self,
        path: Path,
        payloads: &[u8],
        length: usize,
        ecn: Ecn,
    ) -> io::Result<Option<usize>> {
        let to = path.remote;
        let mut may_batch =
            payloads.len() > length && !self.is_marked(payloads, length) && self.routes.lock().takes_batches(to.ip());
        let mut unsent = payloads;
        let mut longest = None;

        loop {
            let datagrams = if may_batch { self.max_batch(length) } else { 1 };
            let (batch, rest) = unsent.split_at(unsent.len().min(datagrams * length));

            // `continue` sends the same datagrams again, one by one. In the other cases they are lost.
            if let Err(error) = self.transmit(path, batch, length, ecn).await {
                match Refusal::of(&error, batch.len(), length, || path_mtu(to)) {
                    // The kernel fragments only single datagrams.
                    Refusal::TooLong(_) if batch.len() > length && self.may_be_fragmented(length) => {
                        may_batch = false;
                        continue;
                    }
                    Refusal::TooLong(mtu) => {
                        longest = mtu.map(|mtu| mtu.saturating_sub(HEADERS));
                        tracing::debug!(%to, length, ?longest, "datagrams exceed the path MTU");
                    }
                    Refusal::Batch => {
                        self.pause_batches(&error);
                        continue;
                    }
                    Refusal::Undeliverable => tracing::debug!(%to, %error, "a datagram could not be sent"),
                    Refusal::Socket => return Err(error),
                }
            }

            if rest.is_empty() {
                return Ok(longest);
            }
            unsent = rest;
        }
    }

    fn may_be_fragmented(&self, length: usize) -> bool {
        self.fragments.is_some() && self.fragmentable.contains(&length)
    }

    /// As [`Transport::receive`], for both families.
    pub async fn receive_from(&self, buffer: &mut [u8]) -> io::Result<(Path, Range<usize>)> {
        loop {
            if let Some(datagram) = self.next_from(buffer) {
                return Ok(datagram);
            }
            let fill = || self.arrived().fill(|buffers, meta| self.state.recv((&self.socket).into(), buffers, meta));
            match self.socket.async_io(Interest::READABLE, fill).await {
                Err(error) if !is_undeliverable(&error) => return Err(error),
                _ => {}
            }
        }
    }

    /// As [`Transport::next`], for both families.
    pub fn next_from(&self, buffer: &mut [u8]) -> Option<(Path, Range<usize>)> {
        self.arrived().next(buffer)
    }
}

/// Only a client's socket has IPv6.
fn of_ipv4((path, at): (Path, Range<usize>)) -> Option<(SocketAddrV4, Range<usize>)> {
    if let SocketAddr::V4(from) = path.remote { Some((from, at)) } else { None }
}

impl Transport for BatchedUdp {
    async fn send(&self, to: SocketAddrV4, payload: &[u8]) -> io::Result<()> {
        self.send_many(to, payload, payload.len()).await.map(drop)
    }

    async fn send_many(&self, to: SocketAddrV4, payloads: &[u8], length: usize) -> io::Result<Option<usize>> {
        self.send_to(SocketAddr::V4(to).into(), payloads, length).await
    }

    async fn send_with_ecn(
        &self,
        to: SocketAddrV4,
        payloads: &[u8],
        length: usize,
        ecn: Ecn,
    ) -> io::Result<Option<usize>> {
        self.send_to_with_ecn(SocketAddr::V4(to).into(), payloads, length, ecn).await
    }

    fn received_ecn(&self) -> Option<Ecn> {
        Some(self.arrived().last_ecn())
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(SocketAddrV4, Range<usize>)> {
        of_ipv4(self.receive_from(buffer).await?).ok_or(io::ErrorKind::Unsupported.into())
    }

    fn next(&self, buffer: &mut [u8]) -> Option<(SocketAddrV4, Range<usize>)> {
        of_ipv4(self.next_from(buffer)?)
    }
}

impl fmt::Debug for BatchedUdp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchedUdp").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// Requests room for bursts. A refusal is no error, because the room only reduces loss under load.
pub fn enlarge_receive_buffer(socket: &UdpSocket) {
    let _ = socket2::SockRef::from(socket).set_recv_buffer_size(SOCKET_BUFFER);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn datagrams_go_out_together_and_come_in_one_by_one() {
        let local = SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 0);
        let (near, far) = (BatchedUdp::bind(local).await.unwrap(), BatchedUdp::bind(local).await.unwrap());
        let SocketAddr::V4(to) = far.local_addr().unwrap() else { unreachable!("bound to IPv4") };
        // More than one batch, and less than a socket buffer.
        let sent: Vec<u8> = (0..70_000_u32).map(|n| (n >> 8 ^ n) as u8).collect();
        let mut buffer = [0; 2000];
        for (near, length) in [(near, 1400), (BatchedUdp::bind(local).await.unwrap().one_by_one(), 1000)] {
            let own = near.local_addr().unwrap();
            assert_eq!(near.send_many(to, &sent, length).await.unwrap(), None);
            for expected in sent.chunks(length) {
                let (from, at) = timeout(PATIENCE, far.receive(&mut buffer)).await.unwrap().unwrap();
                assert!(SocketAddr::V4(from) == own && buffer[at] == *expected);
            }
            near.send(to, &[]).await.unwrap();
            assert_eq!(timeout(PATIENCE, far.receive(&mut buffer)).await.unwrap().unwrap().1, 0..0);
        }
        assert_eq!(far.next(&mut buffer), None);
    }
    #[test]
    fn only_an_interface_that_cannot_segment_ends_batches() {
        let refusal = |code, sent, mtu: Result<usize, i32>| {
            Refusal::of(&io::Error::from_raw_os_error(code), sent, 1472, || mtu.map_err(io::Error::from_raw_os_error))
        };
        let (one, batch) = (1472, 10 * 1472);
        for (code, sent, mtu, expected) in [
            (libc::EMSGSIZE, batch, Ok(1460), Refusal::TooLong(Some(1460))),
            (libc::EINVAL, batch, Ok(1460), Refusal::TooLong(Some(1460))),
            (libc::EINVAL, batch, Ok(1500), Refusal::Batch),
            (libc::EIO, batch, Ok(1500), Refusal::Batch),
            (libc::EINVAL, batch, Err(libc::EINVAL), Refusal::Undeliverable),
            (libc::EINVAL, one, Err(libc::EINVAL), Refusal::Undeliverable),
            (libc::ENETUNREACH, one, Err(libc::ENETUNREACH), Refusal::Undeliverable),
            (libc::ENETDOWN, one, Ok(1500), Refusal::Undeliverable),
            (libc::EIO, one, Ok(1500), Refusal::Socket),
            (libc::EBADF, batch, Ok(1500), Refusal::Socket),
        ] {
            assert_eq!(refusal(code, sent, mtu), expected, "{code} {sent} {mtu:?}");
        }
    }

    #[tokio::test]
    async fn datagrams_of_the_minimum_mtu_may_be_fragmented() {
        let local = SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 0);
        let far = BatchedUdp::bind(local).await.unwrap();
        let SocketAddr::V4(to) = far.local_addr().unwrap() else { unreachable!("bound to IPv4") };
        let (client, router) = (BatchedUdp::bind(local).await.unwrap(), BatchedUdp::bind(local).await.unwrap());
        let router = router.with_fragments();
        for (length, is_fragmentable) in [(1472, false), (1320, true), (100, true), (1321, false), (100, false)] {
            for (near, expected) in [(&client, None), (&router, Some(is_fragmentable))] {
                near.send(to, &vec![0; length]).await.unwrap();
                assert_eq!(near.fragments.as_ref().map(|allowed| *allowed.lock()), expected, "{length}");
            }
        }
    }
}
