//! A controller that has lost its data directory can join again only under a new node id.

use dmux_lab::Gateway;

use crate::support::{Api, controllers, refused, set_section, succeed, testbed, wait};

/// Maximum log lines of another controller about a node that fails, returns without data, fails, and returns.
const MAX_LINES: usize = 6;

/// Node and role of each gateway, once there is a leader and every gateway has a role.
fn roles(api: &Api) -> Option<Vec<(u32, u64, String)>> {
    let gateways = api.gateways()?;
    let settled = gateways.len() == 3
        && gateways.iter().any(|g| g.role == "leader")
        && gateways.iter().all(|g| g.role == "leader" || g.role == "follower");
    settled.then(|| gateways.into_iter().map(|g| (g.id, g.node, g.role)).collect())
}

#[test]
fn a_lost_node_is_refused_under_its_old_id_and_replaced_under_a_new_one() {
    let (folder, testbed) = testbed();
    let dir = folder.path();
    let [first @ .., mut replacement] = controllers::<4>(3);
    let mut running: Vec<_> = first.iter().map(|c| testbed.start_controller(c, &["--bootstrap"]).unwrap()).collect();
    let api = Api::new(first[0].api);
    wait("three controllers form a cluster", || roles(&api));

    let mut lost = running.pop().unwrap();
    lost.kill();
    let explain = ["explain", "--client", "203.0.113.9", "--protocol", "41", "--api", &first[0].api.to_string()];
    refused(&[&explain[..], &["--gateway", "3"]].concat(), &["gateway 3 (g3)", "does not answer"]);
    refused(&[&explain[..], &["--gateway", "4"]].concat(), &["no gateway 4", "1 (g1)", "3 (g3)"]);
    refused(&[&explain[..], &["--gateway", "2"]].concat(), &["protocol 41", "no router"]);
    std::fs::rename(dir.join("data3"), dir.join("kept3")).unwrap();
    let mut again = testbed.start_controller(&first[2], &[]).unwrap();
    assert!(!again.succeeds().unwrap(), "an empty directory must not start by itself");
    assert!(again.log().contains("--join"), "{}", again.log());
    let mut again = testbed.start_controller(&first[2], &["--bootstrap"]).unwrap();
    assert!(!again.succeeds().unwrap(), "a voter that lost its votes must not vote again");
    assert!(again.log().contains("new node id"), "{}", again.log());

    // Its gateway id is 4, because `dmux site new` uses one number for the gateway and its node.
    set_section(&mut replacement, "gateway", &[("name", "g3"), ("address", "192.0.2.3")]);
    let seed = first[0].raft.to_string();
    let replacement_process = testbed.start_controller(&replacement, &["--join", &seed, "--replaces", "3"]).unwrap();
    let now = wait("gateway 3 has a new controller", || {
        roles(&api).filter(|r| r.iter().any(|(gateway, node, _)| (*gateway, *node) == (3, 4)))
    });
    assert_eq!(now.iter().map(|(gateway, node, _)| (*gateway, *node)).collect::<Vec<_>>(), [(1, 1), (2, 2), (3, 4)]);
    let there = wait("the new node holds the state", || roles(&Api::new(replacement.api)));
    assert_eq!(there.len(), 3);

    // The old data directory is found again.
    std::fs::remove_dir_all(dir.join("data3")).unwrap();
    std::fs::rename(dir.join("kept3"), dir.join("data3")).unwrap();
    let mut returned = testbed.start_controller(&first[2], &["--bootstrap"]).unwrap();
    assert!(!returned.succeeds().unwrap(), "a replaced node is no longer a member");
    assert!(returned.log().contains("node 4 has taken its place"), "{}", returned.log());
    drop(replacement_process);

    // Failures and returns are logged once each, not at every connection attempt.
    for process in &running {
        let log = process.log();
        let about = log.lines().filter(|line| line.contains("member=3")).count();
        assert!(about <= MAX_LINES, "{about} lines about node 3:\n{log}");
        assert!(!log.contains("openraft"), "{log}");
    }
}

#[test]
#[ignore = "check"]
fn a_removed_node_does_not_rejoin_when_its_service_restarts() {
    let (_folder, testbed) = testbed();
    let [first, second] = controllers(1);
    let _first = testbed.start_controller(&first, &["--bootstrap"]).unwrap();
    let (seed, api) = (first.raft.to_string(), first.api.to_string());
    let mut running = testbed.start_controller(&second, &["--join", &seed]).unwrap();
    let gateways = || Api::new(first.api).gateways().filter(|gateways| gateways.len() == 2);
    wait("the second one is a gateway", gateways);
    succeed(&["node", "remove", "2", "--api", &api]);
    for _ in 0..2 {
        assert!(!running.succeeds().unwrap(), "it is no longer a member");
        assert!(running.log().contains("node 2 has been removed from the cluster"), "{}", running.log());
        running = testbed.start_controller(&second, &["--join", &seed]).unwrap();
    }
    assert!(!running.succeeds().unwrap(), "it is no longer a member");
    assert!(!succeed(&["get", "nodes", "--api", &api]).contains("\n2 "), "its id is never used again");
}

/// The node that owns the only gateway, and its API address.
fn holder(api: &Api) -> Option<(u64, String)> {
    let [gateway] = &api.gateways()?[..] else { return None };
    Some((gateway.node, gateway.api.clone()))
}

#[test]
#[ignore = "check"]
fn a_duplicate_gateway_id_is_refused_with_a_correction() {
    let (_folder, testbed) = testbed();
    let [owner, mut copy] = controllers(1);
    copy.set("gateway.id", 1);
    set_section(&mut copy, "gateway", &[("name", "g1"), ("address", "192.0.2.1")]);
    let _owner = testbed.start_controller(&owner, &["--bootstrap"]).unwrap();
    let api = Api::new(owner.api);
    let has = |c: &Gateway| holder(&api).filter(|held| *held == (c.id.into(), c.api.to_string()));
    wait("the first controller is the gateway", || has(&owner));

    let copied = testbed.start_controller(&copy, &["--join", &owner.raft.to_string()]).unwrap();
    wait("the copy says what to change", || copied.log().contains("[gateway] id").then_some(()));
    assert!(copied.log().contains("gateway 1 belongs to node 1"), "{}", copied.log());
    assert!(has(&owner).is_some(), "{:?}", holder(&api));
}
