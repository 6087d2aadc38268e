//! Sends the [checks of the tunnels](dmux_controller_core::internal::path_checks::tunnels) to other gateways, and
//! acknowledges the checks of those gateways. The clients of an anycast group take such a tunnel when their server is
//! at another gateway. `gateway_checks` decides when to send. The results are only for `dmux status`.
//!
//! A firewall decides about each IP protocol by itself, so IPv4 in IPv4 and IPv6 in IPv4 count as two tunnels:
//!
//!  - An IPv4 tunnel is checked by a query about a group, which the other switch returns.
//!  - An IPv6 tunnel is checked by a SYN whose hop limit ends at the other switch. That switch punts it, and its
//!    controller acknowledges it by a datagram.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4, SocketAddrV6};

use dmux_wire::DMUX_PORT;
use dmux_wire::control::{self, CheckAck, Kind};
use dmux_wire::internal::twin;

use crate::actor::context::Context;
use crate::arp_icmp::Outgoing;
use crate::internal::model::{GroupAddress, Model, Transport};
use crate::internal::path_checks::frames::{self, ExpiringSyn};
use crate::internal::path_checks::tunnels::{Encapsulation, Tunnel, TunnelCheck};
use crate::internal::{Ipv6View, icmpv6};
use crate::switch::packets;

/// Each tunnel that a group's clients take, or would take after a failure, with that group.
pub(crate) fn uses<'a>(cx: &'a Context, model: &'a Model) -> impl Iterator<Item = (Tunnel, GroupAddress)> + 'a {
    let gets_ipv6 = cx.planner.ipv6().is_some_and(|(_, routes)| !routes.is_empty());
    let gateways_by_group = cx.planner.proxies_by_group();
    gateways_by_group.flat_map(move |(group, to)| {
        // Only the IPv6 addresses that operators have given to groups count. That of the public ports needs no tunnel,
        // because their servers join at every gateway.
        let has_ipv6 = gets_ipv6 && Ipv6View(model).given().contains_key(group.address.ip());
        // A group with only an IPv6 address has a reserved IPv4 one inside dmux.
        let has_ipv4 = !twin::HIDDEN.contains(*group.address.ip());
        let families = [(Encapsulation::Ipv4, has_ipv4), (Encapsulation::Ipv6, has_ipv6)];
        families.into_iter().filter(|(_, is_used)| *is_used).map(move |(carries, _)| (Tunnel { to, carries }, group))
    })
}

/// The tunnels that can be checked, each with one of its groups for the checks.
pub(crate) fn checkable(cx: &Context) -> BTreeMap<Tunnel, GroupAddress> {
    let mut tunnels = BTreeMap::new();
    // The program that cannot answer a check does not pass the answers to its own, either.
    if !cx.tunnel_check_responders.contains(&cx.gateway()) {
        return tunnels;
    }

    cx.known_state.read(|model| {
        for (tunnel, group) in uses(cx, model) {
            // A datagram would begin a flow that nothing ends, so a drained member would never get rid of its flows.
            let is_harmless = tunnel.carries == Encapsulation::Ipv4 || group.transport == Transport::Tcp;
            if is_harmless && cx.tunnel_check_responders.contains(&tunnel.to) {
                tunnels.entry(tunnel).or_insert(group);
            }
        }
    });
    tunnels
}

/// Sends the frames of one check.
pub(super) fn send(cx: &mut Context, check: TunnelCheck) {
    for frame in frames_of(cx, check).unwrap_or_default() {
        cx.send(&frame);
    }
}

/// `None` if the gateway or the group's address has just been removed.
fn frames_of(cx: &Context, TunnelCheck { tunnel, group, nonce }: TunnelCheck) -> Option<Vec<Outgoing>> {
    let own = cx.config.gateway.address;
    let other = cx.known_state.read(|model| Some(model.gateway(tunnel.to)?.unicast))?;
    match tunnel.carries {
        Encapsulation::Ipv4 => Some(vec![frames::query([own, other], group, nonce).ok()?]),
        Encapsulation::Ipv6 => {
            let address = cx.known_state.read(|model| Ipv6View(model).address_of(*group.address.ip()))?;
            let group = SocketAddrV6::new(address, group.address.port(), 0, 0);
            Some(ExpiringSyn { from: own, nonce }.frames(other, group).ok()?.into())
        }
    }
}

/// Handles a frame whose hop limit has ended. Returns whether it belongs to another gateway's check.
pub(crate) fn acknowledge(cx: &mut Context, frame: &[u8]) -> bool {
    let Some(packet) = icmpv6::packet(frame).filter(|packet| ExpiringSyn::is_part(packet)) else { return false };

    let own = cx.config.gateway.address;
    let is_gateway = |address| cx.known_state.read(|model| model.gateways().any(|gateway| gateway.unicast == address));
    if let Some(answer) = acknowledgement(packet, own, is_gateway) {
        cx.send(&answer);
    }
    true
}

/// `None` unless the IPv6 packet is the SYN of a gateway's check. Anybody can send such a packet, and must not make
/// this gateway send to a third party.
fn acknowledgement(packet: &[u8], own: Ipv4Addr, is_gateway: impl Fn(Ipv4Addr) -> bool) -> Option<Outgoing> {
    let ExpiringSyn { from, nonce } = ExpiringSyn::parse(packet)?;
    if !is_gateway(from) {
        return None;
    }
    let message = control::encode(nonce.into(), Kind::CheckAck(CheckAck::default())).ok()?;
    packets::control(SocketAddrV4::new(own, DMUX_PORT), SocketAddrV4::new(from, DMUX_PORT), &message).ok()
}

#[cfg(test)]
mod tests {
    use dmux_wire::frame::UdpFrame;
    use dmux_wire::{Ethernet, Ipv4};

    use super::*;

    const OWN: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 1);
    const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 1);
    const STRANGER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);

    fn answer_to(from: Ipv4Addr) -> Option<Outgoing> {
        let [syn, _] = ExpiringSyn { from, nonce: 7 }.frames(OWN, "[2001:db8::20]:80".parse().unwrap()).unwrap();
        let tunnel = Ipv4::parse(Ethernet::parse(&syn.frame).unwrap().1).unwrap();
        acknowledgement(tunnel.payload, OWN, |address| address == GATEWAY)
    }

    #[test]
    fn only_a_gateway_gets_an_answer_to_its_check() {
        let answer = answer_to(GATEWAY).unwrap();
        assert_eq!(*UdpFrame::parse(&answer.frame).unwrap().to.ip(), GATEWAY);
        assert!(answer_to(STRANGER).is_none());
    }
}
