//! `dmux export`: the settings of a cluster as a file that `dmux apply` takes. Pure.
//!
//! Each function turns one kind of object of the replicated state into its form in `file.rs`, which also says what each
//! kind is. `Value`, `Flag` and `Millis` only wrap a value to give it the file's spelling. Values that are defaults are
//! omitted.

use std::convert::identity;
use std::ops::Bound;

use dmux_wire::ProtocolId;
use dmux_wire::internal::{AnyPrefix, twin};
use toml::Spanned;

use super::entries;
use super::file::{
    AccessLinkEntry, FilterEntry, Flag, GatewayEntry, GroupEntry, Key, MemberEntry, MetanetEntry, MetanetId, Millis,
    Optional, PeerEntry, PrefixEntry, ProtocolEntry, RouterEntry, ScopeEntry, SettingsFile, Value, WrittenGroup,
};
use crate::api::names::GatewayNames;
use crate::internal::Ipv6View;
use crate::internal::model::peering::{PeerCluster, PeerSettings};
use crate::internal::model::{AccessLink, Admission, Group, GroupPolicy, Metanet, Model, ProtocolConfig};

/// A key that comes from no file, and so has no position.
fn key<T>(value: T) -> Key<T> {
    Spanned::new(0..0, Value(value))
}

/// A value for the file, unless it is the default. `convert` gives it the type that has the file's spelling.
fn unless_default<T: PartialEq, U>(default: T, value: T, convert: impl FnOnce(T) -> U) -> Optional<U> {
    if value == default { None } else { Some(Value(convert(value))) }
}

/// The whole file.
pub(super) fn text(model: &Model) -> Result<String, toml::ser::Error> {
    let settings = toml::to_string(&export(model))?;
    let entries = entries::export(model);
    if settings.is_empty() || entries.is_empty() {
        return Ok(settings + &entries);
    }
    Ok(format!("{settings}\n{entries}"))
}

fn export(model: &Model) -> SettingsFile {
    let names = GatewayNames::of(model);
    let mut peers: Vec<_> = model.peers().collect();
    peers.sort_by_key(|peer| &peer.name);

    SettingsFile {
        protocols: model.config().protocols.iter().map(|(id, config)| protocol(*id, config)).collect(),
        prefixes: prefixes(model, &names),
        groups: model.groups_from(Bound::Unbounded).map(|known| group(model, known)).collect(),
        scopes: scopes(model),
        members: members(model),
        filters: filters(model),
        metanets: model.metanets().map(metanet).collect(),
        access_links: model.access_links().map(|link| access_link(&names, link)).collect(),
        gateways: drained_gateways(model, &names),
        routers: drained_routers(model),
        peers: peers.into_iter().map(peer).collect(),
        ..SettingsFile::default()
    }
}

fn protocol(id: ProtocolId, config: &ProtocolConfig) -> ProtocolEntry {
    let default = ProtocolConfig::default();
    ProtocolEntry {
        protocol: key(id.0),
        policy: unless_default(default.policy, config.policy, identity),
        buckets: unless_default(default.buckets, config.buckets, identity),
        margin: unless_default(default.margin_ms, config.margin_ms, Millis),
    }
}

fn prefixes(model: &Model, names: &GatewayNames) -> Vec<PrefixEntry> {
    let mut entries = Vec::new();
    for prefix in model.anycast_prefixes() {
        entries.push(PrefixEntry {
            prefix: key(AnyPrefix::V4(prefix.prefix)),
            gateways: prefix.gateways.iter().map(|gateway| Value(names.name(*gateway))).collect(),
            registration: Some(Value(prefix.registration)),
            shared: unless_default(false, prefix.shared, Flag),
        });
    }
    if let Some(prefix) = Ipv6View(model).announced_prefix() {
        let prefix = key(AnyPrefix::V6(prefix));
        entries.push(PrefixEntry { prefix, gateways: Vec::new(), registration: None, shared: None });
    }
    entries
}

/// A group or a protocol as users write it. A group that has only an IPv6 address is stored under a hidden IPv4
/// address, which is replaced here.
fn written(model: &Model, service: impl ToString) -> String {
    Ipv6View(model).revealed(service)
}

fn scopes(model: &Model) -> Vec<ScopeEntry> {
    let mut entries = Vec::new();
    for (group, clients, to) in Ipv6View(model).all_scopes() {
        entries.push(ScopeEntry {
            group: key(written(model, group)),
            clients: Value(clients),
            to: Value(written(model, to)),
        });
    }
    entries
}

fn members(model: &Model) -> Vec<MemberEntry> {
    let mut entries = Vec::new();
    for (group, members) in model.groups_with_member_settings() {
        for (server, settings) in members {
            entries.push(MemberEntry {
                group: key(written(model, group)),
                server: Value(*server),
                drained: unless_default(false, settings.draining, Flag),
                weight: settings.weight.map(Value),
            });
        }
    }
    entries
}

fn filters(model: &Model) -> Vec<FilterEntry> {
    let mut entries = Vec::new();
    for (&(service, clients), &is_allowed) in model.filters() {
        entries.push(FilterEntry {
            service: key(written(model, service)),
            clients: Value(clients),
            allowed: Value(Flag(is_allowed)),
        });
    }
    entries
}

fn drained_gateways(model: &Model, names: &GatewayNames) -> Vec<GatewayEntry> {
    let drained = model.gateways().filter(|gateway| model.is_gateway_drained(gateway.id));
    drained.map(|gateway| GatewayEntry { gateway: key(names.name(gateway.id)), drained: Value(Flag(true)) }).collect()
}

/// The routers that an operator has drained. A router that drains at its own request is no setting.
fn drained_routers(model: &Model) -> Vec<RouterEntry> {
    let mut entries = Vec::new();
    for registered in model.draining() {
        let id = registered.registration.key;
        if model.is_drained(&id) {
            entries.push(RouterEntry {
                router: key(id.router),
                protocol: Value(id.protocol.0),
                drained: Value(Flag(true)),
            });
        }
    }
    entries
}

fn group(model: &Model, Group { address, name, policy }: &Group) -> GroupEntry {
    let default = GroupPolicy::default();
    let ipv6 = Ipv6View(model).given().get(address.address.ip()).copied();
    // A group with only an IPv6 address is stored under an IPv4 address from a reserved range. Its key `address` then
    // has the IPv6 address, and `ipv6` is omitted.
    let has_only_ipv6 = twin::HIDDEN.contains(*address.address.ip());
    GroupEntry {
        address: key(WrittenGroup { address: *address, ipv6 }),
        ipv6: if has_only_ipv6 { None } else { ipv6.map(Value) },
        name: name.clone(),
        policy: unless_default(default.by, policy.by, identity),
        margin: unless_default(default.margin_ms, policy.margin_ms, Millis),
        within: policy.within_ms.map(Millis).map(Value),
        affinity: unless_default(default.affinity, policy.affinity, Flag),
        copies: unless_default(default.copies, policy.copies, identity),
        last_port: model.last_ports().get(address).copied().map(Value),
    }
}

fn peer(PeerCluster { name, settings, .. }: &PeerCluster) -> PeerEntry {
    let default = PeerSettings::default();
    PeerEntry {
        peer: key(name.clone()),
        exports: settings.exports.iter().copied().map(MetanetId).map(Value).collect(),
        imports: settings.imports.iter().copied().map(Value).collect(),
        margin: unless_default(default.margin_ms, settings.margin_ms, Millis),
        max_routers: unless_default(default.max_routers, settings.max_routers, identity),
        expire_after: unless_default(default.expire_after_ms, settings.expire_after_ms, Millis),
    }
}

fn metanet(metanet: &Metanet) -> MetanetEntry {
    MetanetEntry {
        metanet: key(MetanetId(metanet.id)),
        name: metanet.name.clone(),
        admit_up_to: match metanet.admission {
            Admission::Automatic { up_to } => Some(Value(dmux_wire::Rate(up_to))),
            Admission::ByOperator => None,
        },
        allow: metanet.allow.iter().copied().map(Value).collect(),
        deny: metanet.deny.iter().copied().map(Value).collect(),
        multipoint: unless_default(false, metanet.multipoint, Flag),
    }
}

fn access_link(names: &GatewayNames, link: &AccessLink) -> AccessLinkEntry {
    let default = AccessLink::new(link.key.clone(), link.capacity);
    // Leases last 30 days at most.
    let lease = |ms| Millis(u32::try_from(ms).unwrap_or(u32::MAX));
    AccessLinkEntry {
        gateway: key(names.name(link.key.gateway)),
        name: link.key.name.clone(),
        capacity: Value(dmux_wire::Rate(link.capacity)),
        endpoint_maximum: unless_default(default.endpoint_maximum, link.endpoint_maximum, dmux_wire::Rate),
        short_lease: unless_default(default.short_lease_ms, link.short_lease_ms, lease),
        long_lease: unless_default(default.long_lease_ms, link.long_lease_ms, lease),
        authenticate: unless_default(default.authenticate, link.authenticate, Flag),
        out_of_profile: unless_default(default.out_of_profile, link.out_of_profile, identity),
        lend_unused: unless_default(default.lend_unused, link.lend_unused, Flag),
    }
}
