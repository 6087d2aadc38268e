//! Changes under a running client: of its device, its links, and the network's state about its packets.

use std::fs;

use super::network::{Network, address, set};
use super::{connect, talk};
use crate::support::namespace::{inside, ip};
use crate::support::wait;

#[test]
fn removed_addresses_and_routes_are_restored() {
    inside(|| {
        let network = Network::start();
        let here = &network.here;
        let client = network.client(&[]);
        let mut stream = connect(here, network.server);
        let own = network.address();
        let repairs = || client.log().matches("are restored").count();
        let mut is_repaired_after = |what: &str, damage: &dyn Fn()| {
            let before = repairs();
            damage();
            // The log shows that the repair has not waited for an advertisement.
            wait(what, || {
                let routes = here.ip("-6 route show table main dev dmux0");
                let is_complete = address(here, "dmux0") == Some(own) && routes.matches("default").count() == 2;
                (repairs() > before && is_complete).then_some(())
            });
            talk(&mut stream);
        };
        is_repaired_after("routes are flushed", &|| drop(here.ip("-6 route flush dev dmux0")));
        is_repaired_after("addresses are flushed", &|| drop(here.ip("-6 address flush dev dmux0 scope global")));
        is_repaired_after("the device was down", &|| {
            here.ip("link set dmux0 down");
            network.wait_for_problem("`ip link set dmux0 up`");
            here.ip("link set dmux0 up");
        });
        is_repaired_after("IPv6 was disabled", &|| drop(set(here, "conf/dmux0/disable_ipv6", "1")));
    });
}

#[test]
#[ignore = "check"]
fn a_client_leaves_a_port_whose_packets_are_lost() {
    inside(|| leaves_a_lost_port(&[]));
}

#[test]
#[ignore = "check"]
fn an_encrypted_session_follows_to_the_new_port() {
    inside(|| leaves_a_lost_port(&["--encrypt", "require"]));
}

fn leaves_a_lost_port(options: &[&str]) {
    let network = Network::start();
    let client = network.client(options);
    let mut stream = connect(&network.here, network.server);
    talk(&mut stream);

    // As a NAT with a wrong entry: the packets of one flow are lost, and those of all others pass.
    let sockets = network.here.run(|| fs::read_to_string("/proc/thread-self/net/udp").expect("a list"));
    // The sockets of a check of the gateway have a local address, and the tunnel's has none.
    let port = sockets.lines().find_map(|socket| socket.split_whitespace().nth(1)?.strip_prefix("00000000:"));
    let port = u16::from_str_radix(port.expect("the client's socket"), 16).expect("a port");
    network.here.ip(&format!("rule add ipproto udp sport {port} blackhole"));
    talk(&mut stream);
    drop(client);
}

#[test]
#[ignore = "check"]
fn a_stream_continues_when_its_path_narrows_in_silence() {
    inside(|| {
        let network = Network::start();
        // Single datagrams, because a veth pair passes a batch whatever its MTU.
        network.here.ip("link set cable1 gso_max_segs 1");
        let client = network.client(&[]);
        let mut stream = connect(&network.here, network.server);
        talk(&mut stream);

        // The other end of the cable drops longer packets, and nothing changes on the host.
        ip("link set port1 mtu 1430");
        talk(&mut stream);
        assert_eq!(network.status()["mtu"], 1380);
        drop(client);
    });
}

#[test]
#[ignore = "long"]
fn the_status_names_where_the_packets_end() {
    inside(|| {
        let mut network = Network::start();
        let client = network.client(&[]);
        talk(&mut connect(&network.here, network.server));

        ip("link set port1 down");
        network.wait_for_problem("cable1 has no carrier");
        ip("link set port1 up");
        network.here.ip("route add blackhole 198.51.100.0/24");
        network.wait_for_problem("this host has no route to 198.51.100.1");
        network.here.ip("route del blackhole 198.51.100.0/24");
        talk(&mut connect(&network.here, network.server));

        network.router.kill();
        network.wait_for_problem("a gateway answers, but no router of protocol 41");
        network.gateway.switch.kill();
        network.wait_for_problem("no gateway answers at 198.51.100.1");
        drop(client);

        let client = network.client(&["--service", "127.0.0.1"]);
        network.wait_for_problem("are rejected with an ICMP error");
        wait("the log has the cause", || client.log().contains("are rejected with an ICMP error").then_some(()));
    });
}
