//! Asks the kernel where it would deliver a client's packet, and caches the answers until its configuration changes.
//! The filter of `--internet-only` needs this to tell the internet from this machine and its local networks.
//!
//! It queries single routes, because a machine with BGP has too many for a copy, and rules may select other tables.

use std::collections::HashMap;
use std::ffi::c_int;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use dmux_kernel::netlink::Netlink;
use dmux_kernel::route::{Arrival, Delivery, Lookup};
use dmux_netdev::rtnetlink::Notifications;
use dmux_wire::internal::{GatewayHost, Ipv6Prefix};

use super::policy::Location;

const RTMGRP_IPV6_RULE: c_int = 1 << (libc::RTNLGRP_IPV6_RULE - 1);
/// The netlink notifications after which a cached answer may be wrong.
const GROUPS: c_int = libc::RTMGRP_LINK | libc::RTMGRP_IPV6_IFADDR | libc::RTMGRP_IPV6_ROUTE | RTMGRP_IPV6_RULE;
/// Maximum number of cached answers. A full cache is emptied.
const MAX_CACHED: usize = 1 << 16;
/// Routes up to the length of 2000::/3 lead to the internet also without a next hop, as they do over PPP or a tunnel.
const LONGEST_DEFAULT_ROUTE: u8 = 3;

/// The addresses of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub from: Ipv6Addr,
    pub to: Ipv6Addr,
}

/// A cache in front of the kernel's route lookups.
#[derive(Debug)]
pub(super) struct Locator {
    /// Index of the device at which the clients' packets arrive.
    device: u32,
    queries: Netlink,
    notifications: Notifications,
    /// Whether the notifications were read since the current batch of packets arrived.
    is_current: bool,
    locations: HashMap<Flow, Location>,
    /// The subnets of this machine's addresses. `None` after a change.
    subnets: Option<Vec<Ipv6Prefix>>,
}

impl Locator {
    /// Must be called within a tokio runtime.
    pub(super) fn open(device: u32) -> io::Result<Self> {
        Ok(Self {
            device,
            queries: Netlink::for_routing()?,
            notifications: Notifications::subscribe(GROUPS)?,
            is_current: false,
            locations: HashMap::new(),
            subnets: None,
        })
    }

    /// Makes the next packet look for changes, so that no packet reaches a local network that has just been added.
    pub(super) fn end_batch(&mut self) {
        self.is_current = false;
    }

    /// The place to which the kernel would deliver a packet of this flow.
    pub(super) fn locate(&mut self, flow: Flow) -> Location {
        if !self.is_current && self.notifications.take_queued() {
            self.locations.clear();
            self.subnets = None;
        }
        self.is_current = true;

        if let Some(location) = self.locations.get(&flow) {
            return *location;
        }

        // A failure is not cached, because it may pass without a notification.
        let Ok(location) = self.query(flow) else { return Location::Unknown };
        if self.locations.len() >= MAX_CACHED {
            self.locations.clear();
        }
        self.locations.insert(flow, location);
        location
    }

    fn query(&mut self, flow: Flow) -> io::Result<Location> {
        let location = self.query_route(flow)?;
        if location != Location::Remote {
            return Ok(location);
        }

        // Some clouds route even the packets within a subnet through their router.
        let subnets = match &mut self.subnets {
            Some(subnets) => subnets,
            none => none.insert(own_subnets()?),
        };
        if subnets.iter().any(|subnet| subnet.contains(flow.to)) {
            return Ok(Location::LocalNetwork);
        }
        Ok(Location::Remote)
    }

    /// As `ip route get fibmatch TO from FROM iif DEVICE`.
    fn query_route(&self, flow: Flow) -> io::Result<Location> {
        let arrival = Arrival { source: flow.from.into(), interface: self.device };
        let lookup = Lookup { destination: flow.to.into(), arrival: Some(arrival), wants_table_entry: true };
        let route = lookup.run(&self.queries)?;

        let has_next_hop = route.gateway.is_some() || route.is_multipath;
        let is_default = route.prefix_length <= LONGEST_DEFAULT_ROUTE;
        Ok(match route.delivery {
            Delivery::Local => Location::OwnMachine,
            Delivery::Unicast if has_next_hop || is_default => Location::Remote,
            Delivery::Unicast => Location::LocalNetwork,
            Delivery::Other => Location::Unknown,
        })
    }
}

fn own_subnets() -> io::Result<Vec<Ipv6Prefix>> {
    let mut subnets = Vec::new();
    for own in dmux_kernel::address::all()? {
        if let IpAddr::V6(address) = own.address {
            subnets.push(GatewayHost::subnet(address, own.prefix_length));
        }
    }
    Ok(subnets)
}
