//! Routes and rules that send the packets from one address, or to one prefix, to a device.
//!
//! The rules stand before those of other programs. A VPN has a rule for all packets, and wg-quick puts it before all that
//! exist, so dmux's rules move ahead when they are overtaken. They select only dmux's own addresses.

use std::io;
use std::net::IpAddr;

use dmux_kernel::netlink::{self, Netlink};
use dmux_wire::internal::{AGENT_PORT, AnyPrefix};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RuleMessageBuffer};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

/// The priority of the rules unless another program's rule comes earlier.
const PRIORITY: u32 = 5170;
/// Of linux/fib_rules.h.
const FRA_PRIORITY: u16 = 6;
const FRA_TABLE: u16 = 15;
const FRA_PROTOCOL: u16 = 21;
/// The tables of dmux: the agent's, and those of members, each of which has the index of its device after this number.
pub const AGENT_TABLE: u32 = AGENT_PORT as u32;
pub const MEMBER_TABLES: u32 = 51_700 << 16;
/// The firewall mark of a container's answers to visitors, which `firewall::containers` sets. It has none of the bits that
/// Kubernetes, Podman, Calico, Cilium and Tailscale use.
pub const ANSWER_MARK: u32 = 0x1051;

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

pub fn route(to: AnyPrefix, device: u32, table: u32) -> RouteNetlinkMessage {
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

pub fn rule(source: IpAddr, table: u32) -> RuleMessage {
    let mut message = selecting(family(source), RuleAttribute::Source(source), table);
    message.header.src_len = if source.is_ipv4() { 32 } else { 128 };
    message
}

pub fn destination_rule(to: AnyPrefix, table: u32) -> RuleMessage {
    let mut message = selecting(family(to.address()), RuleAttribute::Destination(to.address()), table);
    message.header.dst_len = to.length();
    message
}

/// The rule for a container's answers, which get the group's address only after the choice of their route.
pub fn marked_rule(family: AddressFamily, table: u32) -> RuleMessage {
    selecting(family, RuleAttribute::FwMark(ANSWER_MARK), table)
}

fn selecting(family: AddressFamily, selector: RuleAttribute, table: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family;
    message.header.action = RuleAction::ToTable;
    // systemd-networkd deletes the rules of all other protocols when it starts.
    message.attributes = vec![selector, RuleAttribute::Table(table), RuleAttribute::Protocol(RouteProtocol::Kernel)];
    message
}

/// Adds the routes that are missing.
pub fn add_routes(socket: &Netlink, all: impl IntoIterator<Item = RouteNetlinkMessage>) -> io::Result<()> {
    all.into_iter().try_for_each(|message| add(socket, &message))
}

fn add(socket: &Netlink, message: &RouteNetlinkMessage) -> io::Result<()> {
    match socket.request(&netlink::encode(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// The rules of one address family that a daemon keeps. Dropping it removes them.
#[derive(Debug)]
pub struct Rules {
    socket: Netlink,
    family: AddressFamily,
    /// With their priorities.
    present: Vec<RuleMessage>,
}

impl Rules {
    pub fn open(family: AddressFamily) -> io::Result<Self> {
        Ok(Self { socket: Netlink::open(libc::NETLINK_ROUTE)?, family, present: Vec::new() })
    }

    /// Adds the missing rules before those of other programs, and removes the others of an earlier call.
    pub fn set(&mut self, mut wanted: Vec<RuleMessage>) -> io::Result<()> {
        let priority = first_priority(&list(self.family)?);
        for rule in &mut wanted {
            rule.attributes.push(RuleAttribute::Priority(priority));
        }

        // The new rules come first, so that no packet finds none.
        let result = wanted.iter().try_for_each(|rule| add(&self.socket, &RouteNetlinkMessage::NewRule(rule.clone())));
        self.replace(wanted);
        result
    }

    fn replace(&mut self, new: Vec<RuleMessage>) {
        let former = std::mem::replace(&mut self.present, new);
        for rule in former.into_iter().filter(|rule| !self.present.contains(rule)) {
            // A rule that stays has no effect, because its table ends with the device.
            let _ = self.socket.request(&netlink::encode(&RouteNetlinkMessage::DelRule(rule), NLM_F_ACK));
        }
    }
}

impl Drop for Rules {
    fn drop(&mut self) {
        self.replace(Vec::new());
    }
}

/// A rule that the kernel has.
#[derive(Debug, Clone, Copy, Default)]
struct Listed {
    priority: u32,
    table: u32,
    is_of_kernel: bool,
}

impl Listed {
    fn is_of_dmux(&self) -> bool {
        self.is_of_kernel && (self.table == AGENT_TABLE || self.table >= MEMBER_TABLES)
    }
}

fn list(family: AddressFamily) -> io::Result<Vec<Listed>> {
    let mut query = RuleMessage::default();
    query.header.family = family;
    let mut all = Vec::new();
    // A socket of its own, because the rest of a failed dump would be read as the answers to later requests.
    Netlink::open(libc::NETLINK_ROUTE)?.dump(&RouteNetlinkMessage::GetRule(query), |rule| all.extend(parse(rule)))?;
    Ok(all)
}

fn parse(payload: &[u8]) -> Option<Listed> {
    let message = RuleMessageBuffer::new_checked(payload).ok()?;
    let mut rule = Listed::default();
    for attribute in message.attributes().map_while(Result::ok) {
        let number = attribute.value().try_into().map(u32::from_ne_bytes).unwrap_or_default();
        match attribute.kind() {
            FRA_PRIORITY => rule.priority = number,
            FRA_TABLE => rule.table = number,
            FRA_PROTOCOL => rule.is_of_kernel = attribute.value() == [libc::RTPROT_KERNEL],
            _ => {}
        }
    }
    Some(rule)
}

/// The priority before the rules of other programs, but after the one that finds this machine's own addresses.
fn first_priority(rules: &[Listed]) -> u32 {
    let of_local = rules.iter().filter(|rule| rule.table == u32::from(libc::RT_TABLE_LOCAL));
    let local = of_local.map(|rule| rule.priority).min().unwrap_or_default();

    let others = rules.iter().filter(|rule| !rule.is_of_dmux() && rule.priority > local + 1);
    others.map(|rule| rule.priority - 1).fold(PRIORITY.max(local + 1), u32::min)
}

pub fn remove_route(socket: &Netlink, to: AnyPrefix, device: u32, table: u32) {
    // A network manager may have removed it already.
    let message = RouteNetlinkMessage::DelRoute(route_message(to, device, table));
    let _ = socket.request(&netlink::encode(&message, NLM_F_ACK));
}

#[cfg(test)]
mod tests {
    use dmux_lab::testing::{inside, ip};

    use super::*;

    #[test]
    fn the_rules_stay_before_those_of_a_vpn_that_starts_later() {
        inside(|| {
            let wanted = vec![rule([198, 51, 100, 3].into(), AGENT_TABLE)];
            let mut rules = Rules::open(AddressFamily::Inet).unwrap();
            let second_rule = || ip("rule").lines().nth(1).unwrap().to_owned();
            rules.set(wanted.clone()).unwrap();

            ip("rule add not fwmark 51820 table 51820");
            assert!(second_rule().contains("51820"), "the kernel puts a rule without a priority first");
            rules.set(wanted.clone()).unwrap();
            assert!(second_rule().contains("198.51.100.3"));
            assert_eq!(ip("rule").matches("198.51.100.3").count(), 1);

            ip("rule delete table 51820");
            rules.set(wanted).unwrap();
            assert!(second_rule().starts_with("5170:"), "the priority does not sink with each start of the VPN");

            drop(rules);
            assert!(!ip("rule").contains("198.51.100.3"));
        });
    }
}
