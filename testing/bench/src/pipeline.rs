//! The programs in memory: processing time per frame in the pipeline, without IO, on one core.

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use dmux_p4rt::bytestring::decode;
use dmux_p4rt::p4::v1::TableEntry;
use dmux_p4rt::p4::v1::field_match::FieldMatchType;
use dmux_p4rt::p4::v1::table_action::Type as ActionType;
use dmux_p4rt::p4info::P4Info;
use dmux_softswitch::pipeline::{
    ActionCall, Clock, Dataplane, EntrySpec, MatchKind, MatchValue, PREFETCH_DISTANCE, Program, TableInfo, TableIx,
    Worker,
};

use crate::Options;
use crate::baseline::Baseline;
use crate::gateway::{Exchange, ForwardingPath, PORTS, Pipeline, ROUTERS, entries, exchange};
use crate::process::thread_cpu_time;
use crate::router;
use crate::table::{Better, Cell, Row, Section, number};

/// Frames per lock of the tables; about as many as a port receives at once under load.
const BATCH: usize = 32;
/// Size of the frames. One size is enough, because a pipeline does not read the payload.
pub(crate) const FRAME_BYTES: usize = 128;
/// Frames between two readings of the clock.
const ROUND: usize = 8192;

/// Repetitions for each run of the baseline, which has repetitions of its own.
const BASELINE_INTERVAL: usize = 3;

/// Frames of one kind, and their ingress port.
struct Case {
    what: String,
    ingress: u16,
    exchanges: Vec<Exchange>,
}

/// A program with its entries.
struct Subject {
    dataplane: Dataplane,
    cases: Vec<Case>,
}

/// With one flow, all entries are in the CPU cache; with as many flows as routers, only the program is.
const WAYS: [(&str, ForwardingPath, u32); 8] = [
    ("gateway: forward, named provider, 1 flow", ForwardingPath::Named, 1),
    ("gateway: forward, named provider, 10 000 flows", ForwardingPath::Named, ROUTERS),
    ("gateway: forward, any provider (bucket), 10 000 flows", ForwardingPath::Any, ROUTERS),
    ("gateway: return, 1 flow", ForwardingPath::Return, 1),
    ("gateway: return, 10 000 flows", ForwardingPath::Return, ROUTERS),
    ("gateway: transit, 10 000 flows", ForwardingPath::Transit, ROUTERS),
    ("gateway: to a group's member, 1 flow", ForwardingPath::Group, 1),
    ("gateway: to a group's member, 10 000 flows", ForwardingPath::Group, ROUTERS),
];
const ROUTER_FLOWS: [(&str, u32); 2] = [("IPv4 router, 1 flow", 1), ("IPv4 router, 10 000 flows", router::ROUTES)];

/// A clock that stands still, because the program only copies the time.
pub(crate) struct FrozenClock;

impl Clock for FrozenClock {
    fn now_us(&self) -> u64 {
        1
    }
}

/// Measures the section: the gateway and the router.
pub fn measure(options: &Options, gateway: &Pipeline, plain: &Pipeline) -> Result<Section> {
    let mut baseline = options.baseline.as_deref().map(Baseline::new).transpose()?;
    let mut section = Section::new("pipeline in memory", baseline.as_ref().map_or("", Baseline::name));
    let entries = entries()?;
    let routes = router::entries(&plain.info, router::ROUTES)?;
    let counts = (entries.len(), routes.len());
    let mut notes = Vec::new();
    let ways = WAYS.map(|(what, way, flows)| -> Result<Case> {
        let exchanges = (0..flows).map(|flow| exchange(way, flow, FRAME_BYTES)).collect::<Result<_>>()?;
        Ok(Case { what: what.to_owned(), ingress: way.ingress(), exchanges })
    });
    let routed = ROUTER_FLOWS.map(|(what, flows)| -> Result<Case> {
        let exchanges = (0..flows).map(|flow| router::exchange(router::ROUTES, flow, FRAME_BYTES));
        Ok(Case { what: what.to_owned(), ingress: PORTS[0], exchanges: exchanges.collect::<Result<_>>()? })
    });
    let subjects = [
        subject("the gateway", gateway, &entries, ways.into_iter().collect::<Result<_>>()?, &mut notes)?,
        subject("the router", plain, &routes, routed.into_iter().collect::<Result<_>>()?, &mut notes)?,
    ];

    let repetitions = if options.quick { 1 } else { 7 };
    let length = Duration::from_millis(if options.quick { 100 } else { 400 });
    let cases: Vec<(&Dataplane, &Case)> =
        subjects.iter().flat_map(|s| s.cases.iter().map(|c| (&s.dataplane, c))).collect();
    let mut samples = vec![Vec::new(); cases.len()];
    // Round robin, so that a disturbance of some seconds affects one repetition of each case.
    for repetition in 0..repetitions {
        if let Some(baseline) = baseline.as_mut().filter(|_| repetition % BASELINE_INTERVAL == 0) {
            baseline.run(options.quick)?;
        }
        for ((dataplane, case), samples) in cases.iter().zip(&mut samples) {
            let frames: Vec<&[u8]> = case.exchanges.iter().map(|e| e.sent.as_slice()).collect();
            samples.push(nanoseconds(dataplane, case.ingress, &frames, length)?);
        }
    }
    for ((_, case), samples) in cases.iter().zip(samples) {
        // Releases without anycast groups are compared by their forward path.
        let forward = case.what.replace("to a group's member", "forward, named provider");
        let peer = baseline.as_ref().and_then(|baseline| baseline.row(&case.what).or_else(|| baseline.row(&forward)));
        let row = Row::alone(&case.what, "ns/packet", Better::Lower, Cell::samples(samples));
        section.rows.push(Row { peer: peer.unwrap_or(Cell::None), ..row });
    }
    let mut rounds = 1..;
    let fresh =
        (0..repetitions).map(|_| new_flows(&subjects[0].dataplane, &mut rounds, length)).collect::<Result<_>>()?;
    section.rows.push(Row::alone(
        "gateway: to a group's member, all flows new",
        "ns/packet",
        Better::Lower,
        Cell::samples(fresh),
    ));
    if let Some((dataplane, case)) = cases.iter().find(|(_, case)| case.exchanges.len() > 1) {
        for (what, workers) in [("1 worker", 1), ("2 workers", 2)] {
            let rates = (0..repetitions).map(|_| rate(dataplane, case, workers, length)).collect::<Result<_>>()?;
            let what = format!("{}, {what}", case.what);
            section.rows.push(Row::alone(what, "packets/s", Better::Higher, Cell::samples(rates)));
        }
    }
    section.notes.push(format!(
        "`Worker::batch` of `softswitch/`, {BATCH} frames of {FRAME_BYTES} bytes a batch, one thread; its CPU time. {} \
         entries in the gateway ({ROUTERS} routers and registrations), {} in the router ({} prefixes of four lengths). \
         Each frame is first checked byte by byte; where the hash chooses the router, only its length is checked. \
         {repetitions} repetitions of {} s.",
        counts.0,
        counts.1,
        router::ROUTES,
        number(length.as_secs_f64())
    ));
    if let Some(baseline) = &baseline {
        section.notes.push(format!(
            "The peer is this section of {} (`--baseline`), with its own programs, run before every third repetition. If \
             it has no anycast groups, packets to a member are compared with its forward path.",
            baseline.name()
        ));
    }
    section.notes.append(&mut notes);
    Ok(section)
}

/// Loads a program, installs its entries and checks its frames.
fn subject(
    name: &str,
    pipeline: &Pipeline,
    entries: &[TableEntry],
    cases: Vec<Case>,
    notes: &mut Vec<String>,
) -> Result<Subject> {
    let began = Instant::now();
    let program = Program::compile(&pipeline.json)?;
    let compiled = began.elapsed();
    let dataplane = Dataplane::new(program, Arc::new(FrozenClock));
    let installed = install(&dataplane, &pipeline.info, entries)?;
    for case in &cases {
        verify(&dataplane, case)?;
    }
    notes.push(format!(
        "Compiling {name} took {} ms, installing all its entries in memory {} ms ({} entries/s).",
        number(compiled.as_secs_f64() * 1e3),
        number(installed.as_secs_f64() * 1e3),
        number(entries.len() as f64 / installed.as_secs_f64())
    ));
    Ok(Subject { dataplane, cases })
}

/// Checks the result of each frame of a case.
fn verify(dataplane: &Dataplane, case: &Case) -> Result<()> {
    let mut worker = Worker::new(dataplane);
    for (flow, exchange) in case.exchanges.iter().enumerate() {
        let mut out = Vec::new();
        worker.process(dataplane, case.ingress, &exchange.sent, 1, &mut |_, frame| out.push(frame.to_vec()));
        let right = match &exchange.expected {
            Some(expected) => out.len() == 1 && out.first() == Some(expected),
            // A hash chooses the output, so only its length is checked: no packet gets shorter.
            None => out.len() == 1 && out.first().is_some_and(|o| o.len() >= exchange.sent.len()),
        };
        ensure!(right, "{}: flow {flow}: the pipeline made {out:02x?} of {:02x?}", case.what, exchange.sent);
    }
    Ok(())
}

pub(crate) fn nanoseconds(dataplane: &Dataplane, ingress: u16, frames: &[&[u8]], length: Duration) -> Result<f64> {
    let round: Vec<&[u8]> = frames.iter().copied().cycle().take(frames.len().max(ROUND)).collect();
    let mut worker = Worker::new(dataplane);
    let (mut processed, mut bytes) = (0, 0);
    let cpu = thread_cpu_time()?;
    let began = Instant::now();
    while began.elapsed() < length {
        bytes += pass(&mut worker, dataplane, ingress, &round, 1);
        processed += round.len();
    }
    let took = thread_cpu_time()?.saturating_sub(cpu);
    let sent = worker.stats().sent;
    ensure!(sent == processed as u64 && bytes > 0, "{sent} of {processed} frames were forwarded");
    Ok(took.as_nanos() as f64 / processed as f64)
}

/// Packets per second of several threads, each with its share of the flows.
fn rate(dataplane: &Dataplane, case: &Case, workers: usize, length: Duration) -> Result<f64> {
    let run = |n: usize| {
        let frames: Vec<&[u8]> = case.exchanges.iter().skip(n).step_by(workers).map(|e| e.sent.as_slice()).collect();
        let (mut worker, began) = (Worker::new(dataplane), Instant::now());
        while began.elapsed() < length {
            pass(&mut worker, dataplane, case.ingress, &frames, 1);
        }
        worker.stats().sent as f64 / began.elapsed().as_secs_f64()
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..workers).map(|n| scope.spawn(move || run(n))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a worker has panicked"))).sum()
    })
}

/// Processes frames as a worker of the switch does. Returns the total length of the output.
pub(crate) fn pass(worker: &mut Worker, dataplane: &Dataplane, ingress: u16, frames: &[&[u8]], now_us: u64) -> usize {
    let mut bytes = 0;
    for frames in frames.chunks(BATCH) {
        let mut batch = worker.batch(dataplane);
        frames.iter().take(PREFETCH_DISTANCE).for_each(|frame| batch.prefetch(black_box(frame)));
        for (n, frame) in frames.iter().enumerate() {
            if let Some(frame) = frames.get(n + PREFETCH_DISTANCE) {
                batch.prefetch(black_box(frame));
            }
            batch.process(ingress, black_box(frame), now_us, &mut |_, out| bytes += black_box(out).len());
        }
    }
    bytes
}

/// Time for the first packet of a flow to an anycast group, ns. All flows expire between rounds, because the packets'
/// clock advances; `rounds` continues from one call to the next.
fn new_flows(dataplane: &Dataplane, rounds: &mut impl Iterator<Item = u64>, length: Duration) -> Result<f64> {
    const UDP_PORT: std::ops::Range<usize> = 34..36;
    const UDP_CHECKSUM: std::ops::Range<usize> = 40..42;
    let frame = |flow| exchange(ForwardingPath::Group, flow, FRAME_BYTES).map(|exchange| exchange.sent);
    let mut frames = (0..ROUND as u32).map(frame).collect::<Result<Vec<_>>>()?;
    // Without a UDP checksum, so that ports can be changed.
    frames.iter_mut().for_each(|frame| frame[UDP_CHECKSUM].fill(0));
    let mut worker = Worker::new(dataplane);
    let (mut processed, mut busy) = (0, Duration::ZERO);
    for round in rounds {
        let port = 10_000 + round as u16 % 50_000;
        frames.iter_mut().for_each(|frame| frame[UDP_PORT].copy_from_slice(&port.to_be_bytes()));
        let now_us = round * Duration::from_secs(3600).as_micros() as u64;
        let sent_now: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
        let cpu = thread_cpu_time()?;
        pass(&mut worker, dataplane, PORTS[0], &sent_now, now_us);
        busy += thread_cpu_time()?.saturating_sub(cpu);
        processed += ROUND;
        if busy >= length {
            break;
        }
    }
    let sent = worker.stats().sent;
    ensure!(sent * 100 >= processed as u64 * 97, "{sent} of {processed} new flows found a cell");
    Ok(busy.as_nanos() as f64 / processed as f64)
}

/// Installs entries, each of which must be accepted. Returns the duration.
pub(crate) fn install(dataplane: &Dataplane, info: &P4Info, entries: &[TableEntry]) -> Result<Duration> {
    let specs = entries.iter().map(|e| spec(dataplane.program(), info, e)).collect::<Result<Vec<_>>>()?;
    let began = Instant::now();
    for batch in specs.chunks(1000) {
        dataplane.write(|batch_of| batch.iter().try_for_each(|(table, spec)| batch_of.insert(*table, spec)))?;
    }
    Ok(began.elapsed())
}

/// Converts an entry from P4Runtime to the pipeline's form: ids become indices, by name.
fn spec(program: &Program, info: &P4Info, entry: &TableEntry) -> Result<(TableIx, EntrySpec)> {
    let described = info.table(entry.table_id).context("an entry of no table")?;
    let ix = program
        .table_by_name(&described.name)
        .with_context(|| format!("the program has no table {}", described.name))?;
    let table = program.tables().get(ix.0).context("an index of no table")?;
    let mut key = Vec::with_capacity(table.key.len());
    for field in &table.key {
        let id = described.fields.iter().find(|f| f.name == field.name).map(|f| f.id);
        let id = id.with_context(|| format!("the P4Info has no key {}", field.name))?;
        let given = entry.r#match.iter().find(|m| m.field_id == id).and_then(|m| m.field_match_type.as_ref());
        key.push(match (field.kind, given) {
            (MatchKind::Exact, Some(FieldMatchType::Exact(m))) => MatchValue::Exact(decode(&m.value, field.width)?),
            (MatchKind::Lpm, Some(FieldMatchType::Lpm(m))) => {
                MatchValue::Lpm { value: decode(&m.value, field.width)?, prefix_len: u32::try_from(m.prefix_len)? }
            }
            (MatchKind::Ternary, Some(FieldMatchType::Ternary(m))) => {
                MatchValue::Ternary { value: decode(&m.value, field.width)?, mask: decode(&m.mask, field.width)? }
            }
            (MatchKind::Lpm, None) => MatchValue::Lpm { value: 0, prefix_len: 0 },
            (MatchKind::Ternary, None) => MatchValue::Ternary { value: 0, mask: 0 },
            (kind, given) => bail!("{}.{} is {kind:?}, not {given:?}", table.name, field.name),
        });
    }
    Ok((ix, EntrySpec { key, priority: entry.priority, action: action(program, table, info, entry)? }))
}

fn action(program: &Program, table: &TableInfo, info: &P4Info, entry: &TableEntry) -> Result<ActionCall> {
    let Some(ActionType::Action(given)) = entry.action.as_ref().and_then(|a| a.r#type.as_ref()) else {
        bail!("an entry of {} without a plain action", table.name)
    };
    let described = info.action(given.action_id).context("an entry with no such action")?;
    let named = |ix: usize| program.actions().get(ix).filter(|a| a.name == described.name);
    let found = table.actions.iter().find_map(|ix| Some((*ix, named(ix.0)?)));
    let (ix, compiled) = found.with_context(|| format!("{} has no action {}", table.name, described.name))?;
    let arg = |name: &str, width| {
        let id = described.params.iter().find(|p| p.name == name).map(|p| p.id);
        let param = given.params.iter().find(|p| Some(p.param_id) == id);
        let param = param.ok_or_else(|| anyhow!("{} lacks its parameter {name}", described.name))?;
        Ok(decode(&param.value, width)?)
    };
    let args = compiled.params.iter().map(|p| arg(&p.name, p.width)).collect::<Result<_>>()?;
    Ok(ActionCall { action: ix, args })
}
