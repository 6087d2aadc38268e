//! The TUN device by which this machine's programs reach the agent, and the routes and rules that lead packets into it.
//! The relay owns it. The device has the machine's *inner* address: its address in the joined network.
//!
//! The agent has a routing table of its own, whose default route leads into the device. Rules select that table for
//! packets from the machine's addresses in the network, and for packets to the network.
//!
//! The *relay* is the agent's loop, and the *map* its list of the network's machines. A *site* is a gateway's machine.
//! A *member* is a server in an anycast group, and *visitors* are that group's clients. A switch wraps their packets in
//! IPv4 for a *direct* member, which has the group's address itself.

use std::io;
use std::net::Ipv4Addr;

use dmux_host_base::agent_devices::DEVICE;
use dmux_kernel::netlink::Netlink;
use dmux_kernel::prefix::{Family, Prefix};
use dmux_kernel::route::{MAIN_TABLE, Route};
use dmux_kernel::rule::Rule;
use dmux_netdev::kernel;
use dmux_netdev::source_rule::{self, AGENT_TABLE, Rules, destination_rule, marked_rule, rule};
use dmux_netdev::tun::{Device, DeviceConfig, Settings, Sysctl};
use dmux_wire::Ipv4Prefix;
use dmux_wire::internal::INNER_PREFIX;
use dmux_wire::internal::ip_packet::{IPV4_IN_IPV4, Packet};
use dmux_wire::ipv4::TCP;

use super::map::{Map, Ports};
use super::packet::SPARE_ADDRESS;

/// The MTU of the device. It is above any datagram of a group, because the tunnel's own datagrams may be fragmented.
pub(super) const MTU: u16 = 9000;

/// The device, and what the agent has set up for it.
pub(super) struct InnerDevice {
    pub device: Device,
    index: u32,
    netlink: Netlink,
    rules: Rules,
    /// The destinations that have a route in the main table.
    routed: Vec<Ipv4Prefix>,
    /// This machine's TCP groups whose address the kernel has, which `dmux member --direct` gives it.
    direct_groups: Vec<Ports>,
    /// At a member: the source address of this machine's packets to the sites. The relay knows by it when the machine
    /// visits its own group.
    pub uplink_address: Option<Ipv4Addr>,
}

impl InnerDevice {
    /// Creates the device with this inner address. It has no routes before [`restore`](Self::restore).
    pub fn create(own: Ipv4Addr) -> io::Result<Self> {
        let mut device = Device::create(&DeviceConfig { name: DEVICE.into(), mtu: MTU, offload: true })?;
        let sysctls = vec![Sysctl::LOOSE_RP_FILTER, Sysctl::IPV6_OFF];
        device.up(Settings { sysctls, address: Some((own.into(), INNER_PREFIX.length())), routes: Vec::new() })?;
        let index = dmux_kernel::link::index_of(DEVICE).ok_or(io::ErrorKind::NotFound)?.cast_unsigned();
        let netlink = Netlink::for_routing()?;
        Ok(Self {
            device,
            index,
            netlink,
            rules: Rules::open(Family::Ipv4)?,
            routed: Vec::new(),
            direct_groups: Vec::new(),
            uplink_address: None,
        })
    }

    /// Adds the routes and rules that are missing, also after a network manager has removed them. Removes the
    /// routes of an earlier map.
    pub fn restore(&mut self, map: &Map) -> io::Result<()> {
        let own = map.peers.get(&map.own).cloned().unwrap_or_default();
        self.direct_groups = own.groups.clone();
        self.direct_groups.retain(|group| group.protocol == TCP && kernel::has(*group.first.ip()));
        self.uplink_address =
            if own.groups.is_empty() { None } else { map.sites.iter().find_map(|site| kernel::source_to(site.outer?)) };

        // A site whose switch has no public address has the kernel forward its TCP segments to visitors. Their source
        // is the machine's own address, which the kernel takes from a device only with `accept_local`.
        if map.has_one_address() {
            // After a failure, the relay's test finds that the kernel does not forward.
            let _ = Sysctl::IPV4_FORWARDING.set(DEVICE);
            let _ = Sysctl::ACCEPT_LOCAL.set(DEVICE);
        }

        let routed = map.routed_prefixes();
        for stale in self.routed.iter().filter(|prefix| !routed.contains(prefix)) {
            // A network manager may have removed it already.
            let _ = self.route(*stale, MAIN_TABLE).remove(&self.netlink);
        }
        self.routed = routed;

        let mut routes = vec![self.route(Ipv4Prefix::containing(Ipv4Addr::UNSPECIFIED, 0), AGENT_TABLE)];
        routes.extend(self.routed.iter().map(|prefix| self.route(*prefix, MAIN_TABLE)));

        self.rules.set(self.wanted_rules(map.own, &own.groups))?;
        source_rule::add_routes(&self.netlink, routes)
    }

    /// The rules that select the agent's table, for a machine with this inner address and these groups.
    fn wanted_rules(&self, own: Ipv4Addr, groups: &[Ports]) -> Vec<Rule> {
        // Packets from this machine's addresses in the network always enter the device, whatever their destination.
        let sources = groups.iter().map(|group| *group.first.ip()).chain([own]);
        let mut rules: Vec<_> = sources.map(|source| rule(source.into(), AGENT_TABLE)).collect();
        if !groups.is_empty() {
            // A container's answer gets the group's address only after routing, so `firewall::containers` marks it.
            rules.push(marked_rule(Family::Ipv4, AGENT_TABLE));
        }

        // So do packets to the network, also if a VPN or the LAN's DHCP server has a route of its own for them.
        // The spare address, which no machine has, is for packets that the relay wants back from the kernel.
        let destinations = self.routed.iter().copied().chain([Ipv4Prefix::host(SPARE_ADDRESS)]);
        rules.extend(destinations.map(|to| destination_rule(Prefix::new(to.address(), to.length()), AGENT_TABLE)));
        rules
    }

    /// Whether the kernel can take the visitor's segment out of this tunnel at once. That saves the way through
    /// `dmux member`, which unwraps all other tunnels.
    pub fn can_take_unwrapped(&self, tunnel: &Packet<'_>) -> bool {
        if tunnel.flow.protocol != IPV4_IN_IPV4 || tunnel.is_fragment {
            return false;
        }
        let Some(inner) = tunnel.tunnelled() else { return false };
        inner.is_ipv4_segment() && self.direct_groups.iter().any(|group| group.contains(inner.flow.destination))
    }

    fn route(&self, to: Ipv4Prefix, table: u32) -> Route {
        source_rule::route(Prefix::new(to.address(), to.length()), self.index, table)
    }
}
