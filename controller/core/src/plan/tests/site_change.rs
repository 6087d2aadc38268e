//! Changes of the site's configuration, as a switch sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_tables::internal::{
    AccessPortAction, AccessPortKey, AccessVlanAction, Ipv4RouteAction, Ipv4RouteKey, NexthopAction, NexthopIndex,
    NexthopKey, PortId, VlanId,
};

use super::super::{Delta, Entry, FixtureKey, Key, Planner, SiteConfig, State, StaticEntity, entries};
use super::rig::{Rig, Switch};
use super::{ACCESS, Log, OWN, SITE, access_site, site};
use crate::model::Ipv4Prefix;
use crate::selection::{LocalState, Selection};

/// A next hop whose name comes first, so that it takes the cell of `upstream`.
const ADDED: &str = r#"
[next_hops.added]
port = 1
mac = "02:00:00:00:ff:02"
mtu = 1500
[[routes]]
prefix = "10.0.0.0/8"
next_hops = ["added", "upstream"]
"#;

fn planner(log: &Log, site: SiteConfig) -> Planner {
    Planner::new(site, &log.model, LocalState::new(OWN), &Selection::default())
}

/// The last byte of the MAC address to which the default route leads.
fn default_router(entries: &BTreeMap<Key, Entry>) -> Option<u8> {
    let dst = entries::lpm(Ipv4Prefix::containing(Ipv4Addr::UNSPECIFIED, 0));
    let Entry::Ipv4Route(_, Ipv4RouteAction::Via { nexthop }) = entries.get(&Ipv4RouteKey { dst }.into())? else {
        return None;
    };
    match entries.get(&NexthopKey { nexthop: NexthopIndex(nexthop.0) }.into())? {
        Entry::Nexthop(_, NexthopAction::SetNexthop { dst_mac, .. }) => Some(dst_mac.0[5]),
        _ => None,
    }
}

fn synced(planner: &Planner) -> Rig {
    let mut rig = Rig::connected(planner.plan());
    write(&mut rig, planner, &Delta::default());
    rig
}

fn write(rig: &mut Rig, planner: &Planner, delta: &Delta) {
    rig.reconciler.on_plan_change(delta);
    rig.run(planner.plan());
    assert!(rig.switch.holds(planner.plan()));
    assert_eq!(rig.state(), State::Synced);
}

/// Changes a site to another one and back, and checks the switch after every single update.
fn assert_throughout(first: SiteConfig, second: SiteConfig, holds: impl Fn(&Switch) -> bool) {
    let log = Log::new([1]);
    let mut planner = planner(&log, first.clone());
    let mut rig = synced(&planner);
    let mut replay = synced(&planner).switch;
    rig.switch.actions.clear();
    for site in [second, first] {
        let delta = planner.replace_site(&log.model, site.clone(), LocalState::new(OWN));
        write(&mut rig, &planner, &delta);
        let delta = planner.leave_spare_numbers(&log.model);
        write(&mut rig, &planner, &delta);
        assert_eq!(planner.plan(), self::planner(&log, site).plan(), "a restart changes nothing");
    }
    assert_ne!(rig.switch.writes().count(), 0);
    for update in rig.switch.writes().flatten() {
        replay.write(update).unwrap();
        assert!(holds(&replay), "after {update:?}");
    }
}

#[test]
fn an_unchanged_route_keeps_its_next_hop_while_others_come_and_go() {
    let more = SiteConfig::parse(&format!("{SITE}{ADDED}")).unwrap();
    assert_throughout(site(), more, |switch| default_router(&switch.entries) == Some(1));
}

#[test]
fn an_unchanged_access_link_keeps_its_vlans_and_ports_while_others_come_and_go() {
    let mut fewer = access_site();
    let removed = fewer.access_links.remove(0);
    fewer.ports.retain(|port| !removed.ports.contains(&port.number));
    let port = PortId::of::<5>();
    assert_throughout(access_site(), fewer, |switch| {
        let Some(&Entry::AccessPort(_, AccessPortAction::SetAccessLink { link, flood_group, .. })) =
            switch.entries.get(&AccessPortKey { port }.into())
        else {
            return false;
        };
        let vlan = entries::access_vlan(link, VlanId::new(300).unwrap(), AccessVlanAction::Multipoint);
        let group = StaticEntity::Group(flood_group, [port].into());
        switch.entries.get(&vlan.key()) == Some(&vlan)
            && switch.fixtures.get(&FixtureKey::Group(flood_group)) == Some(&group)
    });
}

#[test]
fn changed_rates_and_access_links_are_written_without_a_read_back() {
    let log = Log::new([1]);
    let mut planner = planner(&log, site());
    let mut rig = synced(&planner);
    let reads = rig.switch.reads();
    let rates = "[punt_rates]\narp = { per_second = 9, burst = 3 }\n";
    for text in [format!("{SITE}{rates}"), format!("{SITE}{ACCESS}"), SITE.to_owned()] {
        let delta = planner.replace_site(&log.model, SiteConfig::parse(&text).unwrap(), LocalState::new(OWN));
        write(&mut rig, &planner, &delta);
    }
    assert_eq!(rig.switch.reads(), reads);
}

#[test]
fn the_address_of_a_port_is_local_and_no_source_of_others() {
    let log = Log::new([1]);
    let mut planner = planner(&log, site());
    let address = Ipv4Addr::new(10, 0, 11, 1);
    let delta = planner.set_port_addresses(&log.model, [address].into());
    let added: Vec<_> = delta.changed_keys().iter().map(|key| planner.plan().table_entries()[key]).collect();
    let own = [entries::drop_local(Ipv4Prefix::host(address)), entries::deny_source(Ipv4Prefix::host(address))];
    assert!(added.len() == own.len() && own.iter().all(|entry| added.contains(entry)), "{added:?}");
    assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
    assert_eq!(planner.set_port_addresses(&log.model, BTreeSet::new()), delta);
}
