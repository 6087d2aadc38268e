//! The IPv4 addresses that represent IPv6 ones inside dmux (p4src/arch/v1model/ipv6/). A client has a *stand-in*. A service or
//! group has a *twin*: its own IPv4 address, or without one a *hidden twin*, which users do not see.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::Ipv4Prefix;
use crate::ipv6_prefix::Ipv6Prefix;

pub const STAND_INS: Ipv4Prefix = Ipv4Prefix::containing(Ipv4Addr::new(240, 0, 0, 0), 5);
pub const HIDDEN: Ipv4Prefix = Ipv4Prefix::containing(Ipv4Addr::new(248, 0, 0, 0), 6);
/// The IP protocol number of IPv6 in IPv4.
pub const TUNNEL: u8 = 41;
/// The numbers of two addresses in the IPv6 prefix: the service address, and that of groups at sites with one address.
pub const SERVICE: u8 = 1;
pub const PUBLIC_GROUPS: u8 = 3;

/// Switches compute the same, and certificates and stored groups have its results, so it can never change.
fn hashed(address: Ipv6Addr, range: Ipv4Prefix) -> Ipv4Addr {
    let [high, low] = halves(address);
    let hash = (high.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ low).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    Ipv4Addr::from_bits(range.address().to_bits() | (hash >> (32 + range.length())) as u32)
}

pub fn halves(address: Ipv6Addr) -> [u64; 2] {
    [(address.to_bits() >> 64) as u64, address.to_bits() as u64]
}

pub fn from_halves([high, low]: [u64; 2]) -> Ipv6Addr {
    Ipv6Addr::from_bits(u128::from(high) << 64 | u128::from(low))
}

pub fn hidden(address: Ipv6Addr) -> Ipv4Addr {
    hashed(address, HIDDEN)
}

/// A client, as the tables of groups see it.
pub fn group_client(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => hashed(address, STAND_INS),
    }
}

/// A client, as routers see it.
pub fn tunnel_client(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => hashed(Ipv6Prefix::containing(address, 64).address(), STAND_INS),
    }
}

/// The address of a text that begins with one in brackets, and the rest.
pub fn split_brackets(text: &str) -> Option<(Ipv6Addr, &str)> {
    let (address, rest) = text.strip_prefix('[')?.split_once(']')?;
    Some((address.parse().ok()?, rest))
}

/// The text with the IPv6 address in place of each hidden twin that a port follows.
pub fn revealed(text: &str, address_of: impl Fn(Ipv4Addr) -> Option<Ipv6Addr>) -> String {
    let mut result = String::with_capacity(text.len());
    for word in text.split_inclusive(|c: char| !c.is_ascii_digit() && c != '.') {
        let twin = word.strip_suffix(':').and_then(|word| word.parse().ok()).filter(|twin| HIDDEN.contains(*twin));
        match twin.and_then(&address_of) {
            Some(address) => result += &format!("[{address}]:"),
            None => result += word,
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hidden_twin_is_constant_and_is_shown_as_its_address() {
        let (address, _) = split_brackets("[2001:0DB8:0::0020]:443/tcp").unwrap();
        assert_eq!(hidden(address).to_string(), "251.78.254.219");
        let shown = revealed("ä 192.0.2.1:80 of (251.78.254.219:443/tcp)", |_| Some(address));
        assert_eq!(shown, "ä 192.0.2.1:80 of ([2001:db8::20]:443/tcp)");
    }
}
