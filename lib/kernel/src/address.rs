//! The IP addresses of this machine's interfaces. Requires no privileges.

use std::io;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressMessage, AddressMessageBuffer};

use crate::netlink::Netlink;

/// An address with the length of its network. On a point-to-point link it is the address of the other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub address: IpAddr,
    pub prefix_length: u8,
}

/// The addresses of both families, in this thread's network namespace.
pub fn all() -> io::Result<Vec<InterfaceAddress>> {
    // A socket of its own, because the rest of a failed dump would be read as the answers to later queries.
    let socket = Netlink::open(libc::NETLINK_ROUTE)?;
    let mut addresses = Vec::new();
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    socket.dump(&query, |payload| addresses.extend(parse(payload)))?;
    Ok(addresses)
}

/// `None` for the address of another family.
fn parse(payload: &[u8]) -> Option<InterfaceAddress> {
    let message = AddressMessageBuffer::new_checked(payload).ok()?;
    let attribute = message.attributes().map_while(Result::ok).find(|one| one.kind() == libc::IFA_ADDRESS)?;
    let address = match i32::from(message.family()) {
        libc::AF_INET => IpAddr::from(<[u8; 4]>::try_from(attribute.value()).ok()?),
        libc::AF_INET6 => IpAddr::from(<[u8; 16]>::try_from(attribute.value()).ok()?),
        _ => return None,
    };
    Some(InterfaceAddress { address, prefix_length: message.prefix_len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loopback_address_is_listed_with_its_network() {
        let loopback = InterfaceAddress { address: [127, 0, 0, 1].into(), prefix_length: 8 };
        assert!(all().unwrap().contains(&loopback));
    }
}
