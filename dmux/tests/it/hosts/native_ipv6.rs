//! Hosts whose network gets IPv6 of its own.

use super::network::Network;
use super::{connect, talk};
use crate::support::PATIENCE;
use crate::support::namespace::{Host, inside};

#[test]
fn connections_continue_when_the_network_gets_ipv6() {
    inside(|| {
        let network = Network::start();
        let here = &network.here;
        let client = network.client(&[]);
        let mut stream = connect(here, network.server);
        talk(&mut stream);

        // This provider drops all packets, as others drop those with a foreign source address (BCP 38).
        let provider = Host::on(3, "port3");
        here.join("native", &provider, "customer");
        provider.ip("address add 2001:db8:b::1/64 dev customer nodad");
        here.ip("address add 2001:db8:b::2/64 dev native nodad");
        here.ip("-6 route add default via 2001:db8:b::1 metric 1024");
        let route = here.ip("-6 route get 2001:db8:eeee::1");
        assert!(route.contains("dev native"), "new connections use the network: {route}");
        talk(&mut stream);
        let port = network.listen();
        network.connect_from_outside(port, PATIENCE).expect("the address is reachable");

        here.ip("link set native down");
        talk(&mut stream);
        talk(&mut connect(here, network.server));
        drop(client);
    });
}
