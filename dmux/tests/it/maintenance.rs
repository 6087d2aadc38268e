//! Maintenance of a running gateway: backups, dry runs, audits, certificates.

use std::path::Path;

use dmux_p4rt::ElectionId;
use dmux_p4rt::client::{Session, Target};
use serde_json::Value;

use crate::support::{Api, Gateway, PROGRAM, controllers, host_address, refused, set_section, succeed, testbed, wait};

#[test]
fn a_backup_restores_a_lost_cluster() {
    let mut gateway = Gateway::start_access();
    let dir = gateway.dir.path().to_owned();
    let path = |name: &str| dir.join(name).display().to_string();
    let (backup, config) = (path("backup"), path("controller1.toml"));
    gateway.run("metanet create --protocol 41 --name video --admit-up-to 10M");
    gateway.run("group create 198.51.100.20:80/tcp --name web");
    assert!(gateway.run(&format!("backup {backup}")).contains("bytes"));
    // Changes after the backup are lost with the old cluster. The switch keeps running, and has seen later epochs than
    // the backup.
    for _ in 0..3 {
        gateway.restart_controller();
        gateway.api.synced();
    }
    gateway.run("metanet create --protocol 42 --name late --admit-up-to 10M");
    refused(&["restore", &backup, "--config", &config], &["in use by another process"]);
    gateway.controller.kill();
    refused(&["restore", &backup, "--config", &config], &["holds a store already"]);
    let kept = path("lost");
    std::fs::rename(path("data1"), &kept).unwrap();
    std::fs::write(path("nonsense"), "no backup").unwrap();
    refused(&["restore", &path("nonsense"), "--config", &config], &["not a backup that can be restored"]);
    std::fs::remove_dir_all(path("data1")).ok();
    let said = succeed(&["restore", &backup, "--config", &config]);
    assert!(said.contains("--join") && said.contains(&gateway.cluster.to_string()), "{said}");
    gateway.restart_controller();
    gateway.api.synced();
    wait("the state of the backup is there", || gateway.run("get metanets").contains("video").then_some(()));
    assert!(gateway.run("get groups").contains("web"));
    assert!(!gateway.run("get metanets").contains("late"));
    // The new cluster accepts changes.
    gateway.run("metanet create --protocol 43 --name after --admit-up-to 10M");
    assert!(gateway.run("get metanets").contains("after"));
}

#[test]
#[ignore = "check"]
fn a_switch_that_had_a_controller_with_a_later_epoch_is_claimed_again() {
    const LATER: u64 = 2000;
    let gateway = Gateway::start(1);
    let own = || gateway.api.gateways()?.into_iter().next();
    let endpoint = gateway.api.synced().endpoint;
    assert!(own().is_some_and(|own| own.reachable && own.epoch < LATER));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let target = Target::new(format!("http://{endpoint}"), 1);
    let other = runtime.block_on(Session::connect(target, Some(ElectionId::of_epoch(LATER, 9)))).unwrap();
    let refused = wait("the switch has another primary", || own().filter(|own| !own.reachable));
    assert_eq!(refused.switch, "refuses its controller");
    drop((other, runtime));
    let own = wait("the switch accepts its controller again", || own().filter(|own| own.reachable));
    assert!(own.epoch > LATER, "{own:?}");
    gateway.api.synced();
}

#[test]
fn a_dry_run_changes_nothing_and_changes_are_in_the_audit_log() {
    let gateway = Gateway::start_access();
    let link = "access-link put --gateway 1 --name lan --capacity 10M";
    let tried = gateway.run(&format!("{link} --dry-run"));
    assert!(
        tried.contains("the cluster would accept it") && tried.contains("the switch of g1 would get 0 entries"),
        "{tried}"
    );
    assert!(tried.contains("\nchange: access link") && tried.contains("10 Mbit/s"), "{tried}");
    assert!(!gateway.run("get capacity -o json").contains("10000000"), "nothing was done");
    gateway.run(link);
    gateway.run("metanet create --protocol 41 --name video --admit-up-to 10M");
    let claim = "metalink claim --gateway 1 --link lan --port 1 --mac 02:00:00:00:01:01 --protocol 41 --lease long";
    let tried = gateway.run(&format!("{claim} --rate 5M --dry-run"));
    assert!(tried.contains("\n  + metalink_rx"), "{tried}");
    let api = gateway.api.address().to_string();
    let too_much = format!("{claim} --rate 11M --dry-run --api {api}");
    refused(&too_much.split_whitespace().collect::<Vec<_>>(), &["would fit"]);
    refused(&["node", "remove", "1", "--dry-run", "--api", &api], &["has no dry run"]);
    gateway.run(&format!("{claim} --rate 5M"));
    refused(&["node", "remove", "1", "--api", &api], &["last voter"]);

    let changes = gateway.run("get changes -o wide");
    let calls: Vec<_> = changes.lines().skip(1).filter_map(|line| line.split_whitespace().nth(3)).collect();
    assert_eq!(calls, ["RemoveNode", "ClaimMetalink", "PutMetanet", "PutAccessLink"], "{changes}");
    assert!(changes.contains("refused: ") && changes.contains("node 1") && changes.contains("video"), "{changes}");
}

#[test]
fn a_switch_is_compared_with_its_plan_and_its_ports_are_shown() {
    let mut gateway = Gateway::start_access();
    assert!(gateway.run("switch validate").contains("matches the plan"));
    assert!(gateway.run("switch sync --gateway 1").contains("matches the plan"));
    let ports = gateway.run("get ports -o wide");
    let second: Vec<_> = ports.lines().nth(2).unwrap().split_whitespace().collect();
    assert_eq!(second[..4], ["g1", "2", "access", "up"], "{ports}");
    gateway.switch.kill();
    let api = gateway.api.address().to_string();
    wait("the controller has noticed", || gateway.api.switch().filter(|switch| switch.state == "disconnected"));
    refused(&["switch", "validate", "--api", &api], &["the switch is not connected"]);
    refused(&["switch", "validate", "--gateway", "9", "--api", &api], &["no gateway 9"]);
    assert!(gateway.run("get ports").contains("unknown"));
}

#[test]
fn a_switch_elsewhere_is_reached_by_mutual_tls() {
    let (folder, testbed) = testbed();
    let dir = folder.path();
    let path = |name: &str| dir.join(name).display().to_string();
    let authority = path("machines");
    succeed(&["ca", "init", "--out", &authority]);
    succeed(&["ca", "switch", "--ca", &authority, "--name", "s1", "--out", &path("switch")]);
    succeed(&["ca", "controller", "--ca", &authority, "--name", "c1", "--out", &path("own")]);
    let [mut controller] = controllers(1);
    controller.switch.add_port(1, &dmux_lab::free_link().unwrap());
    let tls = ["switch.crt", "switch.key", "ca.crt"].map(|file| path(&format!("switch/{file}")));
    controller.switch.add_options(&["--tls-cert", &tls[0], "--tls-key", &tls[1], "--tls-ca", &tls[2]]);
    let mut switch = testbed.start_switch("switch", &controller.switch).unwrap();
    let file = testbed.write_config(&controller).unwrap();
    // The switch refuses a controller without a certificate.
    let check = || succeed(&["controller", "--check", &file]);
    assert!(check().contains("the switch does not answer"));
    let tls = [
        ("cert", "own/controller.crt"),
        ("key", "own/controller.key"),
        ("ca", "own/ca.crt"),
        ("name", "switches.dmux"),
    ];
    set_section(&mut controller, "switch.tls", &tls);
    testbed.write_config(&controller).unwrap();
    wait("the switch answers", || (!check().contains("the switch does not answer")).then_some(()));
    let running = testbed.start_controller(&controller, &["--bootstrap"]).unwrap();
    let api = Api::new(controller.api);
    api.synced();

    // Switch and controller get certificates of another CA while they run.
    let authority = path("later");
    succeed(&["ca", "init", "--out", &authority]);
    for (who, name) in [("switch", "switch"), ("controller", "own")] {
        std::fs::remove_dir_all(dir.join(name)).unwrap();
        succeed(&["ca", who, "--ca", &authority, "--name", "again", "--out", &path(name)]);
    }
    for process in [&switch, &running] {
        wait("they are in use", || process.log().contains("new certificates are in use").then_some(()));
    }
    assert!(!check().contains("the switch does not answer"), "it shows the new ones");
    switch.kill();
    wait("the controller has noticed", || api.switch().filter(|switch| switch.state == "disconnected"));
    switch.restart().unwrap();
    api.synced();
}

#[test]
#[ignore = "check"]
fn another_authority_certifies_routers_while_the_controller_runs() {
    let mut gateway = Gateway::start_access();
    let authority = gateway.dir.path().join("authority");
    std::fs::remove_dir_all(&authority).unwrap();
    succeed(&["ca", "init", "--out", &authority.display().to_string()]);
    wait("it is in use", || gateway.controller.log().contains("new certificates are in use").then_some(()));
    let router = gateway.named_router(2, "r", 7);
    let registered =
        || gateway.api.switch()?.tables.iter().any(|t| t.table == "router" && t.entries == 1).then_some(());
    wait("its router is in the switch", registered);
    // The router's certificate is also replaced, by one with another key.
    gateway.certify("later", 7, host_address(2));
    for file in ["router.crt", "router.key"] {
        std::fs::copy(gateway.dir.path().join("later").join(file), gateway.dir.path().join("r").join(file)).unwrap();
    }
    wait("the router shows it", || (router.log().matches(" registered ").count() == 2).then_some(()));
}

/// Writes the gateway program with members as in earlier releases: their keys have no group.
fn write_earlier_program(prefix: &Path) {
    let p4info = std::fs::read_to_string(format!("{PROGRAM}.p4info.txtpb")).unwrap();
    let group = "  match_fields {\n    id: 3\n    name: \"group\"\n    bitwidth: 16\n    match_type: EXACT\n  }\n";
    assert_eq!(p4info.matches(group).count(), 1);
    std::fs::write(prefix.with_extension("p4info.txtpb"), p4info.replace(group, "")).unwrap();
    let json = std::fs::read_to_string(format!("{PROGRAM}.json")).unwrap();
    let mut program: Value = serde_json::from_str(&json).unwrap();
    let tables = program["pipelines"][0]["tables"].as_array_mut().unwrap();
    let member = tables.iter_mut().find(|table| table["name"] == "member").unwrap();
    assert_eq!(member["key"].as_array_mut().unwrap().pop().unwrap()["name"], "group");
    std::fs::write(prefix.with_extension("json"), program.to_string()).unwrap();
}

#[test]
#[ignore = "check"]
fn a_switch_keeps_its_entries_when_the_program_of_another_release_is_loaded() {
    let mut gateway = Gateway::start(1);
    let dir = gateway.dir.path().to_owned();
    let (config, earlier) = (dir.join("controller1.toml"), dir.join("earlier"));
    let current = std::fs::read_to_string(&config).unwrap();
    write_earlier_program(&earlier);
    let with_earlier = current.replace(PROGRAM, &earlier.display().to_string());
    assert_ne!(with_earlier, current);

    gateway.run("group create 198.51.100.20:80/tcp --name web");
    let (server, api) = (format!("{}:80", host_address(1)), gateway.api.address().to_string());
    let join = ["member", "--group", "198.51.100.20:80/tcp", "--server", &server, "--no-health-check", "--api", &api];
    let _member = gateway.spawn("member", &join);
    let has_member = |gateway: &Gateway| {
        let tables = gateway.api.switch().map(|switch| switch.tables).unwrap_or_default();
        tables.iter().any(|table| table.table == "member" && table.entries == 1).then_some(())
    };
    wait("the switch has the member", || has_member(&gateway));
    for (changes, config_text) in [(1, with_earlier), (2, current)] {
        gateway.controller.kill();
        std::fs::write(&config, config_text).unwrap();
        gateway.restart_controller();
        gateway.api.synced();
        assert_eq!(gateway.switch.log().matches("state carried over").count(), changes);
        wait("the switch has the member again", || has_member(&gateway));
    }
}
