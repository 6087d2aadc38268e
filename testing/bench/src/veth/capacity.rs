//! The highest rate of a switch over veth: by AF_PACKET and by AF_XDP, with one and two workers. The gateway is beside
//! BMv2, the router beside Open vSwitch.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use dmux_lab::Process;
use dmux_lab::wait::until;
use dmux_softswitch::ports::{Device, cable};
use tokio::runtime::Runtime;

use super::bench::{Bench, Cables, FLOWS, Forwarder, exchanges, long};
use super::ovs::{self, Ovs};
use super::{Subject, as_child, in_child, repetitions};
use crate::Options;
use crate::gateway::Pipeline;
use crate::generator::Rate;
use crate::process::testbed;
use crate::search::Trial;
use crate::switches::{Kind, Switch};
use crate::table::{Better, Cell, Row, Section, number};

const SIZES: [usize; 2] = [64, 1400];
/// Time of a flood before it is measured, in which caches fill.
const WARM_UP: Duration = Duration::from_millis(300);
/// Rate of a second trial, as a multiple of what a flood delivers.
const PACED_SURPLUS: f64 = 2.0;
const READY_WITHIN: Duration = Duration::from_secs(10);
/// The output of [`forward`] once its ports are open.
const FORWARDING: &str = "forwarding";

/// A switch with its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contender {
    Dmux {
        has_xdp: bool,
        workers: u8,
    },
    /// The AF_XDP ports of dmux without a pipeline: the limit of any program.
    NoProgram,
    /// One worker and the kernel path, which the others lack.
    Kernel,
    Bmv2,
    Ovs {
        has_xdp: bool,
    },
}

const PACKET: Contender = Contender::Dmux { has_xdp: false, workers: 1 };
const XDP: Contender = Contender::Dmux { has_xdp: true, workers: 1 };

/// The rows for each size: name, dmux and the peer.
fn pairs(subject: Subject) -> Vec<(&'static str, Contender, Contender)> {
    match subject {
        Subject::Gateway => vec![
            ("kernel path, beside the worker", Contender::Kernel, PACKET),
            ("AF_XDP", XDP, Contender::Bmv2),
            ("AF_PACKET", PACKET, Contender::Bmv2),
            ("AF_PACKET, 2 workers", Contender::Dmux { has_xdp: false, workers: 2 }, Contender::Bmv2),
        ],
        Subject::Router => vec![
            ("AF_XDP, beside no program", XDP, Contender::NoProgram),
            ("AF_PACKET", PACKET, Contender::Ovs { has_xdp: false }),
            ("AF_XDP in both", XDP, Contender::Ovs { has_xdp: true }),
        ],
    }
}

pub fn title(subject: Subject) -> &'static str {
    match subject {
        Subject::Gateway => "highest rate over veth, gateway",
        Subject::Router => "highest rate over veth, router",
    }
}

/// Measures the section.
pub fn measure(options: &Options, subject: Subject, pipeline: &Path) -> Result<Section> {
    in_child("capacity", options, subject, pipeline)
}

/// Entry point of the child process: prints the section, or fails with the reason.
pub fn run(subject: Subject, pipeline: &Path, quick: bool) -> Result<()> {
    as_child(|| measure_here(subject, &Pipeline::load(pipeline)?, quick))
}

/// Entry point of the child process of [`Contender::NoProgram`].
pub fn forward(from: &str, to: &str) -> Result<()> {
    let [from, to] = [from, to].map(|name| Device::Interface(format!("xdp:{name}")));
    match cable::forward(&from, &to, || eprintln!("{FORWARDING}"))? {}
}

impl Forwarder for Process {
    fn title(&self) -> String {
        "the forwarder without a program".to_owned()
    }

    fn process(&mut self) -> &mut Process {
        self
    }
}

impl Contender {
    /// Starts it on the veth pairs with the number `n`.
    fn start(
        self,
        n: usize,
        subject: Subject,
        pipeline: &Pipeline,
        runtime: &Runtime,
        dir: &Path,
    ) -> Result<Bench<dyn Forwarder>> {
        let cables = Cables::create(n)?;
        let p4 = |kind, options: &[&str], prefix| -> Result<Box<dyn Forwarder>> {
            let switch =
                runtime.block_on(Switch::start_with(kind, options, &cables.ports(prefix), pipeline, &testbed(dir)?))?;
            runtime.block_on(switch.install(&subject.entries(pipeline)?))?;
            Ok(Box::new(switch))
        };
        let switch = match self {
            Self::Dmux { has_xdp, workers } => p4(
                Kind::Dmux,
                &["--no-kernel-path", "--workers", &workers.to_string()],
                if has_xdp { "xdp:" } else { "packet:" },
            )?,
            Self::NoProgram => {
                let mut command = Command::new(std::env::current_exe()?);
                command.args(["internal", "forward"]).args(cables.ports("").map(|(_, name)| name));
                let process = Process::spawn(dir, "forwarder", &command)?;
                until(READY_WITHIN, "the forwarder runs", || process.log().contains(FORWARDING).then_some(()))?;
                Box::new(process)
            }
            Self::Kernel => p4(Kind::Dmux, &["--workers", "1"], "")?,
            Self::Bmv2 => p4(Kind::Bmv2, &[], "")?,
            Self::Ovs { has_xdp } => Box::new(Ovs::start(if has_xdp { "afxdp" } else { "system" }, &cables, dir)?),
        };
        Bench::new(switch, cables)
    }
}

/// The trial that delivers most.
fn best_trial(
    bench: &mut Bench<dyn Forwarder>,
    contender: Contender,
    subject: Subject,
    bytes: usize,
    quick: bool,
) -> Result<Trial> {
    let mut exchanges = exchanges(subject, bytes)?;
    if contender == Contender::NoProgram {
        exchanges.iter_mut().for_each(|exchange| exchange.expected = Some(exchange.sent.clone()));
    }
    let frames: Vec<_> = exchanges.iter().map(|exchange| exchange.sent.clone()).collect();
    bench.verify(&exchanges)?;
    bench.trial(&frames, Rate::Flood, WARM_UP)?;
    let flood = bench.trial(&frames, Rate::Flood, long(quick))?;
    let mut best = flood;
    if flood.delivered * PACED_SURPLUS < flood.offered {
        // A switch with several threads may deliver more if the generator leaves it more of the processors.
        let paced = bench.trial(&frames, Rate::Paced(flood.delivered * PACED_SURPLUS), long(quick))?;
        best = if paced.delivered > flood.delivered { paced } else { flood };
    }
    bench.verify(&exchanges)?;
    Ok(best)
}

/// The trials of a contender for each repetition and size, or the reason why it has none.
type Trials = Result<Vec<Vec<Trial>>, String>;

fn measure_here(subject: Subject, pipeline: &Pipeline, quick: bool) -> Result<Section> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let contenders = pairs(subject).into_iter().flat_map(|(_, ours, peer)| [ours, peer]);
    let mut results: BTreeMap<Contender, Trials> = contenders.map(|contender| (contender, Ok(Vec::new()))).collect();
    let mut started = 0;
    for _ in 0..repetitions(quick) {
        for (contender, result) in &mut results {
            let Ok(trials) = result else { continue };
            started += 1;
            let measure = || -> Result<Vec<Trial>> {
                let dir = tempfile::tempdir()?;
                let mut bench = contender.start(started, subject, pipeline, &runtime, dir.path())?;
                SIZES.iter().map(|bytes| best_trial(&mut bench, *contender, subject, *bytes, quick)).collect()
            };
            match measure() {
                Ok(new) => trials.push(new),
                Err(error) => *result = Err(format!("{error:#}")),
            }
        }
    }
    let peer = if subject == Subject::Gateway { Kind::Bmv2.title() } else { ovs::title() };
    let mut section = Section::new(title(subject), peer);
    for (size, bytes) in SIZES.into_iter().enumerate() {
        let cell = |contender, figure: fn(&Trial) -> f64| match &results[&contender] {
            Ok(trials) => Cell::samples(trials.iter().map(|sizes| figure(&sizes[size])).collect()),
            Err(why) => Cell::Absent(why.clone()),
        };
        for (name, ours, peer) in pairs(subject) {
            let row = |what: &str, unit, better, figure| Row {
                peer: cell(peer, figure),
                ..Row::alone(format!("{bytes} bytes, {name}{what}"), unit, better, cell(ours, figure))
            };
            section.rows.push(row("", "packets/s", Better::Higher, |trial| trial.delivered));
            section.rows.push(row(": CPU of the machine", "ns/packet", Better::Lower, |trial| trial.cpu_ns));
        }
    }
    let ours = results.iter().filter(|(contender, _)| matches!(contender, Contender::Dmux { .. }));
    let surplus =
        ours.flat_map(|(_, trials)| trials.iter().flatten().flatten()).map(|trial| trial.offered / trial.delivered);
    section.notes.push(note(subject, &surplus.collect::<Vec<_>>(), quick));
    Ok(section)
}

fn note(subject: Subject, surplus: &[f64], quick: bool) -> String {
    let settings = match subject {
        Subject::Gateway => "AF_XDP is in copy mode. Two workers and the generator share the processors.",
        Subject::Router => {
            "Open vSwitch has its user-space datapath, the routes as OpenFlow flows, and AF_PACKET ports, except in \"AF_XDP in both\"."
        }
    };
    format!(
        "Packets of {FLOWS} flows delivered under a flood from a packet socket, or at {} times that rate if it delivers \
         more. dmux was offered {} to {} times what it delivered; near 1, the generator is the limit. {} repetitions of {} \
         s, each with a new process, the switches in turn; frames are checked before and after. {settings}",
        number(PACED_SURPLUS),
        number(surplus.iter().copied().fold(f64::NAN, f64::min)),
        number(surplus.iter().copied().fold(f64::NAN, f64::max)),
        repetitions(quick),
        number(long(quick).as_secs_f64()),
    )
}
