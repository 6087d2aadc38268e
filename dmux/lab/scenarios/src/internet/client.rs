//! A client that continuously sends IPv6 echo requests to the service address, and counts the unanswered ones.

use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use dmux_host_base::ping::{Pings, ipv6_of};
use dmux_lab_hosts::namespace::NetNamespace;
use dmux_wire::frame::Datagram;
use dmux_wire::{DMUX_PORT, ProviderId, Shim, ShimKind, WireError};
use parking_lot::Mutex;

use crate::topology::{PROTOCOL, SERVICE};

/// Interval between requests.
const INTERVAL: Duration = Duration::from_millis(5);
/// Number of successive answers of a router that show that it serves the client.
const STABLE: usize = 20;
/// Maximum number of recent requests whose answers may be under way.
const UNDER_WAY: usize = 20;

/// A client with a thread that sends and one that receives.
pub struct Client(Arc<Mutex<Requests>>);

impl Client {
    /// Starts the client in its namespace.
    pub fn start(machine: &NetNamespace, address: Ipv4Addr) -> anyhow::Result<Self> {
        let socket = machine.run(move || UdpSocket::bind((address, 0)))??;
        let requests = Arc::new(Mutex::new(Requests::new(address)));
        let (sender, shared) = (socket.try_clone()?, Arc::clone(&requests));
        thread::spawn(move || {
            loop {
                let packet = shared.lock().next();
                let shim = Shim::new(ShimKind::Data, PROTOCOL, ProviderId::ANY);
                if let Ok(packet) = packet {
                    // Without a route the request is lost, and counts as such.
                    let payload = Datagram { shim, origin: None, payload: &packet }.to_vec();
                    let _ = sender.send_to(&payload, (SERVICE, DMUX_PORT));
                }
                thread::sleep(INTERVAL);
            }
        });
        let shared = Arc::clone(&requests);
        thread::spawn(move || {
            let mut buffer = [0; 2048];
            while let Ok((length, _)) = socket.recv_from(&mut buffer) {
                if let Ok(Datagram { shim, origin: None, payload }) = Datagram::parse(&buffer[..length])
                    && shim.kind == ShimKind::Deliver
                {
                    shared.lock().receive(payload);
                }
            }
        });
        Ok(Self(requests))
    }

    /// The router that serves the client. `None` while that changes.
    pub fn router(&self) -> Option<Ipv6Addr> {
        self.0.lock().router()
    }

    /// Number of requests so far.
    pub fn sent(&self) -> usize {
        self.0.lock().sent.len()
    }

    /// Losses since the request with this number.
    pub fn losses(&self, since: usize) -> Losses {
        self.0.lock().losses(since)
    }
}

/// Unanswered requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Losses {
    pub packets: usize,
    /// Time of the longest outage: from its first lost request to the next one that was answered.
    pub outage: Duration,
}

/// Requests and the routers that answered them.
struct Requests {
    pings: Pings,
    start: Instant,
    /// Time of each request since the start, and the router.
    sent: Vec<(Duration, Option<Ipv6Addr>)>,
}

impl Requests {
    fn new(client: Ipv4Addr) -> Self {
        Self { pings: Pings::new(ipv6_of(client), rand::random()), start: Instant::now(), sent: Vec::new() }
    }

    fn next(&mut self) -> Result<Vec<u8>, WireError> {
        let now = self.start.elapsed();
        let packet = self.pings.request(now)?;
        self.sent.push((now, None));
        Ok(packet)
    }

    fn receive(&mut self, packet: &[u8]) {
        if let Some(reply) = self.pings.reply(self.start.elapsed(), packet)
            && let Some((_, router)) =
                numbered(self.sent.len(), reply.sequence).and_then(|number| self.sent.get_mut(number))
        {
            *router = Some(reply.router);
        }
    }

    fn router(&self) -> Option<Ipv6Addr> {
        let recent = self.sent.iter().rev().map(|(_, router)| *router);
        let mut answered = recent.enumerate().skip_while(|(age, router)| router.is_none() && *age < UNDER_WAY);
        let (_, router) = answered.next()?;
        let same = answered.take(STABLE - 1).filter(|(_, other)| *other == router).count();
        router.filter(|_| same == STABLE - 1)
    }

    /// Requests after the last answered one may still be answered.
    fn losses(&self, since: usize) -> Losses {
        let mut losses = Losses::default();
        let (mut lost, mut first) = (0, None);
        for &(at, router) in self.sent.iter().skip(since) {
            if router.is_none() {
                lost += 1;
                first.get_or_insert(at);
            } else if let Some(first) = first.take() {
                losses.packets += std::mem::take(&mut lost);
                losses.outage = losses.outage.max(at - first);
            }
        }
        losses
    }
}

/// Number of the last request of `sent` with this sequence number, which wraps around.
fn numbered(sent: usize, sequence: u16) -> Option<usize> {
    let last = sent.checked_sub(1)?;
    last.checked_sub(last.wrapping_sub(sequence.into()) & 0xffff)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTERS: [Ipv6Addr; 2] =
        [Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2)];

    /// Requests every 5 ms with these routers.
    fn requests(routers: impl IntoIterator<Item = Option<Ipv6Addr>>) -> Requests {
        let sent = (0..).map(|number| INTERVAL * number).zip(routers).collect();
        Requests { sent, ..Requests::new(Ipv4Addr::new(10, 1, 1, 2)) }
    }

    #[test]
    fn an_outage_lasts_until_the_next_answered_request() {
        let [a, b] = ROUTERS.map(Some);
        let requests = requests([a, None, a, a, None, None, None, b, b, None]);
        assert_eq!(requests.losses(0), Losses { packets: 4, outage: INTERVAL * 3 }, "the last one is under way");
        assert_eq!(requests.losses(7), Losses::default());
    }

    #[test]
    fn a_router_serves_a_client_once_its_answers_are_stable() {
        let [a, b] = ROUTERS.map(Some);
        let after = |answers, unanswered| {
            let routers = [vec![a; 30], vec![b; answers], vec![None; unanswered]].concat();
            requests(routers).router()
        };
        assert_eq!(after(0, 3), a);
        assert_eq!(after(STABLE - 1, 0), None);
        assert_eq!(after(STABLE, 3), b);
        assert_eq!(after(STABLE, UNDER_WAY + 1), None);
        assert_eq!(requests([]).router(), None);
    }

    #[test]
    fn sequence_numbers_wrap_around() {
        assert_eq!(numbered(0, 0), None);
        assert_eq!(numbered(5, 4), Some(4));
        assert_eq!(numbered(5, 5), None, "not sent yet");
        assert_eq!(numbered(0x1_0003, 2), Some(0x1_0002));
        assert_eq!(numbered(0x1_0003, 0xffff), Some(0xffff));
    }
}
