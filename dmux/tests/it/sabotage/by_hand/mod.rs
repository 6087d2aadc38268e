//! Gateways that are set up by hand.

mod bmv2;
mod disks;
mod faults;
mod network;

use self::network::Network;
use super::{Moment, at_both_moments, sabotage};
use crate::support::reserve_processors;

#[test]
#[ignore = "long, needs nft and bird"]
fn a_blocked_tunnel_for_ipv6_is_named() {
    let _processors = reserve_processors();
    sabotage(Network::new, Moment::Later, |_| {
        let mut blocks = faults::blocks();
        blocks.retain(|fault| fault.to_string() == "IP protocol 41 from gateways to gateways is blocked");
        blocks
    });
}

#[test]
#[ignore = "long, needs nft and bird"]
fn an_upstream_router_that_has_never_answered_is_named() {
    let _processors = reserve_processors();
    sabotage(Network::new, Moment::BeforeTheFirstStart, |network| {
        let mut keys = faults::wrong_keys(network);
        keys.retain(|fault| fault.to_string().starts_with("site.next_hops.upstream.address is"));
        keys
    });
}

#[test]
#[ignore = "long, needs nft and bird"]
fn a_firewall_in_front_of_a_group_is_named() {
    let _processors = reserve_processors();
    sabotage(Network::new, Moment::BeforeTheFirstStart, |_| {
        let mut blocks = faults::blocks();
        blocks.retain(|fault| fault.to_string() == "TCP (the group's) from any to IPv6 prefix is blocked");
        blocks
    });
}

at_both_moments! {
    Network::new, "long, needs nft and bird",
    blocked_packets: |_| faults::blocks(),
    links_and_processes: faults::links_and_processes,
    wrong_options: faults::wrong_options,
    wrong_keys: faults::wrong_keys,
    missing_keys: faults::missing_keys,
}

at_both_moments! {
    Network::with_disks, "long, needs nft and bird",
    broken_disks: faults::broken_disks,
}

mod addresses_of_the_cluster {
    use super::*;

    #[test]
    #[ignore = "long, needs nft and bird"]
    fn before_the_first_start() {
        sabotage(Network::new, Moment::BeforeTheFirstStart, faults::differing_founders);
    }

    #[test]
    #[ignore = "long, needs nft and bird"]
    fn later() {
        sabotage(Network::new, Moment::Later, faults::changed_addresses);
    }
}

at_both_moments! {
    bmv2::without_queues, "long, needs nft and bird and ethtool and simple_switch_grpc",
    wrong_options_of_bmv2: bmv2::wrong_options,
    keys_links_and_processes_of_bmv2: bmv2::keys_links_and_processes,
}

at_both_moments! {
    bmv2::with_queues, "long, needs nft and bird and tc and ethtool and simple_switch_grpc",
    broken_queues_of_bmv2: bmv2::broken_queues,
}
