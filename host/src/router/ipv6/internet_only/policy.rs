//! The destinations that the clients of a router with `--internet-only` may reach. Pure.

use std::net::Ipv6Addr;

use dmux_wire::internal::Ipv6Prefix;

use crate::router::ipv6::RouterPrefix;
use crate::status::denials::Denial;

/// The addresses of the internet (RFC 4291 §2.4). Outside are also IPv4-mapped addresses and those of NAT64, which could
/// lead to private IPv4 networks.
const GLOBAL_UNICAST: Ipv6Prefix = prefix(0x2000, 3);
/// RFC 4193.
const UNIQUE_LOCAL: Ipv6Prefix = prefix(0xfc00, 7);
/// RFC 2928. It has Teredo, and the anycast address at which the local firewall opens ports (RFC 7723).
const PROTOCOL_ASSIGNMENTS: Ipv6Prefix = prefix(0x2001, 23);
/// RFC 3056. These addresses stand for IPv4 addresses, which may be this machine's or private ones.
const SIX_TO_FOUR: Ipv6Prefix = prefix(0x2002, 16);

const fn prefix(first_group: u16, length: u8) -> Ipv6Prefix {
    Ipv6Prefix::containing(Ipv6Addr::new(first_group, 0, 0, 0, 0, 0, 0, 0), length)
}

/// The place to which the kernel would deliver a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    OwnMachine,
    LocalNetwork,
    /// Behind another router.
    Remote,
    /// The kernel has no route, or does not answer.
    Unknown,
}

#[derive(Debug)]
pub(super) struct Policy {
    pub clients: RouterPrefix,
    /// The values of `--allow-prefix`.
    pub allowed: Vec<Ipv6Prefix>,
}

impl Policy {
    /// Whether a client may send to an address. `locate` is called only if the address alone does not decide.
    pub(super) fn check(&self, to: Ipv6Addr, locate: impl FnOnce() -> Location) -> Result<(), Denial> {
        if self.allowed.iter().any(|prefix| prefix.contains(to)) {
            return Ok(());
        }

        match self.clients.subnet(to) {
            // The first subnet is the router's.
            Some(0) => return Err(Denial::OwnMachine),
            Some(_) => return Err(Denial::OtherClient),
            None => {}
        }
        if UNIQUE_LOCAL.contains(to) {
            return Err(Denial::PrivateAddress);
        }
        let is_special = !GLOBAL_UNICAST.contains(to) || PROTOCOL_ASSIGNMENTS.contains(to) || SIX_TO_FOUR.contains(to);
        if is_special {
            return Err(Denial::SpecialAddress);
        }

        match locate() {
            Location::Remote => Ok(()),
            Location::OwnMachine => Err(Denial::OwnMachine),
            Location::LocalNetwork => Err(Denial::LocalNetwork),
            Location::Unknown => Err(Denial::NoRoute),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(to: &str, location: Location) -> Result<(), Denial> {
        let policy = Policy { clients: "2001:db8:7::/48".parse().unwrap(), allowed: Vec::new() };
        policy.check(to.parse().unwrap(), || location)
    }

    #[test]
    fn special_addresses_are_denied_although_the_default_route_covers_them() {
        let forms_of_ipv4 =
            ["::ffff:10.0.0.5", "::10.0.0.5", "64:ff9b::10.0.0.5", "64:ff9b:1::10.0.0.5", "2002:a00:5::1", "2001::1"];
        let others = ["::", "::1", "100::1", "2001:1::1", "5f00::1", "fe80::1", "fec0::1", "ff0e::1"];
        for address in forms_of_ipv4.into_iter().chain(others) {
            assert_eq!(check(address, Location::Remote), Err(Denial::SpecialAddress), "{address}");
        }
    }

    #[test]
    fn the_neighbours_of_special_ranges_are_on_the_internet() {
        for address in ["2001:200::1", "2003::1"] {
            assert_eq!(check(address, Location::Remote), Ok(()), "{address}");
        }
    }

    #[test]
    fn an_address_that_the_kernel_cannot_place_is_denied() {
        assert_eq!(check("2001:db8:ffff::9", Location::Unknown), Err(Denial::NoRoute));
    }
}
