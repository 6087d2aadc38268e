//! Members and routers only answer, and their answers find the way back.

use super::*;
use crate::core::flows::{GENERATION, UDP_TIMEOUT};

const FROM_MEMBER: Hop = Hop::Tunnel(MEMBER);

/// Passes a request from the public ports through the switch to the direct member.
fn visit(berlin: &mut Agent, request: &[u8]) {
    assert_eq!(berlin.pass(Hop::Public, request), Ok(Hop::Switch));
    assert_eq!(berlin.pass(Hop::Switch, &tunnel(BERLIN_SWITCH, MEMBER, request)), Ok(FROM_MEMBER));
}

#[test]
fn a_member_answers_only_the_port_that_has_visited() {
    let mut berlin = Agent::of(BERLIN);
    assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, VISITOR)), Err(DropReason::NoAnswer));

    visit(&mut berlin, &udp(VISITOR, GROUP));
    assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, VISITOR)), Ok(Hop::Public));
    assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, "192.0.2.9:53")), Err(DropReason::NoAnswer));
}

#[test]
fn a_member_answers_only_its_ipv6_visitors() {
    let mut berlin = Agent::of(BERLIN);
    let answer = udp(GROUP_V6, VISITOR_V6);
    assert_eq!(berlin.pass(FROM_MEMBER, &tunnel(MEMBER, BERLIN_SWITCH, &answer)), Err(DropReason::NoAnswer));
    assert_eq!(berlin.pass(Hop::Switch, &answer), Err(DropReason::NoAnswer));

    visit(&mut berlin, &udp(VISITOR_V6, GROUP_V6));
    assert_eq!(berlin.pass(FROM_MEMBER, &tunnel(MEMBER, BERLIN_SWITCH, &answer)), Ok(Hop::Switch));
    assert_eq!(berlin.pass(Hop::Switch, &answer), Ok(Hop::Public));
}

#[test]
fn a_member_does_not_answer_for_another_group() {
    let mut berlin = Agent::of(BERLIN);
    berlin.pass(Hop::Public, &udp(VISITOR_V6, "[fd64::3]:53")).unwrap();
    let answer = tunnel(MEMBER, BERLIN_SWITCH, &udp("[fd64::3]:53", VISITOR_V6));
    assert_eq!(berlin.pass(FROM_MEMBER, &answer), Err(DropReason::ForgedSource));
}

#[test]
fn a_member_opens_no_connection_even_to_a_visitor() {
    let mut berlin = Agent::of(BERLIN);
    visit(&mut berlin, &tcp(VISITOR, GROUP, Tcp::SYN));
    assert_eq!(berlin.pass(FROM_MEMBER, &tcp(GROUP, VISITOR, Tcp::SYN | Tcp::ACK)), Ok(Hop::Public));
    assert_eq!(berlin.pass(FROM_MEMBER, &tcp(GROUP, VISITOR, Tcp::SYN)), Err(DropReason::NoAnswer));
}

#[test]
fn a_member_cannot_invent_a_visitor() {
    let mut berlin = Agent::of(BERLIN);
    for source in [MEMBER, PARIS_SWITCH] {
        assert!(berlin.pass(FROM_MEMBER, &tunnel(source, BERLIN_SWITCH, &udp(VISITOR, GROUP))).is_err());
    }
    assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, VISITOR)), Err(DropReason::NoAnswer));
}

#[test]
fn a_router_answers_only_hosts_that_have_used_the_service() {
    let mut berlin = Agent::of(BERLIN);
    berlin.pass(Hop::Public, &udp(VISITOR, SERVICE)).unwrap();
    assert_eq!(berlin.pass(Hop::Switch, &udp(SERVICE, VISITOR)), Ok(Hop::Public));
    for other in ["10.0.0.5:53", &at(BERLIN, 53)] {
        assert_eq!(berlin.pass(Hop::Switch, &udp(SERVICE, other)), Err(DropReason::NoAnswer));
    }
}

#[test]
fn a_download_continues_after_a_restart_of_the_agent() {
    let mut restarted = Agent::of(BERLIN);
    let segment = tcp(GROUP, VISITOR, Tcp::ACK);
    let passed = (0..3 * LOW_RATE).filter(|_| restarted.pass(FROM_MEMBER, &segment).is_ok()).count();
    assert!((1..=LOW_RATE as usize + 1).contains(&passed), "{passed}");

    visit(&mut restarted, &tcp(VISITOR, GROUP, Tcp::RST));
    assert_eq!(restarted.pass(FROM_MEMBER, &segment), Err(DropReason::TooManyUnknownConnections));
    visit(&mut restarted, &tcp(VISITOR, GROUP, Tcp::ACK));
    assert_eq!(restarted.pass(FROM_MEMBER, &segment), Ok(Hop::Public));
}

#[test]
fn no_segment_of_an_unknown_connection_reaches_the_gateway_or_a_private_network() {
    let mut berlin = Agent::of(BERLIN);
    for private in ["10.0.0.5:22", "203.0.113.1:22", &at(BERLIN, 22)] {
        assert_eq!(berlin.pass(FROM_MEMBER, &tcp(GROUP, private, Tcp::ACK)), Err(DropReason::NoAnswer));
    }
    for private in ["[fd00:db8::5]:22", "[fe80::5]:22", "[2001:db8:1::2]:22"] {
        let segment = tunnel(MEMBER, BERLIN_SWITCH, &tcp(GROUP_V6, private, Tcp::ACK));
        assert_eq!(berlin.pass(FROM_MEMBER, &segment), Err(DropReason::NoAnswer));
    }
}

#[test]
fn answers_keep_a_visit_alive_and_idleness_ends_it() {
    let mut berlin = Agent::of(BERLIN);
    visit(&mut berlin, &udp(VISITOR, GROUP));
    for _ in 0..4 {
        berlin.now += UDP_TIMEOUT / 2;
        assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, VISITOR)), Ok(Hop::Public));
    }

    berlin.now += UDP_TIMEOUT;
    assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, VISITOR)), Err(DropReason::NoAnswer));
}

#[test]
fn later_fragments_pass_only_after_the_first() {
    let mut laptop = Agent::of(LAPTOP);
    laptop.pass(Hop::Kernel, &udp(&at(LAPTOP, 9), GROUP)).unwrap();
    let answer = udp(GROUP, &at(LAPTOP, 9));
    let whole = Ipv4::parse(&answer).unwrap();
    let first = Ipv4 { more_fragments: true, ..whole.header }.packet(whole.payload).unwrap();
    let later = Ipv4 { fragment_offset: 2, ..whole.header }.packet(b"rest").unwrap();

    assert_eq!(laptop.pass(Hop::Tunnel(BERLIN), &later), Err(DropReason::NoAnswer));
    assert_eq!(laptop.pass(Hop::Tunnel(BERLIN), &first), Ok(Hop::Kernel));
    assert_eq!(laptop.pass(Hop::Tunnel(BERLIN), &later), Ok(Hop::Kernel));
}

#[test]
fn a_flood_evicts_only_idle_visits() {
    let mut berlin = Agent::of(BERLIN);
    let idle = "192.0.2.9:1";
    visit(&mut berlin, &udp(idle, GROUP));
    let request = udp(VISITOR, GROUP);
    visit(&mut berlin, &request);

    let mut forged = Packet::parse(&request).unwrap();
    for n in 0..2 * GENERATION {
        forged.flow.source.set_ip(Ipv4Addr::from_bits(n as u32).into());
        berlin.core.visits.on_request(berlin.now, &forged, BERLIN);
        if n % (GENERATION / 2) == 0 {
            assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, VISITOR)), Ok(Hop::Public));
        }
    }
    assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, VISITOR)), Ok(Hop::Public));
    assert_eq!(berlin.pass(FROM_MEMBER, &udp(GROUP, idle)), Err(DropReason::NoAnswer));
}

#[test]
fn answers_leave_at_the_site_that_the_client_has_used() {
    let mut berlin = Agent::of(BERLIN);
    let request = udp(VISITOR, GROUP);
    let answer = udp(GROUP, VISITOR);

    berlin.pass(Hop::Tunnel(PARIS), &tunnel(PARIS_SWITCH, BERLIN_SWITCH, &request)).unwrap();
    berlin.pass(Hop::Switch, &tunnel(BERLIN_SWITCH, MEMBER, &request)).unwrap();
    assert_eq!(berlin.pass(FROM_MEMBER, &answer), Ok(Hop::Tunnel(PARIS)));

    visit(&mut berlin, &request);
    assert_eq!(berlin.pass(Hop::Switch, &answer), Ok(Hop::Public));

    let handed_back = Ipv4 { identification: 0x200, ..Ipv4::new(PARIS_SWITCH, BERLIN_SWITCH, IPV4_IN_IPV4) };
    berlin.pass(Hop::Tunnel(PARIS), &handed_back.packet(&request).unwrap()).unwrap();
    assert_eq!(berlin.pass(Hop::Switch, &answer), Ok(Hop::Public));
}

#[test]
fn a_member_sends_its_answer_to_the_site_of_the_request() {
    let mut member = Agent::of(MEMBER);
    let request = tunnel(PARIS_SWITCH, MEMBER, &udp(VISITOR, GROUP));
    assert_eq!(member.pass(Hop::Tunnel(PARIS), &request), Ok(Hop::Kernel));
    assert_eq!(member.pass(Hop::Kernel, &udp(GROUP, VISITOR)), Ok(Hop::Tunnel(PARIS)));
}
