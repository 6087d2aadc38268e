//! Sends the [checks of the tunnels](dmux_controller_core::internal::path_checks::tunnels) to other gateways, and
//! acknowledges theirs.

use std::collections::BTreeMap;
use std::net::{SocketAddrV4, SocketAddrV6};

use dmux_wire::DMUX_PORT;
use dmux_wire::control::{self, CheckAck, Kind};
use dmux_wire::internal::twin;

use crate::actor::context::Context;
use crate::arp_icmp::Outgoing;
use crate::internal::path_checks::frames::{self, ExpiringSyn};
use crate::internal::path_checks::tunnels::{Encapsulation, Tunnel, TunnelCheck};
use crate::internal::{Ipv6View, icmpv6};
use crate::model::{GroupAddress, Model, Transport};
use crate::switch::packets;

/// Each tunnel that a group's clients take, or would take after a failure, with that group.
pub(crate) fn uses<'a>(cx: &'a Context, model: &'a Model) -> impl Iterator<Item = (Tunnel, GroupAddress)> + 'a {
    let gets_ipv6 = cx.planner.ipv6().is_some_and(|(_, routes)| !routes.is_empty());
    cx.planner.proxies_by_group().flat_map(move |(group, to)| {
        // The other IPv6 address is that of the public ports, whose servers join at every gateway.
        let has_ipv6 = gets_ipv6 && Ipv6View(model).given().contains_key(group.address.ip());
        let has_ipv4 = !twin::HIDDEN.contains(*group.address.ip());
        let families = [(Encapsulation::Ipv4, has_ipv4), (Encapsulation::Ipv6, has_ipv6)];
        families.into_iter().filter(|(_, is_used)| *is_used).map(move |(carries, _)| (Tunnel { to, carries }, group))
    })
}

/// The tunnels that can be checked, each with one of its groups for the checks.
pub(crate) fn checkable(cx: &Context) -> BTreeMap<Tunnel, GroupAddress> {
    let mut tunnels = BTreeMap::new();
    // The program that cannot answer a check does not pass the answers to its own, either.
    if !cx.answer_tunnel_checks.contains(&cx.gateway()) {
        return tunnels;
    }

    cx.state.read(|model| {
        for (tunnel, group) in uses(cx, model) {
            // A datagram would begin a flow that nothing ends, so a drained member would never get rid of its flows.
            let is_harmless = tunnel.carries == Encapsulation::Ipv4 || group.transport == Transport::Tcp;
            if is_harmless && cx.answer_tunnel_checks.contains(&tunnel.to) {
                tunnels.entry(tunnel).or_insert(group);
            }
        }
    });
    tunnels
}

pub(super) fn send(cx: &mut Context, check: TunnelCheck) {
    for frame in frames_of(cx, check).unwrap_or_default() {
        cx.send(&frame);
    }
}

/// `None` if the gateway or the group's address has just been removed.
fn frames_of(cx: &Context, TunnelCheck { tunnel, group, nonce }: TunnelCheck) -> Option<Vec<Outgoing>> {
    let own = cx.config.gateway.address;
    let other = cx.state.read(|model| Some(model.gateway(tunnel.to)?.unicast))?;
    match tunnel.carries {
        Encapsulation::Ipv4 => Some(vec![frames::query([own, other], group, nonce).ok()?]),
        Encapsulation::Ipv6 => {
            let address = cx.state.read(|model| Ipv6View(model).address_of(*group.address.ip()))?;
            let group = SocketAddrV6::new(address, group.address.port(), 0, 0);
            Some(ExpiringSyn { from: own, nonce }.frames(other, group).ok()?.into())
        }
    }
}

/// Handles a frame whose hop limit has ended. Returns whether it belongs to another gateway's check.
pub(crate) fn acknowledge(cx: &mut Context, frame: &[u8]) -> bool {
    let Some(packet) = icmpv6::packet(frame).filter(|packet| ExpiringSyn::is_part(packet)) else { return false };
    let Some(ExpiringSyn { from, nonce }) = ExpiringSyn::parse(packet) else { return true };

    // Anybody can send such a packet, and must not make this gateway send to a third party.
    if cx.state.read(|model| model.gateways().all(|gateway| gateway.unicast != from)) {
        return true;
    }
    let own = SocketAddrV4::new(cx.config.gateway.address, DMUX_PORT);
    if let Ok(message) = control::encode(nonce.into(), Kind::CheckAck(CheckAck::default()))
        && let Ok(answer) = packets::control(own, SocketAddrV4::new(from, DMUX_PORT), &message)
    {
        cx.send(&answer);
    }
    true
}
