//! Programs on a host while no router answers.

use std::net::{Ipv6Addr, TcpStream, UdpSocket};
use std::thread;

use super::network::{Network, connection_error};
use super::{connect, talk};
use crate::support::namespace::inside;
use crate::support::{PATIENCE, wait};

/// Sends a datagram through dmux, as long as there is a route.
fn send(network: &Network) {
    let server = network.server;
    network.here.run(move || {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).expect("bound");
        let _ = socket.send_to(b"hello", server);
    });
}

fn wait_until_withdrawn(network: &Network) {
    wait("the default routes are withdrawn", || {
        send(network);
        network.here.ip("-6 route show default").is_empty().then_some(())
    });
}

#[test]
#[ignore = "check"]
fn connections_fail_at_once_while_no_router_answers() {
    inside(|| {
        let mut network = Network::start();
        let client = network.client(&[]);
        talk(&mut connect(&network.here, network.server));

        network.router.kill();
        let server = network.server;
        // The kernel alone would repeat the first packet for two minutes.
        let begun = network.here.run(move || thread::spawn(move || TcpStream::connect_timeout(&server, PATIENCE)));
        wait_until_withdrawn(&network);
        let begun = begun.join().expect("it ends").expect_err("no router answers");
        let later = connection_error(&network.here, server, PATIENCE);
        assert_eq!([begun, later].map(|error| error.raw_os_error()), [Some(libc::ENETUNREACH); 2]);
        let reports = || client.log().matches("no answers, so IPv6 has no route").count();
        wait("the client reports it", || (reports() > 0).then_some(()));

        network.restart_router();
        talk(&mut connect(&network.here, server));
        assert_eq!(reports(), 1, "{}", client.log());

        // The kill switch of a VPN: the kernel refuses the client's datagrams.
        network.here.ip("route add blackhole 198.51.100.0/24");
        wait_until_withdrawn(&network);
        network.here.ip("route del blackhole 198.51.100.0/24");
        talk(&mut connect(&network.here, server));
        drop(client);
    });
}
