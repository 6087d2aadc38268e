//! The data plane of anycast groups: the targets of new flows, and the answers to gateways' checks and queries.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use dmux_tables::internal::{AnyEntry, GroupAction, GroupBucketAction};
use dmux_wire::ipv4::TCP;
use dmux_wire::{Ethernet, Ipv4, PuntReason, ipv4};

use crate::topology::{Site, address};
use crate::world::World;

const TUNNEL: u8 = 4;
const CHECK_PORT: u16 = dmux_wire::DMUX_PORT + 1;
/// Identifications of a query's tunnel, and of its answer's (p4src/arch/v1model/second_chance.p4).
const QUERY: u16 = 0x8100;
const ANSWER: u16 = 0x8200;
/// Position of TCP's flags, and two values.
const FLAGS: usize = 13;
const SYN: u8 = 0x02;
const SYN_ACK: u8 = 0x12;

/// The members and gateways that get new flows of the only group at a switch: those of clients, or of tunnels.
pub fn targets(world: &World, site: Site, is_tunnelled: bool) -> BTreeSet<Ipv4Addr> {
    let switch = world.switch(site);
    let buckets = switch.entries().find_map(|entry| match *entry {
        AnyEntry::Group(_, GroupAction::ToMembersBy { first_proxied: first @ 1.., proxied_mask, .. })
            if is_tunnelled =>
        {
            Some(first..=first + proxied_mask)
        }
        AnyEntry::Group(_, GroupAction::ToMembersBy { mask, .. } | GroupAction::ToCopies { mask, .. }) => {
            Some(0..=mask)
        }
        _ => None,
    });
    let Some(buckets) = buckets.filter(|_| switch.boot() != 0) else { return BTreeSet::new() };

    let target = |entry: &AnyEntry| match entry {
        AnyEntry::GroupBucket(key, GroupBucketAction::ToMemberBy { dst, .. }) if buckets.contains(&key.bucket) => {
            Some(*dst)
        }
        _ => None,
    };
    switch.entries().filter_map(target).collect()
}

/// Whether a switch takes IPv6 clients of a twin, also from a gateway, and has the way back to them.
pub fn serves_ipv6(world: &World, site: Site, twin: Ipv4Addr, from: Site) -> bool {
    let switch = world.switch(site);
    let count = |is_it: &dyn Fn(&AnyEntry) -> bool| switch.entries().filter(|entry| is_it(entry)).count();
    count(
        &|entry| matches!(entry, AnyEntry::Ipv6Address(_, dmux_tables::internal::Ipv6AddressAction::ToTwin { twin: to, .. }) if *to == twin),
    ) == 1
        && count(&|entry| matches!(entry, AnyEntry::Ipv6Source(key, _) if key.twin == twin)) == 1
        && count(&|entry| matches!(entry, AnyEntry::Ipv6Route(..))) == 8
        && count(&|entry| matches!(entry, AnyEntry::Ipv6Peer(key, _) if key.src == crate::topology::unicast(from)))
            == usize::from(from != site)
}

/// The site of a server that answers.
pub fn home_of(world: &World, server: Ipv4Addr) -> Option<Site> {
    world
        .port(SocketAddrV4::new(server, address(0).port()))
        .filter(|_| world.answering.lock().contains(&server))
        .map(|port| port.home)
}

impl World {
    /// Answers a frame of a site's controller, if it is a check or query that gets an answer.
    pub fn answer_check(self: &Arc<Self>, site: Site, frame: &[u8]) -> Option<()> {
        let (_, packet) = Ethernet::parse(frame).ok()?;
        let outer = Ipv4::parse(packet).ok()?;
        let inner = if outer.header.protocol == TUNNEL { Ipv4::parse(outer.payload).ok()? } else { outer };
        inner.payload.starts_with(&CHECK_PORT.to_be_bytes()).then_some(())?;
        let swapped = |header: Ipv4| Ipv4 { src: header.dst, dst: header.src, ..header };

        let mut path = vec![site];
        let mut server = outer.header.dst;
        if let Some(gateway) = self.site_of(server) {
            path.push(gateway);
            server = targets(self, gateway, true).pop_first().filter(|target| self.site_of(*target).is_none())?;
        }
        let answer = if outer.header.identification == QUERY {
            Ipv4 { identification: ANSWER, ..swapped(outer.header) }.packet(outer.payload)
        } else {
            path.push(home_of(self, server)?);
            swapped(inner.header).packet(&reply(inner.header.protocol, inner.payload)?)
        };
        let answer = [&frame[..frame.len() - packet.len()], &answer.ok()?].concat();

        let hops = path.windows(2).flat_map(|ends| [(ends[0], ends[1]), (ends[1], ends[0])]);
        let time = hops.map(|(from, to)| self.net.datagram(from, to).pop()).sum::<Option<_>>()?;
        let world = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            world.punt(site, PuntReason::Control, answer);
        });
        Some(())
    }
}

/// A server's answer to a SYN or a datagram. Controllers verify no checksum of it.
fn reply(protocol: u8, request: &[u8]) -> Option<Vec<u8>> {
    let mut reply = request.to_vec();
    reply[..4].rotate_left(2);
    match protocol {
        ipv4::UDP => {}
        TCP if request[FLAGS] == SYN => {
            let next = u32::from_be_bytes(*request[4..].first_chunk()?).wrapping_add(1);
            reply[8..12].copy_from_slice(&next.to_be_bytes());
            reply[FLAGS] = SYN_ACK;
        }
        _ => return None,
    }
    Some(reply)
}
