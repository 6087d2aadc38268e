//! The entries for IPv6 (p4src/arch/v1model/ipv6/), except those of filters, scopes and members.

use std::net::Ipv6Addr;

use dmux_tables::internal::{
    Ipv6AddressAction, Ipv6AddressKey, Ipv6GuardAction, Ipv6GuardKey, Ipv6PeerAction, Ipv6PeerKey, Ipv6RouteAction,
    Ipv6RouteKey, Ipv6SourceAction, Ipv6SourceKey, PortId, Prefix,
};
use dmux_wire::internal::{Ipv6Prefix, twin};
use dmux_wire::{GatewayId, Ipv4Prefix};

use super::site_change::PlannedSite;
use super::{Delta, Entry, Planner, static_entities};
use crate::model::Model;
use crate::model::ipv6::Ipv6View;
use crate::path_checks::frames::IPV6_CHECK_SOURCE;
use crate::site::ipv6::{Ipv6Route, link_local};

/// Sources that no host has.
const MARTIANS: [Ipv6Prefix; 3] = [
    // Unspecified, loopback, IPv4-compatible and IPv4-mapped addresses.
    Ipv6Prefix::containing(Ipv6Addr::UNSPECIFIED, 64),
    // A direct member's answer to such a client would go to the controller.
    Ipv6Prefix::containing(IPV6_CHECK_SOURCE, 64),
    // Multicast.
    Ipv6Prefix::containing(Ipv6Addr::from_bits(u128::MAX), 8),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PlannedIpv6 {
    addresses: Vec<Ipv6Addr>,
    routes: Vec<Ipv6Route>,
}

/// Whether an operator's IPv4 prefix would also match the IPv4 addresses that stand in for IPv6 clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StandInOverlap {
    /// Also for 0.0.0.0/0, which is meant for all clients.
    None,
    Inside,
    Around,
}

impl StandInOverlap {
    pub fn of(prefix: Ipv4Prefix) -> Self {
        if prefix.length() >= twin::STAND_INS.length() && twin::STAND_INS.contains(prefix.address()) {
            Self::Inside
        } else if prefix.length() > 0 && prefix.contains(twin::STAND_INS.address()) {
            Self::Around
        } else {
            Self::None
        }
    }
}

pub(super) fn lpm(prefix: Ipv6Prefix) -> Prefix<Ipv6Addr> {
    Prefix::new(prefix.address(), prefix.length()).unwrap_or(Prefix::host(prefix.address()))
}

pub(super) fn entries(site: &PlannedSite, model: &Model, gateway: GatewayId) -> Vec<Entry> {
    let Some(PlannedIpv6 { addresses, routes }) = &site.ipv6 else { return Vec::new() };
    let deny = |src, answers| Entry::from((Ipv6GuardKey { src }, Ipv6GuardAction::DenyIpv6 { answers }));
    let own = |dst, advertised| {
        [deny(dst, false), (Ipv6AddressKey { dst }, Ipv6AddressAction::OwnAddress { advertised }).into()]
    };
    let advertised = !site.is_arp_standby;

    let mut entries = vec![(Ipv6GuardKey { src: lpm(Ipv6Prefix::ALL) }, Ipv6GuardAction::AllowIpv6).into()];
    entries.extend(MARTIANS.map(|martian| deny(lpm(martian), false)));
    entries.extend(Ipv6View(model).prefix().into_iter().flat_map(|prefix| own(lpm(prefix), advertised)));
    let of_ports = site.config.ports.iter().map(|port| link_local(port.mac));
    entries.extend(of_ports.chain(addresses.iter().copied()).flat_map(|address| own(Prefix::host(address), true)));

    for (twin, address) in Ipv6View(model).addresses() {
        let pieces = static_entities::copy_group(2);
        entries.push(deny(Prefix::host(address), true));
        entries.push(
            (Ipv6AddressKey { dst: Prefix::host(address) }, Ipv6AddressAction::ToTwin { twin, advertised }).into(),
        );
        entries.push((Ipv6SourceKey { twin }, Ipv6SourceAction::FromTwin { src: address, pieces }).into());
    }
    if let Some(dst) = model.gateway(gateway).map(|own| own.unicast) {
        let others = model.gateways().filter(|other| other.id != gateway);
        entries.extend(
            others.map(|other| Entry::from((Ipv6PeerKey { src: other.unicast, dst }, Ipv6PeerAction::FromGateway))),
        );
    }
    entries.extend(routes.iter().filter_map(|&Ipv6Route { prefix, share, port, mac, mtu }| {
        let src_mac = site.config.ports.iter().find(|known| known.number == port)?.mac;
        let via = Ipv6RouteAction::ViaIpv6 { port: PortId::new(port)?, src_mac, dst_mac: mac, mtu };
        Some(Entry::from((Ipv6RouteKey { share, dst: lpm(prefix) }, via)))
    }));
    entries
}

impl Planner {
    /// Plans IPv6, for a program with its tables. Returns the changed keys.
    pub fn set_ipv6(&mut self, model: &Model, addresses: Vec<Ipv6Addr>, routes: Vec<Ipv6Route>) -> Delta {
        if self.site.ipv6.replace(PlannedIpv6 { addresses, routes }).is_none() {
            self.plan_groups(model);
        }
        self.plan_gateway_entries(model);
        std::mem::take(&mut self.delta)
    }

    /// `None` without IPv6.
    pub fn ipv6(&self) -> Option<(&[Ipv6Addr], &[Ipv6Route])> {
        self.site.ipv6.as_ref().map(|planned| (&planned.addresses[..], &planned.routes[..]))
    }
}
