//! A gateway that runs the core profile of the P4 program.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use dmux_lab::SwitchKind;
use dmux_wire::frame::{Datagram, UdpFrame, udp_frame};
use dmux_wire::ipv6::Echo;
use dmux_wire::{DMUX_PORT, ProtocolId, ProviderId, Shim, ShimKind};

use crate::support::{GATEWAY_MAC, Gateway, host_address, host_mac, manual, refused, succeed, wait};

const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), DMUX_PORT);
const WEB: &str = "198.51.100.20:80/tcp";
const LACKS: &str = "the program lacks anycast groups, filters of clients and IPv6 clients";
/// The most memory that BMv2 may have taken when it is programmed.
const MAX_BMV2_KB: u64 = 300_000;

/// A gateway with the line that the guide adds to its configuration.
fn gateway(kind: SwitchKind) -> Gateway {
    let line = manual("guide/bmv2.md").lines().find(|line| line.starts_with("pipeline = ")).expect("the guide's line");
    Gateway::start_with_program(kind, line.split('"').nth(1).expect("a value"))
}

#[test]
fn a_client_reaches_a_router() {
    let mut gateway = gateway(SwitchKind::of_tests());
    let _router = gateway.router(2, host_address(2));
    wait("the router is in the switch", || {
        gateway.api.switch()?.tables.iter().any(|table| table.table == "router" && table.entries == 1).then_some(())
    });

    let client: Ipv6Addr = "2001:db8::1".parse().unwrap();
    let server: Ipv6Addr = "2001:db8::2".parse().unwrap();
    let echo = Echo { reply: false, identifier: 1, sequence: 1, data: b"core" };
    let shim = Shim::new(ShimKind::Data, ProtocolId(41), ProviderId::ANY);
    let datagram = Datagram { shim, origin: None, payload: &echo.packet(client, server).unwrap() }.to_vec();
    let source = SocketAddrV4::new(host_address(1), 5555);
    let frame = udp_frame(host_mac(1), GATEWAY_MAC, source, SERVICE, &datagram).unwrap();

    let answer = gateway.ask(1, &frame, "an echo reply", |frame| {
        let udp = UdpFrame::parse(frame).ok()?;
        Some(Datagram::parse(udp.payload).ok()?.payload.to_vec())
    });
    assert_eq!(answer, Echo { reply: true, ..echo }.packet(server, client).unwrap());
}

#[test]
#[ignore = "check"]
fn the_controller_says_what_the_program_lacks() {
    let gateway = gateway(SwitchKind::of_tests());
    let api = gateway.api.address().to_string();
    assert!(gateway.controller.log().contains(LACKS), "{}", gateway.controller.log());
    let checked = succeed(&["controller", "--check", &gateway.testbed.path("controller1.toml")]);
    assert!(checked.contains(LACKS), "{checked}");
    assert!(manual("guide/bmv2.md").contains(LACKS));

    gateway.run(&format!("group create {WEB} --name web"));
    gateway.api.finds("group-unserved", "drops the clients of group web");
    let join = ["member", "--group", WEB, "--server", "203.0.113.2:80", "--no-health-check", "--api", &api];
    refused(&join, &["without anycast groups"]);
}

#[test]
#[ignore = "check"]
fn a_command_fails_if_the_program_cannot_do_what_it_asks() {
    let gateway = gateway(SwitchKind::of_tests());
    let api = gateway.api.address().to_string();
    let refuses = |line: &str, cause| refused(&line.split(' ').chain(["--api", &api]).collect::<Vec<_>>(), &[cause]);

    refuses("filter deny 192.0.2.0/24 --protocol 41", "ignores the filters of protocol 41");
    refuses("group create 198.51.100.20:5000-5009/udp --name calls", "drops the clients of group calls");

    gateway.run("filter remove 192.0.2.0/24 --protocol 41");
    gateway.api.finds_no("group-unserved", "protocol 41");
}

#[test]
#[ignore = "needs simple_switch_grpc"]
fn bmv2_takes_little_memory() {
    let gateway = gateway(SwitchKind::CabledBmv2);
    let status = fs::read_to_string(format!("/proc/{}/status", gateway.switch.pid())).unwrap();
    assert!(status.contains("simple_switch"), "{status}");

    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_kb: u64 = peak.trim().trim_end_matches(" kB").parse().unwrap();
    println!("BMv2 with the core profile: {} MB", peak_kb / 1000);
    assert!(peak_kb <= MAX_BMV2_KB, "{peak_kb} kB");
}
