//! The way through the tunnel, while a protocol has no metalink. The endpoint relays each packet, so that it takes the
//! host's routes and firewall like any UDP datagram.

use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use dmux_kernel::socket::{bind_to_interface, take_drops};
use dmux_metanet::MAX_PACKET;
use dmux_wire::frame::Datagram;
use dmux_wire::metalink::MetanetId;
use dmux_wire::{SHIM_LEN, Shim, ShimKind, ethernet};
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::programs::{CLASS, FRAME_HEADERS, frame_headers};
use super::system::polled;

/// Buffers for outgoing packets, which are served in turn. A program's class selects one, so a flood fills only that.
const BUFFERS: u32 = 8;
/// Requested size of the tunnel's receive buffer, bytes.
const TUNNEL_BUFFER: usize = 4 << 20;
/// Interval of the empty datagrams that keep NAT mappings open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Offset of the shim in a buffer that has the packet after [`FRAME_HEADERS`].
const SHIM: usize = FRAME_HEADERS - SHIM_LEN;

/// The relay of one protocol. Dropping it ends its tasks.
#[derive(Debug)]
pub(super) struct Relay {
    shared: Arc<Shared>,
    buffers: Vec<Arc<AsyncFd<Socket>>>,
    _tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    /// Sends frames by the outer device, and receives none.
    outer: Socket,
    /// Not connected, so that its source address follows the host's.
    tunnel: Option<(UdpSocket, SocketAddr)>,
    shim: Vec<u8>,
    has_metalink: AtomicBool,
    tunnelled: AtomicU64,
    dropped: AtomicU64,
}

impl Relay {
    /// Without a `service` address, outgoing packets are only counted. Must be called within a tokio runtime.
    pub(super) fn start(metanet: MetanetId, outer: i32, service: Option<SocketAddrV4>) -> io::Result<Self> {
        let mut shim = Vec::new();
        Shim::new(ShimKind::Data, metanet.protocol, metanet.provider).emit(&mut shim);
        let shared = Arc::new(Shared {
            outer: frame_socket(outer, &[SockFilter::new(libc::BPF_RET as u16, 0, 0, 0)])?,
            tunnel: service.map(|service| open_tunnel().map(|socket| (socket, service.into()))).transpose()?,
            shim,
            has_metalink: AtomicBool::new(false),
            tunnelled: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        });
        let (mut tasks, mut buffers) = (JoinSet::new(), Vec::new());
        for buffer in 0..BUFFERS {
            let frames = Arc::new(polled(frame_socket(outer, &classes_of(buffer))?)?);
            tasks.spawn(outgoing(shared.clone(), frames.clone()));
            buffers.push(frames);
        }
        tasks.spawn(incoming(shared.clone(), metanet));
        tasks.spawn(keep_alive(shared.clone()));
        Ok(Self { shared, buffers, _tasks: tasks })
    }

    /// Keepalives pause while there is a metalink.
    pub(super) fn set_has_metalink(&self, has_metalink: bool) {
        self.shared.has_metalink.store(has_metalink, Relaxed);
    }

    /// Sends a frame by the outer device.
    pub(super) fn inject(&self, frame: &[u8]) {
        self.shared.inject(frame);
    }

    /// Numbers of outgoing packets that were tunnelled, and dropped.
    pub(super) fn counters(&self) -> (u64, u64) {
        for buffer in &self.buffers {
            self.shared.dropped.fetch_add(take_drops(buffer).unwrap_or(0), Relaxed);
        }
        (self.shared.tunnelled.load(Relaxed), self.shared.dropped.load(Relaxed))
    }
}

impl Shared {
    fn inject(&self, frame: &[u8]) {
        // The program on the device counts the frames that it drops.
        let _ = self.outer.send(frame);
    }
}

async fn outgoing(shared: Arc<Shared>, frames: Arc<AsyncFd<Socket>>) {
    let mut buffer = [0; FRAME_HEADERS + MAX_PACKET];
    loop {
        let received = frames.async_io(Interest::READABLE, |mut frames| frames.read(&mut buffer)).await;
        let Ok(length @ FRAME_HEADERS..) = received else { continue };
        buffer[SHIM..FRAME_HEADERS].copy_from_slice(&shared.shim);
        let is_sent = match &shared.tunnel {
            Some((tunnel, service)) => tunnel.send_to(&buffer[SHIM..length], service).await.is_ok(),
            None => false,
        };
        if is_sent { &shared.tunnelled } else { &shared.dropped }.fetch_add(1, Relaxed);
    }
}

async fn incoming(shared: Arc<Shared>, metanet: MetanetId) {
    let Some((tunnel, service)) = &shared.tunnel else { return };
    // One byte more, so that a longer packet is dropped and not truncated.
    let (mut buffer, headers) = ([0; FRAME_HEADERS + MAX_PACKET + 1], frame_headers());
    loop {
        let Ok((length, from)) = tunnel.recv_from(&mut buffer[SHIM..]).await else { continue };
        if from == *service
            && let Ok(Datagram { shim, origin: None, .. }) = Datagram::parse(&buffer[SHIM..][..length])
            && (shim.kind, shim.protocol) == (ShimKind::Deliver, metanet.protocol)
        {
            buffer[..FRAME_HEADERS].copy_from_slice(&headers);
            shared.inject(&buffer[..SHIM + length]);
        }
    }
}

async fn keep_alive(shared: Arc<Shared>) {
    let Some((tunnel, service)) = &shared.tunnel else { return };
    loop {
        tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        if !shared.has_metalink.load(Relaxed) {
            let _ = tunnel.send_to(&shared.shim, service).await;
        }
    }
}

fn open_tunnel() -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_nonblocking(true)?;
    SockRef::from(&socket).set_recv_buffer_size(TUNNEL_BUFFER)?;
    UdpSocket::from_std(socket)
}

fn frame_socket(device: i32, filter: &[SockFilter]) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    socket.attach_filter(filter)?;
    bind_to_interface(&socket, device, ethernet::SUBSTRATE)?;
    Ok(socket)
}

/// A filter for the frames whose class selects this buffer.
fn classes_of(buffer: u32) -> [SockFilter; 5] {
    let instruction = |code: u32, no, k| SockFilter::new(code as u16, 0, no, k);
    [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, CLASS as u32),
        instruction(libc::BPF_ALU | libc::BPF_AND, 0, BUFFERS - 1),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, buffer),
        instruction(libc::BPF_RET, 0, u32::MAX),
        instruction(libc::BPF_RET, 0, 0),
    ]
}
