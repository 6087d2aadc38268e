//! `dmux client --multicast` and `dmux frm` with the sockets of real kernels. `held_labs` runs the manual's programs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use dmux_wire::{ProtocolId, ProviderId};
use serde_json::{Value, json};
use socket2::SockRef;

use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, GATEWAY, Gateway, Process, host_address, refused, wait};

const ANY: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);
const GROUP6: Ipv6Addr = Ipv6Addr::new(0xff0e, 0, 0, 0, 0, 0, 0, 0x1234);
const DEVICE: &str = "dmux-multicast";

/// Two hosts and a router at one gateway.
struct Network {
    router: Process,
    sender: Host,
    receiver: Host,
    domain: Host,
    gateway: Gateway,
}

impl Network {
    fn start() -> Self {
        let ([sender, receiver, domain], gateway) = Gateway::start_with_hosts();
        gateway.testbed.issue_provider(ProviderId(9), &[ProtocolId(256)]).unwrap();
        gateway.testbed.issue_router("r1", ProviderId(9), host_address(3)).unwrap();
        let line = format!("frm --address {} --provider 9 --credentials r1", host_address(3));
        Self { router: start(&gateway, &domain, "router", &line), sender, receiver, domain, gateway }
    }

    /// Starts the clients of both hosts, and waits for their devices.
    fn clients(&self, options: &str) -> [Process; 2] {
        [(&self.sender, "sender"), (&self.receiver, "receiver")].map(|(host, name)| {
            let client = start(&self.gateway, host, name, &format!("client --multicast --key {name}.key {options}"));
            wait("the client is attached", || (multicast(host)["state"] == "attached").then_some(()));
            client
        })
    }

    /// Sends datagrams of this length to a group until the socket receives one. Returns its source.
    fn reaches(&self, socket: &UdpSocket, group: impl Into<IpAddr>, length: usize) -> IpAddr {
        reaches(&self.sender, socket, group, length)
    }
}

fn reaches(from: &Host, socket: &UdpSocket, group: impl Into<IpAddr>, length: usize) -> IpAddr {
    let group = group.into();
    let sender = bind(from, group);
    let sent: Vec<u8> = group.to_string().bytes().cycle().take(length).collect();
    wait(&format!("{length} bytes to {group} arrive"), || {
        sender.send_to(&sent, (group, socket.local_addr().unwrap().port())).ok()?;
        let mut received = vec![0; length + 1];
        let mut datagrams =
            std::iter::from_fn(|| socket.recv_from(&mut received).ok().map(|(n, from)| (received[..n] == sent, from)));
        datagrams.find(|(is_equal, _)| *is_equal).map(|(_, from)| from.ip())
    })
}

fn start(gateway: &Gateway, host: &Host, name: &str, line: &str) -> Process {
    let mut command = host.command(DMUX);
    Process::spawn(gateway.dir.path(), name, command.args(line.split_whitespace()).current_dir(&gateway.dir)).unwrap()
}

fn output(host: &Host, line: &str) -> String {
    String::from_utf8(host.command(DMUX).args(line.split(' ')).output().unwrap().stdout).unwrap()
}

fn status(host: &Host, command: &str) -> Value {
    serde_json::from_str::<Value>(&output(host, &format!("{command} status -o json"))).unwrap_or_default()[0].clone()
}

fn multicast(host: &Host) -> Value {
    status(host, "client")["multicast"].clone()
}

/// A socket of a group's address family, which sends with a TTL of 32.
fn bind(host: &Host, group: impl Into<IpAddr>) -> UdpSocket {
    let is_ipv4 = group.into().is_ipv4();
    let socket = host.run(move || UdpSocket::bind(if is_ipv4 { "0.0.0.0:0" } else { "[::]:0" })).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    if is_ipv4 { socket.set_multicast_ttl_v4(32) } else { SockRef::from(&socket).set_multicast_hops_v6(32) }.unwrap();
    socket
}

fn join(host: &Host, group: impl Into<IpAddr>) -> UdpSocket {
    let group = group.into();
    let socket = bind(host, group);
    match group {
        IpAddr::V4(group) => socket.join_multicast_v4(&group, &ANY).unwrap(),
        IpAddr::V6(group) => socket.join_multicast_v6(&group, 0).unwrap(),
    }
    socket
}

#[test]
fn all_versions_of_igmp_and_mld_join_and_leave_on_a_host_with_many_interfaces_and_groups() {
    inside(|| {
        let network = Network::start();
        let Network { receiver, domain, .. } = &network;
        receiver.sysctl("ipv4/conf/all/rp_filter", "1");
        for n in 0..20 {
            receiver.ip(&format!("link add a{n} up type veth peer name b{n}"));
        }
        let _clients = network.clients("");
        let router_has = |count: usize| {
            wait("the router has the groups", || (status(domain, "frm")["groups"] == count).then_some(()))
        };
        let groups: Vec<_> = (1..=200).map(|n| Ipv4Addr::new(239, 2, 0, n)).collect();
        let sockets: Vec<_> = groups.iter().map(|group| join(receiver, *group)).collect();
        router_has(groups.len());
        groups.iter().zip(&sockets).for_each(|(group, socket)| _ = network.reaches(socket, *group, 10));
        assert!(output(receiver, "client status").contains("group       239.2.0.200\n"));
        drop(sockets);
        router_has(0);

        for (igmp, mld) in [("3", "2"), ("2", "1")] {
            receiver.sysctl(&format!("ipv4/conf/{DEVICE}/force_igmp_version"), igmp);
            receiver.sysctl(&format!("ipv6/conf/{DEVICE}/force_mld_version"), mld);
            for group in [IpAddr::from(GROUP), GROUP6.into()] {
                let socket = join(receiver, group);
                [10, 1332, 1472, 20_000].into_iter().for_each(|length| _ = network.reaches(&socket, group, length));
            }
            router_has(0);
        }
    });
}

#[test]
#[ignore = "check"]
fn a_source_specific_join_follows_its_sender_through_restarts() {
    inside(|| {
        let mut network = Network::start();
        let [mut sender, _receiver] = network.clients("");
        let source: Ipv4Addr = multicast(&network.sender)["sources"]["ipv4"].as_str().unwrap().parse().unwrap();
        let [wanted, other] = [1, 2].map(|n| Ipv4Addr::new(232, 1, 1, n));
        let socket = bind(&network.receiver, wanted);
        SockRef::from(&socket).join_ssm_v4(&source, &wanted, &ANY).unwrap();
        SockRef::from(&socket).join_ssm_v4(&Ipv4Addr::new(240, 0, 0, 1), &other, &ANY).unwrap();
        assert_eq!(network.reaches(&socket, wanted, 10), source);
        assert!(output(&network.receiver, "client status").contains(&format!("{wanted} from {source}\n")));

        // The sender is a member, too. The packets are in order, so those before the last would have arrived.
        let own = join(&network.sender, wanted);
        wait("the router has both members", || (multicast(&network.sender)["groups"] != json!([])).then_some(()));
        let before = multicast(&network.receiver)["received"].as_u64().unwrap();
        let port = socket.local_addr().unwrap().port();
        own.set_multicast_loop_v4(false).unwrap();
        [other, other, wanted].into_iter().for_each(|group| _ = own.send_to(b"last", (group, port)).unwrap());
        wait("the last packet arrives", || socket.recv(&mut [0; 10]).ok().filter(|length| *length == 4));
        assert_eq!(multicast(&network.receiver)["received"], before + 1);
        assert_eq!(multicast(&network.sender)["received"], 0);

        drop(own);
        sender.terminate().unwrap();
        assert!(sender.succeeds().unwrap());
        wait("the router forgets the sender", || (status(&network.domain, "frm")["hosts"] == 1).then_some(()));
        assert!(!network.sender.ip("link show").contains(DEVICE));
        sender.restart().unwrap();
        network.router.restart().unwrap();
        assert_eq!(network.reaches(&socket, wanted, 11), source);

        network.router.kill();
        wait("the client notices", || {
            output(&network.receiver, "client status").contains("no router answers").then_some(())
        });
        network.router.restart().unwrap();
        network.sender.ip(&format!("link set {DEVICE} down"));
        network.sender.ip(&format!("link set {DEVICE} up"));
        assert_eq!(network.reaches(&socket, wanted, 12), source);
    });
}

#[test]
#[ignore = "check"]
fn the_lan_keeps_its_groups_and_lost_packets_are_named() {
    inside(|| {
        let network = Network::start();
        let named = Ipv4Addr::new(224, 0, 0, 252);
        network.sender.ip(&format!("route change default via {GATEWAY} mtu 1380"));
        let [sender, _receiver] = network.clients(&format!("--group {named}"));
        // A LAN that comes up after the device.
        network.receiver.ip("link set cable2 down");
        network.receiver.ip("link set cable2 up");
        network.receiver.ip(&format!("route add default via {GATEWAY} dev cable2 onlink"));
        for group in ["224.0.0.251", "239.255.255.250", "255.255.255.255", "ff05::c"] {
            wait(group, || network.receiver.ip(&format!("route get {group}")).contains("dev cable2").then_some(()));
        }
        network.reaches(&join(&network.receiver, named), named, 10);

        network.reaches(&join(&network.receiver, GROUP), GROUP, 1332);
        assert_eq!(multicast(&network.sender)["mtu"], 1360);
        assert!(sender.log().contains("sent in halves"), "{}", sender.log());

        let socket = bind(&network.receiver, GROUP);
        socket.set_multicast_ttl_v4(1).unwrap();
        socket.send_to(b"near", (GROUP, 9)).unwrap();
        wait("the status names the TTL", || {
            multicast(&network.receiver)["problem"].as_str()?.contains("TTL 1").then_some(())
        });
    });
}

#[test]
fn mistakes_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("key");
    std::fs::write(&file, "no key").unwrap();
    refused(&["client", "--multicast", "--key", file.to_str().unwrap()], &["--key", "no Ed25519 key"]);
    refused(&["client", "--multicast", "--key", "/dev/full/key"], &["--key", "/dev/full/key"]);
    for prefix in ["10.0.0.0/8", "224.0.0.0/24"] {
        refused(&["client", "--multicast", "--only", prefix], &["a prefix of groups"]);
    }
    let router = ["frm", "--address", "203.0.113.1", "--provider", "7", "--credentials", "missing"];
    refused(&router, &["dmux ca router"]);
    refused(&[&router[..], &["--neighbour", "203.0.113.1"]].concat(), &["own address"]);
    refused(&[&router[..], &["--host-rate", "0"]].concat(), &["--host-rate"]);
}

#[test]
#[ignore = "check"]
fn memberships_survive_restarts_of_the_client_with_other_options() {
    inside(|| {
        let network = Network::start();
        let Network { gateway, receiver, .. } = &network;
        let [_sender, mut client] = network.clients("");
        let sockets = [IpAddr::from(GROUP), GROUP6.into()].map(|group| (join(receiver, group), group));
        let is_tunnelled = |group: &str| receiver.ip(&format!("route get {group}")).contains(DEVICE);
        for taken in [DEVICE, "cable2"] {
            let mut second = start(gateway, receiver, taken, &format!("client --multicast --tun {taken}"));
            assert!(!second.succeeds().unwrap() && second.log().contains("exists already"));
        }

        client.kill();
        client = start(gateway, receiver, "only", "client --multicast --only 239.1.0.0/16 --only ff0e::/16");
        sockets.iter().for_each(|(socket, group)| _ = network.reaches(socket, *group, 10));
        assert_eq!(["239.1.9.9", "239.2.0.1", "ff3e::1"].map(is_tunnelled), [true, false, false]);
        reaches(receiver, &join(&network.sender, GROUP), GROUP, 11);

        client.terminate().unwrap();
        assert!(client.succeeds().unwrap() && !is_tunnelled("239.1.9.9"));
        client.restart().unwrap();
        sockets.iter().for_each(|(socket, group)| _ = network.reaches(socket, *group, 12));
    });
}

#[test]
#[ignore = "check"]
fn machines_without_dmux_send_and_receive_through_the_client_of_their_lan() {
    inside(|| {
        let network = Network::start();
        let Network { gateway, sender, receiver, domain, .. } = &network;
        let camera = Host::unplugged();
        receiver.join("lan", &camera, "eth0");
        receiver.ip("address add 192.168.1.1/24 dev lan");
        camera.ip("address add 192.168.1.2/24 dev eth0");
        camera.ip("route add default via 192.168.1.1");
        let _clients = [
            start(gateway, sender, "far", "client --multicast"),
            start(gateway, receiver, "home", "client --multicast --lan lan"),
        ];
        let source: Ipv4Addr = wait("the source", || multicast(sender)["sources"]["ipv4"].as_str()?.parse().ok());

        let channel = bind(&camera, GROUP);
        SockRef::from(&channel).join_ssm_v4(&source, &GROUP, &ANY).unwrap();
        network.reaches(&channel, GROUP, 10);
        assert!(output(receiver, "client status").contains(&format!("{GROUP} from {source}\n")));
        drop(channel);

        for (igmp, mld) in [("3", "2"), ("2", "1")] {
            camera.sysctl("ipv4/conf/eth0/force_igmp_version", igmp);
            camera.sysctl("ipv6/conf/eth0/force_mld_version", mld);
            for group in [IpAddr::from(GROUP), GROUP6.into()] {
                for (from, to) in [(sender, &camera), (&camera, sender), (receiver, &camera)] {
                    let socket = join(to, group);
                    [11, 1316, 1450, 20_001].into_iter().for_each(|length| _ = reaches(from, &socket, group, length));
                }
            }
            wait("the LAN has left", || (status(domain, "frm")["groups"] == 0).then_some(()));
        }
    });
}
