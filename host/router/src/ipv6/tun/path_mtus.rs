//! Path MTUs of a router's clients and gateways, as far as they are smaller than the MTU of its TUN device.
//!
//! The device has one MTU for all clients, so the kernel cannot report a lower one for a single client. `tun.rs` looks
//! up the path's MTU here, and sends the ICMPv6 error "packet too big" itself.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_mechanisms::RateLimiter;

use crate::ipv6::prefix::SubnetNumber;

/// Lifetime of a path MTU (RFC 8201 §4). Clients repeat their reports every minute.
const LIFETIME: Duration = Duration::from_secs(600);
/// Maximum number of errors per second (RFC 4443 §2.4 f). Each sender needs one in ten minutes.
const MAX_ERRORS: u32 = 1000;

/// The known path MTUs. Pure.
#[derive(Debug, Default)]
pub(super) struct PathMtus {
    /// By the client's subnet.
    clients: Reported<SubnetNumber>,
    /// From this router to each gateway.
    gateways: Reported<SocketAddrV4>,
    errors: RateLimiter,
}

impl PathMtus {
    /// Records a client's report.
    pub(super) fn set_for_client(&mut self, now: Duration, subnet: SubnetNumber, mtu: u16) {
        self.clients.insert(now, subnet, mtu);
    }

    /// Records the MTU that the kernel has named when it refused a datagram to a gateway. Returns whether it is new.
    pub(super) fn set_for_gateway(&mut self, now: Duration, gateway: SocketAddrV4, mtu: u16) -> bool {
        self.gateways.insert(now, gateway, mtu)
    }

    /// The MTU of the path to a client over a gateway; at least [`MIN_PROBE`], which bounds the number of fragments.
    pub(super) fn to_client(&self, now: Duration, subnet: Option<SubnetNumber>, gateway: SocketAddrV4) -> u16 {
        let client = subnet.map_or(u16::MAX, |subnet| self.clients.get(now, &subnet));
        client.min(self.gateways.get(now, &gateway)).max(MIN_PROBE)
    }

    /// Whether another error may be sent now.
    pub(super) fn may_send_error(&mut self, now: Duration) -> bool {
        self.errors.admits_one(now, MAX_ERRORS)
    }
}

/// Path MTUs with the time of their last report.
#[derive(Debug)]
struct Reported<K> {
    mtus: HashMap<K, Report>,
    /// Time of the next removal of expired ones.
    cleanup: Duration,
}

#[derive(Debug)]
struct Report {
    mtu: u16,
    at: Duration,
}

impl Report {
    fn is_valid(&self, now: Duration) -> bool {
        now.saturating_sub(self.at) < LIFETIME
    }
}

impl<K> Default for Reported<K> {
    fn default() -> Self {
        Self { mtus: HashMap::new(), cleanup: Duration::ZERO }
    }
}

impl<K: Eq + Hash> Reported<K> {
    /// Returns whether the MTU differs from the stored one.
    fn insert(&mut self, now: Duration, key: K, mtu: u16) -> bool {
        if now >= self.cleanup {
            self.mtus.retain(|_, report| report.is_valid(now));
            self.cleanup = now + LIFETIME;
        }

        let previous = self.mtus.insert(key, Report { mtu, at: now });
        previous.is_none_or(|previous| previous.mtu != mtu)
    }

    /// `u16::MAX` if there is no valid report.
    fn get(&self, now: Duration, key: &K) -> u16 {
        match self.mtus.get(key) {
            Some(report) if report.is_valid(now) => report.mtu,
            _ => u16::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1000);

    #[test]
    fn the_smaller_mtu_of_client_and_gateway_counts_until_it_expires() {
        let [near, far] = ["192.0.2.1:51700", "192.0.2.2:51700"].map(|gateway| gateway.parse().unwrap());
        let mut paths = PathMtus::default();
        paths.set_for_client(NOW, 7, 1420);
        assert!(paths.set_for_gateway(NOW, near, 1400));
        assert!(!paths.set_for_gateway(NOW + LIFETIME / 2, near, 1400));
        let mtus = |paths: &PathMtus, now| {
            [(Some(7), far), (Some(8), far), (None, near)].map(|(c, g)| paths.to_client(now, c, g))
        };
        assert_eq!(mtus(&paths, NOW), [1420, u16::MAX, 1400]);
        assert_eq!(mtus(&paths, NOW + LIFETIME), [u16::MAX, u16::MAX, 1400]);
        assert_eq!(paths.to_client(NOW, Some(7), near), 1400);
        // The client moves to a line that takes more, or very little.
        paths.set_for_client(NOW, 7, 1456);
        assert_eq!(mtus(&paths, NOW)[0], 1456);
        paths.set_for_client(NOW + LIFETIME, 7, 1244);
        assert_eq!(mtus(&paths, NOW + LIFETIME)[0], 1244);
        paths.set_for_client(NOW + 3 * LIFETIME, 9, 1400);
        assert_eq!(paths.clients.mtus.len(), 1, "expired ones are removed");
    }

    #[test]
    fn errors_are_limited_per_second() {
        let mut paths = PathMtus::default();
        let sent = (0..2 * MAX_ERRORS).filter(|_| paths.may_send_error(NOW)).count();
        assert_eq!(sent, MAX_ERRORS as usize);
        assert!(paths.may_send_error(NOW + Duration::from_secs(1)));
    }
}
