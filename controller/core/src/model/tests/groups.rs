//! Anycast groups, from format version 17 on.

use std::ops::Bound;

use super::*;

fn group(address: &str, name: &str) -> Group {
    Group { address: address.parse().unwrap(), name: name.into(), policy: GroupPolicy::default() }
}

#[test]
fn a_group_is_an_address_in_the_dmux_prefix() {
    let mut log = Log::new();
    let put = |address: &str, name: &str| Command::PutGroup { at: 0, group: group(address, name) };
    assert_eq!(log.apply(put("198.51.100.20:80/tcp", "web")), Reply::Done);
    assert_eq!(log.apply(put("198.51.100.20:80/udp", "web, too")), Reply::Done);
    assert_eq!(log.apply(put("198.51.100.20:80/tcp", "www")), Reply::Done);
    let names: Vec<_> = log.model.groups_from(Bound::Unbounded).map(|group| group.name.as_str()).collect();
    assert_eq!(names, ["www", "web, too"]);

    for (address, name, why) in [
        ("203.0.113.9:80/tcp", "web", "not in the anycast prefix"),
        ("198.51.100.20:0/tcp", "web", "port 0"),
        ("198.51.100.20:51700/udp", "web", "port 51700"),
        ("198.51.100.20:80/tcp", "", "0 bytes"),
        ("198.51.100.20:80/tcp", &"w".repeat(65), "65 bytes"),
    ] {
        let refusal = refused(log.apply(put(address, name)));
        assert!(matches!(&refusal, Refusal::BadGroup(_)) && refusal.to_string().contains(why), "{refusal}");
    }
    for (policy, why) in [
        (
            GroupPolicy { by: Policy::ClosestRouter, ..GroupPolicy::default() },
            "do not support the policy closest-router",
        ),
        (GroupPolicy { margin_ms: 1001, ..GroupPolicy::default() }, "at most 1000"),
        (GroupPolicy { copies: 5, ..GroupPolicy::default() }, "1 to 4"),
        (GroupPolicy { copies: 2, ..GroupPolicy::default() }, "need udp"),
    ] {
        let group = Group { policy, ..group("198.51.100.20:80/tcp", "web") };
        let refusal = refused(log.apply(Command::PutGroup { at: 0, group }));
        assert!(refusal.to_string().contains(why), "{refusal}");
    }
    assert_eq!(log.apply(put("198.51.100.20:51700/tcp", "of TCP that port is free")), Reply::Done);

    let remove = Command::RemoveGroup { at: 0, group: "198.51.100.20:80/tcp".parse().unwrap() };
    assert_eq!(log.apply(remove), Reply::Done);
    assert_eq!(log.model.groups_from(Bound::Unbounded).count(), 2);
}

#[test]
fn group_addresses_round_trip() {
    for text in ["198.51.100.20:80/tcp", "198.51.100.20:53/udp"] {
        assert_eq!(text.parse::<GroupAddress>().unwrap().to_string(), text);
    }
    for text in ["", "198.51.100.20:80", "198.51.100.20/tcp", "198.51.100.20:80/sctp", "web:80/tcp"] {
        let error = text.parse::<GroupAddress>().unwrap_err().to_string();
        assert!(error.contains("198.51.100.20:80/tcp") && error.contains(&format!("`{text}`")), "{error}");
    }
}

#[test]
fn clients_in_a_scope_use_another_groups_members() {
    let mut log = Log::new();
    let [web, berlin, names] = ["198.51.100.20:80/tcp", "198.51.100.21:80/tcp", "198.51.100.20:53/udp"];
    for address in [web, berlin, names] {
        assert_eq!(log.apply(Command::PutGroup { at: 0, group: group(address, "g") }), Reply::Done);
    }
    let [web, berlin, names]: [GroupAddress; 3] = [web, berlin, names].map(|address| address.parse().unwrap());
    let put = |clients: &str, to| Command::PutScope { at: 0, group: web, clients: clients.parse().unwrap(), to };
    assert_eq!(log.apply(put("10.1.0.0/16", berlin)), Reply::Done);
    let client = |log: &Log, text: &str| log.model.scope_of(web, text.parse().unwrap());
    assert_eq!((client(&log, "10.1.2.3"), client(&log, "10.2.0.1")), (Some(berlin), None));
    assert!(log.model.is_scope(berlin) && !log.model.is_scope(web));
    for (to, why) in [(web, "another group"), (names, "of its protocol")] {
        assert!(refused(log.apply(put("10.1.0.0/16", to))).to_string().contains(why));
    }
    let nowhere = "198.51.100.9:80/tcp".parse().unwrap();
    assert_eq!(refused(log.apply(put("10.1.0.0/16", nowhere))), Refusal::NoSuchGroup);
    let remove = Command::RemoveScope { at: 0, group: web, clients: "10.1.0.0/16".parse().unwrap() };
    assert_eq!((log.apply(remove), client(&log, "10.1.2.3")), (Reply::Done, None));

    // A scope is removed with the group that serves it.
    assert_eq!(log.apply(put("10.1.0.0/16", berlin)), Reply::Done);
    assert_eq!(log.apply(Command::RemoveGroup { at: 0, group: berlin }), Reply::Done);
    assert_eq!(log.model.scoped_groups().count(), 0);
}

#[test]
fn some_gateways_can_announce_an_additional_prefix() {
    let mut log = Log::new();
    for id in 1..=3 {
        assert_eq!(log.apply(Command::PutGateway { at: 0, gateway: gateway(id) }), Reply::Done);
    }
    let [first, second] = [1, 2].map(GatewayId);
    let wanted = |prefix: &str, registration: &str| AnycastPrefix {
        prefix: prefix.parse().unwrap(),
        gateways: [second].into(),
        registration: registration.parse().unwrap(),
        shared: false,
    };
    let put = |prefix| Command::PutPrefix { at: 0, prefix };
    let web = "203.0.113.20:80/tcp";
    assert!(refused(log.apply(Command::PutGroup { at: 0, group: group(web, "web") })).to_string().contains("not in"));
    assert_eq!(log.apply(put(wanted("203.0.113.0/24", "203.0.113.1"))), Reply::Done);
    assert_eq!(log.apply(Command::PutGroup { at: 0, group: group(web, "web") }), Reply::Done);
    let web: GroupAddress = web.parse().unwrap();
    let who = |log: &Log, group| [first, second].map(|gateway| log.model.serves(gateway, group));
    assert_eq!(who(&log, web), [false, true]);
    let shared = AnycastPrefix { shared: true, ..wanted("203.0.113.0/24", "203.0.113.1") };
    assert_eq!((log.apply(put(shared)), who(&log, web)), (Reply::Done, [true, true]));
    assert!(!log.model.is_announced(first, *web.address.ip()));

    // A part of the dmux-prefix, without addresses that every gateway serves.
    let part: GroupAddress = "198.51.100.200:80/tcp".parse().unwrap();
    assert_eq!(who(&log, part), [true, true]);
    assert_eq!(log.apply(put(wanted("198.51.100.128/25", "198.51.100.129"))), Reply::Done);
    assert_eq!(who(&log, part), [false, true]);
    for (bad, why) in [
        (wanted("198.51.100.0/25", "198.51.100.9"), "which every gateway serves"),
        (wanted("198.51.0.0/16", "198.51.0.9"), "holds the anycast prefix"),
        (wanted("203.0.113.0/24", "198.51.100.9"), "outside"),
        (wanted("192.0.2.0/24", "192.0.2.200"), "the unicast address of gateway"),
        (wanted("8.0.0.0/6", "8.0.0.1"), "wider than a /8"),
        (AnycastPrefix { gateways: [].into(), ..wanted("203.0.113.0/24", "203.0.113.1") }, "at least one"),
        (AnycastPrefix { gateways: [GatewayId(9)].into(), ..wanted("203.0.113.0/24", "203.0.113.1") }, "no gateway 9"),
    ] {
        let refusal = refused(log.apply(put(bad)));
        assert!(matches!(&refusal, Refusal::BadPrefix(_)) && refusal.to_string().contains(why), "{refusal}");
    }

    let remove = |prefix: &str| Command::RemovePrefix { at: 0, prefix: prefix.parse().unwrap() };
    assert!(refused(log.apply(remove("203.0.113.0/24"))).to_string().contains("has groups, as at 203.0.113.20"));
    assert_eq!((log.apply(remove("198.51.100.128/25")), who(&log, part)), (Reply::Done, [true, true]));
    assert_eq!(log.apply(Command::RemoveGroup { at: 0, group: web }), Reply::Done);
    assert_eq!((log.apply(remove("203.0.113.0/24")), log.model.anycast_prefixes().count()), (Reply::Done, 0));
}

#[test]
fn an_operators_settings_of_a_member_stay_until_they_are_undone_or_the_group_is_removed() {
    let mut log = Log::new();
    let [web, names]: [GroupAddress; 2] = ["198.51.100.20:80/tcp", "198.51.100.20:53/udp"].map(|g| g.parse().unwrap());
    let member = "203.0.113.7:8080".parse().unwrap();
    let drain = |draining| Command::DrainMember { at: 0, group: web, member, draining };
    let weigh = |weight| Command::SetMemberWeight { at: 0, group: web, member, weight };
    assert_eq!(refused(log.apply(drain(true))), Refusal::NoSuchGroup);
    for address in [web, names] {
        log.apply(Command::PutGroup { at: 0, group: group(&address.to_string(), "g") });
    }

    let before = log.model.applied();
    assert_eq!(log.apply(drain(true)), Reply::Done);
    assert_eq!(log.apply(drain(true)), Reply::Done);
    assert_eq!(log.model.changes_after(before).unwrap(), [Change::Group(web)], "once");
    assert_eq!(log.apply(weigh(Some(7))), Reply::Done);
    let settings = |log: &Log| log.model.member_settings(web).get(&member).map(|known| (known.draining, known.weight));
    assert_eq!(settings(&log), Some((true, Some(7))), "independent of each other");
    assert_eq!(log.model.member_settings(names).len(), 0);
    log.apply(drain(false));
    assert_eq!(settings(&log), Some((false, Some(7))));
    log.apply(weigh(Some(0)));
    assert_eq!((settings(&log), log.model.groups_with_member_settings().count()), (None, 0), "0 is no weight");

    log.apply(drain(true));
    log.apply(Command::RemoveGroup { at: 0, group: web });
    log.apply(Command::PutGroup { at: 0, group: group(&web.to_string(), "another") });
    assert_eq!(settings(&log), None, "a new group at the same address");
}

#[test]
fn members_can_be_drained_from_format_version_20_on() {
    let member = "203.0.113.7:8080".parse().unwrap();
    let drain = Command::DrainMember { at: 0, group: "198.51.100.20:80/tcp".parse().unwrap(), member, draining: true };
    let refused = encode(&drain, Level::V19, Vec::new()).unwrap_err();
    assert!(refused.to_string().contains("has no Command::DrainMember: upgrade all controllers first"), "{refused}");
    assert_eq!(decode::<Command>(&encode(&drain, Level::V20, Vec::new()).unwrap(), Level::V20), Ok(drain));
}
