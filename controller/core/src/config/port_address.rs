//! `address` of `[[site.ports]]`: the gateway's address in the network of an uplink.

use std::fmt;
use std::net::Ipv4Addr;

use serde::Deserialize;

use crate::model::Ipv4Prefix;

/// Prefix lengths of a network with room for a neighbour (RFC 3021).
const LENGTHS: std::ops::RangeInclusive<u8> = 1..=31;

/// An address with its network, written `A.B.C.D/LEN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
#[non_exhaustive]
pub struct PortAddress {
    pub address: Ipv4Addr,
    pub network: Ipv4Prefix,
}

impl TryFrom<String> for PortAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| {
            format!("{text:?} is not an address with the prefix length of its network; write e.g. \"10.0.11.1/24\"")
        })
    }
}

impl fmt::Display for PortAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.network.length())
    }
}

impl PortAddress {
    fn parse(text: &str) -> Option<Self> {
        let (address, length) = text.split_once('/')?;
        let address = address.parse().ok()?;
        let length = length.parse().ok().filter(|length| LENGTHS.contains(length))?;
        Some(Self { address, network: Ipv4Prefix::containing(address, length) })
    }

    /// Whether a host can have the address: it is not the first or last one of its network, unless that has only two.
    pub(super) fn is_of_host(&self) -> bool {
        let host_mask = u32::MAX >> self.network.length();
        let host = self.address.to_bits() & host_mask;
        let has_only_two_addresses = host_mask == 1;
        has_only_two_addresses || (host != 0 && host != host_mask)
    }
}
