use dmux_api::states::NextHopState;
use dmux_wire::MacAddr;

use super::judge::{DISK_HANGS_AFTER, FRESH_FOR};
use super::*;
use crate::actor::access::endpoint_watch::EndpointFault;
use crate::actor::evidence::{Sign, TunnelEvidence};
use crate::api::status::clients::Supply;
use crate::api::status::findings::Findings;
use crate::config::ConfigBuilder;
use crate::entrance::Target;
use crate::internal::model::{Endpoint, Model};
use crate::internal::path_checks::tunnels::Encapsulation;

const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
const OTHER: GatewayId = GatewayId(2);
const TUNNEL: Tunnel = Tunnel { to: OTHER, carries: Encapsulation::Ipv6 };
const LAN_PORT: u16 = 3;
const FRESH: Sign = Sign::Seen { what: "an answer", age: Duration::ZERO };

fn web() -> GroupAddress {
    "198.51.100.20:80/tcp".parse().unwrap()
}

fn ipv6() -> Destination {
    Destination::any(dmux_wire::ProtocolId(41))
}

fn fresh_evidence() -> Evidence {
    Evidence {
        cpu_port: FRESH,
        next_hops: [("upstream".into(), FRESH), ("printer".into(), FRESH)].into(),
        ipv6_next_hops: [].into(),
        paths: [(OTHER, FRESH)].into(),
        tunnels: [(TUNNEL, TunnelEvidence { sign: FRESH, affects: None })].into(),
        protocols: [(ipv6(), FRESH)].into(),
        groups: [(web(), FRESH)].into(),
        lan_ports: [(LAN_PORT, FRESH)].into(),
        endpoint_faults: Vec::new(),
    }
}

/// The findings and the ledger of a gateway with each kind of promise, after some changes to a state in which all is
/// well.
fn judged(
    change_evidence: impl FnOnce(&mut Evidence),
    change: impl FnOnce(&mut Facts<'_>),
) -> (Vec<v1::Finding>, Ledger) {
    let site = ConfigBuilder::default().neighbour(1, MAC, "upstream", MAC, &["0.0.0.0/0"]);
    let site = site.neighbour(2, MAC, "printer", MAC, &["10.5.0.3/32"]).access_lan("lan", [LAN_PORT], MAC, 0);
    let hop =
        |name: &str| v1::NextHop { name: name.into(), state: NextHopState::Reachable.into(), ..Default::default() };
    let mut evidence = fresh_evidence();
    change_evidence(&mut evidence);

    let mut facts = Facts {
        name: "berlin",
        names: &GatewayNames::of(&Model::new()),
        site: &site.site().unwrap(),
        outage: Severity::Critical,
        evidence: &evidence,
        is_switch_down: false,
        ports_down: Vec::new(),
        ports_of_switch: None,
        next_hops: vec![hop("upstream"), hop("printer")],
        keeps_ipv6_clients: false,
        probed: vec![OTHER],
        unreachable: Vec::new(),
        offers: Offers {
            protocols: vec![Offer { service: ipv6(), supply: Supply::By(ipv6()) }],
            groups: vec![Offer { service: web(), supply: Supply::By(web()) }],
        },
        keepalive: Duration::from_secs(1),
        routers: 1,
        members: 0,
        has_metalinks: false,
        queues: Queues::InOrder,
        announcement: AnnouncementState::Announced,
        entrance: Vec::new(),
        agent: Some(AgentState::Reporting(Duration::ZERO)),
        public_groups: None,
        port_tests: &[],
        disk: WriteTest { succeeded_ago: Some(Duration::ZERO), ..WriteTest::default() },
        is_disk_failing: false,
    };
    change(&mut facts);

    let mut findings = Findings::default();
    let ledger = Ledger::of(&facts, GatewayId(1), &mut findings);
    (findings.into_list(), ledger)
}

fn only_finding((findings, _): (Vec<v1::Finding>, Ledger)) -> v1::Finding {
    let [finding] = findings.try_into().unwrap();
    finding
}

#[test]
fn fresh_evidence_for_all_promises_leaves_no_finding() {
    let (findings, ledger) = judged(|_| {}, |_| {});
    assert_eq!(findings, []);

    let not_working = ledger.listed.iter().filter(|promise| promise.state() != PromiseState::Working);
    assert_eq!(not_working.map(v1::Promise::kind).collect::<Vec<_>>(), [PromiseKind::Entrance, PromiseKind::Endpoints]);
}

#[test]
fn each_promise_whose_evidence_is_absent_or_old_is_named() {
    type Set = fn(&mut Evidence, Sign);
    let cases: [(&str, Set); 6] = [
        ("cpu-port", |evidence, sign| evidence.cpu_port = sign),
        ("uplink upstream", |evidence, sign| _ = evidence.next_hops.insert("upstream".into(), sign)),
        ("path to", |evidence, sign| _ = evidence.paths.insert(OTHER, sign)),
        ("tunnel to", |evidence, sign| _ = evidence.tunnels.insert(TUNNEL, TunnelEvidence { sign, affects: None })),
        ("protocol 41", |evidence, sign| _ = evidence.protocols.insert(ipv6(), sign)),
        ("group 198.51.100.20", |evidence, sign| _ = evidence.groups.insert(web(), sign)),
    ];
    for (name, set) in cases {
        for sign in [Sign::Awaited, Sign::Seen { what: "an answer", age: 10 * FRESH_FOR }] {
            let finding = only_finding(judged(|evidence| set(evidence, sign), |_| {}));
            assert_eq!(finding.severity(), Severity::Unknown);
            assert!(finding.cause.contains(name), "{name}: {finding:?}");
        }
    }
}

#[test]
fn a_failure_that_no_other_check_has_reported_is_still_a_finding() {
    let finding = only_finding(judged(|_| {}, |facts| facts.queues = Queues::Faulty));
    assert!(finding.cause.ends_with("queues"), "{finding:?}");
}

#[test]
fn a_dead_cpu_port_is_the_only_finding_about_what_lies_behind_it() {
    let silence = |evidence: &mut Evidence| {
        evidence.cpu_port = Sign::Missing;
        evidence.next_hops.insert("upstream".into(), Sign::Missing);
    };
    let finding = only_finding(judged(silence, |facts| facts.unreachable.push(OTHER)));
    assert_eq!((finding.kind(), finding.severity()), (FindingKind::SwitchDown, Severity::Critical));
}

#[test]
fn a_silent_next_hop_is_not_blamed_before_any_frame_has_come_back() {
    let silence = |evidence: &mut Evidence| {
        evidence.cpu_port = Sign::Awaited;
        evidence.next_hops.insert("upstream".into(), Sign::Missing);
    };
    let (findings, _) = judged(silence, |_| {});
    let severities: Vec<_> = findings.iter().map(v1::Finding::severity).collect();
    assert_eq!(severities, [Severity::Unknown; 2]);
}

#[test]
fn a_dead_cpu_port_does_not_hide_a_port_without_a_link() {
    let (findings, _) = judged(|evidence| evidence.cpu_port = Sign::Missing, |facts| facts.ports_down.push(LAN_PORT));
    let kinds: Vec<_> = findings.iter().map(v1::Finding::kind).collect();
    assert_eq!(kinds, [FindingKind::SwitchDown, FindingKind::Port]);
}

#[test]
fn a_port_that_the_switch_lacks_is_not_blamed_on_a_cable() {
    let without_uplink = |facts: &mut Facts<'_>| {
        facts.next_hops[0] = v1::NextHop { port: 1, state: NextHopState::NoLink.into(), ..facts.next_hops[0].clone() };
        facts.ports_of_switch = Some(vec![2, LAN_PORT.into()]);
    };
    let without_lan = |facts: &mut Facts<'_>| {
        facts.ports_down.push(LAN_PORT);
        facts.ports_of_switch = Some(vec![1, 2]);
    };
    assert!(only_finding(judged(|_| {}, without_uplink)).cause.contains("has no port 1"));
    assert!(only_finding(judged(|_| {}, without_lan)).cause.contains("has no port 3"));
}

#[test]
fn only_the_next_hop_of_the_default_route_has_no_substitute() {
    let severity = |name: &str| {
        only_finding(judged(|evidence| _ = evidence.next_hops.insert(name.into(), Sign::Missing), |_| {})).severity()
    };
    assert_eq!(severity("upstream"), Severity::Critical);
    assert_eq!(severity("printer"), Severity::Warning);
}

#[test]
fn a_blocked_tunnel_is_critical_only_if_clients_take_it() {
    let finding = |affects| {
        let blocked = TunnelEvidence { sign: Sign::Missing, affects };
        only_finding(judged(|evidence| _ = evidence.tunnels.insert(TUNNEL, blocked), |_| {}))
    };
    assert_eq!(finding(Some(web())).severity(), Severity::Critical);
    assert_eq!(finding(None).severity(), Severity::Warning);
    assert!(finding(None).remedy.contains("IP protocol 41"));
}

#[test]
fn what_cannot_be_checked_is_said_and_is_no_finding() {
    let unknowable = |evidence: &mut Evidence| {
        evidence.next_hops.remove("upstream");
        evidence.lan_ports.clear();
    };
    let (findings, ledger) = judged(unknowable, |_| {});
    assert_eq!(findings, []);
    assert_eq!(ledger.unchecked.len(), 4, "{:?}", ledger.unchecked);
}

#[test]
fn a_slow_disk_is_no_fault_but_a_hanging_one_is() {
    let after = |time| judged(|_| {}, |facts| facts.disk.running_for = Some(time));
    assert_eq!(after(DISK_HANGS_AFTER / 2).0, []);
    assert_eq!(only_finding(after(DISK_HANGS_AFTER)).kind(), FindingKind::Disk);
}

#[test]
fn a_silent_holder_of_a_lease_is_a_warning_although_others_speak() {
    let silent = (Endpoint { port: LAN_PORT, mac: MAC }, EndpointFault::Silent);
    let finding = only_finding(judged(|evidence| evidence.endpoint_faults.push(silent), |_| {}));
    assert_eq!(finding.severity(), Severity::Warning);
    assert!(finding.cause.contains(&MAC.to_string()), "{finding:?}");
}

#[test]
fn a_lan_without_a_link_is_critical_only_with_metalinks() {
    let severity = |has_metalinks| {
        let unplug = |facts: &mut Facts<'_>| {
            facts.ports_down.push(LAN_PORT);
            facts.has_metalinks = has_metalinks;
        };
        only_finding(judged(|_| {}, unplug)).severity()
    };
    assert_eq!(severity(true), Severity::Critical);
    assert_eq!(severity(false), Severity::Warning);
}

#[test]
fn a_blocked_entrance_is_a_warning_with_both_ends() {
    let route =
        Route { from: [10, 0, 1, 10].into(), to: Target::Group { address: web().address.into(), group: web() } };
    let finding = only_finding(judged(|_| {}, |facts| facts.entrance.push((route, Passage::Blocked))));
    assert_eq!((finding.kind(), finding.severity()), (FindingKind::GroupEntrance, Severity::Warning));
    assert_eq!(finding.cause, "berlin: its machine (10.0.1.10) gets no answer as a client of 198.51.100.20:80/tcp");
}
