//! Metrics for Prometheus (docs/reference/metrics.md lists them), made from the controller's state. A scrape does not
//! read the switch, and no series is per endpoint, metalink or router.
//!
//! The scrape handler in `runtime/tasks.rs` joins the texts of the crate-wide functions here. A family is one metric
//! with its help text and all its samples; it is written even if it has no samples.
//!
//! | term in the metrics | meaning |
//! | --- | --- |
//! | plan | the entries that the controller wants its switch to have |
//! | snapshot | the figures that the actor, the controller's central task, has last published |
//! | announcement | the routes to the anycast prefixes that this gateway advertises |
//! | registration | the cluster's record of a protocol router, a daemon that serves clients' tunnelled packets |
//! | endpoint, metalink | a host on a gateway's LAN; a rate that it has leased, whose number is the MLI |
//! | finding, promise | a problem that `dmux status` lists; a duty of the gateway that it checks |

mod access_links;
mod groups;
pub(crate) mod peers;

use std::collections::BTreeMap;

use dmux_api::states::{FindingKind, NodeRole, PromiseKind, PromiseState, SwitchState};
use dmux_metrics::Text;
use dmux_raft_store::{Status, Store};
use dmux_wire::{GatewayId, ProviderId};
use tokio::sync::watch;

use super::cluster::gateways::node_role;
use super::site::own_announcement::OwnAnnouncement;
use super::site::switches;
use super::status_memory::StatusMemory;
use crate::actor::cluster::clock_offsets::Offset;
use crate::actor::inbox::Snapshot;
use crate::actor::site::announcement::AnnouncementStatus;
use crate::announce::health::State as AnnouncementState;
use crate::announce::{bfd, bgp};
use crate::certificates::Expiry;
use crate::config::ControllerConfig;
use crate::internal::Ipv6View;
use crate::internal::model::Model;
use crate::internal::plan::{SiteConfig, State};
use crate::replicated::Replicated;
use crate::speaker::Sessions;

/// The metrics of Raft, the switch, the plan and the announcement. `expiries` are those of the certificates, and
/// `clock` is this machine's offset from the cluster's time, once that is known.
pub(crate) fn scrape(
    config: &ControllerConfig,
    store: &Store<Replicated>,
    snapshot: &watch::Receiver<Snapshot>,
    announcement: &OwnAnnouncement,
    expiries: &[Expiry],
    clock: Option<Offset>,
) -> String {
    let status = store.status();
    let snapshot = snapshot.borrow().clone();
    let mut text = store.read(|r| render(config.gateway_id(), &config.site, r, &status, &snapshot));

    let own = if announcement.via.is_some() { Some(announcement.status.borrow().clone()) } else { None };
    text += &announced(own, &announcement.sessions.borrow());
    text += &certificates(expiries);
    if let Some(offset) = clock {
        text += &clock_offset(offset);
    }
    text
}

/// The findings of `dmux status` that need no other controller, and its promises.
pub(crate) fn findings(status: &StatusMemory) -> String {
    let counts = status.finding_counts.lock().clone();
    let mut text = Text::default();
    let mut family = text.family("dmux_findings", "Findings of `dmux status` that need no other controller.");
    for kind in FindingKind::ALL {
        family.sample(&[("kind", kind)], counts.get(kind).copied().unwrap_or(0));
    }

    let counts = status.promise_counts.lock().clone();
    let mut family = text.family("dmux_promises", "Promises of this gateway, as in `dmux status --all`.");
    for &kind in PromiseKind::ALL {
        for &state in PromiseState::ALL {
            family.sample(&[("kind", &kind), ("state", &state)], counts.get(&(kind, state)).copied().unwrap_or(0));
        }
    }
    text.finish()
}

/// Metrics of the announcement. `status` is `None` without `[announce]`: then there are no samples.
fn announced(status: Option<AnnouncementStatus>, sessions: &Sessions) -> String {
    let mut text = Text::default();
    let mut announced = text.family("dmux_announced", "Whether this gateway announces its anycast prefixes.");
    if let Some(status) = &status {
        let is_announced = matches!(status.state, AnnouncementState::Announced | AnnouncementState::Draining);
        announced.sample(&[], u8::from(is_announced));
    }

    let mut drained = text.family("dmux_gateway_drained", "Whether an operator drains this gateway.");
    if let Some(status) = &status {
        drained.sample(&[], u8::from(status.is_drained));
    }

    let help = "Test frames that the switch did not return in time.";
    let mut lost = text.family("dmux_switch_test_frames_lost_total", help);
    if let Some(status) = &status {
        lost.sample(&[], status.lost_test_frames);
    }

    routing_sessions(&mut text, sessions);
    text.finish()
}

/// Metrics of the BGP and BFD sessions, with a sample for each neighbour that has such a session.
fn routing_sessions(text: &mut Text, sessions: &Sessions) {
    let help = "Whether the BGP session with the neighbour is established.";
    let mut bgp_up = text.family("dmux_bgp_session_up", help);
    for (address, session) in sessions {
        bgp_up.sample(&[("neighbour", address)], u8::from(session.state == bgp::State::Established));
    }

    let mut established = text.family("dmux_bgp_established_total", "Times that the BGP session was established.");
    for (address, session) in sessions {
        established.sample(&[("neighbour", address)], session.established);
    }

    let help = "BGP messages of the neighbour that were refused or ignored.";
    let mut rejected = text.family("dmux_bgp_rejected_total", help);
    for (address, session) in sessions {
        rejected.sample(&[("neighbour", address)], session.rejected);
    }

    let mut bfd_up = text.family("dmux_bfd_session_up", "Whether the BFD session with the neighbour is up.");
    for (address, session) in sessions {
        if let Some(state) = session.bfd {
            bfd_up.sample(&[("neighbour", address)], u8::from(state == bfd::State::Up));
        }
    }
}

fn clock_offset(offset: Offset) -> String {
    let mut text = Text::default();
    let help = "Offset of this machine's clock from the cluster's time; positive if it is ahead.";
    text.family("dmux_clock_offset_seconds", help).sample(&[], offset.ms as f64 / 1000.0);
    text.finish()
}

/// Metrics of the data directory's disk, from the last measurements.
pub(crate) fn disk(status: &StatusMemory, store: &Store<Replicated>) -> String {
    let mut text = Text::default();
    let mut family = text.family("dmux_disk_free_bytes", "Free space of the data directory's file system.");
    if let Some(bytes) = status.free_space.bytes() {
        family.sample(&[], bytes);
    }

    let syncs = store.sync_times();
    let pending = status.write_tests.latest(syncs.running_for).running_for.unwrap_or_default();
    let help = "Age of the oldest write to the data directory that has not finished; 0 if there is none.";
    text.family("dmux_disk_pending_write_seconds", help).sample(&[], pending.as_secs_f64());

    let at_most = syncs.at_most.map(|(bound, count)| (bound.as_secs_f64(), count));
    let help = "Duration of the syncs of the Raft log.";
    text.histogram("dmux_raft_sync_seconds", help, &at_most, syncs.count, syncs.total.as_secs_f64());
    text.finish()
}

fn certificates(expiries: &[Expiry]) -> String {
    let mut text = Text::default();
    let help = "Earliest expiry of a certificate in the file, in seconds since the Unix epoch.";
    let mut family = text.family("dmux_certificate_end_seconds", help);
    for expiry in expiries {
        family.sample(&[("file", &expiry.file)], expiry.at.as_secs());
    }
    text.finish()
}

/// The metrics that follow from the replicated state, Raft's status and the actor's snapshot.
fn render(own: GatewayId, site: &SiteConfig, model: &Model, status: &Status, snapshot: &Snapshot) -> String {
    let mut text = Text::default();
    raft(&mut text, status);
    switch(&mut text, snapshot);
    gateways(&mut text, snapshot);
    registrations(&mut text, own, model);
    let help = "Routers that this gateway has accepted without a quorum, and the cluster has not recorded yet.";
    text.family("dmux_provisional_registrations", help).sample(&[], snapshot.provisional as u64);
    endpoints(&mut text, snapshot);
    groups::groups(&mut text, &snapshot.groups, |group| Ipv6View(model).revealed(group));
    access_links::access_links(&mut text, own, site, model, &snapshot.violations);
    dmux_metrics::build_info::write(&mut text);
    text.finish()
}

fn raft(text: &mut Text, status: &Status) {
    let roles = [NodeRole::Leader, NodeRole::Follower, NodeRole::Candidate, NodeRole::Learner, NodeRole::Stopped];
    let help = "Raft role of this controller: 1 for the present role, 0 for the others.";
    text.family("dmux_raft_role", help).state("role", &roles, &node_role(status.role));

    for (name, help, value) in [
        ("leader", "Node id of the leader; 0 if this controller has no quorum.", status.leader),
        ("term", "Current term.", Some(status.term)),
        ("applied_index", "Log index up to which this controller has applied the log.", status.applied),
        ("level", "Format version of the cluster.", Some(status.level.into())),
    ] {
        text.family(&format!("dmux_raft_{name}"), help).sample(&[], value.unwrap_or(0));
    }
}

fn switch(text: &mut Text, snapshot: &Snapshot) {
    let states = [
        State::Disconnected,
        State::Pipeline,
        State::Reading,
        State::Writing,
        State::Verifying,
        State::Refused,
        State::Synced,
    ];
    let states = states.iter().map(ToString::to_string).chain([SwitchState::NoAnswer.into()]).collect::<Vec<_>>();
    let help = "State of the switch: 1 for the present state, 0 for the others.";
    text.family("dmux_switch_state", help).state("state", &states, &switches::state(snapshot));

    for (name, help, value) in [
        ("planned_index", "Log index that the plan for the switch reflects.", snapshot.applied),
        ("planned_entries", "Entries of the plan.", snapshot.planned as u64),
        ("refused_updates", "Updates that the switch refuses; they are retried.", snapshot.switch.refused as u64),
        ("resyncs_total", "Full synchronisations of the switch after a connect.", snapshot.switch.resyncs),
        ("packet_ins_total", "Frames that the switch punted to this controller.", snapshot.packet_ins),
        ("bad_checksums_total", "Punted frames that were ignored for a wrong checksum.", snapshot.bad_checksums),
        ("packet_outs_total", "Frames that this controller sent through the switch.", snapshot.packet_outs),
    ] {
        text.family(&format!("dmux_switch_{name}"), help).sample(&[], value);
    }

    let mut entries = text.family("dmux_switch_table_entries", "Entries that the switch is known to hold.");
    for table in &snapshot.tables {
        entries.sample(&[("table", &table.table)], table.entries);
    }
    let mut capacity = text.family("dmux_switch_table_capacity", "Size of the table, in entries.");
    for table in &snapshot.tables {
        capacity.sample(&[("table", &table.table)], table.size);
    }
}

fn gateways(text: &mut Text, snapshot: &Snapshot) {
    let mut reachable = text.family("dmux_gateway_reachable", "Whether another gateway answers probes.");
    for (gateway, peer) in snapshot.peers.iter() {
        reachable.sample(&[("gateway", gateway)], u8::from(peer.reachable));
    }

    let help = "Smoothed round trip to another gateway, switch to switch.";
    let mut round_trips = text.family("dmux_gateway_round_trip_seconds", help);
    for (gateway, peer) in snapshot.peers.iter() {
        if let Some(rtt) = peer.rtt {
            round_trips.sample(&[("gateway", gateway)], rtt.as_secs_f64());
        }
    }
}

fn endpoints(text: &mut Text, snapshot: &Snapshot) {
    text.family("dmux_endpoints_attached", "Endpoints that are attached.").sample(&[], snapshot.attached);
    let help = "Answers to endpoints, and frames of endpoints that were dropped without an answer.";
    let mut answers = text.family("dmux_endpoint_answers_total", help);
    for answer in snapshot.endpoints.iter() {
        answers.sample(&[("answer", &answer.what)], answer.count);
    }

    let help = "Metalinks and control MLIs with at least one rate violation.";
    text.family("dmux_violators", help).sample(&[], snapshot.violators);
    let help =
        "Metalink claims, and changes of claims, that were rolled back because the switch could not be programmed.";
    text.family("dmux_claims_given_back_total", help).sample(&[], snapshot.given_back);
}

fn registrations(text: &mut Text, own: GatewayId, model: &Model) {
    // Each router also serves its protocol's destination for any provider, so those destinations count each router
    // once.
    let mut counts = Vec::new();
    for (destination, _) in model.destinations() {
        if destination.provider == ProviderId::ANY {
            let by_gateway: BTreeMap<_, _> = model.serving_counts(destination).collect();
            counts.push((destination.protocol, by_gateway));
        }
    }

    let mut known = text.family("dmux_registrations_known", "Routers that are registered at any gateway.");
    for (protocol, by_gateway) in &counts {
        known.sample(&[("protocol", protocol)], by_gateway.values().sum::<usize>());
    }

    let mut heard = text.family("dmux_registrations_heard", "Routers that are registered at this gateway.");
    for (protocol, by_gateway) in &counts {
        heard.sample(&[("protocol", protocol)], by_gateway.get(&own).unwrap_or(&0));
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};
    use std::sync::Arc;
    use std::time::Duration;

    use dmux_api::v1::EndpointCount;
    use dmux_raft_store::Role;
    use dmux_wire::{MacAddr, ProtocolId};

    use super::*;
    use crate::internal::model::{
        AccessLink, Admission, Claim, Command, Destination, Endpoint, Gateway, LeaseKind, LinkKey, Metanet,
        Registration, RegistrationKey,
    };
    use crate::internal::plan::{Reconciler, ReconcilerOptions};
    use crate::probing::PeerView;
    use crate::provisioning::Violations;
    use crate::speaker::SessionStatus;

    const SITE: &str = r#"
        ports = [
            { number = 3, role = "access", mac = "02:00:00:00:01:03" },
            { number = 4, role = "access", mac = "02:00:00:00:01:04" },
            { number = 5, role = "access", mac = "02:00:00:00:01:05" },
        ]
        access_links = [
            { name = "floor-1", ports = [3, 4], provisioned_vid = 100, multipoint_vid = 200, pcp = 5, queue = 7 },
            { name = "attic", ports = [5], provisioned_vid = 100, multipoint_vid = 300, pcp = 5, queue = 7 },
        ]
    "#;
    const METANET: Destination = Destination { protocol: ProtocolId(41), provider: ProviderId::ANY };

    fn endpoint(port: u16, n: u8) -> Endpoint {
        Endpoint { port, mac: MacAddr([2, 0, 0, 0, 0, n]) }
    }

    fn gateway(id: u16) -> Gateway {
        let unicast = Ipv4Addr::new(192, 0, 2, id as u8);
        Gateway { id: GatewayId(id), name: format!("g{id}"), unicast, api: String::new(), node: id.into() }
    }

    fn router(n: u8, gateway: u16) -> Registration {
        let router = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, n), 4000);
        Registration {
            key: RegistrationKey { protocol: METANET.protocol, router },
            provider: ProviderId(7),
            weight: 1,
            gateway: GatewayId(gateway),
            public_key: [n; 32],
            sequence: 1,
            name: String::new(),
            registered_at: 0,
            not_after: u64::MAX,
            draining: None,
            chain: Vec::new(),
        }
    }

    /// Two gateways and three routers. On floor-1 of gateway 1, 60 of 100 bit/s are promised to long-term leases and 30
    /// to short-term ones.
    fn model() -> Model {
        let link = LinkKey { gateway: GatewayId(1), name: "floor-1".into() };
        let claim = |n, rate, lease| {
            let (endpoint, metanet) = (endpoint(3, n), METANET);
            let (link, chain) = (link.clone(), Vec::new());
            let claim = Claim { link, endpoint, metanet, rate, lease, request: 1, by_operator: true, chain };
            Command::ClaimMetalink { at: 0, claim }
        };
        let metanet = Metanet::new(METANET, "m", Admission::ByOperator);
        let access_link = AccessLink::new(link.clone(), 100);
        let mut commands = vec![
            Command::PutGateway { at: 0, gateway: gateway(1) },
            Command::PutGateway { at: 0, gateway: gateway(2) },
            Command::PutMetanet { at: 0, metanet },
            Command::PutAccessLink { at: 0, link: access_link },
            claim(1, 60, LeaseKind::Long),
            claim(2, 30, LeaseKind::Short),
        ];
        let routers = [router(1, 1), router(2, 2), router(3, 2)];
        commands.extend(routers.map(|registration| Command::Register { at: 0, registration }));
        let mut model = Model::new();
        for (index, command) in (1..).zip(&commands) {
            assert_eq!(model.apply_command(index, command).refusal(), None);
        }
        // It does not fit before the short-term lease ends, so it waits.
        assert!(model.apply_command(100, &claim(3, 35, LeaseKind::Long)).refusal().is_some());
        model
    }

    #[test]
    fn sessions_are_reported_for_each_neighbour() {
        let status = AnnouncementStatus {
            ipv6: None,
            state: AnnouncementState::Draining,
            reason: String::new(),
            since_ms: 0,
            prefixes: [].into(),
            is_drained: true,
            lost_test_frames: 2,
        };
        let with_bfd = SessionStatus {
            carries_ipv6: false,
            remote_as: 65_001,
            state: bgp::State::Established,
            since: tokio::time::Instant::now(),
            last_error: String::new(),
            bfd: Some(bfd::State::Up),
            established: 3,
            rejected: 1,
            off_link: None,
        };
        let without = SessionStatus { state: bgp::State::Idle, bfd: None, ..with_bfd.clone() };
        let [a, b] = [1, 2].map(|host| Ipv4Addr::new(10, 0, 1, host));
        let text = announced(Some(status), &[(a, with_bfd), (b, without)].into());
        for line in [
            "dmux_announced 1",
            "dmux_gateway_drained 1",
            "dmux_switch_test_frames_lost_total 2",
            "dmux_bgp_session_up{neighbour=\"10.0.1.1\"} 1",
            "dmux_bgp_session_up{neighbour=\"10.0.1.2\"} 0",
            "dmux_bgp_established_total{neighbour=\"10.0.1.1\"} 3",
            "dmux_bgp_rejected_total{neighbour=\"10.0.1.1\"} 1",
            "dmux_bfd_session_up{neighbour=\"10.0.1.1\"} 1",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
        }
        assert!(!text.contains("dmux_bfd_session_up{neighbour=\"10.0.1.2\"}"), "{text}");
        assert!(announced(None, &Sessions::new()).lines().all(|line| line.starts_with('#')));
    }

    #[test]
    fn promises_and_violations_are_reported_for_each_access_link() {
        let mut violations = Violations::default();
        for (port, n) in [(3, 1), (3, 1), (4, 2)] {
            violations.count(endpoint(port, n), None);
        }
        let peer = PeerView {
            rtt: Some(Duration::from_micros(10_250)),
            loss_permille: 0,
            distance: None,
            reachable: true,
            watched: false,
        };
        let silent = PeerView { rtt: None, reachable: false, ..peer };
        let snapshot = Snapshot {
            peers: Arc::new([(GatewayId(2), peer), (GatewayId(3), silent)].into()),
            endpoints: Arc::new(vec![EndpointCount { what: "refused NO_ROOM".into(), count: 4 }]),
            violations: violations.at_ports().clone(),
            violators: violations.violators(),
            ..Snapshot::new(Reconciler::new(ReconcilerOptions::default()).status())
        };
        let status = Status {
            id: 1,
            role: Role::Follower,
            leader: Some(2),
            term: 7,
            last_log: Some(12),
            applied: Some(11),
            snapshot: None,
            voters: BTreeMap::new(),
            learners: BTreeMap::new(),
            level: 16,
            held_back_by: Vec::new(),
            quorum_ack_ms: None,
            contacts: BTreeMap::new(),
            failure: None,
        };
        let site = SiteConfig::parse(SITE).unwrap();
        let text = render(GatewayId(1), &site, &model(), &status, &snapshot);
        for line in [
            "dmux_access_link_capacity_bits_per_second{link=\"floor-1\"} 100",
            "dmux_access_link_promised_bits_per_second{link=\"floor-1\",lease=\"long\"} 60",
            "dmux_access_link_promised_bits_per_second{link=\"floor-1\",lease=\"short\"} 30",
            "dmux_access_link_yielding_bits_per_second{link=\"floor-1\"} 30",
            "dmux_access_link_waiting_bits_per_second{link=\"floor-1\"} 35",
            "dmux_access_link_metalinks{link=\"floor-1\"} 2",
            "dmux_access_link_violations_total{link=\"floor-1\"} 3",
            "dmux_access_link_violations_total{link=\"attic\"} 0",
            "dmux_violators 2",
            "dmux_endpoint_answers_total{answer=\"refused NO_ROOM\"} 4",
            "dmux_registrations_known{protocol=\"41\"} 3",
            "dmux_registrations_heard{protocol=\"41\"} 1",
            "dmux_gateway_reachable{gateway=\"2\"} 1",
            "dmux_gateway_reachable{gateway=\"3\"} 0",
            "dmux_gateway_round_trip_seconds{gateway=\"2\"} 0.01025",
            "dmux_switch_state{state=\"disconnected\"} 1",
            "dmux_switch_state{state=\"synced\"} 0",
            "dmux_raft_role{role=\"follower\"} 1",
            "dmux_raft_role{role=\"leader\"} 0",
            "dmux_raft_leader 2",
            "dmux_raft_term 7",
            "dmux_raft_applied_index 11",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
        }
        // The attic has no promises, and the distance of gateway 3 is unknown.
        assert!(!text.contains("metalinks{link=\"attic\"}") && !text.contains("seconds{gateway=\"3\"}"), "{text}");
    }
}
