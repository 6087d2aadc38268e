//! The packet tests of the test programs (softswitch/tests/programs), on the embedded switch, and on BMv2 if it is
//! installed.

use std::path::{Path, PathBuf};

use dmux_conformance::program::{Program, on_path};
use dmux_conformance::stf::{parse, run};
use dmux_conformance::target::{Kind, set_flow_cache};
use dmux_softswitch::pipeline::FlowCaching;

const CACHING: [FlowCaching; 3] = [FlowCaching::Off, FlowCaching::On, FlowCaching::Forced];

/// Programs that BMv2's server cannot load or write, and one whose results depend on thread scheduling (queue depths).
const NOT_ON_BMV2: [&str; 3] = ["digest_types", "value_set", "intrinsic"];

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../softswitch/tests/programs")
}

fn tests(directory: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(directory).unwrap().map(|e| e.unwrap().path());
    let mut tests: Vec<_> = files.filter(|p| p.extension().is_some_and(|e| e == "stf")).collect();
    tests.sort();
    tests
}

/// Failures by test.
async fn failures(directory: &Path, kind: &Kind, except: &[&str]) -> Vec<String> {
    let mut failed = Vec::new();
    for test in tests(directory) {
        let program = Program::load(&test.with_extension("")).unwrap();
        if except.contains(&program.name.as_str()) {
            continue;
        }
        let commands = parse::parse(&std::fs::read_to_string(&test).unwrap()).unwrap();
        match run(kind, &program, &commands).await {
            Ok(outcome) if outcome.passed() && outcome.refused.is_empty() => {}
            Ok(outcome) => failed.push(format!("{}: {:?} {:?}", program.name, outcome.wrong, outcome.refused)),
            Err(error) => failed.push(format!("{}: {error:#}", program.name)),
        }
    }
    failed
}

#[test]
fn every_program_has_a_test() {
    let programs = Program::load_all(&directory()).unwrap();
    let tested: Vec<String> =
        tests(&directory()).iter().map(|t| t.file_stem().unwrap().to_string_lossy().into_owned()).collect();
    let untested: Vec<_> = programs.iter().filter(|p| !tested.contains(&p.name)).map(|p| &p.name).collect();
    assert_eq!(untested, [""; 0]);
    assert!(tested.len() > 20, "only {} tests", tested.len());
}

#[tokio::test]
async fn the_embedded_switch_passes_all_packet_tests() {
    for caching in CACHING {
        set_flow_cache(caching);
        assert_eq!(failures(&directory(), &Kind::Ours, &[]).await, [""; 0], "{caching:?}");
    }
}

/// Indices out of bounds and failed assertions, which crash BMv2 (docs/reference/bmv2-differences.md).
#[tokio::test]
async fn the_embedded_switch_survives_behaviour_that_bmv2_leaves_undefined() {
    let undefined = directory().join("undefined");
    assert!(tests(&undefined).len() >= 2, "the folder has no tests");
    for caching in CACHING {
        set_flow_cache(caching);
        assert_eq!(failures(&undefined, &Kind::Ours, &[]).await, [""; 0], "{caching:?}");
    }
}

#[tokio::test]
#[ignore = "needs simple_switch_grpc"]
async fn bmv2_passes_all_packet_tests() {
    let bmv2 = on_path("simple_switch_grpc").expect("simple_switch_grpc (BMv2) is on PATH");
    assert_eq!(failures(&directory(), &Kind::Bmv2(bmv2), &NOT_ON_BMV2).await, [""; 0]);
}
