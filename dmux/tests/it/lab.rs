//! `dmux lab`: a whole network as processes, some of which are killed.

use std::process::Command;

use serde_json::Value;

use crate::support::{DMUX, reserve_processors};

/// The lab's steps, in order.
const STEPS: [&str; 10] = [
    "start",
    "registrations",
    "latencies",
    "closest_router",
    "named_provider",
    "explained",
    "killed_router",
    "killed_leader",
    "returned_leader",
    "wiped_switch",
];

/// Runs a lab, which must succeed. Returns its steps.
fn steps_of(options: &[&str]) -> Vec<Value> {
    // The steps compare round-trip times, and routers expire after 700 ms.
    let _processors = reserve_processors();
    let output = Command::new(DMUX).args(["lab", "--json"]).args(options).output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {log}"));
    let steps = document["steps"].as_array().expect("steps");
    // The failed steps come first, because long output may be cut.
    let failed: Vec<_> = steps.iter().filter(|step| step["ok"] != true).map(|step| step["lines"].to_string()).collect();
    assert!(failed.is_empty() && output.status.success() && document["ok"] == true, "{failed:#?}\n{log}");
    steps.clone()
}

fn names(steps: &[Value]) -> Vec<&str> {
    steps.iter().map(|step| step["name"].as_str().unwrap_or("")).collect()
}

#[test]
fn every_step_of_the_lab_holds() {
    let captures = tempfile::tempdir().unwrap();
    assert_eq!(names(&steps_of(&["--pcap", captures.path().to_str().unwrap()])), STEPS);

    // Captures of six hosts and of three links between gateways, all with packets.
    let mut files = 0;
    for file in std::fs::read_dir(captures.path()).unwrap() {
        let file = file.unwrap().path();
        let bytes = std::fs::read(&file).unwrap();
        assert!(bytes.len() > 24 + 16, "{} holds no packet", file.display());
        files += 1;
    }
    assert_eq!(files, 9);
}

#[test]
#[ignore = "long"]
fn every_step_of_the_lab_of_machines_holds() {
    let before = ["start", "addresses", "program", "program", "program", "killed_router", "killed_gateway"];
    let programs = ["program"; 5];
    let native = ["native_ipv6", "program", "native_ipv6_lost"];
    let expected = [&before[..], &["narrow_line"], &programs, &native, &programs].concat();
    assert_eq!(names(&steps_of(&["hosts"])), expected);
}

#[test]
#[ignore = "long"]
fn clients_lose_nothing_in_the_lab_of_a_disaster() {
    assert_eq!(names(&steps_of(&["outages"])), ["start", "destroyed", "restarted", "new_cluster", "joined", "joined"]);
}

#[test]
#[ignore = "long"]
fn every_step_of_the_lab_of_an_anycast_group_holds() {
    let expected = [
        "start",
        "joined",
        "program",
        "program",
        "ipv6",
        "program",
        "program",
        "program",
        "program",
        "drained",
        "left",
        "full",
        "killed_gateway",
    ];
    assert_eq!(names(&steps_of(&["groups"])), expected);
}

#[test]
#[ignore = "long"]
fn every_step_of_the_lab_of_autonomous_systems_holds() {
    let steps = steps_of(&["routing"]);
    assert_eq!(names(&steps), ["start", "announced", "killed_gateway", "drained", "returned"]);
    // The gateway of each client.
    let gateways = |step: &Value| {
        let clients = step["measured"]["clients"].as_array().expect("clients");
        clients.iter().map(|client| client["gateway"].as_str().unwrap_or("").to_owned()).collect::<Vec<_>>()
    };
    let landings: Vec<_> = steps[1..].iter().map(gateways).collect();
    let all = ["berlin", "oslo", "berlin"];
    assert_eq!(landings, [all, ["paris", "oslo", "paris"], ["oslo"; 3], all]);
}

#[test]
#[ignore = "long"]
fn every_step_of_the_multicast_lab_holds() {
    let steps = steps_of(&["multicast"]);
    let expected =
        ["start", "domains", "joined", "tree", "delay", "left", "killed_router", "killed_gateway", "returned"];
    assert_eq!(names(&steps), expected);
    // The link with three members behind it.
    assert_eq!(["multicast", "unicast"].map(|way| steps[3]["measured"][way][2].as_u64()), [Some(200), Some(600)]);
}

#[test]
#[ignore = "long"]
fn every_step_of_the_lab_of_two_operators_holds() {
    let peering = ["start", "peered", "closest_router", "broken_peering"];
    let failures = ["moved_router", "killed_site", "killed_cluster", "returned"];
    assert_eq!(names(&steps_of(&["peering"])), [peering, failures].concat());
}

#[test]
#[ignore = "needs simple_switch_grpc"]
fn the_labs_hold_on_bmv2() {
    assert_eq!(names(&steps_of(&["--switch", "bmv2"])), STEPS);
    assert_eq!(names(&steps_of(&["--switch", "mixed"])), STEPS);
    for lab in ["groups", "hosts", "outages", "routing", "multicast", "peering"] {
        steps_of(&[lab, "--switch", "bmv2"]);
    }
}

/// Runs the lab of metalinks, and returns its steps. They may fail, because the lab's own bounds need an idle machine. So
/// only the order of the rates is checked.
fn metalinks_precede_legacy_traffic(options: &[&str]) -> Vec<Value> {
    let _processors = reserve_processors();
    let lab = ["lab", "metalinks", "--quick", "--json", "--svg", "/dev/null"];
    let output = Command::new(DMUX).args(lab).args(options).output().unwrap();
    let document: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));

    let rates = &document["steps"][2]["measured"]["windows"][2]["mbps"];
    let [first, second, one, other] = [0, 1, 2, 3].map(|n| rates[n].as_f64().unwrap());
    // They have 45 % of the link. Without priority, they would get 18 %.
    assert!(first < second && first + second > (one + other) / 2.0 && one + other > 0.0, "{options:?}: {rates}");
    document["steps"].as_array().unwrap().clone()
}

/// Behind a meter alone, the video loses over a tenth of its packets, and the download gets far less than its lease.
fn assert_applications_work(steps: &[Value]) {
    assert_eq!(names(&steps[3..]), ["video", "download", "flood"]);
    let number = |step: usize, key: &str| steps[step]["measured"][key].as_f64().unwrap();
    assert!(number(3, "lost_packets") < number(3, "sent_packets") / 20.0, "{}", steps[3]);
    assert!(number(4, "mbps") > number(4, "provisioned_mbps") / 2.0, "{}", steps[4]);
    assert!(number(5, "mbps") > 0.0, "{}", steps[5]);
}

#[test]
#[ignore = "long"]
fn the_lab_of_metalinks_carries_a_video_and_a_download_beside_a_flood() {
    assert_applications_work(&metalinks_precede_legacy_traffic(&[]));
}

#[test]
#[ignore = "long"]
fn the_lab_of_metalinks_runs_from_the_hosts() {
    metalinks_precede_legacy_traffic(&["--from-hosts"]);
}

#[test]
#[ignore = "needs simple_switch_grpc"]
fn the_lab_of_metalinks_fits_its_rates_to_what_bmv2_forwards() {
    let steps = metalinks_precede_legacy_traffic(&["--switch", "bmv2"]);
    assert_applications_work(&steps);
    let speed = &steps[2]["measured"]["bmv2"];
    assert!(2 * speed["max_packet_rate"].as_u64().unwrap() <= speed["forwarded"].as_u64().unwrap(), "{speed}");

    metalinks_precede_legacy_traffic(&["--switch", "bmv2", "--from-hosts"]);
}

#[test]
#[ignore = "long, needs nft"]
fn every_step_of_the_lab_of_cloud_vms_holds() {
    let expected = "up join join join join program pages killed_gateway renewal returned stranger revoked";
    assert_eq!(names(&steps_of(&["cloud"])).join(" "), expected);
}
