//! Real servers behind anycast groups, beside the kernel's NAT (nftables) and beside the servers themselves.
//!
//! | module | content |
//! | --- | --- |
//! | `network` | client, servers, gateways and the kernel that translates |
//! | `forwarder` | the limit of any switch on AF_PACKET |
//! | `web` | short connections and downloads: nginx, `ab` |
//! | `dns`, `questions` | DNS: Knot DNS, and a load generator that checks each answer |

mod dns;
mod forwarder;
mod network;
mod questions;
pub(crate) mod web;

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use dmux_lab::namespace::{self, Privileges};
use dmux_lab::on_path;
use serde::{Deserialize, Serialize};

use self::network::{Network, Via};
use crate::Options;
use crate::table::{Better, Cell, Row, Section, number};

pub const TITLE: &str = "services behind anycast groups";
const QUICK_SECONDS: f64 = 3.0;
/// Turns of each path. They are short and equal, because the speed of a shared machine drifts within minutes.
const TURNS: usize = 5;

/// Duration of the measurements.
#[derive(Debug, Clone, Copy)]
struct Plan {
    quick: bool,
    /// Time for short connections on each path.
    minutes: f64,
}

impl Plan {
    fn repetitions(self, full: usize) -> usize {
        if self.quick { 1 } else { full }
    }

    fn turn_seconds(self) -> u64 {
        let full = self.minutes * 60.0 / TURNS as f64;
        if self.quick { full.min(QUICK_SECONDS) as u64 } else { full as u64 }.max(1)
    }
}

/// Prefix of the names of quantities that only dmux has.
const CPU_TIME: &str = "CPU time";

/// Name of a measured quantity, its unit, and the better direction.
type Quantity = (&'static str, &'static str, Better);

/// Results of a job, and of all: the output of the measuring child process.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Measured {
    rows: Vec<Row>,
    notes: Vec<String>,
}

type Job = fn(&mut Network, Plan) -> Result<Measured>;

/// Figures of each repetition, or the reason why there are none.
type Samples<const N: usize> = Result<Vec<[f64; N]>, String>;

/// Measures the section in a child process, inside a network namespace.
pub fn measure(options: &Options, dir: &Path) -> Result<Section> {
    // A user namespace would deny the switches the socket buffers that they get under their systemd unit.
    let mut command = namespace::reexecute(Privileges::highest())?;
    command.args(["internal", "services", "--pipeline"]).arg(&options.pipeline).arg("--dir").arg(dir.join("services"));
    command.args(["--minutes", &options.service_minutes.to_string()]);
    if options.quick {
        command.arg("--quick");
    }
    let output = command.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    let Measured { rows, notes } = serde_json::from_slice(&output.stdout).context("the child's answer")?;
    let mut section = Section::new(TITLE, ["nft", "haproxy"].map(crate::process::version_on_path).join(", "));
    (section.rows, section.notes) = (rows, notes);
    Ok(section)
}

/// Entry point of the child process: prints [`Measured`].
pub fn run(pipeline: &Path, dir: &Path, minutes: f64, quick: bool) -> Result<()> {
    // Servers get their files by absolute paths.
    let dir = std::path::absolute(dir)?;
    let mut network = Network::start(pipeline, &dir)?;
    let plan = Plan { quick, minutes };
    let mut measured = Measured { rows: Vec::new(), notes: notes(plan) };
    let jobs: [(&str, Job); 6] = [
        ("short connections", web::connections),
        ("requests in turn", web::round_trips),
        ("downloads", web::downloads),
        ("one TCP stream", web::stream),
        ("short connections, server at another gateway", web::remote_connections),
        ("DNS", dns::measure),
    ];
    for (name, job) in jobs {
        match job(&mut network, plan) {
            Ok(Measured { rows, notes }) => {
                measured.rows.extend(rows);
                measured.notes.extend(notes);
            }
            Err(error) => {
                let why = Cell::Absent(format!("{error:#}"));
                measured.rows.push(Row::alone(name, "", Better::Higher, why));
            }
        }
    }
    println!("{}", serde_json::to_string(&measured)?);
    Ok(())
}

/// Measures the same on each path in turn, and makes a row of each quantity. Another row compares the first quantity
/// with that of the server itself.
fn compare<const N: usize>(
    network: &mut Network,
    name: &str,
    paths: &[Via],
    repetitions: usize,
    quantities: [Quantity; N],
    run: impl Fn(&Network, Via) -> Result<[f64; N]>,
) -> Measured {
    let mut results: Vec<(Via, Samples<N>)> = paths.iter().map(|&via| (via, Ok(Vec::new()))).collect();
    for _ in 0..repetitions {
        for (via, samples) in &mut results {
            if let Ok(found) = samples {
                match network.check(*via).and_then(|()| run(network, *via)) {
                    Ok(figures) => found.push(figures),
                    Err(error) => *samples = Err(format!("{error:#}")),
                }
            }
        }
    }
    summarise(name, quantities, &results)
}

fn summarise<const N: usize>(name: &str, quantities: [Quantity; N], results: &[(Via, Samples<N>)]) -> Measured {
    let samples = |via| results.iter().find(|(path, _)| *path == via).map(|(_, samples)| samples);
    let cell = |via, figure: &dyn Fn(usize, &[f64; N]) -> f64| match samples(via) {
        None => Cell::None,
        Some(Err(why)) => Cell::Absent(why.clone()),
        Some(Ok(found)) => Cell::samples(found.iter().enumerate().map(|(n, figures)| figure(n, figures)).collect()),
    };
    let mut measured = Measured::default();
    for (index, (what, unit, better)) in quantities.into_iter().enumerate() {
        let figure = |_: usize, figures: &[f64; N]| figures[index];
        // The kernel's CPU time cannot be attributed.
        let peer = if what.starts_with(CPU_TIME) { Cell::None } else { cell(Via::Kernel, &figure) };
        let (what, ours) = (format!("{name}: {what}"), cell(Via::Group, &figure));
        let relative_to = format!("{what}, relative to the server itself");
        measured.rows.push(Row { what, unit: unit.to_owned(), better, ours, peer });
        for (via, other) in [(Via::Forwarders, "no program"), (Via::Haproxy, "HAProxy")] {
            if index == 0 && samples(via).is_some() {
                let row = Row::alone(format!("{other}, {name}"), unit, better, cell(Via::Group, &figure));
                measured.rows.push(Row { peer: cell(via, &figure), ..row });
            }
        }
        if let (0, Some(Ok(direct))) = (index, samples(Via::Direct)) {
            let relative = |n: usize, figures: &[f64; N]| direct.get(n).map_or(f64::NAN, |own| figures[0] / own[0]);
            let (ours, peer) = (cell(Via::Group, &relative), cell(Via::Kernel, &relative));
            measured.rows.push(Row { what: relative_to, unit: "×".to_owned(), better, ours, peer });
            let own: Vec<_> = direct.iter().map(|figures| number(figures[0])).collect();
            measured.notes.push(format!("The server itself, {name}: {} {unit}.", own.join(", ")));
        }
    }
    measured
}

/// Fails if a program is missing.
pub(crate) fn ensure_installed(programs: &[&str]) -> Result<()> {
    match programs.iter().find(|program| on_path(program).is_none()) {
        Some(missing) => bail!("no `{missing}` on PATH"),
        None => Ok(()),
    }
}

fn notes(plan: Plan) -> Vec<String> {
    let congestion_control = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control").unwrap_or_default();
    vec![
        format!(
            "Client, servers, two gateways (`dmux switch`, `dmux controller`) and a kernel with nftables in network \
             namespaces, connected by veth pairs with default offloads; all share the processors. Each server is the \
             only member of its group, with health checks as by default. Both sides translate both addresses. The \
             paths are measured in turn: group, nftables, and the server itself. TCP congestion control: {}.",
            congestion_control.trim(),
        ),
        format!(
            "Short connections: `ab -c 50` and nginx with one process, a new TCP connection for each request of 6 \
             bytes, {} turns of {} s. To a server at another gateway: through two switches, but one hop with \
             nftables. Failed: `ab` counts refused and reset connections.",
            plan.repetitions(TURNS),
            plan.turn_seconds(),
        ),
        format!(
            "DNS: {} clients with {} programs each, which have {} open questions and use a new port after {}, and Knot \
             DNS with one thread. {} questions in all repetitions, each with its own name. An answer counts if it \
             repeats the program's question, and a question is lost after 5 s.",
            network::CLIENTS,
            dns::PROGRAMS,
            questions::WINDOW,
            questions::PER_PORT,
            number(dns::questions(plan) as f64),
        ),
        "The time of 100 downloads is that of the last one (`ab -c 100 -n 100`).".to_owned(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUANTITIES: [Quantity; 2] = [("requests", "1/s", Better::Higher), ("CPU time", "µs", Better::Lower)];

    #[test]
    fn the_first_quantity_is_compared_with_the_server_itself_in_the_same_repetition() {
        let results = [
            (Via::Group, Ok(vec![[50.0, 7.0], [90.0, 8.0]])),
            (Via::Kernel, Err("no nft".to_owned())),
            (Via::Direct, Ok(vec![[100.0, 0.0], [300.0, 0.0]])),
        ];
        let Measured { rows, notes } = summarise("web", QUANTITIES, &results);
        assert_eq!(rows.len(), 3);
        assert_eq!((&rows[0].what[..], &rows[0].ours), ("web: requests", &Cell::samples(vec![50.0, 90.0])));
        assert_eq!(rows[0].peer, Cell::Absent("no nft".to_owned()));
        assert_eq!(rows[1].what, "web: requests, relative to the server itself");
        assert_eq!(rows[1].ours, Cell::samples(vec![0.5, 0.3]));
        assert_eq!((&rows[2].ours, &rows[2].peer), (&Cell::samples(vec![7.0, 8.0]), &Cell::None));
        assert_eq!(notes, ["The server itself, web: 100, 300 1/s."]);
    }

    #[test]
    fn a_quick_run_is_short_and_not_repeated() {
        let (quick, full) = (Plan { quick: true, minutes: 5.0 }, Plan { quick: false, minutes: 5.0 });
        assert_eq!((quick.turn_seconds(), quick.repetitions(3)), (3, 1));
        assert_eq!((full.turn_seconds(), full.repetitions(3)), (60, 3));
    }
}
