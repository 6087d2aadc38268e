//! Options of `dmux client` that limit what is reachable.

use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr};

use super::network::{Network, connection_error};
use super::{ATTEMPT, connect, talk};
use crate::support::PATIENCE;
use crate::support::namespace::inside;

const ELSEWHERE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xeeee, 0, 0, 0, 0, 1);

#[test]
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
