//! The kernel's links and routes, and notifications of their changes (rtnetlink(7)). Requires no privileges.

use std::ffi::c_int;
use std::io::{self, Read};
use std::net::Ipv4Addr;

use dmux_kernel::netlink::{self, Netlink};
use netlink_packet_core::NetlinkBuffer;
use netlink_packet_route::link::{LinkFlags, LinkMessage, LinkMessageBuffer};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteMessageBuffer};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use socket2::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Maximum number of notifications that are read at once, so that a routing daemon's flood delays no packets.
const MAX_BATCH: usize = 1024;

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) name: String,
    /// Whether it is administratively up.
    pub(crate) is_up: bool,
    /// Whether it is operationally up: it has a cable, or is associated with an access point.
    pub(crate) has_carrier: bool,
    pub(crate) mtu: Option<u32>,
}

impl Link {
    /// The interface with this index; `None` if there is none.
    pub(crate) fn get(socket: &Netlink, index: u32) -> Option<Self> {
        let mut query = LinkMessage::default();
        query.header.index = index;
        let answer = socket.get(&RouteNetlinkMessage::GetLink(query)).ok()?;
        let flags = netlink::link_header(&answer).ok()?.flags;
        let mut link = Self {
            name: String::new(),
            is_up: flags.contains(LinkFlags::Up),
            has_carrier: flags.contains(LinkFlags::Running | LinkFlags::LowerUp),
            mtu: None,
        };
        for attribute in LinkMessageBuffer::new_checked(&answer[..]).ok()?.attributes().map_while(Result::ok) {
            match attribute.kind() {
                libc::IFLA_IFNAME => link.name = String::from_utf8_lossy(attribute.value()).replace('\0', ""),
                libc::IFLA_MTU => link.mtu = word(attribute.value()).map(u32::from_ne_bytes),
                _ => {}
            }
        }
        Some(link)
    }
}

/// The first hop of this host's packets to an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Uplink {
    pub(crate) link: Link,
    source: Option<Ipv4Addr>,
    next_hop: Option<Ipv4Addr>,
}

impl Uplink {
    /// As `ip route get`; `None` without a route.
    pub(crate) fn to(socket: &Netlink, address: Ipv4Addr) -> Option<Self> {
        let mut query = RouteMessage::default();
        query.header.address_family = AddressFamily::Inet;
        query.header.destination_prefix_length = Ipv4Addr::BITS as u8;
        query.attributes = vec![RouteAttribute::Destination(address.into())];
        let answer = socket.get(&RouteNetlinkMessage::GetRoute(query)).ok()?;
        let route = RouteMessageBuffer::new_checked(&answer[..]).ok()?;
        let find = |kind| {
            let attribute = route.attributes().map_while(Result::ok).find(|attribute| attribute.kind() == kind)?;
            word(attribute.value())
        };
        Some(Self {
            link: Link::get(socket, u32::from_ne_bytes(find(libc::RTA_OIF)?))?,
            source: find(libc::RTA_PREFSRC).map(Ipv4Addr::from),
            next_hop: find(libc::RTA_GATEWAY).map(Ipv4Addr::from),
        })
    }
}

fn word(value: &[u8]) -> Option<[u8; 4]> {
    value.try_into().ok()
}

/// A subscription to notifications. Their contents are not parsed: some may be lost, so users query the state anyway.
#[derive(Debug)]
pub(crate) struct Notifications(AsyncFd<Socket>);

/// Notifications that were read together.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Batch {
    /// Whether a route may have been removed.
    pub(crate) removes_routes: bool,
}

impl Notifications {
    /// `groups` has a bit for each multicast group, such as `RTMGRP_LINK`. Must be called within a tokio runtime.
    pub(crate) fn subscribe(groups: c_int) -> io::Result<Self> {
        let socket = netlink::subscribe(libc::NETLINK_ROUTE, groups.cast_unsigned())?;
        socket.set_nonblocking(true)?;
        // SAFETY: the socket owns the descriptor and keeps it open for its lifetime.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self(socket))
    }

    /// Waits for a notification, and takes the queued ones with it. Pending forever if the socket fails. Cancel safe.
    pub(crate) async fn next(&self) -> Batch {
        let Ok(first) = self.0.async_io(Interest::READABLE, read).await else { return std::future::pending().await };
        let queued = std::iter::from_fn(|| read(self.0.get_ref()).ok()).take(MAX_BATCH);
        queued.fold(first, |all, next| Batch { removes_routes: all.removes_routes || next.removes_routes })
    }
}

/// Reads the header of one notification.
fn read(mut socket: &Socket) -> io::Result<Batch> {
    let mut header = [0; size_of::<libc::nlmsghdr>()];
    match socket.read(&mut header) {
        Ok(_) => Ok(Batch { removes_routes: NetlinkBuffer::new(&header).message_type() == libc::RTM_DELROUTE }),
        // There were more notifications than the socket's buffer holds.
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(Batch { removes_routes: true }),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uplink_to_a_loopback_address_is_the_loopback_interface() {
        let socket = Netlink::open(libc::NETLINK_ROUTE).unwrap();
        let Uplink { link, source, next_hop } = Uplink::to(&socket, Ipv4Addr::LOCALHOST).unwrap();
        assert_eq!((source, next_hop), (Some(Ipv4Addr::LOCALHOST), None));
        assert!(link.name == "lo" && link.is_up && link.has_carrier && link.mtu.is_some(), "{link:?}");
        assert_eq!(Link::get(&socket, i32::MAX.cast_unsigned()), None);
    }
}
