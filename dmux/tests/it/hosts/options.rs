//! Options of `dmux client` that limit what is reachable.

use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr};

use serde_json::json;

use super::network::{Network, connection_error};
use super::{ATTEMPT, connect, talk};
use crate::support::namespace::{Host, inside};
use crate::support::{PATIENCE, refused};

const ELSEWHERE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xeeee, 0, 0, 0, 0, 1);

#[test]
#[ignore = "check"]
fn users_choose_what_is_reachable() {
    inside(|| {
        let network = Network::start();
        let client = network.client(&["--only", "2001:db8:ffff::/48"]);
        talk(&mut connect(&network.here, network.server));
        let error = connection_error(&network.here, SocketAddr::from((ELSEWHERE, 80)), PATIENCE);
        assert_eq!(error.raw_os_error(), Some(libc::ENETUNREACH), "{error}");
        drop(client);

        let port = network.listen();
        // The second client could not start if the filter of the first, which was killed, still existed.
        for _ in 0..2 {
            let client = network.client(&["--inbound", "no"]);
            talk(&mut connect(&network.here, network.server));
            let error = network.connect_from_outside(port, ATTEMPT).expect_err("it is dropped");
            assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
            drop(client);
        }
        let client = network.client(&[]);
        talk(&mut connect(&network.here, network.server));
        network.connect_from_outside(port, PATIENCE).expect("accepted by default");
        drop(client);
    });
}

/// Sends an ICMPv6 echo reply that answers nothing. The kernel computes its checksum.
fn send_echo_reply(host: &Host, to: Ipv6Addr) {
    host.run(move || {
        dmux_lab::icmp_socket(to).expect("a route").send(&[129, 0, 0, 0, 0, 1, 0, 1]).expect("sent");
    });
}

fn received_echo_replies(host: &Host) -> u64 {
    let counters = host.run(|| std::fs::read_to_string("/proc/thread-self/net/snmp6").expect("counters"));
    let count = counters.lines().find_map(|line| line.strip_prefix("Icmp6InEchoReplies"));
    count.expect("a counter").trim().parse().expect("a number")
}

#[test]
fn only_answers_and_connections_to_open_ports_get_in() {
    inside(|| {
        let network = Network::start();
        let open = network.listen();
        let closed = network.listen();
        let ports = [format!("{open}/tcp"), format!("{closed}/udp")];
        let client = network.client(&["--inbound", "no", "--open", &ports[0], "--open", &ports[1]]);
        talk(&mut connect(&network.here, network.server));
        assert_eq!(network.status()["inbound"], json!({ "filtered": true, "open": ports }));

        // The connection follows the reply on the same path.
        send_echo_reply(&network.there, network.address());
        network.connect_from_outside(open, PATIENCE).expect("the port is open");
        assert_eq!(received_echo_replies(&network.here), 0);
        let error = network.connect_from_outside(closed, ATTEMPT).expect_err("it is open for UDP only");
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
        drop(client);

        let client = network.client(&[]);
        talk(&mut connect(&network.here, network.server));
        assert_eq!(network.status()["inbound"]["filtered"], false);
        send_echo_reply(&network.there, network.address());
        network.connect_from_outside(closed, PATIENCE).expect("all ports are open");
        assert_eq!(received_echo_replies(&network.here), 1);
        drop(client);
    });
}

#[test]
fn wrong_options_are_refused_with_their_cause() {
    refused(&["client", "--only", "10.0.0.0/8"], &["--only 10.0.0.0/8: this is an IPv4 prefix"]);
    refused(&["client", "--route", "10.0.0.0/8"], &["--route 10.0.0.0/8: this is an IPv4 prefix"]);
    refused(&["client", "--open", "22/tcp"], &["--inbound no"]);
    refused(&["client", "--inbound", "no", "--open", "22/tcp@::5"], &["--lan"]);
}
