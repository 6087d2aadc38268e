//! A download over a metalink, by the kernel's TCP. The metanet's packets are the Ethernet frames of two network
//! namespaces, so the lab needs no TUN device.
//!
//! ```text
//!   server's namespace ═ veth ═ task ─ channel ─ task ═ veth ═ host's namespace
//! ```

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_kit::router::{PATH_LEN, ReturnPath};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_softswitch::ports::cable::Cable;
use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::TRANSITION;
use super::channel::Channel;
use super::relay::LONGEST_FRAME;

const SERVER: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 1);
const HOST: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 2);
const PREFIX_LEN: u8 = 24;
/// With its Ethernet header, a packet fits the tunnel to the router.
const MTU: u16 = 1440;
/// Frames that wait for a namespace.
const WAITING_FRAMES: usize = 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which both ends read the clock while the connection stands still.
const POLL: Duration = Duration::from_millis(100);
const CHUNK: usize = 64 << 10;

/// An established connection.
pub struct Download {
    server: TcpStream,
    host: TcpStream,
    _tasks: JoinSet<()>,
    _namespaces: [NetNamespace; 2],
}

impl Download {
    /// Makes the namespaces, and connects them through the channel. This blocks.
    pub fn connect(channel: &Channel, path: ReturnPath) -> anyhow::Result<Self> {
        let (server_namespace, server_cable) = namespace("server", SERVER)?;
        let (host_namespace, host_cable) = namespace("host", HOST)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(carry(server_cable, for_tokio(&channel.server)?, Some(path)));
        tasks.spawn(carry(host_cable, for_tokio(&channel.host)?, None));

        let listener = server_namespace.run(|| TcpListener::bind((SERVER, 0)))??;
        // BBR would hide a missing queue, because it ignores losses. Each kernel has Reno.
        let options = SockRef::from(&listener);
        options.set_tcp_congestion(b"cubic").or_else(|_| options.set_tcp_congestion(b"reno"))?;

        let address = listener.local_addr()?;
        let host = host_namespace.run(move || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT))?;
        let host = host.context("the download's connection over the metalink")?;
        let (server, _) = listener.accept()?;
        server.set_write_timeout(Some(POLL))?;
        host.set_read_timeout(Some(POLL))?;
        Ok(Self { server, host, _tasks: tasks, _namespaces: [server_namespace, host_namespace] })
    }

    /// Downloads for this time. Returns the goodput after the transition, in bit/s.
    pub fn run(&self, length: Duration) -> io::Result<f64> {
        let begin = Instant::now();
        let steady = begin + length.mul_f64(TRANSITION);
        let end = begin + length;

        std::thread::scope(|scope| {
            let server = scope.spawn(|| repeat_until(end, |chunk| (&self.server).write(chunk)));
            repeat_until(steady, |chunk| (&self.host).read(chunk))?;
            let bytes = repeat_until(end, |chunk| (&self.host).read(chunk))?;
            server.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok(8.0 * bytes as f64 / (end - steady).as_secs_f64())
        })
    }
}

/// Repeats a read or a write. Returns the number of bytes.
fn repeat_until(end: Instant, mut transfer: impl FnMut(&mut [u8]) -> io::Result<usize>) -> io::Result<usize> {
    let mut chunk = vec![0; CHUNK];
    let mut bytes = 0;
    while Instant::now() < end {
        match transfer(&mut chunk) {
            Ok(length) => bytes += length,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

/// A namespace with this address, and the other end of its veth pair, which gets the `name`.
fn namespace(name: &str, address: Ipv4Addr) -> anyhow::Result<(NetNamespace, Cable)> {
    let namespace = NetNamespace::new()?;
    cable(End::here(name), End::of(&namespace, "eth0").address(address, PREFIX_LEN))?;
    namespace.ip(&format!("link set dev eth0 mtu {MTU} gso_max_segs 1"))?;
    Ok((namespace, Cable::open(&format!("1@{name}").parse()?)?))
}

fn for_tokio(socket: &std::net::UdpSocket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.try_clone()?)
}

/// Passes a namespace's frames to a socket of the channel, and back. The server's datagrams begin with a `path`.
async fn carry(cable: Cable, socket: UdpSocket, path: Option<ReturnPath>) {
    let (to_namespace, for_namespace) = mpsc::channel(WAITING_FRAMES);
    let prefix = path.as_ref().map_or(&[][..], |path| &path.0);

    // A full socket or channel loses the frame, as an overloaded link would.
    let outwards = cable.run(for_namespace, |frame| drop(socket.try_send(&[prefix, frame].concat())));
    let inwards = async {
        let mut buffer = [0; PATH_LEN + LONGEST_FRAME];
        while let Ok(length) = socket.recv(&mut buffer).await {
            if let Some(frame) = buffer[..length].strip_prefix(prefix) {
                let _ = to_namespace.try_send(frame.to_vec());
            }
        }
    };
    tokio::join!(outwards, inwards);
}
