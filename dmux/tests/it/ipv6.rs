//! docs/guide/ipv6.md: clients that reach groups and protocols over IPv6.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use dmux_lab::bgp_routers::{start_bird, start_frr};
use dmux_lab::machine::{HERE, sysctl};
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_lab::{SwitchKind, run};

use crate::support::cloud::{Network, UP};
use crate::support::namespace::{inside, inside_as_root, ip};
use crate::support::sites::{ALL, Sites};
use crate::support::{DMUX, PATIENCE, Process, manual, reserve_processors, wait};

const GUIDE: &str = "guide/ipv6.md";
const CLIENT: &str = "2001:db8:c::2";

/// Serves port 80 in both families: the client's address, and then an echo.
fn serve(machine: &NetNamespace) {
    let listener = machine.run(|| TcpListener::bind("[::]:80")).unwrap().unwrap();
    let talk = |stream: TcpStream| {
        write!(&stream, "{:40}", stream.peer_addr()?.ip().to_canonical().to_string())?;
        std::io::copy(&mut &stream, &mut &stream)
    };
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| drop(std::thread::spawn(move || talk(stream))))
    });
}

/// A connection, and the client as its server sees it.
fn connect(to: &str) -> std::io::Result<(TcpStream, String)> {
    let mut stream = TcpStream::connect_timeout(&format!("[{to}]:80").parse().unwrap(), Duration::from_secs(1))?;
    let mut seen = [0; 40];
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.read_exact(&mut seen).map(|()| (stream, String::from_utf8_lossy(&seen).trim().to_owned()))
}

#[track_caller]
fn seen_as(sites: &Sites, to: &'static str, expected: &str) -> TcpStream {
    wait(&format!("{to} sees {expected}"), || {
        sites.client.run(move || connect(to)).unwrap().ok().filter(|(_, seen)| seen == expected)
    })
    .0
}

#[track_caller]
fn assert_echoes(mut stream: &TcpStream) {
    let sent: Vec<u8> = (0..251).cycle().take(60_000).collect();
    let mut received = vec![0; sent.len()];
    stream.write_all(&sent).and_then(|()| stream.read_exact(&mut received)).unwrap();
    assert!(sent == received);
}

/// `dmux explain` reads each table that only IPv6 passes, and finds what the plan has.
#[track_caller]
fn assert_explains(sites: &Sites, service: &str, filter: &str) {
    let text = sites.run(1, &format!("explain {service} --client {CLIENT} --output json"));
    let answer: serde_json::Value = serde_json::from_str(&text).unwrap();
    let entry = |table| answer["proof"].as_array().unwrap().iter().find(|entry| entry["table"] == table);

    assert!(entry(filter).is_some() && answer["differs"] == false, "{text}");
    for table in ["ipv6_guard", "ipv6_address", "ipv6_source", "ipv6_route"] {
        assert!(entry(table).is_some_and(|entry| entry["in_switch"] != ""), "{table}: {text}");
    }
}

fn follow_guide(sites: &Sites) {
    manual(GUIDE)
        .lines()
        .filter_map(|line| line.strip_prefix("    berlin$ dmux "))
        .for_each(|line| _ = sites.run(1, &line.replace('\'', "")));
}

fn join(sites: &Sites, n: usize, group: &str, options: &str) -> Process {
    let folder = group.replace('/', "");
    sites.run(
        n,
        &format!("ca member --ca ../authority --group {group} --address 10.1.{n}.2 --name s{n} --out {folder}"),
    );
    sites.run(n, "export");
    let member =
        sites.on_server(n, &format!("member --group {group} --server 10.1.{n}.2:80 --credentials {folder}{options}"));
    wait("the server joins", || member.log().contains(&format!("is a member of {group}")).then_some(()));
    member
}

#[test]
fn groups_serve_ipv6_clients_through_changes_of_routes_and_restarts() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::with(true);
        let mut gateways = sites.start();
        follow_guide(&sites);
        let is_refused =
            || connect("2001:db8::20").is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused);
        wait("a reset without members", || sites.client.run(is_refused).unwrap().then_some(()));

        sites.servers.iter().for_each(serve);
        let _members = [join(&sites, 2, "198.51.100.20:80/tcp", ""), join(&sites, 3, "[2001:db8::21]:80/tcp", "")];
        let kept = [seen_as(&sites, "2001:db8::20", "10.0.2.1"), seen_as(&sites, "2001:db8::21", "10.0.3.1")];
        if SwitchKind::of_tests() == SwitchKind::Embedded {
            let flows = sites.run(1, "get flows --group [2001:DB8:0::020]:80/tcp");
            assert!(flows.contains(&kept[0].local_addr().unwrap().to_string()), "{flows}");
        }
        sites.run(1, "member drain modern s3");
        for line in
            ["get groups", "get members --group modern", "get changes", "export", "status", "member undrain modern s3"]
        {
            let (_, shown) = sites.output(1, line);
            assert!(shown.contains("[2001:db8::21]:80/tcp"), "{line}: {shown}");
        }

        sites.run(1, "group scope web --clients 2001:db8:c::/48 --to modern");
        seen_as(&sites, "2001:db8::20", "10.0.3.1");
        assert!(sites.run(1, &format!("explain --group web --client {CLIENT}")).contains("gateway g3"));
        sites.run(1, "group scope web --clients 2001:db8:c::/48 --remove");
        let _closer = join(&sites, 1, "198.51.100.20:80/tcp", " --direct");
        let direct = seen_as(&sites, "2001:db8::20", CLIENT);
        let assert_alive = || kept.iter().chain([&direct]).for_each(assert_echoes);
        for n in [3, 2, 1] {
            ip(&format!("route replace 2001:db8::/48 via 2001:db8:{n}::1"));
            assert_alive();
        }

        // The error about a long answer arrives at a gateway without the flow.
        ip(&format!("route add {CLIENT} dev client mtu lock 1280"));
        assert_alive();
        gateways[0].controller.kill();
        ip("-6 neighbour flush all");
        assert_alive();
        gateways[0].controller.restart().unwrap();
        sysctl(HERE, "ipv6/conf/g2/disable_ipv6", "1").unwrap();
        sites.until_status(&ALL, 1, "g2: IPv6 next hop upstream (fe80::1) does not answer");
        assert_alive();

        sites.run(1, &format!("filter deny {CLIENT} --group modern"));
        wait("the filter", || sites.client.run(|| connect("2001:db8::21")).unwrap().err());
        assert!(sites.run(1, &format!("explain --group modern --client {CLIENT}")).contains("::2/128 denies"));
        assert_explains(&sites, "--group modern", "ipv6_group_filter");
    });
}

#[test]
#[ignore = "check"]
fn reserved_ipv4_prefixes_do_not_match_ipv6_clients() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::with(true);
        let _gateways = sites.start();
        follow_guide(&sites);
        sites.servers.iter().for_each(serve);
        let _members = [join(&sites, 2, "198.51.100.20:80/tcp", ""), join(&sites, 3, "[2001:db8::21]:80/tcp", "")];
        seen_as(&sites, "2001:db8::21", "10.0.3.1");

        // The switch represents IPv6 clients by addresses in 240.0.0.0/5.
        for prefix in ["128.0.0.0/1", "240.0.0.0/4", "240.0.0.0/6", "244.0.0.0/6"] {
            sites.run(1, &format!("filter deny {prefix} --group web"));
            sites.run(1, &format!("group scope web --clients {prefix} --to modern"));
        }
        sites.run(1, "switch sync");
        seen_as(&sites, "2001:db8::20", "10.0.2.1");
        assert!(sites.run(1, &format!("explain --group web --client {CLIENT}")).contains("gateway g2"));

        let _router = sites.on_server(2, ROUTER);
        sites.run(1, "filter deny 240.0.0.0/4 --protocol 41");
        sites.run(1, "switch sync");
        let ping = ["ping", "--protocol", "41", "--count", "1", "--service", "2001:db8::1"];
        let is_answered = || run(sites.client.command(DMUX).args(ping)).is_ok();
        wait("the router answers", || is_answered().then_some(()));
        sites.run(1, &format!("filter deny {CLIENT} --protocol 41"));
        wait("the filter of the protocol", || (!is_answered()).then_some(()));
        let filters: Vec<serde_json::Value> = serde_json::from_str(&sites.run(1, "get filters --output json")).unwrap();
        let own = filters.iter().find(|filter| filter["clients"] == format!("{CLIENT}/128")).unwrap();
        assert!(own["packets"].as_u64() > Some(0), "{own}");

        sites.run(1, "group scope web --clients 0.0.0.0/0 --to modern");
        seen_as(&sites, "2001:db8::20", "10.0.3.1");
        sites.run(1, "filter deny 0.0.0.0/0 --group web");
        wait("the filter", || sites.client.run(|| connect("2001:db8::20")).unwrap().err());
    });
}

#[test]
#[ignore = "long"]
fn a_direct_member_fails_its_check_until_it_listens_on_ipv6() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::with(true);
        let _gateways = sites.start();
        follow_guide(&sites);
        let only_ipv4 = sites.servers[0].run(|| TcpListener::bind("0.0.0.0:80")).unwrap().unwrap();
        serve(&sites.servers[1]);
        let members = [1, 2].map(|n| join(&sites, n, "198.51.100.20:80/tcp", " --direct"));

        wait("the cause", || members[0].log().contains("nothing listens on [2001:db8::20]:80").then_some(()));
        wait("the state", || sites.run(1, "get members").contains("failing").then_some(()));
        seen_as(&sites, "2001:db8::20", CLIENT);

        drop(only_ipv4);
        serve(&sites.servers[0]);
        wait("both serve", || (sites.run(1, "get members").matches("serving").count() == 2).then_some(()));
    });
}

#[test]
#[ignore = "long"]
fn a_download_from_a_direct_member_goes_on_through_its_other_gateway() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::with(true);
        let mut gateways = sites.start();
        follow_guide(&sites);
        let listener = sites.servers[0].run(|| TcpListener::bind("[::]:80")).unwrap().unwrap();
        let _member = join(&sites, 1, "198.51.100.20:80/tcp", " --direct --unchecked --registration 10.0.1.1,10.0.2.1");
        wait("both memberships", || (sites.run(1, "get members").matches("serving").count() == 2).then_some(()));

        let (client, mut server) = wait("a connection with direct return", || {
            let connect = || TcpStream::connect_timeout(&"[2001:db8::20]:80".parse().unwrap(), Duration::from_secs(1));
            let client = sites.client.run(connect).unwrap().ok()?;
            let (server, from) = listener.accept().unwrap();
            (from == client.local_addr().unwrap()).then_some((client, server))
        });

        gateways[0].switch.kill();
        gateways[0].controller.kill();
        ip("route replace 2001:db8::/48 via 2001:db8:2::1");
        // The client sends nothing that would show its new gateway.
        server.write_all(b"x").unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        (&client).read_exact(&mut [0]).unwrap();
    });
}

#[test]
#[ignore = "long"]
fn errors_about_a_further_port_reach_the_gateway_of_the_flow() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::with(true);
        let _gateways = sites.start();
        sites.run(1, "prefix create 2001:db8::/48");
        sites.run(1, "group create 198.51.100.20:79-80/tcp --name range --ipv6 2001:db8::20");
        sites.run(
            2,
            "ca member --ca ../authority --group 198.51.100.20:79/tcp --address 10.1.2.2 --name s2 --out range",
        );
        serve(&sites.servers[1]);
        let _member = sites.on_server(
            2,
            "member --group 198.51.100.20:79-80/tcp --server 10.1.2.2:79 --credentials range --unchecked",
        );

        // The client's packets enter at g2, and the router's errors at g1.
        ip("rule add iif client priority 100 table 2");
        ip("rule add iif lo to 198.51.100.20 priority 100 table 1");
        ip("-6 route add 2001:db8::/48 via 2001:db8:2::1 table 2");
        ip("-6 rule add iif client priority 100 table 2");
        for (client, group) in [(CLIENT, "2001:db8::20"), ("10.2.0.2", "::ffff:198.51.100.20")] {
            sites.servers[1].ip("route flush cache").unwrap();
            ip(&format!("route add {client} dev client mtu lock 1300"));
            assert_echoes(&seen_as(&sites, group, "10.0.2.1"));
        }
    });
}

#[test]
#[ignore = "long"]
fn settings_are_checked_exported_and_applied() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::with(true);
        sites.edit(3, |text| {
            let mut file: toml::Table = text.parse().unwrap();
            file["site"].as_table_mut().unwrap().remove("ipv6");
            file.to_string()
        });
        let _gateways = sites.start();
        let refuses = |line, cause| {
            let (status, text) = sites.output(1, line);
            assert!(status != Some(0) && text.contains(cause), "{line}: {text}");
        };
        refuses("group create [2001:db8::21]:80/tcp --name early", "there is no IPv6 prefix");
        refuses("prefix create ff00::/32", "global or unique local");
        refuses("prefix create 2001:db8::1/48", "did you mean 2001:db8::/48");
        follow_guide(&sites);
        refuses("prefix create 2001:db8:1::/48", "one IPv6 prefix");
        refuses("prefix remove 2001:db8::/48", "has groups");
        refuses("group create web --ipv6 2001:db9::20", "not in the IPv6 prefix");
        refuses("group create web --ipv6 2001:db8::1", "belongs to 198.51.100.1");
        refuses("group create [2001:db8::20]:81/tcp --name other", "belongs to 198.51.100.20");
        refuses("group create modern --ipv6 2001:db8::22", "cannot change");
        refuses("group create modern --ipv6 none", "only its IPv6 address");
        refuses("group create 248.0.0.1:80/tcp --name twin", "not in the anycast prefix");

        sites.run(1, "group create [2001:db8::a]:5000-5009/udp --name range");
        let settings = sites.run(1, "export");
        for text in ["[[protocols]]\nprotocol = 41\n", &settings] {
            fs::write(sites.path(1, "settings.toml"), text).unwrap();
            sites.run(1, "apply --prune -f settings.toml");
            assert_eq!(sites.run(1, "export").contains("2001:db8"), text == settings);
        }
        assert_eq!(sites.run(2, "export"), settings);

        sites.run(1, "group scope web --clients 2001:db8:7::/48 --remove");
        sites.servers.iter().for_each(serve);
        let _direct = join(&sites, 2, "[2001:db8::21]:80/tcp", " --direct");
        assert_echoes(&seen_as(&sites, "2001:db8::21", CLIENT));
        let _without = join(&sites, 3, "198.51.100.20:80/tcp", "");
        sites.until_status(&[1], 2, "g3: the gateway has no IPv6");
    });
}

/// Waits until an echo router returns a long packet through a client's socket.
#[track_caller]
fn until_echoed(machine: &NetNamespace) {
    let ports = dmux_wire::Udp { src_port: 1, dst_port: 7 };
    let packet =
        dmux_wire::ipv6::udp_packet("fd00::1".parse().unwrap(), "fd00::2".parse().unwrap(), ports, &[7; 1200]).unwrap();
    let socket = machine.run(|| UdpSocket::bind("127.0.0.1:6001")).unwrap().unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    wait("an echo", || {
        socket
            .send_to(&packet, "127.0.0.1:6000")
            .and(socket.recv(&mut [0; 1500]))
            .ok()
            .filter(|length| *length == packet.len())
    });
}

const ROUTER: &str = "router --protocol 41 --provider 7 --address 10.1.2.2 --credentials router --echo";
const TUNNEL: &str = "client --protocol 41 --socket 127.0.0.1:6000";

#[test]
#[ignore = "long"]
fn a_client_takes_the_family_that_works() {
    let _processors = reserve_processors();
    inside(|| {
        let sites = Sites::with(true);
        let mut gateways = sites.start();
        sites.run(1, "prefix create 2001:db8::/48");
        let _router = sites.on_server(2, ROUTER);
        let start =
            |service| sites.spawn(sites.client.command(DMUX).args(TUNNEL.split(' ')).args(["--service", service]));

        ip("rule add iif client priority 1 blackhole");
        let both = "198.51.100.1,[2001:db8::1]:51700";
        let silent = sites.spawn(sites.client.command(DMUX).args(["client", "--multicast", "--service", both]));
        wait("the other family", || silent.log().contains("the other family service=[2001").then_some(()));
        drop(silent);
        ip("rule delete priority 1");

        let route = sites.client.ip("route show default").unwrap();
        sites.client.ip("route delete default").unwrap();
        let client = start(both);
        until_echoed(&sites.client);
        sites.client.ip(&format!("route add {}", route.trim())).unwrap();
        sites.client.ip("-6 route delete default").unwrap();
        until_echoed(&sites.client);
        drop(client);

        sites.client.ip("-4 address flush dev eth0").unwrap();
        sites.client.ip("route add default via fe80::1 dev eth0").unwrap();
        let ping = ["ping", "--protocol", "41", "--service", "2001:db8::1"];
        let pinged = run(sites.client.command(DMUX).args(ping)).unwrap();
        assert!(pinged.contains(&format!("from [{CLIENT}]:")) && pinged.contains("4 sent, 4 answered"), "{pinged}");
        assert_explains(&sites, "--protocol 41", "ipv6_protocol_filter");
        let _client = start("2001:db8::1");
        until_echoed(&sites.client);
        let explained = sites.run(1, &format!("explain --protocol 41 --client {CLIENT}"));
        assert!(explained.contains(&format!("client {CLIENT}")) && !explained.contains("dropped"), "{explained}");
        gateways[0].switch.restart().unwrap();
        until_echoed(&sites.client);
    });
}

#[test]
#[ignore = "long, needs root and tayga and socat"]
fn i3_and_multicast_pass_between_an_ipv6_service_and_a_nat64() {
    let _processors = reserve_processors();
    inside_as_root(|| {
        let sites = Sites::with(true);
        let _gateways = sites.start();
        sites.run(1, "prefix create 2001:db8::/48");
        sites.run(
            2,
            &format!(
                "ca provider --ca ../authority --id 8 --protocol {} --protocol {} --name p --out p",
                dmux_i3::PROTOCOL,
                dmux_frm::PROTOCOL
            ),
        );
        sites.run(2, "ca router --ca p --address 10.1.2.2 --name r --out r");
        let _routers = ["i3 server --port 51709", "frm --port 51708"]
            .map(|line| sites.on_server(2, &format!("{line} --address 10.1.2.2 --provider 8 --credentials r")));

        let behind_nat = NetNamespace::new().unwrap();
        cable(
            End::here("nat").address("2001:db8:d::1", 64),
            End::of(&behind_nat, "eth0").address("2001:db8:d::2", 64).via("2001:db8:d::1"),
        )
        .unwrap();
        sites.client.ip("-4 address flush dev eth0").unwrap();
        fs::write(
            sites.path(1, "tayga"),
            "tun-device nat64\nipv4-addr 10.64.0.1\nprefix 2001:db8:64::/48\nmap 10.64.0.2 2001:db8:d::2\n",
        )
        .unwrap();
        // The answer of the network's DNS64.
        fs::write(
            sites.path(1, "hosts"),
            "2001:db8:64:c000:0:aa00:: ipv4only.arpa\n2001:db8::1 service.example\n198.51.100.1 service.example\n",
        )
        .unwrap();
        for line in [
            "tuntap add nat64 mode tun",
            "link set nat64 up",
            "route add 10.64.0.0/24 dev nat64",
            "route add 2001:db8:64::/48 dev nat64",
        ] {
            ip(line);
        }
        let _nat = sites
            .spawn(std::process::Command::new("tayga").args(["--nodetach", "--config"]).arg(sites.path(1, "tayga")));
        let start = |machine: &NetNamespace, line: &str| {
            let script = format!("mount --bind hosts /etc/hosts; exec {}", line.replace("dmux ", &format!("{DMUX} ")));
            sites.spawn(
                machine.command("unshare").args(["--mount", "sh", "-ec", &script]).current_dir(sites.path(1, "")),
            )
        };

        let file: Vec<u8> = (0..251).cycle().take(500_000).collect();
        fs::write(sites.path(1, "sent"), &file).unwrap();
        sites.until_status(&[1], 1, "2 routers");
        let [a, b] = ["a", "b"].map(|dir| sites.run(1, &format!("i3 name --dir {dir}")).trim().to_owned());
        let _listener =
            start(&sites.client, &format!("dmux i3 listen --service service.example --dir a --allow {b} >received"));
        assert!(
            start(&behind_nat, &format!("dmux i3 connect {a} --service 198.51.100.1 --dir b <sent"))
                .succeeds()
                .unwrap()
        );
        assert!(fs::read(sites.path(1, "received")).unwrap() == file);

        let _clients = [
            start(&sites.client, "dmux client --multicast --service 2001:db8::1"),
            start(&behind_nat, "dmux client --multicast"),
        ];
        wait("the route of groups", || sites.client.ip("route get 239.1.2.3").ok());
        let receiver = start(&sites.client, "socat -u UDP4-RECV:5000,ip-add-membership=239.1.2.3:0.0.0.0 -");
        let long = "x".repeat(3000);
        fs::write(sites.path(1, "sent"), &long).unwrap();
        wait("a long datagram", || {
            start(&behind_nat, "socat -u - UDP4-DATAGRAM:239.1.2.3:5000,ip-multicast-ttl=32 <sent").succeeds().unwrap();
            receiver.log().contains(&long).then_some(())
        });
    });
}

#[test]
#[ignore = "long, needs nft"]
fn a_rented_machine_serves_at_its_ipv6_address() {
    inside(|| {
        let mut net = Network::new("berlin paris", "server");
        net.start("berlin", &format!("{UP} --serve-anybody"));
        net.join("paris", "site");
        serve(net.cloud.on("server"));
        net.serve("server", "0.0.0.0:53");
        net.join("server", "member --group 80/tcp --group 53/udp");
        let connections = ["2001:db8:1::2", "2001:db8:2::2"]
            .map(|to| wait(to, || connect(to).ok().filter(|(_, seen)| seen == "2001:db8:ffff::9")));
        connections.iter().for_each(|(stream, _)| assert_echoes(stream));

        let socket = UdpSocket::bind("[::]:0").unwrap();
        socket.connect("[2001:db8:2::2]:53").and(socket.set_read_timeout(Some(Duration::from_millis(200)))).unwrap();
        wait("an answer by UDP", || socket.send(b"?").and(socket.recv(&mut [0; 64])).ok());
        // The agents refuse reserved IPv4 addresses, which must not concern this client's stand-in.
        let ping = ["ping", "--protocol", "41", "--count", "1", "--service", "2001:db8:1::2"];
        wait("the router answers", || run(std::process::Command::new(DMUX).args(ping)).ok());
        net.shows("paris", "status", "all is well");
    });
}

fn example<'a>(page: &'a str, language: &str) -> &'a str {
    page.split(&format!("```{language}\n")).nth(1).unwrap().split("```").next().unwrap()
}

#[test]
#[ignore = "long, needs root and bird and ping and vtysh"]
fn frr_and_bird_get_the_prefix_while_its_family_is_healthy() {
    let _processors = reserve_processors();
    inside_as_root(|| {
        for language in ["frr", "bird"] {
            let folder = tempfile::tempdir().unwrap();
            let dir = folder.path();
            let [router, machine] = [(); 2].map(|()| NetNamespace::new().unwrap());
            cable(
                End::of(&router, "lan").address("10.0.1.254", 24).address("2001:db8:1::fe", 64).address("fe80::1", 64),
                End::of(&machine, "eth0").address("10.0.1.10", 24).via("10.0.1.254"),
            )
            .unwrap();
            let routing = manual("guide/routing.md");
            let [first, added] = [routing, manual(GUIDE)].map(|page| example(page, language));
            let _daemons = if language == "frr" {
                let profile = &first[first.find("bfd\n").unwrap()..first.find("router bgp").unwrap()];
                start_frr(&router, dir, "", &(first.replace(profile, "") + added), Some(profile)).unwrap()
            } else {
                let (kernel, channel) = added.split_once('\n').unwrap();
                vec![
                    start_bird(&router, dir, "", &(first.replace("direct;", &format!("direct; {channel}")) + kernel))
                        .unwrap(),
                ]
            };

            let dmux = |line: &str| {
                let mut command = machine.command(DMUX);
                command.args(line.split(' ')).current_dir(dir);
                command
            };
            let advice = run(&mut dmux("site new --name berlin --address 10.0.1.1 --interface eth0 --out .")).unwrap();
            let mut file = fs::File::options().append(true).open(dir.join("controller.toml")).unwrap();
            write!(
                file,
                "{}{}",
                example(routing, "toml").replace("#bfd_ms = 100", "bfd_ms = 500"),
                example(manual(GUIDE), "toml").replace("\n#", "\n")
            )
            .unwrap();
            let switch = advice
                .lines()
                .find_map(|line| line.strip_prefix("  dmux ").filter(|rest| rest.starts_with("switch")))
                .unwrap();
            let _switch = Process::spawn(dir, "switch", &dmux(switch)).unwrap();
            let mut controller =
                Process::spawn(dir, "controller", &dmux("controller --config controller.toml --bootstrap")).unwrap();
            let routes = || {
                ["route show 198.51.100.0/24", "-6 route show 2001:db8::/48"]
                    .map(|line| router.ip(line).unwrap().contains("via"))
            };
            let until =
                |what: &str, wanted| wait(&format!("{language}: {what}"), || (routes() == wanted).then_some(()));

            until("the start", [true, false]);
            run(&mut dmux("prefix create 2001:db8::/48")).unwrap();
            until("the prefix", [true, true]);
            run(router.command("ping").args(["-c", "1", "-w", "20", "2001:db8::1"])).unwrap();
            router.ip("address delete fe80::1/64 dev lan").unwrap();
            until("the loss of the IPv6 next hop", [true, false]);
            router.ip("address add fe80::1/64 dev lan nodad").unwrap();
            until("its return", [true, true]);
            run(&mut dmux("gateway drain berlin")).unwrap();
            until("a drain", [false, false]);
            run(&mut dmux("gateway undrain berlin")).unwrap();
            until("an undrain", [true, true]);

            controller.terminate().and(controller.succeeds()).and(controller.restart()).unwrap();
            wait("BGP and BFD return", || {
                assert!(language == "bird" || routes() == [true, true], "a graceful restart");
                run(&mut dmux("get announcements")).ok().filter(|shown| shown.contains("established  up"))
            });
            until("a restart", [true, true]);
            controller.signal(rustix::process::Signal::STOP).unwrap();
            until("the end of BFD", [false, false]);
        }
    });
}
