//! A LAN behind a home router that runs `dmux client` (docs/guide/home-routers.md).

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use super::network::{Network, address, connect_once, listen, set};
use super::{SERVER, connect, talk};
use crate::support::namespace::{Host, inside};
use crate::support::{PATIENCE, Process, manual, wait};

/// Length of datagrams whose packets fit the LAN, 1500 bytes, but not the tunnel.
const LONG: usize = 1500 - 40 - 8;
const ATTEMPT: Duration = Duration::from_millis(200);

/// A network whose client's host is a home router, and a host on its LAN.
fn home() -> (Network, Host) {
    let network = Network::start();
    let lan = Host::on(3, "port3");
    network.here.join("br0", &lan, "eth0");
    set(&network.here, "conf/all/forwarding", "1");
    (network, lan)
}

fn start_client(network: &Network, more: &[&str]) -> Process {
    network.client(&[&["--lan", "br0", "--inbound", "no"], more].concat())
}

/// Waits for the first address of the client's prefix on the LAN, and gives the host the fifth. Returns that.
fn configure(network: &Network, lan: &Host) -> Ipv6Addr {
    let router = Ipv6Addr::from_bits(network.address().to_bits() >> 64 << 64 | 1);
    let has_router = || network.here.ip("-6 address show dev br0").contains(&format!("{router}/64"));
    wait("the LAN has an address", || has_router().then_some(()));
    let host = Ipv6Addr::from_bits(router.to_bits() + 4);
    lan.ip(&format!("address add {host}/64 dev eth0 nodad"));
    lan.ip(&format!("-6 route add default via {router}"));
    host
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
        let (network, lan) = home();
        let client = start_client(&network, &[]);
        configure(&network, &lan);
        talk(&mut connect(&lan, network.server));
        let own = SocketAddr::from((network.address(), network.listen()));
        connect_once(&lan, own, PATIENCE).expect("the LAN reaches the home router's own address");

        // The router advertises again only after two minutes.
        for damage in [&["link set br0 down", "link set br0 up"][..], &["-6 route flush dev br0 root 2001:db8::/32"]] {
            damage.iter().for_each(|command| drop(network.here.ip(command)));
            wait("the LAN has its route again", || {
                network.here.ip("-6 route show dev br0").contains("2001:db8:7:").then_some(())
            });
            talk(&mut connect(&lan, network.server));
        }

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
#[ignore = "check"]
fn a_port_is_open_for_one_host_only() {
    inside(|| {
        let (network, lan) = home();
        let [of_host, of_router] = [&lan, &network.here].map(listen);
        let open = [format!("{of_host}/tcp@::5"), format!("{of_router}/tcp")];
        let client = start_client(&network, &["--open", &open[0], "--open", &open[1]]);
        let host = configure(&network, &lan);
        talk(&mut connect(&lan, network.server));
        let router = network.address();
        for server in [(host, of_host), (router, of_router)] {
            connect_once(&network.there, server.into(), PATIENCE).expect("the port is open");
        }
        // Both would answer with a reset.
        for server in [(host, of_router), (router, of_host)].into_iter().filter(|_| of_host != of_router) {
            let error = connect_once(&network.there, server.into(), super::ATTEMPT).expect_err("it is dropped");
            assert_eq!(error.kind(), std::io::ErrorKind::TimedOut, "{error}");
        }
        drop(client);
    });
}

#[test]
#[ignore = "needs dnsmasq"]
fn dnsmasq_configures_the_hosts_of_a_lan() {
    inside(|| {
        let (network, lan) = home();
        let client = start_client(&network, &[]);
        let dir = network.gateway.dir.path();
        let page = manual("guide/home-routers.md");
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
