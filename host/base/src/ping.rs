//! Probes of the whole path: ICMPv6 echo requests through the tunnel to the nearest IPvN router. Pure.
//!
//! The request goes to "all routers" (RFC 4291 §2.7.1), so the router that the gateway chose answers from its own
//! address. The hop limit of its answer shows the number of IPv6 hops behind the tunnel.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_wire::ipv6::{self, Echo};
use dmux_wire::{Ipv6, WireError};

/// Destination of the requests.
pub const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
/// Payload of the requests.
const DATA: &[u8] = b"dmux ping";

/// The source address for a client without IPv6: the first of its 6to4 prefix (RFC 3056 §2), which is derived from its
/// IPv4 address. No route to it is needed, because the answer returns through the tunnel.
pub fn ipv6_of(client: Ipv4Addr) -> Ipv6Addr {
    let [a, b, c, d] = client.octets();
    Ipv6Addr::new(0x2002, u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]), 0, 0, 0, 0, 1)
}

/// An answer to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply {
    /// Number of the request, counted from 0.
    pub sequence: u16,
    /// Source address of the answer.
    pub router: Ipv6Addr,
    /// Remaining hop limit; routers start at 64 or 255.
    pub hop_limit: u8,
    /// Round-trip time.
    pub rtt: Duration,
}

/// A series of requests and their results.
#[derive(Debug)]
pub struct Pings {
    source: Ipv6Addr,
    identifier: u16,
    /// Unanswered requests and when they were sent.
    waiting: BTreeMap<u16, Duration>,
    sent: u32,
    replies: Vec<Reply>,
    duplicates: u32,
}

impl Pings {
    /// A series without requests. `identifier` should be random: it distinguishes this series' answers from those of
    /// other programs.
    pub fn new(source: Ipv6Addr, identifier: u16) -> Self {
        Self { source, identifier, waiting: BTreeMap::new(), sent: 0, replies: Vec::new(), duplicates: 0 }
    }

    /// The next request, as an IPv6 packet to send now.
    pub fn request(&mut self, now: Duration) -> Result<Vec<u8>, WireError> {
        let sequence = (self.sent & 0xffff) as u16;
        let echo = Echo { reply: false, identifier: self.identifier, sequence, data: DATA };
        let packet = echo.packet(self.source, ALL_ROUTERS)?;
        self.sent += 1;
        self.waiting.insert(sequence, now);
        Ok(packet)
    }

    /// Handles a packet from the tunnel. `None` if it answers no request of this series.
    pub fn reply(&mut self, now: Duration, packet: &[u8]) -> Option<Reply> {
        let (header, payload) = Ipv6::parse(packet).ok()?;
        if header.next_header != ipv6::ICMPV6 || header.dst != self.source {
            return None;
        }
        let echo = Echo::parse(payload, header.src, header.dst).ok()?;
        if !echo.reply || echo.identifier != self.identifier || echo.data != DATA {
            return None;
        }
        let Some(sent) = self.waiting.remove(&echo.sequence) else {
            if self.replies.iter().any(|reply| reply.sequence == echo.sequence) {
                self.duplicates += 1;
            }
            return None;
        };
        let rtt = now.saturating_sub(sent);
        let reply = Reply { sequence: echo.sequence, router: header.src, hop_limit: header.hop_limit, rtt };
        self.replies.push(reply);
        Some(reply)
    }

    /// Whether every request is answered.
    pub fn all_answered(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Totals of all requests so far.
    pub fn summary(&self) -> Summary {
        let mut rtts: Vec<_> = self.replies.iter().map(|r| r.rtt).collect();
        rtts.sort_unstable();
        let mut routers = BTreeMap::new();
        for reply in &self.replies {
            *routers.entry(reply.router).or_default() += 1;
        }
        let total: Duration = rtts.iter().sum();
        Summary {
            sent: self.sent,
            received: rtts.len() as u32,
            duplicates: self.duplicates,
            routers,
            min: rtts.first().copied(),
            mean: u32::try_from(rtts.len()).ok().and_then(|n| total.checked_div(n)),
            max: rtts.last().copied(),
        }
    }
}

/// Totals of a series.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub sent: u32,
    pub received: u32,
    /// Repeated answers to the same request.
    pub duplicates: u32,
    /// Number of answers by router. Several routers if the selection changed meanwhile.
    pub routers: BTreeMap<Ipv6Addr, u32>,
    /// Minimum round-trip time; like the average and the maximum, `None` without an answer.
    pub min: Option<Duration>,
    pub mean: Option<Duration>,
    pub max: Option<Duration>,
}

impl Summary {
    /// Unanswered requests in percent.
    pub fn loss_percent(&self) -> f64 {
        if self.sent == 0 { 0.0 } else { f64::from(self.sent - self.received) * 100.0 / f64::from(self.sent) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_wire::ipv6::echo_answer;
    use proptest::prelude::*;

    const ROUTER: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x11);
    const CLIENT: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn the_summary_has_round_trips_losses_and_routers() {
        let mut pings = Pings::new(ipv6_of(CLIENT), 77);
        let requests: Vec<_> = (0..4).map(|n| pings.request(ms(100 * n)).unwrap()).collect();
        let answer = |n: usize| echo_answer(&requests[n], Some(ROUTER)).expect("a router answers to all routers");
        let reply = pings.reply(ms(2), &answer(0)).unwrap();
        assert_eq!(reply, Reply { sequence: 0, router: ROUTER, hop_limit: 64, rtt: ms(2) });
        assert_eq!(pings.reply(ms(310), &answer(3)).unwrap().rtt, ms(10));
        assert_eq!(pings.reply(ms(320), &answer(1)).unwrap().rtt, ms(220), "out of order");
        assert_eq!(pings.reply(ms(330), &answer(1)), None, "again");
        assert!(!pings.all_answered());
        let summary = pings.summary();
        assert_eq!((summary.sent, summary.received, summary.duplicates), (4, 3, 1));
        assert_eq!((summary.min, summary.max), (Some(ms(2)), Some(ms(220))));
        assert_eq!(summary.mean, Some(ms(232) / 3));
        assert_eq!(summary.routers, BTreeMap::from([(ROUTER, 3)]));
        assert!((summary.loss_percent() - 25.0).abs() < 1e-9);
    }

    #[test]
    fn answers_to_other_programs_are_ignored() {
        let mut pings = Pings::new(ipv6_of(CLIENT), 77);
        let mut other = Pings::new(ipv6_of(CLIENT), 78);
        pings.request(ms(0)).unwrap();
        let theirs = echo_answer(&other.request(ms(0)).unwrap(), Some(ROUTER)).unwrap();
        assert_eq!(pings.reply(ms(1), &theirs), None);
        let unasked = Echo { reply: true, identifier: 77, sequence: 9, data: DATA };
        assert_eq!(pings.reply(ms(1), &unasked.packet(ROUTER, ipv6_of(CLIENT)).unwrap()), None);
        assert_eq!(pings.summary().min, None);
        assert_eq!(pings.summary().duplicates, 0);
    }

    proptest! {
        #[test]
        fn no_packet_panics(packet in prop::collection::vec(any::<u8>(), 0..120)) {
            let mut pings = Pings::new(ipv6_of(CLIENT), 1);
            pings.request(ms(0)).unwrap();
            prop_assert_eq!(pings.reply(ms(1), &packet), None);
        }
    }
}
