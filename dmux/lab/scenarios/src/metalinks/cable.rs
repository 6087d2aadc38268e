//! For `--from-hosts`, the port of the LAN's Ethernet switch towards the gateway, with 802.1p: it sends at the link's rate, the highest PCP first.

use std::time::Duration;

use dmux_softswitch::pipeline::MAX_PRIORITIES;
use dmux_softswitch::pipeline::queue::{PortQueues, QueueConfig};
use dmux_wire::Ethernet;

use super::FRAME_OVERHEAD;

/// Frames in each queue.
const DEPTH: usize = 128;

pub struct PriorityCable(PortQueues<Vec<u8>>);

impl PriorityCable {
    /// `rate` is in bit/s.
    pub fn new(rate: u64) -> Self {
        let config = QueueConfig { link_bits_per_second: Some(rate), depth: DEPTH, ..QueueConfig::default() };
        Self(PortQueues::new(config, MAX_PRIORITIES))
    }

    /// Passes the frames that have left by now to `deliver`, then queues or drops this one.
    pub fn offer(&mut self, now: Duration, frame: &[u8], mut deliver: impl FnMut(&[u8])) {
        let now = now.as_nanos() as u64;
        while let Some(sent) = self.0.pop(now) {
            self.0.sent((sent.item.len() + FRAME_OVERHEAD) as u64);
            deliver(&sent.item);
        }

        let pcp = Ethernet::parse(frame).ok().and_then(|(header, _)| header.vlan).map_or(0, |vlan| vlan.pcp);
        self.0.push(frame.to_vec(), pcp, now);
    }
}
