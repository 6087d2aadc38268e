//! Pending `Probe` calls of the operator API.
//!
//! Such a call sends a packet through the switch as if it came from a client at the gateway's own address. Each call
//! has a source port of its own. The answer, or the report of a drop, is punted to the actor, which finds the call by
//! that port.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Instant;

use dmux_wire::internal::DropReason;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maximum number of pending probes. Each has its own port.
pub(crate) const MAX_PROBES: u16 = 64;
/// The first port of their range.
const FIRST_PORT: u16 = 0xc000;

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// The router answered.
    Returned {
        /// The address under which the router is registered.
        router: SocketAddrV4,
        /// The TTL of the router's datagram.
        ttl: u8,
        /// The encapsulated packet.
        packet: Vec<u8>,
    },
    /// The switch dropped the probe and reported why.
    Dropped(DropReason),
}

/// Pending probes by source port. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Probes {
    waiting: Arc<Mutex<PendingProbes>>,
}

#[derive(Debug, Default)]
struct PendingProbes {
    /// The port that was reserved last, as an offset from [`FIRST_PORT`].
    last_offset: u16,
    /// The receiver gets the result and the time of its arrival.
    by_port: BTreeMap<u16, oneshot::Sender<(ProbeResult, Instant)>>,
}

impl Probes {
    /// Delivers the result of the probe from `port`, if it is still pending.
    pub(crate) fn deliver(&self, port: u16, result: ProbeResult) {
        let waiter = self.waiting.lock().by_port.remove(&port);
        if let Some(waiter) = waiter {
            // The receiver may have been dropped.
            let _ = waiter.send((result, Instant::now()));
        }
    }

    /// Reserves a port, the least recently used first, and returns it with the receiver of the result. `None` when all
    /// are in use.
    pub(crate) fn reserve_port(&self) -> Option<(u16, oneshot::Receiver<(ProbeResult, Instant)>)> {
        let mut waiting = self.waiting.lock();
        // Cancelled probes have left their ports behind.
        waiting.by_port.retain(|_, waiter| !waiter.is_closed());

        // The ports are used in turn, so that a late answer to one call does not reach the next.
        let after = waiting.last_offset;
        let port = (1..=MAX_PROBES)
            .map(|step| FIRST_PORT + (after + step) % MAX_PROBES)
            .find(|port| !waiting.by_port.contains_key(port))?;
        waiting.last_offset = port - FIRST_PORT;
        let (waiter, result) = oneshot::channel();
        waiting.by_port.insert(port, waiter);
        Some((port, result))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_probe_has_its_own_port_and_receives_only_its_result() {
        let probes = Probes::default();
        let mut open: Vec<_> = (0..MAX_PROBES).map(|_| probes.reserve_port().expect("a port")).collect();
        assert!(probes.reserve_port().is_none(), "all are in use");
        let dropped = ProbeResult::Dropped(DropReason::NoRoute);
        let (port, mut result) = open.remove(7);
        probes.deliver(port, dropped.clone());
        assert_eq!(result.try_recv().map(|(result, _)| result), Ok(dropped.clone()));
        probes.deliver(port, dropped);
        let (again, _) = probes.reserve_port().expect("the port is free again");
        assert_eq!(again, port);
        open.clear();
        let (next, _) = probes.reserve_port().expect("who gave up left its port");
        assert_ne!(next, again, "the one that was used last rests");
    }
}
