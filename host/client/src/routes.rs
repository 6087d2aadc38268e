//! Addresses and routes of a device, as users write them.

use std::fmt;
use std::net::IpAddr;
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
        let (own, other, bits) = match (self.address, address) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (own.to_bits().into(), other.to_bits().into(), 32),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits(), other.to_bits(), 128),
            _ => return false,
        };
        let differs: u128 = own ^ other;
        differs.checked_shr(bits - u32::from(self.length)).is_none_or(|above| above == 0)
    }
}

impl FromStr for IpPrefix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad =
            || format!("{text:?}: write an address and the length of its prefix, as 10.7.0.2/16 or 2001:db8::/32");
        let (address, length) = text.split_once('/').ok_or_else(bad)?;
        let address: IpAddr = address.parse().map_err(|_| bad())?;
        let length = length.parse().map_err(|_| bad())?;
        if length > if address.is_ipv4() { 32 } else { 128 } { Err(bad()) } else { Ok(Self { address, length }) }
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
