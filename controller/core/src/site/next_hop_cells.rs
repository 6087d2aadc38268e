//! Lays out the switch's table `nexthop` for a site. Its entries are numbered, and are called *cells* here.
//!
//! ```text
//!  cell    1     2     3   │   4     5   │
//!        hop a hop b hop c │ hop a hop c │ …
//!        one for each hop  │ an ECMP group: 2ⁿ cells, of which a hash of the flow selects one
//! ```
//!
//! A route names one cell or one group ([`Target`]). When a next hop fails, only the contents of its cells in groups
//! change. The planner turns the cells into table entries, and `SiteConfig::check` counts them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dmux_wire::MacAddr;

use super::{NextHop, Route, SiteConfig};

/// Cells per member, if the size of an ECMP group is not a power of two. With four, the busiest member of three gets 6
/// of 16 flows and the others 5.
const CELLS_PER_MEMBER: usize = 4;

/// The ARP entry of a next hop that has an address in place of a MAC address in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArpEntry {
    pub address: Ipv4Addr,
    /// The last MAC address with which it answered; `None` if it never did.
    pub mac: Option<MacAddr>,
    /// Whether it still answers.
    pub is_reachable: bool,
}

/// State of the links and routers behind the site's ports.
#[derive(Debug, Clone, Copy)]
pub struct Reachability<'a> {
    /// Ports without a link.
    pub ports_down: &'a BTreeSet<u16>,
    /// ARP entries, by name of the next hop.
    pub arp: &'a BTreeMap<String, ArpEntry>,
}

impl Reachability<'_> {
    /// The next hop's MAC address; `None` until it is resolved.
    pub fn mac(&self, name: &str, hop: &NextHop) -> Option<MacAddr> {
        self.arp.get(name).map_or(Some(hop.mac), |entry| entry.mac).filter(|mac| *mac != MacAddr::ZERO)
    }

    fn usability(&self, name: &str, hop: &NextHop) -> Usability {
        match self.mac(name, hop) {
            None => Usability::Unresolved,
            Some(_) if self.ports_down.contains(&hop.port) => Usability::NoLink,
            Some(_) if self.arp.get(name).is_some_and(|entry| !entry.is_reachable) => Usability::Silent,
            Some(_) => Usability::Up,
        }
    }

    /// Whether the next hop forwards packets, as far as known.
    pub fn is_up(&self, name: &str, hop: &NextHop) -> bool {
        self.usability(name, hop) == Usability::Up
    }
}

/// The state of a next hop, the best first. The members of an ECMP group in the best state get all its flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usability {
    Up,
    /// It does not answer ARP. It may still forward.
    Silent,
    NoLink,
    Unresolved,
}

/// The target of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// The cell of one next hop.
    One(u16),
    /// An ECMP group: `first + (flow hash & mask)`.
    Group { first: u16, mask: u16 },
}

impl Target {
    /// The same target in cells whose numbers are higher by `offset`.
    pub(crate) fn shifted(self, offset: u16) -> Self {
        match self {
            Self::One(cell) => Self::One(cell.saturating_add(offset)),
            Self::Group { first, mask } => Self::Group { first: first.saturating_add(offset), mask },
        }
    }
}

/// The contents of a cell.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cell<'a> {
    pub hop: &'a NextHop,
    /// `None` until the next hop is resolved. Then the table needs no entry, and the switch counts the packets as
    /// `no_nexthop`.
    pub mac: Option<MacAddr>,
    usability: Usability,
}

/// A member of an ECMP group that gets flows, with the number of its cells.
struct UsableMember<'a> {
    cell: Cell<'a>,
    cells: usize,
}

/// The cells of a site. Their numbers depend on the configuration only, so a failure changes no route.
#[derive(Debug)]
pub(crate) struct NextHopCells<'a> {
    reachability: Reachability<'a>,
    /// The first one has the number 1.
    cells: Vec<Cell<'a>>,
    /// The target for each list of next hops. Routes with the same list share it.
    targets: BTreeMap<&'a [String], Target>,
}

impl<'a> NextHopCells<'a> {
    /// Assigns the cells, from cell 1. Cells of a next hop that is not up go to other members of the group, if one is
    /// up. Unknown names are omitted: `SiteConfig::check` refuses them.
    pub(crate) fn new(site: &'a SiteConfig, reachability: Reachability<'a>) -> Self {
        let mut this = Self { reachability, cells: Vec::new(), targets: BTreeMap::new() };
        let mut single = BTreeMap::new();
        for (number, name, hop) in own_cells(site) {
            this.cells.push(this.cell(name, hop));
            single.insert(name, Target::One(number));
        }

        for route in &site.routes {
            let names = route.next_hops.as_slice();
            if this.targets.contains_key(names) {
                continue;
            }
            let target = match names {
                [name] => single.get(name.as_str()).copied(),
                names => {
                    let members = names.iter().filter_map(|name| Some(this.cell(name, site.next_hops.get(name)?)));
                    this.append_group(members.collect())
                }
            };
            if let Some(target) = target {
                this.targets.insert(names, target);
            }
        }
        this
    }

    fn cell(&self, name: &str, hop: &'a NextHop) -> Cell<'a> {
        Cell { hop, mac: self.reachability.mac(name, hop), usability: self.reachability.usability(name, hop) }
    }

    /// Appends the cells of an ECMP group; `None` if it has no members.
    fn append_group(&mut self, members: Vec<Cell<'a>>) -> Option<Target> {
        let best = members.iter().map(|member| member.usability).min()?;
        let size = if members.len().is_power_of_two() {
            members.len()
        } else {
            (members.len() * CELLS_PER_MEMBER).next_power_of_two()
        };
        let first = self.last_number().saturating_add(1);

        // The cells go to the members in turn. Each usable member starts with the number that it gets that way.
        let mut usable = Vec::new();
        for (position, member) in members.iter().enumerate() {
            if member.usability == best {
                usable.push(UsableMember { cell: *member, cells: (size - position).div_ceil(members.len()) });
            }
        }

        // Flows to usable members do not move. The cells of the others go to the usable member that has the fewest.
        for &member in members.iter().cycle().take(size) {
            if member.usability == best {
                self.cells.push(member);
            } else if let Some(substitute) = usable.iter_mut().min_by_key(|usable| usable.cells) {
                substitute.cells += 1;
                self.cells.push(substitute.cell);
            }
        }
        Some(Target::Group { first, mask: u16::try_from(size - 1).unwrap_or(u16::MAX) })
    }

    /// The number of the last cell.
    fn last_number(&self) -> u16 {
        u16::try_from(self.cells.len()).unwrap_or(u16::MAX)
    }

    /// The number of cells.
    pub(crate) fn len(&self) -> usize {
        self.cells.len()
    }

    /// The cells with their numbers.
    pub(crate) fn cells(&self) -> impl Iterator<Item = (u16, Cell<'a>)> {
        (1..=u16::MAX).zip(self.cells.iter().copied())
    }

    /// The target for a route's list of next hops.
    pub(crate) fn target(&self, names: &[String]) -> Option<Target> {
        self.targets.get(names).copied()
    }
}

/// The next hops with the numbers of their own cells, which are those of no group.
pub fn own_cells(site: &SiteConfig) -> impl Iterator<Item = (u16, &str, &NextHop)> {
    (1..=u16::MAX).zip(&site.next_hops).map(|(number, (name, hop))| (number, name.as_str(), hop))
}

/// The routes that use one of the next hops for which `has_failed` holds, each with whether a different next hop is up.
pub fn routes_by<'a>(
    site: &'a SiteConfig,
    reachability: Reachability<'a>,
    has_failed: impl Fn(&str, &NextHop) -> bool + 'a,
) -> impl Iterator<Item = (&'a Route, bool)> {
    site.routes.iter().filter_map(move |route| {
        let hops: Vec<_> =
            route.next_hops.iter().filter_map(|name| Some((name.as_str(), site.next_hops.get(name)?))).collect();
        if !hops.iter().any(|(name, hop)| has_failed(name, hop)) {
            return None;
        }
        let has_alternative = hops.iter().any(|(name, hop)| !has_failed(name, hop) && reachability.is_up(name, hop));
        Some((route, has_alternative))
    })
}
