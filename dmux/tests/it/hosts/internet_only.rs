//! The destinations that clients reach through `dmux router --internet-only`.
//!
//! ```text
//!  laptop ── gateway ── machine of the router ── upstream: its neighbour, with all addresses behind it
//! ```

use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr};

use dmux_host_router::denials::Denial;
use dmux_host_router::status::denied_client_packets;

use super::network::{address, connect_once, listen, set};
use super::{client, connect, router_with, serve, talk, two_hosts};
use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, PATIENCE, Process};

const MACHINE: &str = "2001:db8:1::2";
const NEIGHBOUR: &str = "2001:db8:1::1";
const PRIVATE: &str = "fd00:db8::5";

struct Network {
    _daemons: [Process; 2],
    laptop: Host,
    machine: Host,
    upstream: Host,
    _gateway: Gateway,
    /// An echo server on the internet.
    server: SocketAddr,
}

impl Network {
    /// Returns when the laptop has reached the internet.
    fn start(options: &[&str]) -> Self {
        let (laptop, machine, gateway, credentials) = two_hosts();
        let upstream = Host::unplugged();
        machine.join("uplink", &upstream, "lan");
        machine.ip(&format!("address add {MACHINE}/64 dev uplink nodad"));
        machine.ip(&format!("route add default via {NEIGHBOUR}"));
        upstream.ip(&format!("address add {NEIGHBOUR}/64 dev lan nodad"));
        upstream.ip(&format!("route add default via {MACHINE}"));
        set(&machine, "conf/all/forwarding", "1");

        let router = router_with(&gateway, &machine, 2, &credentials, &[&["--internet-only"], options].concat());
        let client = client(&gateway, &laptop, "client", &[]);
        let server = serve(&upstream);
        talk(&mut connect(&laptop, server));
        Self { _daemons: [router, client], laptop, machine, upstream, _gateway: gateway, server }
    }

    /// Starts a listener that the router's machine reaches by its default route.
    fn remote_listener(&self, address: &str) -> SocketAddr {
        self.upstream.ip(&format!("address add {address}/128 dev lan nodad"));
        listener(&self.upstream, address)
    }

    fn status(&self) -> String {
        let output = self.machine.command(DMUX).args(["router", "status"]).output().expect("dmux runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn count(&self, denial: Denial) -> u64 {
        let status = self.status();
        let ending = format!(", because {denial}");
        let count = status.lines().find_map(|line| line.strip_prefix("dropped")?.strip_suffix(&ending));
        count.map_or(0, |count| count.trim().parse().expect("a number"))
    }

    #[track_caller]
    fn assert_denied(&self, to: SocketAddr, denial: Denial) {
        let before = self.count(denial);
        let error = connect_once(&self.laptop, to, PATIENCE).expect_err("it is closed");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{to}: {error}");
        assert!(self.count(denial) > before, "{to}: {}", self.status());
    }
}

fn listener(host: &Host, address: &str) -> SocketAddr {
    SocketAddr::new(address.parse().expect("an address"), listen(host))
}

#[test]
fn clients_reach_the_internet_and_nothing_else() {
    inside(|| {
        let network = Network::start(&[]);
        network.assert_denied(listener(&network.machine, MACHINE), Denial::OwnMachine);
        network.assert_denied(listener(&network.machine, "2001:db8:7::1"), Denial::OwnMachine);
        network.assert_denied(listener(&network.upstream, NEIGHBOUR), Denial::LocalNetwork);
        network.assert_denied(network.remote_listener(PRIVATE), Denial::PrivateAddress);
        network.assert_denied(network.remote_listener("64:ff9b::10.0.0.5"), Denial::SpecialAddress);

        let own = address(&network.laptop, "dmux0").expect("an address");
        let other_subnet = if own.segments()[3] == 1 { 2 } else { 1 };
        let other_client = Ipv6Addr::new(0x2001, 0xdb8, 7, other_subnet, 0, 0, 0, 5);
        network.assert_denied((other_client, 80).into(), Denial::OtherClient);

        let ping = network.laptop.command(DMUX).args(["ping", "--protocol", "41", "--count", "2"]).output().unwrap();
        assert!(String::from_utf8_lossy(&ping.stdout).contains("by router 2001:db8:7::1"), "{ping:?}");
    });
}

#[test]
fn a_network_is_closed_as_soon_as_it_becomes_local() {
    inside(|| {
        let network = Network::start(&["--masquerade"]);
        let server = network.remote_listener("2001:db8:2::5");
        for (kind, object, denial) in [
            ("route", "2001:db8:2::/64 dev uplink", Denial::LocalNetwork),
            ("address", "2001:db8:2::2/128 dev lo", Denial::LocalNetwork),
            ("route", "local 2001:db8:2::/64 dev lo", Denial::OwnMachine),
        ] {
            connect(&network.laptop, server);
            network.machine.ip(&format!("{kind} add {object}"));
            network.assert_denied(server, denial);
            network.machine.ip(&format!("{kind} del {object}"));
        }

        // The default route of a tunnel has no next hop, and makes nothing local.
        network.machine.ip("-6 route replace default dev uplink");
        connect(&network.laptop, server);
    });
}

#[test]
#[ignore = "check"]
fn an_allowed_prefix_opens_only_its_addresses() {
    inside(|| {
        let network = Network::start(&["--allow-prefix", "fd00:db8::/64", "--allow-prefix", "2001:db8:1::2/128"]);
        connect(&network.laptop, network.remote_listener(PRIVATE));
        connect(&network.laptop, listener(&network.machine, MACHINE));
        network.assert_denied(network.remote_listener("fd00:db9::5"), Denial::PrivateAddress);
        network.assert_denied(listener(&network.upstream, NEIGHBOUR), Denial::LocalNetwork);
    });
}

#[test]
#[ignore = "check"]
fn a_client_learns_the_mtu_of_the_routers_uplink() {
    inside(|| {
        let network = Network::start(&[]);
        network.machine.ip(&format!("route replace default via {NEIGHBOUR} mtu lock 1300"));
        talk(&mut connect(&network.laptop, network.server));
        // The kernel notes the MTU at the client's route for its own source address.
        let own = address(&network.laptop, "dmux0").expect("an address");
        let route = network.laptop.ip(&format!("route get {} from {own}", network.server.ip()));
        assert!(route.contains("mtu 1300"), "{route}");
    });
}

#[test]
#[ignore = "check"]
fn the_agent_gets_the_counts_of_the_router_with_its_device() {
    inside(|| {
        let network = Network::start(&[]);
        network.assert_denied(listener(&network.machine, MACHINE), Denial::OwnMachine);
        let denied = |device| network.machine.run(move || query(device));
        let expected = (Denial::OwnMachine.to_string(), network.count(Denial::OwnMachine));
        assert_eq!(denied("v6"), [expected]);
        assert_eq!(denied("other"), []);
    });
}

fn query(device: &str) -> Vec<(String, u64)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(denied_client_packets(device))
}
