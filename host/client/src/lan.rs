//! `--lan`: an address from the client's /64 on a LAN behind this host.
//!
//! It has the lifetimes of the device's address, which programs such as dnsmasq copy into their router advertisements.
//! So the LAN's hosts get addresses, and lose them when the router withdraws the prefix.
//!
//! The device's own address is in the LAN's prefix, too, so the LAN's hosts look for it there. The kernel answers their
//! neighbour solicitations only for addresses of that interface, which therefore gets a copy.

use std::net::Ipv6Addr;

use dmux_kernel::link::{Link, index_of};
use dmux_kernel::netlink::Netlink;
use netlink_packet_route::address::AddressFlags;

use super::autoconf::{CLIENT_PREFIX, Change};
use super::requests::{self, Address};

/// The interface of the LAN.
#[derive(Debug)]
pub(super) struct Lan {
    interface: String,
}

impl Lan {
    pub(super) fn new(interface: &str) -> Self {
        Self { interface: interface.to_owned() }
    }

    fn index(&self) -> Option<u32> {
        index_of(&self.interface).map(i32::cast_unsigned)
    }

    /// Applies a change of the device's addresses again if the LAN lacks them, or may lack the route that the kernel adds
    /// with them.
    pub(super) fn restore(&self, socket: &Netlink, change: &Change, removes_routes: bool) {
        let Change::SetAddress { address, .. } = *change else { return };
        let Some(index) = self.index() else { return };
        if removes_routes || !addresses(address).into_iter().all(|own| requests::has_address(socket, own, index)) {
            self.apply(socket, change);
        }
    }

    /// Repeats a change of the device's addresses on the LAN.
    pub(super) fn apply(&self, socket: &Netlink, change: &Change) {
        let interface = &self.interface;
        let index = self.index();
        let Some([first, copy]) = encode(change, index.unwrap_or_default()) else { return };
        let result = match index {
            // The kernel adds no route with an address while the interface is down, so both wait for `restore`.
            Some(index) if !Link::get(socket, index).is_some_and(|link| link.is_up) => Ok(()),
            Some(_) => socket.request(&copy).and(socket.request(&first)),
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

/// The requests for the LAN's [`addresses`], if the change concerns addresses.
fn encode(change: &Change, index: u32) -> Option<[Vec<u8>; 2]> {
    match *change {
        // No duplicate address detection, because the LAN's hosts have longer interface identifiers.
        Change::SetAddress { address, valid_s, preferred_s, .. } => {
            let [first, copy] = addresses(address);
            Some([
                requests::set_address(first, valid_s, preferred_s, AddressFlags::Nodad, index),
                // Deprecated, so that it is not advertised, and no source of new connections.
                requests::set_address(copy, valid_s, 0, AddressFlags::Nodad | AddressFlags::Noprefixroute, index),
            ])
        }
        Change::RemoveAddress(address) => Some(addresses(address).map(|own| requests::remove_address(own, index))),
        Change::AddRoute(_) | Change::RemoveRoute(_) | Change::SetMtu(_) => None,
    }
}

/// The first address in the /64 of the device's address, and the device's address. The one before the first belongs to
/// all routers (RFC 4291 §2.6.1).
fn addresses(device: Ipv6Addr) -> [Address; 2] {
    let first = Ipv6Addr::from_bits(device.to_bits() >> 64 << 64 | 1);
    [(first, CLIENT_PREFIX), (device, Ipv6Addr::BITS as u8)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 1, 2, 3, 4);
    const LAN: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 1);

    #[test]
    fn the_lan_gets_the_first_address_and_a_deprecated_copy_of_the_devices() {
        let set = Change::SetAddress { address: DEVICE, valid_s: 900, preferred_s: 600, is_new: false };
        let [request, copy] = encode(&set, 5).unwrap();
        assert_eq!((copy[17], &copy[28..44]), (128, &DEVICE.octets()[..]));
        assert_eq!(copy[48..56], [0_u32, 900].map(u32::to_ne_bytes).concat());
        assert_eq!(request.len(), 16 + 8 + 20 + 20 + 8);
        assert_eq!(request[16..24], [&[10, 64, 0, 0][..], &5_u32.to_ne_bytes()].concat());
        assert_eq!(request[28..44], LAN.octets());
        assert_eq!(request[48..56], [600_u32, 900].map(u32::to_ne_bytes).concat());
        let removals = encode(&Change::RemoveAddress(DEVICE), 5).unwrap();
        assert_eq!(removals.map(|removal| removal[28..].to_vec()), [LAN.octets(), DEVICE.octets()]);
        assert_eq!(encode(&Change::SetMtu(1400), 5), None);
    }
}
