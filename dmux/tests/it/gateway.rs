//! One gateway with its switch and controller as processes, as seen by hosts on its ports.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};
use std::process::Command;
use std::time::Duration;

use crate::support::namespace::{Host, inside};
use crate::support::{
    Api, DMUX, GATEWAY, GATEWAY_MAC, Gateway, Process, host_address, host_mac, refused, succeed, wait,
};
use dmux_wire::frame::{Datagram, UdpFrame, udp_frame};
use dmux_wire::icmpv4::{Icmpv4Error, Icmpv4Message};
use dmux_wire::ipv6::Echo;
use dmux_wire::{Arp, DMUX_PORT, Ethernet, Ipv4, ProtocolId, ProviderId, Shim, ShimKind, ethernet, ipv4};
use rustix::process::Signal;

const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 51, 100, 1), DMUX_PORT);

fn client(port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(host_address(port), 5555)
}

/// A data packet of protocol 41 with this payload, from the host on a port.
fn data(port: u16, packet: &[u8]) -> Vec<u8> {
    let shim = Shim::new(ShimKind::Data, ProtocolId(41), ProviderId::ANY);
    let payload = Datagram { shim, origin: None, payload: packet }.to_vec();
    udp_frame(host_mac(port), GATEWAY_MAC, client(port), SERVICE, &payload).expect("a frame")
}

/// The ICMP error in a frame, and the packet that it quotes.
fn icmp_error(frame: &[u8]) -> Option<(Ipv4, Icmpv4Error, Vec<u8>)> {
    let (header, packet) = Ethernet::parse(frame).ok()?;
    let packet =
        Ipv4::parse(packet).ok().filter(|p| header.ether_type == ethernet::IPV4 && p.header.protocol == ipv4::ICMP)?;
    let message = Icmpv4Message::parse(packet.payload).ok()?;
    Some((packet.header, message.error, message.quoted.to_vec()))
}

fn router_is_registered(gateway: &Gateway) {
    wait("the router is registered", || gateway.api.routers().filter(|r| r.len() == 1));
    // A registration is accepted before its entries are in the switch.
    wait("the router is in the switch", || {
        gateway.api.switch()?.tables.iter().any(|t| t.table == "router" && t.entries == 1).then_some(())
    });
}

#[test]
fn the_api_describes_itself() {
    let gateway = Gateway::start(1);
    let services = gateway.api.services();
    for service in ["dmux.api.v1.Dmux", "dmux.api.v1.Registry"] {
        assert!(services.iter().any(|s| s == service), "{services:?}");
    }
}

#[test]
fn neighbours_resolve_the_gateways_addresses_by_arp() {
    let gateway = Gateway::start(1);
    for address in [GATEWAY, *SERVICE.ip(), Ipv4Addr::new(198, 51, 100, 2)] {
        let question = Arp::request(host_mac(1), host_address(1), address).frame();
        let reply = gateway.ask(1, &question, "an ARP reply", |frame| {
            let (header, packet) = Ethernet::parse(frame).ok()?;
            (header.ether_type == ethernet::ARP).then(|| Arp::parse(packet).expect("an ARP packet"))
        });
        assert_eq!((reply.sender, reply.sender_mac), (address, GATEWAY_MAC));
        assert_eq!((reply.target, reply.target_mac), (host_address(1), host_mac(1)));
    }
}

#[test]
fn a_packet_that_exceeds_the_tunnel_mtu_is_answered_with_the_mtu() {
    let mut gateway = Gateway::start(2);
    let router = gateway.router(2, host_address(2));
    router_is_registered(&gateway);

    // 1464 bytes with 20 of IPv4, 8 of UDP and 8 of shim are 1500. The origin header adds 8, which exceeds the link's
    // MTU.
    let too_big = data(1, &vec![0; 1464]);
    assert_eq!(too_big.len(), 14 + 1500);
    let (header, error, quoted) = gateway.ask(1, &too_big, "fragmentation needed", icmp_error);
    assert_eq!((header.src, header.dst), (GATEWAY, host_address(1)));
    assert_eq!(error, Icmpv4Error::FragmentationNeeded { mtu: 1492 });
    assert_eq!(quoted, &too_big[14..14 + 28], "the header that the client sent, and 8 bytes");

    // A packet of the reported size passes, and so does the router's echo.
    let (me, you) = (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2));
    let echo = Echo { reply: false, identifier: 1, sequence: 1, data: &vec![7; 1456 - 48] };
    let fits = data(1, &echo.packet(me, you).expect("a packet"));
    assert_eq!(fits.len(), 14 + 1492);
    let answer = gateway.ask(1, &fits, "an echo reply", |frame| {
        let udp = UdpFrame::parse(frame).ok()?;
        let datagram = Datagram::parse(udp.payload).ok()?;
        (udp.from == SERVICE && datagram.shim.kind == ShimKind::Deliver).then(|| datagram.payload.to_vec())
    });
    assert_eq!(answer, Echo { reply: true, ..echo }.packet(you, me).expect("a packet"));
    drop(router);
}

#[test]
fn an_expired_ttl_is_answered_with_an_icmp_error() {
    let gateway = Gateway::start(2);
    let from = client(1);
    let mut frame = udp_frame(host_mac(1), GATEWAY_MAC, from, SocketAddrV4::new(host_address(2), 9), b"x").unwrap();
    let packet = Ipv4 { ttl: 1, ..Ipv4::new(*from.ip(), host_address(2), ipv4::UDP) }.packet(&frame[34..]).unwrap();
    frame.splice(14.., packet);
    let (header, error, _) = gateway.ask(1, &frame, "time exceeded", icmp_error);
    assert_eq!((header.src, error), (GATEWAY, Icmpv4Error::TimeExceeded));
    let drops = wait("the drop is counted", || gateway.api.switch().map(|s| s.drops).filter(|d| !d.is_empty()));
    assert!(drops.iter().any(|d| d.reason == "ttl_expired" && d.packets > 0), "{drops:?}");
}

#[test]
fn a_stopped_router_is_deregistered_at_once() {
    let mut gateway = Gateway::start(2);
    let mut router = gateway.router(1, host_address(1));
    router_is_registered(&gateway);
    router.terminate().unwrap();
    assert!(router.succeeds().unwrap(), "{}", router.log());
    assert!(router.log().contains("deregistered"), "{}", router.log());
    wait("the registration is removed", || gateway.api.routers().filter(Vec::is_empty));
    wait("its entries are removed", || {
        gateway.api.switch()?.tables.iter().any(|t| t.table == "return_source" && t.entries == 0).then_some(())
    });
}

#[test]
fn a_router_that_is_killed_expires() {
    let mut gateway = Gateway::start(1);
    let mut router = gateway.router(1, host_address(1));
    router_is_registered(&gateway);
    router.kill();
    wait("the registration has expired", || gateway.api.routers().filter(Vec::is_empty));
    assert!(gateway.controller.log().contains("203.0.113.1:4000"), "{}", gateway.controller.log());
}

#[test]
#[ignore = "check"]
fn a_router_keeps_its_clients_when_its_controller_returns() {
    let mut gateway = Gateway::start(2);
    let router = gateway.router(2, host_address(2));
    router_is_registered(&gateway);
    let registrations = || router.log().matches(" registered ").count();
    // The controller lists the router before its answer has arrived there.
    wait("the router has logged its registration", || (registrations() == 1).then_some(()));
    gateway.controller.kill();
    // Long enough for the router's retry interval to exceed the lifetime of a registration (1 s).
    std::thread::sleep(Duration::from_secs(8));
    gateway.restart_controller();
    wait("the router has registered anew", || (registrations() == 2).then_some(()));
    let log = gateway.controller.log();
    assert!(!log.contains("no longer registered") && !log.contains("alive=false"), "{log}");
}

#[test]
#[ignore = "check"]
fn members_of_groups_outlive_a_controller_that_is_held_up() {
    let gateway = Gateway::start(1);
    let (api, group) = (gateway.api.address().to_string(), "198.51.100.20:80/tcp");
    succeed(&["group", "create", group, "--name", "web", "--api", &api]);
    let arguments = ["member", "--group", group, "--serve", "203.0.113.1:8080", "--unchecked", "--api", &api];
    let member = gateway.spawn("member", &arguments);
    let members = || succeed(&["get", "members", "-o", "json", "--api", &api]).matches("203.0.113.1:8080").count();
    wait("it is a member", || (members() == 1).then_some(()));
    // The member is stopped, too, because it would join again at once.
    member.signal(Signal::STOP).unwrap();
    gateway.controller.signal(Signal::STOP).unwrap();
    // Longer than the lease of a silent member.
    std::thread::sleep(Duration::from_secs(11));
    gateway.controller.signal(Signal::CONT).unwrap();
    for _ in 0..5 {
        assert_eq!(members(), 1);
        std::thread::sleep(Duration::from_millis(100));
    }
    member.signal(Signal::CONT).unwrap();
}

#[test]
fn registrations_beyond_a_certificates_rights_are_refused_with_the_reason_on_both_sides() {
    let mut gateway = Gateway::start(1);
    let router = gateway.router_with(1, host_address(1), &["--protocol", "42"]);
    let why = "provider 7 is not certified for protocol 42";
    let line = |log: String| log.lines().find(|line| line.contains(why)).map(str::to_owned);
    let told = wait("the router logs the reason", || line(router.log()));
    assert!(told.contains("refused"), "{told}");
    let told = wait("the controller logs the reason", || line(gateway.controller.log()));
    assert!(told.contains("WARN") && told.contains("203.0.113.1:4000"), "{told}");
    assert!(gateway.api.routers().is_some_and(|routers| routers.iter().all(|r| r.protocol == 41)));
}

#[test]
#[ignore = "check"]
fn a_damaged_directory_is_refused_with_the_way_to_rejoin_and_not_touched() {
    let mut gateway = Gateway::start(1);
    gateway.controller.kill();
    let database = gateway.dir.path().join("data1/sled/db");
    let mut bytes = std::fs::read(&database).expect("sled's file");
    let middle = bytes.len() / 2;
    // Damages the middle of the file, where the records are.
    for byte in &mut bytes[..middle] {
        *byte ^= 0x5a;
    }
    std::fs::write(&database, &bytes).expect("written");
    gateway.restart_controller();
    assert!(!gateway.controller.succeeds().unwrap(), "it must not start");
    let log = gateway.controller.log();
    for word in ["damaged", "new node id", "--join", "--replaces"] {
        assert!(log.contains(word), "{word:?} is missing: {log}");
    }
    assert!(!log.contains("panicked"), "{log}");
}

#[test]
fn a_new_site_works_as_it_is_written() {
    inside(|| {
        let host = Host::on(1, "port1");
        let folder = tempfile::tempdir().expect("a folder");
        let out = folder.path().join("dmux").display().to_string();
        let new = [
            "site",
            "new",
            "--name",
            "berlin",
            "--address",
            &GATEWAY.to_string(),
            "--interface",
            "port1",
            "--out",
            &out,
        ];
        refused(&new, &["port1 has no default route", "--next-hop"]);
        let next_hop = host_mac(1).to_string();
        let said = succeed(&[&new[..], &["--next-hop", &next_hop]].concat());
        refused(&[&new[..], &["--next-hop", &next_hop]].concat(), &["not overwritten"]);
        // The printed commands without the program's name.
        let commands: Vec<Vec<String>> = said
            .lines()
            .filter_map(|line| line.trim().strip_prefix("dmux "))
            .map(|command| command.split_whitespace().map(str::to_owned).collect())
            .collect();
        let [switch, controller] = &commands[..] else { panic!("{said}") };
        let _switch = Process::spawn(folder.path(), "switch", Command::new(DMUX).args(switch)).unwrap();
        let _controller = Process::spawn(folder.path(), "controller", Command::new(DMUX).args(controller)).unwrap();
        Api::new("127.0.0.1:51710".parse().expect("an address")).synced();
        host.ip(&format!("neighbour del {GATEWAY} dev cable1"));
        // The switch answers ARP requests for the gateway's address.
        wait("the gateway is found", || {
            host.run(|| drop(UdpSocket::bind((host_address(1), 0)).map(|s| s.send_to(b"?", (GATEWAY, 9)))));
            host.ip(&format!("neighbour show {GATEWAY}")).contains("lladdr").then_some(())
        });
    });
}
