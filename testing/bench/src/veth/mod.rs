//! Packets per second over veth: dmux and BMv2 with the same program, entries and frames.
//!
//! ```text
//!   dmux-bench ── `dmux-bench internal veth` in a network namespace
//!                    generator ─▶ g0 ═ s0 ─▶ switch ─▶ s1 ═ k0   counted by the kernel
//!                                            (two veth pairs per switch; the other switch is stopped)
//! ```
//!
//! The sink is the interface's counter, which needs no CPU time. Before and after each measurement, the output is
//! compared byte by byte. Frames have valid checksums, so the kernel's offloads have no effect.

mod bench;
pub mod capacity;
mod ovs;

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use dmux_lab::namespace::{self, Privileges};
use dmux_p4rt::p4::v1::TableEntry;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::bench::{Bench, CHECKED_FRAMES, Cables, FLOWS};
pub use self::bench::{drain, long, trial_of};
use crate::Options;
use crate::churn::{self, WriteLoad};
use crate::gateway::{Exchange, ForwardingPath, Pipeline, entries, exchange};
use crate::router;
use crate::search::{SearchResult, TOLERATED_LOSS};
use crate::switches::{Kind, Switch};
use crate::table::{Better, Cell, Figure, Row, Section, number};

const SIZES: [usize; 2] = [64, 1400];
/// Size of the frames during table writes; one of [`SIZES`].
const CHURN_BYTES: usize = 64;

/// The measured program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Subject {
    /// The gateway's forward path.
    Gateway,
    /// The plain IPv4 router.
    Router,
}

impl Subject {
    fn title(self) -> &'static str {
        match self {
            Self::Gateway => "packets over veth, gateway",
            Self::Router => "packets over veth, router",
        }
    }

    fn entries(self, pipeline: &Pipeline) -> Result<Vec<TableEntry>> {
        match self {
            Self::Gateway => entries(),
            Self::Router => router::entries(&pipeline.info, router::ROUTES),
        }
    }

    fn exchange(self, flow: u32, bytes: usize) -> Result<Exchange> {
        match self {
            Self::Gateway => exchange(ForwardingPath::Named, flow, bytes),
            Self::Router => router::exchange(router::ROUTES, flow, bytes),
        }
    }
}

/// Output of the measuring child process.
#[derive(Debug, Serialize, Deserialize)]
struct Measured {
    /// By frame size: dmux and BMv2.
    sizes: Vec<(usize, [Side; 2])>,
    /// For the gateway: dmux and BMv2.
    churn: Option<[Result<WriteLoad, String>; 2]>,
    entries: usize,
}

/// Result of one switch at one size.
#[derive(Debug, Serialize, Deserialize)]
enum Side {
    Absent(String),
    Found { pps: Vec<f64>, cpu_ns: Vec<f64>, flood: Vec<f64>, sender_limited: bool },
}

/// Measures the section.
pub fn measure(options: &Options, subject: Subject, pipeline: &Path) -> Result<Section> {
    Ok(section(subject, &in_child("veth", options, subject, pipeline)?, options.quick))
}

/// Runs an internal command in a child process, because entering a namespace affects the whole process.
fn in_child<T: DeserializeOwned>(name: &str, options: &Options, subject: Subject, pipeline: &Path) -> Result<T> {
    let own = std::env::current_exe().context("cannot find the path of this program")?;
    let mut command = Command::new(own);
    command.args(["internal", name, "--pipeline"]).arg(pipeline);
    if subject == Subject::Router {
        command.args(["--subject", "router"]);
    }
    if options.quick {
        command.arg("--quick");
    }
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stdout).trim());
    }
    serde_json::from_slice(&output.stdout).context("the child's answer")
}

fn section(subject: Subject, measured: &Measured, quick: bool) -> Section {
    let mut section = Section::new(subject.title(), Kind::Bmv2.title());
    let mut limited = Vec::new();
    for (bytes, sides) in &measured.sizes {
        let cell = |side: &Side, what: fn(&Side) -> Vec<f64>| match side {
            Side::Absent(why) => Cell::Absent(why.clone()),
            found => match what(found) {
                none if none.is_empty() => Cell::Absent("none: every rate loses more".to_owned()),
                samples => Cell::samples(samples),
            },
        };
        let lossless = format!("loss < {} %", TOLERATED_LOSS * 100.0);
        let figures: [Figure<'_, Side, Vec<f64>>; 3] = [
            (&lossless, "packets/s", Better::Higher, Side::pps),
            ("under a flood", "packets/s", Better::Higher, Side::flood),
            ("CPU of the machine", "ns/packet", Better::Lower, Side::cpu_ns),
        ];
        for (what, unit, better, figure) in figures {
            let [ours, peer] = [cell(&sides[0], figure), cell(&sides[1], figure)];
            let what = format!("{bytes} bytes, {what}");
            section.rows.push(Row { what, unit: unit.to_owned(), better, ours, peer });
        }
        if matches!(sides[0], Side::Found { sender_limited: true, .. }) {
            limited.push(bytes.to_string());
        }
    }
    if let Some(churn) = &measured.churn {
        let figures: [Figure<'_, WriteLoad, f64>; 3] = [
            ("frames lost", "of a million", Better::Lower, WriteLoad::lost_of_a_million),
            ("frames sent", "packets/s", Better::Higher, |c| c.rate),
            ("entries written", "entries/s", Better::Higher, |c| c.writes),
        ];
        for (what, unit, better, figure) in figures {
            let [ours, peer] = churn.each_ref().map(|c| match c {
                Ok(churn) => Cell::samples(vec![figure(churn)]),
                Err(why) => Cell::Absent(why.clone()),
            });
            let what =
                format!("{CHURN_BYTES} bytes, while {} entries are written: {what}", number(WriteLoad::WRITTEN.into()));
            section.rows.push(Row { what, unit: unit.to_owned(), better, ours, peer });
        }
        section.notes.push(format!(
            "While entries are written: half are inserts, then all are deleted, in batches of 100. Frames arrive at {} \
             % of the rate found for that switch just before. Generator, P4Runtime client and server share the \
             processors with it.",
            churn::RATE_SHARE * 100.0
        ));
    }
    section.notes.push(format!(
        "{} entries on both switches; {FLOWS} flows, each to a different router or prefix. Sizes are without the frame \
         check sequence; frames leave the gateway 8 bytes longer. {CHECKED_FRAMES} frames of each size are checked \
         byte by byte.",
        measured.entries
    ));
    section.notes.push(format!(
        "{} repetitions, the switches in turn, the other one stopped. A rate counts when a trial of {} s loses less \
         than {} % (bisection). CPU is that of the whole machine, with the generator, at that rate, or under \
         the flood where no rate counts.",
        repetitions(quick),
        number(long(quick).as_secs_f64()),
        TOLERATED_LOSS * 100.0
    ));
    if !limited.is_empty() {
        section.notes.push(format!(
            "At {} bytes one core could not send more, and `dmux switch` lost nothing: its limit is higher.",
            limited.join(" and ")
        ));
    }
    section
}

impl Side {
    fn of(found: Vec<SearchResult>) -> Self {
        let of = |f: fn(&SearchResult) -> f64| found.iter().map(f).collect();
        Self::Found {
            pps: found.iter().filter_map(|f| f.at).map(|at| at.delivered).collect(),
            cpu_ns: of(SearchResult::cpu_ns),
            flood: of(|f| f.flood.delivered),
            sender_limited: found.iter().any(|f| f.sender_limited),
        }
    }

    fn pps(&self) -> Vec<f64> {
        if let Self::Found { pps, .. } = self { pps.clone() } else { Vec::new() }
    }

    fn flood(&self) -> Vec<f64> {
        if let Self::Found { flood, .. } = self { flood.clone() } else { Vec::new() }
    }

    fn cpu_ns(&self) -> Vec<f64> {
        if let Self::Found { cpu_ns, .. } = self { cpu_ns.clone() } else { Vec::new() }
    }
}

const fn repetitions(quick: bool) -> usize {
    if quick { 1 } else { 3 }
}

/// Entry point of the child process: prints [`Measured`], or fails with the reason.
pub fn run(subject: Subject, pipeline: &Path, quick: bool) -> Result<()> {
    as_child(|| measure_here(subject, &Pipeline::load(pipeline)?, quick))
}

/// Measures in a network namespace, and prints the result for [`in_child`].
fn as_child<T: Serialize>(measure: impl FnOnce() -> Result<T>) -> Result<()> {
    match namespace::enter(Privileges::highest()).map_err(Into::into).and_then(|()| measure()) {
        Ok(measured) => println!("{}", serde_json::to_string(&measured)?),
        Err(error) => {
            println!("{error:#}");
            std::process::exit(1);
        }
    }
    Ok(())
}

fn measure_here(subject: Subject, pipeline: &Pipeline, quick: bool) -> Result<Measured> {
    let dir = tempfile::tempdir()?;
    let entries = subject.entries(pipeline)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let mut sides = Vec::new();
    for (n, kind) in [Kind::Dmux, Kind::Bmv2].into_iter().enumerate() {
        let side = match kind.program() {
            Err(why) => Err(why.to_string()),
            Ok(_) => {
                eprintln!("{}: installing {} entries", kind.title(), entries.len());
                let cables = Cables::create(n)?;
                let switch = runtime.block_on(Switch::start(kind, &cables.ports(""), pipeline, dir.path()))?;
                runtime.block_on(switch.install(&entries))?;
                let mut bench = Bench::new(Box::new(switch), cables)?;
                bench.pause()?;
                Ok(bench)
            }
        };
        sides.push(side);
    }

    let mut sizes = Vec::new();
    for bytes in SIZES {
        let mut found = [Vec::new(), Vec::new()];
        for _ in 0..repetitions(quick) {
            for (found, side) in found.iter_mut().zip(&mut sides) {
                if let Ok(bench) = side {
                    bench.resume()?;
                    found.push(bench.rate(subject, bytes, quick)?);
                    bench.pause()?;
                }
            }
        }
        let [ours, theirs] = found;
        let side = |n: usize, found| match &sides[n] {
            Ok(_) => Side::of(found),
            Err(why) => Side::Absent(why.clone()),
        };
        sizes.push((bytes, [side(0, ours), side(1, theirs)]));
    }
    let mut churn = None;
    if subject == Subject::Gateway {
        let mut measured = [const { None }; 2];
        for (n, (side, measured)) in sides.iter_mut().zip(&mut measured).enumerate() {
            let rate =
                sizes.iter().find(|(bytes, _)| *bytes == CHURN_BYTES).and_then(|(_, s)| s[n].pps().first().copied());
            *measured = Some(match (side, rate) {
                (Err(why), _) => Err(why.clone()),
                (Ok(_), None) => Err("no rate without loss".to_owned()),
                (Ok(bench), Some(rate)) => {
                    bench.resume()?;
                    let churn = bench.churn(&runtime, subject, CHURN_BYTES, rate * churn::RATE_SHARE)?;
                    bench.pause()?;
                    Ok(churn)
                }
            });
        }
        churn = Some(measured.map(|m| m.unwrap_or_else(|| Err("not measured".to_owned()))));
    }
    for bench in sides.iter_mut().flatten() {
        bench.resume()?;
    }
    Ok(Measured { sizes, churn, entries: entries.len() })
}
