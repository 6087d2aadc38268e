//! The flows that the agent has seen, by which it knows an answer from an unsolicited packet.
//!
//! The agent's core notes each permitted packet here, and looks up the reverse flow of later ones. The table has two
//! generations: when the new one is full, it replaces the old one. So it stays bounded without a scan for old entries.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::internal::Tcp;
use dmux_wire::internal::ip_packet::{Content, Flow, Packet};
use dmux_wire::ipv4::TCP;

/// Flows in one generation. A flow is kept until at least this many others have had a packet after its last one.
pub(super) const GENERATION: usize = 100_000;
/// Idle times after which a flow ends, as in the switch (RFC 5382 and RFC 4787).
const TCP_TIMEOUT: Duration = Duration::from_mins(124);
pub(super) const UDP_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug, Clone, Copy)]
struct Entry {
    entrance: Ipv4Addr,
    last_packet: Duration,
}

/// A bounded table of flows, each with its *entrance*: the machine at which it has entered the network, and through
/// which its answers must leave. That machine is named by its address inside the tunnels.
#[derive(Debug, Default)]
pub(super) struct Flows {
    new: HashMap<Flow, Entry>,
    old: HashMap<Flow, Entry>,
}

impl Flows {
    /// Notes a packet that may be answered.
    pub fn on_request(&mut self, now: Duration, packet: &Packet<'_>, entrance: Ipv4Addr) {
        let invites_answers = match packet.content {
            // Any host responds to a stray segment with a reset, which must not open the way to that host.
            Content::Tcp(header) => !header.has(Tcp::RST),
            Content::Udp | Content::Other => true,
            Content::IcmpError(_) | Content::Tunnel | Content::LaterFragment => false,
        };
        if invites_answers {
            self.insert(now, packet.flow, entrance);
        }
    }

    /// Keeps the flow alive that a permitted packet answers.
    pub fn on_answer(&mut self, now: Duration, packet: &Packet<'_>, entrance: Ipv4Addr) {
        let Some(flow) = packet.answered_flow() else { return };
        self.insert(now, flow, entrance);
        // The later fragments of this answer have no ports.
        if packet.is_fragment {
            self.insert(now, flow.with_ports(0, 0), entrance);
        }
    }

    /// The entrance of a flow. `None` if the flow is unknown or has ended.
    pub fn entrance(&self, now: Duration, flow: Flow) -> Option<Ipv4Addr> {
        let entry = self.new.get(&flow).or_else(|| self.old.get(&flow))?;
        let timeout = if flow.protocol == TCP { TCP_TIMEOUT } else { UDP_TIMEOUT };
        if now < entry.last_packet + timeout { Some(entry.entrance) } else { None }
    }

    fn insert(&mut self, now: Duration, flow: Flow, entrance: Ipv4Addr) {
        if self.new.len() >= GENERATION {
            self.old = std::mem::take(&mut self.new);
        }
        self.new.insert(flow, Entry { entrance, last_packet: now });
    }
}
