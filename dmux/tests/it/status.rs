//! `dmux status`: each finding comes with its fault, and goes with it. The findings about disks, clocks, next hops and
//! announcements are in the tests of these subjects.

use std::fs;
use std::path::Path;
use std::process::Command;

use dmux_api::states::{FindingKind, PromiseKind};
use dmux_lab::{Cluster, far_end, free_link};
use rustix::process::Signal;
use serde_json::Value;

use crate::nodes::ends_in;
use crate::support::{Api, DMUX, Gateway, PROGRAM, Process, controllers, run_at, testbed, wait};

const WEB: &str = "198.51.100.20:80/tcp";

/// The exit status and the output of `dmux status`.
fn status(api: &str, more: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(DMUX).args(["status", "--api", api]).args(more).output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

/// A file with this number of groups, named g0, g1, …
pub fn groups(count: u16) -> String {
    let group = |n: u16| format!("[[groups]]\naddress = '198.51.100.21:{}/tcp'\nname = 'g{n}'\n", n + 1);
    (0..count).map(group).collect()
}

fn member(api: &Api, dir: &Path, group: &str) -> Process {
    let mut command = Command::new(DMUX);
    command.args(["member", "--group", group, "--server", "203.0.113.1:80", "--no-health-check"]);
    Process::spawn(dir, "member", command.args(["--api", &api.address().to_string()])).unwrap()
}

#[test]
#[ignore = "long"]
fn faults_of_controllers_and_switches_come_and_go() {
    let (_folder, testbed) = testbed();
    let mut cluster = Cluster::new(&["berlin", "paris", "oslo"], Path::new(PROGRAM)).unwrap();
    for (a, b) in [(1, 2), (1, 3), (2, 3)] {
        let link = free_link().unwrap();
        cluster.link((a, &link), (b, &far_end(link)));
    }
    let [_berlin, mut paris, mut oslo] = [1, 2, 3].map(|id| testbed.start_gateway(cluster.gateway(id)).unwrap());
    let [at_berlin, at_paris] = [1, 2].map(|id| cluster.gateway(id).api.to_string());
    let api = Api::new(cluster.gateway(1).api);
    let is_well = || {
        let (code, text) = status(&at_berlin, &["--wait", "2min"]);
        assert!(code == Some(0) && text.starts_with("all is well") && text.lines().count() == 6, "{text}");
    };
    is_well();
    let watch = testbed.start("watch", &["watch", "--api", &at_berlin]).unwrap();
    let event = |text: &str| wait(text, || watch.log().contains(text).then_some(()));
    event("watching from");

    run_at(&at_berlin, "gateway drain oslo");
    api.finds("drained", "oslo: the gateway is drained");
    event("gateway oslo is drained");
    let (code, text) = status(&at_berlin, &[]);
    assert!(code == Some(1) && text.contains("to do: `dmux gateway undrain oslo`"), "{text}");
    assert!(run_at(&at_berlin, "get gateways").contains("drained"));
    run_at(&at_berlin, "gateway undrain oslo");
    is_well();

    paris[0].signal(Signal::STOP).unwrap();
    api.finds("switch-down", "hangs");
    assert_eq!(status(&at_berlin, &[]).0, Some(2), "nothing withdraws its prefixes");
    paris.iter_mut().for_each(Process::kill);
    api.finds("controller-silent", "paris");
    api.finds("gateway-unreachable", "paris");
    event("the controller of gateway paris does not answer");
    // One at a time, because concurrent changes share an entry of the log.
    (0..1010).for_each(|n| api.put_group(WEB, &format!("web{n}")));
    api.finds("controller-behind", "node 2");
    run_at(&at_berlin, &format!("group remove {WEB}"));

    oslo[1].kill();
    api.finds("no-quorum", "berlin");
    event("has lost the quorum");
    paris.iter_mut().chain(&mut oslo[1..]).for_each(|process| process.restart().unwrap());
    is_well();
    event("has a quorum again");
    event("is the leader");

    // A controller that hangs is unknown by itself, and skipped among several.
    paris[1].signal(Signal::STOP).unwrap();
    let (code, text) = status(&at_paris, &[]);
    assert!(code == Some(3) && text.contains("[unchecked]"), "{text}");
    let both = format!("{at_paris},{at_berlin}");
    wait("the next one answers", || {
        status(&both, &[]).1.contains("paris: its controller does not answer").then_some(())
    });
    paris[1].signal(Signal::CONT).unwrap();
    is_well();
}

#[test]
#[ignore = "check"]
fn faults_of_groups_come_and_go() {
    let gateway = Gateway::start(1);
    let api = &gateway.api;
    gateway.run(&format!("group create {WEB} --name web"));
    api.finds("no-member", "group web (198.51.100.20:80/tcp) has no members");
    let mut server = member(api, gateway.dir.path(), WEB);
    api.finds_no("no-member", "");
    gateway.run("member drain web 203.0.113.1:80");
    api.finds("drained", "member 203.0.113.1:80 of group web");
    api.finds("no-member", "are drained or fail");
    gateway.run("member undrain web 203.0.113.1:80");
    api.finds_no("drained", "");
    server.kill();
    api.finds("member-failing", "has stopped its renewals");
    server.restart().unwrap();
    api.finds_no("member-failing", "");

    gateway.run("access-link create typo --gateway g1 --capacity 1M");
    api.finds("access-link-missing", "typo");
    wait("the metrics count it", || {
        let metrics = crate::support::prometheus::scrape(gateway.metrics)?;
        metrics.contains("dmux_findings{kind=\"access-link-missing\"} 1").then_some(())
    });
    gateway.run("access-link remove typo --gateway g1");
    api.finds_no("access-link-missing", "");
}

#[test]
fn faults_of_routers_come_and_go() {
    let mut gateway = Gateway::start(2);
    let mut flapping = gateway.named_router(1, "r1", 7);
    let mut steady = gateway.named_router(2, "r2", 7);
    let api = &gateway.api;
    let are_registered = |count| wait("the registrations", || api.routers().filter(|routers| routers.len() == count));
    are_registered(2);
    gateway.run("router drain r1");
    api.finds("drained", "router r1");
    gateway.run("router undrain r1");
    api.finds_no("drained", "");

    wait("it has flapped often enough", || {
        flapping.terminate().unwrap();
        flapping.succeeds().unwrap();
        flapping.restart().unwrap();
        are_registered(2).iter().find(|router| router.reuse_at_ms.is_some()).cloned()
    });
    api.finds("router-suppressed", "203.0.113.1:4000");
    gateway.run("router clear-penalty 203.0.113.1:4000");
    api.finds_no("router-suppressed", "");

    flapping.kill();
    steady.kill();
    api.finds("no-router", "protocol 41 has no live router");
    steady.restart().unwrap();
    api.finds_no("no-router", "");
}

#[test]
#[ignore = "check"]
fn a_table_that_fills_up_and_a_certificate_that_ends_are_found() {
    let (folder, testbed) = testbed();
    // The program, with room for ten scopes.
    for (extension, size) in [("json", "max_size"), ("p4info.txtpb", "size: ")] {
        let text = fs::read_to_string(format!("{PROGRAM}.{extension}")).unwrap();
        let table = text.find(if extension == "json" { "\"name\":\"group_scope\"" } else { "name: \"group_scope\"" });
        let (before, rest) = text.split_at(table.and_then(|at| Some(at + text[at..].find(size)?)).expect("the table"));
        fs::write(
            folder.path().join(format!("small.{extension}")),
            before.to_owned() + &rest.replacen("4096", "10", 1),
        )
        .unwrap();
    }
    let [mut only] = controllers(1);
    only.set_pipeline(&folder.path().join("small"));
    let _processes = testbed.start_gateway(&only).unwrap();
    let api = Api::new(only.api);
    api.synced();
    let set_scopes = |count| {
        let scope = |n| format!("[[scopes]]\ngroup = 'g0'\nclients = '10.{n}.0.0/16'\nto = 'g1'\n");
        fs::write(folder.path().join("scopes.toml"), groups(2) + &(0..count).map(scope).collect::<String>()).unwrap();
        run_at(&only.api.to_string(), &format!("apply --prune -f {}", testbed.path("scopes.toml")));
    };
    set_scopes(9);
    let _server = member(&api, folder.path(), "198.51.100.21:2/tcp");
    api.finds("table-full", "group_scope of its switch has 9 of 10");
    set_scopes(12);
    api.finds("switch-refuses", "2 updates");
    set_scopes(1);
    api.finds_no("switch-refuses", "");
    api.finds_no("table-full", "");

    let authority = folder.path().join("authority/ca.crt");
    let lasting = fs::read(&authority).unwrap();
    fs::write(&authority, ends_in(19)).unwrap();
    api.finds("certificate", "expires in 19 days");
    fs::write(&authority, lasting).unwrap();
    api.finds_no("certificate", "");
}

#[test]
fn a_switch_without_its_program_serves_no_clients() {
    let (folder, testbed) = testbed();
    // Only the switch notices that this program has an unknown primitive.
    let json = fs::read_to_string(format!("{PROGRAM}.json")).unwrap();
    fs::write(folder.path().join("refused.json"), json.replace("\"op\":\"assign\"", "\"op\":\"unknown\"")).unwrap();
    fs::copy(format!("{PROGRAM}.p4info.txtpb"), folder.path().join("refused.p4info.txtpb")).unwrap();

    let [mut only] = controllers(1);
    only.set_pipeline(&folder.path().join("refused"));
    let _processes = testbed.start_gateway(&only).unwrap();

    let text = wait("the status names the cause", || {
        let (_, text) = status(&only.api.to_string(), &[]);
        text.contains("has not loaded the P4 program").then_some(text)
    });
    assert!(text.starts_with("clients are affected"), "{text}");
}

#[test]
fn a_bundle_has_all_lists_and_no_key() {
    let gateway = Gateway::start(1);
    let file = gateway.testbed.path("bundle.json");
    status(&gateway.api.address().to_string(), &["--bundle", &file]);
    let text = fs::read_to_string(file).unwrap();
    let bundle: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(bundle["parts"]["switches"]["objects"][0]["gateway"], 1, "{text}");
    assert!(bundle["parts"].as_object().unwrap().values().all(|part| part.get("error").is_none()), "{text}");
    assert!(bundle["parts"].get("flows").is_none() && !text.contains("PRIVATE"), "{text}");
}

#[test]
fn a_member_that_is_drained_and_then_leaves_is_no_finding() {
    let gateway = Gateway::start(1);
    gateway.run(&format!("group create {WEB} --name web"));
    let server = member(&gateway.api, gateway.dir.path(), WEB);
    gateway.api.finds_no("no-member", "");
    gateway.run("member drain web 203.0.113.1:80");
    gateway.api.finds("drained", "member 203.0.113.1:80");

    server.interrupt().unwrap();
    gateway.api.finds_no("drained", "");
}

#[test]
fn all_lists_the_evidence_and_the_versions() {
    let mut gateway = Gateway::start(1);
    let _router = gateway.named_router(1, "r1", 7);
    let rows = wait("the router is seen", || {
        let (_, text) = status(&gateway.api.address().to_string(), &["--all"]);
        let rows: Vec<_> = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        rows.iter().any(|row| row.starts_with("g1 protocol 41 working")).then_some(rows)
    });

    let switch = format!("g1 switch {}", env!("CARGO_PKG_VERSION"));
    for start in ["g1 cpu-port working", "g1 disk working", "g1 entrance unchecked", &switch] {
        assert!(rows.iter().any(|row| row.starts_with(start)), "{start}: {rows:#?}");
    }
}

#[test]
fn each_kind_of_promise_has_a_row_in_the_reference() {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/status.md")).unwrap();
    for kind in PromiseKind::ALL {
        assert!(page.contains(&format!("\n| `{kind}` |")), "{kind}");
    }
}

#[test]
fn each_finding_has_a_section_that_names_its_alert() {
    let read = |file: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)).unwrap();
    let page = read("docs/guide/troubleshooting.md");
    let rules = read("deploy/monitoring/alerts.yml");
    for kind in FindingKind::ALL {
        let section = page
            .split("\n## ")
            .find(|section| section.starts_with(&format!("{kind}\n")))
            .unwrap_or_else(|| panic!("{kind}"));
        let alerts: Vec<_> = section.split('`').filter(|word| word.starts_with("Dmux")).collect();
        assert!(!alerts.is_empty(), "{kind}");
        for alert in alerts {
            let rule = rules.split("- alert: ").find(|rule| rule.starts_with(&format!("{alert}\n"))).expect(alert);
            assert!(!rule.contains("dmux_findings") || rule.contains(kind.as_str()), "{alert} lacks {kind}");
        }
    }
}
