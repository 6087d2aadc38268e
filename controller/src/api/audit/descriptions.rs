//! Descriptions of commands, for the audit log, dry runs and `dmux apply`. Pure.
//!
//! A description names the object, what is done to it, and its values before and after, as in
//! `group 198.51.100.20:80/tcp: name web → www`. The values before come from the state to which the command is yet to
//! be applied.
//!
//! There is one function for each subject. The objects that they name are:
//!
//! | object | meaning |
//! | --- | --- |
//! | router | a daemon that serves one protocol's clients; its penalty grows when it flaps |
//! | group, member | a load-balanced address and port; one of its servers |
//! | scope | a rule that sends a prefix of a group's clients to another group |
//! | twin | the IPv4 address under which groups with an IPv6 address are stored |
//! | access link, endpoint | a gateway's LAN; a host on it |
//! | metanet, metalink | a network that endpoints attach to; one attachment, with a leased rate |
//! | invitation, grant | the record of a token for joining; a role that it gives a machine |
//! | peer | another operator's cluster |

use std::fmt::Display;
use std::ops::Bound;

use dmux_wire::units::{counted, date};
use dmux_wire::{GatewayId, Rate};
use serde_json::Value;

use super::changed_fields::changed_fields;
use crate::api::names::{GatewayNames, invitation_name};
use crate::internal::model::peering::{ClusterId, PeerSettings, PeeringChange, destination_text};
use crate::internal::model::{
    AnycastPrefix, Command, Destination, Endpoint, Fingerprint, GroupAddress, LinkKey, MetalinkId, Metanet, Model,
    RegistrationKey, Revocation,
};
use crate::internal::user_tables::{EntryId, EntryKey, user_entries};
use crate::internal::{Ipv6View, PolicyEffect, is_automatic};
use crate::machines::{Grant, MachineChange, MachineInvitation};

/// Maximum endpoints in a list, so that a description stays within its length.
const NAMED_ENDPOINTS: usize = 5;

/// Describes the effect of a command on a model.
pub(in crate::api) fn describe(model: &Model, command: &Command) -> String {
    // A group that has only an IPv6 address is stored under a hidden IPv4 address, which users must not see.
    Ipv6View(model).revealed(describe_as_stored(model, command))
}

fn describe_as_stored(model: &Model, command: &Command) -> String {
    describe_cluster_change(model, command)
        .or_else(|| describe_router_change(model, command))
        .or_else(|| describe_access_change(model, command))
        .or_else(|| describe_group_change(model, command))
        .or_else(|| describe_address_change(model, command))
        .or_else(|| describe_machine_change(model, command))
        .or_else(|| describe_entry_change(model, command))
        // The other commands are those of controllers, and no changes by an operator.
        .unwrap_or_else(|| format!("{command:?}"))
}

/// The configuration, gateways and peers. Like the functions that follow, it returns `None` for a command about another
/// subject.
fn describe_cluster_change(model: &Model, command: &Command) -> Option<String> {
    let text = match command {
        Command::PutConfig { config, .. } => {
            format!("configuration {}: {}", config.version, changed_fields(Some(model.config()), config))
        }
        Command::HandOver { gateway, from, to, .. } => {
            format!("gateway {}: node {from} → {to}", gateway_name(model, *gateway))
        }
        Command::RemoveGateway { gateway, .. } => format!("gateway {}: removed", gateway_name(model, *gateway)),
        Command::DrainGateway { gateway, draining, .. } => {
            format!("gateway {}: {}", gateway_name(model, *gateway), drained(*draining))
        }
        Command::Peering { change, .. } => peering(model, change),
        _ => return None,
    };
    Some(text)
}

/// Routers, and the revocations of keys.
fn describe_router_change(model: &Model, command: &Command) -> Option<String> {
    let text = match command {
        Command::Drain { key, draining, .. } => format!("{}: {}", router(key), drained(*draining)),
        Command::ClearPenalty { at, key } => {
            let penalty = model.penalty(key, *at).map_or(0, |penalty| penalty.penalty);
            format!("{}: penalty {penalty} → 0", router(key))
        }
        Command::Revoke { fingerprint, note, .. } => format!("key {fingerprint} ({note}): revoked"),
        Command::Unrevoke { fingerprint, .. } => {
            let known = model.revocations().find(|(known, _)| *known == fingerprint);
            let note = known.map_or("which was not revoked", |(_, Revocation { note, .. })| note);
            format!("key {fingerprint} ({note}): revocation undone")
        }
        _ => return None,
    };
    Some(text)
}

/// Metanets, access links and metalinks.
fn describe_access_change(model: &Model, command: &Command) -> Option<String> {
    let text = match command {
        Command::PutMetanet { metanet, .. } => {
            let changes = changed_fields(model.metanet(metanet.id), metanet);
            format!("{}: {changes}{}", metanet_of(metanet.id), affected_metalinks(model, metanet))
        }
        Command::RemoveMetanet { metanet, .. } => format!("{}: deleted", metanet_of(*metanet)),

        Command::PutAccessLink { link, .. } => {
            format!("{}: {}", access_link(model, &link.key), changed_fields(model.access_link(&link.key), link))
        }
        Command::RemoveAccessLink { link, .. } => format!("{}: removed", access_link(model, link)),

        Command::ClaimMetalink { claim, .. } => {
            let was = old_value(model.metalink_of(&claim.owner()).map(|metalink| Rate(metalink.rate)));
            let what = metalink(model, &claim.link, &claim.endpoint, claim.metanet);
            format!("{what}: claimed, {was}{}, {}-term", Rate(claim.rate), claim.lease)
        }
        Command::AdjustMetalink { metalink, rate, .. } => {
            let was = old_value(model.metalink(*metalink).map(|metalink| Rate(metalink.rate)));
            format!("{}: {was}{}", known_metalink(model, *metalink), Rate(*rate))
        }
        Command::ReleaseMetalink { metalink, .. } => format!("{}: revoked", known_metalink(model, *metalink)),
        _ => return None,
    };
    Some(text)
}

/// Anycast groups with their scopes and members, and filters.
fn describe_group_change(model: &Model, command: &Command) -> Option<String> {
    let text = match command {
        Command::PutGroup { group, .. } => {
            format!("group {}: {}", group.address, changed_fields(model.group(group.address), group))
        }
        Command::RemoveGroup { group, .. } => format!("group {group}: deleted"),
        Command::SetLastPort { group, last_port, .. } => format!("group {group}: ports up to {last_port}"),

        Command::PutScope { group, clients, to, .. } => {
            scope(*group, clients, model.scopes(*group).get(clients), Some(to))
        }
        Command::RemoveScope { group, clients, .. } => scope(*group, clients, model.scopes(*group).get(clients), None),
        Command::SetIpv6Scope { group, clients, to, .. } => scope(*group, clients, None, to.as_ref()),

        Command::DrainMember { group, member, draining, .. } => {
            format!("member {member} of {group}: {}", drained(*draining))
        }
        Command::SetMemberWeight { group, member, weight, .. } => {
            let text = |weight: Option<u16>| weight.map_or_else(|| "its own".to_owned(), |weight| weight.to_string());
            let before = model.member_settings(*group).get(member).and_then(|known| known.weight);
            format!("member {member} of {group}: weight {} → {}", text(before), text(*weight))
        }

        Command::SetFilter { service, clients, is_allowed, .. } => {
            let what = match is_allowed {
                Some(true) => "allowed",
                Some(false) => "denied",
                None => "filter removed",
            };
            format!("clients {clients} of {service}: {what}")
        }
        _ => return None,
    };
    Some(text)
}

/// Anycast prefixes, and the IPv6 addresses of groups.
fn describe_address_change(model: &Model, command: &Command) -> Option<String> {
    let text = match command {
        Command::PutPrefix { prefix, .. } => {
            let known = model.anycast_prefixes().find(|known| known.prefix == prefix.prefix);
            let before = known.map(|known| prefix_fields(model, known));
            format!("prefix {}: {}", prefix.prefix, changed_fields(before.as_ref(), &prefix_fields(model, prefix)))
        }
        Command::RemovePrefix { prefix, .. } => format!("prefix {prefix}: deleted"),
        Command::SetIpv6Prefix { prefix, .. } => {
            format!("IPv6 prefix: {}", prefix.map_or("deleted".into(), String::from))
        }
        Command::SetIpv6Address { twin, address: Some(address), .. } => {
            format!("groups at {twin}: IPv6 address {address}")
        }
        Command::SetIpv6Address { twin, address: None, .. } => format!("groups at {twin}: no IPv6 address"),
        _ => return None,
    };
    Some(text)
}

/// Joined machines and their invitations.
fn describe_machine_change(model: &Model, command: &Command) -> Option<String> {
    let text = match command {
        Command::Machines { change, .. } => match &**change {
            MachineChange::Invite { id, invitation } => new_invitation(id, invitation),
            MachineChange::Withdraw { id } => format!("invitation {}: withdrawn", invitation_name(id)),
            other => format!("{other:?}"),
        },
        Command::InviteMachine { id, invitation, .. } => new_invitation(id, invitation),
        Command::RemoveMachine { key, .. } => match model.machines().get(key) {
            Some(machine) => format!("machine {} ({}): removed", machine.name, Grant::labels(&machine.grants)),
            None => format!("machine with key {key}: removed"),
        },
        Command::WithdrawGroup { key, group, .. } => match model.machines().get(key) {
            Some(machine) if machine.grants.contains(&Grant::Member { group: *group }) => {
                format!("machine {}: group {group} withdrawn", machine.name)
            }
            Some(machine) => format!("machine {}: unchanged, because it has no grant for group {group}", machine.name),
            None => format!("machine with key {key}: group {group} withdrawn"),
        },
        _ => return None,
    };
    Some(text)
}

/// The entries of users' own P4 tables.
fn describe_entry_change(model: &Model, command: &Command) -> Option<String> {
    let text = match command {
        Command::PutUserEntry { id, entry } => {
            let was = old_value(user_entries(model).all().get(id).map(|was| was.effect()));
            format!("{}: {was}{}", user_entry(model, id, &entry.key), entry.effect())
        }
        Command::RemoveUserEntry { id } => match user_entries(model).all().get(id) {
            Some(entry) => format!("{}: removed", user_entry(model, id, &entry.key)),
            None => format!("{}: unchanged", id.resource),
        },
        _ => return None,
    };
    Some(text)
}

/// The text that precedes a new value. Empty if there was none before.
fn old_value(value: Option<impl Display>) -> String {
    value.map(|value| format!("{value} → ")).unwrap_or_default()
}

fn gateway_name(model: &Model, gateway: GatewayId) -> String {
    GatewayNames::of(model).name(gateway)
}

/// A change of the group that serves some clients. `after` is `None` if the scope is removed.
fn scope(
    group: GroupAddress,
    clients: impl Display,
    before: Option<&GroupAddress>,
    after: Option<&GroupAddress>,
) -> String {
    let after = after.map_or("its own members".to_owned(), ToString::to_string);
    format!("group {group}: clients {clients} are served by {}{after}", old_value(before))
}

/// The fields of a prefix, with the names of its gateways in place of their ids.
fn prefix_fields(model: &Model, prefix: &AnycastPrefix) -> Value {
    let mut fields = serde_json::to_value(prefix).unwrap_or_default();
    fields["gateways"] = prefix.gateways.iter().map(|gateway| gateway_name(model, *gateway)).collect();
    fields
}

/// The settings of a peer, with their lists as users write them.
fn peer_fields(settings: &PeerSettings) -> Value {
    let mut fields = serde_json::to_value(settings).unwrap_or_default();
    fields["exports"] = settings.exports.iter().copied().map(destination_text).collect();
    fields["imports"] = settings.imports.iter().map(ToString::to_string).collect();
    fields
}

fn user_entry(model: &Model, id: &EntryId, key: &EntryKey) -> String {
    match id.gateway {
        Some(gateway) => format!("{key}, at {}", gateway_name(model, gateway)),
        None => key.to_string(),
    }
}

/// The endpoints whose metalinks a policy ends or lowers at their next renewal. Empty if there are none.
fn affected_metalinks(model: &Model, metanet: &Metanet) -> String {
    let mut ended = Vec::new();
    let mut lowered = Vec::new();
    let of_metanet = model.metalinks_from(Bound::Unbounded).filter(|metalink| metalink.metanet == metanet.id);
    for metalink in of_metanet.filter(|metalink| is_automatic(model, metalink.id())) {
        let mac = metalink.endpoint.mac;
        match PolicyEffect::of(metanet, mac, metalink.rate) {
            PolicyEffect::Keeps => {}
            PolicyEffect::LowersTo(_) => lowered.push(mac),
            PolicyEffect::Ends => ended.push(mac),
        }
    }

    let mut text = String::new();
    for (verb, endpoints) in [("ends", ended), ("lowers", lowered)] {
        if endpoints.is_empty() {
            continue;
        }
        let named: Vec<_> = endpoints.iter().take(NAMED_ENDPOINTS).map(ToString::to_string).collect();
        let more = if endpoints.len() > NAMED_ENDPOINTS { " …" } else { "" };
        text += &format!("; {verb} {} ({}{more})", counted(endpoints.len(), "metalink"), named.join(" "));
    }
    text
}

fn new_invitation(id: &Fingerprint, invitation: &MachineInvitation) -> String {
    let machines = counted(invitation.uses_left, "machine");
    format!("invitation {}: new for {machines}: {}", invitation_name(id), Grant::labels(&invitation.grants))
}

fn peering(model: &Model, change: &PeeringChange) -> String {
    let name = |peer: &ClusterId| model.peer(*peer).map_or("?", |peer| &peer.name);
    match change {
        PeeringChange::Invite { expires_at, .. } => format!("token for a peer, valid until {}", date(*expires_at)),
        PeeringChange::Remove { peer } => format!("peer {}: removed", name(peer)),
        PeeringChange::Configure { peer, settings } => {
            let before = model.peer(*peer).map(|peer| peer_fields(&peer.settings));
            format!("peer {}: {}", name(peer), changed_fields(before.as_ref(), &peer_fields(settings)))
        }
        other => format!("{other:?}"),
    }
}

fn drained(is_drained: bool) -> &'static str {
    if is_drained { "drained" } else { "draining undone" }
}

fn router(RegistrationKey { protocol, router }: &RegistrationKey) -> String {
    format!("router {router} of protocol {protocol}")
}

fn metanet_of(Destination { protocol, provider }: Destination) -> String {
    if provider == dmux_wire::ProviderId::ANY {
        format!("metanet {protocol}")
    } else {
        format!("metanet {protocol}:{provider}")
    }
}

fn access_link(model: &Model, LinkKey { gateway, name }: &LinkKey) -> String {
    format!("access link {name} of gateway {}", gateway_name(model, *gateway))
}

fn metalink(model: &Model, link: &LinkKey, endpoint: &Endpoint, metanet: Destination) -> String {
    format!("metalink of {endpoint} on {} to {}", access_link(model, link), metanet_of(metanet))
}

fn known_metalink(model: &Model, id: MetalinkId) -> String {
    let name = format!("metalink {} of gateway {}", id.mli.0, gateway_name(model, id.gateway));
    match model.metalink(id) {
        Some(known) => format!("{name} ({}, {})", known.endpoint, metanet_of(known.metanet)),
        None => name,
    }
}

#[cfg(test)]
mod tests {
    use dmux_wire::{ProtocolId, ProviderId};

    use super::*;
    use crate::internal::model::{
        AccessLink, Admission, Config, Group, GroupPolicy, Level, Metanet, Policy, ProtocolConfig, Reply,
    };

    fn after(commands: &[Command]) -> Model {
        let mut model = Model::new();
        for (index, command) in (1..).zip([Command::RaiseLevel { level: Level::NEWEST }].iter().chain(commands)) {
            assert_eq!(model.apply_command(index, command), Reply::Done, "{command:?}");
        }
        model
    }

    #[test]
    fn drain_and_undo_are_described_differently_and_name_the_router() {
        let key = RegistrationKey { protocol: ProtocolId(41), router: "203.0.113.1:4000".parse().unwrap() };
        let said = |draining| describe(&Model::new(), &Command::Drain { at: 0, key, draining });
        assert_eq!(said(true), "router 203.0.113.1:4000 of protocol 41: drained");
        assert_eq!(said(false), "router 203.0.113.1:4000 of protocol 41: draining undone");
    }

    #[test]
    fn a_changed_object_is_described_by_its_old_and_new_values() {
        let address = "198.51.100.20:80/tcp".parse().unwrap();
        let group = Group { address, name: "web".into(), policy: GroupPolicy::default() };
        let put = |group: &Group| Command::PutGroup { at: 0, group: group.clone() };
        let new = describe(&Model::new(), &put(&group));
        assert!(
            new.starts_with("group 198.51.100.20:80/tcp: new: ") && new.contains("name web, policy closest"),
            "{new}"
        );
        let model = after(&[put(&group)]);
        assert_eq!(describe(&model, &put(&group)), "group 198.51.100.20:80/tcp: as it was");
        let policy = GroupPolicy { by: Policy::Weighted, within_ms: Some(50), affinity: false, ..group.policy };
        let changed = Group { name: "www".into(), policy, ..group };
        let expected = "group 198.51.100.20:80/tcp: affinity yes → no, name web → www, policy closest → weighted, within none → 50ms";
        assert_eq!(describe(&model, &put(&changed)), expected);
    }

    #[test]
    fn rates_and_lists_are_formatted_for_people() {
        let id = Destination { protocol: ProtocolId(41), provider: ProviderId(7) };
        let mut metanet = Metanet::new(id, "video", Admission::Automatic { up_to: 20_000_000 });
        metanet.allow.insert("02:00:00:00:00:01".parse().unwrap());
        let model = after(&[Command::PutMetanet { at: 0, metanet: metanet.clone() }]);
        metanet.admission = Admission::Automatic { up_to: 30_000_000 };
        metanet.allow = ["02:00:00:00:00:02".parse().unwrap()].into();
        let said = describe(&model, &Command::PutMetanet { at: 0, metanet: metanet.clone() });
        assert_eq!(
            said,
            "metanet 41:7: admit_up_to 20 Mbit/s → 30 Mbit/s, allow +02:00:00:00:00:02 -02:00:00:00:00:01"
        );
        metanet.admission = Admission::ByOperator;
        let said = describe(&model, &Command::PutMetanet { at: 0, metanet });
        assert!(said.contains("admit_up_to 20 Mbit/s → none"), "{said}");
        let link = AccessLink::new(LinkKey { gateway: GatewayId(1), name: "lan".into() }, 10_000_000);
        let said = describe(&model, &Command::PutAccessLink { at: 0, link });
        assert!(said.starts_with("access link lan of gateway 1: new: authenticate no, capacity 10 Mbit/s"), "{said}");
        assert!(said.ends_with("long_lease 1h, out_of_profile drop, short_lease 1m"), "{said}");
    }

    #[test]
    fn a_changed_configuration_names_the_changed_protocol() {
        let mut config = Config { version: 1, ..Config::default() };
        config
            .protocols
            .insert(ProtocolId(41), ProtocolConfig { policy: Policy::Weighted, ..ProtocolConfig::default() });
        let said = describe(&Model::new(), &Command::PutConfig { at: 0, config });
        assert!(
            said.starts_with("configuration 1: protocols.41 none → ") && said.contains("policy weighted"),
            "{said}"
        );
    }
}
