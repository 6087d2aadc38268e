//! The networks between the lab's operators: IPv4 with anycast for frames, and relays for the controllers' connections.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use dmux_host_base::link::LinkSpec;
use dmux_lab::{far_end, free_link};
use dmux_wire::{Ethernet, Ipv4, Ipv4Prefix, MacAddr, ethernet};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::topology::SERVICE;

/// The MAC address of every machine's next hop.
pub const NEXT_HOP: MacAddr = MacAddr([2, 0, 0, 0, 0xff, 1]);

const DMUX_PREFIX: Ipv4Prefix = Ipv4Prefix::containing(SERVICE, 24);
const MAX_FRAME: usize = 2_048;

/// A gateway or a host.
struct Machine {
    /// Its place on a line, as the one-way delay from the line's begin.
    place: Duration,
    mac: MacAddr,
    socket: Arc<UdpSocket>,
    /// The gateway that gets its packets to the dmux-prefix.
    anycast: Ipv4Addr,
}

/// Forwards frames between machines. Routes change at once, so no figure of the lab includes BGP.
#[derive(Clone, Default)]
pub struct Internet(Arc<Mutex<BTreeMap<Ipv4Addr, Machine>>>);

impl Internet {
    /// Connects a machine. Returns its end of the link.
    pub(crate) async fn attach(
        &self,
        address: Ipv4Addr,
        mac: MacAddr,
        place: Duration,
        anycast: Ipv4Addr,
    ) -> anyhow::Result<LinkSpec> {
        let link = free_link()?;
        let socket = Arc::new(UdpSocket::bind(link.local).await?);
        socket.connect(link.remote).await?;
        self.0.lock().insert(address, Machine { place, mac, socket: socket.clone(), anycast });
        tokio::spawn(self.clone().forward(address, socket));
        Ok(far_end(link))
    }

    /// Routes a host's packets to the dmux-prefix to this gateway.
    pub fn route(&self, host: Ipv4Addr, gateway: Ipv4Addr) {
        self.0.lock().entry(host).and_modify(|machine| machine.anycast = gateway);
    }

    async fn forward(self, from: Ipv4Addr, socket: Arc<UdpSocket>) {
        let mut buffer = [0; MAX_FRAME];
        loop {
            // An error reports that the machine was down when a frame was sent to it.
            let Ok(length) = socket.recv(&mut buffer).await else { continue };
            let Some((delay, socket, frame)) = self.next_hop(from, &buffer[..length]) else { continue };
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let _ = socket.send(&frame).await;
            });
        }
    }

    fn next_hop(&self, from: Ipv4Addr, frame: &[u8]) -> Option<(Duration, Arc<UdpSocket>, Vec<u8>)> {
        let (_, packet) = Ethernet::parse(frame).ok().filter(|(header, _)| header.ether_type == ethernet::IPV4)?;
        let destination = Ipv4::parse(packet).ok()?.header.dst;
        let machines = self.0.lock();
        let source = machines.get(&from)?;
        let target = machines.get(if DMUX_PREFIX.contains(destination) { &source.anycast } else { &destination })?;
        let frame = [&target.mac.0[..], &NEXT_HOP.0, &ethernet::IPV4.to_be_bytes(), packet].concat();
        Some((source.place.abs_diff(target.place), target.socket.clone(), frame))
    }
}

/// Relays the connections to a controller's listener with a one-way delay. While `is_open` is false, all bytes are
/// dropped without a reset, as by a firewall. Returns the address for peers.
pub(crate) async fn relay(
    to: SocketAddr,
    delay: Duration,
    is_open: watch::Receiver<bool>,
) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut is_open = is_open.clone();
            tokio::spawn(async move {
                let mut far = TcpStream::connect(to).await?;
                near.set_nodelay(true)?;
                far.set_nodelay(true)?;
                let (from_near, to_near) = near.split();
                let (from_far, to_far) = far.split();
                tokio::select! {
                    biased;
                    _ = is_open.wait_for(|is_open| !is_open) => {}
                    ended = delayed(from_near, to_far, delay) => return ended,
                    ended = delayed(from_far, to_near, delay) => return ended,
                }
                let _ = is_open.wait_for(|is_open| *is_open).await;
                std::io::Result::Ok(())
            });
        }
    });
    Ok(address)
}

async fn delayed(
    mut from: impl tokio::io::AsyncRead + Unpin,
    mut to: impl tokio::io::AsyncWrite + Unpin,
    delay: Duration,
) -> std::io::Result<()> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (queue, mut queued) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    let read = async move {
        let mut bytes = Vec::new();
        while from.read_buf(&mut bytes).await? > 0 {
            // The receiver lives as long as this future.
            let _ = queue.send((Instant::now() + delay, std::mem::replace(&mut bytes, Vec::with_capacity(MAX_FRAME))));
        }
        std::io::Result::Ok(())
    };
    let write = async move {
        while let Some((due, bytes)) = queued.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}
