//! What each kind of machine may open.

use dmux_wire::icmpv4::{self, Icmpv4Error};
use proptest::prelude::*;

use super::*;
use crate::map::OwnServer;

/// The machines that can send a datagram through berlin to this address.
fn senders_that_reach(destination: &str) -> Vec<Ipv4Addr> {
    let mut senders = vec![PARIS, LAPTOP, ROUTER, MEMBER, ENDPOINT];
    senders.retain(|sender| Agent::of(BERLIN).pass(Hop::Tunnel(*sender), &udp(&at(*sender, 9), destination)).is_ok());
    senders
}

#[test]
fn clients_and_sites_reach_services_and_groups() {
    assert_eq!(senders_that_reach(SERVICE), [PARIS, LAPTOP]);
    assert_eq!(senders_that_reach(GROUP), [PARIS, LAPTOP]);
}

#[test]
fn routers_and_members_reach_the_switches() {
    assert_eq!(senders_that_reach("198.51.100.2:51700"), [PARIS, ROUTER, MEMBER]);
    assert_eq!(senders_that_reach(&at(BERLIN_SWITCH, 51700)), [PARIS, ROUTER, MEMBER]);
}

#[test]
fn routers_reach_only_the_dmux_ports_of_routers() {
    for router in [BERLIN, OTHER_ROUTER] {
        assert_eq!(senders_that_reach(&at(router, 51702)), [ROUTER]);
        assert!(senders_that_reach(&at(router, 51740)).is_empty(), "the port for gateways");

        let by_tcp = tcp(&at(ROUTER, 9), &at(router, 51702), Tcp::SYN);
        assert_eq!(Agent::of(BERLIN).pass(Hop::Tunnel(ROUTER), &by_tcp), Err(DropReason::NotGranted));
    }
    assert!(senders_that_reach(&at(LAPTOP, 51702)).is_empty());
}

#[test]
fn no_machine_reaches_another_port_or_the_outside() {
    for machine in MACHINES {
        assert!(senders_that_reach(&at(machine, 22)).is_empty(), "{machine}");
    }
    for outside in [VISITOR, "10.0.0.5:5432", "203.0.113.1:22"] {
        assert!(senders_that_reach(outside).is_empty(), "{outside}");
    }
}

#[test]
fn a_machine_uses_only_its_own_sources() {
    for (sender, source) in [
        (LAPTOP, at(ROUTER, 9)),
        (LAPTOP, GROUP.to_owned()),
        (LAPTOP, VISITOR.to_owned()),
        (ROUTER, at(PARIS_SWITCH, 51700)),
        (MEMBER, "198.51.100.3:82".to_owned()),
    ] {
        let verdict = Agent::of(BERLIN).pass(Hop::Tunnel(sender), &udp(&source, SERVICE));
        assert_eq!(verdict, Err(DropReason::ForgedSource), "{sender} as {source}");
    }
}

#[test]
fn a_stranger_uses_no_address_of_the_network() {
    for source in [&at(LAPTOP, 9), &at(PARIS_SWITCH, 9), GROUP, "127.0.0.1:9"] {
        assert_eq!(Agent::of(BERLIN).pass(Hop::Public, &udp(source, SERVICE)), Err(DropReason::Stranger), "{source}");
    }
    assert_eq!(Agent::of(BERLIN).pass(Hop::Public, &udp("[::1]:9", GROUP_V6)), Err(DropReason::Stranger));
}

#[test]
fn a_stranger_reaches_no_machine_through_the_uplink_of_a_switch() {
    for machine in MACHINES {
        for packet in openings(VISITOR, &at(machine, 22)) {
            assert_eq!(Agent::of(BERLIN).pass(Hop::Switch, &packet), Err(DropReason::Stranger));
        }
    }
}

#[test]
fn a_member_learns_of_a_low_mtu_from_any_hop() {
    let too_long = udp(&at(MEMBER, 80), &at(BERLIN_SWITCH, 2000));
    let error = icmpv4::error(Ipv4Addr::new(192, 0, 2, 1), &too_long, Icmpv4Error::FragmentationNeeded { mtu: 1280 });
    assert_eq!(Agent::of(BERLIN).pass(Hop::Switch, &error.unwrap()), Ok(Hop::Tunnel(MEMBER)));
}

#[test]
fn a_laptop_takes_only_answers_whatever_its_site_sends() {
    let mut laptop = Agent::of(LAPTOP);
    let socket = at(LAPTOP, 5432);
    for source in [GROUP, SERVICE, VISITOR, &at(BERLIN, 9), &at(BERLIN_SWITCH, 9), &at(ROUTER, 9)] {
        for packet in openings(source, &socket) {
            assert!(laptop.pass(Hop::Tunnel(BERLIN), &packet).is_err(), "{source}");
        }
    }

    laptop.pass(Hop::Kernel, &udp(&socket, GROUP)).unwrap();
    assert_eq!(laptop.pass(Hop::Tunnel(BERLIN), &udp(GROUP, &socket)), Ok(Hop::Kernel));
    assert_eq!(laptop.pass(Hop::Tunnel(BERLIN), &udp(GROUP, &at(LAPTOP, 5433))), Err(DropReason::NoAnswer));
}

#[test]
fn a_router_checks_the_port_itself() {
    let mut router = Agent::of(ROUTER);
    let neighbour = at(OTHER_ROUTER, 51701);
    assert_eq!(router.pass(Hop::Tunnel(BERLIN), &udp(&neighbour, &at(ROUTER, 51701))), Ok(Hop::Kernel));
    assert_eq!(router.pass(Hop::Tunnel(BERLIN), &udp(&neighbour, &at(ROUTER, 53))), Err(DropReason::NotGranted));
}

/// The agent of a member whose TCP group at ports 80 and 81 has a direct server at 8080 and 8081.
fn member_with_server() -> Agent {
    let group = Ports { first: GROUP.parse().unwrap(), last: 81, protocol: TCP };
    let mut member = Agent::of(MEMBER);
    let servers = vec![OwnServer { group, first_port: 8080, is_direct: true }];
    member.core.own_ports = Some(OwnPorts { servers, routers: Vec::new() });
    member
}

#[test]
fn a_switch_reaches_only_the_granted_ports_of_a_member() {
    let mut member = member_with_server();
    let switch = at(BERLIN_SWITCH, 2000);
    let mut passes = |packet: Vec<u8>| member.pass(Hop::Tunnel(BERLIN), &packet).is_ok();

    assert!(passes(tcp(&switch, &at(MEMBER, 8081), Tcp::SYN)));
    assert!(!passes(udp(&switch, &at(MEMBER, 8081))));
    for port in [22, 80, 8082] {
        assert!(!passes(tcp(&switch, &at(MEMBER, port), Tcp::SYN)), "{port}");
        assert!(!passes(tcp(&switch, &at(MEMBER, port), Tcp::ACK)), "{port}");
    }

    let in_tunnel = |from, to| tunnel(BERLIN_SWITCH, MEMBER, &tcp(from, to, Tcp::SYN));
    assert!(passes(in_tunnel(VISITOR, GROUP)));
    assert!(passes(in_tunnel(VISITOR_V6, GROUP_V6)));
    assert!(!passes(in_tunnel(VISITOR, "198.51.100.3:22")));
    assert!(!passes(in_tunnel(VISITOR_V6, "[fd64::3]:22")));
    assert!(!passes(in_tunnel(VISITOR, "10.0.0.2:80")));
}

#[test]
fn a_direct_member_gets_the_answer_to_its_join() {
    let mut member = member_with_server();
    let registration = at(BERLIN_SWITCH, DMUX_PORT);
    let answer = udp(&registration, &at(MEMBER, 40_000));
    assert_eq!(member.pass(Hop::Tunnel(BERLIN), &answer), Err(DropReason::NotGranted));

    member.pass(Hop::Kernel, &udp("198.51.100.3:40000", &registration)).unwrap();
    assert_eq!(member.pass(Hop::Tunnel(BERLIN), &answer), Ok(Hop::Kernel));
}

#[test]
fn a_switch_reaches_only_the_routers_of_a_routers_machine() {
    let mut router = Agent::of(ROUTER);
    router.core.own_ports = Some(OwnPorts { servers: Vec::new(), routers: vec![51_740] });
    let switch = at(BERLIN_SWITCH, DMUX_PORT);
    assert_eq!(router.pass(Hop::Tunnel(BERLIN), &udp(&switch, &at(ROUTER, 51_740))), Ok(Hop::Kernel));
    assert_eq!(router.pass(Hop::Tunnel(BERLIN), &udp(&switch, &at(ROUTER, 53))), Err(DropReason::NotGranted));
}

#[test]
fn the_kernel_of_a_site_speaks_only_as_that_machine() {
    for source in [&at(LAPTOP, 9), &at(PARIS_SWITCH, DMUX_PORT), GROUP, "172.17.0.2:9"] {
        let verdict = Agent::of(BERLIN).pass(Hop::Kernel, &udp(source, SERVICE));
        assert_eq!(verdict, Err(DropReason::ForgedSource), "{source}");
    }
}

#[test]
fn only_sites_forward() {
    assert_eq!(Agent::of(MEMBER).pass(Hop::Tunnel(BERLIN), &udp(GROUP, "10.0.0.1:53")), Err(DropReason::NoRoute));
}

proptest! {
    #[test]
    fn nothing_from_a_member_without_visitors_reaches_a_private_host(
        protocol in prop::sample::select(vec![1, IPV4_IN_IPV4, TCP, UDP, IPV6_IN_IPV4, 58, 132]),
        source in prop::sample::select(vec![MEMBER, Ipv4Addr::new(198, 51, 100, 3)]),
        destination in prop::sample::select(vec![BERLIN, ROUTER, Ipv4Addr::new(10, 0, 0, 5)]),
        fragment_offset in 0..2_u16,
        more_fragments: bool,
        rest in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        let header = Ipv4 { fragment_offset, more_fragments, ..Ipv4::new(source, destination, protocol) };
        let packet = header.packet(&[&80_u16.to_be_bytes()[..], &rest].concat()).unwrap();
        prop_assert!(Agent::of(BERLIN).pass(Hop::Tunnel(MEMBER), &packet).is_err());
    }
}

#[test]
fn a_false_map_opens_no_port_of_a_client() {
    let as_registration = Map { registration: LAPTOP, ..map(LAPTOP) };
    let as_service = Map { prefix: "198.19.0.0/24".parse().unwrap(), ..map(LAPTOP) };
    let mut as_switch = map(LAPTOP);
    as_switch.sites[1].gateway = LAPTOP;

    for false_map in [as_registration, as_service, as_switch] {
        let mut laptop = Agent { core: Core::new(false_map), now: Duration::ZERO };
        for source in [at(BERLIN_SWITCH, 9), at(BERLIN, 9), VISITOR.to_owned()] {
            for packet in openings(&source, &at(LAPTOP, 22)) {
                assert!(laptop.pass(Hop::Tunnel(BERLIN), &packet).is_err(), "from {source}");
            }
        }
    }
}

#[test]
fn a_false_prefix_takes_no_tunnel_from_a_client() {
    let mut map = map(LAPTOP);
    map.sites[1].outer = Some(Ipv4Addr::new(203, 0, 113, 2));
    assert_eq!(map.routed_prefixes(), [map.prefix]);

    for false_prefix in ["203.0.113.2/32", "128.0.0.0/1"] {
        map.prefix = false_prefix.parse().unwrap();
        assert_eq!(map.routed_prefixes(), [], "{false_prefix}");
    }
}
