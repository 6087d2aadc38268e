//! The data plane of anycast groups, as far as controllers and the simulation's invariants depend on it. An *anycast
//! group* is one address whose flows all gateways spread over a set of servers. This module has two jobs.
//!
//! The invariants ask to which *targets* a switch sends a group's new flows: to the group's servers (*members*), or to
//! other gateways. The answer is read from the switch's tables.
//!
//! The `World` asks whether a controller's frame is a *probe* that the real network would answer. If so, this module
//! makes the answer. There are two kinds of probes:
//!
//! - a *check* is a TCP SYN or a UDP datagram to a member, directly or in a tunnel through the member's gateway;
//! - a *query* is a tunnelled packet that the other gateway's switch itself returns if the group has a member there.
//!   A gateway thereby learns whether the other one can still deliver flows, without that one's controller.
//!
//! A *site* is one gateway: a switch with its controller. A switch hashes each new flow to a *bucket*, and the bucket's
//! entry names the target.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::internal::{AnyEntry, GroupAction, GroupBucketAction, Ipv6AddressAction};
use dmux_wire::ipv4::{Ipv4Packet, TCP, UDP};
use dmux_wire::{Ethernet, Ipv4, PuntReason};

use crate::topology::{HOST_PORT, Site, gateway_address};
use crate::world::World;

/// The protocol number of IPv4 in IPv4.
const TUNNEL: u8 = 4;
/// The source port of probes.
const PROBE_PORT: u16 = dmux_wire::DMUX_PORT + 1;
/// The outer IPv4 header's field Identification marks a query, and its answer (p4src/arch/v1model/second_chance.p4).
const QUERY: u16 = 0x8100;
const ANSWER: u16 = 0x8200;
/// The places of both ports in TCP and UDP, and of further fields of TCP.
const PORTS: Range<usize> = 0..4;
const SEQUENCE_NUMBER: Range<usize> = 4..8;
const ACKNOWLEDGEMENT_NUMBER: Range<usize> = 8..12;
const FLAGS: usize = 13;
const SYN: u8 = 0x02;
const SYN_ACK: u8 = 0x12;
/// Number of entries in the table of IPv6 routes of a switch that serves IPv6 clients: it has one route, and each
/// route takes an entry for each of eight shares of the destinations.
const IPV6_ROUTES: usize = 8;

/// The way by which a new flow reaches a switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    FromClient,
    /// From another gateway. For such flows, the group's entry may name a second range of buckets, from `first_proxied`
    /// on.
    InTunnel,
}

/// The members and gateways that get new flows of the only group at a site's switch.
pub fn targets(world: &World, site: Site, arrival: Arrival) -> BTreeSet<Ipv4Addr> {
    let switch = world.switch(site);
    let mut targets = BTreeSet::new();
    if switch.is_off() {
        return targets;
    }
    let Some(buckets) = switch.entries().find_map(|entry| buckets_of_group(entry, arrival)) else { return targets };

    for entry in switch.entries() {
        if let AnyEntry::GroupBucket(key, GroupBucketAction::ToMemberBy { dst, .. }) = entry
            && buckets.contains(&key.bucket)
        {
            targets.insert(*dst);
        }
    }
    targets
}

/// The hash buckets over which a group's entry spreads new flows. `None` for other entries.
fn buckets_of_group(entry: &AnyEntry, arrival: Arrival) -> Option<RangeInclusive<u16>> {
    let AnyEntry::Group(_, action) = *entry else { return None };
    // A bucket is the flow's hash under a mask, so the mask is also the highest offset. A `first_proxied` of 0 means
    // that there is no second range.
    match action {
        GroupAction::ToMembersBy { first_proxied, proxied_mask, .. }
            if arrival == Arrival::InTunnel && first_proxied != 0 =>
        {
            Some(first_proxied..=first_proxied + proxied_mask)
        }
        // `ToCopies` is the action of a group whose packets are copied to several members.
        GroupAction::ToMembersBy { mask, .. } | GroupAction::ToCopies { mask, .. } => Some(0..=mask),
        _ => None,
    }
}

/// Whether a site's switch takes the group's IPv6 clients, also from the gateway `from`, and has the way back to them.
/// `twin` is the group's IPv4 address, to which the switch maps the IPv6 address.
pub fn serves_ipv6(world: &World, site: Site, twin: Ipv4Addr, from: Site) -> bool {
    let mut addresses = 0;
    let mut sources = 0;
    let mut routes = 0;
    let mut peers = 0;
    for entry in world.switch(site).entries() {
        match entry {
            AnyEntry::Ipv6Address(_, Ipv6AddressAction::ToTwin { twin: to, .. }) if *to == twin => addresses += 1,
            AnyEntry::Ipv6Source(key, _) if key.twin == twin => sources += 1,
            AnyEntry::Ipv6Route(..) => routes += 1,
            AnyEntry::Ipv6Peer(key, _) if key.src == gateway_address(from) => peers += 1,
            _ => {}
        }
    }

    // A switch needs a peer's entry only to accept what another gateway tunnels to it.
    let expected_peers = if from == site { 0 } else { 1 };
    addresses == 1 && sources == 1 && routes == IPV6_ROUTES && peers == expected_peers
}

/// The site near a server. `None` unless the server answers.
pub fn site_of_live_server(world: &World, server: Ipv4Addr) -> Option<Site> {
    if !world.answering_servers.lock().contains(&server) {
        return None;
    }
    let uplink = world.uplink(SocketAddrV4::new(server, HOST_PORT))?;
    Some(uplink.home)
}

/// The answer to a probe.
struct ProbeAnswer {
    /// The sites that the probe passes. The answer passes them in the opposite order.
    path: Vec<Site>,
    packet: Vec<u8>,
}

impl World {
    /// Answers a frame of a site's controller, if it is a probe that gets through. Returns whether it has done so.
    pub fn answer_probe(self: &Arc<Self>, site: Site, frame: &[u8]) -> bool {
        let Ok((_, packet)) = Ethernet::parse(frame) else { return false };
        let Ok(outer) = Ipv4::parse(packet) else { return false };
        let Some(answer) = self.answer_to(site, outer) else { return false };
        let Some(round_trip) = self.round_trip(&answer.path) else { return false };

        let ethernet_header = &frame[..frame.len() - packet.len()];
        let frame = [ethernet_header, &answer.packet].concat();
        let world = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(round_trip).await;
            world.punt(site, PuntReason::Control, frame);
        });
        true
    }

    /// `None` if the packet is no probe, or nothing would answer it.
    fn answer_to(&self, site: Site, outer: Ipv4Packet<'_>) -> Option<ProbeAnswer> {
        let inner = if outer.header.protocol == TUNNEL { Ipv4::parse(outer.payload).ok()? } else { outer };
        if !inner.payload.starts_with(&PROBE_PORT.to_be_bytes()) {
            return None;
        }

        // Another gateway passes the probe to its first member, and never on to a third gateway.
        let mut path = vec![site];
        let mut server = outer.header.dst;
        if let Some(gateway) = self.site_of_gateway(server) {
            path.push(gateway);
            server = targets(self, gateway, Arrival::InTunnel).pop_first()?;
            if self.site_of_gateway(server).is_some() {
                return None;
            }
        }

        let packet = if outer.header.identification == QUERY {
            Ipv4 { identification: ANSWER, ..reversed(outer.header) }.packet(outer.payload)
        } else {
            path.push(site_of_live_server(self, server)?);
            reversed(inner.header).packet(&reply(inner.header.protocol, inner.payload)?)
        };
        Some(ProbeAnswer { path, packet: packet.ok()? })
    }

    /// The time of a datagram along a path and back. `None` if it is lost.
    fn round_trip(&self, path: &[Site]) -> Option<Duration> {
        let mut time = Duration::ZERO;
        // The network gives no latency for a lost datagram, and two for a duplicated one, of which one is enough here.
        let latency = |from, to| self.net.datagram_latencies(from, to).pop();
        for hop in path.windows(2) {
            time += latency(hop[0], hop[1])?;
            time += latency(hop[1], hop[0])?;
        }
        Some(time)
    }
}

fn reversed(header: Ipv4) -> Ipv4 {
    Ipv4 { src: header.dst, dst: header.src, ..header }
}

/// A server's answer to a SYN or a datagram. Controllers verify no checksum of it.
fn reply(protocol: u8, request: &[u8]) -> Option<Vec<u8>> {
    let mut reply = request.to_vec();
    reply[PORTS].rotate_left(size_of::<u16>());
    match protocol {
        UDP => {}
        TCP if request[FLAGS] == SYN => {
            let sequence_number = u32::from_be_bytes(request[SEQUENCE_NUMBER].try_into().ok()?);
            reply[ACKNOWLEDGEMENT_NUMBER].copy_from_slice(&sequence_number.wrapping_add(1).to_be_bytes());
            reply[FLAGS] = SYN_ACK;
        }
        _ => return None,
    }
    Some(reply)
}
