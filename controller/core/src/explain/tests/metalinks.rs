//! Packets that arrive by a metalink, and their answers.

use dmux_tables::internal::{
    AccessPortAction, AccessVlanAction, MetalinkRxAction, Mli, PortRoleAction, Priority8, RouterAction, VlanId,
};
use dmux_wire::{MacAddr, PuntReason};

use super::*;
use crate::model::{AccessLink, Admission, Claim, Endpoint, LeaseKind, LinkKey, Metanet, Reply};
use crate::plan::{Entry, Key};

/// The tables that a metaframe passes, in order, and the drop reason after a miss in each.
const THERE: [(&str, DropReason); 9] = [
    ("port_role", DropReason::NoPortRole),
    ("access_port", DropReason::NoPortRole),
    ("access_vlan", DropReason::WrongVlan),
    ("endpoint", DropReason::UnknownEndpoint),
    ("metalink_rx", DropReason::UnknownMetalink),
    ("demux", DropReason::NoRoute),
    ("router", DropReason::NoRouter),
    ("ipv4_route", DropReason::NoIpv4Route),
    ("nexthop", DropReason::NoNexthop),
];

fn endpoint(n: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 9, n])
}

/// A plan for `count` endpoints with a metalink to protocol 41, whose only router is at gateway `at`; and a question
/// for each endpoint.
fn planned_metalinks(count: u8, at: u8) -> (Plan, Vec<Question>) {
    let mut model = model(&[(1, 7, at)]);
    let key = LinkKey { gateway: OWN, name: "lan".into() };
    let (link, id) = (AccessLink::new(key.clone(), 1_000_000), Destination::any(P41));
    let metanet = Metanet::new(id, "video", Admission::ByOperator);
    let claims = (1..=count).map(|n| {
        let endpoint = Endpoint { port: 4, mac: endpoint(n) };
        let (link, lease) = (key.clone(), LeaseKind::Long);
        let claim =
            Claim { link, endpoint, metanet: id, rate: 1_000, lease, request: 1, by_operator: true, chain: Vec::new() };
        Command::ClaimMetalink { at: 0, claim }
    });
    let first = [Command::PutAccessLink { at: 0, link }, Command::PutMetanet { at: 0, metanet }];
    for command in first.into_iter().chain(claims) {
        let reply = model.apply_command(model.applied() + 1, &command);
        assert!(matches!(reply, Reply::Done | Reply::Metalink { .. }), "{reply:?}");
    }
    let site = draft().access_lan("lan", [4], MacAddr([2, 0, 0, 0, 1, 4]), 6).site().unwrap();
    let (plan, _) = plan(&model, &local(&[(2, 1_000)]), &site, &Selection::default());
    let own = Ipv4Addr::new(192, 0, 2, 1);
    let metalinks = model.metalinks_from(std::ops::Bound::Unbounded);
    (plan, metalinks.map(|metalink| Question::by_metalink(metalink, &site, own).unwrap()).collect())
}

/// Both directions, with the plan's entries changed by `change`.
fn changed(plan: &Plan, question: Question, change: impl Fn(Entry) -> Option<Entry>) -> (Walk, Walk) {
    let entry = |key: &Key| plan.table_entries().get(key).copied().and_then(&change);
    let there = Walk::through(question, Presence::New, entry);
    let back = there.back().expect("the packet came from a metalink").finish(Presence::New, entry);
    (there, back)
}

fn tables(walk: &Walk) -> Vec<&'static str> {
    walk.hops().iter().map(|hop| hop.lookup.table()).collect()
}

#[test]
fn a_metaframe_is_followed_from_its_port_to_the_router_and_the_answer_to_the_endpoint() {
    let (plan, questions) = planned_metalinks(2, 1);
    let (there, back) = changed(&plan, questions[1], Some);
    assert_eq!(tables(&there), THERE.map(|(table, _)| table));
    assert!(matches!(there.outcome(), Some(Outcome::Sent { to, port: 3, .. }) if to == router(1, 1)), "{there:?}");
    assert_eq!(tables(&back), ["return_source", "metalink_tx"]);
    let (vid, pcp, queue) = (VlanId::new(100).unwrap(), Priority8::new(5).unwrap(), Priority8::new(6).unwrap());
    assert_eq!(back.outcome(), Some(Outcome::Delivered { endpoint: endpoint(2), port: 4, vid, pcp, queue }));
    assert_eq!(walk(&plan, question(CLIENT, 1)).back(), None, "the way back to a client is not known");
}

#[test]
fn a_missing_entry_ends_either_direction_with_the_switchs_drop_reason() {
    let (plan, questions) = planned_metalinks(1, 1);
    let without = |table: &str| {
        changed(&plan, questions[0], |entry| Some(entry).filter(|entry| entry.key().table_name() != table))
    };
    for (table, reason) in THERE {
        let (there, back) = without(table);
        assert_eq!(there.outcome(), Some(Outcome::Dropped(reason)), "{table}");
        assert_eq!(there.hops().last().map(|hop| (hop.lookup.table(), hop.hit)), Some((table, None)));
        assert_eq!(tables(&back), ["metalink_tx"], "no router, but the endpoint could be reached");
        assert!(matches!(back.outcome(), Some(Outcome::Delivered { .. })), "{back:?}");
    }
    for (table, reason) in
        [("return_source", DropReason::UnregisteredReturner), ("metalink_tx", DropReason::UnknownMetalink)]
    {
        assert_eq!(without(table).1.outcome(), Some(Outcome::Dropped(reason)), "{table}");
    }
}

#[test]
fn changed_entries_change_the_walk() {
    let (plan, questions) = planned_metalinks(1, 1);
    let ends = |change: fn(Entry) -> Entry| changed(&plan, questions[0], |entry| Some(change(entry))).0.outcome();
    let wan = |entry| match entry {
        Entry::PortRole(key, PortRoleAction::SetRole { mac, .. }) => {
            (key, PortRoleAction::SetRole { role: dmux_tables::internal::PortRole::Wan, mac }).into()
        }
        other => other,
    };
    assert_eq!(ends(wan), Some(Outcome::Dropped(DropReason::UnsupportedEthertype)));
    let multipoint = |entry| match entry {
        Entry::AccessVlan(key, _) => (key, AccessVlanAction::Multipoint).into(),
        other => other,
    };
    assert_eq!(ends(multipoint), Some(Outcome::Dropped(DropReason::UnknownMetalink)));
    let control = |entry| match entry {
        Entry::MetalinkRx(key, _) => (key, MetalinkRxAction::MetalinkControl { cell: 7 }).into(),
        other => other,
    };
    assert_eq!(ends(control), Some(Outcome::Punted(PuntReason::MetalinkControl)));

    // A different metanet, and a different gateway id in the origin header that the router returns.
    let (there, back) = changed(&plan, questions[0], |entry| {
        Some(match entry {
            Entry::MetalinkRx(key, MetalinkRxAction::Metalink { provider, cell, police, .. }) => {
                let protocol = ProtocolId(99);
                (key, MetalinkRxAction::Metalink { protocol, provider, cell, police }).into()
            }
            Entry::AccessPort(key, AccessPortAction::SetAccessLink { link, flood_group, gateway_addr, .. }) => {
                let gateway = GatewayId(77);
                (key, AccessPortAction::SetAccessLink { link, flood_group, gateway, gateway_addr }).into()
            }
            other => other,
        })
    });
    let last = |walk: &Walk| walk.hops().last().unwrap().lookup.keys()[0].to_string();
    assert_eq!(last(&there), "demux[protocol=99 provider=1]");
    assert_eq!(last(&back), "metalink_tx[gateway=77 mli=1 protocol=99]");
}

#[test]
fn a_router_may_be_an_endpoint_itself() {
    let (plan, questions) = planned_metalinks(2, 1);
    let (mli, gateway) = (Mli::new(2).unwrap(), OWN);
    let (there, back) = changed(&plan, questions[0], |entry| {
        Some(match entry {
            Entry::Router(key, _) => (key, RouterAction::ToMetalink { mli, gateway }).into(),
            other => other,
        })
    });
    assert_eq!(tables(&there)[6..], ["router", "metalink_tx"]);
    let to = SocketAddrV4::new(Ipv4Addr::new(0, 0, 0, 2), 1);
    let router = there.router().unwrap();
    assert_eq!(there.outcome(), Some(Outcome::Sent { router, to, port: 4, neighbour: endpoint(2) }));
    let returner = back.hops()[0].lookup.keys()[0].to_string();
    assert_eq!(returner, "return_source[src=0.0.0.2 src_port=1 protocol=41]");
}

#[test]
fn the_mli_selects_the_ecmp_next_hop_of_metaframes() {
    let (plan, questions) = planned_metalinks(32, 2);
    let mut neighbours = std::collections::BTreeSet::new();
    for (question, mli) in questions.into_iter().zip(1_u8..) {
        let (there, _) = changed(&plan, question, Some);
        let Some(Outcome::Sent { neighbour, .. }) = there.outcome() else { panic!("{there:?}") };
        // EndpointNextHopDependsOnMli of ptf-tests/tests/test_metalink.py checks the same in a switch.
        let hash = crc32fast::hash(&[0, 0, 0, mli, 192, 0, 2, 1, 17, 0, 0, 0, 0]);
        assert_eq!(neighbour, MacAddr([2, 0, 0, 0, 0xff, 1 + (hash & 1) as u8]));
        neighbours.insert(neighbour);
    }
    assert_eq!(neighbours.len(), 2);
}
