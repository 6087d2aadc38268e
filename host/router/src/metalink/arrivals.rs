//! The queues behind a router's own metalinks, for the packets of its clients. Pure.
//!
//! These packets have many senders, so no sender can queue them, and the gateway's meter passes them in bursts. TCP gets a
//! fraction of the rate that way. Here they are delayed as a link of that rate would delay them. The acknowledgements then pace
//! the senders, and the meter drops only what a link with a buffer of its burst would drop.
//!
//! A *metalink* is a virtual link with a reserved rate, here from the gateway to this router, which is its *endpoint*.
//! The gateway's *meter* drops what exceeds that rate, and delays nothing. A packet's *lane* names its flow, and the
//! flows of a queue take turns.

use std::time::Duration;

use dmux_host_access::queue::{FairQueue, Packet, frame_len};

use super::lane_of;

/// One queue for each metalink, by the number of its connection at the endpoint.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    queues: Vec<FairQueue>,
}

impl Arrivals {
    /// Queues a datagram from the metalink of a connection, which has this rate in bit/s.
    pub(super) fn push(&mut self, now: Duration, connection: usize, rate: u64, datagram: &[u8]) {
        if connection >= self.queues.len() {
            self.queues.resize_with(connection + 1, FairQueue::default);
        }

        let queue = &mut self.queues[connection];
        queue.set_rate(rate);
        let packet = Packet { bytes: datagram.to_vec(), frame_len: frame_len(datagram.len()), lane: lane_of(datagram) };
        queue.push(now, packet);
    }

    /// The next datagram that the router may have now.
    pub(super) fn pop(&mut self, now: Duration) -> Option<Vec<u8>> {
        self.queues.iter_mut().find_map(|queue| queue.pop(now)).map(|packet| packet.bytes)
    }

    /// Time of the next datagram.
    pub(super) fn due(&self) -> Option<Duration> {
        self.queues.iter().filter_map(FairQueue::due).min()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use dmux_wire::frame::Datagram;
    use dmux_wire::{Origin, ProtocolId, ProviderId, ServiceIndex, Shim, ShimKind};

    use super::*;

    /// A datagram whose frame has 1,000 bytes.
    fn from_client(port: u16) -> Vec<u8> {
        let shim = Shim::new(ShimKind::Forward, ProtocolId(253), ProviderId(7));
        let origin = Origin::Client { address: Ipv4Addr::new(198, 18, 0, 1), port, service: ServiceIndex(1) };
        Datagram { shim, origin: Some(origin), payload: &[0; 962] }.to_vec()
    }

    #[test]
    fn a_burst_is_spread_at_the_rate_and_another_client_does_not_wait_for_it() {
        const FRAME_IN_10_MS: u64 = 800_000;
        let mut arrivals = Arrivals::default();
        for port in [1, 1, 1, 1, 2] {
            arrivals.push(Duration::ZERO, 1, FRAME_IN_10_MS, &from_client(port));
        }

        let mut left = Vec::new();
        while let Some(due) = arrivals.due() {
            left.push((due.as_millis(), arrivals.pop(due).unwrap()));
        }
        // The pacer leads by 5 ms.
        let expected = [(0, 1), (5, 1), (15, 2), (25, 1), (35, 1)].map(|(at, port)| (at, from_client(port)));
        assert_eq!(left, expected);
    }
}
