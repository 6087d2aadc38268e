//! What docs/guide/bmv2.md says about each kind of switch.

use std::process::Command;

use dmux_lab::SwitchKind;
use dmux_wire::{ProtocolId, ProviderId};

use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, Process, get, host_address, manual, outcome_at, prometheus, wait};

const PAGE: &str = "guide/bmv2.md";
const WEB: &str = "198.51.100.20:80/tcp";
const SERVER: &str = "203.0.113.2:80";

/// Tries each feature of the page's first table, and compares the result with a column.
fn check_column(kind: SwitchKind, column: usize) {
    let mut gateway = Gateway::start_with_switch(kind, &[], 2);
    let api = gateway.api.address().to_string();
    let _router = gateway.named_router(1, "r1", 7);
    gateway.run(&format!("group create {WEB} --name web"));
    let join = ["member", "--group", WEB, "--server", SERVER, "--no-health-check", "--api", &api];
    let _member = gateway.spawn("member", &join);
    let said = |line: &str| outcome_at(&api, line).text;
    let eventually = |line: &str, text: &str| wait(line, || Some(said(line)).filter(|said| said.contains(text)));
    let rows = manual(PAGE).lines().skip_while(|line| !line.starts_with("| ---")).skip(1);
    let rows: Vec<Vec<_>> =
        rows.take_while(|line| line.starts_with('|')).map(|row| row.split(" | ").collect()).collect();
    assert!(rows.len() > 4, "{rows:?}");
    for row in rows {
        let explain_flow = "explain --client 10.2.2.2 --client-port 5001 --group web";
        let works = match row[0].trim_start_matches("| ") {
            "`dmux explain`, with the switch's entries" => {
                !eventually("explain --client 10.2.2.2 --protocol 41", "chosen: router").contains("no entries")
            }
            "anycast groups, and `dmux explain --group`" => {
                eventually(explain_flow, &format!("new flows: member {SERVER}")).contains("group_bucket")
            }
            "`dmux get flows`, and numbers of flows" => {
                let flows = wait("the switch's clock", || Some(said("get flows")).filter(|said| !said.contains("yet")));
                assert_eq!(flows.contains("does not show"), said(explain_flow).contains("does not show"));
                !flows.contains("does not show")
            }
            "`dmux member drain --wait`" => {
                gateway.run(&format!("member drain web {SERVER} --wait")).lines().last().unwrap().contains(" left")
            }
            "link states and counters in `dmux get ports`" => get(&api, "ports")[0]["link"] == "up",
            other => panic!("try this feature here: {other}"),
        };
        assert_eq!(works, is_promised(row[column]), "{row:?}");
    }
}

/// Whether a cell of the table says yes. One that names a version is about the BMv2 on PATH.
fn is_promised(cell: &str) -> bool {
    let Some(first_version) = cell.strip_prefix("from version ") else { return cell.starts_with("yes") };
    let installed = dmux_lab::outcome(Command::new("simple_switch_grpc").arg("--version")).unwrap().text;
    version_in(&installed) >= version_in(first_version)
}

/// The three numbers at the start of a text such as `1.15.9-1a2b3c4d`.
fn version_in(text: &str) -> Vec<u32> {
    text.split(|c: char| !c.is_ascii_digit()).take(3).map(|number| number.parse().unwrap()).collect()
}

#[test]
fn the_embedded_switch_has_the_features_of_its_column() {
    check_column(SwitchKind::Embedded, 1);
}

#[test]
#[ignore = "needs simple_switch_grpc"]
fn bmv2_has_the_features_of_its_column() {
    check_column(SwitchKind::CabledBmv2, 2);
}

#[test]
#[ignore = "needs simple_switch_grpc and ethtool"]
fn checksums_that_a_veth_pair_leaves_to_bmv2_are_named() {
    inside(|| {
        let host = Host::on(1, "p1");
        let gateway = Gateway::start_with_switch(SwitchKind::Bmv2, &["p1"], 1);
        gateway.testbed.issue_provider(ProviderId(7), &[ProtocolId(41)]).unwrap();
        let credentials = gateway.testbed.issue_router("r1", ProviderId(7), host_address(1)).unwrap();
        let line =
            format!("router --address {} --protocol 41 --provider 7 --credentials {credentials}", host_address(1));
        let _router = Process::spawn(gateway.dir.path(), "r1", host.command(DMUX).args(line.split(' '))).unwrap();
        wait("the advice", || gateway.controller.log().contains("ethtool -K INTERFACE tx off").then_some(()));
        let is_counted = |text: &String| !text.contains("dmux_switch_bad_checksums_total 0");
        assert!(wait("the count", || prometheus::scrape(gateway.metrics).filter(is_counted)).contains("bad_checksums"));
        dmux_lab::run(host.command("ethtool").args(["-K", "cable1", "tx", "off"])).unwrap();
        wait("the router registers", || gateway.api.routers().filter(|routers| routers.len() == 1));
    });
}
