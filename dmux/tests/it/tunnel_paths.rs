//! The tunnels of joined machines on paths with a low MTU, and with a second machine that has the same key.

use std::net::UdpSocket;
use std::time::Duration;

use dmux_lab::machine::{HERE, disable_tx_offload, nft};

use crate::support::cloud::{Network, UP, Visit, serve_tcp_at};
use crate::support::namespace::{inside, ip};
use crate::support::wait;

/// Gives the link of a home a low MTU, on which fragments and ICMP errors are lost. Its router clamps only TCP.
fn narrow(net: &Network, name: &str, mtu: u16) {
    let router = net.cloud.machines[name].nat.as_ref().unwrap();
    ip(&format!("link set {name} mtu {mtu}"));
    router.ip(&format!("link set eth0 mtu {mtu}")).unwrap();
    let rules = "table netdev link {
            chain out { type filter hook egress device eth0 priority 0; ip frag-off & 0x3fff != 0 drop; }
            chain in { type filter hook ingress device eth0 priority 0; ip frag-off & 0x3fff != 0 drop; }
        }
        table ip router {
            chain out { type filter hook output priority 0; ip protocol icmp drop; }
            chain through { type filter hook forward priority 0; tcp flags syn tcp option maxseg size set 1240; }
        }";
    nft(Some(router), rules).unwrap();

    // A veth pair would pass a batch of datagrams whatever their length.
    disable_tx_offload(Some(router), "eth0").unwrap();
    disable_tx_offload(HERE, name).unwrap();
}

#[test]
#[ignore = "needs nft and ethtool"]
fn streams_and_long_datagrams_pass_a_low_mtu_that_loses_fragments() {
    inside(|| {
        let mut net = Network::new("berlin", "server laptop visitor");
        narrow(&net, "server", 1400);
        narrow(&net, "laptop", 1280);
        net.serve_tcp("server", "0.0.0.0:80");
        let server = net.cloud.on("server").run(|| UdpSocket::bind("0.0.0.0:7")).unwrap().unwrap();
        std::thread::spawn(move || {
            let mut datagram = [0; 2000];
            while let Ok((length, from)) = server.recv_from(&mut datagram) {
                let _ = server.send_to(&datagram[..length], from);
            }
        });
        let ipv6_server = std::net::TcpListener::bind("[2001:db8:ffff::9]:80").unwrap();
        serve_tcp_at(ipv6_server);

        net.start("berlin", UP);
        net.join("server", "member --group 80/tcp --group 7/udp");
        net.join("laptop", "client");
        net.shows("server", "status", "MTU of 1340 bytes");
        net.shows("laptop", "status", "MTU of 1220 bytes");
        net.visits("visitor", "203.0.113.1:80");
        net.visits("laptop", "[2001:db8:ffff::9]:80");

        let visitor = net.cloud.on("visitor").run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        visitor.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        wait("a long datagram returns", || {
            visitor.send_to(&[7; 1400], "203.0.113.1:7").unwrap();
            visitor.recv(&mut [0; 2000]).ok().filter(|length| *length == 1400)
        });

        // The path narrows further under a connection whose segments are long.
        let mut visit = wait("a visit", || Visit::begin(net.cloud.on("visitor"), "203.0.113.1:80"));
        narrow(&net, "server", 1280);
        visit.exchange();
    });
}

#[test]
#[ignore = "needs nft"]
fn the_copy_of_a_machine_is_reported_and_kept_out() {
    inside(|| {
        let mut net = Network::new("berlin", "server copy visitor");
        net.serve_tcp("server", "0.0.0.0:80");
        net.start("berlin", "up --address 203.0.113.1");
        net.join("server", "member --group 80/tcp");

        net.sh("copy", "mkdir dmux; tar -C ../server/dmux --exclude 'agent.*' -c . | tar -C dmux -x");
        let mut copy = net.spawn("copy", "up --foreground");
        net.shows("berlin", "status", "two machines have the key of server");
        net.shows("berlin", "status", "the one at 203.0.113.2:");
        net.visits("visitor", "203.0.113.1:80");
        net.shows("copy", "status", "a copy of this machine");
        for _ in 0..10 {
            net.visits("visitor", "203.0.113.1:80");
            assert!(net.run("copy", "agent status").contains("none answers"));
        }

        // Its `dmux up` may still be waiting for the tunnel.
        copy.kill();
        net.run("copy", "leave --only-here");
        net.visits("visitor", "203.0.113.1:80");
    });
}
