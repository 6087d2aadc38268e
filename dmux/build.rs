//! Finds the commit for `dmux --version`. Builds from an archive can give it as DMUX_COMMIT.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=DMUX_COMMIT");
    let commit = std::env::var("DMUX_COMMIT").ok().or_else(checked_out);
    println!("cargo:rustc-env=DMUX_BUILT_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

fn checked_out() -> Option<String> {
    let commit = git(&["rev-parse", "--short=8", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD"] {
        // A missing file would cause a new build each time.
        if let Some(file) = git(&["rev-parse", "--git-path", name]).filter(|file| Path::new(file).exists()) {
            println!("cargo:rerun-if-changed={file}");
        }
    }
    Some(commit)
}

/// The folder is given, because an archive may have been unpacked inside another repository.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=../.git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
