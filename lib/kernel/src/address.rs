//! The IP addresses of this machine's interfaces, as `ip address` lists, adds and removes them. Only changes need
//! privileges.

use std::io;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeader, AddressMessage};

use crate::netlink::{self, IfExists, Netlink};
use crate::prefix::{Family, Prefix};

/// Length of `struct ifaddrmsg`, which the attributes follow.
const HEADER_LEN: usize = 8;

/// An address with the length of its network. On a point-to-point link it is the address of the other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub address: IpAddr,
    pub prefix_length: u8,
    /// Index of its interface.
    pub interface: u32,
}

/// The addresses of both families, in this thread's network namespace.
pub fn all() -> io::Result<Vec<InterfaceAddress>> {
    // A socket of its own, because the rest of a failed dump would be read as the answers to later queries.
    let socket = Netlink::for_routing()?;
    let mut addresses = Vec::new();
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    socket.dump(&query, |payload| addresses.extend(parse(payload)))?;
    Ok(addresses)
}

/// `None` for the address of another family.
fn parse(payload: &[u8]) -> Option<InterfaceAddress> {
    let header = AddressHeader::parse(payload).ok()?;
    Family::parse(header.family.into())?;
    let address = netlink::ip_address(netlink::attribute(payload, HEADER_LEN, libc::IFA_ADDRESS)?)?;
    Some(InterfaceAddress { address, prefix_length: header.prefix_len, interface: header.index })
}

/// An address to add to an interface, or to remove from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Assignment {
    /// The address, with the length of its network.
    pub prefix: Prefix,
    /// Index of the interface.
    pub interface: u32,
    /// The other end of a point-to-point link.
    pub peer: Option<IpAddr>,
    /// `None`: for ever.
    pub lifetimes: Option<Lifetimes>,
    /// Usable at once, without duplicate address detection (`nodad`).
    pub skips_duplicate_detection: bool,
    /// The kernel adds temporary addresses in its prefix, if the host uses them (`mngtmpaddr`).
    pub has_temporary_addresses: bool,
    /// The kernel adds no route to its network (`noprefixroute`).
    pub has_no_route: bool,
}

/// The remaining lifetimes of an IPv6 address (RFC 4862 §2), in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetimes {
    pub valid_s: u32,
    pub preferred_s: u32,
}

impl Assignment {
    /// A permanent address without flags.
    pub fn new(prefix: Prefix, interface: u32) -> Self {
        Self {
            prefix,
            interface,
            peer: None,
            lifetimes: None,
            skips_duplicate_detection: false,
            has_temporary_addresses: false,
            has_no_route: false,
        }
    }

    /// With [`IfExists::Replace`], it renews the lifetimes of an address that the interface has.
    pub fn add(&self, socket: &Netlink, if_exists: IfExists) -> io::Result<()> {
        socket.create(&RouteNetlinkMessage::NewAddress(self.whole_message()), if_exists)
    }

    /// Fails with `EADDRNOTAVAIL` if the interface lacks the address.
    pub fn remove(&self, socket: &Netlink) -> io::Result<()> {
        socket.change(&RouteNetlinkMessage::DelAddress(self.message()))
    }

    /// Whether the interface has the address. The kernel answers this only for IPv6.
    pub fn exists(&self, socket: &Netlink) -> bool {
        socket.get(&RouteNetlinkMessage::GetAddress(self.message())).is_ok()
    }

    /// The message that names the address.
    fn message(&self) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.header.family = self.prefix.family().in_header();
        message.header.prefix_len = self.prefix.length;
        message.header.index = self.interface;

        // IPv6 takes `IFA_ADDRESS` for the own address if there is no `IFA_LOCAL`.
        let own = self.prefix.address;
        if own.is_ipv4() || self.peer.is_some() {
            message.attributes.push(AddressAttribute::Local(own));
        }
        message.attributes.push(AddressAttribute::Address(self.peer.unwrap_or(own)));
        message
    }

    /// The same with its lifetimes and flags.
    fn whole_message(&self) -> AddressMessage {
        let mut message = self.message();
        if let Some(lifetimes) = self.lifetimes {
            let mut info = AddressCacheInfo::default();
            info.ifa_valid = lifetimes.valid_s;
            info.ifa_preferred = lifetimes.preferred_s;
            message.attributes.push(AddressAttribute::CacheInfo(info));
        }

        let mut flags = AddressFlags::empty();
        flags.set(AddressFlags::NoDad, self.skips_duplicate_detection);
        flags.set(AddressFlags::ManageTempAddr, self.has_temporary_addresses);
        flags.set(AddressFlags::NoPrefixRoute, self.has_no_route);
        if !flags.is_empty() {
            message.attributes.push(AddressAttribute::Flags(flags));
        }
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_address_is_listed_with_its_network() {
        let loopback = InterfaceAddress { address: [127, 0, 0, 1].into(), prefix_length: 8, interface: 1 };
        assert!(all().unwrap().contains(&loopback));
    }

    /// rtnetlink(7): `struct ifaddrmsg`.
    #[test]
    fn worked_bytes_of_a_request() {
        let address = std::net::Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 1);
        let assignment = Assignment {
            lifetimes: Some(Lifetimes { valid_s: 3600, preferred_s: 1800 }),
            skips_duplicate_detection: true,
            ..Assignment::new(Prefix::new(address, 64), 5)
        };

        let bytes = netlink::encode(&RouteNetlinkMessage::NewAddress(assignment.whole_message()), 0).unwrap();
        assert_eq!(bytes.len(), 16 + 8 + 20 + 20 + 8);
        assert_eq!(bytes[16..24], [&[10, 64, 0, 0][..], &5_u32.to_ne_bytes()].concat());
        assert_eq!(bytes[28..44], address.octets());
        assert_eq!(bytes[48..56], [1800_u32, 3600].map(u32::to_ne_bytes).concat());
        assert_eq!(bytes[68..], libc::IFA_F_NODAD.to_ne_bytes());
    }
}
