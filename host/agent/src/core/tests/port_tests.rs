//! The tests of public ports, between a site and a server.

use super::*;
use crate::port_test_results::{PortTest, TestNews, TestedPort};

const BLOCKED: PortTest = PortTest { protocol: TCP, port: 80, is_answered: false };

/// The packets of an agent's due probes about tests, with their receivers.
fn sent_by(agent: &mut Agent) -> Vec<(Ipv4Addr, Vec<u8>)> {
    let mut packets = Vec::new();
    for action in agent.core.tick(agent.now) {
        if let Action::Probe { machine, probe } = action
            && probe.test.is_some()
        {
            packets.push((machine, probe.packet(agent.core.map.own, machine).unwrap()));
        }
    }
    packets
}

/// Returns the answer.
fn deliver(to: &mut Agent, from: Ipv4Addr, packet: &[u8]) -> Option<Vec<u8>> {
    let verdict = to.core.on_packet(to.now, Hop::Tunnel(from), &Packet::parse(packet).unwrap());
    let Ok(Verdict::Probe { answer, .. }) = verdict else { panic!("{verdict:?}") };
    Some(answer?.packet(to.core.map.own, from).unwrap())
}

fn news(agent: &Agent) -> TestNews {
    agent.core.status(agent.now).tests
}

fn report(berlin: &mut Agent, server: Ipv4Addr, test: PortTest) {
    let mut agent = Agent::of(server);
    agent.core.order_tests(TestOrders { rounds: 1, results: vec![(BERLIN, test)], ..TestOrders::default() });
    let [(_, packet)] = &sent_by(&mut agent)[..] else { panic!("one probe") };
    deliver(berlin, server, packet);
}

#[test]
fn a_site_counts_the_misses_of_a_port_until_a_test_is_answered() {
    let mut berlin = Agent::of(BERLIN);
    report(&mut berlin, MEMBER, BLOCKED);
    report(&mut berlin, MEMBER, BLOCKED);
    let missed = TestedPort { server: MEMBER, protocol: TCP, port: 80, misses: 2, age: Duration::ZERO };
    assert_eq!(news(&berlin).results, [missed]);

    report(&mut berlin, MEMBER, PortTest { is_answered: true, ..BLOCKED });
    assert_eq!(news(&berlin).results, [TestedPort { misses: 0, ..missed }]);
}

#[test]
fn only_a_server_of_a_port_can_report_it() {
    let mut berlin = Agent::of(BERLIN);
    report(&mut berlin, LAPTOP, BLOCKED);
    report(&mut berlin, MEMBER, PortTest { port: 443, ..BLOCKED });
    assert_eq!(news(&berlin).results, []);
}

#[test]
fn a_server_is_asked_only_on_request_and_is_silent_until_it_answers() {
    let mut berlin = Agent::of(BERLIN);
    assert_eq!(sent_by(&mut berlin), []);

    berlin.core.order_tests(TestOrders { requests: 1, ..TestOrders::default() });
    let [(MEMBER, request)] = &sent_by(&mut berlin)[..] else { panic!("one request") };
    assert!(news(&berlin).silent_servers.is_empty());
    for _ in 0..3 {
        berlin.now += Duration::from_secs(2);
        sent_by(&mut berlin);
    }
    assert_eq!(news(&berlin).silent_servers, [MEMBER]);

    berlin.now += Duration::from_secs(2);
    assert_eq!(sent_by(&mut berlin), [], "a silent server is asked rarely");
    berlin.core.order_tests(TestOrders { requests: 2, ..TestOrders::default() });
    assert_eq!(sent_by(&mut berlin).len(), 1, "but at once for an operator");

    let mut server = Agent::of(MEMBER);
    let answer = deliver(&mut server, BERLIN, request).unwrap();
    deliver(&mut berlin, MEMBER, &answer);
    assert_eq!(news(&server).requests, 1);
    assert_eq!(news(&berlin), TestNews::default());
}
