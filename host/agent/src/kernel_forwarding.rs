//! Whether the kernel forwards the packets of the agent's TUN device. No IO, no clock.
//!
//! A site sends TCP segments to visitors through that device if it can, because the kernel then takes up to 64 KB at
//! once. A raw socket takes one segment at a time, but needs no forwarding, which a firewall or a container may forbid.
//! So the relay regularly writes a test packet whose route leads back into the device.
//!
//! A *site* is a gateway's machine, *visitors* are the hosts outside the network, and the *relay* is the agent's loop.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_wire::Ipv4;
use dmux_wire::internal::ip_packet::Packet;

use super::drops::DropReason;
use super::packet::SPARE_ADDRESS;

/// An IP protocol for experiments (RFC 3692).
const TEST_PROTOCOL: u8 = 253;
/// Time for which a returned packet counts. One test may get lost in it.
const VALID_FOR: Duration = Duration::from_millis(2500);
/// Interval of tests while they fail, because a firewall may log each.
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// The results of the relay's tests.
#[derive(Debug, Default)]
pub(super) struct KernelForwarding {
    /// Until this time, the last returned packet counts.
    passed_until: Duration,
    /// While the tests fail: the earliest time of the next one.
    next_retry: Duration,
}

impl KernelForwarding {
    /// Whether a test packet has returned recently.
    pub fn has_passed(&self, now: Duration) -> bool {
        now < self.passed_until
    }

    /// To be called every second. Returns whether to write a test packet now, and then counts it as written. While the
    /// tests pass, each call starts one.
    pub fn start_test_if_due(&mut self, now: Duration) -> bool {
        if self.has_passed(now) {
            return true;
        }
        if now < self.next_retry {
            return false;
        }
        // At first the firewall may only lack the agent's rules, which come within a second.
        // `now` counts from the relay's start, so early tests follow each other sooner.
        self.next_retry = now + RETRY_EVERY.min(now / 2);
        true
    }

    /// A test packet, which has the same source as the segments to visitors: `local`, the machine's address. Its
    /// destination is an address of the tunnels' network that no machine has.
    pub fn test_packet(local: Ipv4Addr) -> Result<Vec<u8>, DropReason> {
        Ok(Ipv4::new(local, SPARE_ADDRESS, TEST_PROTOCOL).packet(&[])?)
    }

    /// Notes a passed test if this packet from the kernel is a test packet. Returns whether it was one.
    pub fn note_if_test_packet(&mut self, now: Duration, packet: &Packet<'_>) -> bool {
        let is_test = packet.flow.protocol == TEST_PROTOCOL && packet.flow.destination.ip() == SPARE_ADDRESS;
        if is_test {
            self.passed_until = now + VALID_FOR;
        }
        is_test
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarding_counts_only_while_test_packets_return() {
        let start = Duration::from_secs(100);
        let mut test = KernelForwarding::default();
        assert!(test.start_test_if_due(start) && !test.has_passed(start));
        assert!(!test.start_test_if_due(start + Duration::from_secs(1)), "a failed test is repeated seldom");

        let returned = KernelForwarding::test_packet(Ipv4Addr::new(192, 0, 2, 1)).unwrap();
        assert!(test.note_if_test_packet(start, &Packet::parse(&returned).unwrap()));
        assert!(test.has_passed(start));
        assert!(!test.has_passed(start + VALID_FOR));
    }
}
