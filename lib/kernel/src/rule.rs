//! Rules of policy routing, as `ip rule` adds, removes and lists them. A rule selects packets, and names their table.

use std::io;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleHeader, RuleMessage};

use crate::netlink::{self, IfExists, Netlink};
use crate::prefix::{Family, Prefix};
use crate::route::Protocol;

/// Length of `struct fib_rule_hdr`, which the attributes follow.
const HEADER_LEN: usize = 12;

/// Attributes of linux/fib_rules.h.
const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_TABLE: u16 = 15;
const FRA_PROTOCOL: u16 = 21;

/// What a rule does with its packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Searches this table.
    Lookup(u32),
    /// Drops them silently.
    Blackhole,
    /// The number of another action, in another program's rule.
    Other(u8),
}

/// A rule. It applies to the packets that match all of its selectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub family: Family,
    pub source: Option<Prefix>,
    pub destination: Option<Prefix>,
    /// Name of the incoming interface.
    pub interface: Option<String>,
    /// The firewall mark.
    pub mark: Option<u32>,
    pub action: Action,
    /// Rules with lower numbers come first. With `None`, the kernel puts a new rule before all but the first one.
    /// In a listed rule, `None` means 0.
    pub priority: Option<u32>,
    pub protocol: Protocol,
}

impl Rule {
    /// A rule for all packets of a family. It claims to be the kernel's, because systemd-networkd deletes the rules of
    /// all other protocols when it starts.
    pub fn new(family: Family, action: Action) -> Self {
        Self {
            family,
            source: None,
            destination: None,
            interface: None,
            mark: None,
            action,
            priority: None,
            protocol: Protocol::KERNEL,
        }
    }

    /// The rules of a family in this thread's network namespace. Selectors that this type lacks are left out.
    pub fn list(family: Family) -> io::Result<Vec<Self>> {
        let mut query = RuleMessage::default();
        query.header.family = family.in_header();

        // A socket of its own, because the rest of a failed dump would be read as the answers to later requests.
        let socket = Netlink::for_routing()?;
        let mut rules = Vec::new();
        socket.dump(&RouteNetlinkMessage::GetRule(query), |payload| rules.extend(Self::parse(payload)))?;
        Ok(rules)
    }

    pub fn add(&self, socket: &Netlink, if_exists: IfExists) -> io::Result<()> {
        socket.create(&RouteNetlinkMessage::NewRule(self.message()), if_exists)
    }

    pub fn remove(&self, socket: &Netlink) -> io::Result<()> {
        socket.change(&RouteNetlinkMessage::DelRule(self.message()))
    }

    fn message(&self) -> RuleMessage {
        let mut message = RuleMessage::default();
        let header = &mut message.header;
        header.family = self.family.in_header();
        header.src_len = self.source.map_or(0, |source| source.length);
        header.dst_len = self.destination.map_or(0, |destination| destination.length);

        let attributes = &mut message.attributes;
        attributes.extend(self.source.map(|source| RuleAttribute::Source(source.address)));
        attributes.extend(self.destination.map(|destination| RuleAttribute::Destination(destination.address)));
        attributes.extend(self.interface.clone().map(RuleAttribute::IifName));
        attributes.extend(self.mark.map(RuleAttribute::FwMark));
        attributes.extend(self.priority.map(RuleAttribute::Priority));
        attributes.push(RuleAttribute::Protocol(self.protocol.0.into()));

        match self.action {
            Action::Lookup(table) => {
                header.action = RuleAction::ToTable;
                attributes.push(RuleAttribute::Table(table));
            }
            Action::Blackhole => header.action = RuleAction::BlackHole,
            Action::Other(number) => header.action = number.into(),
        }
        message
    }

    fn parse(payload: &[u8]) -> Option<Self> {
        let header = RuleHeader::parse(payload).ok()?;
        let action = match header.action {
            RuleAction::ToTable => Action::Lookup(header.table.into()),
            RuleAction::BlackHole => Action::Blackhole,
            other => Action::Other(other.into()),
        };
        // Kernels before 4.17 list no protocol.
        let mut rule =
            Self { protocol: Protocol::UNSPECIFIED, ..Self::new(Family::parse(header.family.into())?, action) };

        for (kind, value) in netlink::attributes(payload, HEADER_LEN) {
            match kind {
                FRA_SRC => rule.source = Some(Prefix::new(netlink::ip_address(value)?, header.src_len)),
                FRA_DST => rule.destination = Some(Prefix::new(netlink::ip_address(value)?, header.dst_len)),
                FRA_IIFNAME => rule.interface = netlink::text(value),
                FRA_FWMARK => rule.mark = netlink::number(value),
                FRA_PRIORITY => rule.priority = netlink::number(value),
                FRA_PROTOCOL => rule.protocol = Protocol(*value.first()?),
                // The header has only a byte for the table.
                FRA_TABLE if matches!(action, Action::Lookup(_)) => {
                    rule.action = Action::Lookup(netlink::number(value)?)
                }
                _ => {}
            }
        }
        Some(rule)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn requests_are_parsed_like_the_kernels_rules() {
        let prefix = Some(Prefix::new(Ipv4Addr::new(198, 51, 100, 0), 24));
        let blackhole = Rule::new(Family::Ipv4, Action::Blackhole);
        let rules = [
            Rule { destination: prefix, interface: Some("eth0".into()), ..blackhole },
            Rule { source: prefix, priority: Some(5170), ..Rule::new(Family::Ipv4, Action::Lookup(51_705)) },
            Rule { mark: Some(0x1051), ..Rule::new(Family::Ipv6, Action::Lookup(7)) },
        ];

        for rule in rules {
            let bytes = netlink::encode(&RouteNetlinkMessage::NewRule(rule.message()), 0).unwrap();
            let message = netlink::messages(&bytes).next().unwrap();
            assert_eq!(Rule::parse(message.payload()), Some(rule));
        }
    }
}
