//! Daemons and sites that an operator has set up by hand, without BGP and behind NATs.

use dmux_lab::cloud::{INTERNET_V6, Place};
use dmux_lab::machine::{HERE, sysctl};

use crate::support::cloud::{Network, UP, timed};
use crate::support::namespace::{inside, ip};
use crate::support::sites::CONTROLLER;
use crate::support::{Process, wait};

const SWITCH: &str = "switch --port 1@eth0";
const GROUP: &str = "198.51.100.20:7";
const PING: &str = "ping --protocol 41 --count 1";

fn authorities(net: &Network, at: &str) {
    net.run(at, "ca init --out ../authority --name network");
    net.run(at, "ca provider --ca ../authority --id 7 --protocol 41 --name provider --out ../provider");
}

/// Gateways on the Internet's LAN, of which the first answers ARP for the prefix. Each has a switch and a controller.
fn sites<const N: usize>(net: &mut Network, names: [&str; N]) -> [[Process; 2]; N] {
    let hosts = names.map(|name| net.cloud.add(name, Place::Open).unwrap());
    sysctl(HERE, "ipv4/ip_forward", "1").unwrap();
    for interface in ["all", "internet"] {
        sysctl(HERE, &format!("ipv4/conf/{interface}/send_redirects"), "0").unwrap();
    }
    ip("route add 198.51.100.0/24 dev internet");
    authorities(net, names[0]);
    net.run(names[0], "ca init --out ../controllers --name controllers");
    let all = (1..).zip(hosts).map(|(id, host)| format!("{id}={host}:51720")).collect::<Vec<_>>().join(",");
    let running = std::array::from_fn(|n| {
        let (id, name) = (n + 1, names[n]);
        net.sh(name, "mkdir -p dmux/authority; cp ../authority/ca.crt dmux/authority");
        net.run(name, &format!("ca controller --ca ../controllers --name {name} --host {} --out own", hosts[n]));
        net.sh(
            name,
            &format!("ip address add 2001:db8:ffff::1{id}/64 dev eth0 nodad; ip route add default via {INTERNET_V6}"),
        );
        net.run(name, &format!("site new --id {id} --name {name} --address 203.0.113.10{id} --ipv6-address 2001:db8:ffff::10{id} --interface eth0 --credentials own --controller {all} --out dmux"));
        net.sh(name, "printf '[site]\\narp_gateways = [1, 2, 3]\\n' >>dmux/controller.toml");
        [SWITCH, CONTROLLER].map(|line| net.spawn(name, line))
    });
    net.shows(names[0], "status", "all is well");
    running
}

/// The gateway that the server sees, for a request of the router itself.
fn ask_over_ipv6() -> Option<String> {
    let socket = std::net::UdpSocket::bind("[::]:0").unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_millis(100))).unwrap();
    socket.send_to(b"?", "[2001:db8:a::20]:7").ok()?;
    let mut answer = [0; 64];
    let length = socket.recv(&mut answer).ok()?;
    String::from_utf8(answer[..length].to_vec()).ok()
}

#[test]
#[ignore = "long, needs nft"]
fn another_gateway_of_a_lan_takes_over_in_both_families() {
    inside(|| {
        let mut net = Network::new("", "laptop");
        let _sites = sites(&mut net, ["berlin", "paris", "oslo"]);
        let server = net.cloud.add("server", Place::Open).unwrap();
        net.serve("server", "0.0.0.0:7");
        net.run("oslo", "prefix create 2001:db8:a::/48");
        net.run("oslo", &format!("group create {GROUP}/udp --name echo --ipv6 2001:db8:a::20"));
        ip("route add 2001:db8:a::/48 dev internet");
        net.run(
            "server",
            &format!("ca member --ca ../authority --group {GROUP}/udp --address {server} --name s --out s"),
        );
        let _member = net.spawn("server", &format!("member --group {GROUP}/udp --server {server}:7 --credentials s --registration 203.0.113.101,203.0.113.102,203.0.113.103"));
        let served_by = |id| {
            // The router never asks again, so only an announcement changes its entry.
            ip("ntable change name arp_cache dev internet base_reachable 900000 delay_probe 900000");
            ip("ntable change name ndisc_cache dev internet base_reachable 900000 delay_probe 900000");
            let gateway = format!("203.0.113.10{id}");
            wait("the gateway serves", || (net.reaches("laptop", GROUP) == gateway).then_some(()));
            wait("the gateway serves over IPv6", || (ask_over_ipv6()? == gateway).then_some(()));
        };
        served_by(1);

        ip("link set berlin nomaster");
        timed("the second takes over", || served_by(2));
        ip("link set paris nomaster");
        timed("the third takes over, without a quorum", || served_by(3));
        ["berlin", "paris"].iter().for_each(|name| drop(ip(&format!("link set {name} master internet"))));
        served_by(1);
        net.shows("berlin", "gateway drain berlin", "drained");
        served_by(2);
    });
}

#[test]
#[ignore = "long, needs nft"]
fn a_site_made_by_hand_serves_machines_behind_both_kinds_of_nat() {
    inside(|| {
        let mut net = Network::new("rented", "server laptop");
        let first = sites(&mut net, ["berlin"]);
        net.serve("rented", "0.0.0.0:7");
        net.serve("server", "10.0.0.2:7");
        net.run("berlin", &format!("group create {GROUP}/udp --name echo"));
        let by_hand = |net: &Network, name, address, more| {
            net.run(
                name,
                &format!("ca member --ca ../authority --group {GROUP}/udp --address {address} --name s --out s"),
            );
            net.run(name, &format!("ca router --ca ../provider --address {address} --name r --out r"));
            [
                format!("member --group {GROUP}/udp --server {address}:7 --credentials s"),
                format!("router --protocol 41 --provider 7 --address {address} --credentials r --echo"),
            ]
            .map(|line| net.spawn(name, &format!("{line} {more}")))
        };
        for refused in by_hand(&net, "server", "10.0.0.2", "") {
            wait("the refusal has its cause", || refused.log().contains("NAT").then_some(()));
        }
        let _daemons = by_hand(&net, "rented", "203.0.113.1", "--local-address 10.0.0.2");
        net.reaches("laptop", GROUP);

        net.refuses("berlin", "invite client", "dmux up");
        let port = net.run("berlin", "up --foreground").split('\'').nth(1).unwrap().to_owned();
        drop(first);
        let _site = [&format!("{SWITCH} --port {port}"), CONTROLLER].map(|line| net.spawn("berlin", line));
        net.start("berlin", "up");
        net.start(
            "server",
            &format!("join {} -- --direct", net.run("berlin", "invite member --group 198.51.100.21:7/udp")),
        );
        net.serve("server", "198.51.100.21:7");
        assert_eq!(net.reaches("laptop", "198.51.100.21:7"), "203.0.113.3");
        net.reaches("laptop", GROUP);
        net.shows("laptop", PING, "1 answered");

        assert!(net.run("berlin", "down").contains("switch and controller are configured by hand"));
    });
}

#[test]
#[ignore = "long, needs nft"]
fn a_client_and_a_router_move_between_the_addresses_of_gateways() {
    inside(|| {
        let mut net = Network::new("berlin paris oslo router", "laptop");
        net.start("berlin", UP);
        authorities(&net, "router");
        ["paris", "oslo"].iter().for_each(|name| net.join(name, "site"));
        net.sh(
            "router",
            "tee -a ../*/dmux/authority/ca.crt <../authority/ca.crt; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding",
        );
        net.run("router", "ca router --ca ../provider --address 203.0.113.4 --name r --out r");
        let all = "203.0.113.1,203.0.113.2,203.0.113.3";
        let identity = "--protocol 41 --provider 7 --address 203.0.113.4 --local-address 10.0.0.2 --credentials r";
        let _router =
            net.spawn("router", &format!("router {identity} --tun v6 --prefix 2001:db8:7::/48 --registration {all}"));
        let _client = net.spawn("laptop", &format!("client --provider 7 --service {all}"));
        let far = "[2001:db8:7::1]:7";
        net.serve("router", far);
        let address = net.reaches("laptop", far);
        for name in ["berlin", "paris", "oslo"] {
            net.shows(name, "status", "all is well");
            ip(&format!("link set {name} nomaster"));
            assert_eq!(timed("a move", || net.reaches("laptop", far)), address);
            net.shows(if name == "oslo" { "paris" } else { "oslo" }, "status", "problem");
            ip(&format!("link set {name} master internet"));
        }
    });
}
