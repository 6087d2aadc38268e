//! `--lan`: an address from the client's /64 on a LAN behind this host.
//!
//! It has the lifetimes of the device's address, which programs such as dnsmasq copy into their router advertisements.
//! So the LAN's hosts get addresses, and lose them when the router withdraws the prefix.

use std::net::Ipv6Addr;

use dmux_kernel::netlink::Netlink;
use netlink_packet_route::address::AddressFlags;

use super::autoconf::Change;
use super::requests;
use crate::interface::index_of;

/// The interface of the LAN.
#[derive(Debug)]
pub(super) struct Lan {
    interface: String,
}

impl Lan {
    pub(super) fn new(interface: &str) -> Self {
        Self { interface: interface.to_owned() }
    }

    /// Repeats a change of the device's addresses on the LAN. A missing interface gets its address from the next
    /// advertisement after it has appeared.
    pub(super) fn apply(&self, socket: &Netlink, change: &Change) {
        let interface = &self.interface;
        let index = index_of(interface).and_then(|index| u32::try_from(index).ok());
        let Some(request) = encode(change, index.unwrap_or_default()) else { return };
        let result = match index {
            Some(_) => socket.request(&request),
            None => Err(std::io::ErrorKind::NotFound.into()),
        };
        match (change, result) {
            (Change::SetAddress { is_new: true, .. }, Err(error)) => {
                tracing::warn!(
                    %error, interface,
                    "the LAN gets no IPv6 address: the interface must exist, with IPv6 switched on (`sysctl -w \
                     net.ipv6.conf.{interface}.disable_ipv6=0`)"
                );
            }
            (_, Err(error)) => tracing::debug!(%error, interface, "cannot change the IPv6 address of the LAN"),
            (_, Ok(())) => {}
        }
    }
}

/// The request for the LAN's address, if the change concerns addresses.
fn encode(change: &Change, index: u32) -> Option<Vec<u8>> {
    match *change {
        // No duplicate address detection, because the LAN's hosts have longer interface identifiers.
        Change::SetAddress { address, valid_s, preferred_s, .. } => {
            Some(requests::set_address(first_address(address), valid_s, preferred_s, AddressFlags::Nodad, index))
        }
        Change::RemoveAddress(address) => Some(requests::remove_address(first_address(address), index)),
        Change::AddRoute(_) | Change::RemoveRoute(_) | Change::SetMtu(_) => None,
    }
}

/// The first address in the /64 of the device's address. The one before it belongs to all routers (RFC 4291 §2.6.1).
fn first_address(device: Ipv6Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(device.to_bits() >> 64 << 64 | 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 1, 2, 3, 4);
    const LAN: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 1);

    #[test]
    fn the_lan_gets_the_first_address_with_the_lifetimes_of_the_device() {
        let set = Change::SetAddress { address: DEVICE, valid_s: 900, preferred_s: 600, is_new: false };
        let request = encode(&set, 5).unwrap();
        assert_eq!(request.len(), 16 + 8 + 20 + 20 + 8);
        assert_eq!(request[16..24], [&[10, 64, 0, 0][..], &5_u32.to_ne_bytes()].concat());
        assert_eq!(request[28..44], LAN.octets());
        assert_eq!(request[48..56], [600_u32, 900].map(u32::to_ne_bytes).concat());
        let removal = encode(&Change::RemoveAddress(DEVICE), 5).unwrap();
        assert_eq!(removal[28..], LAN.octets());
        assert_eq!(encode(&Change::SetMtu(1400), 5), None);
    }
}
