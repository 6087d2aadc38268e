//! Addresses and routes of the client's device, from router advertisements (RFC 4862), independent of the host's
//! settings for its other interfaces.
//!
//! | route | purpose |
//! | --- | --- |
//! | default | new connections, if the host has no other IPv6 connectivity |
//! | default, from the client's own prefix | its connections, also when the network gets IPv6 |
//! | configured prefixes | sites that are preferred here |
//!
//! All of them are withdrawn while the router is unreachable, so that programs use IPv4 at once.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::time::Duration;

use super::router_advertisements::RouterAdvertisement;
use super::stable_address::stable_address;

/// Metric of the default routes. Those of other interfaces are preferred (Linux: 1024).
const DEFAULT_METRIC: u32 = 2048;
/// Metric of configured prefixes, which are preferred to the same prefixes elsewhere.
const PREFIX_METRIC: u32 = 512;
/// Maximum number of addresses: those of the current router, and of earlier ones until they expire.
const MAX_ADDRESSES: usize = 8;
/// Length of a client's prefix.
pub(super) const CLIENT_PREFIX: u8 = 64;

/// A route through the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    /// Destination prefix and its length.
    pub(super) destination: (Ipv6Addr, u8),
    /// Only for packets from this /64.
    pub(super) source: Option<Ipv6Addr>,
    pub(super) metric: u32,
}

/// A change of the device's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Assigns an address, or changes its lifetimes.
    SetAddress {
        address: Ipv6Addr,
        valid_s: u32,
        preferred_s: u32,
        is_new: bool,
    },
    RemoveAddress(Ipv6Addr),
    /// Adds a route, which may exist.
    AddRoute(Route),
    RemoveRoute(Route),
    /// The link's MTU.
    SetMtu(u32),
}

/// An assigned address.
#[derive(Debug)]
struct Assigned {
    address: Ipv6Addr,
    valid_until: Duration,
    preferred_until: Duration,
}

/// The device's configuration. Pure.
#[derive(Debug)]
pub(super) struct Autoconfiguration {
    /// Secret of the stable addresses.
    secret: Ipv6Addr,
    /// Prefixes that are routed to the device in addition to the default route.
    prefixes: Vec<(Ipv6Addr, u8)>,
    has_default_route: bool,
    assigned: Vec<Assigned>,
    /// End of the router's lifetime as a default router.
    router_until: Duration,
    /// The last advertised MTU.
    mtu: Option<u32>,
    /// Routes that the kernel has.
    routes: BTreeSet<Route>,
}

impl Autoconfiguration {
    pub(super) fn new(secret: Ipv6Addr, prefixes: Vec<(Ipv6Addr, u8)>) -> Self {
        Self {
            secret,
            prefixes,
            has_default_route: true,
            assigned: Vec::new(),
            router_until: Duration::ZERO,
            mtu: None,
            routes: BTreeSet::new(),
        }
    }

    /// Routes only the configured prefixes.
    pub(super) fn without_default_route(&mut self) {
        self.has_default_route = false;
    }

    /// Handles an advertisement. Existing addresses and routes are set again, because another program may have removed
    /// them.
    pub(super) fn advertised(&mut self, now: Duration, advertisement: &RouterAdvertisement) -> Vec<Change> {
        let mut changes: Vec<_> = advertisement.mtu.map(Change::SetMtu).into_iter().collect();
        self.mtu = advertisement.mtu.or(self.mtu);
        self.assigned.retain(|assigned| assigned.valid_until > now);
        for prefix in &advertisement.prefixes {
            let network = prefix.address;
            if network.is_unicast_link_local() || network.is_multicast() || network.to_bits() >> 64 == 0 {
                continue;
            }
            let address = stable_address(self.secret, network);
            let at = self.assigned.iter().position(|assigned| assigned.address == address);
            // A router withdraws an address by a lifetime of 0. Advertisements come through the tunnel only, so the
            // two hours that RFC 4862 §5.5.3 adds against forged ones protect nothing.
            if prefix.valid_s == 0 {
                if let Some(at) = at {
                    self.assigned.remove(at);
                    changes.push(Change::RemoveAddress(address));
                }
                continue;
            }
            let valid_s = prefix.valid_s;
            let preferred_s = prefix.preferred_s.min(valid_s);
            let after = |seconds: u32| now + Duration::from_secs(seconds.into());
            let assigned = Assigned { address, valid_until: after(valid_s), preferred_until: after(preferred_s) };
            match at {
                Some(at) => self.assigned[at] = assigned,
                None if self.assigned.len() < MAX_ADDRESSES => self.assigned.push(assigned),
                None => continue,
            }
            changes.push(Change::SetAddress { address, valid_s, preferred_s, is_new: at.is_none() });
        }
        self.router_until = now + Duration::from_secs(advertisement.lifetime_s.into());
        changes.extend(self.routes.iter().copied().map(Change::AddRoute));
        changes
    }

    /// All that the kernel should have: the addresses with their remaining lifetimes, the routes, and at last the MTU.
    pub(super) fn current(&self, now: Duration) -> Vec<Change> {
        let left = |until: Duration| u32::try_from(until.saturating_sub(now).as_secs()).unwrap_or(u32::MAX);
        let valid = self.assigned.iter().filter(|assigned| left(assigned.valid_until) > 0);
        let addresses = valid.map(|assigned| Change::SetAddress {
            address: assigned.address,
            valid_s: left(assigned.valid_until),
            preferred_s: left(assigned.preferred_until),
            is_new: false,
        });
        addresses.chain(self.routes.iter().copied().map(Change::AddRoute)).chain(self.mtu.map(Change::SetMtu)).collect()
    }

    /// Whether there is an address. Until then, only an advertisement shows that the router serves this client, because
    /// MTU probes also return without one.
    pub(super) fn has_address(&self, now: Duration) -> bool {
        self.assigned.iter().any(|assigned| now < assigned.valid_until)
    }

    /// The changes of routes that are due.
    pub(super) fn update_routes(&mut self, now: Duration, is_reachable: bool) -> Vec<Change> {
        let wanted = if is_reachable && now < self.router_until { self.routes_at(now) } else { BTreeSet::new() };
        let removed = self.routes.difference(&wanted).copied().map(Change::RemoveRoute);
        let changes = removed.chain(wanted.difference(&self.routes).copied().map(Change::AddRoute)).collect();
        self.routes = wanted;
        changes
    }

    fn routes_at(&self, now: Duration) -> BTreeSet<Route> {
        let own = self.assigned.iter().filter(|assigned| assigned.valid_until > now).map(|assigned| assigned.address);
        let sources: Vec<_> = own.map(|own| Ipv6Addr::from_bits(own.to_bits() >> 64 << 64)).collect();
        if sources.is_empty() {
            return BTreeSet::new();
        }
        let prefixes =
            self.prefixes.iter().map(|prefix| Route { destination: *prefix, source: None, metric: PREFIX_METRIC });
        let default = |source| Route { destination: (Ipv6Addr::UNSPECIFIED, 0), source, metric: DEFAULT_METRIC };
        // Linux looks up a second time with a source address when there is no route without one. So with a default
        // route from the client's prefix, all destinations would be routed here.
        let defaults = [None].into_iter().chain(sources.into_iter().map(Some)).map(default);
        prefixes.chain(defaults.filter(|_| self.has_default_route)).collect()
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::ndp::Prefix;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SECRET: Ipv6Addr = Ipv6Addr::new(1, 2, 3, 4, 5, 6, 7, 8);

    fn network(subnet: u16) -> Ipv6Addr {
        Ipv6Addr::new(0x2001, 0xdb8, 7, subnet, 0, 0, 0, 0)
    }

    fn own(subnet: u16) -> Ipv6Addr {
        stable_address(SECRET, network(subnet))
    }

    /// An advertisement of prefixes with these valid lifetimes.
    fn advertisement(prefixes: &[(u16, u32)]) -> RouterAdvertisement {
        let prefix =
            |(subnet, valid_s): &(u16, u32)| Prefix { address: network(*subnet), valid_s: *valid_s, preferred_s: 1800 };
        RouterAdvertisement {
            lifetime_s: 1800,
            mtu: None,
            prefixes: prefixes.iter().map(prefix).collect(),
            has_duplicate: false,
            takes_ecn: false,
        }
    }

    fn default_route(source: Option<Ipv6Addr>) -> Route {
        Route { destination: (Ipv6Addr::UNSPECIFIED, 0), source, metric: 2048 }
    }

    #[test]
    fn an_advertisement_assigns_an_address_and_two_default_routes() {
        let mut device = Autoconfiguration::new(SECRET, Vec::new());
        assert_eq!(device.update_routes(SECOND, true), [], "there is no address yet");
        assert!(!device.has_address(SECOND));
        let set = |is_new| Change::SetAddress { address: own(9), valid_s: 3600, preferred_s: 1800, is_new };
        let advertised = RouterAdvertisement { mtu: Some(1400), ..advertisement(&[(9, 3600)]) };
        assert_eq!(device.advertised(SECOND, &advertised), [Change::SetMtu(1400), set(true)]);
        assert!(device.has_address(3600 * SECOND) && !device.has_address(3601 * SECOND));
        let routes = [default_route(None), default_route(Some(network(9)))].map(Change::AddRoute);
        assert_eq!(device.update_routes(SECOND, true), routes);
        assert_eq!(device.update_routes(SECOND, true), []);
        // The next advertisement sets all of it again.
        let again = [&[set(false)][..], &routes].concat();
        assert_eq!(device.advertised(2 * SECOND, &advertisement(&[(9, 3600)])), again);
    }

    #[test]
    fn a_repair_extends_no_lifetime_and_restores_no_withdrawn_route() {
        let mut device = Autoconfiguration::new(SECRET, Vec::new());
        device.advertised(Duration::ZERO, &RouterAdvertisement { mtu: Some(1400), ..advertisement(&[(9, 3600)]) });
        let routes = device.update_routes(Duration::ZERO, true);
        let set = |valid_s, preferred_s| Change::SetAddress { address: own(9), valid_s, preferred_s, is_new: false };
        assert_eq!(device.current(600 * SECOND), [set(3000, 1200), routes[0], routes[1], Change::SetMtu(1400)]);
        device.update_routes(700 * SECOND, false);
        assert_eq!(device.current(3000 * SECOND), [set(600, 0), Change::SetMtu(1400)]);
        assert_eq!(device.current(3600 * SECOND), [Change::SetMtu(1400)]);
    }

    #[test]
    fn an_unreachable_or_expired_router_has_no_routes() {
        let mut device = Autoconfiguration::new(SECRET, vec![(network(0), 48)]);
        device.advertised(Duration::ZERO, &advertisement(&[(9, 3600)]));
        assert_eq!(device.update_routes(SECOND, true).len(), 3);
        let removed = device.update_routes(2 * SECOND, false);
        assert!(removed.len() == 3 && removed.iter().all(|change| matches!(change, Change::RemoveRoute(_))));
        assert_eq!(device.update_routes(3 * SECOND, true).len(), 3);
        assert_eq!(device.update_routes(1800 * SECOND, true), removed);
    }

    #[test]
    fn without_a_default_route_only_the_configured_prefixes_are_routed() {
        let mut device = Autoconfiguration::new(SECRET, vec![(network(0), 48)]);
        device.without_default_route();
        device.advertised(Duration::ZERO, &advertisement(&[(9, 3600)]));
        let route = Route { destination: (network(0), 48), source: None, metric: 512 };
        assert_eq!(device.update_routes(SECOND, true), [Change::AddRoute(route)]);
    }

    #[test]
    fn a_withdrawn_address_is_removed_at_once() {
        let mut device = Autoconfiguration::new(SECRET, Vec::new());
        device.advertised(Duration::ZERO, &advertisement(&[(9, 3600)]));
        device.update_routes(Duration::ZERO, true);
        let changes = device.advertised(SECOND, &advertisement(&[(8, 3600), (9, 0), (7, 0)]));
        assert!(changes.contains(&Change::RemoveAddress(own(9))) && !changes.contains(&Change::RemoveAddress(own(7))));
        let [removed, added] = [network(9), network(8)].map(|network| default_route(Some(network)));
        assert_eq!(device.update_routes(SECOND, true), [Change::RemoveRoute(removed), Change::AddRoute(added)]);
    }

    #[test]
    fn prefixes_without_clients_and_too_many_prefixes_are_ignored() {
        let mut device = Autoconfiguration::new(SECRET, Vec::new());
        let mut advertised = advertisement(&[(1, 60); 3]);
        for (prefix, upper) in advertised.prefixes.iter_mut().zip([0xfe80, 0xff02, 0]) {
            prefix.address = Ipv6Addr::new(upper, 0, 0, 0, 0, 0, 0, 0);
        }
        assert_eq!(device.advertised(SECOND, &advertised), []);
        let many: Vec<_> = (1..20).map(|subnet| (subnet, 60)).collect();
        assert_eq!(device.advertised(SECOND, &advertisement(&many)).len(), MAX_ADDRESSES);
        assert_eq!(device.advertised(61 * SECOND, &advertisement(&many)).len(), MAX_ADDRESSES, "the others expired");
    }
}
