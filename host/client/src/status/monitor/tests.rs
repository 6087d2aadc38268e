use dmux_host_base::status::{PathReport, Status};

use super::*;

/// The limited broadcast address, to which sockets refuse to send: so checks of the gateway send nothing.
const SERVICE: SocketAddrV4 = SocketAddrV4::new(std::net::Ipv4Addr::BROADCAST, 51700);

fn monitor(device: Option<&str>, has_ipv6_device: bool) -> ClientMonitor {
    ClientMonitor::new(SERVICE, ProtocolId(41), ProviderId::ANY, device.map(str::to_owned), has_ipv6_device)
}

/// The answer to a request at this time in ms, and whether probes are due.
fn ask(monitor: &mut ClientMonitor, now: u64) -> (ClientStatus, bool) {
    let (request, mut answer) = oneshot::channel();
    let should_probe = monitor.answer(Duration::from_millis(now), false, request);
    (answer.try_recv().unwrap(), should_probe)
}

#[test]
fn an_answer_closes_the_sockets_of_the_search_for_a_cause() {
    let gateway = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    gateway.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    let mut monitor = monitor(None, true);
    monitor.set_service(gateway.local_addr().unwrap());
    monitor.log_silence(Duration::ZERO, false, Some(Duration::from_secs(3)));
    let (_, check) = gateway.recv_from(&mut []).unwrap();
    assert!(std::net::UdpSocket::bind(check).is_err());

    monitor.received(Duration::from_secs(1), &[]);
    // A child process of another test has a copy of the socket until its `exec`.
    dmux_lab::testing::wait("the port is free", || std::net::UdpSocket::bind(check).ok());
}

#[test]
fn a_request_causes_probes_unless_the_last_measurement_is_recent() {
    let ms = Duration::from_millis;
    // No device has a name with a slash.
    let mut monitor = monitor(Some("a/b"), true);
    let (status, should_probe) = ask(&mut monitor, 0);
    assert!(status.is_measuring() && should_probe && status.path == PathReport::default());
    monitor.on_probes_sent(ms(1), &[1456, 1280]);
    let (status, should_probe) = ask(&mut monitor, 20);
    assert!(status.is_measuring() && !should_probe, "an answer is on its way");
    monitor.on_probe_returned(ms(31), 1456);
    let (status, should_probe) = ask(&mut monitor, 40);
    assert!(!status.is_measuring() && !should_probe);
    assert_eq!((status.path.rtt_ms, status.path.silent), (Some(30.0), false));
    assert!(status.problem.unwrap().contains("IPv6 is disabled"), "the kernel has no settings of such a device");

    for at in [60_000, 60_200, 60_700] {
        monitor.on_probes_sent(ms(at), &[1456]);
    }
    let (status, should_probe) = ask(&mut monitor, 61_500);
    assert!(!should_probe && status.path.silent, "an answer to the last probe is still possible");
    assert!(ask(&mut monitor, 61_700).1, "the path may work again");
}

#[test]
fn the_silence_of_other_protocols_is_no_problem() {
    let mut monitor = monitor(None, false);
    let (status, should_probe) = ask(&mut monitor, 60_000);
    assert!(!status.is_measuring() && !should_probe);
    assert_eq!((status.problem, status.address, status.mtu), (None, None, None));
}

#[test]
fn a_silent_router_may_lack_the_encryption_that_the_client_requires() {
    let mut monitor = monitor(Some("a/b"), true);
    [1, 200, 700].into_iter().for_each(|at| monitor.on_probes_sent(Duration::from_millis(at), &[1456]));
    for required in [true, false] {
        let state = dmux_host_encryption::SecureClient::new(required, None, 1).unwrap().status();
        monitor.set_encryption(Some(state.clone()));
        for (finding, blames_router) in [(Finding::NoRouter, true), (Finding::NoGateway, false)] {
            let status = monitor.status(Duration::from_secs(60), false, Some(finding));
            assert_eq!(status.problem.unwrap().contains("encryption"), required && blames_router);
            assert_eq!(status.encryption.as_ref(), Some(&state));
        }
    }
}

#[test]
fn a_client_on_a_metalink_needs_no_ipv4_route() {
    let mut monitor = monitor(Some("a/b"), true);
    assert_eq!(monitor.poll_finding(Duration::ZERO, false), Some(Finding::NoRoute));
    assert_eq!(monitor.poll_finding(Duration::ZERO, true), Some(Finding::NoRouter));
}

#[test]
fn a_client_without_a_route_blames_its_metalink() {
    let mut monitor = monitor(Some("a/b"), true);
    [1, 200, 700].into_iter().for_each(|at| monitor.on_probes_sent(Duration::from_millis(at), &[1456]));
    monitor.set_metalink_problem(Some(MetalinkProblem::NoCertificate));
    let expected = Some(MetalinkProblem::NoCertificate.to_string());

    let without_route = monitor.status(Duration::from_secs(60), false, Some(Finding::NoRoute));
    assert_eq!(without_route.problem, expected);

    let behind_firewall = monitor.status(Duration::from_secs(60), false, Some(Finding::Firewall));
    assert!(behind_firewall.problem.unwrap().contains("firewall"));
    assert_eq!(behind_firewall.metalink_problem, expected);
}

#[test]
fn a_status_survives_its_json_and_may_grow() {
    let (status, _) = ask(&mut monitor(None, false), 0);
    let json = serde_json::to_string(&status).unwrap();
    assert_eq!(serde_json::from_str::<ClientStatus>(&json).unwrap(), status);
    let later = json.replacen('{', r#"{"added":1,"#, 1);
    assert_eq!(serde_json::from_str::<ClientStatus>(&later).unwrap(), status);
}
