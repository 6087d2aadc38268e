//! Return paths of encrypted clients for a router's *peers*: the other IPv6 routers with the same prefix, at any of
//! which a packet for the client may arrive.
//!
//! ```text
//!  internet ── packet ──▶ peer ── shim, origin, packet ──▶ router with the keys ── encrypted ──▶ gateway ──▶ client
//! ```
//!
//! Keys never leave a router. So the router that has them names itself as the client's gateway, and its peers send it
//! the client's packets as they would to any gateway. Peers of earlier releases do that, too.
//!
//! Such a *relayed* path has a made-up origin, which the router does not read: it finds the client by the packet's
//! destination. The origin only has to differ for each router and session.
//!
//! ```text
//!  address: the router's │ service: 0xff, and the upper 8 bits of the session │ port: its lower 16 bits
//! ```

use std::net::SocketAddrV4;

use dmux_host_encryption::session_at;
use dmux_wire::{Origin, ServiceIndex};

use super::ReturnPath;

/// The first service index of relayed origins. A network has far fewer service addresses.
const RELAY_SERVICES: u16 = 0xff00;

/// The return path that peers use for a client of the router that receives at `own`. That of a client in the clear is
/// unchanged.
pub(super) fn for_peers(own: SocketAddrV4, return_path: ReturnPath) -> ReturnPath {
    let Some(session) = session_at(&return_path.origin) else { return return_path };
    // Peers expect one client at each origin, and the sessions of two routers may have the same identifier.
    let service = ServiceIndex(RELAY_SERVICES | (session >> u16::BITS) as u16);
    let origin = Origin::Client { address: *own.ip(), port: session as u16, service };
    ReturnPath { gateway: own, origin, ..return_path }
}

/// Whether packets on this path go to a peer, which encrypts them.
pub(super) fn is_relayed(gateway: SocketAddrV4, origin: &Origin) -> bool {
    matches!(origin, Origin::Client { address, service, .. } if address == gateway.ip() && service.0 >= RELAY_SERVICES)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use dmux_host_encryption::session_origin;
    use dmux_wire::{ProtocolId, ProviderId, Shim, ShimKind};

    use super::*;

    #[test]
    fn only_sessions_are_relayed_and_each_has_an_origin_of_its_own() {
        let routers: [SocketAddrV4; 2] = ["203.0.113.1:51701", "203.0.113.2:51701"].map(|own| own.parse().unwrap());
        let way = |origin| ReturnPath {
            gateway: "192.0.2.1:51700".parse().unwrap(),
            shim: Shim::new(ShimKind::Forward, ProtocolId(41), ProviderId(7)),
            origin,
        };
        let mut origins = HashSet::new();
        for own in routers {
            for session in [0, 1, 0x1_0000, 0xff_ffff] {
                let relayed = for_peers(own, way(session_origin(session)));
                assert!(relayed.gateway == own && is_relayed(own, &relayed.origin));
                assert!(origins.insert(relayed.origin));
            }
        }
        let clear = way(Origin::Client { address: *routers[0].ip(), port: 1000, service: ServiceIndex(1) });
        assert_eq!(for_peers(routers[0], clear), clear);
        assert!(!is_relayed(routers[0], &clear.origin));
    }
}
