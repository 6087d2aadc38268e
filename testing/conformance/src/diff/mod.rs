//! The differential harness: the same program, entries and frames on the embedded switch and on BMv2 must give the same
//! results. It also compares two versions of a program on the embedded switch, for example before and after an
//! optimisation.
//!
//! A seed determines a case. The harness compares whether each write is accepted; every frame that leaves, port by
//! port; every counter, including direct ones; every digest. Behaviour that P4 leaves unspecified is excluded
//! ([`Unspecified`]). A write that only one switch accepts is undone, so that the rest of the case stays comparable.
//! When frames differ, the case is repeated frame by frame to find the first different one.

mod features;
mod state;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use dmux_p4rt::client::{delete, insert};
use dmux_p4rt::p4::v1::Update;
use dmux_p4rt::status::UpdateResult;

use crate::generate::{
    ConstantPool, Coverage, Entries, Frames, PORTS, Unspecified, coverage, exclude_unspecified, explore,
};
use crate::program::Program;
use crate::seeded_rng::SeededRng;
use crate::stf::digest_configs;
use crate::stf::expect::hex;
use crate::target::{Frame, Kind, Target};
use features::Features;

/// Frames per exchange. BMv2 takes half a second for each exchange, regardless of its size.
const FRAMES_PER_EXCHANGE: usize = 50;
/// Maximum number of restarts after BMv2 has stopped during a case.
const MAX_RESTARTS: usize = 3;

/// A program, and a predicate for its frames with undefined behaviour.
type Undefined = (&'static str, fn(&[u8]) -> bool);

/// Frames that are excluded because BMv2 would crash, or might never finish.
const UNDEFINED: [Undefined; 2] = [
    // The number of rounds is in a header of 13 bytes, which the program does not check.
    ("recirculate", |frame| frame.len() < 13),
    // The stack has five elements.
    ("stack_ops", |frame| matches!(frame, [5 | 6, index, ..] if *index >= 5)),
];

/// A frame of a case.
#[derive(Debug)]
struct TestFrame {
    frame: Frame,
    /// Expected frames, as masks of their unspecified bytes.
    masks: Vec<Frame>,
}

/// Entries and frames for a program.
#[derive(Debug)]
pub struct Case {
    entries: Entries,
    frames: Vec<TestFrame>,
    /// Number of frames that were excluded because their result is unspecified.
    pub open: usize,
    /// Unspecified digest members.
    members: BTreeSet<(String, usize)>,
    /// Coverage on the embedded switch.
    pub coverage: Coverage,
}

impl Case {
    /// Generates the case of a seed.
    ///
    /// # Errors
    /// The embedded switch refuses the program.
    pub fn new(program: &Program, seed: u64, count: usize) -> Result<Self> {
        let tree = program.tree()?;
        let features = Features::of(&tree);
        let replication = features.primitive("clone_") || features.standard_metadata("mcast_grp");
        let pool = ConstantPool::new(&tree);
        let mut generator = Frames::new(tree);
        let headers = &program.info.controller_packet_metadata;
        generator.from_controller = headers.iter().filter_map(|h| h.preamble.as_ref()).any(|p| p.name == "packet_out");
        let (entries, mut frames) = explore(program, &generator, &pool, replication, count, &SeededRng::new(seed))?;
        for (_, undefined) in UNDEFINED.iter().filter(|(name, _)| *name == program.name) {
            frames.retain(|(_, frame)| !undefined(frame));
        }
        Self::of(program, entries, frames, seed)
    }

    /// A case with given entries and frames.
    ///
    /// # Errors
    /// The embedded switch refuses the program.
    #[doc(hidden)]
    pub fn of(program: &Program, entries: Entries, mut frames: Vec<Frame>, seed: u64) -> Result<Self> {
        let drawn = frames.len();
        let Unspecified { masks, members } =
            exclude_unspecified(program, &entries, &mut frames, &SeededRng::new(seed))?;
        let open = drawn - frames.len();
        let coverage = coverage(program, &entries, &frames)?;
        let frames = frames.into_iter().zip(masks).map(|(frame, masks)| TestFrame { frame, masks }).collect();
        Ok(Self { entries, frames, open, members, coverage })
    }
}

/// Result of a case.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of writes that both accepted.
    pub written: usize,
    pub sent: usize,
    /// Number of equal frames from both.
    pub equal_frames: usize,
    pub differences: Vec<String>,
    /// Reason for each stop of BMv2.
    pub stopped: Vec<String>,
}

/// Reason why a case was aborted.
enum Abort {
    /// BMv2 has crashed or does not answer.
    Bmv2(String),
    Ours(anyhow::Error),
}

/// The peer that the embedded switch is compared with.
#[derive(Debug, Clone, Copy)]
pub enum Peer<'a> {
    /// `simple_switch_grpc`, at this path.
    Bmv2(&'a Path),
    /// The embedded switch, with another version of the program.
    Version(&'a Program),
}

impl Peer<'_> {
    fn name(self) -> &'static str {
        match self {
            Self::Bmv2(_) => "BMv2",
            Self::Version(_) => "the other version",
        }
    }

    /// An error of this peer: BMv2 is restarted, while an embedded switch must not fail.
    fn broken(self, error: impl Into<anyhow::Error>) -> Abort {
        match self {
            Self::Bmv2(_) => Abort::Bmv2(format!("{:#}", error.into())),
            Self::Version(_) => Abort::Ours(error.into().context(self.name())),
        }
    }
}

/// Runs a case on the embedded switch and on BMv2, as [`compare_with`] does.
///
/// # Errors
/// The embedded switch refuses the program or fails.
pub async fn compare(bmv2: &Path, program: &Program, case: &Case) -> Result<Report> {
    compare_with(Peer::Bmv2(bmv2), program, case).await
}

/// Runs a case on both. When BMv2 stops during the case, both are restarted, and the case continues after the frames
/// that stopped it.
///
/// # Errors
/// The embedded switch refuses the program or fails.
pub async fn compare_with(peer: Peer<'_>, program: &Program, case: &Case) -> Result<Report> {
    let mut report = Report::default();
    let rules = Rules::of(&Features::of(&program.tree()?));
    let mut runs: VecDeque<&[TestFrame]> = case.frames.chunks(rules.together).collect();
    loop {
        // Dropping it kills BMv2.
        let mut both = match SwitchPair::start(peer, program).await {
            Ok(both) => both,
            Err(Abort::Ours(error)) => return Err(error.context("dmux")),
            Err(Abort::Bmv2(why)) => {
                report.stopped.push(why);
                return Ok(report);
            }
        };
        match both.run(program, case, &mut runs, rules, &mut report).await {
            Ok(None) => return Ok(report),
            Ok(Some(frames)) => {
                drop(both);
                let why = first_difference(peer, program, case, frames, rules).await;
                report.differences.push(why.unwrap_or_else(|error| format!("frames differ; run again, {error:#}")));
                return Ok(report);
            }
            Err(Abort::Ours(error)) => return Err(error.context("dmux")),
            Err(Abort::Bmv2(why)) => {
                drop(both);
                let at = match runs.pop_front() {
                    Some(frames) => first_difference(peer, program, case, frames, rules).await,
                    None => Ok("after the last frame".to_owned()),
                };
                let at = at.unwrap_or_else(|error| format!("{error:#}"));
                report.stopped.push(format!("{why}; run again, {at}"));
                if report.stopped.len() > MAX_RESTARTS || runs.is_empty() {
                    return Ok(report);
                }
            }
        }
    }
}

/// Rules for the comparison of a program's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rules {
    /// Frames per exchange.
    together: usize,
    /// Ignore the order, because BMv2 has several threads: clones and recirculated packets overtake others.
    any_order: bool,
}

impl Rules {
    fn of(features: &Features) -> Self {
        // Queue depths depend on the other packets in flight.
        let queues = ["enq_qdepth", "deq_qdepth", "deq_timedelta"].iter().any(|f| features.standard_metadata(f));
        let copies = ["resubmit", "recirculate", "clone_"].iter().any(|op| features.primitive(op));
        let any_order = copies || features.standard_metadata("mcast_grp");
        Self { together: if queues { 1 } else { FRAMES_PER_EXCHANGE }, any_order }
    }
}

struct SwitchPair<'p> {
    peer: Peer<'p>,
    theirs: Target,
    ours: Target,
}

impl<'p> SwitchPair<'p> {
    async fn start(peer: Peer<'p>, program: &Program) -> Result<Self, Abort> {
        let theirs = match peer {
            Peer::Bmv2(path) => Target::start(&Kind::Bmv2(path.to_owned()), program, &PORTS).await,
            Peer::Version(other) => Target::start(&Kind::Ours, other, &PORTS).await,
        };
        let theirs = theirs.map_err(|error| peer.broken(error))?;
        let ours = Target::start(&Kind::Ours, program, &PORTS).await.map_err(Abort::Ours)?;
        Ok(Self { peer, theirs, ours })
    }

    /// Sends the remaining frames of a case. `Some` are the frames whose results differ.
    async fn run<'a>(
        &mut self,
        program: &Program,
        case: &Case,
        runs: &mut VecDeque<&'a [TestFrame]>,
        rules: Rules,
        report: &mut Report,
    ) -> Result<Option<&'a [TestFrame]>, Abort> {
        let mut refusals = Vec::new();
        report.written = self.fill(program, &case.entries, &mut refusals).await?;
        if report.stopped.is_empty() {
            report.differences.append(&mut refusals);
        }
        while let Some(frames) = runs.front().copied() {
            report.sent += frames.len();
            match self.exchange(frames, rules).await? {
                Ok(came) => report.equal_frames += came,
                Err(_) => return Ok(Some(frames)),
            }
            runs.pop_front();
        }
        let theirs = state::read(&program.info, &mut self.theirs).await.map_err(|error| self.peer.broken(error))?;
        let ours = state::read(&program.info, &mut self.ours).await.map_err(Abort::Ours)?;
        report.differences.extend(state::differences(&theirs, &ours, &case.members));
        Ok(None)
    }

    /// Writes the entries. Returns the number that both accepted.
    async fn fill(&self, program: &Program, entries: &Entries, differences: &mut Vec<String>) -> Result<usize, Abort> {
        let mut written = 0;
        self.theirs.write(digest_configs(&program.info)).await.map_err(|error| self.peer.broken(error))?;
        self.ours.write(digest_configs(&program.info)).await.map_err(Abort::Ours)?;
        for entity in entries.all() {
            let one = |of: &[Result<(), _>]| of.first().is_some_and(Result::is_ok);
            let update: Vec<Update> = vec![insert(entity.clone())];
            let theirs = self.theirs.write(update.clone()).await.map_err(|error| self.peer.broken(error))?;
            let ours = self.ours.write(update).await.map_err(Abort::Ours)?;
            match (one(&theirs), one(&ours)) {
                (true, true) => written += 1,
                (false, false) => {}
                (true, false) => {
                    differences.push(format!(
                        "only {} accepts: dmux says {}; {entity:?}",
                        self.peer.name(),
                        refusal(&ours)
                    ));
                    self.theirs.write(vec![delete(entity)]).await.map_err(|error| self.peer.broken(error))?;
                }
                (false, true) => {
                    differences.push(format!(
                        "only dmux accepts: {} says {}; {entity:?}",
                        self.peer.name(),
                        refusal(&theirs)
                    ));
                    self.ours.write(vec![delete(entity)]).await.map_err(Abort::Ours)?;
                }
            }
        }
        Ok(written)
    }

    /// Sends frames to both. Returns the number of received frames, or their differences.
    async fn exchange(&mut self, sent: &[TestFrame], rules: Rules) -> Result<Result<usize, String>, Abort> {
        let frames: Vec<Frame> = sent.iter().map(|s| s.frame.clone()).collect();
        let theirs = self.theirs.exchange(&frames, 0).await.map_err(|error| self.peer.broken(error))?;
        let ours = self.ours.exchange(&frames, theirs.len()).await.map_err(Abort::Ours)?;
        let count = ours.len();
        Ok(if by_port(&theirs, sent, rules) == by_port(&ours, sent, rules) {
            Ok(count)
        } else {
            Err(format!("{} sends {}; dmux sends {}", self.peer.name(), shown(&theirs), shown(&ours)))
        })
    }
}

fn refusal(results: &[UpdateResult]) -> String {
    results.iter().find_map(|r| r.as_ref().err()).map_or_else(String::new, ToString::to_string)
}

/// Frames by egress port, with unspecified bytes masked.
fn by_port(frames: &[Frame], sent: &[TestFrame], rules: Rules) -> BTreeMap<u16, Vec<Vec<u8>>> {
    let mut ports: BTreeMap<u16, Vec<Vec<u8>>> = BTreeMap::new();
    for (port, frame) in frames {
        ports.entry(*port).or_default().push(frame.clone());
    }
    for (port, frames) in &mut ports {
        let masks: Vec<&[u8]> =
            sent.iter().flat_map(|s| &s.masks).filter(|(at, _)| at == port).map(|(_, mask)| &**mask).collect();
        for (n, frame) in frames.iter_mut().enumerate() {
            // Without an order, the mask of any frame with the same length may apply.
            let own = if rules.any_order { &masks[..] } else { masks.get(n..=n).unwrap_or_default() };
            let length = frame.len();
            for mask in own.iter().filter(|mask| mask.len() == length) {
                frame.iter_mut().zip(*mask).for_each(|(byte, mask)| *byte &= !mask);
            }
        }
    }
    if rules.any_order {
        ports.values_mut().for_each(|frames| frames.sort());
    }
    ports
}

fn shown(frames: &[Frame]) -> String {
    let all: Vec<String> = frames.iter().map(|(port, frame)| format!("{port}:{}", hex(frame))).collect();
    if all.is_empty() { "nothing".to_owned() } else { all.join(" ") }
}

/// Repeats the case up to the different frames, and sends those one by one.
async fn first_difference(
    peer: Peer<'_>,
    program: &Program,
    case: &Case,
    differ: &[TestFrame],
    rules: Rules,
) -> Result<String> {
    let broken = |broken| match broken {
        Abort::Bmv2(why) => anyhow!("BMv2 stops: {why}"),
        Abort::Ours(error) => error,
    };
    let mut both = SwitchPair::start(peer, program).await.map_err(broken)?;
    both.fill(program, &case.entries, &mut Vec::new()).await.map_err(broken)?;
    for frames in case.frames.chunks(rules.together).take_while(|frames| !std::ptr::eq(*frames, differ)) {
        both.exchange(frames, rules).await.map_err(broken)?.ok();
    }
    for (n, sent) in differ.iter().enumerate() {
        let which = format!("frame {n} of a run, {} at port {}", hex(&sent.frame.1), sent.frame.0);
        let outcome = both.exchange(std::slice::from_ref(sent), rules).await.map_err(broken);
        if let Err(why) = outcome.with_context(|| which.clone())? {
            return Ok(format!("{which}: {why}"));
        }
    }
    Ok("there is no difference when frames are sent one by one".to_owned())
}
