//! The programs in memory with and without the flow cache: for established flows, and for packets that all differ.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use dmux_p4rt::p4::v1::TableEntry;
use dmux_softswitch::pipeline::{Dataplane, FlowCaching, MAX_CACHED_FLOWS, Program, Worker};

use crate::Options;
use crate::gateway::{Exchange, ForwardingPath, PORTS, Pipeline, ROUTERS, entries, exchange};
use crate::pipeline::{FRAME_BYTES, FrozenClock, install, pass};
use crate::process::thread_cpu_time;
use crate::router;
use crate::table::{Better, Cell, Row, Section, number};

pub const TITLE: &str = "flow cache";
/// Frames between two readings of the clock.
const ROUND: u32 = ROUTERS;
/// Rounds before the measurement, which fill the cache.
const WARM_UP: u16 = 20;
/// Number of different source addresses of a frame. All are unicast addresses outside of 127.0.0.0/8.
const SOURCES: u16 = 16_000;
/// Offset of the IPv4 source address.
const SOURCE_AT: usize = 26;

/// Name, number of destinations, and whether each packet is of a new flow.
const CASES: [(&str, u32, bool); 3] =
    [("1 flow", 1, false), ("10 000 flows", ROUND, false), ("every packet a new flow", ROUND, true)];

pub fn measure(options: &Options, gateway: &Pipeline, plain: &Pipeline) -> Result<Section> {
    let mut section = Section::new(TITLE, "without it");
    let (repetitions, length) =
        if options.quick { (1, Duration::from_millis(100)) } else { (7, Duration::from_millis(200)) };
    type Frames = fn(u32) -> Result<Exchange>;
    let subjects: [(&str, &Pipeline, Vec<TableEntry>, Frames); 2] = [
        ("gateway: forward", gateway, entries()?, |flow| exchange(ForwardingPath::Named, flow, FRAME_BYTES)),
        ("IPv4 router", plain, router::entries(&plain.info, ROUND)?, |flow| router::exchange(ROUND, flow, FRAME_BYTES)),
    ];
    for (name, pipeline, entries, frame) in subjects {
        let dataplane = Dataplane::new(Program::compile(&pipeline.json)?, Arc::new(FrozenClock));
        install(&dataplane, &pipeline.info, &entries)?;
        for (case, destinations, are_new) in CASES {
            let frames = (0..ROUND).map(|n| Ok(frame(n % destinations)?.sent)).collect::<Result<Vec<_>>>()?;
            let mut samples = [Vec::new(), Vec::new()];
            for _ in 0..repetitions {
                for (samples, caching) in samples.iter_mut().zip([FlowCaching::On, FlowCaching::Off]) {
                    let worker = Worker::new(&dataplane).with_flow_cache(caching);
                    samples.push(nanoseconds(worker, &dataplane, &frames, are_new, length)?);
                }
            }
            let [ours, peer] = samples.map(Cell::samples);
            section.rows.push(Row { peer, ..Row::alone(format!("{name}, {case}"), "ns/packet", Better::Lower, ours) });
        }
    }
    section.notes.push(format!(
        "As the pipeline in memory, {repetitions} repetitions of {} s, with and without the cache in turn. New flows have \
         {} destinations and ever new source addresses, and begin after the cache's {} records are in use.",
        number(length.as_secs_f64()),
        number(ROUND.into()),
        number(MAX_CACHED_FLOWS as f64)
    ));
    Ok(section)
}

fn nanoseconds(
    mut worker: Worker,
    dataplane: &Dataplane,
    frames: &[Vec<u8>],
    are_new: bool,
    length: Duration,
) -> Result<f64> {
    let mut changed = frames.to_vec();
    let (mut measured, mut busy) = (0, Duration::ZERO);
    for round in 0..SOURCES {
        if are_new {
            changed.iter_mut().zip(frames).for_each(|(changed, frame)| shift_source(changed, frame, round));
        }
        let now: Vec<&[u8]> = changed.iter().map(Vec::as_slice).collect();
        let cpu = thread_cpu_time()?;
        pass(&mut worker, dataplane, PORTS[0], &now, 1);
        if round >= WARM_UP {
            busy += thread_cpu_time()?.saturating_sub(cpu);
            measured += frames.len();
        }
        if busy >= length {
            break;
        }
    }
    let stats = worker.stats();
    ensure!(stats.sent == stats.received, "{} of {} frames were forwarded", stats.sent, stats.received);
    Ok(busy.as_nanos() as f64 / measured as f64)
}

/// Moves `amount` from the upper half of a frame's source address to the lower one, which changes no checksum.
fn shift_source(changed: &mut [u8], frame: &[u8], amount: u16) {
    let half = |at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
    let halves = [half(SOURCE_AT) - amount, half(SOURCE_AT + 2) + amount].map(u16::to_be_bytes);
    changed[SOURCE_AT..][..4].copy_from_slice(halves.as_flattened());
}
