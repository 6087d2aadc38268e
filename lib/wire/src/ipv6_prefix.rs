//! An IPv6 prefix, and a prefix of either family.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Ipv4Prefix;

/// A prefix such as `2001:db8::/48`; host bits are always zero. Serialised as that text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ipv6Prefix {
    address: Ipv6Addr,
    length: u8,
}

impl Ipv6Prefix {
    pub const ALL: Self = Self::containing(Ipv6Addr::UNSPECIFIED, 0);

    /// Lengths above 128 count as 128.
    pub const fn containing(address: Ipv6Addr, length: u8) -> Self {
        let length = if length > 128 { 128 } else { length };
        Self { address: Ipv6Addr::from_bits(address.to_bits() & !u128::MAX.unbounded_shr(length as u32)), length }
    }

    pub const fn address(self) -> Ipv6Addr {
        self.address
    }

    pub const fn length(self) -> u8 {
        self.length
    }

    pub fn contains(self, address: Ipv6Addr) -> bool {
        Self::containing(address, self.length) == self
    }

    /// The address with this number.
    pub const fn nth(self, number: u8) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.address.to_bits() | number as u128)
    }
}

impl fmt::Display for Ipv6Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.length)
    }
}

impl FromStr for Ipv6Prefix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts =
            text.split_once('/').and_then(|(address, length)| Some((address.parse().ok()?, length.parse().ok()?)));
        let Some((address, length @ ..=128)) = parts else {
            return Err(format!(
                "`{text:.64}` is not an IPv6 prefix; write an address and a length, such as 2001:db8::/48"
            ));
        };
        let meant = Self::containing(address, length);
        if meant.address != address {
            return Err(format!("{address}/{length} has bits set beyond its length; did you mean {meant}?"));
        }
        Ok(meant)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum AnyPrefix {
    V4(Ipv4Prefix),
    V6(Ipv6Prefix),
}

impl AnyPrefix {
    /// Lengths beyond that of the address count as that.
    pub fn containing(address: IpAddr, length: u8) -> Self {
        match address {
            IpAddr::V4(address) => Self::V4(Ipv4Prefix::containing(address, length)),
            IpAddr::V6(address) => Self::V6(Ipv6Prefix::containing(address, length)),
        }
    }

    pub fn address(self) -> IpAddr {
        match self {
            Self::V4(prefix) => prefix.address().into(),
            Self::V6(prefix) => prefix.address().into(),
        }
    }

    pub fn length(self) -> u8 {
        match self {
            Self::V4(prefix) => prefix.length(),
            Self::V6(prefix) => prefix.length(),
        }
    }
}

impl fmt::Display for AnyPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address(), self.length())
    }
}

impl FromStr for AnyPrefix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains(':') {
            text.parse().map(Self::V6)
        } else {
            text.parse().map(Self::V4).map_err(|error| error.to_string())
        }
    }
}

macro_rules! as_text {
    ($prefix:ty) => {
        impl TryFrom<String> for $prefix {
            type Error = String;

            fn try_from(text: String) -> Result<Self, String> {
                text.parse()
            }
        }

        impl From<$prefix> for String {
            fn from(prefix: $prefix) -> Self {
                prefix.to_string()
            }
        }
    };
}

as_text!(Ipv6Prefix);
as_text!(AnyPrefix);
