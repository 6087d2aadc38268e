//! The gateway's checks of members and routers, whose daemons go on talking or have not expired yet.

use std::net::UdpSocket;
use std::time::Duration;

use dmux_wire::frame::Datagram;
use dmux_wire::ipv6::Echo;
use dmux_wire::{DMUX_PORT, Ipv6, ProtocolId, ProviderId, Shim, ShimKind};

use crate::member_checks::{Echo as EchoServer, connect, member, wait_for_line};
use crate::support::members::WEB;
use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, GATEWAY, Gateway, Process, host_address, wait};

/// Drops or passes a host's packets to the gateway's own address. Renewals and keepalives go to another one.
fn set_route_back(host: &Host, exists: bool) {
    host.ip(&format!("rule {} to {GATEWAY} blackhole", if exists { "delete" } else { "add" }));
}

#[test]
fn a_member_without_a_route_back_gets_no_clients() {
    inside(|| {
        let ([here, first, second], gateway) = Gateway::start_with_hosts();
        gateway.run(&format!("group create {WEB} --name web"));
        let _servers = [EchoServer::start(&first, 2), EchoServer::start(&second, 3)];
        let cut_off = member(&gateway, &first, 2, WEB, &[]);
        let backup = member(&gateway, &second, 3, WEB, &["--backup"]);
        wait_for_line(&backup, 1, "is a member of");
        let served_by = |wanted| wait("a connection", || connect(&here).filter(|(_, port)| *port == wanted));
        served_by(2);

        set_route_back(&first, false);
        served_by(3);
        wait_for_line(&cut_off, 2, &format!("checks from {GATEWAY} get no answer; check its firewall and its route"));
        assert!(gateway.run("get members").contains("unreachable"));

        set_route_back(&first, true);
        served_by(2);
        wait_for_line(&cut_off, 3, "is a member of");
    });
}

#[test]
#[ignore = "long"]
fn members_are_checked_without_a_quorum_and_across_a_restart() {
    inside(|| {
        let [here, first, second] = [1, 2, 3].map(|port| Host::on(port, &format!("port{port}")));
        let mut gateway = Gateway::start_cluster_on(&["port1", "port2", "port3"], 3);
        wait("the format has risen", || {
            let api = gateway.api.address().to_string();
            gateway.testbed.run(&["group", "create", WEB, "--name", "web", "--api", &api]).ok()
        });
        let _servers = [EchoServer::start(&first, 2), EchoServer::start(&second, 3)];
        let _members = [member(&gateway, &first, 2, WEB, &[]), member(&gateway, &second, 3, WEB, &["--backup"])];
        let served_by = |wanted| wait("a connection", || connect(&here).filter(|(_, port)| *port == wanted));
        served_by(2);
        wait("the backup has joined", || gateway.run("get members").contains("backup").then_some(()));
        gateway.others.iter_mut().for_each(|(other, _)| other.kill());

        // The restart interrupts the checks that this connection starts.
        set_route_back(&first, false);
        std::thread::scope(|scope| {
            scope.spawn(|| connect(&here));
            gateway.restart_controller();
        });
        served_by(3);
        gateway.restart_controller();
        gateway.api.synced();
        assert_eq!(connect(&here).map(|(_, port)| port), Some(3), "the verdict holds");
        set_route_back(&first, true);
        served_by(2);
    });
}

#[test]
#[ignore = "check"]
fn a_direct_member_is_checked_at_the_address_of_its_group() {
    inside(|| {
        let ([server], gateway) = Gateway::start_with_hosts();
        let group = "198.51.100.20:8080/tcp";
        gateway.run(&format!("group create {group} --name web"));
        let _at_own_address = EchoServer::start(&server, 1);
        let direct = member(&gateway, &server, 1, group, &["--direct"]);
        wait_for_line(&direct, 1, "yet, because nothing listens on 198.51.100.20:8080/tcp");
        let _listener = server.run(|| std::net::TcpListener::bind("198.51.100.20:8080").expect("bound"));
        wait_for_line(&direct, 2, "is a member of");

        wait("four checks and their resets have come through the tunnel", || {
            let sockets = server.run(|| std::fs::read_to_string("/proc/thread-self/net/tcp").expect("sockets"));
            let tunnelled = server.run(|| std::fs::read_to_string("/proc/thread-self/net/dev").expect("devices"));
            let packets: u64 = tunnelled.split_once("dmux-member:")?.1.split_whitespace().nth(1)?.parse().ok()?;
            assert!(!direct.log().contains("no new flows"), "{}", direct.log());
            (packets >= 8 && !sockets.contains(&format!(":{:04X} ", DMUX_PORT + 1))).then_some(())
        });

        let state = |wanted| wait(wanted, || gateway.run("get members").contains(wanted).then_some(()));
        set_route_back(&server, false);
        state("unreachable");
        set_route_back(&server, true);
        state("serving");
    });
}

/// Sends a ping to the routers. Returns the port of the host whose router answers.
fn ping(socket: &UdpSocket) -> Option<u16> {
    let echo = Echo { reply: false, identifier: 1, sequence: 1, data: b"" };
    let payload = &echo.packet("2001:db8:c::1".parse().ok()?, "ff02::2".parse().ok()?).ok()?;
    let shim = Shim::new(ShimKind::Data, ProtocolId(41), ProviderId::ANY);
    socket.send_to(&Datagram { shim, origin: None, payload }.to_vec(), ("198.51.100.1", DMUX_PORT)).ok()?;
    let mut buffer = [0; 200];
    let length = socket.recv(&mut buffer).ok()?;
    let (header, _) = Ipv6::parse(Datagram::parse(&buffer[..length]).ok()?.payload).ok()?;
    Some(header.src.segments()[7])
}

#[test]
#[ignore = "check"]
fn clients_leave_a_router_that_has_only_keepalives() {
    inside(|| {
        let (hosts, gateway) = Gateway::start_with_hosts::<3>();
        let _routers = [2, 3].map(|port| {
            let name = format!("router{port}");
            let address = host_address(port);
            let line =
                format!("router --protocol 41 --provider 7 --address {address} --echo --echo-address 2001:db8::{port}");
            let mut command = hosts[usize::from(port) - 1].command(DMUX);
            command.args(line.split(' ')).args(["--credentials", &gateway.certify(&name, 7, address)]);
            Process::spawn(gateway.dir.path(), &name, &command).unwrap()
        });
        let registered = || gateway.api.routers().map(|routers| routers.len());
        wait("both routers are registered", || (registered() == Some(2)).then_some(()));
        let socket = hosts[0].run(|| UdpSocket::bind("0.0.0.0:0").expect("bound"));
        socket.set_read_timeout(Some(Duration::from_millis(20))).expect("a timeout");
        // A router fails only after it has answered a check, which its first clients cause within a second. The
        // keepalives of the other one measure that time.
        let mut used = wait("a router answers", || ping(&socket));
        let keepalives = |used: u16| hosts[usize::from(4 - used)].run(sent_datagrams);
        let began = keepalives(used);
        used = wait("the keepalives of three seconds", || ping(&socket).filter(|_| keepalives(used) >= began + 15));

        set_route_back(&hosts[usize::from(used) - 1], false);
        wait("the other router answers", || ping(&socket).filter(|port| *port != used));
        assert_eq!(registered(), Some(2), "no registration has expired");
    });
}

/// The number of UDP datagrams that this namespace has sent.
fn sent_datagrams() -> u64 {
    let statistics = std::fs::read_to_string("/proc/thread-self/net/snmp").expect("statistics");
    let udp = statistics.lines().filter_map(|line| line.strip_prefix("Udp: ")).nth(1).expect("values");
    udp.split(' ').nth(3).and_then(|count| count.parse().ok()).expect("OutDatagrams")
}
