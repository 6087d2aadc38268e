//! The table entries for IPv6 (p4src/arch/v1model/ipv6/): the gateway's addresses, its routes, and the checks of
//! sources. `gateway.rs` adds them to the plan. Those of filters and anycast groups are planned with their IPv4
//! entries.
//!
//! The switch handles IPv6 in terms of IPv4, so that it needs most tables only once:
//!
//! | IPv6 address of | is replaced by |
//! | --- | --- |
//! | a service or an anycast group | its *twin*: the IPv4 address under which the cluster stores it |
//! | a client | its *stand-in*: an IPv4 address from the reserved range [`twin::STAND_INS`] |

use std::net::{Ipv4Addr, Ipv6Addr};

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
    // The source of the controller's health checks. A server's answer to such a client would go to the controller.
    Ipv6Prefix::containing(IPV6_CHECK_SOURCE, 64),
    // Multicast.
    Ipv6Prefix::containing(Ipv6Addr::from_bits(u128::MAX), 8),
];

/// The IPv6 configuration of a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PlannedIpv6 {
    /// The addresses of the gateway itself.
    addresses: Vec<Ipv6Addr>,
    routes: Vec<Ipv6Route>,
}

/// Whether an operator's IPv4 prefix would also match the IPv4 addresses that stand in for IPv6 clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StandInOverlap {
    /// The prefix has no stand-ins. This includes 0.0.0.0/0, which is meant for all clients.
    None,
    /// The prefix has only stand-ins.
    Inside,
    /// The prefix has all stand-ins, and further addresses.
    Around,
}

impl StandInOverlap {
    /// How a prefix relates to the range of stand-ins.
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

/// A prefix as the key of a longest-prefix match.
pub(super) fn lpm(prefix: Ipv6Prefix) -> Prefix<Ipv6Addr> {
    Prefix::new(prefix.address(), prefix.length()).unwrap_or(Prefix::host(prefix.address()))
}

/// The entries of a gateway; none if its site has no IPv6.
pub(super) fn entries(site: &PlannedSite, model: &Model, gateway: GatewayId) -> Vec<Entry> {
    let Some(PlannedIpv6 { addresses, routes }) = &site.ipv6 else { return Vec::new() };
    // Of the gateways on one LAN, only one answers neighbour solicitations for the cluster's addresses.
    let advertised = !site.is_arp_standby;

    // All sources are allowed, except those of the longer prefixes that follow.
    let mut entries = vec![(Ipv6GuardKey { src: lpm(Ipv6Prefix::ALL) }, Ipv6GuardAction::AllowIpv6).into()];
    entries.extend(MARTIANS.map(|martian| deny_source(lpm(martian))));

    if let Some(prefix) = Ipv6View(model).prefix() {
        entries.extend(own_prefix(lpm(prefix), advertised));
    }
    let link_locals = site.config.ports.iter().map(|port| link_local(port.mac));
    for address in link_locals.chain(addresses.iter().copied()) {
        // No other gateway has this address, so this one always answers for it.
        let advertised = true;
        entries.extend(own_prefix(Prefix::host(address), advertised));
    }
    for (twin, address) in Ipv6View(model).addresses() {
        entries.extend(twin_entries(address, twin, advertised));
    }

    // Other gateways tunnel the packets of IPv6 clients to this one.
    if let Some(own) = model.gateway(gateway) {
        for other in model.gateways().filter(|other| other.id != gateway) {
            entries.push((Ipv6PeerKey { src: other.unicast, dst: own.unicast }, Ipv6PeerAction::FromGateway).into());
        }
    }

    entries.extend(routes.iter().filter_map(|route| route_entry(site, route)));
    entries
}

fn deny_source(src: Prefix<Ipv6Addr>) -> Entry {
    (Ipv6GuardKey { src }, Ipv6GuardAction::DenyIpv6 { answers: false }).into()
}

/// Addresses of this gateway. Packets from outside cannot have them as their source. If they are `advertised`, the
/// switch answers neighbour solicitations for them.
fn own_prefix(dst: Prefix<Ipv6Addr>, advertised: bool) -> [Entry; 2] {
    [deny_source(dst), (Ipv6AddressKey { dst }, Ipv6AddressAction::OwnAddress { advertised }).into()]
}

/// The entries that map an IPv6 address to its twin and back.
fn twin_entries(address: Ipv6Addr, twin: Ipv4Addr, advertised: bool) -> [Entry; 3] {
    let host = Prefix::host(address);
    // The switch splits a packet that has become too long by making two copies of it.
    let pieces = static_entities::copy_group(2);
    [
        // The address is no valid source, except in the answers of other gateways that pass in transit.
        (Ipv6GuardKey { src: host }, Ipv6GuardAction::DenyIpv6 { answers: true }).into(),
        (Ipv6AddressKey { dst: host }, Ipv6AddressAction::ToTwin { twin, advertised }).into(),
        (Ipv6SourceKey { twin }, Ipv6SourceAction::FromTwin { src: address, pieces }).into(),
    ]
}

/// The entry for one *share* of a route: the switch divides the flows to a prefix into shares, each with one next hop
/// (ECMP). `None` for a port that the site does not have.
fn route_entry(site: &PlannedSite, &Ipv6Route { prefix, share, port, mac, mtu }: &Ipv6Route) -> Option<Entry> {
    let own_port = site.config.ports.iter().find(|known| known.number == port)?;
    let action = Ipv6RouteAction::ViaIpv6 { port: PortId::new(port)?, src_mac: own_port.mac, dst_mac: mac, mtu };
    Some((Ipv6RouteKey { share, dst: lpm(prefix) }, action).into())
}

impl Planner {
    /// Plans IPv6, for a program with its tables. Returns the changed keys.
    pub fn set_ipv6(&mut self, model: &Model, addresses: Vec<Ipv6Addr>, routes: Vec<Ipv6Route>) -> Delta {
        let had_ipv6 = self.site.ipv6.is_some();
        self.site.ipv6 = Some(PlannedIpv6 { addresses, routes });
        if !had_ipv6 {
            self.plan_groups(model);
        }
        self.plan_gateway_entries(model);
        std::mem::take(&mut self.delta)
    }

    /// The gateway's planned IPv6 addresses and routes; `None` without IPv6.
    pub fn ipv6(&self) -> Option<(&[Ipv6Addr], &[Ipv6Route])> {
        self.site.ipv6.as_ref().map(|planned| (&planned.addresses[..], &planned.routes[..]))
    }
}
