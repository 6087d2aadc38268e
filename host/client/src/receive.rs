//! The way of a packet from the router to the applications. The run loop calls it for each datagram of the UDP socket,
//! and `paths.rs` for each packet of the metalink.
//!
//! ```text
//!  UDP socket ──▶ check source and shim ─┬─▶ decrypt ──▶ apply the ECN mark ──▶ dispatch ─┬─▶ applications
//!  metalink ─────────────────────────────┘                                                └─▶ the client itself
//! ```
//!
//! The *service* is the dmux network's address, to which the client sends its datagrams. The *shim* is the tunnel's
//! header. On an access LAN, packets may also arrive without UDP, by a *metalink*: a link to the LAN's gateway.
//!
//! The applications get their packets by a TUN device or by a socket. The client keeps some packets for itself:
//!
//! | applications on | the client takes |
//! | --- | --- |
//! | a device for IPv6 | router advertisements, the router's identification requests, echoed probes of the path MTU |
//! | a socket, if they get events | answers to keepalives, echoed probes, and the halves of split packets, to join |
//! | any other device or socket | nothing |

use std::net::SocketAddr;
use std::time::Duration;

use dmux_host_base::ecn::{Ecn, decapsulate};
use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_host_base::transport::Transport;
use dmux_wire::{Shim, ShimKind};

use super::port_changes::PortChanges;
use super::{IPV6, Tunnel};

impl Tunnel {
    /// Handles a datagram of the UDP socket. Only the service may deliver packets, and only those of the tunnel's
    /// protocol. All other datagrams are dropped, and counted as `strange`.
    pub(super) fn on_datagram(&mut self, now: Duration, from: SocketAddr, datagram: &[u8]) {
        let Ok((shim, packet)) = Shim::parse(datagram) else {
            self.counters.strange += 1;
            return;
        };
        let is_expected = from == self.service && shim.kind == ShimKind::Deliver && shim.protocol == self.shim.protocol;
        if !is_expected {
            self.counters.strange += 1;
            return;
        }

        // The present UDP port works, so the schedule for trying other ports is reset.
        self.port_changes = PortChanges::default();
        let outer_ecn = self.transport.received_ecn().unwrap_or_default();
        self.on_router_packet(now, packet, outer_ecn);
    }

    /// Handles a packet from the router, which may be encrypted. `outer_ecn` is the ECN field of its datagram.
    pub(super) fn on_router_packet(&mut self, now: Duration, packet: &[u8], outer_ecn: Ecn) {
        // The session is taken out for a moment, because the decrypted packet borrows from it.
        let Some(mut encryption) = self.encryption.take() else {
            // A client without encryption asks a silent IPv6 router whether it requires it, and the answer ends here.
            // Packets of other protocols are not examined, because they may look like that answer by chance.
            let is_ordinary = self.ipv6.is_none() || self.encryption_requirement.lets_through(now, packet);
            if is_ordinary {
                self.on_clear_packet(now, packet, outer_ecn);
            }
            return;
        };

        // Handshake messages and rejected packets yield nothing.
        if let Some(packet) = encryption.received(now, packet) {
            self.on_clear_packet(now, packet, outer_ecn);
        }
        self.encryption = Some(encryption);
    }

    /// Copies a congestion mark of the datagram into an IPv6 packet, or drops a packet that cannot carry it (RFC 6040).
    fn on_clear_packet(&mut self, now: Duration, packet: &[u8], outer_ecn: Ecn) {
        let outer_ecn = if self.shim.protocol == IPV6 { outer_ecn } else { Ecn::NotEct };
        if let Some(packet) = decapsulate(packet, outer_ecn) {
            self.dispatch(now, &packet);
        }
    }

    /// Passes a packet to the part of the client that it is meant for, or else to the applications.
    fn dispatch(&mut self, now: Duration, packet: &[u8]) {
        self.status_monitor.received(now, packet);
        if self.intercept_for_application(now, packet) {
            return;
        }
        let Some(ipv6) = &mut self.ipv6 else {
            self.pass_to_applications(now, packet);
            return;
        };

        let was_reachable = ipv6.is_reachable();
        let is_for_kernel = ipv6.received(now, packet);
        // The path may be another one after an outage, during which the probes have backed off.
        let is_router_back = !was_reachable && ipv6.is_reachable();
        if is_router_back && let Some(path_mtu) = &mut self.path_mtu {
            path_mtu.probe_now(now);
        }

        if is_ipv6_mtu_probe(packet) {
            self.on_probe_returned(now, packet.len());
        } else if is_for_kernel {
            self.pass_to_applications(now, packet);
        }
    }

    /// Handles the router's echo of an MTU probe of this length.
    pub(super) fn on_probe_returned(&mut self, now: Duration, length: usize) {
        if let Some(path_mtu) = &mut self.path_mtu {
            path_mtu.returned(length);
            self.adopt_path_mtu();
        }
        self.status_monitor.on_probe_returned(now, length);
    }

    /// Counts a packet, and writes it to the device or the socket.
    pub(super) fn pass_to_applications(&mut self, now: Duration, packet: &[u8]) {
        if let Some(path_mtu) = &mut self.path_mtu {
            // A path that is in use is probed more often.
            path_mtu.carried(now, packet.len());
        }
        self.counters.delivered += 1;
        self.local_end.send(packet);
    }
}

/// Whether a packet in a tunnel of IPv6 is an MTU probe. A probe consists of zeros, so it is never a valid IPv6 packet.
fn is_ipv6_mtu_probe(packet: &[u8]) -> bool {
    packet.len() >= MIN_PROBE.into() && packet.iter().all(|byte| *byte == 0)
}
