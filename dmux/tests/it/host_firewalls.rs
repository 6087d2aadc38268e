//! Gateways, servers and clients behind the firewalls that hosts have, and servers in containers.

use dmux_lab::Process;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_lab::testing::inside_as_root;

use crate::support::cloud::{Network, UP, Visit, serve_tcp};
use crate::support::namespace::inside;
use crate::support::wait;

const GUARDED: [&str; 3] = ["berlin", "server", "laptop"];
const VISITOR: &str = "203.0.113.4";

fn network() -> Network {
    Network::new("berlin", "server laptop visitor other")
}

/// Starts dmux behind the firewalls, and follows only what it prints. `as_owner` runs a firewall's command on a machine.
fn serve_behind(net: &mut Network, as_owner: &dyn Fn(&Network, &str, &str)) {
    net.start("berlin", UP);
    let said = net.run("berlin", "up");
    let printed = said.lines().skip_while(|line| !line.contains("firewall of its own")).skip(1).take(2);
    let commands: Vec<_> = printed.map(str::trim).collect();
    assert_eq!(commands.len(), 2, "{said}");
    for command in &commands {
        as_owner(net, "berlin", command);
    }
    // The group's port is the owner's business, too.
    as_owner(net, "berlin", &commands[1].replace("51711", "80"));

    net.serve_tcp("server", "[::]:80");
    net.serve_tcp("server", "[::]:22");
    net.join("server", "member --group 80/tcp");
    net.join("laptop", "client");
    check_services(net);
    net.visits("other", "203.0.113.1:80");
}

fn check_services(net: &Network) {
    net.has_ipv6("laptop");
    wait("the server sees its visitor", || (net.visits("visitor", "203.0.113.1:80") == VISITOR).then_some(()));
    net.visits("laptop", "203.0.113.1:80");
    for name in GUARDED {
        net.shows(name, "status", "all is well");
    }

    // The rest of the firewall is as closed as it was.
    let router = net.cloud.machines["server"].nat.as_ref().unwrap();
    assert!(Visit::begin(router, "10.0.0.2:22").is_none());
}

fn check_down_leaves_no_rule(net: &mut Network) {
    // This agent cannot remove its rules itself.
    net.process("server").kill();
    for name in GUARDED {
        assert!(net.sh(name, "nft list ruleset").contains("dmux: from dmux-agent"));
        net.run(name, "down");
        wait("the rules are gone", || (!net.sh(name, "nft list ruleset").contains("dmux: ")).then_some(()));
    }
}

#[test]
#[ignore = "needs nft and ufw and root"]
fn ufw_passes_dmux_and_keeps_the_owners_bans() {
    // Each machine has its own copy of ufw's files.
    fn ufw(net: &Network, name: &str, command: &str) {
        let own_files =
            "mount --bind ufw /etc/ufw; mount --bind ufw/default /etc/default/ufw; mount -t tmpfs none /run";
        net.sh(name, &format!("unshare --mount sh -ec '{own_files}; {command}'"));
    }

    inside_as_root(|| {
        let mut net = network();
        for name in GUARDED {
            net.sh(name, "cp -r /etc/ufw ufw; sed '/^IPT_SYSCTL\\|^IPT_MODULES/d' /etc/default/ufw >ufw/default");
            ufw(&net, name, "ufw --force enable");
        }
        serve_behind(&mut net, &ufw);

        ufw(&net, "server", "ufw deny from 203.0.113.5; ufw default reject incoming; ufw reload; iptables -S");
        check_services(&net);
        assert!(Visit::begin(net.cloud.on("other"), "203.0.113.1:80").is_none());
        check_down_leaves_no_rule(&mut net);
    });
}

#[test]
#[ignore = "needs nft and firewalld and dbus-daemon and root"]
fn firewalld_passes_dmux_and_keeps_the_owners_bans() {
    const BUS: &str = r#"<busconfig><listen>unix:path=bus</listen><policy context="default"><allow user="*"/><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"#;
    const ENVIRONMENT: &str = "export DBUS_SYSTEM_BUS_ADDRESS=unix:path=$PWD/bus";

    fn firewall_cmd(net: &Network, name: &str, command: &str) {
        net.sh(name, &format!("{ENVIRONMENT}; {command}"));
    }

    fn start(net: &Network, name: &str, log: &str, script: &str) -> Process {
        let dir = net.cloud.dir.join(name);
        Process::spawn(&dir, log, net.cloud.on(name).command("sh").args(["-ec", script]).current_dir(&dir)).unwrap()
    }

    inside_as_root(|| {
        let mut net = network();
        // Of several firewalld that make this directory at the same time, all but one fail.
        std::fs::create_dir_all("/run/firewalld").unwrap();
        let mut daemons = Vec::new();
        for name in GUARDED {
            net.sh(name, &format!("echo '{BUS}' >bus.conf; cp -r /etc/firewalld firewalld"));
            daemons.push(start(&net, name, "bus", "exec dbus-daemon --config-file bus.conf"));
            wait("the bus", || net.cloud.dir.join(name).join("bus").exists().then_some(()));
            let firewalld = "firewalld --nofork --nopid --system-config firewalld --log-target console";
            daemons.push(start(&net, name, "firewalld", &format!("{ENVIRONMENT}; exec {firewalld}")));
        }
        for name in GUARDED {
            let state = format!("{ENVIRONMENT}; firewall-cmd --state || true");
            wait("firewalld runs", || net.sh(name, &state).starts_with("running").then_some(()));
        }
        firewall_cmd(&net, "server", "firewall-cmd --permanent --remove-service=ssh && firewall-cmd --reload");

        serve_behind(&mut net, &firewall_cmd);

        let ban = "--add-rich-rule='rule family=ipv4 source address=203.0.113.5 drop'";
        firewall_cmd(&net, "server", &format!("firewall-cmd --permanent {ban} && firewall-cmd --reload"));
        check_services(&net);
        assert!(Visit::begin(net.cloud.on("other"), "203.0.113.1:80").is_none());
        check_down_leaves_no_rule(&mut net);
    });
}

#[test]
#[ignore = "needs nft and iptables and root"]
fn a_policy_of_drop_and_dockers_forward_policy_pass_dmux_also_after_a_flush() {
    const RULESET: &str = "nft flush ruleset; iptables -P FORWARD DROP; ip6tables -P FORWARD DROP; nft 'table inet filter {
        chain input {
            type filter hook input priority 0; policy drop;
            ct state invalid drop; ct state established,related accept; iif lo accept; iifname eth0 meta l4proto icmpv6 accept
            pkttype host limit rate 5/second reject
        }
        chain forward { type filter hook forward priority 0; policy drop; }
        chain output { type filter hook output priority 0; policy drop; oifname { lo, eth0, dmux0 } accept; }
    }'";

    inside_as_root(|| {
        let mut net = network();
        for name in GUARDED {
            net.sh(name, RULESET);
        }
        serve_behind(&mut net, &|net, name, command| drop(net.sh(name, command)));

        for name in ["server", "laptop"] {
            net.sh(name, RULESET);
        }
        check_services(&net);
        check_down_leaves_no_rule(&mut net);
    });
}

/// A container of the server with the rules of `docker run -p 80:8080 -p 7:7/udp`, in both address families.
fn container(net: &Network) -> NetNamespace {
    let container = NetNamespace::new().unwrap();
    let host = End::of(net.cloud.on("server"), "docker0").address("172.17.0.1", 16).address("fd17::1", 64);
    let inner = End::of(&container, "eth0").address("172.17.0.2", 16).address("fd17::2", 64);
    cable(host, inner.via("172.17.0.1").via("fd17::1")).unwrap();

    net.sh(
        "server",
        "echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding
         nft 'table inet docker {
            chain published { tcp dport 80 dnat ip to 172.17.0.2:8080; tcp dport 80 dnat ip6 to [fd17::2]:8080; udp dport 7 dnat ip to 172.17.0.2; }
            chain in { type nat hook prerouting priority -100; fib daddr type local jump published; }
            chain own { type nat hook output priority -100; fib daddr type local jump published; }
            chain out { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 oifname != docker0 masquerade; }
         }'",
    );
    container
}

#[test]
#[ignore = "needs nft"]
fn a_container_with_a_published_port_sees_its_visitors_of_both_families() {
    inside(|| {
        let mut net = Network::new("berlin visitor", "server");
        let container = container(&net);
        serve_tcp(&container, "[::]:8080");
        crate::support::cloud::echo(container.run(|| std::net::UdpSocket::bind("0.0.0.0:7")).unwrap().unwrap());

        net.start("berlin", UP);
        net.join("server", "member --group 80/tcp --group 7/udp");
        net.run("server", "status");
        assert_eq!(net.visits("visitor", "203.0.113.1:80"), "203.0.113.2");
        net.reaches("visitor", "203.0.113.1:7");

        // The lab's internet is a bridge, on which the providers have no routes to each other.
        let provider = |name: &str| net.cloud.machines[name].nat.as_ref().unwrap();
        provider("berlin").ip("route add 2001:db8:2::/64 via 2001:db8:ffff::1:2").unwrap();
        provider("visitor").ip("route add 2001:db8:1::/64 via 2001:db8:ffff::1:1").unwrap();
        assert_eq!(net.visits("visitor", "[2001:db8:1::2]:80"), "2001:db8:2::2");
    });
}
