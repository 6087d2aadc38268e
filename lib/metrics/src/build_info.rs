//! The version and commit of the running program.

use std::sync::OnceLock;

use crate::Text;

/// The version that all crates of dmux share.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit, once. It comes from the program, because otherwise each commit would rebuild the libraries.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The commit, or "unknown".
pub fn commit() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}

/// Adds the metric `dmux_build_info`.
pub fn write(text: &mut Text) {
    let mut family = text.family("dmux_build_info", "Always 1; the labels name the running binary.");
    family.sample(&[("version", &VERSION), ("commit", &commit())], 1);
}
