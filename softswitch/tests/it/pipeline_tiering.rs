//! Tiered compilation: a program is interpreted at first, and changes to machine code under traffic.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dmux_softswitch::Switch;
use dmux_softswitch::pipeline::queue::QueueConfig;
use dmux_softswitch::pipeline::replication::{CloneSession, Replica};
use dmux_softswitch::pipeline::{
    Batch, COMPILE_AFTER_PACKETS, Dataplane, EgressQueues, MatchValue, Program, Target, Worker,
};
use dmux_softswitch::ports::LinkConfig;

use crate::p4runtime_support::{CPU_PORT, DEVICE, PATIENCE, frame, p4info, wire};
use crate::pipeline_support::{Still, compiled, gateway, table};

const PORTAL: &[u8] = include_bytes!("../p4runtime_programs/portal.json");
const QUEUES: &[u8] = include_bytes!("../p4runtime_programs/queues.json");
const CHECKSUM: &[u8] = include_bytes!("../programs/checksum.json");

/// Timeout for a compilation, on a busy machine and in an unoptimised build.
const COMPILER_TIMEOUT: Duration = Duration::from_secs(120);

type SentFrames = Vec<(u16, Vec<u8>)>;

fn tiered(json: &[u8]) -> Dataplane {
    Dataplane::new(Program::compile_tiered(json, Target::default()).unwrap(), Arc::new(Still(0)))
}

fn plain(json: &[u8]) -> Dataplane {
    Dataplane::new(Program::compile_plainly(json).unwrap(), Arc::new(Still(0)))
}

fn process(worker: &mut Worker, dp: &Dataplane, frame: &[u8], now_us: u64) -> SentFrames {
    let mut sent = Vec::new();
    worker.process(dp, 4, frame, now_us, &mut |port, frame| sent.push((port, frame.to_vec())));
    sent
}

/// Without machine code, everything works but is slower, so no other test would fail.
#[test]
#[cfg_attr(
    not(any(target_arch = "x86_64", target_arch = "aarch64")),
    ignore = "needs a processor that cranelift supports"
)]
fn a_program_is_compiled_to_machine_code() {
    assert!(compiled(&gateway::json()).has_machine_code());
    assert!(!Program::compile_plainly(&gateway::json()).unwrap().has_machine_code());
    // The program checks the validity of several headers, each reached only through the previous check.
    assert!(compiled(include_bytes!("../programs/checksum_headers.json")).has_machine_code());
}

#[test]
fn the_compilation_starts_when_all_workers_together_have_processed_enough_packets() {
    let dp = tiered(PORTAL);
    let mut workers = [Worker::new(&dp), Worker::new(&dp)];
    let owners = Arc::strong_count(dp.program());
    // A compiler thread owns the program until it has delivered the code.
    let has_started = || Arc::strong_count(dp.program()) > owners || dp.program().has_machine_code();
    let mut receive = |packet: u64| {
        let worker = &mut workers[packet as usize % 2];
        process(worker, &dp, &[0; 60], 0);
        // Packets are reported at the start of the next batch.
        drop(worker.batch(&dp));
    };
    (1..COMPILE_AFTER_PACKETS).for_each(&mut receive);
    assert!(!has_started());
    receive(COMPILE_AFTER_PACKETS);
    assert!(has_started());
}

#[test]
fn packets_have_the_same_results_from_the_interpreter_to_the_hot_paths() {
    let dp = tiered(CHECKSUM);
    let reference = plain(CHECKSUM);
    let mut worker = Worker::new(&dp);
    let mut reference_worker = Worker::new(&reference);
    let deadline = Instant::now() + COMPILER_TIMEOUT;
    let mut packet = 0_u32;
    while worker.flow_cache_stats().hot_packets < 1000 {
        assert!(Instant::now() < deadline, "no hot path after {packet} packets");
        let mut frame = packet.to_le_bytes().repeat(5);
        // The kind of the second header.
        frame[0] %= 5;
        // A short frame shows the fields that an earlier packet has left in the slots.
        if packet.is_multiple_of(7) {
            frame.truncate(packet as usize % frame.len());
        }
        let expected = process(&mut reference_worker, &reference, &frame, 0);
        assert_eq!(process(&mut worker, &dp, &frame, 0), expected, "packet {packet}");
        packet += 1;
    }
    assert_eq!(worker.stats(), reference_worker.stats());
    assert!(worker.stats().sent > COMPILE_AFTER_PACKETS / 2);
}

#[test]
fn a_queued_packet_may_be_resumed_in_the_other_tier() {
    let expected = queue_across(&plain(QUEUES), |_| {});
    assert!(expected.len() > 64, "{} frames", expected.len());

    let dp = tiered(QUEUES);
    let sent = queue_across(&dp, |worker| {
        let deadline = Instant::now() + COMPILER_TIMEOUT;
        while !dp.program().has_machine_code() {
            assert!(Instant::now() < deadline, "no machine code");
            process(worker, &dp, &[2, 0, 0, 0], 0);
        }
    });
    assert_eq!(sent, expected);
}

/// Queues packets before `change_tier` and resumes them after it. Then queues more, for a worker that has not changed.
fn queue_across(dp: &Dataplane, change_tier: impl FnOnce(&mut Worker)) -> SentFrames {
    let queues = Arc::new(EgressQueues::new(1));
    queues.configure(1, QueueConfig { packets_per_second: Some(1000), depth: 1000, ..QueueConfig::default() });
    let replicas = vec![Replica { port: 1, instance: 1 }, Replica { port: 2, instance: 2 }];
    dp.replication().set_group(1, Some(replicas.clone()));
    dp.replication().set_session(1, Some(CloneSession { replicas, max_bytes: None, class_of_service: 0 }));
    // The third byte requests any combination of clones, multicast and recirculation.
    let send = |worker: &mut Worker, now_us| -> SentFrames {
        (0..16).flat_map(|extras| process(worker, dp, &[1, 0, extras, extras], now_us)).collect()
    };
    let drain = |batch: &mut Batch<'_, '_>, sent: &mut SentFrames| {
        while let Some(due) = queues.due() {
            batch.serve_queues(due, &mut |port, frame| sent.push((port, frame.to_vec())), &mut drop);
        }
    };

    let mut busy = Worker::new(dp).with_queues(Arc::clone(&queues));
    let mut late = Worker::new(dp).with_queues(Arc::clone(&queues));
    let mut interpreted_batch = late.batch(dp);
    let mut sent = send(&mut busy, 0);
    change_tier(&mut busy);
    drain(&mut busy.batch(dp), &mut sent);
    sent.extend(send(&mut busy, 10_000_000));
    drain(&mut interpreted_batch, &mut sent);
    sent
}

#[test]
fn a_switch_changes_to_machine_code_under_traffic_and_forwards_every_frame() {
    const BURST: u64 = 100;
    const BURSTS_WITH_MACHINE_CODE: u32 = 10;

    let switch = Switch::builder(DEVICE, CPU_PORT).workers(2).start().unwrap();
    switch.load_pipeline(p4info(), PORTAL.to_vec()).unwrap();
    // Ports 1 and 2 belong to different workers.
    let ports = [1, 2].map(|number| switch.add_memory_port(number, &LinkConfig::default()).unwrap());
    wire(&switch, 1, 2);
    wire(&switch, 2, 1);
    let pipeline = switch.pipeline().unwrap();
    let dp = &pipeline.dataplane;
    assert!(!dp.program().has_machine_code());

    let numbered = |number: u64| frame(1, 0x88b5, &number.to_be_bytes());
    let deadline = Instant::now() + COMPILER_TIMEOUT;
    let mut frames = 0;
    let mut compiled_bursts = 0;
    while compiled_bursts < BURSTS_WITH_MACHINE_CODE {
        assert!(Instant::now() < deadline, "no machine code after {frames} frames of each port");
        if dp.program().has_machine_code() {
            compiled_bursts += 1;
        }
        let burst = frames..frames + BURST;
        for port in &ports {
            burst.clone().for_each(|number| assert!(port.send(&numbered(number))));
        }
        for port in &ports {
            burst.clone().for_each(|number| assert_eq!(port.receive(PATIENCE), Some(numbered(number))));
        }
        frames = burst.end;
    }
    for port in [1, 2] {
        let counted = dp.direct_counter(table(dp, "PortalIngress.wire"), &[MatchValue::Exact(port)], 0).unwrap();
        assert_eq!(counted.packets, frames);
    }
}

#[test]
fn a_switch_that_compiles_at_load_has_machine_code_before_its_first_packet() {
    let switch = Switch::builder(DEVICE, CPU_PORT).compile_at_load().start().unwrap();
    switch.load_pipeline(p4info(), PORTAL.to_vec()).unwrap();
    assert!(switch.pipeline().unwrap().dataplane.program().has_machine_code());
}
