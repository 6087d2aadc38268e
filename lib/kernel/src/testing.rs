//! What the tests of several modules share.

use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(30);

/// Waits for a condition, and fails the test if it does not come true.
#[track_caller]
pub(crate) fn until(is_so: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "the condition is still false after {PATIENCE:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
