//! Routes and rules that send the packets from one address to a device.

use std::io;
use std::net::IpAddr;

use dmux_kernel::netlink::{self, Netlink};
use dmux_wire::internal::AnyPrefix;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

const PRIORITY: u32 = 5170;
/// The firewall mark of a container's answers to visitors, which `firewall::containers` sets. It has none of the bits that
/// Kubernetes, Podman, Calico, Cilium and Tailscale use.
pub(crate) const ANSWER_MARK: u32 = 0x1051;

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

pub(crate) fn route(to: AnyPrefix, device: u32, table: u32) -> RouteNetlinkMessage {
    RouteNetlinkMessage::NewRoute(route_message(to, device, table))
}

fn route_message(to: AnyPrefix, device: u32, table: u32) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header = RouteHeader {
        address_family: family(to.address()),
        destination_prefix_length: to.length(),
        protocol: RouteProtocol::Boot,
        scope: RouteScope::Link,
        kind: RouteType::Unicast,
        ..RouteHeader::default()
    };
    message.attributes = vec![
        RouteAttribute::Destination(to.address().into()),
        RouteAttribute::Oif(device),
        RouteAttribute::Table(table),
    ];
    message
}

pub(crate) fn rule(source: IpAddr, table: u32) -> RuleMessage {
    let mut message = selecting(family(source), RuleAttribute::Source(source), table);
    message.header.src_len = if source.is_ipv4() { 32 } else { 128 };
    message
}

/// The rule for a container's answers, which get the group's address only after the choice of their route.
pub(crate) fn marked_rule(family: AddressFamily, table: u32) -> RuleMessage {
    selecting(family, RuleAttribute::FwMark(ANSWER_MARK), table)
}

fn selecting(family: AddressFamily, selector: RuleAttribute, table: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family;
    message.header.action = RuleAction::ToTable;
    // systemd-networkd deletes the rules of all other protocols when it starts.
    message.attributes = vec![
        selector,
        RuleAttribute::Table(table),
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::Protocol(RouteProtocol::Kernel),
    ];
    message
}

pub(crate) fn add_missing(socket: &Netlink, all: impl IntoIterator<Item = RouteNetlinkMessage>) -> io::Result<()> {
    all.into_iter().try_for_each(|message| {
        match socket.request(&netlink::encode(&message, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    })
}

pub(crate) fn remove(socket: &Netlink, rule: RuleMessage) {
    // A rule that stays has no effect, because its table ends with the device.
    let _ = socket.request(&netlink::encode(&RouteNetlinkMessage::DelRule(rule), NLM_F_ACK));
}

pub(crate) fn remove_route(socket: &Netlink, to: AnyPrefix, device: u32, table: u32) {
    // A network manager may have removed it already.
    let message = RouteNetlinkMessage::DelRoute(route_message(to, device, table));
    let _ = socket.request(&netlink::encode(&message, NLM_F_ACK));
}
