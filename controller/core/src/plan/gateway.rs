//! The table entries that belong to the gateway as a whole: ports, routes, its own addresses, and the packets that it
//! sends to the controller (*punts*).
//!
//! They are few and change rarely, so the planner calls [`gateway_entries`] for all of them whenever a gateway, the
//! configuration or a next hop changes.
//!
//! | term | meaning |
//! | --- | --- |
//! | site | the gateway's own configuration: its ports, next hops, routes and access links |
//! | cell | a numbered entry of the table `nexthop`. A route names one, or a range for ECMP |
//! | dmux-prefix | the anycast prefix that all gateways announce |
//! | access link | LAN ports whose hosts get virtual links (*metalinks*) to the networks of protocols (*metanets*) |
//! | shared MLI | a metanet's number on the *multipoint* VLAN, on which those hosts exchange frames directly |
//! | anycast group | a load-balanced address and port. Its *members* are the backend servers |
//! | ARP standby | a gateway that leaves ARP for the dmux-prefix to another gateway on the same LAN |
//!
//! `local.proxies`, `local.choices` and the site's `has_…` flags say which features the switch's P4 program has.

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

/// The last cell of the `nexthop` table. The cells after those of the site are used for paths with a lower MTU than
/// their next hops.
const LAST_NEXT_HOP: u16 = 4095;

/// The entries of this gateway. A gateway that is not in the model yet only routes.
pub(super) fn gateway_entries(planned: &PlannedSite, model: &Model, local: &LocalState) -> BTreeMap<Key, Entry> {
    let site = &planned.config;
    let mut all = GatewayEntries { entries: BTreeMap::new(), cell_offset: planned.cell_offset };

    // The site's cabling.
    all.add_ports(site);
    all.add_access_vlans(planned);
    all.add_shared_mlis(planned, model);
    all.add_routes(site, local);
    all.put(entries::punt_arp());
    all.put(entries::punt_arp_reply());
    for martian in MARTIANS {
        all.put(entries::deny_source(martian));
    }
    for &address in &planned.port_addresses {
        all.add_own_prefix(Ipv4Prefix::host(address));
    }
    if let Some(classes) = planned.classes {
        all.extend(classes.entries(site, model, local.gateway).unwrap_or_default());
    }

    // The cluster's addresses and filters.
    all.add_dmux_prefix(model, planned.is_arp_standby);
    if planned.has_filters {
        all.extend(super::filters::entries(model, planned.ipv6.is_some()));
    }
    all.extend(super::ipv6::entries(planned, model, local.gateway));
    all.add_anycast_prefixes(model, local.gateway);

    // The entries that need the gateway's own address.
    if let Some(gateway) = model.gateway(local.gateway) {
        all.add_own_services(model, gateway.unicast);
        let accepts_tunnelled_flows = local.proxies;
        if accepts_tunnelled_flows {
            all.add_proxy_sources(model, gateway.unicast);
        }
        all.add_punts_of_checks(planned, local, gateway.unicast);
        all.add_access_ports(planned, gateway);
    }
    all.entries
}

/// Entries by key. A later entry replaces an earlier one of the same key, so the gateway's own entries come last.
struct GatewayEntries {
    entries: BTreeMap<Key, Entry>,
    /// Added to the numbers of all `nexthop` cells. It is 0 except while the site's routes are replaced
    /// (`site_change.rs`).
    cell_offset: u16,
}

impl GatewayEntries {
    fn put(&mut self, entry: Entry) {
        self.entries.insert(entry.key(), entry);
    }

    fn extend(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            self.put(entry);
        }
    }

    fn add_ports(&mut self, site: &SiteConfig) {
        // The CPU port has no MAC address: its packets come from the controller.
        self.extend(entries::port_role(site.cpu_port, dmux_tables::internal::PortRole::Cpu, MacAddr::ZERO));
        for port in &site.ports {
            let role = match port.role {
                PortRole::Wan => dmux_tables::internal::PortRole::Wan,
                PortRole::Access => dmux_tables::internal::PortRole::Access,
            };
            self.extend(entries::port_role(port.number, role, port.mac));
        }
    }

    fn add_access_vlans(&mut self, site: &PlannedSite) {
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
    fn add_shared_mlis(&mut self, site: &PlannedSite, model: &Model) {
        for (link, _) in site.links() {
            self.extend(model.shared_mlis().filter_map(|(_, mli)| Some(entries::shared_mli(link, Mli::new(mli.0)?))));
        }
    }

    fn add_access_ports(&mut self, site: &PlannedSite, gateway: &Gateway) {
        for (index, link) in site.links() {
            let entry = |port| entries::access_port(port, index, gateway.id, gateway.unicast);
            self.extend(link.port_ids().map(entry));
            self.extend(link.port_ids().map(entries::discovery_port));
        }
    }

    /// A next hop without a MAC address gets no entry until it is resolved.
    fn add_next_hop(&mut self, site: &SiteConfig, number: u16, Cell { hop, mac, .. }: Cell<'_>, mtu: u16) {
        // `SiteConfig::check` rejects next hops behind unknown ports.
        if let (Some(port), Some(mac)) = (site.ports.iter().find(|port| port.number == hop.port), mac) {
            self.extend(entries::next_hop(number.saturating_add(self.cell_offset), hop.port, port.mac, mac, mtu));
        }
    }

    /// The cells of the `nexthop` table, and the routes that refer to them.
    fn add_routes(&mut self, site: &SiteConfig, local: &LocalState) {
        let reachability = Reachability { ports_down: &local.ports_down, arp: &local.next_hops };
        let cells = NextHopCells::new(site, reachability);
        for (number, cell) in cells.cells() {
            self.add_next_hop(site, number, cell, cell.hop.mtu);
        }

        self.add_low_mtu_routes(site, &cells, &local.path_mtus);

        for route in &site.routes {
            if let Some(target) = cells.target(&route.next_hops) {
                self.put(entries::route(route.prefix, target.shifted(self.cell_offset)));
            }
        }
    }

    /// The MTU is a parameter of a cell. So a path to another gateway with a lower MTU than its next hops gets a host
    /// route to copies of their cells, as long as the table has room.
    fn add_low_mtu_routes(&mut self, site: &SiteConfig, cells: &NextHopCells<'_>, path_mtus: &BTreeMap<Ipv4Addr, u16>) {
        // Cells are numbered from 1.
        let mut next_free = u16::try_from(cells.len() + 1).unwrap_or(u16::MAX);
        for (&gateway, &mtu) in path_mtus {
            let matching = site.routes.iter().filter(|route| route.prefix.contains(gateway));
            let Some(route) = matching.max_by_key(|route| route.prefix.length()) else { continue };
            let Some(target) = cells.target(&route.next_hops) else { continue };

            let (first, count, copied_target) = match target {
                Target::One(cell) => (cell, 1, Target::One(next_free)),
                Target::Group { first, mask } => {
                    (first, mask.saturating_add(1), Target::Group { first: next_free, mask })
                }
            };
            if next_free.saturating_add(count) > LAST_NEXT_HOP - self.cell_offset {
                break;
            }

            for (_, cell) in cells.cells().skip(usize::from(first) - 1).take(count.into()) {
                self.add_next_hop(site, next_free, cell, cell.hop.mtu.min(mtu));
                next_free += 1;
            }
            self.put(entries::route(Ipv4Prefix::host(gateway), copied_target.shifted(self.cell_offset)));
        }
    }

    /// Addresses of this gateway. Packets from outside cannot have them as their source, and packets to unused ones are
    /// dropped. The switch answers ARP requests and pings for them.
    fn add_own_prefix(&mut self, prefix: Ipv4Prefix) {
        self.put(entries::deny_source(prefix));
        self.put(entries::drop_local(prefix));
    }

    /// The anycast prefix that all gateways announce, with its address for registrations.
    fn add_dmux_prefix(&mut self, model: &Model, is_arp_standby: bool) {
        let config = model.config();
        self.add_own_prefix(config.dmux_prefix);
        self.put(entries::punt_control(config.registration));
        if is_arp_standby {
            // Another gateway of the LAN answers ARP for the prefix, and this entry would make the switch answer, too.
            self.entries.remove(&entries::drop_local(config.dmux_prefix).key());
        }
    }

    /// The anycast prefixes that only some gateways announce. The other gateways route them, and forward the
    /// answers of group members.
    fn add_anycast_prefixes(&mut self, model: &Model, own: GatewayId) {
        for known in model.anycast_prefixes() {
            if known.gateways.contains(&own) {
                self.add_own_prefix(known.prefix);
                self.put(entries::punt_control(known.registration));
            } else {
                self.put(entries::allow_source(known.prefix));
            }
        }
    }

    /// The gateway's unicast address, the service addresses, and the gateways whose probes the switch answers.
    fn add_own_services(&mut self, model: &Model, unicast: Ipv4Addr) {
        self.add_own_prefix(Ipv4Prefix::host(unicast));
        self.put(entries::punt_control(unicast));
        self.put(entries::punt_probe_reply(unicast));
        self.put(entries::gateway_service(unicast));

        for (&index, &address) in &model.config().services {
            self.put(entries::shim_service(address, index, unicast));
            self.put(entries::service_source(index, address));
        }

        for other in model.gateways().filter(|gateway| gateway.unicast != unicast) {
            self.put(entries::probe_peer(other.unicast));
        }
        // The switch also answers (reflects) the probes of some gateways of other operators' clusters.
        self.extend(model.reflected_gateways(unicast).map(entries::probe_peer));
    }

    /// Brings the answers to the controller's health checks, and ICMP errors about them, to the controller.
    fn add_punts_of_checks(&mut self, site: &PlannedSite, local: &LocalState, unicast: Ipv4Addr) {
        let check_source = local.check_source(unicast);
        let can_check_group_members = local.proxies || local.choices;
        if can_check_group_members {
            self.put(entries::punt_check_reply(check_source));
        }
        // Only a program that reports unanswering servers (suspicions) recognises those ICMP errors.
        if site.has_suspicions {
            self.put(entries::punt_undeliverable(unicast));
            self.put(entries::punt_undeliverable(check_source));
        }
    }

    /// Accepts the flows of anycast groups that the other gateways tunnel to this one.
    fn add_proxy_sources(&mut self, model: &Model, unicast: Ipv4Addr) {
        let others = model.gateways().filter(|gateway| gateway.unicast != unicast);
        self.extend(others.map(|other| entries::proxy_source(other.unicast, unicast)));
    }
}
