//! `--lan`: shares the client's IPv6 /64 with a *downstream LAN*, for whose hosts this host is the router.
//!
//! ```text
//!  the LAN's hosts ── LAN interface ── this host ── device (TUN) ── tunnel ── IPv6 router
//!                     PREFIX::1/64                  PREFIX::x
//!                     PREFIX::x/128, a copy
//! ```
//!
//! The address `PREFIX::1` has the lifetimes of the device's, which daemons such as dnsmasq copy into their router
//! advertisements. So the LAN's hosts get addresses, and lose them when the router withdraws the prefix.
//!
//! The device's own address is in the LAN's prefix, too, so the LAN's hosts look for it there. The kernel answers their
//! neighbour solicitations only for addresses of that interface, which therefore gets a copy.
//!
//! `kernel_config.rs` calls [`DownstreamLan::apply`] for each [`Change`] that it makes on the device, and
//! [`DownstreamLan::restore`] when the kernel reports a change of this host's links, addresses or routes.

use std::io;
use std::net::Ipv6Addr;

use dmux_kernel::address::{Assignment, Lifetimes};
use dmux_kernel::link::{Link, index_of};
use dmux_kernel::netlink::{IfExists, Netlink};
use dmux_kernel::prefix::Prefix;

use super::autoconf::{CLIENT_PREFIX, Change, client_prefix_of};

/// The interface of the LAN.
#[derive(Debug)]
pub(super) struct DownstreamLan {
    interface: String,
}

impl DownstreamLan {
    /// The interface is looked up by its name at each change, so it may appear later.
    pub(super) fn new(interface: &str) -> Self {
        Self { interface: interface.to_owned() }
    }

    fn index(&self) -> Option<u32> {
        index_of(&self.interface).map(i32::cast_unsigned)
    }

    /// Applies a change of the device's addresses again if the LAN lacks them, or may lack the route that the kernel
    /// adds with them. `may_have_lost_route`: some route of this host may have been removed, perhaps that one.
    pub(super) fn restore(&self, socket: &Netlink, change: &Change, may_have_lost_route: bool) {
        let Change::SetAddress { address, .. } = *change else { return };
        let Some(index) = self.index() else { return };
        let LanAddresses { first, copy } = LanAddresses::new(address, None, index);
        if may_have_lost_route || !first.exists(socket) || !copy.exists(socket) {
            self.apply(socket, change);
        }
    }

    /// Repeats a change of the device's addresses on the LAN.
    pub(super) fn apply(&self, socket: &Netlink, change: &Change) {
        let interface = &self.interface;
        let result = match *change {
            Change::SetAddress { address, valid_s, preferred_s, .. } => {
                self.change_addresses(socket, address, Some(Lifetimes { valid_s, preferred_s }))
            }
            Change::RemoveAddress(address) => self.change_addresses(socket, address, None),
            Change::AddRoute(_) | Change::RemoveRoute(_) | Change::SetMtu(_) => return,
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

    /// Gives the LAN's addresses these lifetimes. `None` removes them.
    fn change_addresses(
        &self,
        socket: &Netlink,
        device_address: Ipv6Addr,
        lifetimes: Option<Lifetimes>,
    ) -> io::Result<()> {
        let index = self.index().ok_or(io::ErrorKind::NotFound)?;
        // The kernel adds no route with an address while the interface is down, so both wait for `restore`.
        if !Link::get(socket, index).is_some_and(|link| link.is_up) {
            return Ok(());
        }

        // Both are tried, also if one fails.
        let LanAddresses { first, copy } = LanAddresses::new(device_address, lifetimes, index);
        match lifetimes {
            Some(_) => copy.add(socket, IfExists::Replace).and(first.add(socket, IfExists::Replace)),
            None => copy.remove(socket).and(first.remove(socket)),
        }
    }
}

/// The two addresses that the LAN's interface gets for an address of the device.
struct LanAddresses {
    /// The address `::1` in the /64. The address `::0` is the anycast address of its routers (RFC 4291 §2.6.1).
    first: Assignment,
    /// The device's address. It is deprecated, so that it is not advertised, and no source of new connections.
    copy: Assignment,
}

impl LanAddresses {
    fn new(device_address: Ipv6Addr, lifetimes: Option<Lifetimes>, index: u32) -> Self {
        let first_address = Ipv6Addr::from_bits(client_prefix_of(device_address).to_bits() + 1);
        let first = Assignment {
            lifetimes,
            // No host of the LAN picks `::1`: their interface identifiers are random, or come from MAC addresses.
            skips_duplicate_detection: true,
            ..Assignment::new(Prefix::new(first_address, CLIENT_PREFIX), index)
        };

        let deprecated = lifetimes.map(|lifetimes| Lifetimes { preferred_s: 0, ..lifetimes });
        let copy =
            Assignment { prefix: Prefix::host(device_address), lifetimes: deprecated, has_no_route: true, ..first };
        Self { first, copy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 1, 2, 3, 4);
    const LAN: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 7, 9, 0, 0, 0, 1);

    #[test]
    fn the_lan_gets_the_first_address_and_a_deprecated_copy_of_the_devices() {
        let lifetimes = Some(Lifetimes { valid_s: 900, preferred_s: 600 });
        let LanAddresses { first, copy } = LanAddresses::new(DEVICE, lifetimes, 5);

        assert_eq!(first.prefix, Prefix::new(LAN, 64));
        assert_eq!(first.lifetimes, lifetimes);
        assert_eq!(copy.prefix, Prefix::new(DEVICE, 128));
        assert_eq!(copy.lifetimes, Some(Lifetimes { valid_s: 900, preferred_s: 0 }));
        assert_eq!([first.interface, copy.interface], [5, 5]);
    }
}
