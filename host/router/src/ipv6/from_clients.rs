//! The first hop's decision about each packet from a client. Pure; `tun.rs` calls it, and carries out the [`Verdict`].
//!
//! A client may send only from its own subnet, a /64 of the router's prefix. The router knows a client by its *origin*:
//! its IPv4 address and port, or its metalink. If origin and subnet do not match, the router *identifies* the sender:
//! it asks for its link-local address, which stays the same when a client moves. A `Sender` says whether the origin
//! proves that the client is a certain member of the network (a *joined machine*), for which a subnet may be reserved.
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

use super::prefix::{ROUTER_SUBNET, SubnetNumber};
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

    /// As [`delivered`](Self::delivered). `real_origin` is the one that the gateway has named. For a decrypted packet,
    /// the delivery has a made-up origin in its place, which stands for the session.
    pub(super) fn delivered_from(&mut self, now: Duration, delivery: &Delivery<'_>, real_origin: Origin) -> Verdict {
        let return_path = delivery.way();
        let packet = delivery.packet;
        let sender = self.proven_sender(real_origin);

        // Zeros are a keepalive or an MTU probe; Ethernet pads short ones.
        if packet.iter().all(|byte| *byte == 0) {
            return Verdict::answering(self.answer_keepalive_or_probe(now, return_path, packet));
        }
        let Ok((header, payload)) = Ipv6::parse(packet) else {
            self.dropped.malformed += 1;
            return Verdict::default();
        };
        if header.src.is_unicast_link_local() {
            let answer = self.handle_link_local(now, return_path, sender, &header, payload);
            return Verdict { pass: false, released: self.release_waiting(&return_path), answer };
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
            Some(subnet) if subnet != ROUTER_SUBNET => self.handle_data(now, return_path, sender, subnet, packet),
            // The client uses an address of another router's prefix. Once identified, it gets a prefix here.
            None if is_host_address(header.src) => {
                self.dropped.foreign += 1;
                // Nothing is stored about this sender, so the counter of all such packets numbers the attempts.
                let attempt = self.dropped.foreign;
                Verdict::answering(self.identify_sender(now, return_path, packet, header.src, attempt))
            }
            _ => {
                self.dropped.foreign += 1;
                Verdict::default()
            }
        }
    }

    /// Handles a packet from an address in a client's subnet.
    fn handle_data(
        &mut self,
        now: Duration,
        return_path: ReturnPath,
        sender: Sender,
        subnet: SubnetNumber,
        packet: &[u8],
    ) -> Verdict {
        let answer = match self.source_owner(now, &return_path.origin, sender, subnet) {
            SourceOwner::Sender => self.note_activity(now, subnet, return_path),
            SourceOwner::MovedSender => None,
            SourceOwner::NoClient => {
                // The sender may have got the subnet before this router restarted.
                self.clients.adopt(now, subnet, return_path);
                self.identify(now, return_path, packet)
            }
            SourceOwner::Unclear => {
                let dropped_packets = self.waiting.push(now, return_path.origin, packet);
                self.dropped.foreign += dropped_packets;
                // Each queued packet causes a request, so their count numbers the attempts.
                let attempt = self.waiting.count(&return_path.origin);
                let source = self.prefix.address(subnet, 0);
                return Verdict::answering(self.identify_sender(now, return_path, packet, source, attempt));
            }
        };
        Verdict { pass: true, answer, ..Verdict::default() }
    }

    fn source_owner(&self, now: Duration, origin: &Origin, sender: Sender, subnet: SubnetNumber) -> SourceOwner {
        match self.clients.get(subnet) {
            Some(client) if client.return_path.origin == *origin => SourceOwner::Sender,
            Some(client) if client.has_just_left(origin, now) => SourceOwner::MovedSender,
            Some(client) if !client.may_be_taken_over(now) => SourceOwner::Unclear,
            // The subnet is unused. But the identified client at this origin has another subnet, so the packet is
            // another client's.
            _ if self.clients.is_identified(origin) => SourceOwner::Unclear,
            // The subnet is reserved for a joined machine, and the origin does not prove that the sender is that machine.
            _ if !self.clients.reservations.permits(subnet, sender, None) => SourceOwner::Unclear,
            _ => SourceOwner::NoClient,
        }
    }

    /// The answer to a keepalive or an MTU probe.
    fn answer_keepalive_or_probe(&mut self, now: Duration, return_path: ReturnPath, packet: &[u8]) -> Option<Vec<u8>> {
        // A client takes an echo for a sign that it is served, so an unknown client is identified first.
        let Some(subnet) = self.clients.subnet_at(&return_path.origin) else {
            return self.identify(now, return_path, packet);
        };

        if packet.len() >= MIN_PROBE.into() {
            // The echo of a probe shows that this length passes in both directions.
            return Some(packet.to_vec());
        }
        let advertisement = self.note_activity(now, subnet, return_path);
        advertisement.or_else(|| self.test_whether_client_answers(now, subnet, packet))
    }

    /// The queued packets of the client at this origin, if their source addresses are in its subnet.
    fn release_waiting(&mut self, return_path: &ReturnPath) -> Vec<Vec<u8>> {
        let Some(subnet) = self.clients.subnet_at(&return_path.origin) else { return Vec::new() };

        let mut packets = self.waiting.take(&return_path.origin);
        let before = packets.len();
        packets.retain(|packet| {
            Ipv6::parse(packet).is_ok_and(|(header, _)| self.prefix.subnet(header.src) == Some(subnet))
        });
        self.dropped.foreign += (before - packets.len()) as u64;
        packets
    }
}
