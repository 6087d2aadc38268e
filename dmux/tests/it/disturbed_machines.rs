//! The rule of `disturbances.rs` in a network of `dmux up` and `dmux join`.
//!
//! Visitors of both families come to two gateways. The server is behind a NAT, and is a direct member at port 80 and a
//! translated one at port 81.

use std::fs;
use std::time::Duration;

use dmux_tiers::size;
use dmux_wire::splitmix;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::cloud::{Network, UP, Visit};
use crate::support::namespace::{inside, ip};
use crate::support::{reserve_processors, wait};

const ENTRANCES: [&str; 4] = ["203.0.113.1", "203.0.113.2", "[2001:db8:1::2]", "[2001:db8:2::2]"];
/// Longer than the detection of a failed gateway, and than a member's lease.
const DURATION: Duration = Duration::from_secs(4);
/// Longer than the time for which a switch may not have saved a new flow.
const UNSAVED_FOR: Duration = Duration::from_millis(2500);

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    /// The machine loses its network.
    Cut(&'static str),
    /// The agent of a machine has to start a daemon again.
    Kill {
        machine: &'static str,
        daemon: &'static str,
    },
    Pause {
        machine: &'static str,
        daemon: &'static str,
    },
    Drain(&'static str),
}

use Disturbance::*;

const DISTURBANCES: [Disturbance; 10] = [
    Cut("server"),
    Kill { machine: "berlin", daemon: "switch" },
    Kill { machine: "server", daemon: "member" },
    Cut("berlin"),
    Cut("paris"),
    Kill { machine: "paris", daemon: "controller" },
    Pause { machine: "paris", daemon: "switch" },
    Pause { machine: "berlin", daemon: "controller" },
    Pause { machine: "server", daemon: "member" },
    Drain("paris"),
];

/// Sends a signal to the children of a machine's agent that run a subcommand.
fn signal(net: &mut Network, machine: &str, daemon: &str, signal: Signal) {
    let agent = net.process(machine).pid();
    let mut found = 0;
    for task in fs::read_dir(format!("/proc/{agent}/task")).unwrap().flatten() {
        for child in fs::read_to_string(task.path().join("children")).unwrap_or_default().split_whitespace() {
            let command = fs::read_to_string(format!("/proc/{child}/cmdline")).unwrap_or_default();
            if command.split('\0').nth(1) == Some(daemon) {
                kill_process(Pid::from_raw(child.parse().unwrap()).unwrap(), signal).unwrap();
                found += 1;
            }
        }
    }
    assert!(found > 0, "{machine} runs no {daemon}");
}

fn begin(net: &mut Network, disturbance: Disturbance) {
    match disturbance {
        Cut(machine) => drop(ip(&format!("link set {machine} nomaster"))),
        Kill { machine, daemon } => signal(net, machine, daemon, Signal::KILL),
        Pause { machine, daemon } => signal(net, machine, daemon, Signal::STOP),
        Drain(gateway) => drop(net.run(gateway, &format!("gateway drain {gateway}"))),
    }
}

fn end(net: &mut Network, disturbance: Disturbance) {
    match disturbance {
        Cut(machine) => drop(ip(&format!("link set {machine} master internet"))),
        Kill { .. } => {}
        Pause { machine, daemon } => signal(net, machine, daemon, Signal::CONT),
        Drain(gateway) => drop(net.run(gateway, &format!("gateway undrain {gateway}"))),
    }
}

/// The long tier takes all disturbances, in the order of `DMUX_TEST_SEED`.
#[test]
#[ignore = "long, needs nft"]
fn connections_survive_disturbances_of_joined_machines() {
    let _processors = reserve_processors();
    inside(|| {
        let mut net = Network::new("berlin paris", "server");
        net.start("berlin", UP);
        net.join("paris", "site");
        net.serve_tcp("server", "[::]:80");
        net.join("server", "member --group 80/tcp");
        let token = net.run("berlin", "invite member --group 81/tcp");
        net.start("server", &format!("join --port 80 {token}"));

        let mut visits = Vec::new();
        for entrance in ENTRANCES {
            for port in [80, 81] {
                let to = format!("{entrance}:{port}");
                visits.push((wait(&to, || Visit::from_here(&to)), to));
            }
        }
        std::thread::sleep(UNSAVED_FOR);

        let mut seed = std::env::var("DMUX_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
        let mut cases = DISTURBANCES[..size(3, DISTURBANCES.len())].to_vec();
        cases.sort_by_cached_key(|_| splitmix::next(&mut seed));
        for disturbance in cases {
            begin(&mut net, disturbance);
            std::thread::sleep(DURATION / 2);
            visits.iter().for_each(|(visit, _)| visit.send_byte());
            std::thread::sleep(DURATION / 2);
            end(&mut net, disturbance);

            for (visit, to) in &mut visits {
                assert!(visit.has_echo(), "{disturbance:?} ends the connection to {to}, seen as {}", visit.seen_as);
                visit.exchange();
            }
            net.shows("berlin", "status", "all is well");
        }
    });
}
