//! Addresses and routes of a device, as users write them in the options of `dmux client`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

/// An IP address with a prefix length: an interface address with its network, or a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpPrefix {
    pub address: IpAddr,
    /// Prefix length in bits.
    pub length: u8,
}

impl IpPrefix {
    /// Whether an address is in the prefix.
    pub fn contains(&self, address: IpAddr) -> bool {
        let (differing_bits, address_bits) = match (self.address, address) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (u128::from(own.to_bits() ^ other.to_bits()), Ipv4Addr::BITS),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits() ^ other.to_bits(), Ipv6Addr::BITS),
            _ => return false,
        };

        // Only the host bits may differ. The shift overflows for `::/0`, which contains all addresses.
        let host_bits = address_bits - u32::from(self.length);
        differing_bits.checked_shr(host_bits).unwrap_or(0) == 0
    }

    fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/')?;
        let address: IpAddr = address.parse().ok()?;
        let length: u8 = length.parse().ok()?;

        let max_length = if address.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS };
        if u32::from(length) > max_length {
            return None;
        }
        Some(Self { address, length })
    }
}

impl FromStr for IpPrefix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| {
            format!("{text:?}: write an address and the length of its prefix, as 10.7.0.2/16 or 2001:db8::/32")
        })
    }
}

impl fmt::Display for IpPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_survive_printing_and_contain_their_addresses() {
        for (text, inside, outside) in [
            ("10.7.0.2/16", "10.7.255.1", "10.8.0.1"),
            ("10.7.0.2/32", "10.7.0.2", "10.7.0.3"),
            ("0.0.0.0/0", "192.0.2.1", "2001:db8::1"),
            ("2001:db8::/32", "2001:db8:7::1", "2001:db9::"),
            ("::/0", "2001:db8::", "192.0.2.1"),
        ] {
            let prefix: IpPrefix = text.parse().unwrap();
            assert_eq!(prefix.to_string(), text);
            assert!(prefix.contains(inside.parse().unwrap()) && !prefix.contains(outside.parse().unwrap()), "{text}");
        }
        for bad in ["", "10.0.0.1", "10.0.0.1/33", "::/129", "x/8", "10.0.0.1/-1"] {
            assert!(bad.parse::<IpPrefix>().is_err(), "{bad}");
        }
    }
}
