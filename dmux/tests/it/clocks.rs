//! Controllers, routers and members on machines with wrong clocks.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::member_checks::{member, wait_for_line};
use crate::support::members::WEB;
use crate::support::namespace::inside;
use crate::support::shell::preload_library;
use crate::support::{Api, DMUX, Gateway, Process, get, host_address, run_at, wait};

/// A library for LD_PRELOAD that adds SHIFT seconds to a process's wall clock.
const CLOCK: &str = r"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int (*real)(clockid_t, struct timespec *) = dlsym(RTLD_NEXT, __func__);
    int result = real(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += SHIFT;
    return result;
}
";
/// Two days and ten seconds. The ten seconds exceed the measurement error, because two days less a millisecond are shown
/// as 47 hours.
const AHEAD_S: i64 = 2 * 86_400 + 10;
/// Longer than a test waits, and shorter than certificates are backdated.
const SET_BACK_S: i64 = -600;
const HOUR_MS: u64 = 3_600_000;

fn library(dir: &Path, shift_s: i64) -> String {
    preload_library(dir, &CLOCK.replace("SHIFT", &shift_s.to_string())).display().to_string()
}

#[test]
fn a_clock_two_days_ahead_is_reported_and_stretches_no_lease() {
    let mut gateway = Gateway::start_cluster_access();
    let (dir, own) = (gateway.dir.path().to_owned(), gateway.api.address().to_string());
    let ahead = gateway.others[0].1.address();
    gateway.others[0].0.kill();
    let mut command = Command::new(DMUX);
    command
        .args(["controller", "--config"])
        .arg(dir.join("controller2.toml"))
        .env("LD_PRELOAD", library(&dir, AHEAD_S));
    gateway.others[0] = (Process::spawn(&dir, "ahead", &command).unwrap(), Api::new(ahead));

    let nodes = || -> Value { get(&own, "nodes") };
    let clock = wait("the clock is reported", || {
        let clock = nodes()[1]["clock"].clone();
        clock["warning"].as_str().is_some_and(|warning| warning.contains("2 days ahead")).then_some(clock)
    });
    assert!(clock["offset_ms"].as_i64().is_some_and(|ms| ms / 1000 / 3600 == 48), "{clock}");
    assert_eq!(nodes()[0]["clock"]["warning"], "", "the others are right");
    let log = || gateway.others[0].0.log();
    wait("its own log has it", || log().contains("the clock of this machine is 2 days ahead").then_some(()));

    let api = ahead.to_string();
    let does = |line: &str| run_at(&api, line);
    does("access-link put --gateway 1 --name lan --capacity 10M --long-lease 3600");
    does("metanet create --protocol 41 --name ipv6 --by-operator");
    does("metalink claim --gateway 1 --link lan --port 1 --mac 02:00:00:00:01:01 --protocol 41 --rate 1M --lease long");
    let metalinks: Value = serde_json::from_str(&does("get metalinks -o json")).unwrap();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
    let left = metalinks[0]["until_ms"].as_u64().expect("when it ends").saturating_sub(now);
    assert!((HOUR_MS / 2..HOUR_MS + 10_000).contains(&left), "{left} ms: {metalinks}");

    gateway.api.finds("clock", "g2: its clock is 2 days ahead");
    gateway.others[0].0.kill();
    gateway.others[0].0 = Process::spawn(&dir, "corrected", command.env_remove("LD_PRELOAD")).unwrap();
    gateway.api.finds_no("controller-silent", "");
    gateway.api.finds_no("clock", "");
}

#[test]
#[ignore = "check"]
fn a_member_and_a_router_return_at_once_with_their_clocks_set_back() {
    inside(|| {
        let ([host], gateway) = Gateway::start_with_hosts();
        let dir = gateway.dir.path();
        let address = host_address(1);
        let library = library(dir, SET_BACK_S);
        let start = |name: &str, line: &str, preload: &str| {
            Process::spawn(dir, name, host.command(DMUX).args(line.split(' ')).env("LD_PRELOAD", preload)).unwrap()
        };

        gateway.run(&format!("group create {WEB} --name web"));
        let mut first = member(&gateway, &host, 1, WEB, &["--no-health-check"]);
        wait_for_line(&first, 1, "is a member of");
        first.kill();
        let credentials = gateway.testbed.path("server1");
        let line =
            format!("member --group {WEB} --server {address}:8080 --credentials {credentials} --no-health-check");
        wait_for_line(&start("late-member", &line, &library), 1, "is a member of");

        let credentials = gateway.certify("r", 7, address);
        let line = format!("router --protocol 41 --provider 7 --address {address} --credentials {credentials} --echo");
        for (name, preload) in [("router", ""), ("late-router", &library)] {
            let router = start(name, &line, preload);
            wait("the router is registered", || router.log().contains("registered").then_some(()));
        }
        for sender in ["member", "router"] {
            let cause = format!("the {sender}'s clock is");
            wait(&cause, || gateway.controller.log().contains(&cause).then_some(()));
        }
    });
}
