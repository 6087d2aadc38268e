//! Carries a protocol's packets through the tunnel, while the protocol has no metalink. Its `Datapath` starts the
//! relay.
//!
//! The endpoint copies each packet, so that it takes the host's routes and firewall like any UDP datagram. The sockets
//! are behind a veth pair, whose end in the host's namespace is the *outer* device. A frame there has a *class*, which
//! stands for the sending application and its queue.
//!
//! ```text
//!  outer device ──▶ one of BUFFERS packet sockets ──▶ relay_outgoing ──▶ UDP ──▶ service address
//!  outer device ◀── inject ◀───────────────────────── relay_incoming ◀── UDP ◀──
//!
//!  at the outer device:  Ethernet │ class │ packet
//!  in the tunnel:               │ shim    │ packet
//! ```
//!
//! The packet stays in its place in the buffer, and only the headers before it are overwritten.
//!
//! A *metalink* is the protocol's direct link to a gateway on the LAN. The *tunnel* is plain UDP to the gateways'
//! *service address*, and the *shim* is dmux's header in it, which names the protocol. A *metanet* is a protocol's
//! network, known by the numbers of the protocol and of its provider.
//!
//! The relay also runs while there is a metalink. `to_metalink` then takes the outgoing frames before the relay can.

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

use super::programs::{CLASS_AT, FRAME_HEADERS, frame_headers};
use super::system::polled;

/// The number of packet sockets for outgoing packets, a power of two. They are served in turn, and a frame's class
/// selects one, so an application that floods fills only that socket's buffer.
const BUFFERS: u32 = 8;
/// Requested size of the tunnel's receive buffer, bytes.
const TUNNEL_BUFFER: usize = 4 << 20;
/// Interval of the datagrams without a packet that keep NAT mappings open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Offset of the shim in a buffer that has the packet after [`FRAME_HEADERS`].
const SHIM_AT: usize = FRAME_HEADERS - SHIM_LEN;

/// The relay of one protocol. Dropping it ends its tasks.
#[derive(Debug)]
pub(super) struct Relay {
    shared: Arc<Shared>,
    /// The packet sockets that receive the outgoing frames.
    buffers: Vec<Arc<AsyncFd<Socket>>>,
    _tasks: JoinSet<()>,
}

/// Counters of outgoing packets.
pub(super) struct RelayCounters {
    pub(super) tunnelled: u64,
    pub(super) dropped: u64,
}

/// What the relay's tasks share.
#[derive(Debug)]
struct Shared {
    /// Sends frames by the outer device, and receives none.
    outer: Socket,
    tunnel: Option<Tunnel>,
    /// The shim header of the protocol's outgoing datagrams.
    shim: Vec<u8>,
    has_metalink: AtomicBool,
    tunnelled: AtomicU64,
    dropped: AtomicU64,
}

#[derive(Debug)]
struct Tunnel {
    /// Not connected, so that its source address follows the host's.
    socket: UdpSocket,
    service: SocketAddr,
}

impl Tunnel {
    fn open(service: SocketAddrV4) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_nonblocking(true)?;
        SockRef::from(&socket).set_recv_buffer_size(TUNNEL_BUFFER)?;
        Ok(Self { socket: UdpSocket::from_std(socket)?, service: service.into() })
    }
}

impl Relay {
    /// `outer` is the index of the outer device. Without a `service` address, outgoing packets are only counted. Must
    /// be called within a tokio runtime.
    pub(super) fn start(metanet: MetanetId, outer: i32, service: Option<SocketAddrV4>) -> io::Result<Self> {
        let mut shim = Vec::new();
        Shim::new(ShimKind::Data, metanet.protocol, metanet.provider).emit(&mut shim);
        let drop_all = [statement(libc::BPF_RET, 0)];
        let shared = Arc::new(Shared {
            outer: packet_socket(outer, &drop_all)?,
            tunnel: service.map(Tunnel::open).transpose()?,
            shim,
            has_metalink: AtomicBool::new(false),
            tunnelled: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        });

        let mut tasks = JoinSet::new();
        let mut buffers = Vec::new();
        for buffer in 0..BUFFERS {
            let socket = packet_socket(outer, &filter_for_buffer(buffer))?;
            let frames = Arc::new(polled(socket)?);
            tasks.spawn(relay_outgoing(shared.clone(), frames.clone()));
            buffers.push(frames);
        }
        tasks.spawn(relay_incoming(shared.clone(), metanet));
        tasks.spawn(keep_alive(shared.clone()));
        Ok(Self { shared, buffers, _tasks: tasks })
    }

    /// Keepalives pause while there is a metalink.
    pub(super) fn set_has_metalink(&self, has_metalink: bool) {
        self.shared.has_metalink.store(has_metalink, Relaxed);
    }

    /// Sends a frame by the outer device, and so towards the protocol's sockets.
    pub(super) fn inject(&self, frame: &[u8]) {
        self.shared.inject(frame);
    }

    /// The counters, with the frames that the kernel has dropped at full buffers.
    pub(super) fn counters(&self) -> RelayCounters {
        for buffer in &self.buffers {
            self.shared.dropped.fetch_add(take_drops(buffer).unwrap_or(0), Relaxed);
        }
        RelayCounters { tunnelled: self.shared.tunnelled.load(Relaxed), dropped: self.shared.dropped.load(Relaxed) }
    }
}

impl Shared {
    fn inject(&self, frame: &[u8]) {
        // The eBPF program on the device counts the frames that it drops.
        let _ = self.outer.send(frame);
    }
}

/// Sends the frames of one packet socket through the tunnel.
async fn relay_outgoing(shared: Arc<Shared>, frames: Arc<AsyncFd<Socket>>) {
    let mut buffer = [0; FRAME_HEADERS + MAX_PACKET];
    loop {
        let received = frames.async_io(Interest::READABLE, |mut frames| frames.read(&mut buffer)).await;
        let Ok(length) = received else { continue };
        if length < FRAME_HEADERS {
            continue;
        }

        buffer[SHIM_AT..FRAME_HEADERS].copy_from_slice(&shared.shim);
        let is_sent = match &shared.tunnel {
            Some(tunnel) => tunnel.socket.send_to(&buffer[SHIM_AT..length], tunnel.service).await.is_ok(),
            None => false,
        };
        let counter = if is_sent { &shared.tunnelled } else { &shared.dropped };
        counter.fetch_add(1, Relaxed);
    }
}

/// Passes the protocol's packets from the tunnel to the outer device, where an eBPF program finds their sockets.
async fn relay_incoming(shared: Arc<Shared>, metanet: MetanetId) {
    let Some(tunnel) = &shared.tunnel else { return };
    let headers = frame_headers();
    // One byte more, so that a longer packet is dropped and not truncated.
    let mut buffer = [0; FRAME_HEADERS + MAX_PACKET + 1];

    loop {
        let Ok((length, from)) = tunnel.socket.recv_from(&mut buffer[SHIM_AT..]).await else { continue };
        let end = SHIM_AT + length;
        if from == tunnel.service && is_delivery(&buffer[SHIM_AT..end], metanet) {
            buffer[..FRAME_HEADERS].copy_from_slice(&headers);
            shared.inject(&buffer[..end]);
        }
    }
}

/// Whether a datagram brings a client a packet of the metanet's protocol. One with an origin header does not:
/// only the kinds `Forward` and `Return` have that.
fn is_delivery(datagram: &[u8], metanet: MetanetId) -> bool {
    let Ok(Datagram { shim, origin: None, .. }) = Datagram::parse(datagram) else { return false };
    shim.kind == ShimKind::Deliver && shim.protocol == metanet.protocol
}

/// Sends a shim without a packet at intervals, while the tunnel is in use.
async fn keep_alive(shared: Arc<Shared>) {
    let Some(tunnel) = &shared.tunnel else { return };
    loop {
        tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        if !shared.has_metalink.load(Relaxed) {
            let _ = tunnel.socket.send_to(&shared.shim, tunnel.service).await;
        }
    }
}

/// A socket for a device's frames with dmux's EtherType. It receives those that the classic BPF filter accepts.
fn packet_socket(device: i32, filter: &[SockFilter]) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    socket.attach_filter(filter)?;
    bind_to_interface(&socket, device, ethernet::SUBSTRATE)?;
    Ok(socket)
}

/// A filter that accepts the frames with `class % BUFFERS == buffer`.
fn filter_for_buffer(buffer: u32) -> [SockFilter; 5] {
    let load_class = statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, CLASS_AT as u32);
    let take_remainder = statement(libc::BPF_ALU | libc::BPF_AND, BUFFERS - 1);
    let skip_one_unless_equal = SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ) as u16, 0, 1, buffer);
    let accept = statement(libc::BPF_RET, u32::MAX);
    let reject = statement(libc::BPF_RET, 0);
    [load_class, take_remainder, skip_one_unless_equal, accept, reject]
}

/// An instruction of classic BPF that does not jump.
fn statement(code: u32, operand: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, operand)
}
