//! The differences between a cluster's state and the files of `dmux apply`, as commands. Pure.
//!
//! Each method compares one kind of object, and returns nothing for those that are already as wanted. `changes.rs`
//! calls the methods in the right order, each with the state after the earlier commands. A command comes with the place
//! in the files that asks for it, or with `None` if it removes something.
//!
//! To prune is to remove what the files omit. `file.rs` says what each kind of object is. The most frequent one is a
//! group: a load-balanced address and port, whose servers are its members.

use std::collections::BTreeMap;
use std::ops::Bound;

use dmux_wire::internal::twin;

use super::error::{Fault, SettingsError};
use super::place::{Place, Placed};
use super::wanted::{Wanted, WantedMember};
use crate::internal::model::peering::{PeerSettings, PeeringChange};
use crate::internal::model::{Command, GroupAddress, Model};
use crate::internal::{Ipv6View, scope_command};

/// One side of the comparison. The other is the `model` that each method takes.
pub(super) struct Differences<'w, 'a> {
    pub wanted: &'w Wanted<'a>,
    /// Whether the objects that the files omit are removed.
    pub prune: bool,
    /// The time of the commands, in ms since the Unix epoch.
    pub at: u64,
}

impl<'a> Differences<'_, 'a> {
    /// Removes the groups, metanets and access links that the files omit. Only for pruning.
    pub fn removed_objects(&self, model: &Model) -> Vec<Placed<'a>> {
        let Self { wanted, at, .. } = *self;
        let mut commands = Vec::new();
        for group in model.groups_from(Bound::Unbounded) {
            if !wanted.groups.contains_key(&group.address) {
                commands.push((None, Command::RemoveGroup { at, group: group.address }));
            }
        }
        for metanet in model.metanets() {
            if !wanted.metanets.contains_key(&metanet.id) {
                commands.push((None, Command::RemoveMetanet { at, metanet: metanet.id }));
            }
        }
        for link in model.access_links() {
            if !wanted.access_links.contains_key(&link.key) {
                commands.push((None, Command::RemoveAccessLink { at, link: link.key.clone() }));
            }
        }
        commands
    }

    /// Creates or changes groups, metanets and access links.
    pub fn objects(&self, model: &Model) -> Vec<Placed<'a>> {
        let Self { wanted, at, .. } = *self;
        let mut commands = Vec::new();
        for (place, group) in wanted.groups.values() {
            if model.group(group.address) != Some(group) {
                commands.push((Some(*place), Command::PutGroup { at, group: group.clone() }));
            }
        }
        for (place, metanet) in wanted.metanets.values() {
            if model.metanet(metanet.id) != Some(metanet) {
                commands.push((Some(*place), Command::PutMetanet { at, metanet: metanet.clone() }));
            }
        }
        for (place, link) in wanted.access_links.values() {
            if model.access_link(&link.key) != Some(link) {
                commands.push((Some(*place), Command::PutAccessLink { at, link: link.clone() }));
            }
        }
        commands
    }

    /// Changes how routers are selected. All protocols are in the cluster's configuration, so this is one command at
    /// most.
    pub fn protocols(&self, model: &Model) -> Result<Vec<Placed<'a>>, SettingsError> {
        let Self { wanted, prune, at } = *self;
        let mut config = model.config().clone();
        if prune {
            config.protocols.retain(|protocol, _| wanted.protocols.contains_key(protocol));
        }
        // Checked after each protocol, so that an error names the right line.
        for (protocol, (place, selection)) in &wanted.protocols {
            config.protocols.insert(*protocol, selection.clone());
            config.check().map_err(|why| place.error(Fault::other(why)))?;
        }
        if config == *model.config() {
            return Ok(Vec::new());
        }

        config.version = config.version.saturating_add(1);
        let first_place = wanted.protocols.values().next().map(|(place, _)| *place);
        Ok(vec![(first_place, Command::PutConfig { at, config })])
    }

    /// Creates or changes IPv4 anycast prefixes.
    pub fn prefixes(&self, model: &Model) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for (place, prefix) in self.wanted.prefixes.values() {
            if model.anycast_prefixes().all(|known| known != prefix) {
                commands.push((Some(*place), Command::PutPrefix { at: self.at, prefix: prefix.clone() }));
            }
        }
        commands
    }

    /// Removes the IPv4 anycast prefixes that the files omit. Only for pruning.
    pub fn removed_prefixes(&self, model: &Model) -> Vec<Placed<'a>> {
        let omitted = model.anycast_prefixes().filter(|known| !self.wanted.prefixes.contains_key(&known.prefix));
        omitted.map(|known| (None, Command::RemovePrefix { at: self.at, prefix: known.prefix })).collect()
    }

    /// Sets or removes the cluster's one IPv6 prefix.
    pub fn ipv6_prefix(&self, model: &Model) -> Vec<Placed<'a>> {
        let (place, prefix) = self.wanted.ipv6_prefix.unzip();
        let is_left_alone = prefix.is_none() && !self.prune;
        if is_left_alone || prefix == Ipv6View(model).announced_prefix() {
            return Vec::new();
        }
        vec![(place, Command::SetIpv6Prefix { at: self.at, prefix })]
    }

    /// Removes the IPv6 addresses of groups that get another one or none. An IPv6 address is stored by its twin: the
    /// IPv4 address of the same groups.
    pub fn removed_ipv6_addresses(&self, model: &Model) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for (&twin, old) in Ipv6View(model).given() {
            // Groups with only an IPv6 address have a twin from a reserved range. They cannot lose their only address.
            if twin::HIDDEN.contains(twin) {
                continue;
            }
            let is_removed = match self.wanted.ipv6_addresses.get(&twin) {
                Some((_, new)) => new != old,
                // Groups share an address, so only pruning removes one that the files omit.
                None => self.prune,
            };
            if is_removed {
                commands.push((None, Command::SetIpv6Address { at: self.at, twin, address: None }));
            }
        }
        commands
    }

    /// Gives groups their IPv6 addresses.
    pub fn ipv6_addresses(&self, model: &Model) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for (&twin, &(place, address)) in &self.wanted.ipv6_addresses {
            if Ipv6View(model).address_of(twin) != Some(address) {
                commands.push((Some(place), Command::SetIpv6Address { at: self.at, twin, address: Some(address) }));
            }
        }
        commands
    }

    /// Changes the port ranges of existing groups that lose ports.
    pub fn shrinking_port_ranges(&self, model: &Model) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for (&group, (place, _)) in &self.wanted.groups {
            let last_port = last_port_of(group, &self.wanted.last_ports);
            if model.group(group).is_some() && last_port < last_port_of(group, model.last_ports()) {
                commands.push((Some(*place), Command::SetLastPort { at: self.at, group, last_port }));
            }
        }
        commands
    }

    /// Changes all port ranges that differ.
    pub fn port_ranges(&self, model: &Model) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for (&group, (place, _)) in &self.wanted.groups {
            let last_port = last_port_of(group, &self.wanted.last_ports);
            if last_port != last_port_of(group, model.last_ports()) {
                commands.push((Some(*place), Command::SetLastPort { at: self.at, group, last_port }));
            }
        }
        commands
    }

    /// Sets either the filters that allow clients, or those that deny them.
    pub fn filters(&self, model: &Model, is_allowed: bool) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for (&(service, clients), &(place, allows)) in &self.wanted.filters {
            if allows == is_allowed && model.filters().get(&(service, clients)) != Some(&allows) {
                let command = Command::SetFilter { at: self.at, service, clients, is_allowed: Some(allows) };
                commands.push((Some(place), command));
            }
        }
        commands
    }

    /// With pruning, removes the filters that the files omit.
    pub fn removed_filters(&self, model: &Model) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for &(service, clients) in model.filters().keys() {
            if self.prune && !self.wanted.filters.contains_key(&(service, clients)) {
                commands.push((None, Command::SetFilter { at: self.at, service, clients, is_allowed: None }));
            }
        }
        commands
    }

    /// Sets and removes scopes, each of which sends some clients of a group to the members of another.
    pub fn scopes(&self, model: &Model) -> Vec<Placed<'a>> {
        let Self { wanted, prune, at } = *self;
        let present: BTreeMap<_, _> =
            Ipv6View(model).all_scopes().map(|(group, clients, to)| ((group, clients), to)).collect();

        let mut commands = Vec::new();
        for &(group, clients) in present.keys() {
            if prune && !wanted.scopes.contains_key(&(group, clients)) {
                commands.push((None, scope_command(at, group, clients, None)));
            }
        }
        for (&(group, clients), &(place, to)) in &wanted.scopes {
            if present.get(&(group, clients)) != Some(&to) {
                commands.push((Some(place), scope_command(at, group, clients, Some(to))));
            }
        }
        commands
    }

    /// Changes the drains and weights of members. Pruning resets those that the files omit.
    pub fn members(&self, model: &Model) -> Vec<Placed<'a>> {
        let Self { wanted, prune, at } = *self;
        let mut targets = Vec::new();
        for (group, members) in model.groups_with_member_settings() {
            for &member in members.keys() {
                if prune && !wanted.members.contains_key(&(group, member)) {
                    targets.push((None, group, member, WantedMember::default()));
                }
            }
        }
        for (&(group, member), &(place, settings)) in &wanted.members {
            targets.push((Some(place), group, member, settings));
        }

        let mut commands = Vec::new();
        for (place, group, member, WantedMember { draining, weight }) in targets {
            let before = model.member_settings(group).get(&member).copied().unwrap_or_default();
            if before.draining != draining {
                commands.push((place, Command::DrainMember { at, group, member, draining }));
            }
            if before.weight != weight {
                commands.push((place, Command::SetMemberWeight { at, group, member, weight }));
            }
        }
        commands
    }

    /// Changes the settings of peers. Pruning resets them and keeps the peering, which only two operators can begin
    /// again.
    pub fn peers(&self, model: &Model) -> Vec<Placed<'a>> {
        let mut commands = Vec::new();
        for known in model.peers() {
            let peer = known.description.cluster;
            let (place, settings) = match self.wanted.peers.get(&peer) {
                Some((place, settings)) => (Some(*place), settings.clone()),
                None if self.prune => (None, PeerSettings::default()),
                None => continue,
            };
            if settings != known.settings {
                commands.push((place, PeeringChange::Configure { peer, settings }.at(self.at)));
            }
        }
        commands
    }

    /// Either begins the drains of gateways and routers (`draining`), or ends them.
    pub fn drains(&self, model: &Model, draining: bool) -> Vec<Placed<'a>> {
        let Self { wanted, at, .. } = *self;
        let mut commands = Vec::new();
        for gateway in model.gateways().map(|gateway| gateway.id) {
            let listed = wanted.gateways.get(&gateway);
            if self.wants_drain(listed) == Some(draining) && model.is_gateway_drained(gateway) != draining {
                commands.push((listed.map(|(place, _)| *place), Command::DrainGateway { at, gateway, draining }));
            }
        }
        for key in model.registrations().map(|router| router.registration.key) {
            let listed = wanted.routers.get(&key);
            if self.wants_drain(listed) == Some(draining) && model.is_drained(&key) != draining {
                commands.push((listed.map(|(place, _)| *place), Command::Drain { at, key, draining }));
            }
        }
        commands
    }

    /// Whether an object is to be drained, given its line in the files. `None` if it stays as it is.
    fn wants_drain(&self, listed: Option<&(Place<'a>, bool)>) -> Option<bool> {
        match listed {
            Some(&(_, is_drained)) => Some(is_drained),
            None if self.prune => Some(false),
            None => None,
        }
    }
}

/// The end of a group's port range. A group without a range has only its own port.
fn last_port_of(group: GroupAddress, last_ports: &BTreeMap<GroupAddress, u16>) -> u16 {
    last_ports.get(&group).copied().unwrap_or(group.address.port())
}
