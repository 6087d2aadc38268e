//! Namespaces and waiting for tests: a failure panics.

use std::time::Duration;

use crate::namespace::{self, Privileges};

/// Timeout of all conditions, long enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// Output of the process in the namespace after its test has passed. Its exit status is 0 also if it ran no test.
const PASSED: &str = "all checks passed";

/// Repeats `probe` until it returns a value.
#[track_caller]
pub fn wait<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    match crate::wait::until(PATIENCE, what, probe) {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}

/// Runs `body`, the whole of the calling test, in a new network namespace whose loopback interface is up.
pub fn inside(body: impl FnOnce()) {
    if is_inner_run(Privileges::UserNamespace) {
        body();
        println!("{PASSED}");
    }
}

/// As [`inside`], without a user namespace, so that BPF programs can be loaded.
pub fn inside_as_root(body: impl FnOnce()) {
    if is_inner_run(Privileges::Root) {
        body();
        println!("{PASSED}");
    }
}

/// Returns true in the namespace. Outside it, runs the calling test there and returns false.
fn is_inner_run(privileges: Privileges) -> bool {
    if namespace::is_inside() {
        ip("link set lo up");
        return true;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("the test harness names a test's thread after it");
    let mut command = namespace::reexecute(privileges).unwrap_or_else(|error| panic!("{error}"));
    let inner = command.args(["--nocapture", "--include-ignored", "--exact", test]).output().expect("unshare runs");
    let text = String::from_utf8_lossy(&[inner.stdout, inner.stderr].concat()).into_owned();
    assert!(inner.status.success() && text.contains(PASSED), "{text}");
    // Shown with --nocapture. The inner harness's result would count the test twice.
    for line in text.lines().filter(|line| !line.starts_with("test ") && *line != "running 1 test") {
        println!("{line}");
    }
    false
}

/// Runs `ip ARGUMENTS…`, which must succeed. Returns its output.
pub fn ip(arguments: &str) -> String {
    namespace::ip(arguments).unwrap_or_else(|error| panic!("{error}"))
}
