//! The ways around the tunnels: others at a machine, copies of a disk, operators, and the other gateways' addresses.

use std::fs::File;

use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};

use crate::support::cloud::{Network, UP, Visit};
use crate::support::namespace::{inside, inside_as_root};
use crate::support::{DMUX, manual, wait};

/// The users `nobody` and `daemon`. The test names the group of the second as the admins'.
const AS_USER: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
const AS_ADMIN: &str = "setpriv --reuid=1 --regid=1 --clear-groups";

/// Counts the datagrams of this test, which have a length of their own, when they have passed dmux's rules.
const COUNTERS: &str = "nft 'table ip test {
    counter forged {}; counter router {}; counter plain {}
    chain in {
        type filter hook input priority 100
        udp length != 785 accept
        ip saddr { 198.51.100.1, 198.19.128.1, 198.19.0.2 } counter name forged accept
        udp dport 51740 counter name router accept
        counter name plain
    }
}'";

/// Somebody at berlin's machine.
struct Party<'a> {
    machine: &'a NetNamespace,
    /// What stands before each of its commands.
    prefix: &'a str,
    /// Where it looks for berlin's ports.
    berlin: &'a str,
}

impl Party<'_> {
    fn succeeds(&self, script: &str) -> bool {
        // The descriptor lets any user run the program, wherever it lies.
        let line = format!("exec 3<'{DMUX}'; cd /; exec {} sh -c \"$0\"", self.prefix);
        let mut command = self.machine.command("sh");
        command.args(["-c", &line, script]).env("XDG_CONFIG_HOME", "/nonexistent");
        command.env("DMUX_API", format!("{}:51710", self.berlin)).output().unwrap().status.success()
    }

    /// A refusal by its own kernel is a result here.
    fn send(&self, port: u16, options: &str) {
        self.succeeds(&format!("head -c 777 /dev/zero | socat -u - UDP4-SENDTO:198.19.0.1:{port}{options}"));
    }

    /// Whether a counter rises by what `send` does. A plain datagram follows, so the others have been decided when it arrives.
    fn raises(&self, net: &Network, counter: &str, send: impl Fn()) -> bool {
        let read = |name: &str| net.sh("berlin", &format!("nft list counter ip test {name}"));
        let before = read(counter);
        let plain_before = read("plain");
        wait("a plain datagram arrives", || {
            send();
            self.send(5432, "");
            (read("plain") != plain_before).then_some(())
        });
        read(counter) != before
    }

    fn can(&self, net: &Network, column: &str) -> bool {
        match column {
            "pose as a gateway, service or machine" => self.raises(net, "forged", || {
                for source in ["198.51.100.1", "198.19.128.1", "198.19.0.2"] {
                    self.send(5432, &format!(",ip-transparent,bind={source}"));
                    self.send(5432, &format!(",ip-freebind,bind={source}"));
                }
            }),
            "send to a router's port" => self.raises(net, "router", || self.send(51_740, "")),
            "read the network's state" => self.succeeds("/proc/self/fd/3 get machines"),
            "change the network" => self.succeeds("/proc/self/fd/3 invite client"),
            "program the switch" => self.succeeds(&format!(
                r"printf 'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n' | socat -t 5 - TCP:{}:9559,shut-none | head -c 1 | od -An | grep -q .",
                self.berlin
            )),
            _ => panic!("the test lacks the column {column}"),
        }
    }
}

#[test]
#[ignore = "needs nft and root and setpriv and socat"]
fn each_cell_about_the_others_at_a_machine_holds() {
    inside_as_root(|| {
        let mut net = Network::new("berlin", "laptop");
        net.start("berlin", &format!("{UP} --admin-group daemon"));
        net.join("laptop", "client");
        net.sh("berlin", &format!("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter; {COUNTERS}"));

        let berlin = net.cloud.on("berlin");
        let neighbour = net.cloud.machines["berlin"].nat.as_ref().unwrap();
        neighbour.ip("route add 198.19.0.0/16 via 10.0.0.2").unwrap();
        let container = NetNamespace::new().unwrap();
        let inner = End::of(&container, "eth0").address("172.17.0.2", 16).via("172.17.0.1");
        cable(End::of(berlin, "docker0").address("172.17.0.1", 16), inner).unwrap();

        let root = Party { machine: berlin, prefix: "", berlin: "127.0.0.1" };
        assert!(root.can(&net, "program the switch") && root.can(&net, "change the network"));

        let section = manual("reference/security.md").split("### Others at a machine").nth(1).unwrap();
        let lines = section.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
        let rows: Vec<Vec<_>> = lines.map(|line| line.trim_matches('|').split('|').map(str::trim).collect()).collect();
        assert_eq!(rows.len(), 2 + 4);
        for row in &rows[2..] {
            let party = match row[0] {
                "neighbour on the LAN" => Party { machine: neighbour, prefix: "", berlin: "10.0.0.2" },
                "container" => Party { machine: &container, prefix: "", berlin: "172.17.0.1" },
                "local user" => Party { prefix: AS_USER, ..root },
                "member of `admin_group`" => Party { prefix: AS_ADMIN, ..root },
                other => panic!("the test lacks the row {other}"),
            };
            for (column, cell) in rows[0].iter().zip(row).skip(1) {
                assert_eq!(party.can(&net, column), *cell != "no", "{}: {column}", row[0]);
            }
        }
    });
}

#[test]
#[ignore = "needs nft"]
fn an_earlier_gateway_is_closed_by_the_command_in_its_status_whoever_locks_its_directories() {
    inside(|| {
        let mut net = Network::new("berlin", "laptop");
        net.start("berlin", UP);
        net.join("laptop", "client");
        net.run("berlin", "down");
        net.process("berlin").succeeds().unwrap();
        net.sh("berlin", "sed -i '/^admin_group/d' dmux/controller.toml");
        net.sh("berlin", r#"sed -i 's/, "--local-group", "dmux"//' dmux/machine/options.toml"#);
        net.start("berlin", "up");
        net.shows("berlin", "status", "`sudo dmux up --admin-group`");
        assert!(!net.process("berlin").log().contains("--local-group"));

        let directories =
            ["dmux", "dmux/machine"].map(|name| File::open(net.cloud.dir.join("berlin").join(name)).unwrap());
        directories.iter().for_each(|directory| directory.lock().unwrap());
        net.run("berlin", "up --admin-group");
        wait("the note is gone", || {
            let status = net.output("berlin", "status");
            (status.contains("all is well") && !status.contains("--admin-group")).then_some(())
        });
        assert!(net.process("berlin").log().contains("--local-group dmux"));
        assert_eq!(net.sh("berlin", "find dmux -name '*.lock' -perm /077"), "");
        net.has_ipv6("laptop");
    });
}

fn ipv6_address(net: &Network, name: &str) -> String {
    net.has_ipv6(name);
    let list = net.sh(name, "ip -6 -brief address show dev dmux0 scope global");
    list.split_whitespace().nth(2).unwrap().to_owned()
}

#[test]
#[ignore = "needs nft"]
fn a_copy_of_a_clients_disk_cannot_take_its_address_while_it_is_switched_off() {
    inside(|| {
        let mut net = Network::new("berlin", "original copy");
        net.start("berlin", UP);
        net.join("original", "client");
        net.join("copy", "client");
        let address = ipv6_address(&net, "original");
        assert_ne!(ipv6_address(&net, "copy"), address);
        wait("the router has stored both", || {
            let stored = net.sh("berlin", "cat dmux/machine/ipv6-prefixes.json || true");
            (stored.matches("198.19.0.").count() == 2).then_some(())
        });

        // The router's restart makes it forget all but the reservations. The copy then claims the original's identity.
        for name in ["original", "copy", "berlin"] {
            net.run(name, "down");
            net.process(name).succeeds().unwrap();
        }
        net.sh("copy", "cp ../original/dmux/machine/client-identity dmux/machine/");
        for name in ["berlin", "copy", "original"] {
            net.start(name, "up");
        }
        assert_ne!(ipv6_address(&net, "copy"), address);
        assert_eq!(ipv6_address(&net, "original"), address);
    });
}

#[test]
#[ignore = "needs nft"]
fn a_laptop_reaches_the_groups_at_each_gateways_ipv6_address_and_nothing_else() {
    inside(|| {
        let mut net = Network::new("berlin paris", "laptop server");
        let provider = |net: &Network, name: &str, route: &str| {
            net.cloud.machines[name].nat.as_ref().unwrap().ip(&format!("route add {route}")).unwrap();
        };
        provider(&net, "berlin", "2001:db8:2::/64 via 2001:db8:ffff::1:2");
        provider(&net, "paris", "2001:db8:1::/64 via 2001:db8:ffff::1:1");
        net.serve_tcp("server", "[::]:80");
        net.serve_tcp("paris", "[::]:5432");
        net.start("berlin", UP);
        net.join("paris", "site");
        net.join("server", "member --group 80/tcp");
        net.join("laptop", "client");

        net.visits("laptop", "[2001:db8:1::2]:80");
        net.visits("laptop", "[2001:db8:2::2]:80");
        net.visits("berlin", "[2001:db8:2::2]:5432");
        wait("the other port is closed", || {
            Visit::begin(net.cloud.on("laptop"), "[2001:db8:2::2]:5432").is_none().then_some(())
        });
        net.visits("laptop", "[2001:db8:2::2]:80");
    });
}

#[test]
#[ignore = "needs nft"]
fn an_operator_opens_no_further_port_of_a_joined_server() {
    inside(|| {
        let mut net = Network::new("berlin", "server desk");
        for address in ["0.0.0.0:5431", "0.0.0.0:5432"] {
            net.serve_tcp("server", address);
        }
        net.start("berlin", "up --address 203.0.113.1");
        net.join("server", "member --group 5431/tcp");
        net.run("desk", &format!("join --name desk {}", net.run("berlin", "invite operator --role operate")));

        let _member =
            net.spawn("desk", "member --group 198.51.100.3:5431/tcp --server 198.19.0.2:5432 --no-health-check");
        net.shows("berlin", "get changes", "member 198.19.0.2:5432");
        assert!(!net.run("berlin", "get members").contains(":5432"));

        net.run("desk", "group set 198.51.100.3:5431-5432/tcp");
        net.shows("server", "status", "has granted it the ports up to 5431");
        net.visits("desk", "203.0.113.1:5431");
        assert!(Visit::begin(net.cloud.on("desk"), "203.0.113.1:5432").is_none());

        net.join("server", "member --group 5431/tcp");
        net.visits("desk", "203.0.113.1:5432");
    });
}
