//! Queues for the metalinks that a router sends to. Pure; `daemon.rs` calls it.
//!
//! A gateway's meter drops what exceeds a metalink's rate, and most switches cannot queue for each metalink. So the router
//! does. Packets to other clients, and to a metalink whose rate is not known, are not queued.
//!
//! A *metalink* is a virtual link with a reserved rate between a gateway and a client on its LAN, the *endpoint*.
//! Packets wait here *unfinished*, that is before their encryption, so that their flows can be told apart. A packet's
//! *lane* names its flow, or marks it as a message of the router itself.
//!
//! ```text
//!  sink ── packet ──▶ queue of its metalink ── at the rate ──▶ encryption ──▶ gateway's meter ──▶ endpoint
//!                          ▲
//!                      rates.rs ◀── GetRates, Rates ──▶ gateway's controller
//! ```

mod rates;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_host_access::queue::{FairQueue, Lane, Packet, frame_len};
use dmux_host_encryption::session_at;
use dmux_wire::frame::Datagram;
use dmux_wire::{GatewayId, Origin, ProtocolId};

use super::sink::{Content, Unfinished};
use super::{Outgoing, TUNNEL_HEADERS_LEN};
pub(super) use rates::RateRequest;
use rates::{Rate, RateTable};

/// Backlog of all queues, bytes. Beyond it, each queue may keep only an equal share of it.
const MAX_TOTAL_BACKLOG: usize = 64 << 20;
/// Interval at which unused queues and rates are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// A gateway with metalinks. It counts once for each protocol, because a request for rates names one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct MetalinkGateway {
    /// The address to which the packets for its metalinks are sent.
    pub address: SocketAddrV4,
    pub id: GatewayId,
    pub protocol: ProtocolId,
}

/// A metalink, as a router sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct Metalink {
    gateway: MetalinkGateway,
    /// The number of the metalink at its gateway.
    mli: u32,
}

impl Metalink {
    /// The metalink of a client whose packets go to the gateway at `address`; `None` if the client has a tunnel.
    pub(super) fn of(address: SocketAddrV4, protocol: ProtocolId, client: Origin) -> Option<Self> {
        let Origin::Metalink { mli, gateway: id } = client else { return None };
        // The origin of an encrypted session looks like a metalink. It gets here if the session has ended, and
        // `Sink::finish` then drops the packet.
        if session_at(&client).is_some() {
            return None;
        }
        Some(Self { gateway: MetalinkGateway { address, id, protocol }, mli })
    }
}

/// The queues of a router.
#[derive(Debug)]
pub(super) struct Pacing {
    rates: RateTable,
    queues: HashMap<Metalink, FairQueue>,
    /// Each queue that has a backlog is here once, with the time of its next packet.
    schedule: BinaryHeap<Reverse<(Duration, Metalink)>>,
    /// Backlog of all queues, bytes.
    backlog: usize,
    dropped: u64,
    next_sweep: Duration,
}

impl Pacing {
    /// `seed` must be random, because the nonces of requests are derived from it.
    pub(super) fn new(seed: [u8; 32]) -> Self {
        Self {
            rates: RateTable::new(seed),
            queues: HashMap::new(),
            schedule: BinaryHeap::new(),
            backlog: 0,
            dropped: 0,
            next_sweep: Duration::ZERO,
        }
    }

    /// Queues the packets that go to metalinks. Returns the others, which are sent at once.
    pub(super) fn admit(&mut self, now: Duration, packets: Unfinished) -> Option<Unfinished> {
        let Unfinished { outgoing, content } = &packets;
        let datagrams = outgoing.payloads.chunks(outgoing.length.max(1));
        if !datagrams.clone().any(|datagram| metalink_of(outgoing.gateway, *content, datagram).is_some()) {
            return Some(packets);
        }

        // The copies of a multicast packet are one batch, whatever kind of client each is for.
        let mut others = Vec::new();
        for datagram in datagrams {
            // The first packet to a metalink finds no rate, and causes the request for it.
            if let Some(metalink) = metalink_of(outgoing.gateway, *content, datagram)
                && let Some(rate) = self.rates.note_packet_to(now, metalink)
            {
                self.push(now, metalink, rate, to_queued_packet(metalink, rate, *content, datagram));
            } else {
                others.extend_from_slice(datagram);
            }
        }
        if others.is_empty() {
            return None;
        }
        Some(Unfinished { outgoing: Outgoing { payloads: others, ..*outgoing }, content: *content })
    }

    /// Queues a packet, and schedules its queue if that was empty.
    fn push(&mut self, now: Duration, metalink: Metalink, rate: Rate, packet: Packet) {
        let is_crowded = self.backlog > MAX_TOTAL_BACKLOG;
        let share = MAX_TOTAL_BACKLOG / self.schedule.len().max(1);
        let queue = self.queues.entry(metalink).or_default();
        let backlog_before = queue.backlog();
        let dropped_before = queue.dropped();

        queue.set_rate(rate.bits);
        queue.push(now, packet);
        if is_crowded {
            queue.shrink_to(share);
        }

        self.backlog = self.backlog + queue.backlog() - backlog_before;
        self.dropped += queue.dropped() - dropped_before;
        if backlog_before == 0
            && let Some(due) = queue.due()
        {
            self.schedule.push(Reverse((due, metalink)));
        }
    }

    /// Removes the packets that may be sent now.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<Released> {
        let mut batches = Vec::new();
        while let Some(&Reverse((due, metalink))) = self.schedule.peek()
            && due <= now
        {
            self.schedule.pop();
            let Some(queue) = self.queues.get_mut(&metalink) else { continue };
            let backlog_before = queue.backlog();
            let dropped_before = queue.dropped();

            while let Some(packet) = queue.pop(now) {
                append(&mut batches, metalink.gateway.address, packet);
            }

            self.backlog -= backlog_before - queue.backlog();
            self.dropped += queue.dropped() - dropped_before;
            if let Some(due) = queue.due() {
                self.schedule.push(Reverse((due, metalink)));
            }
        }
        batches
    }

    /// Removes unused queues and rates, if that is due.
    pub(super) fn sweep(&mut self, now: Duration) {
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.queues.retain(|_, queue| !queue.is_idle(now));
            self.rates.forget_unused(now);
        }
    }

    /// The requests for rates that are due.
    pub(super) fn take_requests(&mut self, now: Duration) -> Vec<RateRequest> {
        self.rates.take_requests(now)
    }

    /// Handles the payload of a datagram that is no client's packet. Returns whether it was the answer to a request.
    pub(super) fn handle_answer(&mut self, payload: &[u8]) -> bool {
        self.rates.handle_answer(payload)
    }

    /// Notes a packet from a metalink, so that its rate is remembered while the router has nothing to send.
    pub(super) fn received_from(&mut self, now: Duration, metalink: Metalink) {
        self.rates.keep(now, metalink);
    }

    /// Time of the next packet or request.
    pub(super) fn due(&self) -> Option<Duration> {
        let packet = self.schedule.peek().map(|Reverse((due, _))| *due);
        packet.into_iter().chain(self.rates.due()).min()
    }

    /// Packets that the queues have dropped since the start.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }
}

/// Packets for one client that have left their queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Released {
    /// They are sent as they are.
    Messages(Outgoing),
    /// They still have to pass [`Sink::finish`](super::Sink::finish).
    Data(Outgoing),
}

/// The metalink that a datagram is for.
fn metalink_of(gateway: SocketAddrV4, content: Content, datagram: &[u8]) -> Option<Metalink> {
    let Datagram { shim, origin, .. } = Datagram::parse(datagram).ok()?;
    let client = match content {
        Content::Messages | Content::Data => origin?,
        // Until the encryption, the origin header names the session, not the client.
        Content::ToEncrypt { client, .. } => client,
    };
    Metalink::of(gateway, shim.protocol, client)
}

/// A datagram as its queue needs it: with the length that the gateway's meter will count, and with its lane. The
/// router's own messages have a lane that precedes the data.
fn to_queued_packet(metalink: Metalink, rate: Rate, content: Content, datagram: &[u8]) -> Packet {
    // The meter also counts the bytes that the encryption will add.
    let growth = match content {
        Content::Messages | Content::Data => 0,
        Content::ToEncrypt { growth, .. } => growth,
    };
    let lane = match content {
        Content::Messages => Lane::Own,
        Content::Data | Content::ToEncrypt { .. } => {
            Lane::of_data(metalink.gateway.protocol, datagram, TUNNEL_HEADERS_LEN)
        }
    };
    let length = datagram.len().saturating_sub(TUNNEL_HEADERS_LEN) + growth;
    Packet { bytes: datagram.to_vec(), frame_len: frame_len(length) + rate.overhead, lane }
}

/// Adds a packet to the last batch if one system call can send them together, and otherwise begins a batch.
fn append(batches: &mut Vec<Released>, gateway: SocketAddrV4, packet: Packet) {
    let is_own = packet.lane == Lane::Own;
    if !is_own
        && let Some(Released::Data(batch)) = batches.last_mut()
        && continues(batch, gateway, &packet.bytes)
    {
        batch.payloads.extend_from_slice(&packet.bytes);
        return;
    }

    let batch = Outgoing::single(gateway, packet.bytes);
    batches.push(if is_own { Released::Messages(batch) } else { Released::Data(batch) });
}

/// Whether a datagram is for the client of a batch, and fits behind its last payload.
fn continues(batch: &Outgoing, gateway: SocketAddrV4, datagram: &[u8]) -> bool {
    let is_same_client =
        batch.gateway == gateway && batch.payloads.get(..TUNNEL_HEADERS_LEN) == datagram.get(..TUNNEL_HEADERS_LEN);
    is_same_client && batch.can_append(datagram.len())
}

#[cfg(test)]
mod tests;
