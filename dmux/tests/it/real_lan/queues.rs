//! The queues of metalinks, between `dmux client` and `dmux router --tun`: bursts above the rate wait instead of being lost,
//! and a flood costs another flow of the same host nothing.
//!
//! A stall of the switch lets its meter drop packets, so each test repeats its trial until one is whole. Without the queues
//! none is.

use super::*;

const ROUTER_WITH_TUN: &str = "dmux router --address 10.0.1.254 --protocol 41 --provider 7 --credentials outside --tun v6 --prefix 2001:db8:7::/48";
const ROUTER_ADDRESS: &str = "2001:db8:7::1";
/// The burst takes 200 ms at this rate, and is twice what a meter lets pass.
const LEASE: &str = "2M";
const BURST: usize = 40;
/// Packets that take a second at the lease's rate.
const FLOOD: usize = 200;
const LONG: usize = 1200;
const SHORT: usize = 10;
/// Time without a packet after which a trial has ended.
const QUIET: Duration = Duration::from_millis(700);

struct Leased {
    site: Site,
    _daemons: [Process; 2],
}

impl Leased {
    fn start(encryption: &str) -> Self {
        let site = Site::cabled(SwitchKind::Embedded);
        let daemons = site.configure();
        let site = site.run_daemons(&daemons, "dmux access-link create lan --gateway berlin --capacity 100M");
        site.at_gateway("dmux metanet create 41 --name video --admit-up-to 100M");
        let router = site.spawn(None, ROUTER_WITH_TUN);
        site.wait_for("dmux get routers", "live");

        // Without a route to the service address, the host has no tunnel to fall back on.
        site.host.ip("route delete default").unwrap();
        let client = format!("dmux client --interface eth0 --rate {LEASE} {encryption}");
        let client = site.spawn(Some(&site.host), &client);
        wait("the host has IPv6", || client.log().contains("IPv6 is configured").then_some(()));
        Self { site, _daemons: [router, client] }
    }

    /// A new socket at the host's IPv6 address.
    fn at_host(&self) -> UdpSocket {
        let route = socket(&self.site.host, "[::]:0");
        wait("the host has its route", || route.connect((ROUTER_ADDRESS, 9)).ok());
        let address = route.local_addr().unwrap().ip();
        with_timeout(self.site.host.run(move || UdpSocket::bind((address, 0))).unwrap().unwrap())
    }
}

/// A new socket at the router's IPv6 address.
fn at_router() -> UdpSocket {
    with_timeout(wait("the router has its address", || UdpSocket::bind((ROUTER_ADDRESS, 0)).ok()))
}

fn with_timeout(socket: UdpSocket) -> UdpSocket {
    socket.set_read_timeout(Some(QUIET)).unwrap();
    socket
}

fn send(from: &UdpSocket, to: &UdpSocket, length: usize, count: usize) {
    for _ in 0..count {
        from.send_to(&vec![0; length], to.local_addr().unwrap()).unwrap();
    }
}

/// The lengths of the datagrams that arrive, in their order.
fn arrivals(at: &UdpSocket) -> Vec<usize> {
    std::iter::from_fn(|| at.recv(&mut [0; LONG]).ok()).collect()
}

#[test]
#[ignore = "check"]
fn a_burst_to_an_endpoint_arrives_whole() {
    inside(|| {
        let leased = Leased::start("--encrypt no");
        let host = leased.at_host();
        let server = at_router();

        wait("a burst loses nothing", || {
            send(&server, &host, LONG, BURST);
            (arrivals(&host).len() == BURST).then_some(())
        });
    });
}

/// Whether a packet of another flow overtakes a flood that has just been sent, and the flood's excess is dropped.
fn overtakes(flooder: &UdpSocket, other: &UdpSocket, receiver: &UdpSocket) -> bool {
    send(flooder, receiver, LONG, FLOOD);
    send(other, receiver, SHORT, 1);

    let lengths = arrivals(receiver);
    let Some(position) = lengths.iter().position(|length| *length == SHORT) else { return false };
    let overtaken = lengths.len() - position - 1;
    overtaken > BURST && lengths.len() < FLOOD
}

#[test]
#[ignore = "check"]
fn an_encrypted_packet_overtakes_its_hosts_flood_in_both_directions() {
    inside(|| {
        let leased = Leased::start("--encrypt require --authority dmux/authority/ca.crt");

        wait("towards the host", || overtakes(&at_router(), &at_router(), &leased.at_host()).then_some(()));
        wait("from the host", || overtakes(&leased.at_host(), &leased.at_host(), &at_router()).then_some(()));
    });
}
