//! Packets that wait for a client's answer to an identification request. Pure.
//!
//! There are two such queues. The first hop keeps the packets from a sender that it does not know yet, and the TUN sink
//! keeps those for a return path that is not validated yet. Both are keyed by the client's *origin*: its IPv4 address
//! and port, or its metalink.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use dmux_wire::Origin;

/// After this time, the next `push` drops a packet. The client's answer takes one round trip, which can be seconds on a
/// congested link.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of all queued packets, bytes, and of those from one origin: one round trip of a fast stream.
const MAX_BYTES: usize = 16 << 20;
const MAX_BYTES_PER_ORIGIN: usize = 512 << 10;
/// Memory that a packet takes besides its bytes.
const OVERHEAD: usize = 64;

/// Queued packets by origin.
#[derive(Debug, Default)]
pub(super) struct WaitingPackets {
    by_origin: HashMap<Origin, Packets>,
    /// The origins with the times of their first packets, the oldest first.
    order: VecDeque<(Duration, Origin)>,
    bytes: usize,
}

/// The packets of one origin. They expire together.
#[derive(Debug)]
struct Packets {
    /// Time of the first packet.
    since: Duration,
    packets: Vec<Vec<u8>>,
    bytes: usize,
}

impl WaitingPackets {
    /// Queues a packet if there is room. Returns the number of dropped packets: this one, and those that have expired.
    pub(super) fn push(&mut self, now: Duration, origin: Origin, packet: &[u8]) -> u64 {
        let expired = self.expire(now);

        let bytes = packet.len() + OVERHEAD;
        let bytes_of_origin = self.by_origin.get(&origin).map_or(0, |packets| packets.bytes);
        if self.bytes + bytes > MAX_BYTES || bytes_of_origin + bytes > MAX_BYTES_PER_ORIGIN {
            return expired + 1;
        }

        let packets = self.by_origin.entry(origin).or_insert_with(|| {
            self.order.push_back((now, origin));
            Packets { since: now, packets: Vec::new(), bytes: 0 }
        });
        packets.packets.push(packet.to_vec());
        packets.bytes += bytes;
        self.bytes += bytes;
        expired
    }

    /// Drops the packets that have waited too long, and returns their number.
    fn expire(&mut self, now: Duration) -> u64 {
        let mut expired = 0;
        while let Some(&(since, origin)) = self.order.front()
            && now >= since + TIMEOUT
        {
            self.order.pop_front();
            // The packets may have been taken, and later ones queued from the same origin.
            if self.by_origin.get(&origin).is_some_and(|packets| packets.since == since) {
                expired += self.take(&origin).len() as u64;
            }
        }
        expired
    }

    /// Whether no packet waits.
    pub(super) fn is_empty(&self) -> bool {
        self.by_origin.is_empty()
    }

    /// Number of packets from an origin.
    pub(super) fn count(&self, origin: &Origin) -> u64 {
        self.by_origin.get(origin).map_or(0, |packets| packets.packets.len() as u64)
    }

    /// Removes and returns the packets from an origin, in order.
    pub(super) fn take(&mut self, origin: &Origin) -> Vec<Vec<u8>> {
        let Some(packets) = self.by_origin.remove(origin) else { return Vec::new() };
        self.bytes -= packets.bytes;
        packets.packets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(mli: u32) -> Origin {
        Origin::Metalink { gateway: dmux_wire::GatewayId(1), mli }
    }

    #[test]
    fn packets_wait_in_order_and_not_for_long() {
        let mut waiting = WaitingPackets::default();
        let start = Duration::from_secs(1);
        for n in 0..3 {
            assert_eq!(waiting.push(start, place(1), &[n]), 0);
        }
        assert_eq!(waiting.take(&place(1)), [[0], [1], [2]]);
        // Later packets from there have their own timeout.
        waiting.push(start + TIMEOUT / 2, place(1), &[3]);
        assert_eq!(waiting.push(start + TIMEOUT, place(2), &[4]), 0);
        assert_eq!(waiting.push(start + 2 * TIMEOUT, place(3), &[5]), 2);
        assert_eq!((waiting.take(&place(1)).len(), waiting.take(&place(3)).len(), waiting.bytes), (0, 1, 0));
    }

    #[test]
    fn the_queue_of_each_origin_is_limited() {
        let mut waiting = WaitingPackets::default();
        let packet = [0; 1000];
        let kept = |waiting: &mut WaitingPackets, places: u32| {
            (0..100_000).filter(|n| waiting.push(Duration::ZERO, place(n % places), &packet) == 0).count()
        };
        assert_eq!(kept(&mut waiting, 1), MAX_BYTES_PER_ORIGIN / 1064);
        assert_eq!(kept(&mut waiting, 1000) + MAX_BYTES_PER_ORIGIN / 1064, MAX_BYTES / 1064);
    }
}
