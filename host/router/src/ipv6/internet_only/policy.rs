//! The destinations that the clients of a router with `--internet-only` may reach. Pure; the filter asks it about each
//! packet.
//!
//! Clients reach the prefixes that the operator has allowed, and global addresses behind another router. They do not reach
//! each other, this machine, its local networks, or the machines of gateways. The one exception is a port at which a
//! gateway serves an anycast group (a load-balanced address and port), because that is open to the whole internet.
//!
//! Each gateway's *agent*, the daemon on its machine, reports the machine's addresses and the ports of groups. These
//! reports are claims, which a compromised gateway can forge.

use std::net::Ipv6Addr;

use dmux_wire::internal::{GatewayHost, Ipv6Prefix};

use crate::denials::Denial;
use crate::ipv6::prefix::{ROUTER_SUBNET, RouterPrefix};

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

/// The settings from which the allowed destinations follow.
#[derive(Debug)]
pub(super) struct Policy {
    /// The router's prefix, from which its clients have their addresses.
    pub router_prefix: RouterPrefix,
    /// The values of `--allow-prefix`.
    pub allowed: Vec<Ipv6Prefix>,
    /// The machines of the network's gateways. Their firewalls may trust this machine's address, which clients can share.
    pub gateways: Vec<GatewayHost>,
    /// Whether this machine is a gateway. Only then may clients reach a group's port on this machine or its local
    /// networks. Otherwise a gateway could expose any router's machine by claiming its address for a group.
    pub is_on_gateway: bool,
}

/// The part of a TCP or UDP packet that names a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Port {
    pub protocol: u8,
    pub number: u16,
}

impl Policy {
    /// Whether a client may send to an address. `locate` is called only if the address alone does not decide.
    pub(super) fn check(
        &self,
        to: Ipv6Addr,
        port: Option<Port>,
        locate: impl FnOnce() -> Location,
    ) -> Result<(), Denial> {
        if self.allowed.iter().any(|prefix| prefix.contains(to)) {
            return Ok(());
        }

        match self.router_prefix.subnet(to) {
            Some(ROUTER_SUBNET) => return Err(Denial::OwnMachine),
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

        let is_group = port.is_some_and(|port| self.is_port_of_group(to, port));
        match locate() {
            Location::Remote if is_group => Ok(()),
            Location::OwnMachine | Location::LocalNetwork if is_group && self.is_on_gateway => Ok(()),
            Location::Remote if self.is_in_gateway_subnet(to) => Err(Denial::Gateway),
            Location::Remote => Ok(()),
            Location::OwnMachine => Err(Denial::OwnMachine),
            Location::LocalNetwork => Err(Denial::LocalNetwork),
            Location::Unknown => Err(Denial::NoRoute),
        }
    }

    /// Whether this port leads to a group, and not to an application of the gateway. All gateways that report the
    /// address as theirs must report the port.
    fn is_port_of_group(&self, to: Ipv6Addr, port: Port) -> bool {
        // One gateway cannot open the ports of another by claiming its address.
        let mut claims = self.gateways.iter().filter(|gateway| gateway.public_address == Some(to)).peekable();
        let has_port =
            |gateway: &GatewayHost| gateway.open_ports.iter().any(|open| open.contains(port.protocol, port.number));
        claims.peek().is_some() && claims.all(has_port)
    }

    fn is_in_gateway_subnet(&self, to: Ipv6Addr) -> bool {
        self.gateways.iter().flat_map(|gateway| &gateway.subnets).any(|subnet| subnet.contains(to))
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::internal::PortRange;
    use dmux_wire::ipv4::{TCP, UDP};

    use super::*;

    const PARIS: &str = "2001:db8:2::2";

    fn policy(is_on_gateway: bool) -> Policy {
        let paris = GatewayHost {
            subnets: vec!["2001:db8:2::/64".parse().unwrap()],
            public_address: PARIS.parse().ok(),
            open_ports: vec![PortRange { protocol: TCP, first: 80, last: 81 }],
        };
        Policy {
            router_prefix: "2001:db8:7::/48".parse().unwrap(),
            allowed: Vec::new(),
            gateways: vec![paris],
            is_on_gateway,
        }
    }

    fn check_port(to: &str, port: Option<Port>, location: Location) -> Result<(), Denial> {
        policy(true).check(to.parse().unwrap(), port, || location)
    }

    #[test]
    fn a_gateway_cannot_open_another_machine_by_claiming_its_address() {
        let claimed = PARIS.parse().unwrap();
        let port = |number| Some(Port { protocol: TCP, number });
        for location in [Location::OwnMachine, Location::LocalNetwork] {
            assert!(policy(false).check(claimed, port(80), || location).is_err(), "{location:?}");
        }

        let mut policy = policy(true);
        let all_ports = vec![PortRange { protocol: TCP, first: 1, last: u16::MAX }];
        policy.gateways.push(GatewayHost { open_ports: all_ports, ..policy.gateways[0].clone() });
        assert_eq!(policy.check(claimed, port(22), || Location::OwnMachine), Err(Denial::OwnMachine));
    }

    fn check(to: &str, location: Location) -> Result<(), Denial> {
        check_port(to, None, location)
    }

    #[test]
    fn only_the_ports_of_groups_are_open_at_a_gateway() {
        let web = Some(Port { protocol: TCP, number: 80 });
        assert_eq!(check_port(PARIS, web, Location::Remote), Ok(()));
        assert_eq!(check_port(PARIS, web, Location::OwnMachine), Ok(()));

        let database = Some(Port { protocol: TCP, number: 5432 });
        let other_protocol = Some(Port { protocol: UDP, number: 80 });
        for port in [database, other_protocol, None] {
            assert_eq!(check_port(PARIS, port, Location::Remote), Err(Denial::Gateway), "{port:?}");
        }
        assert_eq!(check_port("2001:db8:2::3", web, Location::Remote), Err(Denial::Gateway), "its neighbour");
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
