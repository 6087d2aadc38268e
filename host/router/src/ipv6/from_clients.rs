//! The first hop's decision about each packet from a client. Pure.

use std::net::Ipv6Addr;
use std::time::Duration;

use dmux_host_base::path_mtu::MIN_PROBE;
use dmux_wire::ipv6::echo_answer;
use dmux_wire::{Ipv6, Origin};

use super::reservations::Sender;
use super::{FirstHop, Verdict};
use crate::{Delivery, ReturnPath};

/// Whether one host of a network can have this address.
fn is_of_host(address: Ipv6Addr) -> bool {
    !(address.is_multicast() || address.is_loopback() || address.is_unspecified())
}

/// Relation between a packet's origin and the subnet of its source address.
enum SourceOwner {
    /// The origin is the current one of the subnet's client.
    Its,
    /// The origin is the previous one of the subnet's client, which has just moved.
    Late,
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

    /// `client` is the origin that the gateway has named. That of the delivery differs if it names an encrypted session.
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
            return Verdict { pass: false, released: self.release(&way), answer };
        }

        // `dmux ping` requests echoes from all routers. Its source address is not from this router.
        if header.dst.is_multicast()
            && let Some(reply) = echo_answer(packet, Some(self.prefix.own()))
        {
            return Verdict::answering(Some(reply));
        }
        if !is_of_host(header.dst) || header.dst.is_unicast_link_local() {
            self.dropped.unroutable += 1;
            return Verdict::default();
        }

        match self.prefix.subnet(header.src) {
            Some(subnet) if subnet != 0 => self.handle_data(now, way, sender, subnet, packet),
            // The client uses an address of another router's prefix. Once identified, it gets a prefix here.
            None if is_of_host(header.src) => {
                self.dropped.foreign += 1;
                Verdict::answering(self.identify_sender(now, way, packet, header.src, self.dropped.foreign))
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
            SourceOwner::Its => self.refresh(now, subnet, way),
            SourceOwner::Late => None,
            SourceOwner::NoClient => {
                self.clients.adopt(now, subnet, way);
                self.identify(now, way, packet)
            }
            SourceOwner::Unclear => {
                self.dropped.foreign += self.waiting.keep(now, way.origin, packet);
                let attempt = self.waiting.count(&way.origin);
                let source = self.prefix.address(subnet, 0);
                return Verdict::answering(self.identify_sender(now, way, packet, source, attempt));
            }
        };
        Verdict { pass: true, answer, ..Verdict::default() }
    }

    fn source_owner(&self, now: Duration, origin: &Origin, sender: Sender, subnet: u64) -> SourceOwner {
        match self.clients.get(subnet) {
            Some(client) if client.way.origin == *origin => SourceOwner::Its,
            Some(client) if client.has_just_left(origin, now) => SourceOwner::Late,
            Some(client) if !client.is_gone(now) => SourceOwner::Unclear,
            // The identified client at this origin has another subnet, so the packet is another client's.
            _ if self.clients.is_identified(origin) => SourceOwner::Unclear,
            _ if !self.clients.reservations.permits(subnet, sender, None) => SourceOwner::Unclear,
            _ => SourceOwner::NoClient,
        }
    }

    /// The answer to a keepalive or an MTU probe.
    fn handle_zeros(&mut self, now: Duration, way: ReturnPath, packet: &[u8]) -> Option<Vec<u8>> {
        // A client takes any answer for a sign that it is served. So after a restart, this router first has to learn of it.
        let Some(subnet) = self.clients.at(&way.origin) else { return self.identify(now, way, packet) };

        if packet.len() >= MIN_PROBE.into() {
            // The echo of a probe shows that this length passes in both directions.
            return Some(packet.to_vec());
        }
        self.refresh(now, subnet, way).or_else(|| self.test_identification(now, subnet, packet))
    }

    /// The queued packets of the client at this origin, if their source addresses are in its subnet.
    fn release(&mut self, way: &ReturnPath) -> Vec<Vec<u8>> {
        let Some(subnet) = self.clients.at(&way.origin) else { return Vec::new() };
        let mut packets = self.waiting.take(&way.origin);
        let before = packets.len();
        packets.retain(|packet| {
            Ipv6::parse(packet).is_ok_and(|(header, _)| self.prefix.subnet(header.src) == Some(subnet))
        });
        self.dropped.foreign += (before - packets.len()) as u64;
        packets
    }
}
