//! Filters of clients and ranges of ports, in the replicated state. `plan/filters.rs` makes their table entries.
//!
//! A *filter* allows or denies the clients in one prefix, for a protocol or for an anycast group (a load-balanced
//! address and port). The longest matching prefix decides, and a client without one is allowed.
//!
//! A *range of ports* lets one group serve several adjacent ports. The group is stored under its first port, and its
//! last port is stored here. Ranges must not overlap other groups.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use dmux_wire::internal::AnyPrefix;
use dmux_wire::{DMUX_PORT, ProtocolId};
use serde::{Deserialize, Serialize};

use super::{Change, GroupAddress, Model, Refusal, Reply, Transport};

/// Maximum prefixes of all filters, and maximum groups with a range of ports: the sizes of the switch's tables.
const MAX_FILTERS: usize = 16_384;
const MAX_RANGES: usize = 512;

/// A service that has filters. Written as a protocol's number, or a group's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Service {
    Protocol(ProtocolId),
    Group(GroupAddress),
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Protocol(protocol) => protocol.fmt(f),
            Self::Group(group) => group.fmt(f),
        }
    }
}

impl FromStr for Service {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(number @ 1..) = text.parse() {
            return Ok(Self::Protocol(ProtocolId(number)));
        }
        match text.parse() {
            Ok(group) => Ok(Self::Group(group)),
            Err(_) => Err("give the number of a protocol, or the address of a group".to_owned()),
        }
    }
}

/// Whether the clients in a prefix are allowed.
pub type Filters = BTreeMap<(Service, AnyPrefix), bool>;

#[doc(hidden)]
impl Model {
    /// The filters of all services.
    pub fn filters(&self) -> &Filters {
        &self.state.filters
    }

    /// The prefix by which a service denies a client.
    pub fn denied_by(&self, service: Service, client: IpAddr) -> Option<AnyPrefix> {
        let longest_first = (0..=128).rev().map(|length| AnyPrefix::containing(client, length));
        // 0.0.0.0/0 also applies to the IPv6 clients that no prefix of their own family matches.
        let everybody = AnyPrefix::containing(IpAddr::from([0; 4]), 0);
        for prefix in longest_first.chain([everybody]) {
            if let Some(&is_allowed) = self.filters().get(&(service, prefix)) {
                return if is_allowed { None } else { Some(prefix) };
            }
        }
        None
    }

    /// The last ports of the groups that have a range.
    pub fn last_ports(&self) -> &BTreeMap<GroupAddress, u16> {
        &self.state.last_ports
    }

    /// The group that has a port: as its first one, or in its range.
    pub fn group_with_port(&self, port: GroupAddress) -> GroupAddress {
        self.group_around(port).unwrap_or(port)
    }

    /// The other group in whose range this address lies.
    pub(crate) fn group_around(&self, inner: GroupAddress) -> Option<GroupAddress> {
        self.last_ports().iter().find(|(group, last)| is_further_port(**group, **last, inner)).map(|(group, _)| *group)
    }

    /// Allows or denies some clients of a service. `None` removes the filter.
    pub(super) fn set_filter(
        &mut self,
        service: Service,
        clients: AnyPrefix,
        is_allowed: Option<bool>,
    ) -> Result<Reply, Refusal> {
        if matches!(service, Service::Group(group) if self.group(group).is_none()) {
            return Err(Refusal::NoSuchGroup);
        }

        let filters = &mut self.state.filters;
        match is_allowed {
            Some(_) if filters.len() >= MAX_FILTERS && !filters.contains_key(&(service, clients)) => {
                return Err(Refusal::TooManyFilters(MAX_FILTERS));
            }
            Some(is_allowed) => filters.insert((service, clients), is_allowed),
            None => filters.remove(&(service, clients)),
        };
        self.record_change(Change::Filters);
        Ok(Reply::Done)
    }

    /// Checks that a group may have the ports from its own to `last`.
    pub fn check_last_port(&self, group: GroupAddress, last: u16) -> Result<(), Refusal> {
        let refuse = |why| Err(Refusal::BadGroup(why));
        let first = group.address.port();
        if last < first {
            return refuse(format!("its last port {last} is below its first"));
        }
        if group.transport == Transport::Udp && (first..=last).contains(&DMUX_PORT) {
            return refuse(format!(
                "UDP port {DMUX_PORT} cannot be used for groups, because gateways take it for dmux's own packets at all \
                 their addresses; make one group below that port and one above it"
            ));
        }

        // Groups are sorted by address and port, so only the next group of the same transport can be in the range.
        let mut later_groups = self.state.groups.range(group..).map(|(other, _)| *other);
        if let Some(next) = later_groups.find(|other| *other != group && other.transport == group.transport)
            && is_further_port(group, last, next)
        {
            return refuse(format!("its ports include that of {next}"));
        }

        let is_new_range = last > first && !self.last_ports().contains_key(&group);
        if is_new_range && self.last_ports().len() >= MAX_RANGES {
            return refuse(format!("{MAX_RANGES} groups have a range of ports already"));
        }
        Ok(())
    }

    /// Gives a group a range of ports. Its own port as the last one removes the range.
    pub(super) fn set_last_port(&mut self, group: GroupAddress, last: u16) -> Result<Reply, Refusal> {
        self.group(group).ok_or(Refusal::NoSuchGroup)?;
        self.check_last_port(group, last)?;

        if last > group.address.port() {
            self.state.last_ports.insert(group, last);
        } else {
            self.state.last_ports.remove(&group);
        }
        self.record_change(Change::Filters);
        Ok(Reply::Done)
    }

    /// Removes the filters and the range of a removed group.
    pub(super) fn forget_filters(&mut self, gone: GroupAddress) {
        let removed = self.state.filters.extract_if(.., |(service, _), _| *service == Service::Group(gone)).count();
        let had_range = self.state.last_ports.remove(&gone).is_some();
        if had_range || removed > 0 {
            self.record_change(Change::Filters);
        }
    }
}

/// Whether `other` is one of the ports after the first in a group's range, which ends at `last`.
fn is_further_port(group: GroupAddress, last: u16, other: GroupAddress) -> bool {
    (group.address.ip(), group.transport) == (other.address.ip(), other.transport)
        && group.address.port() < other.address.port()
        && other.address.port() <= last
}
