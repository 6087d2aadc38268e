//! A LAN behind a home router that runs `dmux client` (docs/home-routers.md).

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use super::network::{Network, address, set};
use super::{SERVER, connect, talk};
use crate::support::namespace::{Host, inside};
use crate::support::{Process, wait};

/// Length of datagrams whose packets fit the LAN, 1500 bytes, but not the tunnel.
const LONG: usize = 1500 - 40 - 8;
const ATTEMPT: Duration = Duration::from_millis(200);

/// A network whose client is a home router, the client, and a host on its LAN.
fn home() -> (Network, Process, Host) {
    let network = Network::start();
    let lan = Host::on(3, "port3");
    network.here.join("br0", &lan, "eth0");
    set(&network.here, "conf/all/forwarding", "1");
    let client = network.client(&["--lan", "br0", "--inbound", "no"]);
    (network, client, lan)
}

/// Starts a UDP echo server behind the router.
fn serve_datagrams(network: &Network) -> SocketAddr {
    network.there.run(|| {
        let socket = UdpSocket::bind((SERVER, 0)).expect("bound");
        let address = socket.local_addr().expect("an address");
        thread::spawn(move || {
            let mut buffer = [0; 2000];
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], from);
            }
        });
        address
    })
}

#[test]
fn the_lan_of_a_home_router_uses_the_prefix_of_its_client() {
    inside(|| {
        let (network, client, lan) = home();
        let router = wait("the LAN has an address", || address(&network.here, "br0"));
        assert_eq!(router.to_bits(), network.address().to_bits() >> 64 << 64 | 1);
        lan.ip(&format!("address add {}/64 dev eth0 nodad", Ipv6Addr::from_bits(router.to_bits() + 4)));
        lan.ip(&format!("-6 route add default via {router}"));
        talk(&mut connect(&lan, network.server));

        let server = serve_datagrams(&network);
        let socket = lan.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("bound"));
        socket.set_read_timeout(Some(ATTEMPT)).expect("a timeout");
        let mut buffer = [0; 2000];
        wait("a long datagram returns, after the home router has reported the MTU", || {
            socket.send_to(&[7; LONG], server).ok()?;
            socket.recv_from(&mut buffer).ok().filter(|(length, _)| *length == LONG)
        });
        drop(client);
    });
}

#[test]
#[ignore = "needs dnsmasq"]
fn dnsmasq_configures_the_hosts_of_a_lan() {
    inside(|| {
        let (network, client, lan) = home();
        let dir = network.gateway.dir.path();
        let page = include_str!("../../../../docs/home-routers.md");
        let config = page.split("```conf dnsmasq\n").nth(1).and_then(|rest| rest.split("```").next());
        let file = dir.join("dnsmasq.conf");
        std::fs::write(&file, config.expect("the page has the configuration")).expect("written");
        let mut command = network.here.command("dnsmasq");
        // --no-daemon keeps the user, because the namespace has no other.
        command.args(["--no-daemon", "--no-resolv", "--no-hosts", "--pid-file"]);
        command.arg(format!("--conf-file={}", file.display()));
        command.arg(format!("--dhcp-leasefile={}", dir.join("leases").display()));
        let dnsmasq = Process::spawn(dir, "dnsmasq", &command).unwrap();

        wait("the host has an address", || address(&lan, "eth0"));
        talk(&mut connect(&lan, network.server));
        let mtu = lan.run(|| std::fs::read_to_string("/proc/sys/net/ipv6/conf/eth0/mtu").expect("a setting"));
        assert_eq!(mtu.trim(), "1456");
        drop((dnsmasq, client));
    });
}
