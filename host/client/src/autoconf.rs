//! Addresses and routes of the client's device, from router advertisements (RFC 4862), independent of the host's
//! settings for its other interfaces.
//!
//! `ipv6.rs` passes each advertisement to [`Autoconfiguration`], which returns the [`Change`]s that `kernel_config.rs`
//! then makes in the kernel. The device gets one address in each advertised /64, and these routes:
//!
//! | route | purpose |
//! | --- | --- |
//! | default | new connections, if the host has no other IPv6 connectivity |
//! | default, from the client's own prefix | its connections, also when the network gets IPv6 |
//! | configured prefixes | sites that are preferred here |
//!
//! All of them are withdrawn while the router is unreachable, so that applications use IPv4 at once.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_wire::ndp::Prefix;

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
        /// Whether the address was not assigned before. Only the log depends on this.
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

/// The configuration that the device should have. It does no IO, and gets the time from its caller.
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
    /// A device without addresses. `prefixes` are routed to it once it has one.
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
        let mut changes = Vec::new();
        if let Some(mtu) = advertisement.mtu {
            self.mtu = Some(mtu);
            changes.push(Change::SetMtu(mtu));
        }

        // The kernel removes expired addresses by itself.
        self.assigned.retain(|assigned| assigned.valid_until > now);
        for prefix in &advertisement.prefixes {
            if may_hold_addresses(prefix.address) {
                changes.extend(self.update_address(now, prefix));
            }
        }

        self.router_until = now + seconds(advertisement.lifetime_s.into());
        changes.extend(self.routes.iter().copied().map(Change::AddRoute));
        changes
    }

    /// Assigns, renews or removes the device's address in an advertised prefix. Returns the change, if there is one.
    fn update_address(&mut self, now: Duration, prefix: &Prefix) -> Option<Change> {
        let address = stable_address(self.secret, prefix.address);
        let position = self.assigned.iter().position(|assigned| assigned.address == address);

        // A router withdraws an address by a lifetime of 0. Advertisements come through the tunnel only, so the
        // two hours that RFC 4862 §5.5.3 adds against forged ones protect nothing.
        if prefix.valid_s == 0 {
            let position = position?;
            self.assigned.remove(position);
            return Some(Change::RemoveAddress(address));
        }

        let valid_s = prefix.valid_s;
        let preferred_s = prefix.preferred_s.min(valid_s);
        let assigned =
            Assigned { address, valid_until: now + seconds(valid_s), preferred_until: now + seconds(preferred_s) };
        match position {
            Some(position) => self.assigned[position] = assigned,
            None if self.assigned.len() < MAX_ADDRESSES => self.assigned.push(assigned),
            None => return None,
        }
        Some(Change::SetAddress { address, valid_s, preferred_s, is_new: position.is_none() })
    }

    /// All that the kernel should have: the addresses with their remaining lifetimes, the routes, and at last the MTU.
    pub(super) fn current(&self, now: Duration) -> Vec<Change> {
        let mut changes = Vec::new();
        for assigned in &self.assigned {
            let valid_s = seconds_left(now, assigned.valid_until);
            let preferred_s = seconds_left(now, assigned.preferred_until);
            if valid_s > 0 {
                changes.push(Change::SetAddress { address: assigned.address, valid_s, preferred_s, is_new: false });
            }
        }

        changes.extend(self.routes.iter().copied().map(Change::AddRoute));
        changes.extend(self.mtu.map(Change::SetMtu));
        changes
    }

    /// Whether there is an address. Until then, only an advertisement shows that the router serves this client, because
    /// MTU probes also return without one.
    pub(super) fn has_address(&self, now: Duration) -> bool {
        self.assigned.iter().any(|assigned| now < assigned.valid_until)
    }

    /// Returns the routes to remove and to add, given whether the router is reachable.
    pub(super) fn update_routes(&mut self, now: Duration, is_reachable: bool) -> Vec<Change> {
        let is_usable = is_reachable && now < self.router_until && self.has_address(now);
        let wanted = if is_usable { self.wanted_routes(now) } else { BTreeSet::new() };

        let mut changes = Vec::new();
        changes.extend(self.routes.difference(&wanted).copied().map(Change::RemoveRoute));
        changes.extend(wanted.difference(&self.routes).copied().map(Change::AddRoute));
        self.routes = wanted;
        changes
    }

    /// The routes of a device that has an address and a working router.
    fn wanted_routes(&self, now: Duration) -> BTreeSet<Route> {
        let mut routes = BTreeSet::new();
        for prefix in &self.prefixes {
            routes.insert(Route { destination: *prefix, source: None, metric: PREFIX_METRIC });
        }

        // The default routes by source are left out, too. Linux looks up a second time with a source address when there
        // is no route without one, so they would draw all destinations here.
        if !self.has_default_route {
            return routes;
        }

        let default = Route { destination: (Ipv6Addr::UNSPECIFIED, 0), source: None, metric: DEFAULT_METRIC };
        routes.insert(default);
        for assigned in &self.assigned {
            if assigned.valid_until > now {
                routes.insert(Route { source: Some(client_prefix_of(assigned.address)), ..default });
            }
        }
        routes
    }
}

/// The /64 that contains an address.
pub(super) fn client_prefix_of(address: Ipv6Addr) -> Ipv6Addr {
    let mask = u128::MAX << (Ipv6Addr::BITS - u32::from(CLIENT_PREFIX));
    Ipv6Addr::from_bits(address.to_bits() & mask)
}

/// Whether a client may have an address in this /64. Link-local and multicast prefixes and `::/64` have other uses.
fn may_hold_addresses(prefix: Ipv6Addr) -> bool {
    !prefix.is_unicast_link_local() && !prefix.is_multicast() && !client_prefix_of(prefix).is_unspecified()
}

fn seconds(lifetime_s: u32) -> Duration {
    Duration::from_secs(lifetime_s.into())
}

/// The whole seconds from `now` until `end`.
fn seconds_left(now: Duration, end: Duration) -> u32 {
    u32::try_from(end.saturating_sub(now).as_secs()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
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
