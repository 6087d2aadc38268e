//! Path MTUs of a router's clients and gateways, as far as they are smaller than the device's.
//!
//! The device's MTU is the same for all clients. So the senders of packets for a client with a narrower path get their
//! errors here, not from the kernel.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_mechanisms::RateLimiter;

/// Lifetime of a path MTU (RFC 8201 §4). Clients repeat their reports every minute.
const LIFETIME: Duration = Duration::from_secs(600);
/// Maximum number of errors per second (RFC 4443 §2.4 f). Each sender needs one in ten minutes.
const MAX_ERRORS: u32 = 1000;

/// The known path MTUs. Pure.
#[derive(Debug, Default)]
pub(super) struct PathMtus {
    /// By the client's subnet.
    clients: Reported<u64>,
    /// From this router to each gateway.
    gateways: Reported<SocketAddrV4>,
    errors: RateLimiter,
}

impl PathMtus {
    /// Records a client's report.
    pub(super) fn client(&mut self, now: Duration, subnet: u64, mtu: u16) {
        self.clients.insert(now, subnet, mtu);
    }

    /// Records an error of the kernel. Returns whether the path MTU is new.
    pub(super) fn gateway(&mut self, now: Duration, gateway: SocketAddrV4, mtu: u16) -> bool {
        self.gateways.insert(now, gateway, mtu)
    }

    /// The MTU of the path to a client over a gateway; at least [`MIN_PROBE`], which bounds the number of fragments.
    pub(super) fn to(&self, now: Duration, subnet: Option<u64>, gateway: SocketAddrV4) -> u16 {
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
    mtus: HashMap<K, (Duration, u16)>,
    /// Time of the next removal of expired ones.
    cleanup: Duration,
}

impl<K> Default for Reported<K> {
    fn default() -> Self {
        Self { mtus: HashMap::new(), cleanup: Duration::ZERO }
    }
}

impl<K: Eq + Hash> Reported<K> {
    fn insert(&mut self, now: Duration, key: K, mtu: u16) -> bool {
        if now >= self.cleanup {
            self.mtus.retain(|_, (reported, _)| now.saturating_sub(*reported) < LIFETIME);
            self.cleanup = now + LIFETIME;
        }
        self.mtus.insert(key, (now, mtu)).is_none_or(|(_, before)| before != mtu)
    }

    fn get(&self, now: Duration, key: &K) -> u16 {
        let live = self.mtus.get(key).filter(|(reported, _)| now.saturating_sub(*reported) < LIFETIME);
        live.map_or(u16::MAX, |(_, mtu)| *mtu)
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
        paths.client(NOW, 7, 1420);
        assert!(paths.gateway(NOW, near, 1400));
        assert!(!paths.gateway(NOW + LIFETIME / 2, near, 1400));
        let mtus =
            |paths: &PathMtus, now| [(Some(7), far), (Some(8), far), (None, near)].map(|(c, g)| paths.to(now, c, g));
        assert_eq!(mtus(&paths, NOW), [1420, u16::MAX, 1400]);
        assert_eq!(mtus(&paths, NOW + LIFETIME), [u16::MAX, u16::MAX, 1400]);
        assert_eq!(paths.to(NOW, Some(7), near), 1400);
        // The client moves to a line that takes more, or very little.
        paths.client(NOW, 7, 1456);
        assert_eq!(mtus(&paths, NOW)[0], 1456);
        paths.client(NOW + LIFETIME, 7, 1244);
        assert_eq!(mtus(&paths, NOW + LIFETIME)[0], 1244);
        paths.client(NOW + 3 * LIFETIME, 9, 1400);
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
