//! Hosts at their router: joins, refreshes, moves and limits.

use dmux_frm::host::State;
use dmux_frm::ip::Packet;
use dmux_frm::membership::MAX_ENTRIES;
use dmux_frm::simulation::{DELAY, HOST_RATE, path};

use crate::*;

/// Sends a packet of host 0 at each step, for this time. Returns their number.
fn stream(network: &mut Simulation, time: Duration) -> usize {
    let count = time.div_duration_f64(DELAY) as usize;
    for _ in 0..count {
        network.send(0, GROUP, 32, b"news");
        network.run(DELAY);
    }
    network.run(MOMENT);
    count
}

#[test]
fn a_stream_passes_all_refreshes_queries_and_new_cookies_without_a_loss() {
    let mut network = network(2, &[(0, 1)], &[0, 0, 1]);
    let sent = stream(&mut network, 150 * SECOND);
    assert_eq!(received(&mut network), [0, sent, sent]);
    assert!(
        [0, 1].iter().all(|domain| status(&network, *domain).dropped.keys().all(|why| *why == DropReason::NotAttached))
    );
}

#[test]
fn the_first_packet_arrives_one_round_trip_after_the_join() {
    let mut network = network(1, &[], &[0, 0]);
    network.listen(1, GROUP, Change::Include, &[]);
    network.run(MOMENT);
    network.listen(1, GROUP, Change::Exclude, &[]);
    let mut steps = 0;
    while network.hosts[1].host.output.to_kernel.is_empty() {
        network.send(0, GROUP, 32, b"news");
        network.run(DELAY);
        steps += 1;
        assert!(steps <= 4, "more than two round trips");
    }
}

#[test]
fn lost_reports_are_repaired() {
    let mut network = network(1, &[], &[0, 0]);
    let mut lose = |mode, repair| {
        network.listen(1, GROUP, mode, &[]);
        network.hosts[1].host.output.to_router.clear();
        network.run(repair);
        copies(&mut network, 0, GROUP)[1]
    };
    assert_eq!(lose(Change::Include, 62 * SECOND), 0);
    assert_eq!(lose(Change::Exclude, SECOND + MOMENT), 1);
}

#[test]
fn a_late_leave_does_not_undo_a_later_join() {
    let mut network = network(1, &[], &[0, 0]);
    network.listen(1, GROUP, Change::Include, &[]);
    network.listen(1, GROUP, Change::Exclude, &[]);
    network.hosts[1].host.output.to_router.reverse();
    network.run(2 * DELAY);
    assert_eq!(copies(&mut network, 0, GROUP), [0, 1]);
}

#[test]
fn a_sender_that_reaches_another_router_keeps_its_address_and_loses_one_round_trip() {
    let mut network = network(3, &[(0, 2), (1, 2)], &[0, 2]);
    network.hosts[0].domain = 1;
    let sent = stream(&mut network, SECOND);
    let source = |packet: &Vec<u8>| Packet::parse(packet).unwrap().source;
    assert!(network.hosts[1].received.iter().all(|packet| source(packet) == IDENTITIES[0].sources.ipv4));
    assert_eq!(received(&mut network), [0, sent - 2], "and its old router's copies do not come back");
}

#[test]
fn a_receiver_follows_a_new_port_a_new_router_and_a_restart_without_duplicates() {
    let mut network = network(2, &[(0, 1)], &[0, 0]);
    let changes: [fn(&mut Simulation); 3] = [
        |network| network.hosts[1].path = path(7),
        |network| network.hosts[1].domain = 1,
        |network| network.start_router(1, key(1)),
    ];
    for (change, seconds) in changes.into_iter().zip([1, 1, 2]) {
        change(&mut network);
        network.run(seconds * SECOND + MOMENT);
        assert_eq!(copies(&mut network, 0, GROUP), [0, 1]);
    }
    network.run(10 * SECOND);
    assert_eq!(status(&network, 0).hosts, 1);
    network.routers[1] = None;
    network.run(4 * SECOND);
    assert_eq!(network.hosts[1].host.status(network.now).state, State::NoRouter);
}

#[test]
fn a_local_group_reaches_only_the_hosts_that_name_it() {
    let mdns = Ipv4Addr::new(224, 0, 0, 251);
    let mut network = network(2, &[(0, 1)], &[1]);
    for (domain, identity) in [(0, 1), (1, 2)] {
        network.add_host(domain, &IDENTITIES[identity], Scope { named: vec![mdns.into()], ..Scope::default() });
    }
    (0..3).for_each(|host| network.listen(host, mdns, Change::Exclude, &[]));
    network.run(SECOND);
    assert_eq!(copies(&mut network, 0, mdns), [0, 0, 0]);
    network.send(1, mdns, 1, b"name");
    network.run(MOMENT);
    assert_eq!(Packet::parse(&network.hosts[2].received[0]).unwrap().ttl, 255);
    assert_eq!(received(&mut network), [0, 0, 1]);
}

#[test]
fn a_host_above_a_limit_learns_of_it_and_harms_no_other() {
    let mut network = network(1, &[], &[0, 0, 0]);
    let problem = |network: &Simulation, host: usize| network.hosts[host].host.status(network.now).problem;
    for _ in 0..200 {
        (0..50).for_each(|_| network.send(0, GROUP, 32, &[0; 1222]));
        network.send(1, GROUP, 32, b"news");
        network.run(DELAY);
    }
    network.run(2 * SECOND);
    let [of_second, of_first, _] = received(&mut network)[..] else { panic!("three hosts") };
    let burst_and_second = HOST_RATE as usize * 12 / 10 / (8 * 1250);
    assert!(of_second == 200 && of_first.abs_diff(burst_and_second) < 50, "{of_first}");
    assert!(problem(&network, 0).unwrap().contains("--host-rate"));

    for n in 0..2000 {
        network.listen(1, Ipv4Addr::from_bits(GROUP.to_bits() + n), Change::Exclude, &[]);
    }
    network.run(2 * SECOND);
    assert_eq!(status(&network, 0).groups, MAX_ENTRIES);
    assert!(problem(&network, 1).unwrap().contains("at most 1024 groups"));
    assert_eq!((problem(&network, 2), copies(&mut network, 2, GROUP)), (None, vec![1, 1, 0]));
}
