//! Routing and forwarding between domains.

use dmux_frm::simulation::{DELAY, address};
use dmux_kit::router::Peer;
use dmux_overlay::mesh::NeighbourState;

use crate::*;

const RING: [(usize, usize); 5] = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0)];

fn sent(network: &Simulation, domain: usize) -> u64 {
    status(network, domain).neighbours.iter().map(|neighbour| neighbour.sent).sum()
}

#[test]
fn a_packet_crosses_each_link_of_its_tree_once_and_transit_routers_keep_nothing() {
    let mut network = network(6, &[(0, 1), (1, 2), (1, 3), (3, 4), (3, 5)], &[0, 2, 4, 4]);
    assert_eq!(copies(&mut network, 0, GROUP), [0, 1, 1, 1]);
    assert_eq!([0, 1, 2, 3, 4, 5].map(|domain| sent(&network, domain)), [1, 2, 0, 1, 0, 0]);
    let transit = status(&network, 1);
    assert_eq!((transit.groups, transit.trees, transit.domains), (0, 0, 5));

    network.listen(2, GROUP, Change::Include, &[]);
    network.listen(3, GROUP, Change::Include, &[]);
    network.run(MOMENT);
    assert_eq!(copies(&mut network, 0, GROUP), [0, 1, 0, 0]);
    assert_eq!(sent(&network, 3), 1, "the branch is gone");
}

#[test]
fn a_large_tree_takes_several_packets_and_no_host_gets_two() {
    let links: Vec<_> = (1..100).map(|domain| (domain, if domain == 1 { 0 } else { domain / 2 })).collect();
    let mut network = network(100, &links, &(0..100).collect::<Vec<_>>());
    network.backbone_lengths = Some(Vec::new());
    network.send(0, GROUP, 32, &[0; dmux_frm::MTU as usize - 28]);
    network.run(MOMENT);
    assert_eq!(received(&mut network)[1..], [1; 99]);
    assert!((7..=9).contains(&sent(&network, 0)), "{}", sent(&network, 0));
    assert_eq!(network.backbone_lengths.unwrap().into_iter().max(), Some(1460), "it fits Ethernet");
}

#[test]
fn each_router_takes_one_from_the_ttl() {
    let mut network = network(3, &[(0, 1), (1, 2)], &[0, 0, 1, 2]);
    for (ttl, expected) in [(1, [0, 0, 0, 0]), (2, [0, 1, 0, 0]), (3, [0, 1, 1, 0]), (4, [0, 1, 1, 1])] {
        network.send(0, GROUP, ttl, b"news");
        network.run(MOMENT);
        assert_eq!(received(&mut network), expected);
    }
    assert!(network.hosts[0].host.status(network.now).problem.unwrap().contains("have TTL 1"));
}

#[test]
fn a_source_specific_join_draws_only_that_source_into_the_domain() {
    let mut network = network(2, &[(0, 1)], &[0, 0, 1]);
    let first = IDENTITIES[0].sources.ipv4;
    network.listen(2, GROUP, Change::Include, &[first]);
    network.run(MOMENT);
    assert_eq!([0, 1].map(|sender| copies(&mut network, sender, GROUP)[2]), [1, 0]);
    assert_eq!(sent(&network, 0), 1);
    network.listen(2, GROUP, Change::Exclude, &[first]);
    network.run(MOMENT);
    assert_eq!([0, 1].map(|sender| copies(&mut network, sender, GROUP)[2]), [0, 1]);
}

#[test]
fn streams_go_around_a_router_that_is_dead_or_deaf_and_return_with_it() {
    let mut network = network(5, &RING, &[0, 2]);
    let reaches_by_the_long_way = |network: &mut Simulation| {
        network.run(2 * SECOND);
        let before = sent(network, 4);
        assert_eq!(copies(network, 0, GROUP), [0, 1]);
        sent(network, 4) > before
    };
    assert!(!reaches_by_the_long_way(&mut network));
    network.routers[1] = None;
    assert!(reaches_by_the_long_way(&mut network));
    assert_eq!(status(&network, 0).domains, 3);
    network.start_router(1, key(1));
    assert!(!reaches_by_the_long_way(&mut network));
    network.start_router(1, key(1));
    assert!(!reaches_by_the_long_way(&mut network), "a restart within the hold time");
    for blocked in [(0, 1), (1, 0)] {
        network.blocked = vec![blocked];
        network.run(2 * SECOND);
        assert!(reaches_by_the_long_way(&mut network));
        network.blocked.clear();
        assert!(!reaches_by_the_long_way(&mut network));
    }
}

#[test]
fn a_shorter_path_that_appears_loses_no_packet() {
    let mut network = network(5, &RING, &[0, 2]);
    for n in 0..1000 {
        network.listen(1, Ipv4Addr::from_bits(GROUP.to_bits() + n), Change::Exclude, &[]);
    }
    network.routers[1] = None;
    network.run(3 * SECOND);
    network.start_router(1, key(1));
    for _ in 0..400 {
        network.send(0, GROUP, 32, b"news");
        network.run(DELAY);
    }
    network.run(MOMENT);
    assert!(sent(&network, 1) > 0);
    assert_eq!(received(&mut network), [0, 400]);
}

#[test]
fn routers_without_configured_neighbours_all_reach_each_other_despite_loss() {
    let mut network = Simulation::new(20, &[], 1);
    network.loss = 0.1;
    for domain in 0..20 {
        network.add_host(domain, &IDENTITIES[0], Scope::default());
        network.listen(domain, GROUP, Change::Exclude, &[]);
    }
    network.run(5 * SECOND);
    network.loss = 0.0;
    network.run(3 * SECOND);
    assert_eq!(copies(&mut network, 19, GROUP)[..19], [1; 19]);
    network.routers[0] = None;
    network.run(3 * SECOND);
    assert!((1..20).all(|domain| status(&network, domain).domains == 18), "no route to the dead one stays");
}

#[test]
fn only_certified_routers_are_neighbours() {
    let mut network = network(2, &[], &[0, 1]);
    let state = |network: &Simulation| status(network, 0).neighbours.first().map(|neighbour| neighbour.state);
    network.start_router(1, key(99));
    // The session with the last neighbour outlasts ten seconds of silence.
    network.run(15 * SECOND);
    assert_eq!((state(&network), copies(&mut network, 1, GROUP)), (Some(NeighbourState::Silent), vec![0, 0]));
    assert!(dropped(&network, 0, DropReason::NotANeighbour) > 0);

    network.start_router(1, key(1));
    network.run(5 * SECOND);
    let other = Peer::new(address(1), 1, 2, 1, key(1).verifying_key().to_bytes());
    // A registration that is missing for some seconds does not end the session; a revoked one does.
    for (peers, seconds, expected) in [(&[][..], 20, 1), (&[other], 20, 1), (&[], 31, 0)] {
        network.routers[0].as_mut().unwrap().set_peers(network.now, peers);
        network.run(seconds * SECOND);
        assert_eq!(copies(&mut network, 1, GROUP), [expected, 0]);
    }
}
