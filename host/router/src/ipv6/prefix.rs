//! An IPv6 router's prefix, and its subnets for clients.
//!
//! ```text
//!  prefix (16 to 63 bits) │ subnet │ interface identifier (64 bits)
//!  └──────── upper half ───────────┘
//! ```
//!
//! Subnet 0 is the router's own, and each other one can be assigned to a client.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

/// Longest prefix with one /64 for the router and one for a client.
const LONGEST: u8 = 63;
/// Shortest prefix: it already has more subnets than clients are possible.
const SHORTEST: u8 = 16;

/// The number of a /64 within the router's prefix. Subnet 0 is the router's own.
pub(super) type SubnetNumber = u64;
/// The first 64 bits of an address. For a client: the router's prefix, followed by the number of the subnet.
pub(super) type UpperHalf = u64;
/// The last 64 bits of an address. Those of a client's link-local address identify the client.
pub(super) type Identifier = u64;

/// The number of the subnet that has the router's own address.
pub(super) const ROUTER_SUBNET: SubnetNumber = 0;

/// The first 64 bits of an address: its /64 prefix.
pub(super) fn upper_half(address: Ipv6Addr) -> UpperHalf {
    (address.to_bits() >> 64) as u64
}

/// The last 64 bits of an address.
pub(super) fn interface_identifier(address: Ipv6Addr) -> Identifier {
    address.to_bits() as u64
}

/// The first address of the /64 with this upper half.
pub(super) fn first_address(upper: UpperHalf) -> Ipv6Addr {
    Ipv6Addr::from_bits(u128::from(upper) << 64)
}

/// The prefix of a router: one /64 for each client and one for the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouterPrefix {
    /// Upper half of the first address.
    upper: UpperHalf,
    length: u8,
}

impl RouterPrefix {
    /// Number of subnets.
    pub(super) fn subnets(self) -> u64 {
        1 << (64 - self.length)
    }

    /// The subnet that contains an address.
    pub(super) fn subnet(self, address: Ipv6Addr) -> Option<SubnetNumber> {
        // For an address outside the prefix, some of the prefix's bits remain.
        let subnet = upper_half(address) ^ self.upper;
        if subnet < self.subnets() { Some(subnet) } else { None }
    }

    /// The upper half of a subnet's addresses.
    pub(super) fn upper(self, subnet: SubnetNumber) -> UpperHalf {
        self.upper | subnet
    }

    /// The inverse of [`upper`](Self::upper), for the subnets of clients.
    pub(super) fn client_subnet(self, upper: UpperHalf) -> Option<SubnetNumber> {
        self.subnet(first_address(upper)).filter(|subnet| *subnet != ROUTER_SUBNET)
    }

    /// An address in a subnet.
    pub(super) fn address(self, subnet: SubnetNumber, identifier: Identifier) -> Ipv6Addr {
        Ipv6Addr::from_bits(u128::from(self.upper | subnet) << 64 | u128::from(identifier))
    }

    /// The router's own address.
    pub fn own(self) -> Ipv6Addr {
        self.address(ROUTER_SUBNET, 1)
    }

    /// Its length in bits.
    pub fn length(self) -> u8 {
        self.length
    }
}

/// Reason why a text is not a valid prefix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParsePrefixError {
    /// Not of the form ADDRESS/LENGTH.
    #[error("write a prefix as 2001:db8:7::/48")]
    Form,
    /// The length leaves no room for clients, or too much.
    #[error("each client gets a /64, so the prefix length must be {SHORTEST} to {LONGEST}, not {0}")]
    Length(u8),
    /// Bits are set after the prefix.
    #[error("the bits after the first {0} must be 0")]
    Bits(u8),
}

impl FromStr for RouterPrefix {
    type Err = ParsePrefixError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, length) = text.split_once('/').ok_or(ParsePrefixError::Form)?;
        let address: Ipv6Addr = address.parse().map_err(|_| ParsePrefixError::Form)?;
        let length: u8 = length.parse().map_err(|_| ParsePrefixError::Form)?;

        if !(SHORTEST..=LONGEST).contains(&length) {
            return Err(ParsePrefixError::Length(length));
        }
        if address.to_bits() << length != 0 {
            return Err(ParsePrefixError::Bits(length));
        }
        Ok(Self { upper: upper_half(address), length })
    }
}

impl fmt::Display for RouterPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address(0, 0), self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_divided_into_subnets() {
        let prefix: RouterPrefix = "2001:db8:7::/48".parse().unwrap();
        assert_eq!(prefix.to_string(), "2001:db8:7::/48");
        assert_eq!((prefix.subnets(), prefix.own()), (65_536, "2001:db8:7::1".parse().unwrap()));
        assert_eq!(prefix.subnet("2001:db8:7:ffff:1::".parse().unwrap()), Some(0xffff));
        assert_eq!(prefix.subnet("2001:db8:8::".parse().unwrap()), None);
        assert_eq!(prefix.address(9, 2), "2001:db8:7:9::2".parse::<Ipv6Addr>().unwrap());
    }

    #[test]
    fn invalid_prefixes_are_refused_with_a_reason() {
        use ParsePrefixError as E;
        for (text, error) in [
            ("2001:db8::", E::Form),
            ("10.0.0.0/8", E::Form),
            ("2001:db8::/x", E::Form),
            ("2001:db8::/64", E::Length(64)),
            ("::/0", E::Length(0)),
            ("2001:db8:7::1/48", E::Bits(48)),
        ] {
            assert_eq!(text.parse::<RouterPrefix>(), Err(error), "{text}");
        }
    }
}
