//! The entries of anycast groups with members in all states, and after a restart of the controller.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_tables::internal::{GroupBucketAction, MemberAction};
use dmux_wire::GatewayId;
use dmux_wire::splitmix::mix;

use super::super::{Entry, Planner};
use super::{Log, OWN, site};
use crate::groups::member_state::ServerReport;
use crate::groups::{Count, IngressProxy, Members, MembersByGateway, Share};
use crate::model::{Command, Group, GroupAddress, GroupPolicy, Level, Policy};
use crate::selection::{LocalState, Selection};

const NOW: Duration = Duration::ZERO;
const OTHERS: [GatewayId; 3] = [GatewayId(2), GatewayId(3), GatewayId(4)];
const HEALTHY: ServerReport = ServerReport::healthy(Share::EQUAL);
const FAILING: ServerReport = ServerReport { is_failing: true, ..HEALTHY };

/// A controller with one group.
struct Gateway {
    log: Log,
    group: GroupAddress,
    members: Members,
    elsewhere: MembersByGateway,
}

impl Gateway {
    fn new(group: &str, policy: GroupPolicy) -> Self {
        let mut log = Log::new([1, 2, 3, 4]);
        let group = group.parse().unwrap();
        log.must(Command::RaiseLevel { level: Level::NEWEST });
        log.must(Command::PutGroup { at: 0, group: Group { address: group, name: "g".into(), policy } });
        Self { log, group, members: Members::default(), elsewhere: MembersByGateway::new() }
    }

    fn server(&self, n: u8) -> SocketAddrV4 {
        SocketAddrV4::new([10, 0, 0, n].into(), self.group.address.port())
    }

    fn renew(&mut self, n: u8, report: ServerReport) {
        self.members.renew_with(NOW, self.group, self.server(n), report).unwrap();
    }

    fn drain(&mut self, n: u8, draining: bool) {
        self.log.must(Command::DrainMember { at: 0, group: self.group, member: self.server(n), draining });
        self.members.set_settings(self.group, self.log.model.member_settings(self.group).clone());
    }

    fn entries(&self) -> Vec<Entry> {
        let rtts = OTHERS.map(|gateway| (gateway, Duration::from_millis(10 * u64::from(gateway.0)))).into();
        let local = LocalState { proxies: true, choices: true, scopes: true, rtts, ..LocalState::new(OWN) };
        let model = &self.log.model;
        let mut planner = Planner::new(site(), model, local, &Selection::default());
        planner.set_member_flags(self.group, self.members.flags(self.group));
        planner.update_members(model, self.members.groups().clone());
        planner.update_members_elsewhere(model, [(self.group, self.elsewhere.clone())].into());
        assert_eq!(planner.plan(), planner.from_scratch(model).plan());
        planner.plan().table_entries().values().copied().collect()
    }

    /// Replaces all soft state by that in these entries.
    fn restart(&mut self, held: &[Entry]) {
        self.members = Members::default();
        self.members.adopt_entries(NOW, held.iter());
        self.members.set_settings(self.group, self.log.model.member_settings(self.group).clone());
        let gateways: BTreeMap<_, _> = self.log.model.gateways().map(|gateway| (gateway.unicast, gateway.id)).collect();
        let mut ingress = IngressProxy::default();
        ingress.adopt_entries(held.iter(), |address| gateways.get(&address).copied());
        self.elsewhere = ingress.at(self.group, gateways.into_values(), (OWN, &MembersByGateway::new(), false));
    }

    /// The members and gateways whose flows continue.
    fn known(&self) -> Vec<(Ipv4Addr, MemberAction)> {
        let known = |entry| if let Entry::Member(key, action) = entry { Some((key.dst, action)) } else { None };
        self.entries().into_iter().filter_map(known).collect()
    }

    fn hosts(&self) -> Vec<u8> {
        self.known().iter().map(|(address, _)| address.octets()[3]).collect()
    }
}

/// A group with pseudorandom options, members and other gateways.
fn random_gateway(seed: u64) -> Gateway {
    let mut drawn = seed << 32;
    let mut below = |end: u64| {
        drawn += 1;
        mix(drawn) % end
    };
    let is_udp = below(2) == 0;
    let by = if below(2) == 0 { Policy::Weighted } else { Policy::Closest };
    let policy = GroupPolicy {
        by,
        margin_ms: below(50) as u32,
        within_ms: (below(4) == 0).then(|| below(50) as u32),
        affinity: below(2) == 0,
        copies: if is_udp && by == Policy::Closest && below(4) == 0 { 2 } else { 1 },
    };
    let mut gateway = Gateway::new(if is_udp { "198.51.100.20:53/udp" } else { "198.51.100.20:80/tcp" }, policy);
    for n in 1..=below(6) as u8 {
        let weight = [1, 1, 5, 95, u16::MAX][below(5) as usize];
        let share = Share { weight, backup: below(3) == 0, direct: below(3) == 0, silent: false };
        let close_on_failure = [None, Some(true), Some(false)][below(3) as usize];
        let report = ServerReport { is_failing: below(4) == 0, close_on_failure, ..ServerReport::healthy(share) };
        if below(3) == 0 {
            gateway.renew(n, HEALTHY);
        }
        gateway.renew(n, report);
        match below(8) {
            0 => gateway.renew(n, ServerReport { is_stopping: true, ..report }),
            1 => gateway.members.set_unreachable(gateway.group, gateway.server(n), true),
            2 => gateway.drain(n, true),
            3 => {
                gateway.drain(n, true);
                assert!(gateway.members.close_flows(gateway.group, gateway.server(n)));
            }
            _ => {}
        }
    }
    if below(8) == 0 {
        gateway.members.tick(gateway.members.lease());
    }
    for other in OTHERS {
        let number = 1 + below(4) as u32;
        let count = match below(6) {
            0 | 1 => Count::live(number, below(2) as u32),
            2 => Count::live(0, number),
            3 => Count::only_silent(number).with_shedding(below(2) == 0),
            _ => continue,
        };
        gateway.elsewhere.insert(other, count.with_mean_weight(below(200) as f32 / 3.0));
    }
    gateway
}

#[test]
fn a_restarted_controller_plans_the_entries_that_its_switch_has() {
    for seed in 0..dmux_tiers::size(50, 500) {
        let mut gateway = random_gateway(seed);
        let states = |members: &Members| members.statuses().collect::<Vec<_>>();
        let held = gateway.entries();
        let before = states(&gateway.members);
        gateway.restart(&held);
        assert_eq!(states(&gateway.members), before, "seed {seed}");
        assert_eq!(gateway.entries(), held, "seed {seed}");
    }
}

#[test]
fn flows_survive_the_upgrade_from_a_release_without_records() {
    let mut gateway = Gateway::new("198.51.100.20:80/tcp", GroupPolicy::default());
    gateway.renew(1, HEALTHY);
    gateway.renew(2, ServerReport::healthy(Share { backup: true, direct: true, ..Share::EQUAL }));
    gateway.elsewhere.insert(OTHERS[0], Count::live(3, 0));
    let is_record = |entry: &Entry| matches!(entry, Entry::GroupBucket(key, _) if key.bucket >= 1 << 15);
    let mut held = gateway.entries();
    let before = gateway.known();
    held.retain(|entry| !is_record(entry));
    gateway.restart(&held);
    assert_eq!((gateway.known(), before.len()), (before, 3));
    let first = *gateway.server(1).ip();
    for entry in gateway.entries().iter().filter(|entry| !is_record(entry)) {
        if let Entry::GroupBucket(_, GroupBucketAction::ToMemberBy { dst, .. }) = entry {
            assert_eq!(*dst, first, "the others get no new flows");
        }
    }
}

#[test]
fn a_server_that_tries_direct_return_again_keeps_its_flows() {
    let mut gateway = Gateway::new("198.51.100.20:80/tcp", GroupPolicy::default());
    let direct = ServerReport::healthy(Share { direct: true, ..Share::EQUAL });
    let standby = ServerReport { is_standby: true, ..ServerReport::healthy(Share { backup: true, ..Share::EQUAL }) };
    gateway.renew(1, direct);
    let held = gateway.entries();
    gateway.renew(1, standby);
    assert_eq!(gateway.entries(), held);
    // The request arrives before the restarted controller has read its switch.
    gateway.members = Members::default();
    gateway.renew(1, standby);
    gateway.members.adopt_entries(NOW, held.iter());
    assert_eq!(gateway.entries(), held);

    let actions = |gateway: &Gateway| gateway.known().into_iter().map(|(_, action)| action).collect::<Vec<_>>();
    gateway.renew(1, HEALTHY);
    assert_eq!(actions(&gateway), [MemberAction::KnownMember], "the network drops its answers");
    gateway.renew(1, direct);
    assert_eq!(actions(&gateway).len(), 2, "translated flows continue");
}

#[test]
fn udp_flows_leave_a_failing_member_while_there_is_a_better_one() {
    let mut gateway = Gateway::new("198.51.100.20:53/udp", GroupPolicy::default());
    gateway.renew(11, FAILING);
    assert_eq!(gateway.hosts(), [11]);
    gateway.renew(12, ServerReport::healthy(Share { backup: true, ..Share::EQUAL }));
    assert_eq!(gateway.hosts(), [12]);
    gateway.renew(11, ServerReport { close_on_failure: Some(false), ..FAILING });
    assert_eq!(gateway.hosts(), [11, 12]);
    gateway.renew(11, HEALTHY);
    gateway.members.set_unreachable(gateway.group, gateway.server(11), true);
    assert_eq!(gateway.hosts(), [12]);

    // The same with the failing member at another gateway.
    let failing = crate::groups::records::reported_count(
        &[(gateway.server(11), Share { silent: true, ..Share::EQUAL })].into(),
        &gateway.members.flags(gateway.group),
    );
    gateway.members.leave(gateway.group, gateway.server(11));
    gateway.elsewhere.insert(OTHERS[0], failing);
    assert_eq!(gateway.hosts(), [12]);
    gateway.drain(12, true);
    assert_eq!(gateway.hosts().len(), 2);
}

#[test]
fn tcp_connections_end_only_on_request() {
    let mut gateway = Gateway::new("198.51.100.20:80/tcp", GroupPolicy::default());
    gateway.renew(1, FAILING);
    gateway.renew(2, HEALTHY);
    assert_eq!(gateway.hosts(), [1, 2]);
    let closing = ServerReport { close_on_failure: Some(true), ..FAILING };
    gateway.renew(1, closing);
    assert_eq!(gateway.hosts(), [2]);
    // For gateways of earlier releases, a server that stops also reports failing checks.
    gateway.renew(1, ServerReport { is_failing: false, ..closing });
    gateway.renew(1, ServerReport { is_stopping: true, ..closing });
    assert_eq!(gateway.hosts(), [1, 2]);

    assert!(!gateway.members.close_flows(gateway.group, gateway.server(2)), "it is not drained");
    gateway.drain(2, true);
    assert!(gateway.members.close_flows(gateway.group, gateway.server(2)));
    gateway.renew(2, HEALTHY);
    assert_eq!(gateway.hosts(), [1]);
    gateway.drain(2, false);
    gateway.drain(2, true);
    assert_eq!(gateway.hosts(), [1, 2]);
}
