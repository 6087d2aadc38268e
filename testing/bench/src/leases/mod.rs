//! TCP, pings and a video on a metalink, beside a tunnel behind `tc tbf` of the same rate, and behind CAKE if the kernel
//! has it.
//!
//! ```text
//!   plan ── rounds of trials ──▶ a new host each, in the network ──▶ tcp, pings, video ──▶ rows ──▶ tables
//! ```

mod delay;
mod host;
mod network;
mod pings;
mod plan;
mod rows;
mod tables;
mod tcp;
mod video;

use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use dmux_lab::namespace::{self, Privileges};
use dmux_lab::wait::until;
use dmux_lab::{BMV2, on_path};

use self::host::Host;
use self::network::Network;
use self::pings::Pinger;
pub use self::plan::Switch;
use self::plan::{Limiter, Load, Qdisc, Timing, Trial};
use self::rows::Outcome;
pub use self::tables::tables;
use crate::Options;
use crate::table::{Better, Cell, Row, Section};

pub const TITLE: &str = "metalinks beside queueing disciplines";
/// Timeout for a new client to reach its server.
const CONNECTED_WITHIN: Duration = Duration::from_secs(20);
const QUICK: Timing = Timing { warm_up: Duration::from_millis(500), measured: Duration::from_secs(1) };

/// Measures the section, with a child process for each switch.
pub fn measure(options: &Options, dir: &Path) -> Section {
    let mut section = Section::new(TITLE, "tc");
    for switch in Switch::ALL {
        match measure_in_child(options, switch, dir) {
            Ok(rows) => section.rows.extend(rows),
            Err(error) => {
                let why = Cell::Absent(format!("{error:#}"));
                section.rows.push(Row::alone(format!("{switch}: all figures"), "", Better::Higher, why));
            }
        }
    }

    section.notes.push(
        "Each figure is from one run of a new host with `dmux client`, without encryption. The server is on the protocol \
         router's machine, and the time in a row's name is the round trip that its link adds. The peer is a client in a \
         tunnel through the same gateway, behind a bridge with the queueing discipline in both directions. tbf has a \
         bucket of 10 ms and a queue of 150 ms, and at least 2 and 10 frames. CAKE has its defaults, and is measured if \
         the kernel has it."
            .to_owned(),
    );
    section
}

fn measure_in_child(options: &Options, switch: Switch, dir: &Path) -> Result<Vec<Row>> {
    ensure!(switch != Switch::Bmv2 || on_path(BMV2).is_some(), "{BMV2} is not on PATH");
    let value = switch.to_possible_value().context("the switch has no name")?;
    let name = value.get_name();

    let mut command = namespace::reexecute(Privileges::highest())?;
    command.args(["internal", "leases", name, "--pipeline"]).arg(&options.pipeline);
    command.arg("--dir").arg(dir.join(format!("leases-{name}")));
    if options.quick {
        command.arg("--quick");
    }

    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "the network has failed; the error is printed above");
    serde_json::from_slice(&output.stdout).context("the child's answer")
}

/// Measures one switch inside a network namespace, and prints its rows.
pub fn run(switch: Switch, pipeline: &Path, dir: &Path, quick: bool) -> Result<()> {
    let mut network = Network::start(switch, pipeline, dir)?;
    let mut limiters = vec![Limiter::Metalink, Limiter::Qdisc(Qdisc::Tbf)];
    if host::has_cake()? {
        limiters.push(Limiter::Qdisc(Qdisc::Cake));
    }

    let mut host_numbers = 1..u8::MAX - 1;
    let mut outcomes = Vec::new();
    for round in switch.rounds(&limiters) {
        let mut hosts = Vec::new();
        for trial in round.trials {
            let number = host_numbers.next().context("there are more trials than addresses")?;
            hosts.push((trial, Host::start(&network, number, trial)?));
        }

        let timing = if quick { QUICK } else { round.timing };
        outcomes.extend(side_by_side(&network, &mut hosts, timing));
        network.processes.check()?;
    }

    println!("{}", serde_json::to_string(&rows::rows(&outcomes))?);
    Ok(())
}

fn side_by_side(network: &Network, hosts: &mut [(Trial, Host)], timing: Timing) -> Vec<(Trial, Result<Outcome>)> {
    // In turn and before all streams, because the hosts' pings together would fill BMv2's input queue.
    let idle_times: Vec<_> = hosts.iter().map(|(trial, host)| idle_round_trip(network, host, *trial)).collect();

    thread::scope(|scope| {
        let mut running = Vec::new();
        for ((trial, host), idle) in hosts.iter_mut().zip(idle_times) {
            let trial = *trial;
            running.push((trial, scope.spawn(move || run_trial(network, host, trial, timing, idle?))));
        }

        let mut outcomes = Vec::new();
        for (trial, thread) in running {
            outcomes.push((trial, thread.join().unwrap_or_else(|_| Err(anyhow!("the trial panicked")))));
        }
        outcomes
    })
}

/// Waits until a new host reaches its server. Returns the round-trip time, ms.
fn idle_round_trip(network: &Network, host: &Host, trial: Trial) -> Result<f64> {
    let server = network.server(trial.case.distance);
    let ping = || Pinger::open(&host.machine, server.address).ok()?.idle_round_trip().ok();
    until(CONNECTED_WITHIN, "the server answers a ping", ping).map_err(|timeout| {
        let log = host.client.log();
        anyhow!("{timeout}; the client's last line: {}", log.lines().last().unwrap_or_default())
    })
}

fn run_trial(network: &Network, host: &mut Host, trial: Trial, timing: Timing, idle: f64) -> Result<Outcome> {
    let server = network.server(trial.case.distance);
    let outcome = match trial.case.load {
        Load::Tcp(stream) => Outcome::Tcp(tcp::measure(&host.machine, server, stream, timing, idle)?),
        Load::Video => Outcome::Video { lost_percent: video::measure(&host.machine, server, timing.measured)? },
    };
    host.client.check()?;
    Ok(outcome)
}

/// Whether a socket's call has only run out of time.
fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}
