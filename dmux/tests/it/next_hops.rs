//! Next hops given by address: the gateway resolves them by ARP, also after a router was replaced, and stops using a
//! router that no longer answers.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use dmux_wire::checksum::Sum;

use crate::support::namespace::{Host, inside};
use crate::support::{Gateway, host_address, host_mac, succeed, wait};

/// An address behind the routers of ports 2 and 3.
const FAR: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);
const ECHO_REQUEST: u8 = 8;

/// A socket of the kernel's ICMP for echo requests to an address.
pub fn pinger(to: Ipv4Addr) -> UdpSocket {
    let socket = dmux_lab::icmp_socket(to).expect("a route");
    socket.set_read_timeout(Some(Duration::from_millis(20))).expect("a timeout");
    socket
}

/// Sends echo requests until one is answered. Returns the time that it took.
pub fn answered(socket: &UdpSocket) -> Duration {
    socket.set_nonblocking(true).expect("a socket");
    while socket.recv(&mut [0; 256]).is_ok() {}
    socket.set_nonblocking(false).expect("a socket");
    let mut request = [0; 16];
    request[0] = ECHO_REQUEST;
    let sum = Sum::default().bytes(&request).finish();
    request[2..4].copy_from_slice(&sum.to_be_bytes());
    let began = Instant::now();
    wait("a ping is answered", || {
        socket.send(&request).ok()?;
        let mut packet = [0; 256];
        let length = socket.recv(&mut packet).ok()?;
        // The type of the message after the IPv4 header: an echo reply.
        (length > 20 && packet[20] == 0).then_some(())
    });
    began.elapsed()
}

/// Replaces the MAC addresses of next hops in a gateway's file by the addresses of the hosts.
fn by_address(gateway: &mut Gateway, edit: impl FnOnce(String) -> String) {
    gateway.controller.kill();
    let file = gateway.dir.path().join("controller1.toml");
    let mut config = std::fs::read_to_string(&file).expect("a configuration");
    for port in 1..=3 {
        let mac = format!("mac = \"{}\"", host_mac(port));
        assert_eq!(config.matches(&mac).count(), 1, "{config}");
        config = config.replace(&mac, &format!("address = \"{}\"", host_address(port)));
    }
    std::fs::write(&file, edit(config)).expect("written");
    gateway.restart_controller();
    gateway.api.synced();
}

#[test]
fn a_router_may_be_replaced_or_fall_silent() {
    inside(|| {
        let hosts = [Host::on(1, "port1"), Host::on(2, "port2"), Host::on(3, "port3")];
        let [client, first, second] = &hosts;
        for router in [first, second] {
            router.ip(&format!("address add {FAR}/32 dev lo"));
        }
        let mut gateway = Gateway::start_on(&["port1", "port2", "port3"], 3);
        // An operator adds a route by both routers.
        by_address(&mut gateway, |config| {
            format!("{config}\n[[site.routes]]\nprefix = \"{FAR}/32\"\nnext_hops = [\"h2\", \"h3\"]\n")
        });
        let ping = |to| client.run(move || pinger(to));
        let (near, far) = (ping(host_address(2)), ping(FAR));
        answered(&near);
        answered(&far);

        first.ip("link set cable2 address 02:00:00:00:09:77");
        let interruption = answered(&near);
        eprintln!("after a new MAC address, traffic went on after {interruption:?}");

        // The switch forwards without its controller, and after the controller's restart.
        gateway.controller.kill();
        answered(&near);
        gateway.restart_controller();
        gateway.api.synced();
        answered(&near);

        // Each router falls silent in turn, while its link stays up. The client's flow uses one of them.
        for (router, cable, name) in [(first, "cable2", "h2"), (second, "cable3", "h3")] {
            router.ip(&format!("link set {cable} arp off"));
            let interruption = answered(&far);
            eprintln!("without {name}, traffic went on after {interruption:?}");
            let silent = format!("next hop {name} (");
            wait("it is reported", || gateway.api.switch().filter(|switch| switch.detail.contains(&silent)));
            gateway.api.finds("next-hop", &silent);
            router.ip(&format!("link set {cable} arp on"));
            gateway.api.finds_no("next-hop", &silent);
            wait("it answers again", || gateway.api.switch().filter(|switch| !switch.detail.contains(&silent)));
        }
        let list = succeed(&["get", "next-hops", "--api", &gateway.api.address().to_string()]);
        assert_eq!(list.matches("reachable").count(), 3, "{list}");
        assert!(list.contains("02:00:00:00:09:77") && list.contains(&host_address(3).to_string()), "{list}");
    });
}
