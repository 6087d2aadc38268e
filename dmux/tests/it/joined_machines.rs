//! docs/guide/start.md and the guides that follow it, and each kind of machine that joins.

use std::net::UdpSocket;

use crate::support::cloud::{Network, UP, timed};
use crate::support::namespace::{inside, ip};
use crate::support::{DMUX, Process, manual, wait};
use dmux_lab::cloud::Place;
use dmux_lab::machine::{HERE, sysctl};
use dmux_lab::network::{End, cable};

const GUIDES: [&str; 4] = ["guide/start.md", "guide/cloud-gateways.md", "guide/machines.md", "guide/phones.md"];

/// Runs the commands of a section, and returns its text.
fn follow(net: &mut Network, heading: &str) -> &'static str {
    let mut sections = GUIDES.into_iter().flat_map(|page| manual(page).split("\n## "));
    let section = sections.find(|section| section.starts_with(heading)).unwrap();
    let mut output = String::new();
    for (name, line) in section.lines().filter_map(|line| line.trim().split_once("$ ")) {
        match line.split_once("dmux ").unwrap() {
            ("sudo ", line) => net.start(name, &line.replace("TOKEN", &output)),
            (_, line) => output = net.run(name, line),
        }
    }
    section
}

fn program(net: &Network, name: &str, line: &str) -> Process {
    let mut command = net.cloud.on(name).command("env");
    Process::spawn(
        &net.cloud.dir.join(name),
        "program",
        command.args(line.split(' ')).current_dir(net.cloud.dir.join(name)),
    )
    .unwrap()
    .graceful()
}

#[test]
#[ignore = "long, needs nft and curl"]
fn the_guide_leads_from_one_machine_to_three_gateways() {
    inside(|| {
        let mut net = Network::new("berlin paris oslo", "laptop server");
        net.sh("server", "head -c 3000000 /dev/urandom >file");
        let web = program(&net, "server", "python3 -m http.server 80");
        follow(&mut net, "The first client");
        net.has_ipv6("laptop");
        follow(&mut net, "A server at home");
        follow(&mut net, "More gateways");
        let knows_oslo = || net.sh("laptop", "cat $(find . -name network.json)").contains("oslo").then_some(());
        timed("an idle machine learns of new sites", || wait("the laptop knows oslo", knows_oslo));
        for n in 1..=3 {
            net.sh("laptop", &format!("curl -sS --noproxy '*' -m 10 --retry 5 --retry-all-errors -O 203.0.113.{n}/file; cmp file ../server/file"));
        }
        // A new member gets its first visitors by translation, and sees their addresses only once it is direct.
        wait("the server sees the laptop's address", || {
            net.sh("laptop", "curl -sS --noproxy '*' -m 10 --retry 5 --retry-all-errors -I 203.0.113.1/file");
            web.log().contains("203.0.113.4 - ").then_some(())
        });
        net.shows("oslo", "get certificates", "member ");
        net.shows("oslo", "status", "all is well");

        net.start("paris", "up --ipv6");
        net.shows("oslo", "status", "2 routers");
        net.process("berlin").kill();
        timed("to another gateway and router", || net.has_ipv6("laptop"));
        net.start("berlin", "up");
        // The next steps need a quorum, for which `up` does not wait.
        net.shows("berlin", "status", "3 of 3 answer; leader: ");
        follow(&mut net, "Tokens and machines");
        net.misses("laptop", "[2001:db8:ffff::9]:7");
        wait("the laptop names the cause", || net.process("laptop").log().contains("removed").then_some(()));
        net.shows("berlin", "status", "all is well");
        follow(&mut net, "Remove a gateway");
        net.shows("berlin", "status", "2 of 2");
    });
}

#[test]
#[ignore = "needs nft and curl and root"]
fn busy_flows_take_the_kernel_path_also_after_the_cable_is_set_down_or_deleted() {
    dmux_lab::testing::inside_as_root(|| {
        let mut net = Network::new("berlin", "laptop");
        net.start("berlin", UP);
        net.sh("berlin", r#"sed -i 's/^switch = ./&"--metrics", "127.0.0.1:9100", /' dmux/machine/options.toml"#);
        net.join("laptop", "client");
        let in_kernel = || {
            let metrics = net.sh("berlin", "curl -s --noproxy '*' 127.0.0.1:9100/metrics || true");
            metrics.lines().find_map(|line| line.strip_prefix("dmux_kernel_packets_total ")?.parse::<u64>().ok())
        };

        for fault in ["true", "ip link set dmux-cable down", "ip link delete dmux-cable"] {
            net.sh("berlin", fault);
            let before = wait("the switch has metrics", in_kernel);
            wait("packets take the kernel path", || {
                (0..100).for_each(|_| net.has_ipv6("laptop"));
                in_kernel().filter(|packets| *packets > before + 100)
            });
        }
    });
}

#[test]
#[ignore = "needs nft and ping and root and wg and wireguard-go"]
fn stock_wireguard_reaches_a_server_at_home() {
    inside(|| {
        let mut net = Network::new("berlin", "server phone");
        net.start("berlin", UP);
        let peer = follow(&mut net, "Phones").split("```").nth(1).unwrap().trim_start_matches("ini");
        let [server, phone] = ["server", "phone"].map(|name| net.sh(name, "wg genkey | tee key | wg pubkey"));
        let ends = [
            ("server", 1, format!("ListenPort = 51820\n[Peer]\nPublicKey = {phone}AllowedIPs = 10.9.0.2")),
            ("phone", 2, peer.replace("SERVER", &server)),
        ];
        let _running = ends.map(|(name, n, settings)| {
            // All namespaces share the folder of its sockets.
            let device = format!("{name}{}", std::process::id());
            let running = program(&net, name, &format!("wireguard-go -f {device}"));
            wait("WireGuard runs", || net.sh(name, "wg show interfaces").contains(&device).then_some(()));
            net.sh(
                name,
                &format!("echo \"[Interface]\nPrivateKey = $(cat key)\n{settings}\" >conf; wg setconf {device} conf"),
            );
            net.sh(name, &format!("ip link set {device} up mtu 1320; ip address add 10.9.0.{n}/24 dev {device}"));
            running
        });
        net.serve("server", "10.9.0.1:7");
        assert_eq!(net.reaches("phone", "10.9.0.1:7"), "10.9.0.2");
        net.sh("phone", "ping -c 1 -W 10 -s 1292 10.9.0.1");
    });
}

#[test]
#[ignore = "needs nft"]
fn a_group_has_a_range_of_ports_and_filters() {
    inside(|| {
        let mut net = Network::new("berlin", "server friend stranger");
        net.start("berlin", UP);
        net.start(
            "server",
            &format!("join {} -- --direct", net.run("berlin", "invite member --group 5000-5009/udp --group 53/udp")),
        );
        net.shows("server", "status", "start the server, and let it listen on 198.51.100.3:53");
        let on_all_addresses = net.cloud.on("server").run(|| UdpSocket::bind("0.0.0.0:53")).unwrap().unwrap();
        net.shows("server", "status", "the server of 53/udp listens on all addresses");
        drop(on_all_addresses);

        for port in [5000, 5007, 53] {
            net.serve("server", &format!("198.51.100.3:{port}"));
            assert_eq!(net.reaches("stranger", &format!("203.0.113.1:{port}")), "203.0.113.4");
        }
        net.serve("berlin", "0.0.0.0:7007");
        let token = net.run("berlin", "invite member --group 7/udp");
        net.refuses("berlin", &format!("join {token}"), "--port");
        net.start("berlin", &format!("join {token} --port 7007"));
        net.reaches("stranger", "203.0.113.1:7");

        let unfiltered = net.run("berlin", "export");
        for line in manual("guide/groups.md").lines().filter(|line| line.starts_with("    berlin$ dmux filter")) {
            net.run("berlin", &line.replace("berlin$ dmux ", "").replace("web", "udp-5000"));
        }
        let filtered = net.run("berlin", "export");
        net.misses("stranger", "203.0.113.1:5007");
        net.reaches("stranger", "203.0.113.1:53");
        net.reaches("friend", "203.0.113.1:5007");
        net.shows("berlin", "explain --group udp-5000 --client 203.0.113.4", "0.0.0.0/0 denies");
        wait("both filters have counted packets", || {
            net.misses("stranger", "203.0.113.1:5007");
            net.reaches("friend", "203.0.113.1:5007");
            let filters = net.run("berlin", "get filters");
            assert_eq!(filters.lines().count(), 3, "{filters}");
            filters.lines().all(|line| !line.trim().ends_with(" 0")).then_some(())
        });
        for settings in [filtered.replace("5009", "5008"), unfiltered, filtered] {
            std::fs::write(net.cloud.dir.join("settings"), &settings).unwrap();
            net.run("berlin", "apply --prune -f ../settings");
            assert_eq!(net.run("berlin", "export"), settings);
        }
        net.refuses("berlin", "group create 5003/udp --name inside", "5000");
        net.refuses("berlin", "group create 4000-6000/udp --name around", "5000");
        assert!(!net.run("berlin", "get groups").contains("around"));

        net.join("friend", "client");
        net.has_ipv6("friend");
        net.run("berlin", "filter deny 198.19.0.3 --protocol 41");
        net.misses("friend", "[2001:db8:ffff::9]:7");
        net.run("berlin", "filter remove 198.19.0.3 --protocol 41");
        net.has_ipv6("friend");
    });
}

#[test]
#[ignore = "needs nft and socat"]
fn routers_of_i3_and_multicast_behind_a_nat_serve_only_joined_clients_also_without_a_quorum() {
    inside(|| {
        let mut net = Network::new("berlin paris", "router laptop desk stranger");
        net.start("berlin", UP);
        net.join("router", "router --protocol 256 --protocol 257");
        ["laptop", "desk"].iter().for_each(|name| net.join(name, "client"));
        net.shows("berlin", "status", "3 routers");
        net.join("paris", "site");
        net.shows("paris", "status", "all is well");
        net.process("paris").kill();
        net.shows("berlin", "status", "no quorum");

        let strangers = ["i3 listen", "client --multicast"]
            .map(|line| net.spawn("stranger", &format!("{line} --service 203.0.113.1")));
        let ticket =
            |listener: &Process| Some(listener.log().split_once("dmux i3 connect ")?.1.lines().next()?.to_owned());
        let listener = net.spawn("laptop", "i3 listen");
        net.sh(
            "desk",
            &format!("echo greeting | timeout 60 {DMUX} i3 connect --dir . {}", wait("a ticket", || ticket(&listener))),
        );
        wait("the text arrives", || listener.log().contains("greeting").then_some(()));

        let _clients = ["laptop", "desk"].map(|name| net.spawn(name, "client --multicast"));
        let receivers = ["laptop", "stranger"].map(|name| {
            wait("the route", || net.sh(name, "ip route").contains("dmux-multicast").then_some(()));
            program(&net, name, "socat -u UDP4-RECV:5000,ip-add-membership=239.1.2.3:0.0.0.0 -")
        });
        wait("datagrams arrive", || {
            net.sh("desk", "echo hello | socat -u - UDP4-DATAGRAM:239.1.2.3:5000,ip-multicast-ttl=32");
            (receivers[0].log().matches("hello").count() > 20).then_some(())
        });
        assert_eq!((receivers[1].log(), ticket(&strangers[0])), (String::new(), None));
    });
}

#[test]
#[ignore = "needs nft"]
fn a_revocation_ends_the_streams_of_an_operator_and_the_calls_of_a_controller() {
    inside(|| {
        let mut net = Network::new("berlin paris oslo", "desk");
        net.start("berlin", UP);
        ["paris", "oslo"].iter().for_each(|name| net.join(name, "site"));
        net.run("desk", &format!("join --name desk {}", net.run("berlin", "invite operator --role operate")));
        net.shows("desk", "status", "all is well");
        net.refuses("desk", "invite site", "admin");
        net.shows("berlin", "get certificates", "operator desk");

        let mut watch = net.spawn("desk", "watch");
        wait("the stream is open", || watch.log().contains('\n').then_some(()));
        net.run("paris", "revoke --machine desk");
        timed("a stream ends", || assert!(!watch.succeeds().unwrap()));
        net.refuses("desk", "get routers", "revoked");

        net.run("oslo", "metanet create 42 --admit-up-to 1M --name before");
        net.run("paris", "revoke --machine oslo");
        wait("oslo can change nothing", || {
            dmux_lab::run(&mut net.cloud.dmux("oslo", "metanet create 42 --admit-up-to 1M --name after")).err()
        });
        let mut numbers = 100..;
        wait("oslo gets no changes", || {
            let number = numbers.next()?;
            net.run("paris", &format!("metanet create {number} --admit-up-to 1M --name secret{number}"));
            std::thread::sleep(std::time::Duration::from_secs(1));
            let copies = |site| net.sh(site, &format!("grep -rls secret{number} . || true"));
            (copies("oslo").is_empty() && !copies("berlin").is_empty()).then_some(())
        });
        net.refuses("paris", "revoke --machine paris", "quorum");
        net.run("berlin", "node remove oslo");
        net.run("berlin", "gateway remove oslo");
        net.refuses("berlin", "revoke --machine paris", "node remove");
        net.refuses("paris", "revoke --machine berlin", "node remove");
        net.run("paris", "metanet create 43 --admit-up-to 1M --name last");
    });
}

#[test]
#[ignore = "long, needs nft"]
fn a_site_later_gets_bgp_and_an_access_lan() {
    inside(|| {
        let mut net = Network::new("", "");
        for (name, place) in [("berlin", Place::Open), ("server", Place::Home), ("desk", Place::Home)] {
            net.cloud.add(name, place).unwrap();
        }
        let mac = crate::support::host_mac(1);
        cable(End::of(net.cloud.on("berlin"), "eth1"), End::of(net.cloud.on("desk"), "eth1").mac(mac)).unwrap();
        net.start("berlin", "up --ipv6 2001:db8:7::/48 --allow-prefix 2001:db8:7::1/128");
        net.serve("server", "0.0.0.0:7");
        net.join("server", "member --group 7/udp");
        net.reaches("desk", "203.0.113.1:7");
        net.run("berlin", "down");
        net.process("berlin").succeeds().unwrap();

        let file = net.cloud.dir.join("berlin/dmux/controller.toml");
        let before = std::fs::read_to_string(&file).unwrap();
        let added = "
        [[site.ports]]\n number = 1\n role = 'wan'\n mac = '02:00:00:00:07:01'
        [[site.ports]]\n number = 2\n role = 'access'\n mac = '02:00:00:00:07:02'
        [[site.access_links]]\n name = 'lan'\n ports = [2]\n provisioned_vid = 100\n multipoint_vid = 200\n pcp = 5\n queue = 7
        [site.next_hops.upstream]\n port = 1\n address = '203.0.113.254'\n mtu = 1500
        [announce]\n as = 64512\n neighbours = [{ address = '203.0.113.254', as = 65001 }]";
        let moved = before
            .replace("198.19.128.1", "203.0.113.101")
            .replace("agent\"]\nprefix = \"0.", "upstream\"]\nprefix = \"0.");
        std::fs::write(file, moved + added).unwrap();
        net.sh(
            "berlin",
            r#"sed -i 's/^switch = ./&"--port", "1@eth0", "--port", "2@eth1", /' dmux/machine/options.toml"#,
        );
        sysctl(HERE, "ipv4/ip_forward", "1").unwrap();
        crate::support::bgp::start_router(([0; 4], 179).into(), &[[203, 0, 113, 1].into()], |routes| {
            for (prefix, route) in routes.values().flatten() {
                ip(&format!("route replace {prefix} via {}", route.next_hop));
            }
        });
        net.start("berlin", "up");
        assert_eq!(net.reaches("desk", "198.51.100.3:7"), "203.0.113.101");

        net.run("berlin", "access-link create lan --gateway berlin --capacity 100M --authenticate");
        net.run("berlin", "metanet create 41 --name video --admit-up-to 50M");
        net.start(
            "desk",
            &format!("join {} -- --connect 41@20M", net.run("berlin", &format!("invite endpoint --mac {mac}"))),
        );
        net.shows("berlin", "get metalinks", "20 Mbit/s");
        net.shows("berlin", "get certificates", "endpoint desk");
        net.join("desk", "client");
        net.serve("berlin", "[2001:db8:7::1]:7");
        assert!(net.reaches("desk", "[2001:db8:7::1]:7").starts_with("2001:db8:7:"));

        let paris = net.cloud.add("paris", Place::Rented).unwrap();
        net.cloud.add("visitor", Place::Home).unwrap();
        net.join("paris", "site");
        net.reaches("visitor", &format!("{paris}:7"));
        net.reaches("visitor", "198.51.100.3:7");
    });
}
