//! Helpers for tests in a separate network namespace.

use std::process::Command;

/// Set in the process inside the namespace.
const INSIDE: &str = "DMUX_TEST_INSIDE_NAMESPACE";
/// Printed by that process after all checks have passed.
const THROUGH: &str = "all checks passed";

/// Runs `inside`, the whole body of the test `test`, in a separate network namespace.
///
/// The test program is started again inside `unshare` and runs that test there, because a user namespace needs a
/// separate process. The machine's own network is not changed. Without root or unprivileged user namespaces the test
/// fails with a message.
pub fn alone(test: &str, inside: impl FnOnce()) {
    unshared(&["--user", "--map-root-user", "--net"], test, inside);
}

/// As [`alone`], without a user namespace, in which no BPF programs can be loaded.
pub fn alone_as_root(test: &str, inside: impl FnOnce()) {
    unshared(&["--net"], test, inside);
}

fn unshared(namespaces: &[&str], test: &str, inside: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        inside();
        println!("{THROUGH}");
        return;
    }
    let inner = Command::new("unshare")
        .args(namespaces)
        .arg("--")
        .arg(std::env::current_exe().unwrap())
        .args(["--nocapture", "--include-ignored", test])
        .env(INSIDE, "1")
        .output()
        .expect("`unshare` (util-linux) is needed to test ports over interfaces");
    let text = format!("{}{}", String::from_utf8_lossy(&inner.stdout), String::from_utf8_lossy(&inner.stderr));
    assert!(
        !text.contains("unshare failed"),
        "no network namespace can be made here: run the tests as root, or allow unprivileged user namespaces \
         (sysctl kernel.unprivileged_userns_clone=1)\n{text}"
    );
    assert!(inner.status.success() && text.contains(THROUGH), "{text}");
}

/// Runs `ip` with these arguments.
pub fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status().expect("`ip` (iproute2) is needed");
    assert!(status.success(), "ip {arguments}");
}
