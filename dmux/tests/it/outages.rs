//! A gateway without a quorum, and one whose disk is full.

use std::path::PathBuf;
use std::process::Command;

use crate::support::prometheus::{has, scrape};
use crate::support::{
    Api, DMUX, Gateway, Process, controllers, get, host_address, outcome_at, refused, run_at, succeed, testbed, wait,
};

const ANNOUNCEMENTS: &str = "get announcements -o json";
const DRAINED: &str = "\"drained\": true";

/// Runs a command at a controller. Returns whether it has succeeded, and all its output.
fn attempt(api: &Api, line: &str) -> (bool, String) {
    let outcome = outcome_at(&api.address().to_string(), line);
    (outcome.is_success(), outcome.text)
}

/// Waits until a command prints a text. Returns all its output.
fn until_shown(api: &Api, line: &str, text: &str) -> String {
    wait(&format!("`dmux {line}` shows {text:?}"), || Some(attempt(api, line).1).filter(|said| said.contains(text)))
}

/// A gateway whose two other controllers are killed.
fn without_quorum() -> Gateway {
    let mut gateway = Gateway::start_cluster_access();
    // Drains need the newest format, which needs all controllers.
    wait("the format has risen", || attempt(&gateway.api, "gateway undrain 1").0.then_some(()));
    gateway.others.iter_mut().for_each(|(other, _)| other.kill());
    until_shown(&gateway.api, "get routers", "no quorum");
    gateway
}

fn restore_quorum(gateway: &mut Gateway) {
    gateway.others.iter_mut().for_each(|(other, _)| other.restart().unwrap());
}

#[test]
#[ignore = "long"]
fn a_new_router_gets_clients_without_a_quorum_and_is_recorded_afterwards() {
    let mut gateway = without_quorum();
    let _router = gateway.named_router(3, "r", 7);
    let is_used = |gateway: &Gateway| {
        until_shown(&gateway.api, "get routers", "provisional");
        until_shown(&gateway.api, "explain --client 203.0.113.9 --protocol 41", &host_address(3).to_string());
        let ping = ["ping", "--protocol", "41", "--count", "1", "--from-gateway", &gateway.api.address().to_string()];
        wait("the router answers", || Command::new(DMUX).args(ping).output().ok().filter(|ran| ran.status.success()));
    };
    is_used(&gateway);
    has(&scrape(gateway.metrics).unwrap(), &["dmux_raft_leader 0", "dmux_provisional_registrations 1"]);
    gateway.restart_controller();
    is_used(&gateway);
    gateway.restart_switch();
    is_used(&gateway);

    restore_quorum(&mut gateway);
    for api in [&gateway.others[0].1, &gateway.api] {
        wait("the cluster has the router", || api.routers().filter(|all| all.iter().any(|router| !router.provisional)));
    }
}

#[test]
#[ignore = "check"]
fn a_change_that_fails_without_a_quorum_is_never_applied() {
    let mut gateway = without_quorum();
    for change in ["gateway drain 2", "config set --protocol 41 --buckets 512"] {
        let (is_done, said) = attempt(&gateway.api, change);
        assert!(!is_done && said.contains("no quorum") && said.contains("nothing is changed"), "{change}: {said}");
    }
    restore_quorum(&mut gateway);
    wait("a later change is applied", || {
        attempt(&gateway.api, "config set --protocol 42 --buckets 64").0.then_some(())
    });
    assert!(!gateway.run("config get").contains("512"));
    assert!(!gateway.run(ANNOUNCEMENTS).contains(DRAINED));
}

#[test]
#[ignore = "check"]
fn a_gateway_is_drained_at_its_own_machine_and_the_cluster_records_that_later() {
    let mut gateway = without_quorum();
    let (is_done, said) = attempt(&gateway.api, "gateway drain 1");
    assert!(is_done && said.contains("the cluster records it later"), "{said}");
    gateway.restart_controller();
    until_shown(&gateway.api, ANNOUNCEMENTS, DRAINED);

    restore_quorum(&mut gateway);
    until_shown(&gateway.others[0].1, ANNOUNCEMENTS, DRAINED);
    let file = gateway.dir.path().join("data1/drain");
    wait("the request is forgotten", || (!file.exists()).then_some(()));
    run_at(&gateway.others[0].1.address().to_string(), "gateway undrain 1");
    wait("the drain has ended", || (!gateway.run(ANNOUNCEMENTS).contains(DRAINED)).then_some(()));
}

#[test]
#[ignore = "check"]
fn a_controller_starts_with_its_own_files_damaged_and_keeps_its_drain() {
    const CUT_CERTIFICATE: &[u8] = b"-----BEGIN CERTIFICATE-----\nMIIB";
    let mut gateway = Gateway::start(1);
    gateway.controller.kill();
    let data = gateway.dir.path().join("data1");
    for (file, bytes) in [
        ("drain", &b"dra"[..]),
        ("protocols", b"4\xb1\n25"),
        ("changes.jsonl", b"{\"at_ms\":1,\"call\":\"Earlier\"}\n{\"at_\xff"),
        ("machines.crt", CUT_CERTIFICATE),
        ("controllers.crt", CUT_CERTIFICATE),
    ] {
        std::fs::write(data.join(file), bytes).unwrap();
    }

    gateway.restart_controller();
    until_shown(&gateway.api, ANNOUNCEMENTS, DRAINED);
    assert!(gateway.run("get changes -o json").contains("Earlier"));
    for file in ["machines.crt", "controllers.crt"] {
        assert_eq!(std::fs::read(data.join(file)).unwrap(), b"", "the state has no CAs of gateways");
    }
}

#[test]
fn a_survivor_is_backed_up_and_becomes_a_new_cluster_only_if_the_majority_is_lost() {
    let mut gateway = Gateway::start_cluster_access();
    let path = |name: &str| gateway.testbed.path(name);
    let force = ["node", "force-new-cluster", "--config", &path("controller1.toml")];
    refused(&force, &["in use"]);
    gateway.controller.kill();
    refused(&force, &["nodes [2, 3] answer"]);
    gateway.others.iter_mut().for_each(|(other, _)| other.kill());
    succeed(&["backup", &path("stopped.backup"), "--data", &path("data1")]);
    std::os::unix::fs::symlink(path("stopped.backup"), path("link")).unwrap();
    refused(&["backup", &path("link"), "--data", &path("data1")], &["no regular file"]);
    assert!(succeed(&force).contains("--replaces 3"));

    gateway.restart_controller();
    restore_quorum(&mut gateway);
    gateway.api.synced();
    wait("it takes changes", || attempt(&gateway.api, "config set --protocol 41 --buckets 64").0.then_some(()));
    assert_eq!(get(&gateway.api.address().to_string(), "nodes").as_array().map(Vec::len), Some(1));
}

#[test]
#[ignore = "check"]
fn a_replacement_with_another_gateway_address_takes_over_the_gateway() {
    let (_folder, testbed) = testbed();
    let [first @ .., replacement] = controllers::<4>(3);
    let mut running: Vec<_> = first.iter().map(|c| testbed.start_controller(c, &["--bootstrap"]).unwrap()).collect();
    let api = Api::new(first[0].api);
    wait("three gateways", || api.gateways().filter(|all| all.len() == 3));
    wait("the format has risen", || attempt(&api, "gateway undrain 1").0.then_some(()));
    for node in ["3", "1"] {
        let said = run_at(&first[1].api.to_string(), &format!("node hand-over --to {node}"));
        assert!(said.contains(&format!("node {node} is the leader")), "{said}");
    }
    running.pop();
    let options = ["--join", &first[0].raft.to_string(), "--replaces", "3"];
    running.push(testbed.start_controller(&replacement, &options).unwrap());
    let is_replaced = |g: &dmux_api::v1::Gateway| (g.id, g.node, g.address.as_str()) == (3, 4, "192.0.2.4");
    let all = wait("gateway 3 has a new address", || api.gateways().filter(|all| all.iter().any(is_replaced)));
    assert_eq!(all.len(), 3);
}

/// A file system of 100 MiB in the mount namespace of a process, and its path through that process.
fn small_disk(dir: &std::path::Path) -> (Process, PathBuf) {
    let disk = dir.join("disk");
    std::fs::create_dir(&disk).unwrap();
    let script = "mount -t tmpfs -o size=100m none \"$0\" && echo mounted && exec sleep 600";
    let mut command = Command::new("unshare");
    let user = if rustix::process::geteuid().is_root() { None } else { Some("--map-root-user") };
    command.args(user).args(["--mount", "sh", "-c", script]).arg(&disk);
    let holder = Process::spawn(dir, "disk", &command).unwrap();
    wait("the disk is mounted", || holder.log().contains("mounted").then_some(()));
    let path = PathBuf::from(format!("/proc/{}/root{}", holder.pid(), disk.display()));
    (holder, path)
}

#[test]
#[ignore = "long"]
fn a_controller_serves_from_a_full_disk_and_returns_when_it_has_room() {
    let (folder, testbed) = testbed();
    let (_holder, disk) = small_disk(folder.path());
    let [mut only] = controllers::<1>(1);
    only.set("data", disk.join("data").display().to_string());
    let [_switch, mut controller] = testbed.start_gateway(&only).unwrap();
    let api = Api::new(only.api);
    api.synced();
    run_at(&only.api.to_string(), "config set --protocol 41 --buckets 512");
    // The commit index becomes durable with the next entry, or else after 0.2 s, and the kill may come sooner.
    run_at(&only.api.to_string(), "config set --protocol 44 --buckets 128");
    until_shown(&api, "get nodes", "MiB free");
    let mut check = testbed.command(&["controller", "--check", &testbed.path("controller1.toml")]);
    assert!(dmux_lab::outcome(&mut check).unwrap().text.contains("MiB free"));

    let filler = disk.join("filler");
    for _ in 0..3 {
        controller.kill();
        let mut file = std::fs::File::options().append(true).create(true).open(&filler).unwrap();
        assert!(std::io::copy(&mut std::io::repeat(1), &mut file).is_err());
        controller.restart().unwrap();
        api.synced();
        until_shown(&api, "config get", "512");
        until_shown(&api, "get nodes", "No space left");
    }
    assert!(!attempt(&api, "config set --protocol 42 --buckets 64").0);
    api.finds("disk", "No space left");
    std::fs::remove_file(filler).unwrap();
    api.finds_no("disk", "No space left");
    api.finds("disk", "MiB free");
    wait("it takes changes again", || attempt(&api, "config set --protocol 43 --buckets 128").0.then_some(()));
    let config = run_at(&only.api.to_string(), "config get");
    assert!(config.contains("512") && !config.contains("protocols.42"), "{config}");
}
