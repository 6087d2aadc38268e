//! The entries that do not depend on registrations: ports, source guards, punts, services, peers, routes. They are few
//! and change rarely, so all are planned again when a gateway or the configuration changes.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dmux_tables::internal::{AccessVlanAction, Mli, VlanId};
use dmux_wire::{GatewayId, MacAddr};

use super::site_change::PlannedSite;
use super::{Entry, Key, entries};
use crate::model::{Gateway, Ipv4Prefix, Model};
use crate::selection::LocalState;
use crate::site::next_hop_cells::{Cell, NextHopCells, Reachability, Target};
use crate::site::{PortRole, SiteConfig};

/// Martian source prefixes (RFC 1122 §3.2.1.3, RFC 6890). Without private and documentation ranges, because sites use
/// them.
const MARTIANS: [Ipv4Prefix; 5] = [
    Ipv4Prefix::containing(Ipv4Addr::new(0, 0, 0, 0), 8),
    Ipv4Prefix::containing(Ipv4Addr::new(127, 0, 0, 0), 8),
    Ipv4Prefix::containing(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Prefix::containing(Ipv4Addr::new(224, 0, 0, 0), 4),
    Ipv4Prefix::containing(Ipv4Addr::new(240, 0, 0, 0), 4),
];

/// The last cell of the `nexthop` table. The site configuration leaves some cells free for paths with a lower MTU than
/// their next hops.
const LAST_NEXT_HOP: u16 = 4095;

/// The entries of this gateway. A gateway that is not in the model yet only routes.
pub(super) fn gateway_entries(planned: &PlannedSite, model: &Model, local: &LocalState) -> BTreeMap<Key, Entry> {
    let site = &planned.config;
    let mut section = GatewayEntries { entries: BTreeMap::new(), cell_offset: planned.cell_offset };
    section.ports(site);
    section.access_vlans(planned);
    section.shared_mlis(planned, model);
    section.routes(site, local);
    section.put(entries::punt_arp());
    section.put(entries::punt_arp_reply());
    for martian in MARTIANS {
        section.put(entries::deny_source(martian));
    }
    for &address in &planned.port_addresses {
        // The switch answers ARP requests and pings for local addresses.
        section.put(entries::drop_local(Ipv4Prefix::host(address)));
        section.put(entries::deny_source(Ipv4Prefix::host(address)));
    }
    section.extend(planned.classes.and_then(|classes| classes.entries(site, model, local.gateway)).unwrap_or_default());
    section.dmux_prefix(model);
    if planned.is_arp_standby {
        // The switch answers ARP requests for the addresses of such entries.
        section.entries.remove(&entries::drop_local(model.config().dmux_prefix).key());
    }
    if planned.has_filters {
        section.extend(super::filters::entries(model, planned.ipv6.is_some()));
    }
    section.extend(super::ipv6::entries(planned, model, local.gateway));
    section.anycast_prefixes(model, local.gateway);
    if let Some(gateway) = model.gateway(local.gateway) {
        section.own_services(model, gateway.unicast);
        if local.proxies {
            section.proxy_sources(model, gateway.unicast);
        }
        if local.proxies || local.choices {
            section.put(entries::punt_check_reply(local.check_source(gateway.unicast)));
        }
        if planned.has_suspicions {
            section.put(entries::punt_undeliverable(gateway.unicast));
            section.put(entries::punt_undeliverable(local.check_source(gateway.unicast)));
        }
        section.access_ports(planned, gateway);
    }
    section.entries
}

/// Entries by key. A later entry replaces an earlier one of the same key, so the gateway's own entries come last.
struct GatewayEntries {
    entries: BTreeMap<Key, Entry>,
    /// Added to the numbers of all `nexthop` cells.
    cell_offset: u16,
}

impl GatewayEntries {
    fn put(&mut self, entry: Entry) {
        self.entries.insert(entry.key(), entry);
    }

    fn extend(&mut self, entries: impl IntoIterator<Item = Entry>) {
        entries.into_iter().for_each(|entry| self.put(entry));
    }

    fn ports(&mut self, site: &SiteConfig) {
        // The CPU port has no Ethernet address: its packets come from the controller.
        self.extend(entries::port_role(site.cpu_port, dmux_tables::internal::PortRole::Cpu, MacAddr::ZERO));
        for port in &site.ports {
            let role = match port.role {
                PortRole::Wan => dmux_tables::internal::PortRole::Wan,
                PortRole::Access => dmux_tables::internal::PortRole::Access,
            };
            self.extend(entries::port_role(port.number, role, port.mac));
        }
    }

    fn access_vlans(&mut self, site: &PlannedSite) {
        for (index, link) in site.links() {
            for (vid, action) in [
                (link.provisioned_vid, AccessVlanAction::Provisioned),
                (link.multipoint_vid, AccessVlanAction::Multipoint),
            ] {
                // `SiteConfig::check` rejects invalid VLAN ids.
                self.extend(VlanId::new(vid).map(|vid| entries::access_vlan(index, vid, action)));
            }
        }
    }

    /// A metanet on multipoint VLANs is on those of all access links.
    fn shared_mlis(&mut self, site: &PlannedSite, model: &Model) {
        for (link, _) in site.links() {
            self.extend(model.shared_mlis().filter_map(|(_, mli)| Some(entries::shared_mli(link, Mli::new(mli.0)?))));
        }
    }

    fn access_ports(&mut self, site: &PlannedSite, gateway: &Gateway) {
        for (index, link) in site.links() {
            let entry = |port| entries::access_port(port, index, gateway.id, gateway.unicast);
            self.extend(link.port_ids().map(entry));
            self.extend(link.port_ids().map(entries::discovery_port));
        }
    }

    /// A next hop without a MAC address gets no entry until it is resolved.
    fn next_hop(&mut self, site: &SiteConfig, number: u16, Cell { hop, mac, .. }: Cell<'_>, mtu: u16) {
        // `SiteConfig::check` rejects next hops behind unknown ports.
        if let (Some(port), Some(mac)) = (site.ports.iter().find(|port| port.number == hop.port), mac) {
            self.extend(entries::next_hop(number.saturating_add(self.cell_offset), hop.port, port.mac, mac, mtu));
        }
    }

    /// A path to another gateway with a lower MTU than its next hops gets a route with its own `nexthop` cells.
    fn routes(&mut self, site: &SiteConfig, local: &LocalState) {
        let reachability = Reachability { ports_down: &local.ports_down, arp: &local.next_hops };
        let cells = NextHopCells::new(site, reachability);
        for (number, cell) in cells.cells() {
            self.next_hop(site, number, cell, cell.hop.mtu);
        }
        let mut free = u16::try_from(cells.len() + 1).unwrap_or(u16::MAX);
        for (&to, &mtu) in &local.path_mtus {
            let routes = site.routes.iter().filter(|route| route.prefix.contains(to));
            let route = routes.max_by_key(|route| route.prefix.length());
            let Some(target) = route.and_then(|route| cells.target(&route.next_hops)) else { continue };
            let (first, count, own) = match target {
                Target::One(cell) => (cell, 1, Target::One(free)),
                Target::Group { first, mask } => (first, mask.saturating_add(1), Target::Group { first: free, mask }),
            };
            if free.saturating_add(count) > LAST_NEXT_HOP - self.cell_offset {
                break;
            }
            for (_, cell) in cells.cells().skip(usize::from(first) - 1).take(count.into()) {
                self.next_hop(site, free, cell, cell.hop.mtu.min(mtu));
                free += 1;
            }
            self.put(entries::route(Ipv4Prefix::host(to), own.shifted(self.cell_offset)));
        }
        for route in &site.routes {
            if let Some(target) = cells.target(&route.next_hops) {
                self.put(entries::route(route.prefix, target.shifted(self.cell_offset)));
            }
        }
    }

    /// The dmux-prefix: packets from outside cannot have it as their source, and packets to its unused addresses are
    /// dropped.
    fn dmux_prefix(&mut self, model: &Model) {
        let config = model.config();
        self.put(entries::deny_source(config.dmux_prefix));
        self.put(entries::drop_local(config.dmux_prefix));
        self.put(entries::punt_control(config.registration));
    }

    /// The same for anycast prefixes that only some gateways announce. The other gateways route them, and forward the
    /// answers of group members.
    fn anycast_prefixes(&mut self, model: &Model, own: GatewayId) {
        for known in model.anycast_prefixes() {
            if known.gateways.contains(&own) {
                self.put(entries::deny_source(known.prefix));
                self.put(entries::drop_local(known.prefix));
                self.put(entries::punt_control(known.registration));
            } else {
                self.put(entries::allow_source(known.prefix));
            }
        }
    }

    fn own_services(&mut self, model: &Model, unicast: Ipv4Addr) {
        self.put(entries::deny_source(Ipv4Prefix::host(unicast)));
        self.put(entries::drop_local(Ipv4Prefix::host(unicast)));
        self.put(entries::punt_control(unicast));
        self.put(entries::punt_probe_reply(unicast));
        self.put(entries::gateway_service(unicast));
        for (&index, &address) in &model.config().services {
            self.put(entries::shim_service(address, index, unicast));
            self.put(entries::service_source(index, address));
        }
        for peer in model.gateways().filter(|gateway| gateway.unicast != unicast) {
            self.put(entries::probe_peer(peer.unicast));
        }
        self.extend(model.reflected_gateways(unicast).map(entries::probe_peer));
    }

    fn proxy_sources(&mut self, model: &Model, unicast: Ipv4Addr) {
        let peers = model.gateways().filter(|gateway| gateway.unicast != unicast);
        self.extend(peers.map(|peer| entries::proxy_source(peer.unicast, unicast)));
    }
}
