//! The network, as an agent knows it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_wire::{Ipv4Prefix, MacAddr};

/// The ports of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    pub first: SocketAddrV4,
    pub last: u16,
    pub protocol: u8,
}

impl Ports {
    pub(super) fn contain(self, protocol: u8, address: SocketAddrV4) -> bool {
        (protocol, address.ip()) == (self.protocol, self.first.ip())
            && (self.first.port()..=self.last).contains(&address.port())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peer {
    /// Ed25519.
    pub public_key: [u8; 32],
    pub is_router: bool,
    pub is_client: bool,
    /// The groups that it may serve.
    pub groups: Vec<Ports>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// The inner address of its machine.
    pub machine: Ipv4Addr,
    /// `None` while its name is not resolved.
    pub outer: Option<Ipv4Addr>,
    pub gateway: Ipv4Addr,
    pub has_one_address: bool,
    pub is_drained: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Map {
    pub own: Ipv4Addr,
    pub prefix: Ipv4Prefix,
    pub service: Ipv4Addr,
    pub registration: Ipv4Addr,
    pub sites: Vec<Site>,
    /// By their inner addresses: this machine and the sites; at a site, all.
    pub peers: BTreeMap<Ipv4Addr, Peer>,
    /// At a site: the groups at its machine's address, that address as its kernel has it, the Ethernet address of the
    /// switch's port, and whether its controller answers.
    pub public_groups: Vec<Ports>,
    pub local: Option<Ipv4Addr>,
    pub switch_mac: MacAddr,
    pub has_controller: bool,
    /// At a site with IPv6: the machine's address, and the gateways' prefix.
    pub ipv6: Option<(std::net::Ipv6Addr, dmux_wire::internal::Ipv6Prefix)>,
}

impl Map {
    pub(super) fn site(&self, machine: Ipv4Addr) -> Option<&Site> {
        self.sites.iter().find(|site| site.machine == machine)
    }

    pub(super) fn site_of_gateway(&self, gateway: Ipv4Addr) -> Option<&Site> {
        self.sites.iter().find(|site| site.gateway == gateway)
    }
}
