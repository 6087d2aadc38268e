//! Hosts that change their network, on narrow lines, too.

use std::time::Duration;

use super::network::{Network, set};
use super::{connect, talk};
use crate::support::namespace::{inside, ip};
use crate::support::wait;

/// Shorter than the interval of the client's keepalives, 20 s, which would also announce its new address.
const SOON: Duration = Duration::from_secs(8);

#[test]
fn a_moved_host_that_ignores_pings_is_reachable_at_once() {
    inside(|| {
        let network = Network::start();
        set(&network.here, "icmp/echo_ignore_all", "1");
        let client = network.client(&[]);
        let mut stream = connect(&network.here, network.server);
        talk(&mut stream);
        let port = network.listen();

        // The host sends nothing by itself.
        network.change_address(9);
        network.connect_from_outside(port, SOON).expect("its new address is known");
        network.change_address(10);
        talk(&mut stream);
        drop(client);
    });
}

#[test]
#[ignore = "check"]
fn transfers_continue_on_a_narrower_line() {
    inside(|| {
        let network = Network::start();
        let client = network.client(&[]);
        let mut stream = connect(&network.here, network.server);
        talk(&mut stream);

        // The other end of the cable drops longer packets, and no ICMP error reports it.
        ip("link set port1 mtu 1430");
        network.change_address(9);
        talk(&mut stream);

        // Below 1324 bytes, the packets that IPv6 requires do not fit.
        ip("link set port1 mtu 1280");
        network.change_address(10);
        wait("the client measures it", || client.log().contains("the path MTU is below").then_some(()));
        talk(&mut connect(&network.here, network.server));
        drop(client);
    });
}
