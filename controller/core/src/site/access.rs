//! Access links: the ports of a site that form one access LAN, and its two VLANs ("Network Access in a
//! Diversified Internet", 3.2).
//!
//! A *metalink* is a channel with a promised rate between an endpoint on such a LAN and a *metanet*, the network of one
//! protocol and provider. A *metaframe* is one packet of that protocol.

use std::collections::BTreeMap;

use dmux_tables::{AccessLinkIndex, PortId, Priority8, VlanId};
use dmux_wire::{MacAddr, ORIGIN_LEN, SHIM_LEN};
use serde::{Deserialize, Serialize};

use super::{PortRole, SiteConfig, SiteError, invalid};
use crate::model::check_link_name;

/// The highest VLAN id. 0 means "no VLAN" and 4095 is reserved (IEEE 802.1Q, 9.6).
const MAX_VID: u16 = 4094;
/// The minimum MTU of IPv4 (RFC 791).
const MIN_MTU: u16 = 68;
/// The highest priority code point and egress queue.
const MAX_PRIORITY: u8 = 7;
/// The headers that dmux puts in front of a client's packet on its way to a router of its protocol: the *shim*, and the
/// header with the packet's origin.
const ROUTER_HEADERS: u16 = (SHIM_LEN + ORIGIN_LEN) as u16;
/// The further headers of a packet to a router that has no metalink.
const IPV4_AND_UDP: u16 = 20 + 8;

/// An access LAN. The switch bridges its ports. Each access LAN has at least one port, so there are fewer of them than
/// ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessLan {
    /// Its name, unique at the site. Capacity is configured for this name (`dmux access-link create`).
    pub name: String,
    /// Its ports; all have role `access`.
    pub ports: Vec<u16>,
    /// The VLAN of provisioned metalinks, which connects endpoints to the gateway only.
    pub provisioned_vid: u16,
    /// The VLAN of multipoint metalinks: best effort, between endpoints.
    pub multipoint_vid: u16,
    /// Priority code point for frames of provisioned metalinks to endpoints, 0 to 7.
    pub pcp: u8,
    /// Egress queue for provisioned metalinks, 0 to 7; higher queues are served first. Switches without queues support
    /// only 0.
    pub queue: u8,
    /// The largest metaframe, in bytes.
    #[serde(default = "default_mtu")]
    pub mtu: u16,
}

/// The Ethernet MTU minus the substrate header, which has the number of a frame's metalink.
fn default_mtu() -> u16 {
    1_496
}

impl AccessLan {
    /// Its ports as the switch names them.
    pub fn port_ids(&self) -> impl Iterator<Item = PortId> + '_ {
        // `SiteConfig::check` refuses invalid port numbers.
        self.ports.iter().filter_map(|&port| PortId::new(port))
    }

    /// The VLAN of provisioned metalinks; `None` for an invalid id in an unchecked configuration.
    pub fn provisioned(&self) -> Option<VlanId> {
        VlanId::new(self.provisioned_vid)
    }
}

/// A port of an access LAN, as seen by the endpoints behind it.
#[derive(Debug, Clone)]
pub(crate) struct LanPort {
    /// The name of its access link.
    pub link: String,
    pub port: PortId,
    /// The gateway's MAC address on the port.
    pub mac: MacAddr,
    pub provisioned: VlanId,
    pub multipoint: VlanId,
    pub pcp: Priority8,
    pub queue: Priority8,
    pub mtu: u16,
    /// The longest metaframe of a host that reaches a protocol router.
    pub routed_mtu: u16,
}

impl SiteConfig {
    /// The longest metaframe that a host can send to a router, wherever the router is. With dmux's headers it must fit
    /// a metalink on this LAN, and with those of a tunnel also the uplinks. The uplinks are the next hops of the route
    /// with the shortest prefix, which is the default route if there is one.
    fn routed_mtu(&self, lan: &AccessLan) -> u16 {
        let on_lan = lan.mtu.saturating_sub(ROUTER_HEADERS);
        let Some(widest) = self.routes.iter().min_by_key(|route| route.prefix.length()) else { return on_lan };

        let uplinks = widest.next_hops.iter().filter_map(|name| self.next_hops.get(name));
        uplinks.map(|hop| hop.mtu.saturating_sub(IPV4_AND_UDP + ROUTER_HEADERS)).fold(on_lan, u16::min)
    }

    /// The ports of access LANs, by number. Incomplete if the configuration is invalid.
    pub(crate) fn lan_ports(&self) -> BTreeMap<u16, LanPort> {
        let mut ports = BTreeMap::new();
        for lan in &self.access_links {
            for port in lan.port_ids() {
                if let Some(lan_port) = self.lan_port(lan, port) {
                    ports.insert(port.get(), lan_port);
                }
            }
        }
        ports
    }

    /// `None` if a value is invalid.
    fn lan_port(&self, lan: &AccessLan, port: PortId) -> Option<LanPort> {
        Some(LanPort {
            link: lan.name.clone(),
            port,
            mac: self.ports.iter().find(|known| known.number == port.get())?.mac,
            provisioned: lan.provisioned()?,
            multipoint: VlanId::new(lan.multipoint_vid)?,
            pcp: Priority8::new(lan.pcp)?,
            queue: Priority8::new(lan.queue)?,
            mtu: lan.mtu,
            routed_mtu: self.routed_mtu(lan),
        })
    }

    /// The access links with their indices in the switch, from 1 in the order of the file.
    pub fn links(&self) -> impl Iterator<Item = (AccessLinkIndex, &AccessLan)> {
        (1..).map(AccessLinkIndex).zip(&self.access_links)
    }
}

/// Validates the access links of a site whose ports are valid; returns the first error.
pub(crate) fn check(site: &SiteConfig) -> Result<(), SiteError> {
    let roles: BTreeMap<u16, PortRole> = site.ports.iter().map(|port| (port.number, port.role)).collect();
    let mut link_of: BTreeMap<u16, &str> = BTreeMap::new();
    for (at, link) in site.access_links.iter().enumerate() {
        let key = |field: &str| format!("access_links[{at}].{field}");
        check_link_name(&link.name).map_err(|why| invalid(key("name"), why))?;
        if site.access_links[..at].iter().any(|other| other.name == link.name) {
            return Err(invalid(key("name"), format!("another access link is called `{}`, too", link.name)));
        }
        check_ports(link, &roles, &mut link_of).map_err(|why| invalid(key("ports"), why))?;
        check_frames(link, key)?;
    }

    for (at, port) in site.ports.iter().enumerate() {
        if port.role == PortRole::Access && !link_of.contains_key(&port.number) {
            let why = "no access link has this port; list it in `ports` of one of [[site.access_links]]".into();
            return Err(invalid(format!("ports[{at}].role"), why));
        }
    }
    Ok(())
}

/// Checks the ports of a link, and enters them in `link_of`, which has the link of each port so far.
fn check_ports<'a>(
    link: &'a AccessLan,
    roles: &BTreeMap<u16, PortRole>,
    link_of: &mut BTreeMap<u16, &'a str>,
) -> Result<(), String> {
    if link.ports.is_empty() {
        return Err("there is none; name the ports that lead to this LAN".into());
    }
    for &port in &link.ports {
        match roles.get(&port) {
            Some(PortRole::Access) => {}
            Some(PortRole::Wan) => {
                return Err(format!("port {port} has role \"wan\"; a port of an access link has role \"access\""));
            }
            None => return Err(format!("there is no port {port}; add it as one of [[site.ports]]")),
        }
        if let Some(other) = link_of.insert(port, &link.name) {
            return Err(format!("port {port} is listed for `{other}` already; each port is of one access link, once"));
        }
    }
    Ok(())
}

/// Checks the VLANs, the MTU and the priorities of a link. `key` gives the path of one of its fields.
fn check_frames(link: &AccessLan, key: impl Fn(&str) -> String) -> Result<(), SiteError> {
    for (field, vid) in [("provisioned_vid", link.provisioned_vid), ("multipoint_vid", link.multipoint_vid)] {
        if vid == 0 || vid > MAX_VID {
            return Err(invalid(key(field), format!("{vid} is not a VLAN id; use 1 to {MAX_VID}")));
        }
    }
    if link.provisioned_vid == link.multipoint_vid {
        let why = format!("{} is the provisioned VLAN; provisioned traffic needs its own", link.multipoint_vid);
        return Err(invalid(key("multipoint_vid"), why));
    }

    if link.mtu < MIN_MTU {
        return Err(invalid(key("mtu"), format!("{} is below {MIN_MTU}; no metanet could use that", link.mtu)));
    }
    for (field, priority) in [("pcp", link.pcp), ("queue", link.queue)] {
        if priority > MAX_PRIORITY {
            return Err(invalid(key(field), format!("{priority} is above {MAX_PRIORITY}")));
        }
    }
    Ok(())
}
