//! The objects that files ask for, each with its place in them. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::ops::Bound;

use dmux_api::v1;
use dmux_wire::{GatewayId, ProtocolId};

use super::file::{AccessLinkEntry, Flag, GroupEntry, Key, MetanetEntry, Optional, PeerEntry, SettingsFile, Value};
use crate::api::groups::messages::member;
use crate::api::names::{GatewayNames, check_name};
use crate::model::peering::{ClusterId, PeerSettings};
use crate::model::{
    AccessLink, Admission, AnycastPrefix, Destination, Group, GroupAddress, GroupPolicy, Ipv4Prefix, LinkKey, Metanet,
    Model, ProtocolConfig, RegistrationKey,
};

/// A position in a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place<'a> {
    file: &'a v1::SettingsFile,
    offset: usize,
}

impl<'a> Place<'a> {
    fn of<T>(file: &'a v1::SettingsFile, key: &Key<T>) -> Self {
        Self { file, offset: key.span().start }
    }

    /// A message that begins with the file and line.
    pub fn says(self, text: impl std::fmt::Display) -> String {
        format!("{}: {text}", self.line())
    }

    fn line(self) -> String {
        let breaks = self.file.text.bytes().take(self.offset).filter(|byte| *byte == b'\n').count();
        format!("{}, line {}", self.file.name, breaks + 1)
    }
}

/// Objects by their keys.
pub(super) type Objects<'a, K, T> = BTreeMap<K, (Place<'a>, T)>;

#[derive(Debug, Default)]
pub(super) struct Wanted<'a> {
    pub protocols: Objects<'a, ProtocolId, ProtocolConfig>,
    pub prefixes: Objects<'a, Ipv4Prefix, AnycastPrefix>,
    pub groups: Objects<'a, GroupAddress, Group>,
    pub scopes: Objects<'a, (GroupAddress, Ipv4Prefix), GroupAddress>,
    /// Whether each is drained, and its weight.
    pub members: Objects<'a, (GroupAddress, SocketAddrV4), (bool, Option<u16>)>,
    pub metanets: Objects<'a, Destination, Metanet>,
    pub access_links: Objects<'a, LinkKey, AccessLink>,
    /// Whether each is drained, as for `routers`.
    pub gateways: Objects<'a, GatewayId, bool>,
    pub routers: Objects<'a, RegistrationKey, bool>,
    pub peers: Objects<'a, ClusterId, PeerSettings>,
}

fn insert<'a, K: Ord, T>(all: &mut Objects<'a, K, T>, place: Place<'a>, key: K, object: T) -> Result<(), String> {
    match all.insert(key, (place, object)) {
        Some((first, _)) => Err(place.says(format_args!("{} has this object already; remove one", first.line()))),
        None => Ok(()),
    }
}

fn or<T: Copy>(value: Optional<T>, default: T) -> T {
    value.map_or(default, |Value(value)| value)
}

fn is_set(flag: Optional<Flag>) -> bool {
    or(flag, Flag(false)).0
}

impl<'a> Wanted<'a> {
    /// Reads files. Names in them refer to their own objects, and to those of the model. The error is a message for the
    /// user.
    pub fn read(files: &'a [v1::SettingsFile], model: &Model) -> Result<Self, String> {
        let parse = |file: &'a v1::SettingsFile| match toml::from_str::<SettingsFile>(&file.text) {
            Ok(entries) => Ok((file, entries)),
            Err(error) => Err(Place { file, offset: error.span().map_or(0, |span| span.start) }.says(error.message())),
        };
        let parsed = files.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let gateways = GatewayNames::of(model);
        let mut wanted = Self::default();
        for (file, entries) in &parsed {
            wanted.add_objects(file, entries, model, &gateways)?;
        }
        let mut groups = BTreeMap::<String, Vec<GroupAddress>>::new();
        let others = model.groups_from(Bound::Unbounded).filter(|group| !wanted.groups.contains_key(&group.address));
        for group in wanted.groups.values().map(|(_, group)| group).chain(others) {
            groups.entry(group.name.clone()).or_default().push(group.address);
        }
        for (file, entries) in &parsed {
            wanted.add_parts_of_groups(file, entries, &groups)?;
        }
        Ok(wanted)
    }

    fn add_objects(
        &mut self,
        file: &'a v1::SettingsFile,
        entries: &SettingsFile,
        model: &Model,
        gateways: &GatewayNames,
    ) -> Result<(), String> {
        for entry in &entries.protocols {
            let default = ProtocolConfig::default();
            let config = ProtocolConfig {
                policy: or(entry.policy, default.policy),
                buckets: or(entry.buckets, default.buckets),
                margin_ms: entry.margin.map_or(default.margin_ms, |margin| margin.0.0),
            };
            insert(
                &mut self.protocols,
                Place::of(file, &entry.protocol),
                ProtocolId(entry.protocol.get_ref().0),
                config,
            )?;
        }
        for entry in &entries.prefixes {
            let place = Place::of(file, &entry.prefix);
            let ids = entry.gateways.iter().map(|name| gateways.id(&name.0).map_err(|why| place.says(why)));
            let prefix = AnycastPrefix {
                prefix: entry.prefix.get_ref().0,
                gateways: ids.collect::<Result<_, _>>()?,
                registration: entry.registration.0,
                shared: is_set(entry.shared),
            };
            insert(&mut self.prefixes, place, prefix.prefix, prefix)?;
        }
        for entry in &entries.groups {
            let place = Place::of(file, &entry.address);
            let group = group(entry);
            let before = model.group(group.address).map(|before| before.name.as_str());
            check_name(&group.name, before).map_err(|why| place.says(why))?;
            insert(&mut self.groups, place, group.address, group)?;
        }
        for entry in &entries.metanets {
            let place = Place::of(file, &entry.metanet);
            let metanet = metanet(entry);
            let before = model.metanet(metanet.id).map(|before| before.name.as_str());
            check_name(&metanet.name, before).map_err(|why| place.says(why))?;
            insert(&mut self.metanets, place, metanet.id, metanet)?;
        }
        for entry in &entries.access_links {
            let place = Place::of(file, &entry.gateway);
            let link = access_link(entry, gateways.id(&entry.gateway.get_ref().0).map_err(|why| place.says(why))?);
            insert(&mut self.access_links, place, link.key.clone(), link)?;
        }
        for entry in &entries.gateways {
            let place = Place::of(file, &entry.gateway);
            let gateway = gateways.id(&entry.gateway.get_ref().0).map_err(|why| place.says(why))?;
            insert(&mut self.gateways, place, gateway, entry.drained.0.0)?;
        }
        for entry in &entries.routers {
            let key = RegistrationKey { protocol: ProtocolId(entry.protocol.0), router: entry.router.get_ref().0 };
            insert(&mut self.routers, Place::of(file, &entry.router), key, entry.drained.0.0)?;
        }
        for entry in &entries.peers {
            let place = Place::of(file, &entry.peer);
            let name = &entry.peer.get_ref().0;
            let unknown = || place.says(format_args!("there is no peer {name:?}; begin with `dmux peer invite`"));
            insert(
                &mut self.peers,
                place,
                model.peer_named(name).ok_or_else(unknown)?.description.cluster,
                peer(entry),
            )?;
        }
        Ok(())
    }

    fn add_parts_of_groups(
        &mut self,
        file: &'a v1::SettingsFile,
        entries: &SettingsFile,
        by_name: &BTreeMap<String, Vec<GroupAddress>>,
    ) -> Result<(), String> {
        let find = |place: Place<'_>, Value(text): &Value<String>| match (
            text.parse(),
            by_name.get(text).map(Vec::as_slice),
        ) {
            (Ok(address), _) | (_, Some(&[address])) => Ok(address),
            (_, Some(_)) => {
                Err(place.says(format_args!("several groups have the name {text:?}; give the address of one")))
            }
            (_, None) => {
                Err(place.says(format_args!("there is no group {text:?}; give a name or an address of [[groups]]")))
            }
        };
        for entry in &entries.scopes {
            let place = Place::of(file, &entry.group);
            let key = (find(place, entry.group.get_ref())?, entry.clients.0);
            insert(&mut self.scopes, place, key, find(place, &entry.to)?)?;
        }
        for entry in &entries.members {
            let place = Place::of(file, &entry.group);
            let server = member(&entry.server.0.to_string()).map_err(|status| place.says(status.message()))?;
            let weight = entry.weight.map(|weight| weight.0).filter(|weight| *weight > 0);
            insert(
                &mut self.members,
                place,
                (find(place, entry.group.get_ref())?, server),
                (is_set(entry.drained), weight),
            )?;
        }
        Ok(())
    }
}

fn group(entry: &GroupEntry) -> Group {
    let default = GroupPolicy::default();
    let policy = GroupPolicy {
        by: or(entry.policy, default.by),
        margin_ms: entry.margin.map_or(default.margin_ms, |margin| margin.0.0),
        within_ms: entry.within.map(|within| within.0.0),
        affinity: or(entry.affinity, Flag(default.affinity)).0,
        copies: or(entry.copies, default.copies),
    };
    Group { address: entry.address.get_ref().0, name: entry.name.clone(), policy }
}

fn peer(entry: &PeerEntry) -> PeerSettings {
    let default = PeerSettings::default();
    PeerSettings {
        exports: entry.exports.iter().map(|export| export.0.0).collect(),
        imports: entry.imports.iter().map(|import| import.0).collect(),
        margin_ms: entry.margin.map_or(default.margin_ms, |margin| margin.0.0),
        max_routers: or(entry.max_routers, default.max_routers),
        expire_after_ms: entry.expire_after.map_or(default.expire_after_ms, |time| time.0.0),
    }
}

fn metanet(entry: &MetanetEntry) -> Metanet {
    Metanet {
        id: entry.metanet.get_ref().0.0,
        name: entry.name.clone(),
        admission: entry.admit_up_to.map_or(Admission::ByOperator, |rate| Admission::Automatic { up_to: rate.0.0 }),
        allow: entry.allow.iter().map(|mac| mac.0).collect(),
        deny: entry.deny.iter().map(|mac| mac.0).collect(),
        multipoint: is_set(entry.multipoint),
    }
}

fn access_link(entry: &AccessLinkEntry, gateway: GatewayId) -> AccessLink {
    let default = AccessLink::new(LinkKey { gateway, name: entry.name.clone() }, entry.capacity.0.0);
    AccessLink {
        endpoint_maximum: entry.endpoint_maximum.map_or(default.endpoint_maximum, |rate| rate.0.0),
        short_lease_ms: entry.short_lease.map_or(default.short_lease_ms, |lease| lease.0.0.into()),
        long_lease_ms: entry.long_lease.map_or(default.long_lease_ms, |lease| lease.0.0.into()),
        authenticate: is_set(entry.authenticate),
        out_of_profile: or(entry.out_of_profile, default.out_of_profile),
        lend_unused: is_set(entry.lend_unused),
        ..default
    }
}
