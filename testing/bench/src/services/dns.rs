//! A DNS server with many clients. The server is Knot DNS, because it answers more questions a second than `dnsmasq`
//! and NSD.

use std::fs;
use std::net::SocketAddrV4;

use anyhow::{Context, Result, ensure};

use super::network::{CLIENTS, Network, Server, Via};
use super::questions::{self, Outcome, ZONE};
use super::{Measured, Plan, Quantity, compare, ensure_installed};
use crate::table::Better;

const PORT: u16 = 53;
const GROUP_PORT: &str = "53/udp";
const QUESTIONS: u64 = 900_000;
const QUICK_QUESTIONS: u64 = 20_000;
const REPETITIONS: usize = 3;
/// Programs at each client address, which ask at the same time from different ports.
pub const PROGRAMS: u8 = 4;

/// Questions and answers by UDP.
pub fn measure(network: &mut Network, plan: Plan) -> Result<Measured> {
    ensure_installed(&["knotd"])?;
    start(network)?;
    let quantities: [Quantity; 4] = [
        ("questions answered", "1/s", Better::Higher),
        ("questions without an answer", "", Better::Lower),
        ("answers to a wrong client", "", Better::Lower),
        ("CPU time of the switch", "µs/question", Better::Lower),
    ];
    let questions = questions(plan) / plan.repetitions(REPETITIONS) as u64;
    let paths = [Via::Group, Via::Kernel, Via::Direct];
    Ok(compare(network, "DNS", &paths, plan.repetitions(REPETITIONS), quantities, |network, via| {
        let before = network.switch_time()?;
        let Outcome { answered, lost, strayed, took } = ask(network, via, questions)?;
        let switch = (network.switch_time()? - before).as_secs_f64() * 1e6 / questions as f64;
        Ok([answered as f64 / took.as_secs_f64(), lost as f64, strayed as f64, switch])
    }))
}

/// Questions on each path, in all repetitions.
pub fn questions(plan: Plan) -> u64 {
    if plan.quick { QUICK_QUESTIONS } else { QUESTIONS }
}

fn ask(network: &Network, via: Via, questions: u64) -> Result<Outcome> {
    let server = SocketAddrV4::new(Server::Near.address(via), PORT);
    let clients: Vec<_> = (0..CLIENTS * PROGRAMS).map(|n| Network::client_address(via, n % CLIENTS)).collect();
    network.client.run(move || questions::ask(server, &clients, questions))?
}

/// Starts the server with a zone that has every name, and makes it the member of a group.
fn start(network: &mut Network) -> Result<()> {
    let dir = network.testbed.dir.join("knot");
    fs::create_dir_all(&dir)?;
    let zone = std::str::from_utf8(ZONE)?;
    let records = format!(
        "{zone}. 60 SOA ns.{zone}. root.{zone}. 1 60 60 60 60\n{zone}. 60 NS ns.{zone}.\nns.{zone}. 60 A \
         192.0.2.53\n*.{zone}. 60 A 192.0.2.80\n"
    );
    fs::write(dir.join("zone"), records)?;
    let dir = dir.to_str().context("the directory's path is not UTF-8")?;
    let file = format!("{dir}/knot.conf");
    fs::write(&file, configuration(dir, zone))?;
    network.serve(Server::Near, "knotd", &["-c", &file])?;
    let answers = |network: &Network| ask(network, Via::Group, 1).is_ok_and(|outcome| outcome.answered == 1);
    network.join(Server::Near, GROUP_PORT, answers)?;
    if network.check(Via::Kernel).is_ok() {
        ensure!(ask(network, Via::Kernel, 1)?.answered == 1, "the DNS server cannot be reached through nftables");
    }
    Ok(())
}

/// One thread for UDP, so that client, switch and server share the processors evenly.
fn configuration(dir: &str, zone: &str) -> String {
    format!(
        "server:\n  rundir: {dir}\n  listen: 0.0.0.0@{PORT}\n\
         \x20 udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
         database:\n  storage: {dir}\n\
         log:\n  - target: stderr\n    any: warning\n\
         template:\n  - id: default\n    storage: {dir}\n\
         zone:\n  - domain: {zone}\n    file: zone\n    journal-content: none\n"
    )
}
