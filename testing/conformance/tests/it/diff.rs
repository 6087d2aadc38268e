//! A short run of the differential harness: the same cases each time. `make conformance` runs more of them.

use std::path::Path;

use dmux_conformance::diff::{Case, Peer, compare, compare_with};
use dmux_conformance::program::{Program, on_path};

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
