//! MAC learning, also with misleading messages from the switch and from hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_tables::internal::{
    AccessLinkIndex, AnyEntry, LanForwardAction, LanForwardKey, LanForwardTable, LanSourceAction, LanSourceKey,
    LanSourceTable, PortId, Table, VlanId,
};
use dmux_wire::MacAddr;
use proptest::prelude::*;

use super::{LEARN_BURST, LEARN_PER_SECOND, LanMac, LearnError, MAX_LEARNED_MACS, MacTable};
use crate::config::ConfigBuilder;

const OWN: MacAddr = MacAddr([2, 0, 0, 0, 1, 3]);
const FIRST: AccessLinkIndex = AccessLinkIndex(1);
const SECOND: AccessLinkIndex = AccessLinkIndex(2);

/// Two access links: ports 3 and 4, and port 5.
fn stations() -> MacTable {
    let site = ConfigBuilder::default()
        .port(1, "wan", MacAddr([2, 0, 0, 0, 1, 1]))
        .access_lan("one", [3, 4], OWN, 7)
        .access_lan("two", [5], OWN, 7);
    MacTable::new(&site.site().unwrap())
}

fn vid(vid: u16) -> VlanId {
    VlanId::new(vid).unwrap()
}

fn port(port: u16) -> PortId {
    PortId::new(port).unwrap()
}

fn station(link: AccessLinkIndex, n: u32) -> LanMac {
    let [a, b, c, d] = n.to_be_bytes();
    LanMac { link, vid: vid(0), mac: MacAddr([6, 0, a, b, c, d]) }
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// The maximum burst of learning for one link.
fn burst() -> u32 {
    LEARN_BURST / 2
}

#[test]
fn a_mac_is_learned_once_and_again_when_it_moves() {
    let mut stations = stations();
    let one = station(FIRST, 1);
    assert_eq!(stations.heard(seconds(0), one, port(3)), Ok(()));
    assert_eq!(stations.take_changes(), BTreeMap::from([(one, Some(port(3)))]));
    assert_eq!(stations.heard(seconds(1), one, port(3)), Ok(()));
    assert_eq!(stations.take_changes(), BTreeMap::new(), "it is where it was");
    assert_eq!(stations.heard(seconds(2), one, port(4)), Ok(()));
    assert_eq!(stations.take_changes(), BTreeMap::from([(one, Some(port(4)))]));
    assert_eq!(stations.len(), 1);
    // The same MAC on a different VLAN is a separate entry.
    let tagged = LanMac { vid: vid(200), ..one };
    assert_eq!(stations.heard(seconds(3), tagged, port(3)), Ok(()));
    assert_eq!(stations.take_changes(), BTreeMap::from([(tagged, Some(port(3)))]));
}

#[test]
fn an_idle_notification_from_the_old_port_is_ignored() {
    let mut stations = stations();
    let one = station(FIRST, 1);
    stations.heard(seconds(0), one, port(3)).unwrap();
    stations.heard(seconds(9), one, port(4)).unwrap();
    stations.take_changes();
    stations.age_out(port(3), one.vid, one.mac);
    stations.age_out(port(4), vid(7), one.mac);
    stations.age_out(port(77), one.vid, one.mac);
    assert_eq!(stations.take_changes(), BTreeMap::new());
    stations.age_out(port(4), one.vid, one.mac);
    assert_eq!(stations.take_changes(), BTreeMap::from([(one, None)]));
    assert!(stations.is_empty());
}

#[test]
fn invalid_addresses_are_not_learned() {
    let mut stations = stations();
    let one = station(FIRST, 1);
    let with = |mac| LanMac { mac, ..one };
    for (told, at, why) in [
        (with(OWN), 3, LearnError::Own),
        // The MAC address of the WAN port also belongs to the gateway.
        (with(MacAddr([2, 0, 0, 0, 1, 1])), 3, LearnError::Own),
        (with(MacAddr::BROADCAST), 3, LearnError::Group),
        (with(MacAddr([0x33, 0x33, 0, 0, 0, 1])), 3, LearnError::Group),
        (with(MacAddr::ZERO), 3, LearnError::Group),
        (LanMac { vid: vid(100), ..one }, 3, LearnError::Provisioned),
        (one, 5, LearnError::Port),
        (one, 1, LearnError::Port),
        (LanMac { link: AccessLinkIndex(3), ..one }, 3, LearnError::Port),
    ] {
        assert_eq!(stations.heard(seconds(0), told, port(at)), Err(why), "{told:?} at {at}");
    }
    assert_eq!(stations.take_changes(), BTreeMap::new());
}

#[test]
fn a_flood_of_addresses_evicts_only_entries_of_its_own_link() {
    let mut stations = stations();
    let other = station(SECOND, 1);
    stations.heard(seconds(0), other, port(5)).unwrap();
    let share = MAX_LEARNED_MACS as u32 / 2;
    for n in 0..share {
        // Slowly enough for the rate limit.
        stations.heard(Duration::from_millis(u64::from(n) * 5), station(FIRST, n), port(3)).unwrap();
    }
    // The first was reported again since, so the second is the oldest.
    let now = seconds(1_000);
    stations.heard(now, station(FIRST, 0), port(3)).unwrap();
    stations.take_changes();
    stations.heard(now, station(FIRST, share), port(4)).unwrap();
    let changes = BTreeMap::from([(station(FIRST, 1), None), (station(FIRST, share), Some(port(4)))]);
    assert_eq!(stations.take_changes(), changes);
    assert_eq!(stations.len(), share as usize + 1);
}

#[test]
fn the_learning_rate_is_limited_per_link() {
    let mut stations = stations();
    for n in 0..burst() {
        assert_eq!(stations.heard(seconds(0), station(FIRST, n), port(3)), Ok(()), "{n}");
    }
    assert_eq!(stations.heard(seconds(0), station(FIRST, burst()), port(3)), Err(LearnError::Rate));
    assert_eq!(stations.heard(seconds(0), station(FIRST, 0), port(4)), Err(LearnError::Rate), "a move costs as much");
    assert_eq!(stations.heard(seconds(0), station(FIRST, 0), port(3)), Ok(()), "a known address is not a change");
    assert_eq!(stations.heard(seconds(0), station(SECOND, 0), port(5)), Ok(()));
    let taken = (burst()..).take_while(|&n| stations.heard(seconds(1), station(FIRST, n), port(3)).is_ok()).count();
    assert_eq!(taken, LEARN_PER_SECOND as usize / 2, "what a second brings");
}

#[test]
fn the_table_is_restored_from_the_switch() {
    let mut stations = stations();
    let many = burst() + 10;
    let source = |n, at| {
        (LanSourceKey { port: port(at), vid: vid(0), src: station(FIRST, n).mac }, LanSourceAction::KnownSource)
    };
    let forward = |n, at| {
        let key = LanForwardKey { link: FIRST, vid: vid(0), dst: station(FIRST, n).mac };
        (key, LanForwardAction::ToPort { port: port(at) })
    };
    let mut held: Vec<AnyEntry> = (0..many).flat_map(|n| [source(n, 3).into(), forward(n, 3).into()]).collect();
    // Entries of a MAC address that do not match each other, and one at a port of a different link.
    held.extend([AnyEntry::from(source(1_000, 3)), forward(1_001, 3).into(), source(1_002, 3).into()]);
    held.extend([AnyEntry::from(forward(1_002, 4)), source(1_003, 5).into(), forward(1_003, 5).into()]);
    // A host moved before the controller restored the table.
    let moved = station(FIRST, 0);
    stations.heard(seconds(0), moved, port(4)).unwrap();
    stations.adopt_entries(seconds(0), held.iter());
    let all: BTreeMap<_, _> = (0..many).map(|n| (station(FIRST, n), Some(port(if n == 0 { 4 } else { 3 })))).collect();
    assert_eq!(stations.take_changes(), all);
}

#[test]
fn the_maximum_fits_the_switchs_tables() {
    let at_once = MAX_LEARNED_MACS + 2 * LEARN_BURST as usize;
    assert!(LanSourceTable::SIZE >= at_once as u64);
    assert!(LanForwardTable::SIZE >= at_once as u64);
}

#[derive(Debug, Clone)]
enum Step {
    Heard { n: u32, tagged: bool, port: u16 },
    Idle { n: u32, tagged: bool, port: u16 },
    Take,
}

fn told() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..6_u32, any::<bool>(), 3..6_u16).prop_map(|(n, tagged, port)| Step::Heard { n, tagged, port }),
        2 => (0..6_u32, any::<bool>(), 3..6_u16).prop_map(|(n, tagged, port)| Step::Idle { n, tagged, port }),
        1 => Just(Step::Take),
    ]
}

proptest! {
    /// The accumulated changes give the same table as the state machine: the last port at which each MAC address was
    /// seen.
    #[test]
    fn the_changes_add_up_to_the_table(all in prop::collection::vec(told(), 1..200)) {
        let mut stations = stations();
        let (mut expected, mut followed) = (BTreeMap::new(), BTreeMap::new());
        for (told, at) in all.iter().chain([&Step::Take]).zip(0..) {
            let of = |n, tagged, port| LanMac {
                vid: vid(if tagged { 200 } else { 0 }),
                ..station(if port == 5 { SECOND } else { FIRST }, n)
            };
            match *told {
                Step::Heard { n, tagged, port: at_port } => {
                    let station = of(n, tagged, at_port);
                    prop_assert_eq!(stations.heard(seconds(at), station, port(at_port)), Ok(()));
                    expected.insert(station, port(at_port));
                }
                Step::Idle { n, tagged, port: at_port } => {
                    let station = of(n, tagged, at_port);
                    stations.age_out(port(at_port), station.vid, station.mac);
                    if expected.get(&station) == Some(&port(at_port)) {
                        expected.remove(&station);
                    }
                }
                Step::Take => {
                    for (station, port) in stations.take_changes() {
                        match port {
                            Some(port) => followed.insert(station, port),
                            None => followed.remove(&station),
                        };
                    }
                    prop_assert_eq!(&followed, &expected);
                }
            }
            prop_assert_eq!(stations.len(), expected.len());
            let ages: BTreeSet<_> =
                stations.links.values().flat_map(|link| link.by_age.iter().map(|(_, station)| *station)).collect();
            prop_assert!(ages.iter().eq(expected.keys()), "what is known has an age");
        }
    }
}

#[test]
fn addresses_stay_at_their_ports_when_another_access_link_is_removed() {
    let mut table = stations();
    table.heard(seconds(1), station(FIRST, 1), port(3)).unwrap();
    table.heard(seconds(1), station(SECOND, 2), port(5)).unwrap();
    let site = ConfigBuilder::default().access_lan("two", [5], OWN, 7).site().unwrap();
    assert_eq!(table.for_site(&site).take_changes(), [(station(FIRST, 2), Some(port(5)))].into());
}
