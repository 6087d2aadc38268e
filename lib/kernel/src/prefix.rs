//! Addresses of either family, as routes, rules and interfaces have them.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::AddressFamily;

/// An address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    /// `None` for the number of another family, such as that of multicast routing or of MPLS.
    pub(crate) fn parse(number: u8) -> Option<Self> {
        match AddressFamily::from(number) {
            AddressFamily::Inet => Some(Self::Ipv4),
            AddressFamily::Inet6 => Some(Self::Ipv6),
            _ => None,
        }
    }

    pub(crate) fn in_header(self) -> AddressFamily {
        match self {
            Self::Ipv4 => AddressFamily::Inet,
            Self::Ipv6 => AddressFamily::Inet6,
        }
    }
}

/// An address with a prefix length. Its host bits may be set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prefix {
    pub address: IpAddr,
    pub length: u8,
}

impl Prefix {
    pub fn new(address: impl Into<IpAddr>, length: u8) -> Self {
        Self { address: address.into(), length }
    }

    /// The prefix of one address.
    pub fn host(address: impl Into<IpAddr>) -> Self {
        let address = address.into();
        let bits = if address.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS };
        Self { address, length: bits as u8 }
    }

    /// The prefix of all addresses.
    pub fn all(family: Family) -> Self {
        match family {
            Family::Ipv4 => Self::new(Ipv4Addr::UNSPECIFIED, 0),
            Family::Ipv6 => Self::new(Ipv6Addr::UNSPECIFIED, 0),
        }
    }

    pub fn family(self) -> Family {
        Family::of(self.address)
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.length)
    }
}
