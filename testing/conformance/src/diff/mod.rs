//! The differential harness: the same P4 program, entries and frames must give the same results on dmux's own software
//! switch (the *embedded switch*) and on the reference switch BMv2. It also compares two versions of a program on the
//! embedded switch, for example before and after an optimisation.
//!
//! A seed determines a *case*, which is entries and frames. *Ours* is the embedded switch, and *theirs* is its peer. An
//! *exchange* sends a batch of frames to a switch, and collects all that leave it.
//!
//! The harness compares whether each write is accepted; every frame that leaves, port by port; every counter, including
//! direct ones; every digest. Behaviour that P4 leaves unspecified is excluded ([`Unspecified`]). A write that only one
//! switch accepts is undone, so that the rest of the case stays comparable. When frames differ, the case is repeated
//! frame by frame to find the first different one.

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

/// Whether a frame must be left out for one of the test programs with these names, because BMv2 would crash, or might
/// never finish.
fn is_undefined(program: &str, frame: &[u8]) -> bool {
    match program {
        // The number of rounds is in a header of 13 bytes, which the program does not check.
        "recirculate" => frame.len() < 13,
        // The operations 5 and 6 take an index into a stack of five elements.
        "stack_ops" => matches!(frame, [5 | 6, index, ..] if *index >= 5),
        _ => false,
    }
}

/// A frame of a case.
#[derive(Debug)]
struct TestFrame {
    frame: Frame,
    /// For each frame that it causes: the egress port, and a mask with 0xff for each unspecified byte.
    masks: Vec<Frame>,
}

/// Entries and frames for a program.
#[derive(Debug)]
pub struct Case {
    entries: Entries,
    frames: Vec<TestFrame>,
    /// Number of generated frames that were left out, because P4 leaves their result open.
    pub open: usize,
    /// The members of digests whose values are unspecified, each as the digest's name and a position.
    unspecified_members: BTreeSet<(String, usize)>,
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
        let replication = features.uses_primitive("clone_") || features.uses_standard_field("mcast_grp");
        let pool = ConstantPool::new(&tree);

        let mut generator = Frames::new(tree);
        let headers = &program.info.controller_packet_metadata;
        generator.from_controller = headers.iter().filter_map(|h| h.preamble.as_ref()).any(|p| p.name == "packet_out");

        let (entries, mut frames) = explore(program, &generator, &pool, replication, count, &SeededRng::new(seed))?;
        frames.retain(|(_, frame)| !is_undefined(&program.name, frame));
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
        Ok(Self { entries, frames, open, unspecified_members: members, coverage })
    }
}

/// Result of a case.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of writes that both accepted.
    pub written: usize,
    /// Number of frames that were sent to each.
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

impl Abort {
    fn into_error(self) -> anyhow::Error {
        match self {
            Self::Bmv2(why) => anyhow!("BMv2 stops: {why}"),
            Self::Ours(error) => error,
        }
    }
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
    fn abort(self, error: impl Into<anyhow::Error>) -> Abort {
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
    let mut batches: VecDeque<&[TestFrame]> = case.frames.chunks(rules.batch_len).collect();
    loop {
        // Dropping it kills BMv2.
        let mut pair = match SwitchPair::start(peer, program).await {
            Ok(pair) => pair,
            Err(Abort::Ours(error)) => return Err(error.context("dmux")),
            Err(Abort::Bmv2(why)) => {
                report.stopped.push(why);
                return Ok(report);
            }
        };

        match pair.run(program, case, &mut batches, rules, &mut report).await {
            Ok(None) => return Ok(report),
            Ok(Some(frames)) => {
                drop(pair);
                let why = first_difference(peer, program, case, frames, rules).await;
                report.differences.push(why.unwrap_or_else(|error| format!("frames differ; run again, {error:#}")));
                return Ok(report);
            }
            Err(Abort::Ours(error)) => return Err(error.context("dmux")),
            Err(Abort::Bmv2(why)) => {
                drop(pair);

                // The batch that has stopped BMv2 is skipped after the restart.
                let at = match batches.pop_front() {
                    Some(frames) => first_difference(peer, program, case, frames, rules).await,
                    None => Ok("after the last frame".to_owned()),
                };
                let at = at.unwrap_or_else(|error| format!("{error:#}"));
                report.stopped.push(format!("{why}; run again, {at}"));
                if report.stopped.len() > MAX_RESTARTS || batches.is_empty() {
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
    batch_len: usize,
    /// Ignore the order, because BMv2 has several threads: clones and recirculated packets overtake others.
    any_order: bool,
}

impl Rules {
    fn of(features: &Features) -> Self {
        // Queue depths depend on the other packets in flight.
        let queues = ["enq_qdepth", "deq_qdepth", "deq_timedelta"].iter().any(|f| features.uses_standard_field(f));
        let copies = ["resubmit", "recirculate", "clone_"].iter().any(|op| features.uses_primitive(op));
        let any_order = copies || features.uses_standard_field("mcast_grp");
        Self { batch_len: if queues { 1 } else { FRAMES_PER_EXCHANGE }, any_order }
    }
}

/// The comparison of one exchange.
enum Comparison {
    /// Both have sent the same frames, and this is their number.
    Same(usize),
    /// With a description of both results.
    Different(String),
}

/// Both switches, each with its program loaded.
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
        let theirs = theirs.map_err(|error| peer.abort(error))?;
        let ours = Target::start(&Kind::Ours, program, &PORTS).await.map_err(Abort::Ours)?;
        Ok(Self { peer, theirs, ours })
    }

    /// Writes the entries, sends the remaining batches, and compares the final states. Returns the first batch whose
    /// results differ.
    async fn run<'a>(
        &mut self,
        program: &Program,
        case: &Case,
        batches: &mut VecDeque<&'a [TestFrame]>,
        rules: Rules,
        report: &mut Report,
    ) -> Result<Option<&'a [TestFrame]>, Abort> {
        let mut refusals = Vec::new();
        report.written = self.fill(program, &case.entries, &mut refusals).await?;

        // After a restart these have been reported already.
        if report.stopped.is_empty() {
            report.differences.append(&mut refusals);
        }

        while let Some(frames) = batches.front().copied() {
            report.sent += frames.len();
            match self.exchange(frames, rules).await? {
                Comparison::Same(count) => report.equal_frames += count,
                Comparison::Different(_) => return Ok(Some(frames)),
            }
            batches.pop_front();
        }

        let theirs = state::read(&program.info, &mut self.theirs).await.map_err(|error| self.peer.abort(error))?;
        let ours = state::read(&program.info, &mut self.ours).await.map_err(Abort::Ours)?;
        report.differences.extend(state::differences(&theirs, &ours, &case.unspecified_members));
        Ok(None)
    }

    /// Writes the entries. Returns the number that both accepted. An entry that only one accepts is a difference, and
    /// is deleted.
    async fn fill(&self, program: &Program, entries: &Entries, differences: &mut Vec<String>) -> Result<usize, Abort> {
        self.write_theirs(digest_configs(&program.info)).await?;
        self.write_ours(digest_configs(&program.info)).await?;

        let peer = self.peer.name();
        let mut written = 0;
        for entity in entries.all() {
            let theirs = self.write_theirs(vec![insert(entity.clone())]).await?;
            let ours = self.write_ours(vec![insert(entity.clone())]).await?;
            match (is_accepted(&theirs), is_accepted(&ours)) {
                (true, true) => written += 1,
                (false, false) => {}
                (true, false) => {
                    differences.push(format!("only {peer} accepts: dmux says {}; {entity:?}", refusal(&ours)));
                    self.write_theirs(vec![delete(entity)]).await?;
                }
                (false, true) => {
                    differences.push(format!("only dmux accepts: {peer} says {}; {entity:?}", refusal(&theirs)));
                    self.write_ours(vec![delete(entity)]).await?;
                }
            }
        }
        Ok(written)
    }

    async fn write_theirs(&self, updates: Vec<Update>) -> Result<Vec<UpdateResult>, Abort> {
        self.theirs.write(updates).await.map_err(|error| self.peer.abort(error))
    }

    async fn write_ours(&self, updates: Vec<Update>) -> Result<Vec<UpdateResult>, Abort> {
        self.ours.write(updates).await.map_err(Abort::Ours)
    }

    /// Sends frames to both, and compares the results.
    async fn exchange(&mut self, sent: &[TestFrame], rules: Rules) -> Result<Comparison, Abort> {
        let frames: Vec<Frame> = sent.iter().map(|test| test.frame.clone()).collect();
        let theirs = self.theirs.exchange(&frames, 0).await.map_err(|error| self.peer.abort(error))?;
        let ours = self.ours.exchange(&frames, theirs.len()).await.map_err(Abort::Ours)?;

        if comparable_by_port(&theirs, sent, rules) == comparable_by_port(&ours, sent, rules) {
            return Ok(Comparison::Same(ours.len()));
        }
        Ok(Comparison::Different(format!(
            "{} sends {}; dmux sends {}",
            self.peer.name(),
            describe_frames(&theirs),
            describe_frames(&ours)
        )))
    }
}

fn is_accepted(results: &[UpdateResult]) -> bool {
    results.first().is_some_and(Result::is_ok)
}

fn refusal(results: &[UpdateResult]) -> String {
    results.iter().find_map(|r| r.as_ref().err()).map_or_else(String::new, ToString::to_string)
}

/// The frames by their egress ports, in a form that two correct switches agree on: unspecified bytes are cleared, and
/// the frames are sorted if their order is unspecified.
fn comparable_by_port(frames: &[Frame], sent: &[TestFrame], rules: Rules) -> BTreeMap<u16, Vec<Vec<u8>>> {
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

fn describe_frames(frames: &[Frame]) -> String {
    let all: Vec<String> = frames.iter().map(|(port, frame)| format!("{port}:{}", hex(frame))).collect();
    if all.is_empty() { "nothing".to_owned() } else { all.join(" ") }
}

/// Repeats the case up to the different frames, and sends those one by one.
async fn first_difference(
    peer: Peer<'_>,
    program: &Program,
    case: &Case,
    different_batch: &[TestFrame],
    rules: Rules,
) -> Result<String> {
    let mut pair = SwitchPair::start(peer, program).await.map_err(Abort::into_error)?;
    pair.fill(program, &case.entries, &mut Vec::new()).await.map_err(Abort::into_error)?;

    // The earlier frames may have changed registers.
    for frames in case.frames.chunks(rules.batch_len).take_while(|frames| !std::ptr::eq(*frames, different_batch)) {
        pair.exchange(frames, rules).await.map_err(Abort::into_error)?;
    }

    for (n, sent) in different_batch.iter().enumerate() {
        let (port, frame) = &sent.frame;
        let which = format!("frame {n} of a run, {} at port {port}", hex(frame));
        let outcome = pair.exchange(std::slice::from_ref(sent), rules).await.map_err(Abort::into_error);
        if let Comparison::Different(why) = outcome.with_context(|| which.clone())? {
            return Ok(format!("{which}: {why}"));
        }
    }
    Ok("there is no difference when frames are sent one by one".to_owned())
}
