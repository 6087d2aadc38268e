//! A short run of the differential harness: the same cases each time. `make conformance` runs more of them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use dmux_conformance::diff::{Case, Peer, compare, compare_with};
use dmux_conformance::generate::{Entries, coverage};
use dmux_conformance::program::{Program, on_path};
use dmux_conformance::seeded_rng::SeededRng;
use dmux_conformance::target::Frame;
use dmux_p4rt::p4::v1;
use dmux_softswitch::pipeline::{Clock, FlowCaching, TableIx, Target, Worker};
use dmux_softswitch::server::config::ForwardingPipeline;
use dmux_softswitch::server::role::Access;

use crate::planned;

/// Programs that the embedded switch supports completely.
const PROGRAMS: [&str; 12] = [
    "bitless",
    "casts",
    "checksum",
    "const_entries",
    "control_flow",
    "handed_metadata",
    "left_open",
    "parser_errors",
    "parser_lookahead",
    "router",
    "saturating",
    "signed",
];

#[tokio::test]
#[ignore = "needs simple_switch_grpc"]
async fn the_embedded_switch_equals_bmv2_for_generated_cases() {
    let bmv2 = on_path("simple_switch_grpc").expect("simple_switch_grpc (BMv2) is on PATH");
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../softswitch/tests/programs");
    for name in PROGRAMS {
        let program = Program::load(&directory.join(name)).unwrap();
        let case = Case::new(&program, 1, 64).unwrap();
        let report = compare(&bmv2, &program, &case).await.unwrap();
        assert_eq!(report.differences, [""; 0], "{name}");
        assert_eq!(report.sent + case.open, 64, "{name}");
        assert!(report.sent > 32, "{name}: P4 leaves too much open");
    }
}

#[tokio::test]
async fn differences_between_two_versions_are_found() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../softswitch/tests/programs");
    let program = Program::load(&directory.join("casts")).unwrap();
    let case = Case::new(&program, 1, 64).unwrap();
    let report = compare_with(Peer::Version(&program), &program, &case).await.unwrap();
    assert_eq!(report.differences, [""; 0]);
    assert!(report.equal_frames > 0, "no frame passed the program");

    // A version that sends frames without their headers.
    let mut tree = program.tree().unwrap();
    tree["deparsers"][0]["order"] = serde_json::json!([]);
    let other = Program { json: serde_json::to_vec(&tree).unwrap(), ..program.clone() };
    let report = compare_with(Peer::Version(&other), &program, &case).await.unwrap();
    assert!(report.differences.iter().any(|d| d.contains("the other version sends")), "{:?}", report.differences);
}

/// The gateway with a controller's entries: a frame for each path, and mutants with another byte in their headers.
fn planned_case() -> (Entries, Vec<Frame>) {
    const MUTANTS: usize = 20;
    const HEADER_BYTES: usize = 60;
    const IPV4_HEADER: std::ops::Range<usize> = 14..34;

    let mut dice = SeededRng::new(1);
    let mut frames = Vec::new();
    for (port, frame) in planned::cases()
        .into_iter()
        .map(|case| case.frame)
        .chain(planned::further_frames())
        .chain(planned::ipv6_frames())
    {
        frames.push((port, frame.clone()));
        for _ in 0..MUTANTS {
            let mut mutant = frame.clone();
            mutant[dice.below(HEADER_BYTES)] ^= 1 << dice.below(8);
            if mutant[12..14] == dmux_wire::ethernet::IPV4.to_be_bytes() {
                mutant[24..26].fill(0);
                let checksum = dmux_wire::checksum::Sum::default().bytes(&mutant[IPV4_HEADER]).finish();
                mutant[24..26].copy_from_slice(&checksum.to_be_bytes());
            }
            frames.push((port, mutant));
        }
    }
    (Entries { first: Vec::new(), tables: planned::entries(true, 0) }, frames)
}

#[test]
fn the_planned_case_hits_all_tables_of_the_gateway() {
    let (entries, frames) = planned_case();
    let tables = coverage(&planned::v1model_program(), &entries, &frames).unwrap().tables;
    assert!(tables.len() > 20 && tables.values().all(|is_hit| *is_hit), "{tables:?}");
}

#[tokio::test]
#[ignore = "needs simple_switch_grpc"]
async fn the_embedded_switch_equals_bmv2_for_the_planned_case() {
    let program = planned::v1model_program();
    let bmv2 = on_path("simple_switch_grpc").expect("simple_switch_grpc is on PATH");
    let (entries, frames) = planned_case();
    let case = Case::of(&program, entries, frames, 1).unwrap();
    let report = compare(&bmv2, &program, &case).await.unwrap();
    println!("{report:?}, {} excluded, {}", case.open, case.coverage);
    assert!(report.differences.is_empty() && report.stopped.is_empty() && report.equal_frames > 500);
}

struct StoppedClock;

impl Clock for StoppedClock {
    fn now_us(&self) -> u64 {
        0
    }
}

#[test]
#[ignore = "needs root"]
fn the_kernel_path_equals_the_workers_for_the_planned_case() {
    let program = planned::v1model_program();
    let (entries, frames) = planned_case();
    let config =
        v1::ForwardingPipelineConfig { p4info: Some(program.info), p4_device_config: program.json, cookie: None };
    let updates: Vec<_> = entries.all().map(dmux_p4rt::client::insert).collect();
    let mut sides = [FlowCaching::Off, FlowCaching::Kernel].map(|caching| {
        let pipeline = ForwardingPipeline::new(
            config.clone(),
            Arc::new(StoppedClock),
            Target { priority_queues: 8, ..Target::default() },
        )
        .unwrap();
        pipeline.write(&Access::default(), &updates, v1::write_request::Atomicity::ContinueOnError).unwrap();
        let mut worker = Worker::new(&pipeline.dataplane).with_flow_cache(caching);
        worker.seed(1);
        (worker, pipeline)
    });

    // Twice, because the first packet of a flow writes its cell.
    for ((port, frame), ms) in frames.iter().flat_map(|frame| [frame; 2]).zip(1..) {
        let [expected, sent] = sides.each_mut().map(|(worker, pipeline)| {
            let mut sent = Vec::new();
            worker.process(&pipeline.dataplane, *port, frame, 1000 * ms, &mut |port, frame: &[u8]| {
                sent.push((port, frame.to_vec()))
            });
            sent
        });
        assert_eq!(sent, expected, "{frame:02x?} at port {port}");
    }

    let [expected, counted] = sides.map(|(_, pipeline)| {
        let mut entries = BTreeSet::new();
        for table in 0..pipeline.dataplane.program().tables().len() {
            pipeline
                .dataplane
                .for_each_entry(TableIx(table), &mut |entry| _ = entries.insert(format!("{table} {entry:?}")))
                .unwrap();
        }
        entries
    });
    assert_eq!(counted.symmetric_difference(&expected).next(), None);
    let in_kernel = dmux_softswitch_pipeline::internal::kernel::forced_packets();
    println!("{in_kernel} packets took the kernel path");
    assert!(in_kernel > 100);
}
