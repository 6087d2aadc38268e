//! A client that sends continuously and records when each packet was sent and which router answered it.

use std::net::{Ipv6Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use dmux_host::client::{ClientEvent, ClientLink};
use dmux_wire::ipv6::{self, Echo};
use dmux_wire::{Ipv6, ProviderId};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::world::PROTOCOL;

/// Interval of the packets.
pub const EVERY: Duration = Duration::from_millis(1);
const PORT: u16 = 5555;
const CLIENT: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xc, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
/// Maximum number of recorded packets: their serial number is the echo's identifier and sequence number.
const MAX_PACKETS: usize = 1 << 22;

/// A sent packet and the router that answered it.
#[derive(Debug, Clone, Copy)]
pub struct SentPacket {
    pub at: Instant,
    /// The router; `None` while there is no answer.
    pub by: Option<Ipv6Addr>,
}

/// A running client. It stops when dropped.
pub struct Stream {
    book: Arc<Mutex<Vec<SentPacket>>>,
    tasks: [JoinHandle<()>; 2],
}

impl Stream {
    /// Starts to send to a provider's routers.
    pub fn start(link: Arc<ClientLink>, provider: ProviderId) -> Self {
        let book: Arc<Mutex<Vec<SentPacket>>> = Arc::default();
        let sender = tokio::spawn(send(link.clone(), provider, book.clone()));
        let receiver = tokio::spawn(receive(link, book.clone()));
        Self { book, tasks: [sender, receiver] }
    }

    /// Packets that were sent after `moment`.
    pub fn since(&self, moment: Instant) -> Vec<SentPacket> {
        let book = self.book.lock();
        let first = book.partition_point(|sent| sent.at < moment);
        book[first..].to_vec()
    }

    /// Time at which the first packet after `moment` that this router answered was sent.
    pub fn first_by(&self, moment: Instant, router: Ipv6Addr) -> Option<Instant> {
        self.since(moment).iter().find(|sent| sent.by == Some(router)).map(|sent| sent.at)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn send(link: Arc<ClientLink>, provider: ProviderId, book: Arc<Mutex<Vec<SentPacket>>>) {
    let mut ticks = tokio::time::interval(EVERY);
    // A delayed sender must not catch up, because it would measure its own burst.
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let from = SocketAddrV4::new(link.address(0), PORT);
    loop {
        ticks.tick().await;
        let serial = {
            let mut book = book.lock();
            if book.len() >= MAX_PACKETS {
                return;
            }
            book.push(SentPacket { at: Instant::now(), by: None });
            book.len() - 1
        };
        if let Err(error) = one(&link, from, provider, serial).await {
            eprintln!("the client cannot send: {error:#}");
            return;
        }
    }
}

async fn one(link: &ClientLink, from: SocketAddrV4, provider: ProviderId, serial: usize) -> Result<()> {
    let (identifier, sequence) = ((serial >> 16) as u16, serial as u16);
    let packet = Echo { reply: false, identifier, sequence, data: b"failover" }.packet(CLIENT, ALL_ROUTERS)?;
    Ok(link.send(from, PROTOCOL, provider, &packet).await?)
}

async fn receive(link: Arc<ClientLink>, book: Arc<Mutex<Vec<SentPacket>>>) {
    loop {
        let Ok(event) = link.receive().await else { continue };
        let ClientEvent::Delivered { packet, .. } = event else { continue };
        let Ok((header, payload)) = Ipv6::parse(&packet) else { continue };
        if header.next_header != ipv6::ICMPV6 {
            continue;
        }
        let Ok(echo) = Echo::parse(payload, header.src, header.dst) else { continue };
        let serial = usize::from(echo.identifier) << 16 | usize::from(echo.sequence);
        let mut book = book.lock();
        if let Some(sent) = book.get_mut(serial).filter(|_| echo.reply) {
            sent.by = Some(header.src);
        }
    }
}
