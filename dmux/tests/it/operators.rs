//! Concurrent and repeated changes by operators, their audit log, and commands without a home directory.

use std::process::Command;

use serde_json::Value;

use crate::support::namespace::inside;
use crate::support::{DMUX, Gateway, controllers, get, refused, run_at, testbed, wait};

const WEB: &str = "198.51.100.20:80/tcp";

#[test]
#[ignore = "long"]
fn changes_at_different_controllers_are_all_kept() {
    let gateway = Gateway::start_cluster_access();
    let apis = [&gateway.api, &gateway.others[0].1, &gateway.others[1].1].map(|api| api.address().to_string());
    // Concurrent changes.
    let protocols =
        [41, 42, 43, 44, 45].map(|id| format!("config set --protocol {id} --policy weighted --margin-ms 3"));
    std::thread::scope(|scope| {
        for (line, api) in protocols.iter().zip(apis.iter().cycle()) {
            scope.spawn(move || run_at(api, line));
        }
    });
    // Consecutive changes at different controllers.
    for (id, api) in (46..76).zip(apis.iter().cycle()) {
        run_at(api, &format!("config set --protocol {id} --policy weighted"));
    }
    let config: Value = serde_json::from_str(&run_at(&apis[2], "config get --json")).expect("JSON");
    assert_eq!(config["protocols"].as_array().map(Vec::len), Some(35), "{config}");
    for (port, api) in (1..=30).zip(apis.iter().cycle()) {
        let group = format!("198.51.100.20:{port}/tcp");
        let next = &apis[(port + 1) % apis.len()];
        run_at(api, &format!("group create {group} --name web --policy weighted"));
        run_at(next, &format!("group create {group} --name web --margin-ms 77"));
    }
    let groups = wait("the controller has all groups", || {
        let groups = get(&apis[0], "groups").as_array()?.clone();
        (groups.len() == 30 && groups.iter().all(|group| group["policy"]["margin_ms"] == 77)).then_some(groups)
    });
    assert!(groups.iter().all(|group| group["policy"]["by"] == "weighted"), "{groups:?}");
}

#[test]
#[ignore = "check"]
fn creating_an_object_again_keeps_omitted_values() {
    let gateway = Gateway::start_access();
    let api = gateway.api.address().to_string();
    run_at(&api, &format!("group create {WEB} --name web --policy weighted --within-ms 50"));
    run_at(&api, &format!("group create {WEB} --name web --margin-ms 7"));
    let group = &get(&api, "groups")[0]["policy"];
    assert_eq!((&group["by"], &group["margin_ms"], &group["within_ms"]), (&"weighted".into(), &7.into(), &50.into()));

    let metanet = "metanet create --protocol 41 --name video";
    run_at(&api, &format!("{metanet} --admit-up-to 10M --deny 02:00:00:00:01:09 --multipoint"));
    let said = run_at(&api, &format!("{metanet} --admit-up-to 20M"));
    assert!(said.contains("20 Mbit/s") && said.contains("never 02:00:00:00:01:09"), "{said}");
    let known = &get(&api, "metanets")[0];
    assert_eq!((&known["deny"][0], &known["multipoint"]), (&"02:00:00:00:01:09".into(), &true.into()), "{known}");
    run_at(&api, &format!("{metanet} --admit-up-to 20M --deny none --multipoint=no"));
    let known = &get(&api, "metanets")[0];
    assert_eq!((known["deny"].as_array().map(Vec::len), &known["multipoint"]), (Some(0), &false.into()), "{known}");

    let link = "access-link put --gateway 1 --name lan";
    run_at(&api, &format!("{link} --capacity 100M --endpoint-maximum 60M --short-lease 5 --authenticate"));
    let said = run_at(&api, &format!("{link} --capacity 50M"));
    assert!(said.contains("50 Mbit/s") && said.contains("certificates only"), "{said}");
    let known = &get(&api, "capacity")[0];
    let kept = (&known["endpoint_maximum"], &known["short_lease_ms"], &known["authenticate"]);
    assert_eq!(kept, (&50_000_000.into(), &5000.into(), &true.into()), "{known}");
    run_at(&api, &format!("{link} --capacity 50M --authenticate=no"));
    assert_eq!(get(&api, "capacity")[0]["authenticate"], false);
}

#[test]
fn the_history_contains_old_and_new_values() {
    let mut gateway = Gateway::start(1);
    let api = gateway.api.address().to_string();
    let _router = gateway.named_router(1, "r", 7);
    wait("the router is registered", || (!gateway.api.routers()?.is_empty()).then_some(()));
    let drain = "drain --router 203.0.113.1:4000 --protocol 41";
    run_at(&api, drain);
    run_at(&api, &format!("{drain} --undo"));
    run_at(&api, "config set --protocol 41 --policy weighted");
    refused(&["group", "delete", WEB, "--api", &api], &["group"]);
    let changes = get(&api, "changes");
    let described: Vec<_> =
        changes.as_array().expect("a list").iter().filter_map(|change| change["what"].as_str()).collect();
    assert!(described[1].contains("protocols.41") && described[1].contains("weighted"), "{described:?}");
    let router = "router 203.0.113.1:4000 of protocol 41";
    let drains = [format!("{router}: draining undone"), format!("{router}: drained")];
    assert_eq!(described[2..], drains);
    // Refused, because the group does not exist.
    assert_eq!(described[0], format!("group {WEB}: deleted"));
    assert!(run_at(&api, "get changes").contains(&drains[0]));
}

/// As in cron jobs and systemd units.
#[test]
fn commands_without_a_home_folder_ask_the_controller_of_this_machine() {
    inside(|| {
        let (_folder, testbed) = testbed();
        let [mut controller] = controllers(1);
        // The port is free, because the test has its own network namespace.
        controller.set("api.listen", "127.0.0.1:51710");
        let _running = testbed.start_controller(&controller, &["--bootstrap"]).unwrap();
        let dmux = |home: Option<&str>, more: &[(&str, &str)]| {
            let mut command = Command::new(DMUX);
            command.args(["get", "nodes"]).env_clear().envs(more.iter().copied());
            let outcome = dmux_lab::outcome(command.envs(home.map(|home| ("HOME", home)))).unwrap();
            (outcome.is_success(), outcome.text)
        };
        wait("the controller answers", || dmux(None, &[]).1.contains("leader").then_some(()));
        // An unreadable home directory.
        let (done, said) = dmux(Some("/dev/null"), &[]);
        assert!(done && said.contains("leader"), "{said}");
        // Explicitly named contexts must exist.
        for named in [("DMUX_CONTEXT", "berlin"), ("DMUX_CONTEXTS", "/dev/null/contexts.toml")] {
            let (done, said) = dmux(Some("/dev/null"), &[named]);
            assert!(!done, "{named:?}: {said}");
        }
    });
}
