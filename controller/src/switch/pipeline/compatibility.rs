//! Checks that a program matches the generated bindings, before the controller uses it. `Pipeline::new` calls it.
//!
//! The bindings have the ids and the fields of the program that this controller was built for. Another program must
//! define each of its *objects* (tables, actions, counters and so on) in the same way. But it may leave out whole
//! features, as the programs of earlier releases and of other targets do. The lists below name the objects of each
//! optional feature.

use std::collections::BTreeMap;

use dmux_p4rt::P4Info;
use dmux_p4rt::p4::config::v1;
use dmux_p4rt::p4info::{Action, Counter, DirectCounter, DirectMeter, Meter, Table};

use super::super::metering::MeterArrays;

/// Objects for anycast groups. A program has all or none of them.
pub(super) const GROUP_OBJECTS: [&str; 10] = [
    "anycast_address",
    "group",
    "group_bucket",
    "member",
    "group_address",
    "flow_address",
    "to_members",
    "to_member",
    "known_member",
    "member_counter",
];

/// Registers for flows. Without them, as on Tofino, a gateway only tunnels a group's clients.
pub(super) const FLOW_OBJECTS: [&str; 4] = ["flow_client", "flow_group", "flow_member", "flow_until"];

/// Objects for queues and DSCP. Without them, metalinks have priority only towards their endpoints.
const CLASS_OBJECTS: [&str; 3] = ["traffic_class", "set_queue", "mark"];

/// Objects for sending a group's clients to other gateways. Without them, as in older releases, only the gateway's own
/// members serve clients.
pub(super) const PROXY_OBJECTS: [&str; 4] = ["proxy_source", "accept_proxied", "to_proxy", "known_proxy"];

/// Objects for group policies and for the gateway's flow addresses. Without them, clients go to the closest members,
/// which see the gateway's own address as their source.
pub(super) const POLICY_OBJECTS: [&str; 4] = ["numbered_flow_address", "to_members_by", "to_member_by", "known_direct"];

/// Objects for scopes, which redirect some clients of a group to another group, and for copies to several members.
/// Without them, a group's own members serve all clients, and each packet goes to one member.
pub(super) const SCOPE_OBJECTS: [&str; 3] = ["group_scope", "to_scope", "to_copies"];

/// Objects by which the switch reports members that leave their clients unanswered. Without them, only routine checks
/// find a dead member.
pub(super) const SUSPICION_OBJECTS: [&str; 2] = ["suspicion_t", "member_asked"];

/// Objects by which a gateway passes a packet of an unknown connection on to a gateway that may know it. Without them,
/// such a packet begins a new flow.
pub(super) const SECOND_CHANCE_OBJECTS: [&str; 3] = ["second_chance", "try_gateway", "returned"];

/// Objects for filters of clients, and for ranges of ports. Without them, `dmux status` reports each use.
pub(super) const FILTER_OBJECTS: [&str; 8] = [
    "protocol_filter",
    "group_filter",
    "protocol_filter_counter",
    "group_filter_counter",
    "allow_client",
    "deny_client",
    "group_ports",
    "to_first_port",
];

/// Objects for IPv6. Without them, as on Tofino, a gateway announces no IPv6 prefix.
pub(super) const IPV6_OBJECTS: [&str; 25] = [
    "ipv6_peer",
    "ipv6_guard",
    "ipv6_address",
    "ipv6_source",
    "ipv6_route",
    "ipv6_protocol_filter",
    "ipv6_group_filter",
    "ipv6_scope",
    "ipv6_protocol_filter_counter",
    "ipv6_group_filter_counter",
    "ipv6_client_key",
    "ipv6_client_high",
    "ipv6_client_low",
    "ipv6_fragment_end",
    "ipv6_exit",
    "flow_ipv6_high",
    "flow_ipv6_low",
    "from_gateway",
    "from_direct_member",
    "allow_ipv6",
    "deny_ipv6",
    "own_address",
    "to_twin",
    "from_twin",
    "via_ipv6",
];

/// The counter of a program that punts the answers to checks over IPv6. Without it, members are checked only over IPv4.
pub(super) const IPV6_CHECK_ANSWERS: &str = "ipv6_check_answers";

/// The register of a v1model program whose meters count the bytes of a frame on the LAN. Without it, as in older
/// releases, the meter of frames to an endpoint also counts the headers of the router's tunnel.
pub(super) const TX_CREDIT: &str = "metalink_tx_credit";

/// Objects that the controller does not use. Without `fragment_ports`, as in older releases, groups get no fragments.
const UNUSED_OBJECTS: [&str; 1] = ["fragment_ports"];

/// The first object used by the bindings that a program lacks or defines differently. Additional objects and different
/// sizes are allowed: sizes depend on the target's memory, and the switch refuses entries that do not fit. If the
/// program has meter arrays, as for Tofino, its tables need no direct meters and no idle timeouts.
pub(super) fn first_difference(p4info: &P4Info) -> Option<String> {
    let built_for = match P4Info::from_text(dmux_tables::P4INFO_TEXT) {
        Ok(info) => info,
        Err(error) => return Some(format!("the one built in does not parse: {error}")),
    };
    let pair = [&built_for, p4info];
    let has_meter_arrays = MeterArrays::of(p4info).is_some();
    let absent = absent_objects(p4info, has_meter_arrays);
    let absent = absent.as_slice();

    // Each kind of object is listed for both programs, without what may differ: sizes, and aliases, which no lookup
    // uses.
    let alias = String::new;
    let form = TableForm {
        has_meter_arrays,
        has_group_numbers: has_group_numbers(p4info),
        absent_actions: built_for
            .actions()
            .iter()
            .filter(|a| absent.contains(&a.name.as_str()))
            .map(|a| a.id)
            .collect(),
    };
    let tables = pair.map(|info| info.tables().iter().map(|t| (t.id, &t.name, form.comparable(t))).collect());
    let actions = pair
        .map(|info| info.actions().iter().map(|a| (a.id, &a.name, Action { alias: alias(), ..a.clone() })).collect());
    let headers = pair.map(|info| info.headers().iter().map(|h| (h.id, &h.name, h)).collect());
    let counters = pair.map(|info| {
        info.counters().iter().map(|c| (c.id, &c.name, Counter { alias: alias(), size: 0, ..c.clone() })).collect()
    });
    let meters = pair.map(|info| {
        info.meters().iter().map(|m| (m.id, &m.name, Meter { alias: alias(), size: 0, ..m.clone() })).collect()
    });
    let direct_counters = pair.map(|info| {
        info.direct_counters().iter().map(|c| (c.id, &c.name, DirectCounter { alias: alias(), ..c.clone() })).collect()
    });
    let direct_meters = pair.map(|info| {
        info.direct_meters().iter().map(|m| (m.id, &m.name, DirectMeter { alias: alias(), ..m.clone() })).collect()
    });
    let registers =
        pair.map(|info| info.raw().registers.iter().filter_map(|r| named(&r.preamble, &r.type_spec)).collect());
    let digests = pair.map(|info| info.raw().digests.iter().filter_map(|d| named(&d.preamble, &d.type_spec)).collect());

    let differences = [
        first_different("table", &tables, absent),
        first_different("action", &actions, absent),
        first_different("packet header", &headers, absent),
        first_different("counter", &counters, absent),
        first_different("meter", &meters, absent),
        first_different("direct counter", &direct_counters, absent),
        if has_meter_arrays { None } else { first_different("direct meter", &direct_meters, absent) },
        first_different("register", &registers, absent),
        first_different("digest", &digests, absent),
    ];
    if let Some(difference) = differences.into_iter().flatten().next() {
        return Some(difference);
    }

    // The fields of digest messages are read by their positions, so their structs must be the same.
    if structs(&built_for, absent) != structs(p4info, absent) {
        return Some("its digests are different".to_owned());
    }
    None
}

/// The names of the objects that are not compared, because the program lacks their feature. One object of each feature
/// shows whether it is there.
fn absent_objects(p4info: &P4Info, has_meter_arrays: bool) -> Vec<&'static str> {
    let has_table = |name| p4info.table_named(name).is_some();
    let features: [(bool, &[&str]); 13] = [
        (has_table("group"), &GROUP_OBJECTS),
        (has_table("group") && !has_meter_arrays, &FLOW_OBJECTS),
        (has_table("traffic_class"), &CLASS_OBJECTS),
        (has_table("proxy_source"), &PROXY_OBJECTS),
        (has_table("group_scope"), &SCOPE_OBJECTS),
        (has_table("second_chance"), &SECOND_CHANCE_OBJECTS),
        (has_table("group_filter"), &FILTER_OBJECTS),
        (has_table("ipv6_address"), &IPV6_OBJECTS),
        (p4info.counter_named(IPV6_CHECK_ANSWERS).is_some(), &[IPV6_CHECK_ANSWERS]),
        (has_register(p4info, TX_CREDIT), &[TX_CREDIT]),
        (has_group_policies(p4info), &POLICY_OBJECTS),
        (has_suspicions(p4info), &SUSPICION_OBJECTS),
        // Without group numbers, these registers have narrower cells.
        (has_group_numbers(p4info), &["flow_member", "flow_until"]),
    ];

    let mut absent = UNUSED_OBJECTS.to_vec();
    for (is_present, objects) in features {
        if !is_present {
            absent.extend(objects);
        }
    }
    absent
}

/// The ways in which the tables of the checked program may differ from ours.
struct TableForm {
    /// Then its tables have no direct meters and no idle timeouts.
    has_meter_arrays: bool,
    /// Otherwise the key of `member` lacks the field `group`.
    has_group_numbers: bool,
    /// The ids of the actions of absent features.
    absent_actions: Vec<u32>,
}

impl TableForm {
    /// A table of either program, without those differences.
    fn comparable(&self, table: &Table) -> Table {
        let mut table = Table { alias: String::new(), size: 0, ..table.clone() };
        if self.has_meter_arrays {
            table.direct_meter = None;
            table.idle_timeout = false;
        }
        if !self.has_group_numbers && table.name == "member" {
            table.fields.retain(|field| field.name != "group");
        }
        table.actions.retain(|action| !self.absent_actions.contains(&action.id));
        table
    }
}

/// The struct types of a program, by name.
fn structs<'a>(p4info: &'a P4Info, absent: &[&str]) -> BTreeMap<&'a String, &'a v1::P4StructTypeSpec> {
    let structs = p4info.raw().type_info.iter().flat_map(|types| &types.structs);
    structs.filter(|(name, _)| !absent.contains(&name.as_str())).collect()
}

/// Whether a program has a register of this name.
pub(super) fn has_register(p4info: &P4Info, name: &str) -> bool {
    let mut preambles = p4info.raw().registers.iter().filter_map(|register| register.preamble.as_ref());
    preambles.any(|preamble| preamble.name == name)
}

/// Whether a program has the objects of [`POLICY_OBJECTS`].
pub(super) fn has_group_policies(p4info: &P4Info) -> bool {
    p4info.actions().iter().any(|action| action.name == "to_members_by")
}

/// Whether a program has the objects of [`SUSPICION_OBJECTS`].
pub(super) fn has_suspicions(p4info: &P4Info) -> bool {
    let mut preambles = p4info.raw().digests.iter().filter_map(|digest| digest.preamble.as_ref());
    preambles.any(|preamble| preamble.name == "suspicion_t")
}

/// Whether the keys of members have a group. In older releases, a server has one entry for all groups that it serves.
pub(super) fn has_group_numbers(p4info: &P4Info) -> bool {
    p4info.table_named("member").is_some_and(|member| member.fields.iter().any(|field| field.name == "group"))
}

/// An object's id, name and definition.
type Object<'a, T> = (u32, &'a String, T);

fn named<'a, T>(preamble: &'a Option<v1::Preamble>, what: T) -> Option<Object<'a, T>> {
    preamble.as_ref().map(|preamble| (preamble.id, &preamble.name, what))
}

/// The first of our objects that the other program lacks or defines differently. `kind` is for the message.
fn first_different<T: PartialEq>(
    kind: &str,
    [ours, theirs]: &[Vec<Object<'_, T>>; 2],
    absent: &[&str],
) -> Option<String> {
    for object @ (id, name, _) in ours {
        if absent.contains(&name.as_str()) {
            continue;
        }
        match theirs.iter().find(|(other_id, ..)| other_id == id) {
            None => return Some(format!("it has no {kind} {name} with id {id}")),
            Some(other) if other != object => return Some(format!("its {kind} {name} is different")),
            Some(_) => {}
        }
    }
    None
}
