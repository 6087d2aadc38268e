//! The entries of anycast groups, planned incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_tables::internal::{
    AnycastAddressTable, ForwardingMethod, GroupAction, GroupBucketAction, GroupBucketTable, GroupScopeAction,
    GroupTable, Ipv4RouteAction, Ipv4RouteKey, MemberAction, MemberTable, NexthopAction, NexthopKey, Prefix, Table,
};
use dmux_wire::GatewayId;

use super::super::{Entry, FixtureKey, Planner};
use super::{Log, OWN, site};
use crate::groups::{Cell, Count, Share, Shares};
use crate::model::{AnycastPrefix, Command, Config, Group, GroupAddress, GroupPolicy, Level, Policy};
use crate::selection::{LocalState, Selection};

fn members(all: &[&str]) -> Shares {
    all.iter().map(|member| (member.parse().unwrap(), Share::EQUAL)).collect()
}

/// Number of entries in each of the groups' tables. Also checks the incremental plan against one from scratch.
fn sizes(planner: &Planner, log: &Log) -> [usize; 4] {
    assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
    let tables =
        [AnycastAddressTable::TABLE_ID, GroupTable::TABLE_ID, GroupBucketTable::TABLE_ID, MemberTable::TABLE_ID];
    tables.map(|id| planner.plan().table_entries().values().filter(|entry| entry.table_id() == id).count())
}

#[test]
fn a_direct_server_that_moves_to_another_port_and_back_keeps_its_bucket() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
    log.must(Command::PutGroup {
        at: 0,
        group: Group { address: web, name: "g".into(), policy: GroupPolicy::default() },
    });
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());

    let serving = Share { direct: true, ..Share::EQUAL };
    let stopping = Share { silent: true, ..serving };
    for (at_80, at_8080) in [(stopping, serving), (stopping, stopping), (serving, stopping)] {
        let shares = [("10.0.0.1:80", at_80), ("10.0.0.1:8080", at_8080)];
        let shares = shares.into_iter().map(|(member, share)| (member.parse().unwrap(), share)).collect();
        planner.update_members(&log.model, [(web, shares)].into());
        let [_, groups, buckets, _] = sizes(&planner, &log);
        assert_eq!((groups, buckets), (1, 1), "{at_80:?}, {at_8080:?}");
    }
}

#[test]
fn groups_share_common_entries() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let [web, names]: [GroupAddress; 2] = ["198.51.100.20:80/tcp", "198.51.100.20:53/udp"].map(|a| a.parse().unwrap());
    for address in [web, names] {
        log.must(Command::PutGroup {
            at: 0,
            group: Group { address, name: "g".into(), policy: GroupPolicy::default() },
        });
    }
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    assert_eq!(sizes(&planner, &log), [0; 4], "no entries for a group without members");
    let both = BTreeMap::from([(web, members(&["10.0.0.1:80", "10.0.0.2:80"])), (names, members(&["10.0.0.1:80"]))]);
    let touched: BTreeSet<_> = planner.update_members(&log.model, both).keys().clone();
    assert_eq!(sizes(&planner, &log), [2, 2, 65, 3]);
    assert_eq!(touched.len(), 72);

    planner.update_members(&log.model, [(web, members(&["10.0.0.2:80"]))].into());
    assert_eq!(sizes(&planner, &log), [2, 2, 2, 2], "the first leaves this group only");
    planner.update_members(&log.model, [(names, members(&[]))].into());
    assert_eq!(sizes(&planner, &log), [2, 1, 1, 1]);

    log.must(Command::RemoveGroup { at: 0, group: web });
    planner.update(&log.model);
    assert_eq!(sizes(&planner, &log), [0; 4]);
    log.must(Command::PutGroup {
        at: 0,
        group: Group { address: web, name: "again".into(), policy: GroupPolicy::default() },
    });
    planner.update(&log.model);
    assert_eq!(sizes(&planner, &log), [2, 1, 1, 1]);

    // The group's address is outside the new dmux-prefix.
    let old = log.model.config().clone();
    let elsewhere = |address: std::net::Ipv4Addr| std::net::Ipv4Addr::from_bits(address.to_bits() ^ 0x0100_0000);
    let services = old.services.iter().map(|(index, address)| (*index, elsewhere(*address))).collect();
    let config = Config {
        version: old.version + 1,
        dmux_prefix: "199.51.100.0/24".parse().unwrap(),
        services,
        registration: elsewhere(old.registration),
        ..old
    };
    log.must(Command::PutConfig { at: 0, config });
    planner.update(&log.model);
    assert_eq!(sizes(&planner, &log), [0; 4]);
}

#[test]
fn a_server_of_two_groups_has_one_entry_in_programs_of_earlier_releases() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let groups: [GroupAddress; 2] = ["198.51.100.20:86/tcp", "198.51.100.20:86/udp"].map(|a| a.parse().unwrap());
    groups.iter().for_each(|&group| log.must(group_of(group, GroupPolicy::default())));
    let servers = |planner: &Planner| -> Vec<u16> {
        let entries = planner.plan().table_entries().values();
        entries.filter_map(|entry| if let Entry::Member(key, _) = entry { Some(key.group) } else { None }).collect()
    };
    for is_shared in [false, true] {
        let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
        if is_shared {
            planner.share_member_entries();
        }
        planner.update_members(&log.model, groups.map(|group| (group, members(&["10.0.0.1:8600"]))).into());
        let mut numbers = groups.map(Cell::group_number).to_vec();
        numbers.sort_unstable();
        assert_eq!(servers(&planner), if is_shared { vec![0] } else { numbers });
        assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
        for (group, left) in groups.into_iter().zip([1, 0]) {
            planner.update_members(&log.model, [(group, Shares::new())].into());
            assert_eq!(servers(&planner).len(), left);
        }
    }
}

/// The target of a group's new flows: the address in its first bucket, and whether it is a gateway.
fn leads(planner: &Planner) -> Option<(Ipv4Addr, bool)> {
    let mut entries = planner.plan().table_entries().values();
    entries.find_map(|entry| match entry {
        Entry::GroupBucket(_, GroupBucketAction::ToMember { dst, .. }) => Some((*dst, false)),
        Entry::GroupBucket(_, GroupBucketAction::ToProxy { dst, .. }) => Some((*dst, true)),
        _ => None,
    })
}

#[test]
fn clients_go_to_the_closest_gateway_with_members_when_there_are_none_here() {
    let mut log = Log::new([1, 2, 3]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
    log.must(Command::PutGroup {
        at: 0,
        group: Group { address: web, name: "web".into(), policy: GroupPolicy::default() },
    });
    let [second, third] = [2, 3].map(GatewayId);
    let address = |gateway| log.model.gateway(gateway).unwrap().unicast;
    let rtts = BTreeMap::from([(second, Duration::from_millis(20)), (third, Duration::from_millis(5))]);
    let local = LocalState { proxies: true, rtts, ..LocalState::new(OWN) };
    let mut planner = Planner::new(site(), &log.model, local.clone(), &Selection::default());
    let known = |planner: &Planner| {
        let entries = planner.plan().table_entries().values();
        entries.filter(|entry| matches!(entry, Entry::Member(_, MemberAction::KnownProxy))).count()
    };
    let [some, backups] = [Count { members: 2, backups: 0 }, Count { members: 0, backups: 1 }];

    planner.update_members_elsewhere(&log.model, [(web, [(second, some), (third, backups)].into())].into());
    assert_eq!(
        (leads(&planner), known(&planner)),
        (Some((address(second), true)), 2),
        "the closer one has a backup only"
    );
    planner.update_members_elsewhere(&log.model, [(web, [(second, some), (third, some)].into())].into());
    assert_eq!((leads(&planner), planner.proxy(&log.model, web)), (Some((address(third), true)), Some(third)));
    assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());

    // The third gateway does not answer, so new flows go to the second. Its connections wait for it.
    planner.observe(&log.model, LocalState { unreachable: [third].into(), ..planner.local().clone() });
    assert_eq!((leads(&planner), known(&planner)), (Some((address(second), true)), 2));
    planner.observe(&log.model, LocalState { unreachable: [].into(), ..planner.local().clone() });
    assert_eq!((leads(&planner), known(&planner)), (Some((address(third), true)), 2));

    // A backup here gets flows only when there are no members at other gateways. Existing flows to another gateway stay
    // there.
    let here: Ipv4Addr = [10, 0, 0, 1].into();
    let backup = Share { backup: true, ..Share::EQUAL };
    planner.update_members(&log.model, [(web, [(SocketAddrV4::new(here, 80), backup)].into())].into());
    assert_eq!(leads(&planner), Some((address(third), true)));
    planner.update_members(&log.model, [(web, members(&["10.0.0.1:80"]))].into());
    assert_eq!((leads(&planner), known(&planner)), (Some((here, false)), 2));
    assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
    planner.update_members(&log.model, [(web, Shares::new())].into());
    planner.update_members_elsewhere(&log.model, [(web, BTreeMap::new())].into());
    assert_eq!((leads(&planner), known(&planner)), (None, 0));
}

#[test]
fn a_member_that_joins_a_large_group_moves_few_buckets() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
    log.must(Command::PutGroup {
        at: 0,
        group: Group { address: web, name: "web".into(), policy: GroupPolicy::default() },
    });
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    let of = |numbers: std::ops::Range<u32>| -> Shares {
        numbers.map(|n| (SocketAddrV4::new((0x0a00_0000 + n).into(), 80), Share::EQUAL)).collect()
    };
    planner.update_members(&log.model, [(web, of(0..2000))].into());
    for members in [0..2001, 1..2001] {
        let touched = planner.update_members(&log.model, [(web, of(members))].into()).keys().len();
        assert!(touched < 20, "{touched}");
        assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
    }
}

/// The action of the group's entry, and the number of buckets without records.
fn group_entry(planner: &Planner) -> (Option<GroupAction>, usize) {
    let mut entries = planner.plan().table_entries().values();
    let group = entries.find_map(|entry| if let Entry::Group(_, action) = entry { Some(*action) } else { None });
    let is_bucket = |entry: &&Entry| matches!(entry, Entry::GroupBucket(key, _) if key.bucket < 1 << 15);
    (group, planner.plan().table_entries().values().filter(is_bucket).count())
}

#[test]
fn policies_and_flow_addresses_reach_the_switch() {
    let mut log = Log::new([1, 2]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
    let put = |policy| Command::PutGroup { at: 0, group: Group { address: web, name: "web".into(), policy } };
    log.must(put(GroupPolicy { affinity: false, ..GroupPolicy::default() }));
    let [own, other] = [OWN, GatewayId(2)].map(|gateway| log.model.gateway(gateway).unwrap().unicast);
    let flow_addr: Ipv4Addr = [203, 0, 113, 16].into();
    let local = LocalState {
        proxies: true,
        choices: true,
        flow_addresses: Some("203.0.113.16/28".parse().unwrap()),
        rtts: [(GatewayId(2), Duration::from_millis(5))].into(),
        ..LocalState::new(OWN)
    };
    let mut planner = Planner::new(site(), &log.model, local, &Selection::default());
    planner.update_members(&log.model, [(web, members(&["10.0.0.1:80"]))].into());
    planner.update_members_elsewhere(
        &log.model,
        [(web, [(GatewayId(2), Count { members: 1, backups: 0 })].into())].into(),
    );
    let to_members = |mask, first_proxied, proxied_mask| GroupAction::ToMembersBy {
        mask,
        gateway_addr: own,
        flow_addr,
        last_flow_addr: 15,
        affinity: false,
        first_proxied,
        proxied_mask,
    };
    assert_eq!(group_entry(&planner), (Some(to_members(0, 0, 0)), 1));
    assert_eq!(sizes(&planner, &log)[0], 17, "of the group, and for flows");
    // A client that is itself a member here reaches a member at the other gateway.
    let bucket = |planner: &Planner, wanted: Ipv4Addr| {
        let mut entries = planner.plan().table_entries().values();
        entries.find_map(|entry| match entry {
            Entry::GroupBucket(_, GroupBucketAction::ToMemberBy { dst, way, other, other_way, .. })
                if *dst == wanted =>
            {
                Some((*way, *other, *other_way))
            }
            _ => None,
        })
    };
    let here: Ipv4Addr = [10, 0, 0, 1].into();
    assert_eq!(bucket(&planner, here), Some((ForwardingMethod::Translated, other, ForwardingMethod::Proxy)));
    assert_eq!(planner.serving(&log.model, web), [OWN].into());

    // Both gateways share the clients, and flows sent by the other gateway stay here.
    log.must(put(GroupPolicy { by: Policy::Weighted, affinity: false, ..GroupPolicy::default() }));
    planner.update(&log.model);
    assert_eq!(group_entry(&planner), (Some(to_members(63, 64, 0)), 65));
    assert_eq!(bucket(&planner, other), Some((ForwardingMethod::Proxy, here, ForwardingMethod::Translated)));
    assert_eq!(planner.serving(&log.model, web), [OWN, GatewayId(2)].into());
    assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
    log.must(put(GroupPolicy { by: Policy::Weighted, margin_ms: 4, ..GroupPolicy::default() }));
    planner.update(&log.model);
    assert_eq!(group_entry(&planner).1, 1);
    planner.update_members(&log.model, [(web, members(&[]))].into());
    planner.update_members_elsewhere(&log.model, [(web, BTreeMap::new())].into());
    assert_eq!(sizes(&planner, &log), [16, 0, 0, 0], "a server that has left still sends to the flow addresses");
    log.must(Command::RemoveGroup { at: 0, group: web });
    planner.update(&log.model);
    assert_eq!(sizes(&planner, &log), [0; 4]);
}

fn group_of(address: GroupAddress, policy: GroupPolicy) -> Command {
    Command::PutGroup { at: 0, group: Group { address, name: "g".into(), policy } }
}

/// The scopes in the switch: prefix length, and the group that serves these clients.
fn scopes(planner: &Planner) -> Vec<(u8, SocketAddrV4)> {
    let entries = planner.plan().table_entries().values();
    let scope = |entry: &Entry| match entry {
        Entry::GroupScope(key, GroupScopeAction::ToScope { dst, dst_port, .. }) => {
            Some((key.client.len(), SocketAddrV4::new(*dst, *dst_port)))
        }
        _ => None,
    };
    entries.filter_map(scope).collect()
}

#[test]
fn a_scope_counts_while_its_group_has_members() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let [web, berlin]: [GroupAddress; 2] = ["198.51.100.20:80/tcp", "198.51.100.21:81/tcp"].map(|a| a.parse().unwrap());
    log.must(group_of(web, GroupPolicy::default()));
    log.must(group_of(berlin, GroupPolicy::default()));
    log.must(Command::PutScope { at: 0, group: web, clients: "10.1.0.0/16".parse().unwrap(), to: berlin });
    let local = LocalState { choices: true, scopes: true, ..LocalState::new(OWN) };
    let mut planner = Planner::new(site(), &log.model, local, &Selection::default());
    planner.update_members(&log.model, [(web, members(&["10.0.0.1:80"]))].into());
    assert_eq!(scopes(&planner), []);
    planner.update_members(&log.model, [(berlin, members(&["10.0.0.2:80"]))].into());
    assert_eq!(scopes(&planner), [(16, berlin.address)]);
    assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());

    let silent = Shares::from([("10.0.0.2:80".parse().unwrap(), Share { silent: true, ..Share::EQUAL })]);
    planner.update_members(&log.model, [(berlin, silent)].into());
    assert_eq!(scopes(&planner), [], "the group's own member is better");

    // Then the silent member is the last resort, and clients outside the scope have none.
    planner.update_members(&log.model, [(web, Shares::new())].into());
    assert_eq!((scopes(&planner).len(), sizes(&planner, &log)[1]), (1, 2));
    planner.update_members(&log.model, [(berlin, Shares::new())].into());
    assert_eq!((scopes(&planner).len(), sizes(&planner, &log)), (0, [1, 0, 0, 0]));
}

#[test]
fn a_scope_counts_while_its_group_has_a_member_for_each_copy() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let [names, inner]: [GroupAddress; 2] =
        ["198.51.100.20:53/udp", "198.51.100.21:53/udp"].map(|a| a.parse().unwrap());
    for group in [names, inner] {
        log.must(group_of(group, GroupPolicy { copies: 2, ..GroupPolicy::default() }));
    }
    log.must(Command::PutScope { at: 0, group: names, clients: "10.1.0.0/16".parse().unwrap(), to: inner });
    let local = LocalState { choices: true, scopes: true, ..LocalState::new(OWN) };
    let mut planner = Planner::new(site(), &log.model, local, &Selection::default());

    planner.update_members(&log.model, [(inner, members(&["10.0.1.1:53"]))].into());
    assert_eq!(scopes(&planner), [(16, inner.address)]);
    planner.update_members(&log.model, [(names, members(&["10.0.0.1:53", "10.0.0.2:53"]))].into());
    assert_eq!(scopes(&planner), []);
    planner.update_members(&log.model, [(inner, members(&["10.0.1.1:53", "10.0.1.2:53"]))].into());
    assert_eq!(scopes(&planner), [(16, inner.address)]);
    assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
}

#[test]
fn copies_of_a_packet_go_to_different_members() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let names: GroupAddress = "198.51.100.20:53/udp".parse().unwrap();
    log.must(group_of(names, GroupPolicy { copies: 3, ..GroupPolicy::default() }));
    let local = LocalState { choices: true, scopes: true, ..LocalState::new(OWN) };
    let mut planner = Planner::new(site(), &log.model, local, &Selection::default());
    planner.update_members(&log.model, [(names, members(&["10.0.0.1:53"]))].into());
    assert!(matches!(group_entry(&planner), (Some(GroupAction::ToMembersBy { .. }), 1)), "there is one only");
    for (count, copies) in [(2, 2), (3, 3), (5, 3), (200, 3)] {
        let all: Shares = (1..=count).map(|n| (SocketAddrV4::new([10, 0, 0, n].into(), 53), Share::EQUAL)).collect();
        planner.update_members(&log.model, [(names, all)].into());
        let (Some(GroupAction::ToCopies { mask, copies: group, .. }), buckets) = group_entry(&planner) else {
            panic!()
        };
        assert!(planner.plan().fixtures().contains_key(&FixtureKey::Group(group)));
        assert_eq!((group.0 & 0xff, buckets), (copies, usize::from(mask + copies) + 1));
        let entries = planner.plan().table_entries().values().filter_map(|entry| match entry {
            Entry::GroupBucket(key, GroupBucketAction::ToMemberBy { dst, other, .. }) => {
                Some((key.bucket, (*dst, *other)))
            }
            _ => None,
        });
        let leads: BTreeMap<_, _> = entries.collect();
        for first in 0..=mask {
            // The targets of one client's copies, and the alternative for a copy that would go to the client itself.
            let mut met: BTreeSet<_> = (1..=copies).map(|copy| leads[&(first + copy)].0).collect();
            assert_eq!(met.len(), usize::from(copies));
            assert!(met.insert(leads[&(first + 1)].1), "{first} of {count}");
        }
        assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
    }
}

#[test]
fn a_prefix_of_other_gateways_needs_no_entries() {
    let mut log = Log::new([1, 2]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let prefix = |shared| AnycastPrefix {
        prefix: "198.51.100.128/25".parse().unwrap(),
        gateways: [GatewayId(2)].into(),
        registration: [198, 51, 100, 129].into(),
        shared,
    };
    let web: GroupAddress = "198.51.100.200:80/tcp".parse().unwrap();
    log.must(group_of(web, GroupPolicy::default()));
    let local = LocalState { proxies: true, ..LocalState::new(OWN) };
    let mut planner = Planner::new(site(), &log.model, local, &Selection::default());
    planner.update_members_elsewhere(
        &log.model,
        [(web, [(GatewayId(2), Count { members: 1, backups: 0 })].into())].into(),
    );
    assert_eq!(sizes(&planner, &log), [1, 1, 1, 1]);
    for (shared, entries) in [(true, 1), (false, 0), (true, 1)] {
        log.must(Command::PutPrefix { at: 0, prefix: prefix(shared) });
        planner.update(&log.model);
        assert_eq!(sizes(&planner, &log), [entries; 4]);
    }
}

#[test]
fn a_path_with_a_lower_mtu_has_a_separate_route() {
    let log = Log::new([1, 2]);
    let peer = log.model.gateway(GatewayId(2)).unwrap().unicast;
    let mut planner = Planner::new(site(), &log.model, LocalState::new(OWN), &Selection::default());
    let mtu = |planner: &Planner| {
        let entries = planner.plan().table_entries();
        let Some(Entry::Ipv4Route(_, Ipv4RouteAction::Via { nexthop })) =
            entries.get(&Ipv4RouteKey { dst: Prefix::host(peer) }.into())
        else {
            return None;
        };
        let Some(Entry::Nexthop(_, action)) = entries.get(&NexthopKey { nexthop: *nexthop }.into()) else { panic!() };
        let NexthopAction::SetNexthop { mtu, .. } = action;
        Some(*mtu)
    };
    assert_eq!(mtu(&planner), None);
    for (path, there) in [(1400, Some(1400)), (9000, Some(1500))] {
        planner.observe(&log.model, LocalState { path_mtus: [(peer, path)].into(), ..planner.local().clone() });
        assert_eq!(mtu(&planner), there);
        assert_eq!(planner.plan(), planner.from_scratch(&log.model).plan());
    }
    planner.observe(&log.model, LocalState { path_mtus: [].into(), ..planner.local().clone() });
    assert_eq!(mtu(&planner), None);
}

#[test]
#[ignore = "long"]
fn members_that_join_or_leave_a_large_group_give_the_plan_from_scratch() {
    let mut log = Log::new([1]);
    log.must(Command::RaiseLevel { level: Level::NEWEST });
    let address: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
    log.must(Command::PutGroup { at: 0, group: Group { address, name: "g".into(), policy: GroupPolicy::default() } });
    // Shares fall below four buckets at 1,024 members, buckets double at 4,096, and some members have none above
    // 65,536.
    for (first, last, hosts, heavy) in
        [(998, 1030, 2, 1), (1200, 1230, 9999, 3), (1100, 1103, 1, 1), (4092, 4100, 9999, 1), (66_000, 66_002, 9999, 2)]
    {
        let member = |n: u32| {
            let share =
                Share { weight: if n.is_multiple_of(5) { heavy } else { 1 }, backup: n == 1210, ..Share::EQUAL };
            (SocketAddrV4::new((0x0a00_0001 + n % hosts).into(), (1 + n / hosts) as u16), share)
        };
        let local = LocalState { choices: true, ..LocalState::new(OWN) };
        let mut planner = Planner::new(site(), &log.model, local, &Selection::default());
        let mut old: Shares = (0..first).map(member).collect();
        planner.update_members(&log.model, [(address, old.clone())].into());
        let mut incremental = 0;
        let joins = (first + 1..=last).map(|end| 0..end);
        let leaves = (1..=last - first).map(|start| start..last);
        for range in joins.chain(leaves).chain(std::iter::once(last - first..last + 1)) {
            let new: Shares = range.clone().map(member).collect();
            std::sync::Arc::make_mut(&mut planner.local.members).insert(address, new.clone());
            match planner.try_join_shortcut(address, &old) {
                true => incremental += 1,
                false => planner.plan_group(&log.model, address),
            }
            assert!(planner.plan() == planner.from_scratch(&log.model).plan(), "members {range:?}");
            old = new;
        }
        // With one host, a change visits all buckets, so the next one plans the whole group.
        assert!(
            incremental > last - first + u32::from(hosts > 1),
            "{incremental} of the changes after {first} are incremental"
        );
    }
}
