use super::*;

const NEAR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const FAR: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 3);

fn web() -> GroupAddress {
    "198.51.100.20:80/tcp".parse().unwrap()
}

fn shares(all: &[(u8, Share)]) -> Shares {
    all.iter().map(|&(n, share)| (SocketAddrV4::new([10, 0, 0, n].into(), 80), share)).collect()
}

fn proxy(address: Ipv4Addr, distance: Distance, members: u32, backups: u32) -> OtherGateway {
    let gateway = GatewayId(address.octets()[3].into());
    OtherGateway { gateway, distance, address, count: Count { members, backups } }
}

/// The weight of each address.
fn weights(serving: &FlowTargets) -> Vec<(u8, u16)> {
    serving.iter().map(|(end, how)| (end.ip().octets()[3], how.weight)).collect()
}

fn chosen(policy: GroupPolicy, here: &[(u8, Share)], others: &[OtherGateway]) -> Vec<(u8, u16)> {
    weights(&GroupTargets::new(web(), &policy, &shares(here), others.to_vec()).clients)
}

#[test]
fn the_closest_members_get_all_flows() {
    let closest = GroupPolicy::default();
    let backup = Share { backup: true, ..Share::EQUAL };
    let [near, far] = [(NEAR, 5_000), (FAR, 20_000)].map(|(at, us)| (at, Distance::Measured(us)));
    let others = [proxy(far.0, far.1, 9, 0), proxy(near.0, near.1, 1, 0)];
    assert_eq!(chosen(closest, &[(1, Share::EQUAL), (7, backup)], &others), [(1, 1)]);
    assert_eq!(chosen(closest, &[(7, backup)], &others), [(2, 1)]);
    assert_eq!(chosen(closest, &[], &[proxy(near.0, near.1, 0, 4), others[0]]), [(3, 9)]);
    assert_eq!(chosen(closest, &[(7, backup)], &[proxy(near.0, near.1, 0, 4)]), [(7, 1)]);
    assert_eq!(chosen(closest, &[], &[proxy(near.0, Distance::Suspect(1), 5, 0), others[0]]), [(3, 9)]);
    assert_eq!(chosen(closest, &[], &[]), []);
}

#[test]
fn a_gateway_that_does_not_answer_keeps_only_tcp_connections_that_cannot_move() {
    let silent = Share { silent: true, ..Share::EQUAL };
    let backup = Share { backup: true, ..Share::EQUAL };
    let dns = "198.51.100.20:53/udp".parse().unwrap();
    let gone = proxy(NEAR, Distance::Suspect(1), 5, 0);
    let movable = OtherGateway { count: gone.count.with_movable_flows(true), ..gone };
    let targets =
        |group, here: &[_], other| GroupTargets::new(group, &GroupPolicy::default(), &shares(here), vec![other]);

    for member in [Share::EQUAL, backup] {
        for (group, other, keeps_flows) in [(web(), gone, true), (web(), movable, false), (dns, gone, false)] {
            let GroupTargets { proxies, clients, .. } = targets(group, &[(7, member)], other);
            assert_eq!(weights(&clients), [(7, 1)], "new flows move at once");
            assert_eq!(proxies == [NEAR], keeps_flows, "{group} {other:?}");
        }
    }
    assert_eq!(targets(dns, &[], gone).proxies, [NEAR], "there is no other member");
    assert_eq!(targets(dns, &[(7, silent)], gone).proxies, [NEAR]);
}

#[test]
fn gateways_within_the_margin_share_by_weight() {
    let heavy = Share { weight: 3, ..Share::EQUAL };
    let others = [proxy(NEAR, Distance::Measured(5_000), 2, 0), proxy(FAR, Distance::Measured(20_000), 4, 0)];
    let weighted = |margin_ms| GroupPolicy { by: Policy::Weighted, margin_ms, ..GroupPolicy::default() };
    assert_eq!(chosen(weighted(10), &[(1, Share::EQUAL)], &others), [(1, 1), (2, 2)]);
    assert_eq!(chosen(weighted(20), &[(1, heavy), (4, heavy)], &others), [(1, 3), (4, 3), (2, 6), (3, 12)]);
    assert_eq!(chosen(weighted(15), &[], &others), [(2, 2), (3, 4)]);
    assert_eq!(chosen(weighted(14), &[], &others), [(2, 2)]);
    // Flows that other gateways send go to members here only.
    let choice = GroupTargets::new(web(), &weighted(10), &shares(&[(1, Share::EQUAL)]), others.to_vec());
    assert_eq!(choice.watched, [2, 3].map(GatewayId), "and the next closest");
    assert_eq!((weights(&choice.proxied.unwrap()), choice.proxies), (vec![(1, 1)], vec![NEAR, FAR]));
}

#[test]
fn a_gateway_has_the_weight_of_its_members() {
    let weighted = GroupPolicy { by: Policy::Weighted, margin_ms: 50, ..GroupPolicy::default() };
    let with = |address, members, weight| {
        let other = proxy(address, Distance::Measured(5_000), members, 0);
        OtherGateway { count: other.count.with_mean_weight(weight), ..other }
    };
    let here = [(1, Share { weight: 95, ..Share::EQUAL })];
    assert_eq!(chosen(weighted, &here, &[with(NEAR, 1, 5.0)]), [(1, 95), (2, 5)]);
    assert_eq!(chosen(weighted, &[], &[with(NEAR, 2, 2.5), with(FAR, 1, 95.0)]), [(2, 5), (3, 95)]);
    let large = [with(NEAR, 3000, 100.0), with(FAR, 1000, 100.0)];
    assert_eq!(chosen(weighted, &here, &large), [(1, 21), (2, 65_535), (3, 21_845)]);
}

#[test]
fn tunnelled_flows_have_the_buckets_of_local_clients_unless_gateways_share_the_clients() {
    let here = shares(&[(1, Share::EQUAL), (4, Share::EQUAL)]);
    let far = proxy(FAR, Distance::Measured(90_000), 1, 0);
    let weighted = GroupPolicy { by: Policy::Weighted, margin_ms: 1, ..GroupPolicy::default() };
    let is_split = |policy, others: &[_]| GroupTargets::new(web(), &policy, &here, others.to_vec()).proxied.is_some();
    assert!(!is_split(GroupPolicy::default(), &[far]) && !is_split(weighted, &[]));
    assert!(is_split(weighted, &[far]), "a gateway between the two may use both");
}

#[test]
fn the_only_serving_member_is_a_client_of_the_next_best_one() {
    let spare = |here: &[_], others: &[_]| {
        let policy = GroupPolicy::default();
        let shares = shares(here);
        let targets = GroupTargets::new(web(), &policy, &shares, others.to_vec()).clients;
        spare_target(web(), &policy, &shares, others.to_vec(), &targets).map(|spare| spare.address.ip().octets()[3])
    };
    let own = (1, Share::EQUAL);
    let backup = (7, Share { backup: true, ..Share::EQUAL });
    let drained = (8, Share { silent: true, ..Share::EQUAL });
    let far = |members, backups| [proxy(FAR, Distance::Unknown, members, backups)];
    assert_eq!(spare(&[own, backup, drained], &[]), Some(7));
    assert_eq!(spare(&[own, backup], &far(1, 0)), Some(3));
    assert_eq!(spare(&[own, backup], &far(0, 1)), Some(7));
    assert_eq!(spare(&[own, drained], &far(0, 1)), Some(3));
    assert_eq!([spare(&[own, drained], &[]), spare(&[own], &[])], [Some(8), None]);
}

#[test]
fn gateways_beyond_the_maximum_distance_get_nothing() {
    let within = |within_ms| GroupPolicy { within_ms: Some(within_ms), ..GroupPolicy::default() };
    let others = [proxy(NEAR, Distance::Measured(5_000), 2, 0), proxy(FAR, Distance::Unknown, 4, 0)];
    assert_eq!(chosen(within(5), &[], &others), [(2, 2)]);
    assert_eq!(chosen(within(4), &[], &others), []);
    let backup = Share { backup: true, ..Share::EQUAL };
    assert_eq!(chosen(within(0), &[(7, backup)], &others), [(7, 1)], "the others do not count");
    let choice = GroupTargets::new(web(), &within(0), &Shares::new(), others.to_vec());
    assert_eq!(choice.proxies.len(), 2, "flows that are there go on");
}

#[test]
fn silent_members_get_new_flows_only_without_live_ones() {
    let silent = Share { silent: true, ..Share::EQUAL };
    let backup = Share { backup: true, ..Share::EQUAL };
    let chosen = |here: &[_], others: &[_]| chosen(GroupPolicy::default(), here, others);
    assert_eq!(chosen(&[(1, silent), (2, Share::EQUAL)], &[]), [(2, 1)]);
    assert_eq!(chosen(&[(1, silent), (7, backup)], &[]), [(7, 1)]);
    assert_eq!(chosen(&[(1, silent)], &[proxy(FAR, Distance::Unknown, 0, 2)]), [(3, 2)]);
    assert_eq!(chosen(&[(1, silent), (2, silent)], &[]), [(1, 1), (2, 1)]);
    // Flows that other gateways send may be meant for the silent member.
    let others = vec![proxy(FAR, Distance::Unknown, 1, 0)];
    let choice = GroupTargets::new(web(), &GroupPolicy::default(), &shares(&[(1, silent)]), others);
    assert_eq!((weights(&choice.clients), weights(&choice.proxied.unwrap())), (vec![(3, 1)], vec![(1, 1)]));
}

#[test]
fn a_drained_member_at_two_gateways_is_no_backup() {
    let drained = Share { silent: true, ..Share::EQUAL };
    let here = [(1, drained)];
    // It has joined at the near gateway, too.
    let near = OtherGateway { count: Count::of(&shares(&here)), ..proxy(NEAR, Distance::Measured(5_000), 0, 0) };
    let far = proxy(FAR, Distance::Measured(20_000), 0, 1);
    let chosen = |here: &[_], others: &[_]| chosen(GroupPolicy::default(), here, others);
    assert_eq!(chosen(&here, &[near]), [(1, 1)], "without a detour");
    assert_eq!(chosen(&here, &[near, far]), [(3, 1)], "the far gateway has a backup");
    assert_eq!(chosen(&[], &[near]), [(2, 1)], "the group has no other members");
    let backup = Share { backup: true, ..Share::EQUAL };
    assert_eq!(chosen(&[(1, drained), (7, backup)], &[near]), [(7, 1)]);
    let choice = GroupTargets::new(web(), &GroupPolicy::default(), &shares(&here), vec![near, far]);
    assert_eq!(choice.proxies, [NEAR, FAR], "existing flows stay");
}

#[test]
fn members_with_the_group_address_get_unmodified_packets() {
    let direct = Share { direct: true, ..Share::EQUAL };
    let choice = GroupTargets::new(web(), &GroupPolicy::default(), &shares(&[(1, direct)]), Vec::new());
    let end = SocketAddrV4::new([10, 0, 0, 1].into(), tunnel_number(web()));
    assert_eq!(choice.clients, [(end, FlowTarget { method: ForwardingMethod::Direct, weight: 1 })]);
}
