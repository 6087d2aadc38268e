//! The objects that the files of `dmux apply` ask for, each with its place in them. `differences.rs` compares them with
//! the cluster. Pure.
//!
//! The files are parsed twice. The first pass reads the objects that stand alone. The second reads filters, scopes and
//! members, which may refer to a group by a name that a later line defines.
//!
//! A group is a load-balanced address and port, and its members are its servers. `file.rs` has the syntax, and says
//! what each other kind of object is. The files are parsed in pieces of one object each, and `Objects` is a map whose
//! values keep their place for error messages.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::ops::Bound;

use dmux_api::v1;
use dmux_controller_core::model::filters::Service;
use dmux_wire::internal::{AnyPrefix, Ipv6Prefix};
use dmux_wire::{GatewayId, ProtocolId, Rate};

use super::entries::{EntryReader, Target, WantedEntries, is_runtime_json};
use super::error::{Fault, SettingsError};
use super::file::{
    AccessLinkEntry, Flag, GroupEntry, MetanetEntry, MetanetId, Millis, Optional, PeerEntry, PrefixEntry,
    ProtocolEntry, SettingsFile, Value,
};
use super::pieces::{Piece, pieces};
use super::place::{Objects, Place, insert};
use crate::api::groups::messages::parse_member;
use crate::api::names::{GatewayNames, check_name};
use crate::internal::model::peering::{ClusterId, PeerSettings};
use crate::internal::model::{
    AccessLink, Admission, AnycastPrefix, Destination, Group, GroupAddress, GroupPolicy, Ipv4Prefix, LinkKey, Metanet,
    Model, ProtocolConfig, RegistrationKey,
};

/// The content of all files of one call.
#[derive(Debug, Default)]
pub(super) struct Wanted<'a> {
    pub protocols: Objects<'a, ProtocolId, ProtocolConfig>,
    pub prefixes: Objects<'a, Ipv4Prefix, AnycastPrefix>,
    pub groups: Objects<'a, GroupAddress, Group>,
    pub ipv6_prefix: Option<(Place<'a>, Ipv6Prefix)>,
    /// The IPv6 addresses of groups, by the IPv4 address of those groups.
    pub ipv6_addresses: Objects<'a, Ipv4Addr, Ipv6Addr>,
    /// The ends of the groups' port ranges.
    pub last_ports: BTreeMap<GroupAddress, u16>,
    /// Whether these clients of a service are allowed.
    pub filters: Objects<'a, (Service, AnyPrefix), bool>,
    /// The other group that serves these clients of a group.
    pub scopes: Objects<'a, (GroupAddress, AnyPrefix), GroupAddress>,
    pub members: Objects<'a, (GroupAddress, SocketAddrV4), WantedMember>,
    pub metanets: Objects<'a, Destination, Metanet>,
    pub access_links: Objects<'a, LinkKey, AccessLink>,
    /// Whether each gateway is drained.
    pub gateways: Objects<'a, GatewayId, bool>,
    /// Whether each router is drained.
    pub routers: Objects<'a, RegistrationKey, bool>,
    pub peers: Objects<'a, ClusterId, PeerSettings>,
    pub entries: WantedEntries<'a>,
}

/// An operator's settings for a group's member. The default is that of a member without settings.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WantedMember {
    pub draining: bool,
    pub weight: Option<u16>,
}

/// The texts by which the files refer to groups, each with the groups that have this name.
#[derive(Default)]
struct GroupReferences(BTreeMap<String, Vec<GroupAddress>>);

impl GroupReferences {
    /// Notes the references in a piece of a file.
    fn add_from(&mut self, piece: &SettingsFile) {
        let of_scopes = piece.scopes.iter().flat_map(|scope| [scope.group.get_ref(), &scope.to]);
        let of_members = piece.members.iter().map(|member| member.group.get_ref());
        let of_filters = piece.filters.iter().map(|filter| filter.service.get_ref());
        for Value(text) in of_scopes.chain(of_members).chain(of_filters) {
            self.0.insert(text.clone(), Vec::new());
        }
    }

    /// Notes a group that will exist, if its name is referred to.
    fn add_group(&mut self, group: &Group) {
        if let Some(named) = self.0.get_mut(&group.name) {
            named.push(group.address);
        }
    }

    /// The group with this address or name.
    fn resolve(&self, place: Place<'_>, Value(text): &Value<String>) -> Result<GroupAddress, SettingsError> {
        if let Ok(address) = text.parse() {
            return Ok(address);
        }
        match self.0.get(text).map(Vec::as_slice) {
            Some([only]) => Ok(*only),
            Some([_, _, ..]) => Err(place.error(Fault::AmbiguousGroup(text.clone()))),
            Some([]) | None => Err(place.error(Fault::UnknownGroup(text.clone()))),
        }
    }
}

/// Passes each piece of the files in TOML to `add`, with the place at which it starts, up to the first error.
fn for_each_piece<'a>(
    files: &'a [v1::SettingsFile],
    mut add: impl FnMut(Place<'a>, &SettingsFile) -> Result<(), SettingsError>,
) -> Result<(), SettingsError> {
    for file in files.iter().filter(|file| !is_runtime_json(file)) {
        for piece in pieces(&file.text).filter(|piece| !piece.text.trim_ascii().is_empty()) {
            let start = Place::new(file, piece.offset);
            add(start, &parse(start, &piece)?)?;
        }
    }
    Ok(())
}

fn parse(start: Place<'_>, piece: &Piece<'_>) -> Result<SettingsFile, SettingsError> {
    let error = match toml::from_str(&piece.text) {
        Ok(_) if piece.is_cut => return Err(start.error(Fault::ObjectTooLong)),
        Ok(parsed) => return Ok(parsed),
        Err(error) => error,
    };

    // An error in the last line of a cut object comes from the cut.
    let position = error.span().map_or(0, |span| span.start);
    let is_in_last_line = piece.text.trim_end().rfind('\n').is_none_or(|last_break| position >= last_break);
    if piece.is_cut && is_in_last_line {
        return Err(start.error(Fault::ObjectTooLong));
    }
    Err(start.plus(position).error(Fault::other(error.message())))
}

impl<'a> Wanted<'a> {
    /// Reads files. A group's name in them refers to a group of the files. It may also refer to one that only the
    /// cluster has, unless `prune` is going to remove those.
    pub fn read(
        files: &'a [v1::SettingsFile],
        model: &Model,
        prune: bool,
        target: Target<'_>,
    ) -> Result<Self, SettingsError> {
        let gateways = GatewayNames::of(model);
        let mut wanted = Self::default();
        let mut references = GroupReferences::default();
        let mut entries = EntryReader::new(model, &gateways, target)?;

        for_each_piece(files, |start, piece| {
            entries.add_toml(start, piece)?;
            references.add_from(piece);
            wanted.add_objects(start, piece, model, &gateways)
        })?;
        wanted.entries = entries.finish(files, prune)?;
        if references.0.is_empty() {
            return Ok(wanted);
        }

        for (_, group) in wanted.groups.values() {
            references.add_group(group);
        }
        if !prune {
            for group in model.groups_from(Bound::Unbounded).filter(|group| !wanted.groups.contains_key(&group.address))
            {
                references.add_group(group);
            }
        }
        for_each_piece(files, |start, piece| wanted.add_parts_of_groups(start, piece, &references))?;
        Ok(wanted)
    }

    /// The first pass.
    fn add_objects(
        &mut self,
        start: Place<'a>,
        piece: &SettingsFile,
        model: &Model,
        gateways: &GatewayNames,
    ) -> Result<(), SettingsError> {
        for entry in &piece.protocols {
            let Value(id) = *entry.protocol.get_ref();
            insert(&mut self.protocols, start.of(&entry.protocol), ProtocolId(id), protocol(entry))?;
        }
        for entry in &piece.prefixes {
            self.add_prefix(start.of(&entry.prefix), entry, gateways)?;
        }
        for entry in &piece.groups {
            self.add_group(start.of(&entry.address), entry, model)?;
        }

        for entry in &piece.metanets {
            let place = start.of(&entry.metanet);
            let metanet = metanet(entry);
            let old_name = model.metanet(metanet.id).map(|before| before.name.as_str());
            check_name(&metanet.name, old_name).map_err(|why| place.error(why))?;
            insert(&mut self.metanets, place, metanet.id, metanet)?;
        }
        for entry in &piece.access_links {
            let place = start.of(&entry.gateway);
            let link = access_link(entry, gateway_id(place, entry.gateway.get_ref(), gateways)?);
            insert(&mut self.access_links, place, link.key.clone(), link)?;
        }

        for entry in &piece.gateways {
            let place = start.of(&entry.gateway);
            let gateway = gateway_id(place, entry.gateway.get_ref(), gateways)?;
            let Value(Flag(is_drained)) = entry.drained;
            insert(&mut self.gateways, place, gateway, is_drained)?;
        }
        for entry in &piece.routers {
            let key = RegistrationKey { protocol: ProtocolId(entry.protocol.0), router: entry.router.get_ref().0 };
            let Value(Flag(is_drained)) = entry.drained;
            insert(&mut self.routers, start.of(&entry.router), key, is_drained)?;
        }

        for entry in &piece.peers {
            let place = start.of(&entry.peer);
            let Value(name) = entry.peer.get_ref();
            let known = model.peer_named(name).ok_or_else(|| place.error(Fault::UnknownPeer(name.clone())))?;
            insert(&mut self.peers, place, known.description.cluster, peer(entry))?;
        }
        Ok(())
    }

    fn add_prefix(&mut self, place: Place<'a>, entry: &PrefixEntry, names: &GatewayNames) -> Result<(), SettingsError> {
        match entry.prefix.get_ref().0 {
            AnyPrefix::V4(prefix) => {
                let Some(Value(registration)) = entry.registration else {
                    return Err(place.error(Fault::NoRegistrationAddress));
                };
                let gateways =
                    entry.gateways.iter().map(|name| gateway_id(place, name, names)).collect::<Result<_, _>>()?;
                let shared = flag_or(entry.shared, false);
                insert(&mut self.prefixes, place, prefix, AnycastPrefix { prefix, gateways, registration, shared })
            }
            AnyPrefix::V6(prefix) => {
                let has_further_keys = entry.registration.is_some() || !entry.gateways.is_empty();
                if has_further_keys || self.ipv6_prefix.is_some() {
                    return Err(place.error(Fault::Ipv6Prefix));
                }
                self.ipv6_prefix = Some((place, prefix));
                Ok(())
            }
        }
    }

    fn add_group(&mut self, place: Place<'a>, entry: &GroupEntry, model: &Model) -> Result<(), SettingsError> {
        let group = group(entry);
        let old_name = model.group(group.address).map(|before| before.name.as_str());
        check_name(&group.name, old_name).map_err(|why| place.error(why))?;

        // All groups at one IPv4 address have the same IPv6 address.
        let Value(written) = entry.address.get_ref();
        if let Some(ipv6) = entry.ipv6.map(|Value(ipv6)| ipv6).or(written.ipv6) {
            let earlier = self.ipv6_addresses.insert(*group.address.address.ip(), (place, ipv6));
            if let Some((first, address)) = earlier
                && address != ipv6
            {
                return Err(place.error(Fault::OtherIpv6Address { first_line: first.line(), address }));
            }
        }

        if let Some(Value(last_port)) = entry.last_port {
            self.last_ports.insert(group.address, last_port);
        }
        insert(&mut self.groups, place, group.address, group)
    }

    /// The second pass.
    fn add_parts_of_groups(
        &mut self,
        start: Place<'a>,
        piece: &SettingsFile,
        groups: &GroupReferences,
    ) -> Result<(), SettingsError> {
        for entry in &piece.filters {
            let place = start.of(&entry.service);
            let written = entry.service.get_ref();
            let service = match written.0.parse() {
                Ok(service) => service,
                Err(_) => Service::Group(groups.resolve(place, written)?),
            };
            let Value(Flag(is_allowed)) = entry.allowed;
            insert(&mut self.filters, place, (service, entry.clients.0), is_allowed)?;
        }

        for entry in &piece.scopes {
            let place = start.of(&entry.group);
            let group = groups.resolve(place, entry.group.get_ref())?;
            let to = groups.resolve(place, &entry.to)?;
            insert(&mut self.scopes, place, (group, entry.clients.0), to)?;
        }

        for entry in &piece.members {
            let place = start.of(&entry.group);
            let server = parse_member(&entry.server.0.to_string());
            let server = server.map_err(|status| place.error(Fault::other(status.message())))?;
            let group = groups.resolve(place, entry.group.get_ref())?;
            // A weight of 0 is no setting: the member keeps the weight with which it joins.
            let weight = entry.weight.map(|Value(weight)| weight).filter(|weight| *weight > 0);
            let member = WantedMember { draining: flag_or(entry.drained, false), weight };
            insert(&mut self.members, place, (group, server), member)?;
        }
        Ok(())
    }
}

fn gateway_id(place: Place<'_>, Value(name): &Value<String>, names: &GatewayNames) -> Result<GatewayId, SettingsError> {
    names.id(name).map_err(|why| place.error(why))
}

fn value_or<T: Copy>(value: Optional<T>, default: T) -> T {
    value.map_or(default, |Value(value)| value)
}

fn flag_or(flag: Optional<Flag>, default: bool) -> bool {
    flag.map_or(default, |Value(Flag(is_set))| is_set)
}

fn millis(time: Optional<Millis>) -> Option<u32> {
    time.map(|Value(Millis(ms))| ms)
}

fn protocol(entry: &ProtocolEntry) -> ProtocolConfig {
    let default = ProtocolConfig::default();
    ProtocolConfig {
        policy: value_or(entry.policy, default.policy),
        buckets: value_or(entry.buckets, default.buckets),
        margin_ms: millis(entry.margin).unwrap_or(default.margin_ms),
    }
}

fn group(entry: &GroupEntry) -> Group {
    let default = GroupPolicy::default();
    let policy = GroupPolicy {
        by: value_or(entry.policy, default.by),
        margin_ms: millis(entry.margin).unwrap_or(default.margin_ms),
        within_ms: millis(entry.within),
        affinity: flag_or(entry.affinity, default.affinity),
        copies: value_or(entry.copies, default.copies),
    };
    let Value(written) = entry.address.get_ref();
    Group { address: written.address, name: entry.name.clone(), policy }
}

fn peer(entry: &PeerEntry) -> PeerSettings {
    let default = PeerSettings::default();
    PeerSettings {
        exports: entry.exports.iter().map(|Value(MetanetId(id))| *id).collect(),
        imports: entry.imports.iter().map(|Value(import)| *import).collect(),
        margin_ms: millis(entry.margin).unwrap_or(default.margin_ms),
        max_routers: value_or(entry.max_routers, default.max_routers),
        expire_after_ms: millis(entry.expire_after).unwrap_or(default.expire_after_ms),
    }
}

fn metanet(entry: &MetanetEntry) -> Metanet {
    let Value(MetanetId(id)) = *entry.metanet.get_ref();
    Metanet {
        id,
        name: entry.name.clone(),
        admission: match entry.admit_up_to {
            Some(Value(Rate(up_to))) => Admission::Automatic { up_to },
            None => Admission::ByOperator,
        },
        allow: entry.allow.iter().map(|Value(mac)| *mac).collect(),
        deny: entry.deny.iter().map(|Value(mac)| *mac).collect(),
        multipoint: flag_or(entry.multipoint, false),
    }
}

fn access_link(entry: &AccessLinkEntry, gateway: GatewayId) -> AccessLink {
    let Value(Rate(capacity)) = entry.capacity;
    let default = AccessLink::new(LinkKey { gateway, name: entry.name.clone() }, capacity);
    AccessLink {
        endpoint_maximum: entry.endpoint_maximum.map_or(default.endpoint_maximum, |Value(Rate(rate))| rate),
        short_lease_ms: millis(entry.short_lease).map_or(default.short_lease_ms, u64::from),
        long_lease_ms: millis(entry.long_lease).map_or(default.long_lease_ms, u64::from),
        authenticate: flag_or(entry.authenticate, false),
        out_of_profile: value_or(entry.out_of_profile, default.out_of_profile),
        lend_unused: flag_or(entry.lend_unused, false),
        ..default
    }
}
