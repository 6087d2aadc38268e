//! The queue in front of a *metalink*, a link with a reserved rate between a host and a gateway. It is short, fair, and
//! drained at that rate. It does no IO, and gets the time from its caller.
//!
//! Endpoints have one for the packets that they send (`lan.rs`), and protocol routers have one for each metalink that
//! they send to (`host/router/src/pacing/`). So the gateway's meters, which can only drop, see no excess from either
//! side.
//!
//! ```text
//!            ┌─ dmux's own messages ─────────────────────── first ─┐
//!  push ──▶ ─┼─ a flow that has just begun ─── CoDel ─┐            ├─▶ pacer ──▶ pop
//!            └─ flows with a backlog, in turn ─ CoDel ─┴─ then ────┘
//! ```
//!
//! The scheduling of flows is that of FQ-CoDel (RFC 8290). *Own* messages are those of dmux itself, such as keepalives
//! and handshakes; all other packets are *data*.

mod codel;
mod pacer;
mod packet;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use codel::{Codel, Verdict};
pub(crate) use pacer::Pacer;
pub use packet::{FlowId, Lane, Packet, frame_len};

/// The longest frame of a metalink on a LAN with the usual MTU, bytes.
const FULL_FRAME: usize = 1518;
/// Bytes that a flow may send in its turn.
const QUANTUM: isize = FULL_FRAME as isize;
/// Delay that a flow may keep up. It is more than CoDel's usual 5 ms, so that CUBIC still fills the link after a loss.
const TARGET_DELAY: Duration = Duration::from_millis(15);
/// On slow links the target is the time of this many bytes, because TCP needs several packets in flight to repair a
/// loss.
const MIN_TARGET_BYTES: usize = 4 * FULL_FRAME;
/// The longest backlog, as the time in which it drains. Only a sender that ignores losses reaches it for long.
const MAX_DELAY: Duration = Duration::from_millis(400);
/// Bounds of the backlog, bytes: TCP's initial window fits on the slowest link, and fast links take bounded memory.
const MIN_BACKLOG: usize = 10 * FULL_FRAME;
const MAX_BACKLOG: usize = 8 << 20;
/// Backlog of own messages that precedes the data, bytes: a round of MTU probes, and a handshake.
const MAX_OWN_BACKLOG: usize = 16 * FULL_FRAME;
/// Flows with packets in the queue. Further ones share [`FlowId::SHARED`].
const MAX_FLOWS: usize = 1024;
/// An overflow drops one more packet for this many flows, so that the search for the longest flow is rare.
const FLOWS_PER_DROP: usize = 16;

/// A queue that is drained at a rate.
#[derive(Debug, Default)]
pub struct FairQueue {
    pacer: Pacer,
    own: Fifo,
    /// Each flow is in exactly one of the two lists below.
    flows: BTreeMap<FlowId, Flow>,
    new_flows: VecDeque<FlowId>,
    old_flows: VecDeque<FlowId>,
    /// Backlog of all flows, bytes.
    data_bytes: usize,
    dropped: u64,
}

#[derive(Debug, Default)]
struct Flow {
    waiting: Fifo,
    /// Bytes that the flow may still send in its turn.
    deficit: isize,
    codel: Codel,
}

/// Packets in the order of their arrival, each with the time of it.
#[derive(Debug, Default)]
struct Fifo {
    packets: VecDeque<(Duration, Packet)>,
    bytes: usize,
}

impl Fifo {
    fn push(&mut self, now: Duration, packet: Packet) {
        self.bytes += packet.frame_len;
        self.packets.push_back((now, packet));
    }

    fn pop(&mut self) -> Option<(Duration, Packet)> {
        let (arrived, packet) = self.packets.pop_front()?;
        self.bytes -= packet.frame_len;
        Some((arrived, packet))
    }
}

impl FairQueue {
    /// Sets the rate, bit/s. With 0, nothing leaves the queue.
    pub fn set_rate(&mut self, rate: u64) {
        self.pacer.set_rate(rate);
    }

    /// Queues a packet. If the queue overflows, the longest flow loses its oldest packets.
    pub fn push(&mut self, now: Duration, packet: Packet) {
        let flow = match packet.lane {
            Lane::Own if self.own_lane_has_room() => return self.own.push(now, packet),
            Lane::Own => FlowId::OWN_EXCESS,
            Lane::Ipv6 { flow, .. } | Lane::Opaque { flow } => flow,
        };

        self.data_bytes += packet.frame_len;
        self.flow_or_new(flow).waiting.push(now, packet);
        self.shrink_to(self.pacer.bytes_in(MAX_DELAY).clamp(MIN_BACKLOG, MAX_BACKLOG));
    }

    /// Whether an own message may precede the data. All that a router returns in direct answer to a packet counts as
    /// own, and some routers answer in bulk. The excess becomes a flow like any other, so that it starves nothing.
    fn own_lane_has_room(&self) -> bool {
        // While an excess waits, later messages join it, so that they do not overtake it.
        let has_excess = self.flows.get(&FlowId::OWN_EXCESS).is_some_and(|excess| excess.waiting.bytes > 0);
        self.own.bytes < MAX_OWN_BACKLOG && !has_excess
    }

    /// The flow with this identifier, which is created if necessary.
    fn flow_or_new(&mut self, id: FlowId) -> &mut Flow {
        let has_room = self.flows.len() < MAX_FLOWS || self.flows.contains_key(&id);
        let id = if has_room { id } else { FlowId::SHARED };
        self.flows.entry(id).or_insert_with(|| {
            self.new_flows.push_back(id);
            Flow { deficit: QUANTUM, ..Flow::default() }
        })
    }

    /// Drops packets of the longest flows until the data's backlog is at most `limit` bytes, or only one packet.
    pub fn shrink_to(&mut self, limit: usize) {
        let batch = 1 + self.flows.len() / FLOWS_PER_DROP;
        while self.data_bytes > limit {
            let Some(longest) = self.flows.values_mut().max_by_key(|flow| flow.waiting.bytes) else { return };
            // A jumbo frame may exceed the limit by itself.
            if longest.waiting.bytes == self.data_bytes && longest.waiting.packets.len() == 1 {
                return;
            }

            // A flow loses at most half of its packets before the longest one is looked up again.
            let half = longest.waiting.packets.len().div_ceil(2);
            for _ in 0..batch.min(half) {
                let Some((_, packet)) = longest.waiting.pop() else { break };
                self.data_bytes -= packet.frame_len;
                self.dropped += 1;
            }
        }
    }

    /// The next packet, if one may be sent now.
    pub fn pop(&mut self, now: Duration) -> Option<Packet> {
        if self.due()? > now {
            return None;
        }

        let packet = match self.own.pop() {
            Some((_, own)) => own,
            None => self.next_of_flows(now)?,
        };
        self.pacer.sent(now, packet.frame_len, self.backlog() > 0);
        Some(packet)
    }

    /// The packet of the flow whose turn it is (RFC 8290 §4.2).
    fn next_of_flows(&mut self, now: Duration) -> Option<Packet> {
        let target = TARGET_DELAY.max(self.pacer.time_of(MIN_TARGET_BYTES));
        loop {
            let is_new = !self.new_flows.is_empty();
            let list = if is_new { &mut self.new_flows } else { &mut self.old_flows };
            let id = *list.front()?;
            let flow = self.flows.get_mut(&id)?;

            if flow.deficit <= 0 {
                flow.deficit += QUANTUM;
                list.pop_front();
                self.old_flows.push_back(id);
                continue;
            }

            let Some((arrived, mut packet)) = flow.waiting.pop() else {
                list.pop_front();
                if is_new {
                    // A flow that came back as a new one at once could starve the old flows.
                    self.old_flows.push_back(id);
                } else {
                    self.flows.remove(&id);
                }
                continue;
            };
            self.data_bytes -= packet.frame_len;

            // A flow's last packet has waited for other flows, so its sender has nothing to reduce.
            let is_late = now.saturating_sub(arrived) > target && flow.waiting.bytes > 0;
            // The sender learns of congestion by an ECN mark, or by the loss of a packet that cannot carry one.
            if flow.codel.judge(now, is_late) == Verdict::Congested && !packet.mark_congestion() {
                self.dropped += 1;
                continue;
            }
            flow.deficit -= packet.frame_len.cast_signed();
            return Some(packet);
        }
    }

    /// Time at which the next packet may be sent; `None` if the queue is empty or the rate is 0.
    pub fn due(&self) -> Option<Duration> {
        if self.backlog() == 0 { None } else { self.pacer.due() }
    }

    /// Whether the queue is empty and the time of its last packet at the rate has passed. A new queue could then
    /// replace it without exceeding the rate.
    pub fn is_idle(&self, now: Duration) -> bool {
        self.backlog() == 0 && self.pacer.is_idle(now)
    }

    /// Bytes that wait.
    pub fn backlog(&self) -> usize {
        self.own.bytes + self.data_bytes
    }

    /// Packets that were dropped since the start.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Empties the queue, because its metalink has ended. Returns the data, which may take another path. dmux's own
    /// messages are about this path, and are discarded.
    pub(crate) fn take_data(&mut self) -> Vec<Packet> {
        let flows = std::mem::take(&mut self.flows);
        self.new_flows.clear();
        self.old_flows.clear();
        self.own = Fifo::default();
        self.data_bytes = 0;

        let packets = flows.into_values().flat_map(|flow| flow.waiting.packets).map(|(_, packet)| packet);
        packets.filter(|packet| packet.lane != Lane::Own).collect()
    }
}

#[cfg(test)]
mod tests;
