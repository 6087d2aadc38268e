//! Lists, adds and removes the routes to the gateway's anycast prefixes in the kernel's main table (rtnetlink(7)), for
//! the task in `kernel_routes.rs`. The routes have a protocol number of their own, by which a restarted controller
//! finds them again.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::{Family, Prefix};
use dmux_kernel::route::{MAIN_TABLE, Protocol, Route as KernelRoute};

use super::RouteTable;
use crate::internal::model::Ipv4Prefix;

/// Identifies our routes (`proto 211` in `ip route`). Free in /etc/iproute2/rt_protos.
const PROTOCOL: Protocol = Protocol(211);

/// A route of this module in the main table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub(super) prefix: Ipv4Prefix,
    /// `None` only for routes that others added with our protocol number.
    pub(super) gateway: Option<Ipv4Addr>,
}

impl Route {
    fn for_kernel(&self) -> KernelRoute {
        let destination = Prefix::new(self.prefix.address(), self.prefix.length());
        KernelRoute { gateway: self.gateway.map(IpAddr::V4), ..KernelRoute::new(destination, PROTOCOL) }
    }

    /// `None` for a route of IPv6, or of another table.
    fn from_kernel(route: KernelRoute) -> Option<Self> {
        let Prefix { address: IpAddr::V4(address), length } = route.destination else { return None };
        if route.table != MAIN_TABLE {
            return None;
        }
        let gateway = if let Some(IpAddr::V4(gateway)) = route.gateway { Some(gateway) } else { None };
        Some(Self { prefix: Ipv4Prefix::new(address, length).ok()?, gateway })
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.prefix)?;
        self.gateway.map_or(Ok(()), |gateway| write!(f, " via {gateway}"))
    }
}

/// The kernel's main routing table.
pub(super) struct MainTable(Netlink);

impl MainTable {
    pub(super) fn open() -> io::Result<Self> {
        Netlink::for_routing().map(Self)
    }
}

impl RouteTable for MainTable {
    fn routes(&mut self) -> io::Result<BTreeSet<Route>> {
        let listed = KernelRoute::list(&self.0, Some(Family::Ipv4), PROTOCOL)?;
        Ok(listed.into_iter().filter_map(Route::from_kernel).collect())
    }

    fn add(&mut self, route: &Route) -> io::Result<bool> {
        // Routes of others to the same prefix stay.
        has_changed(route.for_kernel().add(&self.0, IfExists::AddBeside), libc::EEXIST)
    }

    fn remove(&mut self, route: &Route) -> io::Result<bool> {
        has_changed(route.for_kernel().remove_listed(&self.0), libc::ESRCH)
    }
}

/// Whether a request has changed the table. The error number `done_already` means that there was nothing to do.
fn has_changed(result: io::Result<()>, done_already: i32) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(done_already) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_of_other_tables_and_families_are_left_alone() {
        let route = Route { prefix: "198.51.100.0/24".parse().unwrap(), gateway: Some(Ipv4Addr::new(10, 0, 1, 1)) };
        let listed = route.for_kernel();

        assert_eq!(Route::from_kernel(listed), Some(route));
        assert_eq!(Route::from_kernel(KernelRoute { table: 10, ..listed }), None);
        assert_eq!(Route::from_kernel(KernelRoute { destination: Prefix::all(Family::Ipv6), ..listed }), None);
    }
}
