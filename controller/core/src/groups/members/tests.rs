use dmux_tables::internal::{ForwardingMethod, GroupBucketAction, GroupBucketKey};

use super::*;
use crate::groups::{GRACE, MemberState, TCP_PATIENCE};

const WEB: &str = "198.51.100.20:80/tcp";

fn member(n: u8) -> SocketAddrV4 {
    SocketAddrV4::new([203, 0, 113, n].into(), 8080)
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

#[test]
fn a_member_stays_until_its_lease_ends_or_it_leaves() {
    let group = "198.51.100.20:53/udp".parse().unwrap();
    let heavy = Share { weight: 3, ..Share::EQUAL };
    let mut members = Members::default();
    assert_eq!(members.tick(seconds(0)), None);
    members.join(seconds(0), group, member(1), Share::EQUAL).unwrap();
    members.join(seconds(4), group, member(2), heavy).unwrap();
    assert_eq!(members.take_changes(), [(group, [(member(1), Share::EQUAL), (member(2), heavy)].into())].into());
    members.join(seconds(5), group, member(1), Share::EQUAL).unwrap();
    assert_eq!(members.take_changes(), [].into(), "a keepalive changes nothing");
    assert_eq!(members.tick(seconds(6)), Some(seconds(7)));
    assert_eq!(members.tick(seconds(7)), Some(seconds(8)));
    let silent = |share| Share { silent: true, ..share };
    let second_is_silent = [(member(1), Share::EQUAL), (member(2), silent(heavy))];
    assert_eq!(members.take_changes(), [(group, second_is_silent.into())].into(), "its flows go on");
    members.join(seconds(7), group, member(2), heavy).unwrap();
    assert_eq!(members.take_changes(), [(group, [(member(1), Share::EQUAL), (member(2), heavy)].into())].into());
    assert_eq!(members.tick(seconds(10)), Some(seconds(8) + GRACE));
    assert_eq!(members.tick(seconds(15)), Some(seconds(10) + GRACE), "the first has gone");
    assert_eq!(members.take_changes(), [(group, [(member(2), silent(heavy))].into())].into());
    members.join(seconds(16), group, member(1), Share::EQUAL).unwrap();
    assert!(members.leave(group, member(1)) && !members.leave(group, member(1)));
    assert_eq!(members.take_changes(), [(group, [(member(2), silent(heavy))].into())].into());
    assert_eq!((members.tick(seconds(20)), members.groups().len()), (None, 0));
}

#[test]
fn sampled_members_vary_with_the_seed() {
    let group = WEB.parse().unwrap();
    let mut members = Members::default();
    (1..=9).for_each(|n| members.join(seconds(0), group, member(n), Share::EQUAL).unwrap());
    let known = [member(1), member(2)].into();
    let mut met = BTreeSet::new();
    for seed in 0..100 {
        let drawn = members.sample(group, 3, &known, seed);
        assert_eq!(drawn.iter().collect::<BTreeSet<_>>().len(), 3);
        met.extend(drawn);
    }
    assert_eq!(met, (3..=9).map(member).collect());
    assert_eq!(members.sample(group, 50, &known, 0).len(), 7);
    assert_eq!(members.sample(group, 0, &known, 0), []);
    members.tick(seconds(9));
    assert_eq!(members.sample(group, 3, &known, 0), [], "they are silent");
}

#[test]
fn changes_of_large_groups_are_batched() {
    let group: GroupAddress = WEB.parse().unwrap();
    let mut members = Members::default();
    for n in 0..10_000_u32 {
        members.join(seconds(0), group, SocketAddrV4::new((0x0a00_0000 + n).into(), 80), Share::EQUAL).unwrap();
    }
    assert_eq!(members.lease(), seconds(20), "two thousand renewals a second");
    assert_eq!((members.next_change(), members.changes_due(seconds(0)).len()), (None, 1));
    members.join(seconds(0), group, member(1), Share::EQUAL).unwrap();
    let due = UPDATE_PAUSE_PER_MEMBER * 10_000;
    assert_eq!((members.changes_due(due / 2).len(), members.next_change()), (0, Some(due)));
    assert_eq!(members.changes_due(due)[&group].len(), 10_001);
}

#[test]
fn members_of_a_gateway_that_stays_behind_fall_silent_only_once() {
    const MEMBERS: usize = 4000;
    let group: GroupAddress = WEB.parse().unwrap();
    let mut members = Members::default();
    let changes = [0, 1, 12, 23, 34, 35, 43].map(seconds).map(|now| {
        members.tick(now);
        for n in 0..MEMBERS as u32 {
            members.join(now, group, SocketAddrV4::new((0x0a00_0000 + n).into(), 80), Share::EQUAL).unwrap();
        }
        members.take_events().len()
    });
    assert_eq!(members.lease(), seconds(8));
    assert_eq!(changes[..6], [MEMBERS, 0, 2 * MEMBERS, 0, 0, 0]);
    assert_eq!(changes[6], 2 * MEMBERS, "a punctual renewal has restored the usual lease");
}

#[test]
fn members_are_restored_from_the_switch() {
    let group: GroupAddress = WEB.parse().unwrap();
    let shares: Shares = [1, 2].map(|n| (member(n), Share::EQUAL)).into();
    let (dst, dst_port, protocol) = (*group.address.ip(), group.address.port(), group.transport.number());
    let bucket = |(bucket, member): (u16, &SocketAddrV4)| -> AnyEntry {
        let action = GroupBucketAction::ToMember { dst: *member.ip(), dst_port: member.port() };
        (GroupBucketKey { dst, protocol, dst_port, bucket }, action).into()
    };
    let mut entries: Vec<_> = (0..).zip(shares.keys().chain(shares.keys())).map(bucket).collect();
    // One member has the group's address.
    let direct = Share { direct: true, ..Share::EQUAL };
    let third = SocketAddrV4::new(*member(3).ip(), group.address.port());
    let to = direct.end(group, third);
    let action = GroupBucketAction::ToMemberBy {
        dst: *to.ip(),
        dst_port: to.port(),
        way: ForwardingMethod::Direct,
        other: *member(1).ip(),
        other_port: member(1).port(),
        other_way: ForwardingMethod::Translated,
    };
    entries.push((GroupBucketKey { dst, protocol, dst_port, bucket: 4 }, action).into());
    let mut members = Members::default();
    members.adopt_entries(seconds(0), entries.iter());
    let all = shares.into_iter().chain([(third, direct)]).collect();
    assert_eq!(members.groups(), &[(group, all)].into());
    assert_eq!(members.tick(seconds(1)), Some(LEASE));
}

fn events(members: &mut Members) -> Vec<(u8, String)> {
    members.take_events().iter().map(|change| (change.member.ip().octets()[3], change.to_string())).collect()
}

#[test]
fn a_member_whose_checks_fail_keeps_its_flows_and_gets_new_ones_only_without_others() {
    let group = WEB.parse().unwrap();
    let mut members = Members::default();
    // Servers report a failure as a backup, too, for gateways of earlier releases.
    let reported = Share { backup: true, ..Share::EQUAL };
    members.join(seconds(0), group, member(1), Share::EQUAL).unwrap();
    members.renew(seconds(1), group, member(1), reported, true).unwrap();
    let failing = Share { silent: true, ..reported };
    assert_eq!(members.take_changes(), [(group, [(member(1), failing)].into())].into());
    assert_eq!(events(&mut members), [(1, "joined".into()), (1, "failing (before: serving)".into())]);
    // It stays for as long as it renews its lease.
    for second in 2..60 {
        members.tick(seconds(second));
        members.renew(seconds(second), group, member(1), reported, true).unwrap();
    }
    assert_eq!((members.take_changes().len(), events(&mut members)), (0, vec![]), "nothing has changed");
    assert_eq!(members.statuses().map(|(.., status)| status.state).collect::<Vec<_>>(), [MemberState::Failing]);
    members.tick(seconds(59) + SHORTEST_LEASE);
    members.tick(seconds(58) + TCP_PATIENCE);
    assert_eq!(members.groups().len(), 1, "its connections wait for it");
    members.tick(seconds(59) + TCP_PATIENCE);
    let ends = ["silent (before: failing)", "removed, because it was silent"].map(|text| (1, text.to_owned()));
    assert_eq!((members.groups().len(), events(&mut members)), (0, ends.to_vec()), "its host is gone");
}

fn states(members: &Members) -> Vec<MemberState> {
    members.statuses().map(|(.., status)| status.state).collect()
}

#[test]
fn an_idle_member_keeps_its_connections_through_a_break_of_a_minute_before_its_next_renewal() {
    let group = WEB.parse().unwrap();
    let idle = ServerReport { is_idle: true, ..ServerReport::healthy(Share::EQUAL) };
    let mut members = Members::default();
    members.renew_with(seconds(0), group, member(1), idle).unwrap();

    assert_eq!(members.tick(seconds(44)), Some(IDLE_LEASE));
    assert_eq!(members.tick(IDLE_LEASE), Some(IDLE_RENEWAL + TCP_PATIENCE));
    assert_eq!(states(&members), [MemberState::Silent]);
}

#[test]
fn a_server_that_misses_the_end_of_its_idle_lease_is_silent_but_not_removed() {
    let group = "198.51.100.20:53/udp".parse().unwrap();
    let idle = ServerReport { is_idle: true, ..ServerReport::healthy(Share::EQUAL) };
    let mut members = Members::default();
    members.renew_with(seconds(0), group, member(1), idle).unwrap();

    members.shorten_lease(seconds(1), group, member(1));
    assert_eq!(members.tick(seconds(1) + SHORTEST_LEASE), Some(IDLE_LEASE));
    assert_eq!(states(&members), [MemberState::Silent]);
}

#[test]
fn connections_wait_neither_for_the_gateway_nor_for_the_host_of_a_server_that_closes_on_failure() {
    let group = WEB.parse().unwrap();
    for close_on_failure in [None, Some(true)] {
        let mut members = Members::default();
        let report = ServerReport { close_on_failure, ..ServerReport::healthy(Share::EQUAL) };
        members.renew_with(seconds(0), group, member(1), report).unwrap();
        let count = members.reported_count(group, &members.groups()[&group], &members.flags(group));
        assert_eq!(count.has_movable_flows(), close_on_failure.is_some());

        members.tick(SHORTEST_LEASE);
        assert_eq!(members.flags(group)[&member(1)].is_shedding, close_on_failure.is_some());
    }
}

#[test]
fn udp_flows_leave_a_silent_member_unless_it_keeps_them() {
    let group = "198.51.100.20:53/udp".parse().unwrap();
    for (close_on_failure, is_shedding) in [(None, true), (Some(false), false)] {
        let mut members = Members::default();
        let report = ServerReport { close_on_failure, ..ServerReport::healthy(Share::EQUAL) };
        members.renew_with(seconds(0), group, member(1), report).unwrap();

        members.tick(SHORTEST_LEASE);
        assert_eq!(members.flags(group)[&member(1)].is_shedding, is_shedding);
    }
}

#[test]
fn an_operators_settings_apply_to_present_and_future_members() {
    let group = WEB.parse().unwrap();
    let settings = |draining, weight| {
        let mut settings = MemberSettings::default();
        (settings.draining, settings.weight) = (draining, weight);
        settings
    };
    let mut members = Members::default();
    members.join(seconds(0), group, member(1), Share::EQUAL).unwrap();
    members.take_changes();
    members.set_settings(group, [(member(1), settings(true, None)), (member(2), settings(false, Some(9)))].into());
    let drained = Share { silent: true, ..Share::EQUAL };
    assert_eq!(members.take_changes(), [(group, [(member(1), drained)].into())].into());
    members.join(seconds(1), group, member(2), Share { weight: 3, ..Share::EQUAL }).unwrap();
    members.join(seconds(1), group, member(1), Share::EQUAL).unwrap();
    let heavy = Share { weight: 9, ..Share::EQUAL };
    assert_eq!(members.take_changes(), [(group, [(member(1), drained), (member(2), heavy)].into())].into());
    let all: Vec<_> = members.statuses().map(|(.., status)| (status.state, status.share.silent)).collect();
    assert_eq!(all, [(MemberState::Drained, false), (MemberState::Serving, false)]);
    assert_eq!(members.sample(group, 9, &[].into(), 0), [member(2)]);

    // A drained server that stops renews no lease; it is drained when it returns.
    members.tick(seconds(4));
    members.tick(seconds(4) + TCP_PATIENCE);
    assert_eq!(members.groups().len(), 0);
    members.join(seconds(70), group, member(1), Share::EQUAL).unwrap();
    members.take_events();
    members.set_settings(group, [].into());
    assert_eq!(members.take_changes(), [(group, [(member(1), Share::EQUAL)].into())].into());
    assert_eq!(events(&mut members), [(1, "serving (before: drained)".into())]);
    assert_eq!(members.groups_with_settings().count(), 0);
}

/// The switch's entry for a bucket that leads to `member(n)`.
fn entry_of(group: GroupAddress, n: u8) -> AnyEntry {
    let key = GroupBucketKey {
        dst: *group.address.ip(),
        protocol: group.transport.number(),
        dst_port: group.address.port(),
        bucket: n.into(),
    };
    let action = GroupBucketAction::ToMember { dst: *member(n).ip(), dst_port: member(n).port() };
    (key, action).into()
}

fn present(members: &Members) -> Vec<SocketAddrV4> {
    members.statuses().map(|(_, member, _)| member).collect()
}

#[test]
fn members_that_are_found_in_the_switch_cause_no_events() {
    let group: GroupAddress = WEB.parse().unwrap();
    let mut members = Members::default();
    members.adopt_entries(seconds(0), [entry_of(group, 1)].iter());
    members.join(seconds(1), group, member(1), Share::EQUAL).unwrap();
    assert_eq!((members.groups()[&group].len(), events(&mut members)), (1, vec![]));
    assert!(members.leave(group, member(1)));
    assert_eq!(events(&mut members), [(1, "left".into())]);
}

#[test]
fn after_a_revocation_a_restored_member_stays_only_if_it_renews() {
    let group = WEB.parse().unwrap();
    let entries = [entry_of(group, 1), entry_of(group, 2)];
    for is_revoked_before_the_switch_is_read in [true, false] {
        let mut members = Members::default();
        if is_revoked_before_the_switch_is_read {
            members.distrust_restored();
            members.adopt_entries(seconds(0), entries.iter());
        } else {
            members.adopt_entries(seconds(0), entries.iter());
            members.distrust_restored();
        }

        members.tick(LEASE - seconds(1));
        assert_eq!(present(&members), [member(1), member(2)], "live servers have a lease to renew");
        members.join(LEASE - seconds(1), group, member(2), Share::EQUAL).unwrap();
        members.tick(LEASE);
        assert_eq!(present(&members), [member(2)]);

        members.tick(TCP_PATIENCE);
        assert_eq!(present(&members), [member(2)], "connections wait for a member that has shown its key");
    }
}

#[test]
fn connections_wait_for_a_silent_restored_member_only_until_a_revocation() {
    let mut members = Members::default();
    members.adopt_entries(seconds(0), [entry_of(WEB.parse().unwrap(), 1)].iter());
    members.tick(seconds(30));
    assert_eq!(present(&members), [member(1)]);

    members.distrust_restored();
    members.tick(seconds(30));
    assert_eq!(present(&members), []);
}
