//! Access links: their configuration, their entries and multicast groups, and how these reach a switch.

use std::collections::BTreeSet;
use std::sync::Arc;

use dmux_tables::internal::{
    AccessLinkIndex, AccessPortAction, AccessPortKey, AccessPortTable, AccessVlanAction, AccessVlanKey,
    AccessVlanTable, DiscoveryPortAction, DiscoveryPortKey, LanForwardAction, LanForwardKey, LanSourceAction,
    LanSourceDigest, LanSourceKey, MulticastGroup, PortId, PortRole, PortRoleAction, PortRoleKey, Table,
    ViolationDigest, VlanId,
};
use dmux_wire::{MacAddr, PuntReason};

use super::super::{
    DISCOVERY_RATE, DigestRate, Entry, Event, FixtureKey, Key, MAC_LEARNING_DIGESTS, Plan, Planner, PuntRate,
    SiteConfig, SiteError, State, StaticEntity, Update, VIOLATION_DIGESTS, diff, plan,
};
use super::rig::{Rig, Switch, assert_ordered, entry_floods_to, log, options, whole};
use super::{ACCESS, Log, OWN, SITE, access_site, gateway, site};
use crate::mac_table::LanMac;
use crate::selection::{LocalState, Selection};
use crate::site::MAX_PORT;

const FIRST: AccessLinkIndex = AccessLinkIndex(1);

/// Learned MAC addresses of the first access link. Two of them are the same address on different VLANs.
pub(super) fn station(n: u8) -> LanMac {
    LanMac { link: FIRST, vid: VlanId::new(200 * u16::from(n % 2)).unwrap(), mac: MacAddr([6, 0, 0, 0, 0, n / 2]) }
}

fn port(port: u16) -> PortId {
    PortId::new(port).unwrap()
}

fn planned(site: &SiteConfig, local: &LocalState) -> Plan {
    plan(&Log::new([1, 2]).model, local, site, &Selection::default()).0
}

fn groups(plan: &Plan) -> Vec<(u16, Vec<u16>)> {
    let group = |fixture: &StaticEntity| match fixture {
        StaticEntity::Group(id, ports) => Some((id.0, ports.iter().map(|port| port.get()).collect())),
        StaticEntity::Digest(..) => None,
    };
    plan.fixtures().values().filter_map(group).collect()
}

#[test]
fn access_links_add_these_entries() {
    let local = LocalState::new(OWN);
    let without: BTreeSet<Entry> = planned(&site(), &local).table_entries().values().copied().collect();
    let plan = planned(&access_site(), &local);
    let with: BTreeSet<Entry> = plan.table_entries().values().copied().collect();
    assert!(without.is_subset(&with));
    let mut expected: BTreeSet<Entry> = BTreeSet::new();
    for (number, link) in [(3, 1), (4, 1), (5, 2)] {
        let mac = MacAddr([2, 0, 0, 0, 1, number as u8]);
        let port = port(number);
        expected.insert((PortRoleKey { port }, PortRoleAction::SetRole { role: PortRole::Access, mac }).into());
        expected.insert((DiscoveryPortKey { port }, DiscoveryPortAction::Discover).into());
        let action = AccessPortAction::SetAccessLink {
            link: AccessLinkIndex(link),
            flood_group: MulticastGroup(link),
            gateway: OWN,
            gateway_addr: gateway(1).unicast,
        };
        expected.insert((AccessPortKey { port }, action).into());
    }
    for (link, vid, action) in [
        (1, 100, AccessVlanAction::Provisioned),
        (1, 200, AccessVlanAction::Multipoint),
        (2, 100, AccessVlanAction::Provisioned),
        (2, 300, AccessVlanAction::Multipoint),
    ] {
        expected.insert((AccessVlanKey { link: AccessLinkIndex(link), vid: VlanId::new(vid).unwrap() }, action).into());
    }
    assert_eq!(with.difference(&without).copied().collect::<BTreeSet<_>>(), expected);
    assert_eq!(groups(&plan), [(1, vec![3, 4]), (2, vec![5])]);
    for (id, rate) in [(LanSourceDigest::ID, MAC_LEARNING_DIGESTS), (ViolationDigest::ID, VIOLATION_DIGESTS)] {
        assert_eq!(plan.fixtures().get(&FixtureKey::Digest(id)), Some(&StaticEntity::Digest(id, Some(rate))));
    }
    assert!(planned(&site(), &local).fixtures().is_empty(), "without access links there are no digests");
}

#[test]
fn an_unregistered_gateway_does_not_bridge() {
    let (plan, _) = plan(&Log::new([2]).model, &LocalState::new(OWN), &access_site(), &Selection::default());
    assert!(plan.table_entries().values().all(|entry| entry_floods_to(entry).is_none()));
}

#[test]
fn a_learned_mac_has_a_source_and_a_forwarding_entry() {
    let mut planner = Planner::new(access_site(), &log().model, LocalState::new(OWN), &Selection::default());
    let before: BTreeSet<Entry> = planner.plan().table_entries().values().copied().collect();
    let one = station(1);
    let (vid, mac) = (one.vid, one.mac);
    let at = |number| -> BTreeSet<Entry> {
        let port = port(number);
        BTreeSet::from([
            (LanSourceKey { port, vid, src: mac }, LanSourceAction::KnownSource).into(),
            (LanForwardKey { link: FIRST, vid, dst: mac }, LanForwardAction::ToPort { port }).into(),
        ])
    };
    let more = |planner: &Planner| -> BTreeSet<Entry> {
        let all: BTreeSet<Entry> = planner.plan().table_entries().values().copied().collect();
        all.difference(&before).copied().collect()
    };
    assert_eq!(planner.update_learned_macs([(one, Some(port(3)))]).keys().len(), 2);
    assert_eq!(more(&planner), at(3));
    assert!(planner.update_learned_macs([(one, Some(port(3)))]).is_empty());
    assert_eq!(
        planner.update_learned_macs([(one, Some(port(4)))]).keys().len(),
        3,
        "the old place, the new one, the way there"
    );
    assert_eq!(more(&planner), at(4));
    // Incremental learning gives the same plan as an observation.
    let stations = Arc::new([(one, port(4))].into());
    assert_eq!(planner.local(), &LocalState { stations, ..LocalState::new(OWN) });
    assert_eq!(planner.update_learned_macs([(one, None)]).keys().len(), 2);
    assert_eq!(more(&planner), BTreeSet::new());
}

#[test]
fn a_multicast_group_outlives_the_entries_that_refer_to_it() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    assert_ordered(&plan, rig.switch.writes(), options().batch);
    let written: Vec<&Update> = rig.switch.writes().flatten().collect();
    let floods = |update: &&Update| matches!(update, Update::Insert(entry, _) if entry_floods_to(entry).is_some());
    let first = written.iter().position(floods).unwrap();
    let groups = written.iter().rposition(|update| matches!(update, Update::InsertFixture(_))).unwrap();
    assert!(groups < first, "{groups} and {first}");

    // The test switch refuses to delete a group that an entry refers to.
    let (without, _) = super::super::plan(&log().model, &LocalState::new(OWN), &site(), &Selection::default());
    let batches = diff(rig.switch.read(), &without, 10);
    assert_ordered(&without, batches.iter(), 10);
    for update in batches.iter().flatten() {
        assert_eq!(rig.switch.write(update), Ok(()), "{update:?}");
    }
    assert!(rig.switch.holds(&without));
}

#[test]
fn an_audit_corrects_multicast_groups_and_digests() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    let unlike = StaticEntity::Group(MulticastGroup(1), BTreeSet::new());
    rig.switch.fixtures.insert(unlike.key(), unlike);
    rig.switch.fixtures.remove(&FixtureKey::Group(MulticastGroup(2)));
    rig.switch.fixtures.remove(&FixtureKey::Digest(LanSourceDigest::ID));
    let foreign = StaticEntity::Group(MulticastGroup(77), [port(1)].into());
    rig.switch.fixtures.insert(foreign.key(), foreign);
    assert!(!rig.switch.holds(&plan));
    rig.run_for(&plan, options().audit_every * 2);
    assert!(rig.switch.holds(&plan), "{:?}", rig.switch.fixtures);
    assert_eq!(rig.state(), State::Synced);
}

#[test]
fn a_refused_multicast_group_is_reported_and_retried() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.switch.pipeline = true;
    rig.switch.refuses_fixtures.insert(FixtureKey::Group(MulticastGroup(2)));
    rig.run(&plan);
    let status = rig.reconciler.status();
    assert_eq!((status.state, status.refused), (State::Refused, 1));
    assert!(status.detail.contains("multicast group 2: no more groups"), "{}", status.detail);
    rig.switch.refuses_fixtures.clear();
    rig.run_for(&plan, options().retry_max * 2);
    assert!(rig.switch.holds(&plan));
    assert_eq!(rig.state(), State::Synced);
}

#[test]
fn a_restarted_switch_gets_its_multicast_groups_again() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    rig.run(&plan);
    rig.switch = Switch::default();
    rig.reconciler.handle(rig.now, &plan, Event::Disconnected { why: "restarted".into() });
    rig.reconciler.handle(rig.now, &plan, Event::Connected);
    rig.run(&plan);
    assert!(rig.switch.holds(&plan));
}

#[test]
fn a_switch_with_incomplete_reads_still_gets_in_sync() {
    let plan = whole(&log());
    let mut rig = Rig::connected(&plan);
    (rig.switch.pipeline, rig.switch.vague) = (true, true);
    rig.run(&plan);
    assert!(rig.switch.holds(&plan), "{:?}", rig.switch.fixtures);
    rig.switch.actions.clear();
    rig.run_for(&plan, options().audit_every * 3);
    assert_eq!((rig.state(), rig.switch.writes().count()), (State::Synced, 0), "{:?}", rig.reconciler.status());

    // The switch still sends digests as configured by a different release.
    let other = DigestRate { list: 1, ..MAC_LEARNING_DIGESTS };
    let digest = StaticEntity::Digest(LanSourceDigest::ID, Some(other));
    rig.switch.fixtures.insert(digest.key(), digest);
    rig.reconciler.handle(rig.now, &plan, Event::Disconnected { why: "the controller was replaced".into() });
    rig.reconciler.handle(rig.now, &plan, Event::Connected);
    rig.run(&plan);
    assert!(rig.switch.holds(&plan), "{:?}", rig.switch.fixtures);
    assert_eq!(rig.state(), State::Synced, "{:?}", rig.reconciler.status());
}

#[test]
fn every_access_port_has_a_separate_discovery_limit() {
    let text = format!("{SITE}{ACCESS}\n[punt_rates]\ndiscovery = {{ per_second = 7, burst = 2 }}\n");
    for (site, rate) in
        [(access_site(), DISCOVERY_RATE), (SiteConfig::parse(&text).unwrap(), PuntRate { per_second: 7, burst: 2 })]
    {
        let plan = planned(&site, &LocalState::new(OWN));
        for number in [3, 4, 5] {
            assert_eq!(plan.meter_rates()[&Key::from(DiscoveryPortKey { port: port(number) })], rate.into());
        }
        let all = PuntRate { per_second: 3 * rate.per_second, burst: 3 * rate.burst };
        assert_eq!(plan.punt_rates()[&PuntReason::Discovery], all);
    }
    assert_eq!(planned(&site(), &LocalState::new(OWN)).punt_rates()[&PuntReason::Discovery], DISCOVERY_RATE);
}

#[test]
fn errors_in_access_links_name_the_key() {
    let text = format!("{SITE}{ACCESS}");
    SiteConfig::parse(&text).unwrap();
    let first = |from: &str, to: &str| text.replacen(from, to, 1);
    for (text, key) in [
        (first("name = \"floor-1\"", "name = \"\""), "access_links[0].name"),
        (first("floor-1", &"x".repeat(33)), "access_links[0].name"),
        (first("floor-2", "floor-1"), "access_links[1].name"),
        (first("ports = [3, 4]", "ports = []"), "access_links[0].ports"),
        (first("ports = [3, 4]", "ports = [3, 4, 1]"), "access_links[0].ports"),
        (first("ports = [3, 4]", "ports = [3, 4, 6]"), "access_links[0].ports"),
        (first("ports = [3, 4]", "ports = [3, 4, 3]"), "access_links[0].ports"),
        (first("ports = [5]", "ports = [5, 4]"), "access_links[1].ports"),
        (first("ports = [3, 4]", "ports = [3]"), "ports[2].role"),
        (first("provisioned_vid = 100", "provisioned_vid = 0"), "access_links[0].provisioned_vid"),
        (first("provisioned_vid = 100", "provisioned_vid = 4095"), "access_links[0].provisioned_vid"),
        (first("multipoint_vid = 200", "multipoint_vid = 0"), "access_links[0].multipoint_vid"),
        (first("multipoint_vid = 200", "multipoint_vid = 100"), "access_links[0].multipoint_vid"),
        (first("pcp = 5", "pcp = 8"), "access_links[0].pcp"),
        (first("queue = 7", "queue = 8"), "access_links[0].queue"),
    ] {
        match SiteConfig::parse(&text) {
            Err(SiteError::Value { key: named, .. }) => assert_eq!(named, key),
            other => panic!("{key}: {other:?}"),
        }
    }
    let site = access_site();
    assert_eq!(SiteConfig::parse(&toml::to_string(&site).unwrap()), Ok(site));
}

#[test]
fn as_many_access_links_as_ports_fit_the_tables() {
    let most = u64::from(MAX_PORT);
    assert!(AccessPortTable::SIZE >= most);
    assert!(AccessVlanTable::SIZE >= 2 * most);
}
