//! Labs, tests and benchmarks start their switches through `dmux-lab`, so that another kind of switch is one change.

use std::path::Path;

/// The sources that start processes.
const FOLDERS: [&str; 3] = ["dmux/lab", "dmux/tests", "testing/bench"];
/// The file with a switch's command line, and the tests of that command's own flags. The last one starts the adapter for
/// Tofino, with the command of its guide.
const ALLOWED: [&str; 4] = [
    "dmux/lab/src/switch.rs",
    "dmux/tests/it/cli.rs",
    "dmux/tests/it/switch_flags.rs",
    "dmux/tests/it/tofino/on_the_stand_in.rs",
];

#[test]
fn one_file_has_the_command_line_of_a_switch() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut pending = FOLDERS.map(|folder| root.join(folder)).to_vec();
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with(file!()) {
            let text = std::fs::read_to_string(&path).unwrap();
            if ["--p4runtime", "--grpc-server-addr", r#"["switch", "-"#].iter().any(|flag| text.contains(flag)) {
                found.push(path);
            }
        }
    }
    found.sort();
    assert_eq!(found, ALLOWED.map(|file| root.join(file)), "start switches by `Testbed::start_switch`");
}
