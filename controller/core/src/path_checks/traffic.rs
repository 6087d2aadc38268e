//! Finds the routers that may have failed, from the switch's counters of their packets in both directions. Counting
//! does not slow the packets, and every kind of switch supports it. The controller reads the counters at the
//! [`Traffic::interval`].
//!
//! A router that has got packets from clients, and has returned none, may have failed. The caller then checks it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::RegistrationKey;

/// Interval between readings while clients send, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(80);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval for each router, which limits the readings to 1,600 counters a second.
const INTERVAL_PER_ROUTER: Duration = Duration::from_micros(1_250);
/// Time without packets of clients after which the gateway is idle.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// Numbers of packets to a router and from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RouterPackets {
    pub sent: u64,
    pub returned: u64,
}

/// One reading of the counters of all routers.
pub type RouterCounters = BTreeMap<RegistrationKey, RouterPackets>;

/// The last reading.
#[derive(Debug, Default)]
pub struct Traffic {
    last: RouterCounters,
    /// The gateway counts as busy until then, because clients have sent packets.
    busy_until: Duration,
}

impl Traffic {
    /// Returns the routers that have got packets since the last reading, each with whether it has returned any.
    pub fn on_reading(&mut self, now: Duration, reading: RouterCounters) -> Vec<(RegistrationKey, bool)> {
        let mut used = Vec::new();
        for (key, packets) in &reading {
            let before = self.last.get(key).copied().unwrap_or_default();
            if packets.sent != before.sent {
                let has_returned_any = packets.returned != before.returned;
                used.push((*key, has_returned_any));
            }
        }

        if !used.is_empty() {
            self.busy_until = now + IDLE_AFTER;
        }
        self.last = reading;
        used
    }

    /// Time between two readings of this many routers.
    pub fn interval(&self, now: Duration, routers: usize) -> Duration {
        let usual = if now < self.busy_until { BUSY_INTERVAL } else { IDLE_INTERVAL };
        usual.max(INTERVAL_PER_ROUTER.saturating_mul(u32::try_from(routers).unwrap_or(u32::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::ProtocolId;

    use super::*;

    #[test]
    fn readings_are_frequent_only_while_clients_send() {
        let key = RegistrationKey { protocol: ProtocolId(41), router: "203.0.113.1:4000".parse().unwrap() };
        let mut traffic = Traffic::default();
        let mut read =
            |sent, returned| traffic.on_reading(Duration::ZERO, [(key, RouterPackets { sent, returned })].into());
        assert_eq!(read(0, 0), []);
        assert_eq!(read(2, 1), [(key, true)]);
        assert_eq!(read(3, 1), [(key, false)]);
        assert_eq!(read(3, 2), []);
        assert_eq!(traffic.interval(IDLE_AFTER / 2, 64), BUSY_INTERVAL);
        assert_eq!(traffic.interval(IDLE_AFTER / 2, 640), 10 * BUSY_INTERVAL);
        assert_eq!(traffic.interval(IDLE_AFTER, 64), IDLE_INTERVAL);
    }
}
