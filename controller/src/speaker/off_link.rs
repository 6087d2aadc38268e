//! Next hops that are not on their neighbour's link. The neighbour drops such routes without a message (RFC 4271 §6.3).
//!
//! The networks of the links are those of this machine's interfaces, over which the sessions run.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use crate::internal::model::Ipv4Prefix;

/// A network of this machine.
#[derive(Debug, Clone, Copy)]
struct Network {
    interface: u32,
    prefix: Ipv4Prefix,
}

/// A warning if the next hop is not on the neighbour's link. `None` also if that link is unknown.
pub(super) fn warning(neighbour: Ipv4Addr, next_hop: Ipv4Addr) -> Option<String> {
    let networks = networks().inspect_err(|error| tracing::debug!(%error, "this machine's networks are unknown"));
    let network = network_without(&networks.ok()?, neighbour, next_hop)?;
    Some(format!(
        "next hop {next_hop} is not on the link of neighbour {neighbour}, which may drop the routes; give its port in \
         [[site.ports]] an `address` in {network}"
    ))
}

/// The neighbour's network, if no network of the same interface has the next hop.
fn network_without(networks: &[Network], neighbour: Ipv4Addr, next_hop: Ipv4Addr) -> Option<Ipv4Prefix> {
    let shared = networks.iter().filter(|network| network.prefix.contains(neighbour) && !neighbour.is_loopback());
    let link = shared.max_by_key(|network| network.prefix.length())?;
    let mut on_link = networks.iter().filter(|network| network.interface == link.interface);
    let has_next_hop = on_link.any(|network| network.prefix.contains(next_hop));
    if has_next_hop { None } else { Some(link.prefix) }
}

fn networks() -> io::Result<Vec<Network>> {
    let mut networks = Vec::new();
    for own in dmux_kernel::address::all()? {
        if let IpAddr::V4(address) = own.address {
            networks
                .push(Network { interface: own.interface, prefix: Ipv4Prefix::containing(address, own.prefix_length) });
        }
    }
    Ok(networks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_next_hop_is_off_link_only_if_the_neighbours_link_is_known_and_lacks_it() {
        let networks = [(1, "127.0.0.0/8"), (2, "10.0.1.0/24"), (2, "10.0.2.0/24"), (3, "10.0.11.0/24")];
        let networks = networks.map(|(interface, prefix)| Network { interface, prefix: prefix.parse().unwrap() });
        let off_link = |neighbour: [u8; 4]| network_without(&networks, neighbour.into(), [10, 0, 1, 1].into());
        assert_eq!(off_link([10, 0, 11, 254]), Some(networks[3].prefix));
        for neighbour in [[10, 0, 1, 254], [10, 0, 2, 254], [192, 0, 2, 1], [127, 0, 0, 1]] {
            assert_eq!(off_link(neighbour), None, "{neighbour:?}");
        }
    }
}
