//! The multicast groups that pass through the tunnel between a host and its router. The others stay on the host's LAN.
//!
//! A group is *wide* if its address is meant for more than one site. Wide groups are tunnelled, and so are the groups
//! that the user names. Hosts and routers check each packet and each join against a [`Scope`], and a host routes its
//! [prefixes](Scope::prefixes) to its device.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::DropReason;

/// Maximum number of groups that a user names.
pub const MAX_NAMED_GROUPS: usize = 32;
const IPV4_GROUPS: (Ipv4Addr, u8) = (Ipv4Addr::new(224, 0, 0, 0), 4);
const IPV4_LINK_LOCAL: (Ipv4Addr, u8) = (Ipv4Addr::new(224, 0, 0, 0), 24);
/// The local scope (RFC 2365 §6.1), which contains SSDP's group.
const IPV4_LOCAL_SCOPE: (Ipv4Addr, u8) = (Ipv4Addr::new(239, 255, 0, 0), 16);
/// Scopes of IPv6 (RFC 7346): link-local, and the tunnelled ones, organization and global.
const IPV6_LINK_LOCAL: u16 = 0x2;
const IPV6_SCOPES: [u16; 2] = [0x8, 0xe];
/// The valid flags of IPv6 groups: permanent, transient, by prefix (RFC 3306), with a rendezvous point (RFC 3956).
const IPV6_FLAGS: [u16; 4] = [0x0, 0x1, 0x3, 0x7];

/// The groups of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// Groups that are tunnelled whatever their scope and their TTL.
    pub named: Vec<IpAddr>,
    /// Prefixes to which the other groups are limited, if there are any. Routers need not know them.
    #[serde(skip)]
    pub only: Vec<(IpAddr, u8)>,
}

impl Scope {
    /// Whether a group is tunnelled.
    pub fn contains(&self, group: IpAddr) -> bool {
        let is_wide = match group {
            IpAddr::V4(group) => !covers_ipv4(IPV4_LINK_LOCAL, group) && !covers_ipv4(IPV4_LOCAL_SCOPE, group),
            IpAddr::V6(group) => ipv6_prefixes().any(|prefix| prefix == group.segments()[0]),
        };
        let is_selected = self.only.is_empty() || self.only.iter().any(|prefix| covers(*prefix, group));
        group.is_multicast() && ((is_wide && is_selected) || self.named.contains(&group))
    }

    /// As [`contains`](Self::contains), with the reason why a group is not tunnelled.
    pub fn check(&self, group: IpAddr) -> Result<(), DropReason> {
        if self.contains(group) {
            Ok(())
        } else if group.is_multicast() {
            Err(DropReason::LocalScope)
        } else {
            Err(DropReason::NotAGroup)
        }
    }

    /// Prefixes that cover exactly these groups.
    pub fn prefixes(&self) -> Vec<(IpAddr, u8)> {
        let mut prefixes = wide_ipv4_prefixes();
        prefixes.extend(ipv6_prefixes().map(|first| (Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0).into(), 16)));
        if !self.only.is_empty() {
            prefixes = intersection(&prefixes, &self.only);
        }
        prefixes.extend(self.named.iter().map(|group| (*group, if group.is_ipv4() { 32 } else { 128 })));
        prefixes
    }
}

/// Prefixes that cover all IPv4 groups except the local ones. A prefix that contains local groups is split into halves.
fn wide_ipv4_prefixes() -> Vec<(IpAddr, u8)> {
    let local = [IPV4_LINK_LOCAL, IPV4_LOCAL_SCOPE];
    let mut wide = Vec::new();
    let mut unchecked = vec![IPV4_GROUPS];
    while let Some(prefix @ (address, length)) = unchecked.pop() {
        let has_local_groups = local.iter().any(|(local, _)| covers_ipv4(prefix, *local));
        if !has_local_groups {
            wide.push((address.into(), length));
        } else if !local.contains(&prefix) {
            let next_bit = 1 << (Ipv4Addr::BITS - 1 - u32::from(length));
            let upper_half = Ipv4Addr::from(address.to_bits() | next_bit);
            unchecked.extend([(address, length + 1), (upper_half, length + 1)]);
        }
    }
    wide
}

/// Prefixes for the addresses that are in both lists. Two prefixes overlap only if one contains the other.
fn intersection(first: &[(IpAddr, u8)], second: &[(IpAddr, u8)]) -> Vec<(IpAddr, u8)> {
    let mut common = Vec::new();
    for &a in first {
        for &b in second {
            if is_subnet(b, a) {
                common.push(masked(b));
            }
            if is_subnet(a, b) {
                common.push(masked(a));
            }
        }
    }
    common
}

fn is_subnet((address, length): (IpAddr, u8), outer @ (_, outer_length): (IpAddr, u8)) -> bool {
    outer_length <= length && covers(outer, address)
}

/// Whether a group is valid on one link only. Receivers of such groups may insist on a TTL of 255.
pub fn is_link_local(group: IpAddr) -> bool {
    match group {
        IpAddr::V4(group) => covers_ipv4(IPV4_LINK_LOCAL, group),
        IpAddr::V6(group) => group.segments()[0] & 0xf <= IPV6_LINK_LOCAL,
    }
}

/// A prefix without its host bits.
fn masked((address, length): (IpAddr, u8)) -> (IpAddr, u8) {
    match address {
        IpAddr::V4(address) => {
            (Ipv4Addr::from(address.to_bits() & !u32::MAX.unbounded_shr(length.into())).into(), length)
        }
        IpAddr::V6(address) => {
            (Ipv6Addr::from(address.to_bits() & !u128::MAX.unbounded_shr(length.into())).into(), length)
        }
    }
}

/// Whether an address is in a prefix, which is an address and a length.
pub fn covers(prefix: (IpAddr, u8), address: IpAddr) -> bool {
    masked(prefix) == masked((address, prefix.1))
}

/// As [`covers`], for IPv4.
fn covers_ipv4((prefix, length): (Ipv4Addr, u8), address: Ipv4Addr) -> bool {
    (prefix.to_bits() ^ address.to_bits()).leading_zeros() >= length.into()
}

/// The first 16 bits of the wide IPv6 groups.
fn ipv6_prefixes() -> impl Iterator<Item = u16> {
    IPV6_FLAGS.into_iter().flat_map(|flags| IPV6_SCOPES.map(|scope| 0xff00 | flags << 4 | scope))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_routed(scope: &Scope, group: IpAddr) -> bool {
        scope.prefixes().into_iter().any(|prefix| covers(prefix, group))
    }

    #[test]
    fn local_groups_are_neither_routed_nor_tunnelled_unless_they_are_named() {
        let scope =
            Scope { named: vec!["224.0.0.252".parse().unwrap(), "ff05::9".parse().unwrap()], ..Scope::default() };
        let wide = "224.0.1.0 224.0.0.252 232.1.1.1 239.254.255.255 ff0e::1 ff3e::8000:1 ff18::1 ff05::9";
        let local = "224.0.0.251 224.0.0.255 239.255.0.0 239.255.255.250 10.0.0.1 240.0.0.1 ff02::fb ff05::c fe0e::1";
        for (groups, expected) in [(wide, true), (local, false)] {
            for group in groups.split(' ').map(|group| group.parse().unwrap()) {
                assert_eq!([scope.contains(group), is_routed(&scope, group)], [expected; 2], "{group}");
            }
        }
    }
}
