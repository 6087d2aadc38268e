//! Cells of next hops whose MAC addresses are resolved by ARP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_tables::internal::NexthopAction;
use dmux_wire::MacAddr;

use super::super::{Entry, Key, Planner, SiteConfig};
use super::{Log, OWN, SITE};
use crate::selection::{LocalState, Selection};
use crate::site::ArpEntry;

/// A second router behind the same port, and a route by both. Cells 1 and 2 are b and upstream by name, 3 and 4 the
/// group.
const TWO_ROUTERS: &str = r#"
[next_hops.b]
port = 1
mac = "02:00:00:00:ff:02"
mtu = 1500
[[routes]]
prefix = "10.0.0.0/8"
next_hops = ["upstream", "b"]
"#;

fn mac(last: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0xff, last])
}

/// The site as [`ConfigFile`](crate::config::ConfigFile) reads it if both next hops have addresses.
fn site() -> SiteConfig {
    let mut site = SiteConfig::parse(&format!("{SITE}{TWO_ROUTERS}")).unwrap();
    site.next_hops.values_mut().for_each(|hop| hop.mac = MacAddr::ZERO);
    site
}

/// ARP entries with the last byte of their MAC addresses, and whether they are reachable.
fn observed(upstream: (Option<u8>, bool), b: (Option<u8>, bool)) -> LocalState {
    let entry = |(last, is_reachable): (Option<u8>, bool)| ArpEntry {
        address: Ipv4Addr::new(10, 0, 0, 9),
        mac: last.map(mac),
        is_reachable,
    };
    let next_hops = [("upstream".to_owned(), entry(upstream)), ("b".to_owned(), entry(b))].into();
    LocalState { next_hops, ..LocalState::new(OWN) }
}

/// The last byte of the MAC address in each cell.
fn cells(planner: &Planner) -> BTreeMap<u16, u8> {
    let entries = planner.plan().table_entries().values();
    let cells = entries.filter_map(|entry| match entry {
        Entry::Nexthop(key, NexthopAction::SetNexthop { dst_mac, .. }) => Some((key.nexthop.0, dst_mac.0[5])),
        _ => None,
    });
    cells.collect()
}

#[test]
fn flows_of_a_router_that_does_not_answer_go_to_the_other_one_behind_the_same_port() {
    let log = Log::new([1]);
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    assert_eq!(cells(&planner), [].into(), "packets are dropped as no_nexthop until a router has answered");
    for (upstream, b, expected) in [
        ((Some(1), true), (None, false), &[(2, 1), (3, 1), (4, 1)][..]),
        ((Some(1), true), (Some(2), true), &[(1, 2), (2, 1), (3, 1), (4, 2)]),
        // One dies. A route by it alone keeps its last MAC address.
        ((Some(1), false), (Some(2), true), &[(1, 2), (2, 1), (3, 2), (4, 2)]),
        // Both die: they may still forward.
        ((Some(1), false), (Some(2), false), &[(1, 2), (2, 1), (3, 1), (4, 2)]),
        ((None, false), (Some(2), false), &[(1, 2), (3, 2), (4, 2)]),
        // A replaced router.
        ((Some(7), true), (Some(2), true), &[(1, 2), (2, 7), (3, 7), (4, 2)]),
    ] {
        let before = cells(&planner);
        let delta = planner.observe(&log.model, observed(upstream, b));
        let now = cells(&planner);
        assert_eq!(now, expected.iter().copied().collect(), "{upstream:?} {b:?}");
        let changed: BTreeSet<u16> = (1..=4).filter(|cell| before.get(cell) != now.get(cell)).collect();
        let touched = delta.changed_keys().iter().map(|key| match key {
            Key::Nexthop(key) => key.nexthop.0,
            key => panic!("{key} has nothing to do with next hops"),
        });
        assert_eq!(touched.collect::<BTreeSet<_>>(), changed);
        assert_eq!(planner.plan().table_entries(), planner.from_scratch(&log.model).plan().table_entries());
    }
}

#[test]
fn a_silent_router_is_better_than_a_port_without_a_link() {
    let mut site = site();
    let second = SiteConfig::parse(&SITE.replace("number = 1", "number = 2").replace("port = 1\n", "port = 2\n"));
    site.ports.extend(second.unwrap().ports);
    site.next_hops.get_mut("b").unwrap().port = 2;
    let local = LocalState { ports_down: [2].into(), ..observed((Some(1), false), (Some(2), true)) };
    let planner = Planner::new(site, &Log::new([1]).model, local, &Selection::default());
    assert_eq!(cells(&planner), [(1, 2), (2, 1), (3, 1), (4, 1)].into());
}
