//! The first hop's decision about each packet from a client. Pure; `tun.rs` calls it, and carries out the [`Verdict`].
//!
//! A client may send only from its own subnet, a /64 of the router's prefix. The router knows a client by its *origin*:
//! its IPv4 address and port, or its metalink. If origin and subnet do not match, the router *identifies* the sender:
//! it asks for its link-local address, which stays the same when a client moves.
//!
//! | packet | verdict |
//! | --- | --- |
//! | zeros: a keepalive or an MTU probe | answered by the router |
//! | from a link-local address | for the router: a solicitation, or the answer to an identification |
//! | from the sender's own subnet | passes |
//! | from a subnet without a client | passes, and the sender is identified |
//! | from another client's subnet | queued until the sender is identified |
//! | from outside the prefix | dropped, and the sender is identified, so that it gets a subnet here |

use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_wire::ipv6::echo_answer;
use dmux_wire::{Ipv6, Origin};

use super::reservations::Sender;
use super::{FirstHop, Verdict};
use crate::{Delivery, ReturnPath};

/// Whether one host of a network can have this address.
fn is_host_address(address: Ipv6Addr) -> bool {
    !(address.is_multicast() || address.is_loopback() || address.is_unspecified())
}

/// Who owns the subnet of a packet's source address, judged by the packet's origin.
enum SourceOwner {
    /// The origin is the current one of the subnet's client.
    Sender,
    /// The origin is the previous one of the subnet's client, which has just moved.
    MovedSender,
    /// The subnet has no known client.
    NoClient,
    /// The subnet belongs to a client that was not seen at this origin, or the origin to another client.
    Unclear,
}

impl FirstHop {
    /// Handles a packet from a client.
    pub fn delivered(&mut self, now: Duration, delivery: &Delivery<'_>) -> Verdict {
        self.delivered_from(now, delivery, delivery.origin)
    }

    /// As [`delivered`](Self::delivered). `client` is the origin that the gateway has named. The delivery's origin
    /// differs from it if it names an encrypted session.
    pub(super) fn delivered_from(&mut self, now: Duration, delivery: &Delivery<'_>, client: Origin) -> Verdict {
        let way = delivery.way();
        let packet = delivery.packet;
        let sender = self.sender(client);

        // Zeros are a keepalive or an MTU probe; Ethernet pads short ones.
        if packet.iter().all(|byte| *byte == 0) {
            return Verdict::answering(self.handle_zeros(now, way, packet));
        }
        let Ok((header, payload)) = Ipv6::parse(packet) else {
            self.dropped.malformed += 1;
            return Verdict::default();
        };
        if header.src.is_unicast_link_local() {
            let answer = self.handle_link_local(now, way, sender, &header, payload);
            return Verdict { pass: false, released: self.release_waiting(&way), answer };
        }

        // `dmux ping` requests echoes from all routers. Its source address is not from this router.
        if header.dst.is_multicast()
            && let Some(reply) = echo_answer(packet, Some(self.prefix.own()))
        {
            return Verdict::answering(Some(reply));
        }
        if !is_host_address(header.dst) || header.dst.is_unicast_link_local() {
            self.dropped.unroutable += 1;
            return Verdict::default();
        }

        match self.prefix.subnet(header.src) {
            Some(subnet) if subnet != 0 => self.handle_data(now, way, sender, subnet, packet),
            // The client uses an address of another router's prefix. Once identified, it gets a prefix here.
            None if is_host_address(header.src) => {
                self.dropped.foreign += 1;
                // Nothing is stored about this sender, so the counter of all such packets numbers the attempts.
                let attempt = self.dropped.foreign;
                Verdict::answering(self.identify_sender(now, way, packet, header.src, attempt))
            }
            _ => {
                self.dropped.foreign += 1;
                Verdict::default()
            }
        }
    }

    /// Handles a packet from an address in a client's subnet.
    fn handle_data(&mut self, now: Duration, way: ReturnPath, sender: Sender, subnet: u64, packet: &[u8]) -> Verdict {
        let answer = match self.source_owner(now, &way.origin, sender, subnet) {
            SourceOwner::Sender => self.refresh(now, subnet, way),
            SourceOwner::MovedSender => None,
            SourceOwner::NoClient => {
                // The sender may have got the subnet before this router restarted.
                self.clients.adopt(now, subnet, way);
                self.identify(now, way, packet)
            }
            SourceOwner::Unclear => {
                let lost = self.waiting.keep(now, way.origin, packet);
                self.dropped.foreign += lost;
                let attempt = self.waiting.count(&way.origin);
                let source = self.prefix.address(subnet, 0);
                return Verdict::answering(self.identify_sender(now, way, packet, source, attempt));
            }
        };
        Verdict { pass: true, answer, ..Verdict::default() }
    }

    fn source_owner(&self, now: Duration, origin: &Origin, sender: Sender, subnet: u64) -> SourceOwner {
        match self.clients.get(subnet) {
            Some(client) if client.way.origin == *origin => SourceOwner::Sender,
            Some(client) if client.has_just_left(origin, now) => SourceOwner::MovedSender,
            Some(client) if !client.is_gone(now) => SourceOwner::Unclear,
            // The subnet is unused. But the identified client at this origin has another subnet, so the packet is
            // another client's.
            _ if self.clients.is_identified(origin) => SourceOwner::Unclear,
            // The subnet is reserved for a joined machine, and the origin does not prove that the sender is that machine.
            _ if !self.clients.reservations.permits(subnet, sender, None) => SourceOwner::Unclear,
            _ => SourceOwner::NoClient,
        }
    }

    /// The answer to a keepalive or an MTU probe.
    fn handle_zeros(&mut self, now: Duration, way: ReturnPath, packet: &[u8]) -> Option<Vec<u8>> {
        // A client takes an echo for a sign that it is served, so an unknown client is identified first.
        let Some(subnet) = self.clients.subnet_at(&way.origin) else { return self.identify(now, way, packet) };

        if packet.len() >= MIN_PROBE.into() {
            // The echo of a probe shows that this length passes in both directions.
            return Some(packet.to_vec());
        }
        self.refresh(now, subnet, way).or_else(|| self.test_identification(now, subnet, packet))
    }

    /// The queued packets of the client at this origin, if their source addresses are in its subnet.
    fn release_waiting(&mut self, way: &ReturnPath) -> Vec<Vec<u8>> {
        let Some(subnet) = self.clients.subnet_at(&way.origin) else { return Vec::new() };

        let mut packets = self.waiting.take(&way.origin);
        let before = packets.len();
        packets.retain(|packet| {
            Ipv6::parse(packet).is_ok_and(|(header, _)| self.prefix.subnet(header.src) == Some(subnet))
        });
        self.dropped.foreign += (before - packets.len()) as u64;
        packets
    }
}
