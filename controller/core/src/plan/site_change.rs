//! The *site* as the planner knows it: the gateway's ports, routes and access links, and the features of its switch's
//! P4 program. The controller's event loop sets both by the methods here, and can replace the configuration while the
//! switch forwards.
//!
//! The entries of the table `nexthop` (*cells*) and the access links are numbered by their order in the configuration,
//! so that a restarted controller finds the same numbers. A new configuration may shift them. A cell that is
//! overwritten in place would send the packets of its routes to another next hop until the routes have followed; the
//! same holds for a link and its ports. So they first move to unused, *spare* numbers, and back once the switch has
//! those. Each move makes before it breaks:
//!
//! ```text
//!   old site, numbers from 1 ──replace_site──▶ new site, spare numbers ──leave_spare_numbers──▶ numbers from 1
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_tables::AccessLinkIndex;

use super::{Delta, Planner, SiteConfig, TrafficClasses};
use crate::model::Model;
use crate::selection::LocalState;
use crate::site::AccessLan;
use crate::site::next_hop_cells::{NextHopCells, Reachability};

/// Offset of the spare cells: the upper half of the `nexthop` table. A site with so many cells that it
/// needs this half is renumbered in place.
const SPARE_CELL_OFFSET: u16 = 2_048;
/// Offset of the spare indices of access links. Each link has a port, so there are fewer links than this.
const SPARE_LINK_OFFSET: u16 = 512;

/// The site, as the plan has it.
#[derive(Debug, Clone)]
pub(super) struct PlannedSite {
    pub(super) config: SiteConfig,
    /// The gateway's addresses in the networks of its uplinks.
    pub(super) port_addresses: BTreeSet<Ipv4Addr>,
    /// The program reports *suspicions*: signs that a router or a backend server does not answer its clients.
    pub(super) has_suspicions: bool,
    /// The program has tables for anycast groups.
    pub(super) has_groups: bool,
    /// The program can try the segments of unknown TCP connections at other gateways (table `second_chance`).
    pub(super) has_second_chance: bool,
    /// The program has tables for filters, and for ranges of ports.
    pub(super) has_filters: bool,
    /// `None` if the site or the program has no IPv6.
    pub(super) ipv6: Option<super::ipv6::PlannedIpv6>,
    /// Another gateway of the LAN answers ARP for the dmux-prefix.
    pub(super) is_arp_standby: bool,
    /// The settings for queues and DSCP. `None` if the program has no table for them.
    pub(super) classes: Option<TrafficClasses>,
    /// Added to the numbers of all `nexthop` cells.
    pub(super) cell_offset: u16,
    /// Added to the indices of all access links.
    link_offset: u16,
}

impl PlannedSite {
    /// The index in the switch of the access link with this index in the configuration.
    pub(super) fn link_index(&self, link: AccessLinkIndex) -> AccessLinkIndex {
        AccessLinkIndex(link.0.saturating_add(self.link_offset))
    }

    /// The access links with their indices in the switch.
    pub(super) fn links(&self) -> impl Iterator<Item = (AccessLinkIndex, &AccessLan)> {
        self.config.links().map(|(index, link)| (self.link_index(index), link))
    }
}

impl From<SiteConfig> for PlannedSite {
    fn from(config: SiteConfig) -> Self {
        Self {
            config,
            port_addresses: BTreeSet::new(),
            has_suspicions: false,
            has_groups: true,
            has_second_chance: false,
            has_filters: false,
            ipv6: None,
            is_arp_standby: false,
            classes: None,
            cell_offset: 0,
            link_offset: 0,
        }
    }
}

#[doc(hidden)]
impl Planner {
    /// Sets the gateway's addresses on its uplinks. Returns the changed keys.
    pub fn set_port_addresses(&mut self, model: &Model, addresses: BTreeSet<Ipv4Addr>) -> Delta {
        self.site.port_addresses = addresses;
        self.plan_gateway_entries(model);
        std::mem::take(&mut self.delta)
    }

    /// Adapts the planner to a program that reports suspicions. To be called before the plan is in use.
    pub fn enable_suspicions(&mut self, model: &Model) {
        self.site.has_suspicions = true;
        self.start_over(model, self.local.clone());
    }

    /// Adapts the planner to a program without anycast groups. To be called before there are members.
    pub fn disable_groups(&mut self) {
        self.site.has_groups = false;
    }

    /// Adapts the planner to a program with the table `second_chance`. To be called before there are members.
    pub fn enable_second_chance(&mut self) {
        self.site.has_second_chance = true;
    }

    /// Adapts the planner to a program with filters. To be called before the plan is in use.
    pub fn enable_filters(&mut self, model: &Model) {
        self.site.has_filters = true;
        self.plan_gateway_entries(model);
    }

    /// Whether another gateway of the LAN answers ARP for the dmux-prefix.
    pub fn is_arp_standby(&self) -> bool {
        self.site.is_arp_standby
    }

    /// Sets whether another gateway of the LAN answers ARP for the dmux-prefix. Returns the changed keys.
    pub fn set_arp_standby(&mut self, model: &Model, is_standby: bool) -> Delta {
        self.site.is_arp_standby = is_standby;
        self.plan_gateway_entries(model);
        std::mem::take(&mut self.delta)
    }

    /// Plans queues and DSCP, for a program with the table `traffic_class`. Returns the changed keys.
    pub fn set_traffic_classes(&mut self, model: &Model, classes: TrafficClasses) -> Delta {
        self.site.classes = Some(classes);
        self.plan_gateway_entries(model);
        std::mem::take(&mut self.delta)
    }

    /// Whether this is one of the gateway's addresses on its uplinks.
    pub fn is_port_address(&self, address: Ipv4Addr) -> bool {
        self.site.port_addresses.contains(&address)
    }

    /// Plans a changed site, with observations that refer to its next hops and access links. Clients keep their
    /// routers. Returns the changes.
    pub fn replace_site(&mut self, model: &Model, site: SiteConfig, local: LocalState) -> Delta {
        let old = &self.site.config;
        let renumbers_cells = !old.next_hops.keys().eq(site.next_hops.keys()) || old.routes != site.routes;
        if renumbers_cells {
            let has_spare_cells = fits_below_spare_cells(old) && fits_below_spare_cells(&site);
            self.site.cell_offset = if has_spare_cells { SPARE_CELL_OFFSET } else { 0 };
        }

        // The index of an access link is its position in the configuration.
        let renumbers_links = old.access_links.iter().zip(&site.access_links).any(|(old, new)| old.name != new.name);
        if renumbers_links {
            self.site.link_offset = SPARE_LINK_OFFSET;
        }

        self.site.config = site;
        self.start_over(model, local)
    }

    /// Whether [`leave_spare_numbers`](Self::leave_spare_numbers) is due once the switch has the plan.
    pub fn uses_spare_numbers(&self) -> bool {
        self.site.cell_offset != 0 || self.site.link_offset != 0
    }

    /// Gives cells and access links the numbers that their configuration determines. Returns the changes.
    pub fn leave_spare_numbers(&mut self, model: &Model) -> Delta {
        self.site.cell_offset = 0;
        self.site.link_offset = 0;
        self.start_over(model, self.local.clone())
    }
}

/// Whether a site's cells fit the lower half of the `nexthop` table.
fn fits_below_spare_cells(site: &SiteConfig) -> bool {
    // Only the number of cells is needed, so all next hops count as reachable.
    let reachability = Reachability { ports_down: &BTreeSet::new(), arp: &BTreeMap::new() };
    NextHopCells::new(site, reachability).len() < usize::from(SPARE_CELL_OFFSET)
}
