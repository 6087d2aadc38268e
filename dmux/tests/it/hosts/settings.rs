//! Hosts with settings that keep their kernels from configuring IPv6.

use super::network::{Network, set};
use super::{connect, talk};
use crate::support::namespace::inside;

/// Settings of hosts without IPv6, and of hardened ones, for new interfaces.
const SETTINGS: [(&str, &str); 5] = [
    ("disable_ipv6", "1"),
    ("autoconf", "0"),
    ("accept_ra_pinfo", "0"),
    ("accept_ra_defrtr", "0"),
    ("router_solicitations", "0"),
];

#[test]
#[ignore = "check"]
fn ipv6_settings_of_the_host_do_not_matter() {
    inside(|| {
        let network = Network::start();
        for (name, value) in SETTINGS {
            let name = format!("conf/default/{name}");
            let before = set(&network.here, &name, value);
            let client = network.client(&[]);
            talk(&mut connect(&network.here, network.server));
            let routes = network.here.ip("-6 route show default");
            assert!(routes.lines().any(|route| route.starts_with("default dev dmux0")), "{name}: {routes}");
            drop(client);
            set(&network.here, &name, &before);
        }
    });
}
