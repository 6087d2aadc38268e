//! A switch between a generator and a sink, and trials of rates on it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_lab::Process;
use dmux_lab::network::silent_cable;
use rustix::process::Signal;

use super::Subject;
use crate::churn::{self, WriteLoad};
use crate::gateway::{Exchange, PORTS};
use crate::generator::{Generator, Rate, Sink};
use crate::netns;
use crate::process::machine_cpu_time;
use crate::search::{SearchResult, Trial, TrialRequest, search};
use crate::switches::Switch;
use crate::table::number;

/// Number of flows, each to another router or prefix.
pub(super) const FLOWS: u32 = 1024;
/// Number of frames that are compared byte by byte.
pub(super) const CHECKED_FRAMES: u32 = 64;
/// After the last frame, the sink must receive nothing for this long before it is read.
const DRAIN_QUIET: Duration = Duration::from_millis(40);
const DRAIN_AT_MOST: Duration = Duration::from_secs(2);
const DRAIN_POLL: Duration = Duration::from_millis(10);

/// Rate and duration of a trial.
pub fn trial_of(ask: TrialRequest, quick: bool) -> (Rate, Duration) {
    match ask {
        TrialRequest::Flood => (Rate::Flood, short(quick)),
        TrialRequest::Short(rate) => (Rate::Paced(rate), short(quick)),
        TrialRequest::Long(rate) => (Rate::Paced(rate), long(quick)),
    }
}

const fn short(quick: bool) -> Duration {
    Duration::from_millis(if quick { 200 } else { 300 })
}

pub const fn long(quick: bool) -> Duration {
    Duration::from_millis(if quick { 500 } else { 1000 })
}

/// The process of a measured switch.
pub(super) trait Forwarder {
    /// Name and version.
    fn title(&self) -> String;
    fn process(&mut self) -> &mut Process;
}

impl Forwarder for Switch {
    fn title(&self) -> String {
        self.kind.title()
    }

    fn process(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// The interfaces of a switch's two veth pairs.
pub(super) struct Cables {
    generator: String,
    ingress: String,
    egress: String,
    sink: String,
}

impl Cables {
    /// Creates the pairs of the switch with this number.
    pub(super) fn create(n: usize) -> Result<Self> {
        let [generator, ingress, egress, sink] = ["gen", "in", "out", "sink"].map(|role| format!("{role}{n}"));
        silent_cable(&generator, &ingress, 1)?;
        silent_cable(&egress, &sink, 1)?;
        Ok(Self { generator, ingress, egress, sink })
    }

    /// The switch's ports, with this prefix before each interface.
    pub(super) fn ports(&self, prefix: &str) -> [(u16, String); 2] {
        [(PORTS[0], format!("{prefix}{}", self.ingress)), (PORTS[1], format!("{prefix}{}", self.egress))]
    }
}

/// A switch between a generator and a sink.
pub(super) struct Bench<S: ?Sized> {
    pub(super) switch: Box<S>,
    cables: Cables,
    generator: Generator,
}

/// The frames of all flows, and their expected results.
pub(super) fn exchanges(subject: Subject, bytes: usize) -> Result<Vec<Exchange>> {
    (0..FLOWS).map(|flow| subject.exchange(flow, bytes)).collect()
}

impl<S: Forwarder + ?Sized> Bench<S> {
    pub(super) fn new(switch: Box<S>, cables: Cables) -> Result<Self> {
        Ok(Self { switch, generator: Generator::open(&cables.generator)?, cables })
    }

    /// Searches the rate without loss for frames of one size.
    pub(super) fn rate(&mut self, subject: Subject, bytes: usize, quick: bool) -> Result<SearchResult> {
        let exchanges = exchanges(subject, bytes)?;
        self.verify(&exchanges)?;
        let frames: Vec<_> = exchanges.iter().map(|e| e.sent.clone()).collect();
        let found = search(|ask| {
            let (rate, length) = trial_of(ask, quick);
            self.trial(&frames, rate, length)
        })?;
        self.verify(&exchanges)?;
        let rate = found
            .at
            .map_or_else(|| "no rate without loss".to_owned(), |at| format!("{} packets/s", number(at.delivered)));
        eprintln!(
            "{}: {bytes} bytes: {rate}, {} under a flood, {} ns CPU",
            self.switch.title(),
            number(found.flood.delivered),
            number(found.cpu_ns())
        );
        Ok(found)
    }

    pub(super) fn trial(&mut self, frames: &[Vec<u8>], rate: Rate, length: Duration) -> Result<Trial> {
        let before = netns::received(&self.cables.sink)?;
        let cpu_before = machine_cpu_time()?;
        let sent = self.generator.send(frames, rate, length)?;
        let after = drain(&self.cables.sink)?;
        self.switch.process().check()?;
        let cpu = machine_cpu_time()?.saturating_sub(cpu_before);
        let delivered = (after - before) as f64;
        let seconds = sent.took.as_secs_f64();
        Ok(Trial {
            offered: sent.frames as f64 / seconds,
            delivered: delivered / seconds,
            loss: 1.0 - delivered / sent.frames as f64,
            cpu_ns: cpu.as_nanos() as f64 / delivered,
        })
    }

    /// Sends some frames one by one and compares the output with the expected one.
    pub(super) fn verify(&self, exchanges: &[Exchange]) -> Result<()> {
        let sink = Sink::open(&self.cables.sink)?;
        for exchange in exchanges.iter().take(CHECKED_FRAMES as usize) {
            self.generator.send_one(&exchange.sent)?;
            let got = sink.receive()?.with_context(|| format!("{}: no frame was received", self.switch.title()))?;
            let expected = exchange.expected.as_ref().context("a path without an expected frame")?;
            ensure!(
                &got == expected,
                "{}: wrong frame\n  sent     {}\n  expected {}\n  got      {}",
                self.switch.title(),
                hex(&exchange.sent),
                hex(expected),
                hex(&got)
            );
        }
        Ok(())
    }

    /// Stops the switch, so that it uses no CPU time while another one is measured.
    pub(super) fn pause(&mut self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    pub(super) fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    fn signal(&mut self, signal: Signal) -> Result<()> {
        self.switch.process().signal(signal).context("the switch cannot be stopped or continued")
    }
}

impl Bench<Switch> {
    /// Sends frames during table writes, and counts the lost ones.
    pub(super) fn churn(
        &mut self,
        runtime: &tokio::runtime::Runtime,
        subject: Subject,
        bytes: usize,
        rate: f64,
    ) -> Result<WriteLoad> {
        let exchanges = exchanges(subject, bytes)?;
        let frames: Vec<_> = exchanges.iter().map(|e| e.sent.clone()).collect();
        let before = netns::received(&self.cables.sink)?;
        let Self { switch, generator, .. } = self;
        let send = |length| Ok(generator.send(&frames, Rate::Paced(rate), length)?.frames);
        let churn = churn::write_while(runtime, &switch.session, send)?;
        let delivered = drain(&self.cables.sink)? - before;
        self.switch.process().check()?;
        self.verify(&exchanges)?;
        Ok(WriteLoad { lost: churn.sent.saturating_sub(delivered), ..churn })
    }
}

/// Waits until the sink receives nothing more, and returns its counter.
pub fn drain(sink: &str) -> Result<u64> {
    let deadline = Instant::now() + DRAIN_AT_MOST;
    let mut last = (netns::received(sink)?, Instant::now());
    while last.1.elapsed() < DRAIN_QUIET && Instant::now() < deadline {
        std::thread::sleep(DRAIN_POLL);
        let now = netns::received(sink)?;
        if now != last.0 {
            last = (now, Instant::now());
        }
    }
    Ok(last.0)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}
