//! The reactions of an [`EndpointCore`] to changes that `lan.rs` observes: the host is plugged in, wakes up or gets
//! another NIC, or the gateway's controller stops answering while its switch still forwards.
//!
//! A *metalink* is a leased link to the gateway, and its packets are *metaframes*. Each [`Connection`] holds at most
//! one, and `n` is a connection's index. A *discovery* is the broadcast by which the endpoint finds its gateway.

use std::time::Duration;

use dmux_wire::{MacAddr, SUBSTRATE_LEN};

use super::{Action, Connection, EndpointCore, Now, State};

/// Duration of the frequent discoveries after a change. A port of an Ethernet switch with the spanning tree protocol
/// forwards after 30 to 50 s.
const FREQUENT_DISCOVERY_TIME: Duration = Duration::from_secs(60);

impl EndpointCore {
    /// The endpoint's present MAC address.
    pub(crate) fn mac(&self) -> MacAddr {
        self.config.mac
    }

    /// Discovers and renews at once, and ends all pauses. The endpoint has been away, so it may be at another port, and
    /// its leases may have ended.
    pub(crate) fn reconnect(&mut self, now: Now) -> Vec<Action> {
        let mut out = Vec::new();
        if !self.is_running() {
            return out;
        }

        self.expire_leases(now, &mut out);

        self.failed_attempts = 0;
        self.frequent_discovery_until = now.mono + FREQUENT_DISCOVERY_TIME;
        self.discover(now, &mut out);
        self.for_each_connection(now, &mut out, Connection::reconnect);
        out
    }

    /// Continues with another MAC address. The gateway takes it for another endpoint, so the metalinks end.
    pub(crate) fn change_mac(&mut self, now: Now, mac: MacAddr) -> Vec<Action> {
        let mut out = Vec::new();
        self.for_each_connection(now, &mut out, Connection::abandon);
        self.config.mac = mac;

        out.extend(self.reconnect(now));
        out
    }

    /// Limits metaframes to what an interface with this MTU sends.
    pub(crate) fn set_interface_mtu(&mut self, mtu: u32) {
        let longest = mtu.saturating_sub(SUBSTRATE_LEN as u32);
        self.port_mtu = u16::try_from(longest).unwrap_or(u16::MAX);
    }

    /// Whether the gateway owes connection `n` the answer to a renewal or a check.
    pub(crate) fn awaits_renewal(&self, n: usize) -> bool {
        self.connections.get(n).is_some_and(Connection::awaits_renewal)
    }

    /// Keeps the metalink of connection `n` for some more seconds if no controller answers its renewal. The caller must
    /// repeat this as long as the metalink is of use.
    pub(crate) fn extend_unanswered_lease(&mut self, now: Duration, n: usize) {
        // The endpoint waits only after an answer that keeps it from attaching. So a controller is there, and will end
        // the lease.
        let is_refused = matches!(self.state, State::Waiting { .. });
        if !is_refused && let Some(connection) = self.connections.get_mut(n) {
            connection.extend_unanswered_lease(now);
        }
    }
}
