//! One table of bad networks for IPv6, multicast, i3 and the kit's example. All run at once, on two hosts behind NATs.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use dmux_kit::host::{Host, Message};
use dmux_lab::cloud::Place;
use dmux_lab::machine::{HERE, disable_tx_offload, sysctl};
use dmux_lab::network::{End, cable, nat};
use dmux_lab::testing::{inside, ip, wait};
use dmux_lab::{Process, Switch, SwitchKind};

use crate::protocols::program_on;
use crate::support::cloud::{Network, timed};
use crate::support::{DMUX, PATIENCE, manual};

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const SHORTLY: Option<Duration> = Some(Duration::from_millis(100));
/// The commands at the laptop's NAT that begin each fault. `drop` adds a rule of its firewall.
const FAULTS: [(&str, &str); 6] = [
    ("none", ""),
    ("a silent limit towards the host", "drop oifname lan udp length gt 1420"),
    ("a silent limit from the host", "drop iifname lan udp length gt 1300"),
    (
        "a NAT with wrong entries",
        "nft 'add chain ip f n { type nat hook postrouting priority 0; }; add rule ip f n oifname eth0 snat to 10.9.9.9'; ip link set eth0 down; ip link set eth0 up; ip route add default via 203.0.113.254; sleep 6; nft flush chain ip f n",
    ),
    ("an MTU of 1280", "ip link set eth0 mtu 1280; ip link set lan mtu 1280"),
    ("loss", "drop numgen inc mod 50 == 0"),
];

/// A gateway, a machine with all routers, and a second i3 server and multicast router for the desk.
fn start(net: &mut Network) -> Vec<Process> {
    for name in ["gateway", "r7", "r8", "nat", "laptop"] {
        net.cloud.add(name, Place::Open).unwrap();
    }
    net.sh("laptop", "ip link del eth0");
    cable(
        End::of(net.cloud.on("nat"), "lan").address("10.0.0.1", 24),
        End::of(net.cloud.on("laptop"), "eth0").address("10.0.0.2", 24).via("10.0.0.1"),
    )
    .unwrap();
    nat(net.cloud.on("nat"), "eth0").unwrap();
    sysctl(HERE, "ipv4/ip_forward", "1").unwrap();
    ip("route add 198.51.100.0/24 via 203.0.113.101");
    // Segments as on a cable, so that filters and BMv2 see single packets.
    for cable in ["gateway", "nat"] {
        disable_tx_offload(HERE, cable).unwrap();
    }
    disable_tx_offload(Some(net.cloud.on("laptop")), "eth0").unwrap();

    net.run("gateway", "ca init --out site/authority");
    net.run("gateway", "site new --id 1 --name one --address 203.0.113.101 --interface eth0 --out site");
    let switch = Switch::on_eth0(SwitchKind::of_tests()).command(Command::new(DMUX), false).unwrap();
    let mut example = net.cloud.on("r7").command("python3");
    example
        .args(["-Bc", &program_on(manual("guide/protocols.md"), "router.py")])
        .env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../protocols/kit/python"));
    let mut all = vec![
        Process::spawn(
            &net.cloud.dir,
            "switch",
            net.cloud.on("gateway").command(switch.get_program()).args(switch.get_args()),
        )
        .unwrap(),
        Process::spawn(&net.cloud.dir, "example", &example).unwrap(),
        net.spawn("gateway", "controller --config site/controller.toml --bootstrap"),
    ];
    net.shows("gateway", "status", "all is well");

    let routers = [
        "i3 server --port 51709 --metrics 127.0.0.1:1",
        "frm --port 51708 --metrics 127.0.0.1:2",
        "router --protocol 41 --tun v6 --prefix 2001:db8:7::/48 --metrics 127.0.0.1:3",
        "router --protocol 253 --port 5000 --socket 127.0.0.1:6000 --events",
    ];
    for (name, id, routers) in [("r7", 7, &routers[..]), ("r8", 8, &routers[..2])] {
        let address = net.cloud.machines[name].public;
        net.run(name, &format!("ca provider --ca ../gateway/site/authority --id {id} --protocol 41 --protocol 253 --protocol 256 --protocol 257 --name p --out p"));
        net.run(name, &format!("ca router --ca p --address {address} --name {name} --out r"));
        all.extend(
            routers
                .iter()
                .map(|line| net.spawn(name, &format!("{line} --address {address} --provider {id} --credentials r"))),
        );
    }
    ["i3 status", "frm status"].into_iter().for_each(|line| net.shows("r8", line, "established"));

    let [laptop, desk] = ["laptop", "desk"].map(|name| net.run(name, "i3 name --service 198.51.100.1"));
    for (name, line) in [
        ("laptop", "client"),
        ("laptop", "client --protocol 253 --socket 127.0.0.1:6001 --events"),
        ("laptop", "client --multicast --provider 7 --metrics 127.0.0.1:2"),
        ("desk", "client --multicast --provider 8"),
        ("laptop", &format!("i3 listen --to 7 --allow {desk} --provider 7 --metrics 127.0.0.1:1")),
        ("desk", &format!("i3 connect {laptop} --from 7 --provider 8")),
    ] {
        all.push(net.spawn(name, line));
    }
    ["laptop", "desk"].into_iter().for_each(|name| net.shows(name, "client status", "attached"));
    all
}

/// A connection to a new echo server.
fn echoed(net: &Network, client: &str, server: &str, address: &'static str) -> TcpStream {
    let listener = net.cloud.on(server).run(move || TcpListener::bind(address)).unwrap().unwrap();
    std::thread::spawn(move || listener.accept().and_then(|(stream, _)| std::io::copy(&mut &stream, &mut &stream)));
    let stream = wait(address, || net.cloud.on(client).run(move || TcpStream::connect(address)).unwrap().ok());
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

#[test]
#[ignore = "long, needs nft and ethtool and curl"]
fn each_protocol_carries_its_longest_packets_through_each_fault() {
    inside(|| {
        let mut net = Network::new("", "desk");
        let _processes = start(&mut net);
        let mut streams =
            [echoed(&net, "laptop", "r7", "[2001:db8:7::1]:7"), echoed(&net, "desk", "laptop", "127.0.0.1:7")];
        let mut programs = [(); 2]
            .map(|()| net.cloud.on("laptop").run(|| Host::connect(([127, 0, 0, 1], 6001).into())).unwrap().unwrap());
        let members = ["laptop", "desk"].map(|name| {
            let socket = net.cloud.on(name).run(|| UdpSocket::bind("0.0.0.0:7")).unwrap().unwrap();
            socket.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED).unwrap();
            socket
                .set_multicast_ttl_v4(32)
                .and(socket.set_multicast_loop_v4(false))
                .and(socket.set_read_timeout(SHORTLY))
                .unwrap();
            socket
        });

        for ((fault, commands), round) in FAULTS.into_iter().zip(1_u8..) {
            net.sh("nat", &format!("nft 'add table ip f; flush table ip f; add chain ip f c {{ type filter hook forward priority 0; }}'\ndrop() {{ nft add rule ip f c \"$@\" drop; }}\n{commands}"));
            streams.iter_mut().for_each(|stream| stream.write_all(&[round; 20_000]).unwrap());
            let mut arrived = [[false; 2]; 2];
            timed(fault, || {
                wait(&format!("datagrams pass {fault}"), || {
                    for n in 0..2 {
                        members[n].send_to(&[round; 1332], (GROUP, 7)).unwrap();
                        programs[n].send(&[2 * round + n as u8; 1456]).unwrap();
                        let mut bytes = [0; 1332];
                        while members[1 - n].recv(&mut bytes).is_ok() {
                            arrived[0][n] |= bytes == [round; 1332];
                        }
                        while let Some(message) = programs[1 - n].receive(SHORTLY).unwrap() {
                            arrived[1][n] |= message == Message::Packet(vec![2 * round + n as u8; 1456]);
                        }
                    }
                    (arrived == [[true; 2]; 2]).then_some(())
                })
            });
            for stream in &mut streams {
                let mut bytes = [0; 20_000];
                timed("and a stream", || stream.read_exact(&mut bytes)).expect(fault);
                assert!(bytes == [round; 20_000]);
            }
        }

        for protocol in [41, 253, 256, 257] {
            net.run("desk", &format!("ping --protocol {protocol}"));
        }
        for (name, port, metric) in [
            ("r7", 1, "i3_sessions"),
            ("r7", 2, "frm_groups"),
            ("r7", 3, "router_registrations"),
            ("laptop", 1, "i3_host_open_connections"),
            ("laptop", 1, "i3_host_connected"),
            ("laptop", 2, "client_connected"),
            ("laptop", 2, "multicast_groups"),
        ] {
            // The last fault still drops packets, so a gauge may be 0 for a moment.
            wait(&format!("{metric} is 1 on {name}"), || {
                let text = net.sh(name, &format!("curl -s --noproxy '*' 127.0.0.1:{port}/metrics"));
                text.find(&format!("\ndmux_{metric} 1\n"))
            });
        }
    });
}
