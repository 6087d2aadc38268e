//! The subcommands of `dmux-conformance` report success only if they have tested something.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

fn programs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../softswitch/tests/programs")
}

/// Runs `dmux-conformance` in the directory, with the words of `line` as its arguments.
fn run(directory: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dmux-conformance"));
    command.current_dir(directory).args(line.split(' ')).output().unwrap()
}

#[track_caller]
fn assert_passes(directory: &Path, line: &str) {
    let output = run(directory, line);
    assert!(output.status.success(), "{output:?}");
}

#[track_caller]
fn assert_refuses(directory: &Path, line: &str, cause: &str) {
    let output = run(directory, line);
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{output:?}");
}

#[test]
fn stf_fails_without_a_test() {
    assert_passes(&programs(), "stf . --only bitless");
    assert_refuses(&programs(), "stf . --only misspelt", "no test has run");
}

#[test]
fn diff_fails_without_a_case() {
    assert_passes(&programs(), "diff router --against router --rounds 1 --frames 5");
    assert_refuses(&programs(), "diff router --against router --only misspelt", "no case to run");
    assert_refuses(&programs(), "diff router --against router --rounds 0", "no case to run");
}

#[test]
fn fuzz_fails_without_a_usable_program() {
    let scratch = tempfile::tempdir().unwrap();
    let directory = scratch.path();
    assert_refuses(directory, "fuzz json . --once", "no program to fuzz");
    assert_refuses(directory, "fuzz packets . --once", "no program to fuzz");

    for file in ["router.json", "router.p4info.txtpb"] {
        std::fs::copy(programs().join(file), directory.join(file)).unwrap();
    }
    assert_passes(directory, "fuzz json . --once");
    assert_passes(directory, "fuzz packets . --once");

    std::fs::write(directory.join("router.json"), "[]").unwrap();
    assert_refuses(directory, "fuzz packets . --once", "can use none of these programs");
}
