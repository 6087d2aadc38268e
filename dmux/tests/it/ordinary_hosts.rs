//! dmux beside what else a host does, and commands that are given a second time.

use dmux_lab::cloud::{PRIVATE, Place};
use dmux_lab::machine::nft;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};

use crate::support::cloud::{Network, UP, Visit, serve_tcp};
use crate::support::namespace::{inside, inside_as_root};
use crate::support::{DMUX, Process, wait};

const UP_WITHOUT_IPV6: &str = "up --address 203.0.113.1";

fn wait_until_seen_as(net: &Network, visitor: &str, to: &str, address: &str) {
    wait("the server sees its visitor", || (net.visits(visitor, to) == address).then_some(()));
}

#[test]
#[ignore = "needs nft"]
fn a_server_at_another_port_sees_its_visitors_also_on_the_gateway() {
    inside(|| {
        let mut net = Network::new("berlin visitor", "server");
        net.cloud.machines["berlin"]
            .nat
            .as_ref()
            .unwrap()
            .ip("route add 2001:db8:2::/64 via 2001:db8:ffff::1:2")
            .unwrap();
        net.cloud.machines["visitor"]
            .nat
            .as_ref()
            .unwrap()
            .ip("route add 2001:db8:1::/64 via 2001:db8:ffff::1:1")
            .unwrap();
        net.serve_tcp("server", "[::]:22");
        net.serve_tcp("berlin", "[::]:8080");
        net.start("berlin", UP);
        net.refuses("berlin", "invite member --group 22/tcp", "--port 22");

        for (name, group, port) in [("server", 2222, 22), ("berlin", 80, 8080)] {
            let token = net.run("berlin", &format!("invite member --group {group}/tcp"));
            net.start(name, &format!("join {token} --port {port}"));
            wait_until_seen_as(&net, "visitor", &format!("203.0.113.1:{group}"), "203.0.113.2");
            wait_until_seen_as(&net, "visitor", &format!("[2001:db8:1::2]:{group}"), "2001:db8:2::2");
        }
    });
}

#[test]
#[ignore = "needs nft"]
fn a_second_command_does_what_it_says_or_refuses() {
    inside(|| {
        let mut net = Network::new("berlin", "server");
        net.serve_tcp("server", "0.0.0.0:25565");
        net.start("berlin", &format!("{UP} --serve-anybody --allow-prefix fd00:db8::/64"));
        net.join("server", "member --group 25565/tcp");

        net.shows("berlin", "status", "serves anybody");
        net.shows("berlin", "status", "IPv6 clients reach fd00:db8::/64");
        net.run("berlin", "up --only-joined --internet-only --certificate-lifetime 1h");
        wait("the notes are gone", || {
            let status = net.output("berlin", "status");
            (status.contains("all is well") && !status.contains("note")).then_some(())
        });
        assert!(net.sh("berlin", "cat dmux/controller.toml").contains("certificate_lifetime_s = 3600\n"));

        net.run("berlin", "up --name berlin --prefix 198.51.100.0/24");
        net.refuses("berlin", "up --name paris", "keeps its name");
        net.refuses("berlin", "up --prefix 192.0.2.0/24", "only for a new network");
        net.refuses("server", "up --certificate-lifetime 1h", "no gateway");
        net.refuses("berlin", "invite member --group 10000-11000/udp", "fewer ports");
        net.refuses("berlin", "invite member --group 25565-25570/tcp", "its last port is 25565");

        let token = net.run("berlin", "invite router --provider 7");
        net.refuses("server", &format!("join --name other {token}"), "keeps its name");
        net.refuses("berlin", &format!("join {token}"), "for provider 2");
        net.visits("berlin", &format!("{PRIVATE}:25565"));
    });
}

#[test]
#[ignore = "long, needs nft"]
fn ipv6_that_a_gateway_gets_later_is_used() {
    inside(|| {
        let mut net = Network::new("", "");
        net.cloud.add("berlin", Place::Open).unwrap();
        net.cloud.add("server", Place::Home).unwrap();
        net.serve_tcp("server", "[::]:80");
        net.start("berlin", "up");
        net.join("server", "member --group 80/tcp");

        net.sh(
            "berlin",
            "ip address add 2001:db8:ffff::1/64 dev eth0 nodad; ip route add default via 2001:db8:ffff::9",
        );
        net.shows("berlin", "status", "has IPv6 now");
        net.run("berlin", "up");
        wait("an IPv6 visitor", || Visit::from_here("[2001:db8:ffff::1]:80"));
    });
}

#[test]
#[ignore = "needs nft"]
fn the_ports_open_at_the_address_to_which_a_floating_one_is_translated() {
    inside(|| {
        let mut net = Network::new("berlin", "server visitor");
        net.sh("berlin", "ip address add 10.0.0.5/24 dev eth0");
        let provider = net.cloud.machines["berlin"].nat.as_ref().unwrap();
        provider.ip("address add 203.0.113.50/24 dev eth0").unwrap();
        let rules = "insert rule ip cloud in ip daddr 203.0.113.50 dnat to 10.0.0.5; flush chain ip cloud through";
        nft(Some(provider), rules).unwrap();

        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", "up --address 203.0.113.50");
        net.join("server", "member --group 80/tcp");
        net.visits("visitor", "203.0.113.50:80");
    });
}

#[test]
#[ignore = "needs nft"]
fn a_server_works_beside_a_vpn_that_starts_before_or_after_it() {
    // As wg-quick: all packets go into the VPN, except those to the LAN. The gateway is excluded, as the guide says.
    const VPN: &str = "ip route replace blackhole default table 51820; ip route replace throw 203.0.113.1 table 51820
        ip rule add not fwmark 51820 table 51820; ip rule add table main suppress_prefixlength 0";

    inside(|| {
        let mut net = Network::new("berlin", "early late visitor");
        net.start("berlin", UP_WITHOUT_IPV6);
        net.serve_tcp("early", "0.0.0.0:80");
        net.serve_tcp("late", "0.0.0.0:81");

        net.sh("early", VPN);
        net.join("early", "member --group 80/tcp");
        net.join("late", "member --group 81/tcp");
        net.sh("late", VPN);
        for port in [80, 81] {
            wait_until_seen_as(&net, "visitor", &format!("203.0.113.1:{port}"), "203.0.113.4");
        }
    });
}

/// A container in Docker's default network.
fn container(host: &NetNamespace, address: &str) -> NetNamespace {
    let container = NetNamespace::new().unwrap();
    let inner = End::of(&container, "eth0").address(address, 16).via("172.17.0.1");
    cable(End::of(host, "docker0").address("172.17.0.1", 16), inner).unwrap();
    dmux_lab::network::forward_ipv4(host).unwrap();
    container
}

#[test]
#[ignore = "needs nft"]
fn a_container_on_the_gateway_reaches_one_at_home_in_the_same_private_network() {
    inside(|| {
        let mut net = Network::new("berlin", "server");
        let proxy = container(net.cloud.on("berlin"), "172.17.0.7");
        let web = container(net.cloud.on("server"), "172.17.0.2");
        serve_tcp(&web, "0.0.0.0:8080");
        net.sh(
            "server",
            "nft 'table ip docker {
                chain published { tcp dport 80 dnat to 172.17.0.2:8080; }
                chain in { type nat hook prerouting priority -100; fib daddr type local jump published; }
                chain own { type nat hook output priority -100; fib daddr type local jump published; }
                chain out { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 oifname != docker0 masquerade; }
            }'",
        );
        net.start("berlin", UP_WITHOUT_IPV6);
        net.join("server", "member --group 80/tcp");

        wait("the container is served directly", || {
            let visit = Visit::begin(&proxy, &format!("{PRIVATE}:80"))?;
            (visit.seen_as == "172.17.0.1").then_some(())
        });
    });
}

#[test]
#[ignore = "needs nft"]
fn a_saved_firewall_loads_at_the_next_boot_and_dmux_starts_beside_it() {
    const OWNERS_RULES: &str = "nft 'table inet filter { chain input { type filter hook input priority 0; policy drop
        iif lo accept; ct state established,related accept; ip saddr 192.0.2.7 tcp dport 80 accept; }; }'";

    inside(|| {
        let mut net = Network::new("berlin", "server laptop");
        net.serve_tcp("server", "0.0.0.0:80");
        net.sh("server", &format!("echo 1 >/proc/sys/net/ipv4/ip_forward; {OWNERS_RULES}"));
        net.start("berlin", UP);
        net.join("server", "member --group 80/tcp");
        net.join("laptop", "client");
        net.shows("server", "status", "opens port 80 only for some sources");

        for name in ["server", "laptop", "berlin"] {
            net.sh(name, "nft list ruleset >saved.nft");
            net.run(name, "down");
            net.process(name).succeeds().unwrap();
            net.sh(name, "nft flush ruleset; nft -f saved.nft");
        }
        for name in ["berlin", "server", "laptop"] {
            net.start(name, "up");
        }
        net.visits("laptop", "203.0.113.1:80");
        net.has_ipv6("laptop");
    });
}

#[test]
#[ignore = "long, needs nft and root"]
fn a_server_with_a_read_only_etc_starts_and_renews_its_certificate() {
    inside_as_root(|| {
        let mut net = Network::new("berlin", "server visitor");
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", &format!("{UP_WITHOUT_IPV6} --certificate-lifetime 1m"));
        net.join("server", "member --group 80/tcp");
        net.run("server", "down");
        net.process("server").succeeds().unwrap();

        // The machine's own /run is the directory `run`.
        let home = net.cloud.dir.join("server");
        let script = format!(
            "mkdir run; mount --bind run /run; mount --bind -o ro dmux dmux; export DMUX_DIR=$PWD/dmux
             '{DMUX}' leave || true; exec '{DMUX}' up --foreground"
        );
        let mut command = net.cloud.on("server").command("unshare");
        let agent =
            Process::spawn(&home, "agent", command.args(["--mount", "sh", "-ec", &script]).current_dir(&home)).unwrap();

        wait("the server is up", || agent.log().contains("visitors reach the server").then_some(()));
        assert!(agent.log().contains("is read-only, or was so"), "`leave` is refused");
        wait("the copy has a new certificate", || {
            let answer = net.sh("server", "cmp -s dmux/machine/machine.crt run/dmux-agent/*/machine.crt || echo $?");
            (answer.trim() == "1").then_some(())
        });
        net.visits("visitor", "203.0.113.1:80");
    });
}

#[test]
#[ignore = "needs nft"]
fn the_directory_of_a_gateway_may_be_a_link_and_leaves_no_key_behind() {
    inside(|| {
        let mut net = Network::new("berlin", "laptop");
        net.start("berlin", UP);
        net.run("berlin", "down");
        net.process("berlin").succeeds().unwrap();

        net.sh("berlin", "mv dmux/machine writable; ln -s $PWD/writable dmux/machine");
        net.start("berlin", "up");
        net.join("laptop", "client");

        net.run("berlin", "leave --force");
        net.process("berlin").succeeds().unwrap();
        assert_eq!(net.sh("berlin", "find . -name '*.key'"), "");
    });
}
