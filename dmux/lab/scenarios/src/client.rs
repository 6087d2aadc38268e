//! A lab client: sends IPv6 packets through the tunnel from one or more IPv4 addresses on one link.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_host_client::frame_client::{ClientConfig, ClientEvent, ClientLink};
use dmux_wire::ipv6::{self, Echo, udp_packet};
use dmux_wire::{DMUX_PORT, Ipv6, ProviderId, Udp};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::topology::{Host, PROTOCOL, Role, SERVICE, Topology};

/// The all-routers multicast address (RFC 4291 §2.7.1). Every router answers to it with its own address.
pub const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
/// UDP source port of tunnelled packets.
const CLIENT_PORT: u16 = 5555;
/// UDP echo port (RFC 862), inside the tunnel.
const ECHO_PORT: u16 = 7;
/// Service address and port.
pub const SERVICE_SOCKET: SocketAddrV4 = SocketAddrV4::new(SERVICE, DMUX_PORT);

/// Answer to an echo request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    /// Source address of the answer.
    pub router: Ipv6Addr,
    /// Round-trip time.
    pub rtt: Duration,
}

/// Matches an answer to its request: the client's address, and the echo sequence number or UDP port.
type RequestId = (Ipv4Addr, u16);
/// Pending requests.
type PendingRequests = Arc<Mutex<HashMap<RequestId, oneshot::Sender<(Ipv6Addr, Instant)>>>>;

/// A client with one or more IPv4 addresses.
#[derive(Debug, Clone)]
pub struct Client {
    link: Arc<ClientLink>,
    addresses: Vec<Ipv4Addr>,
    waiting: PendingRequests,
    serial: Arc<AtomicU16>,
}

impl Client {
    /// Connects to the lab. Must be called within a tokio runtime.
    pub fn attach(topology: &Topology, host: &Host) -> anyhow::Result<Self> {
        let Role::Client(count) = host.role else { anyhow::bail!("{} is not a client", host.name) };
        Self::open(&ClientConfig {
            link: host.link()?,
            mac: host.mac(),
            gateway_mac: topology.gateway(host.gateway).mac,
            address: host.address,
            addresses: count,
            service: SERVICE_SOCKET,
        })
        .with_context(|| format!("attaching {}", host.name))
    }

    /// The same for a host that is not in the topology.
    pub fn open(config: &ClientConfig) -> anyhow::Result<Self> {
        let link = Arc::new(ClientLink::open(config)?);
        let addresses = (0..config.addresses).map(|n| link.address(n)).collect();
        let waiting = PendingRequests::default();
        tokio::spawn(receive(link.clone(), waiting.clone()));
        Ok(Self { link, addresses, waiting, serial: Arc::default() })
    }

    /// The client's IPv4 addresses.
    pub fn addresses(&self) -> &[Ipv4Addr] {
        &self.addresses
    }

    /// Sends an ICMPv6 echo request to the closest router of a provider. `None` on a timeout.
    pub(crate) async fn ping(
        &self,
        from: Ipv4Addr,
        provider: ProviderId,
        within: Duration,
    ) -> anyhow::Result<Option<Answer>> {
        let sequence = self.serial.fetch_add(1, Ordering::Relaxed);
        let echo = Echo { reply: false, identifier: 41, sequence, data: b"dmux lab" };
        let packet = echo.packet(ipv6_of(from), ALL_ROUTERS)?;
        self.ask((from, sequence), provider, &packet, within).await
    }

    /// Sends a UDP datagram to a router's own address, which echoes it. `None` on a timeout.
    pub(crate) async fn udp_echo(
        &self,
        from: Ipv4Addr,
        to: Ipv6Addr,
        within: Duration,
    ) -> anyhow::Result<Option<Answer>> {
        // A dynamic port for each request identifies the answer.
        let port = 0xc000 | self.serial.fetch_add(1, Ordering::Relaxed);
        let udp = Udp { src_port: port, dst_port: ECHO_PORT };
        let packet = udp_packet(ipv6_of(from), to, udp, b"dmux lab")?;
        self.ask((from, port), ProviderId::ANY, &packet, within).await
    }

    async fn ask(
        &self,
        id: RequestId,
        provider: ProviderId,
        packet: &[u8],
        within: Duration,
    ) -> anyhow::Result<Option<Answer>> {
        let (answered, answer) = oneshot::channel();
        lock(&self.waiting).insert(id, answered);
        let sent = Instant::now();
        self.link.send(SocketAddrV4::new(id.0, CLIENT_PORT), PROTOCOL, provider, packet).await?;
        let answer = tokio::time::timeout(within, answer).await;
        lock(&self.waiting).remove(&id);
        Ok(answer.ok().and_then(Result::ok).map(|(router, at)| Answer { router, rtt: at.duration_since(sent) }))
    }
}

/// IPv6 address of a lab client: its IPv4 address in 2001:db8:c::/96.
pub fn ipv6_of(address: Ipv4Addr) -> Ipv6Addr {
    let [a, b, c, d] = address.octets();
    Ipv6Addr::new(0x2001, 0xdb8, 0xc, 0, 0, 0, u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]))
}

async fn receive(link: Arc<ClientLink>, waiting: PendingRequests) {
    loop {
        let event = match link.receive().await {
            Ok(event) => event,
            Err(error) => {
                tracing::warn!(%error, "a lab client can no longer receive");
                return;
            }
        };
        let at = Instant::now();
        if let ClientEvent::Delivered { to, from, packet, .. } = event
            && let Some((id, router)) = match_answer(to, from, &packet)
            && let Some(waiter) = lock(&waiting).remove(&id)
        {
            // The receiver may have been dropped after a timeout.
            let _ = waiter.send((router, at));
        }
    }
}

/// Validates a delivered packet as a host does. Returns the request that it answers, and its source address.
fn match_answer(to: SocketAddrV4, from: SocketAddrV4, packet: &[u8]) -> Option<(RequestId, Ipv6Addr)> {
    let client = *to.ip();
    let (header, payload) = Ipv6::parse(packet).ok()?;
    if from != SERVICE_SOCKET || to.port() != CLIENT_PORT || header.dst != ipv6_of(client) {
        return None;
    }
    let id = match header.next_header {
        ipv6::ICMPV6 => {
            let echo = Echo::parse(payload, header.src, header.dst).ok()?;
            echo.reply.then_some(echo.sequence)?
        }
        ipv6::UDP => Udp::parse_v6(payload, header.src, header.dst).ok()?.0.dst_port,
        _ => return None,
    };
    Some(((client, id), header.src))
}

fn lock<T>(mutex: &Mutex<T>) -> parking_lot::MutexGuard<'_, T> {
    mutex.lock()
}
