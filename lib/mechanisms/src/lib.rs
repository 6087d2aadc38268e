//! Small mechanisms that many protocols need, each once. They take `now`, and have no IO or randomness.
//!
//! This crate is not for direct use: its items may change in any release.

mod backoff;
mod cookies;
mod liveness;
mod rate;
mod replay;

use std::time::Duration;

pub use backoff::Backoff;
pub use cookies::{COOKIE_WINDOW, Cookies};
pub use liveness::{Attempt, Attempts, Liveness, MAX_MARGIN, Patience, ResponseTime, Verdict};
pub use rate::{RateLimiter, SourceLimiter};
pub use replay::ReplayWindow;

/// The smoothed round trip after one more sample, which has the weight 1/8 (RFC 6298 §2).
pub fn smoothed_rtt(before: Duration, sample: Duration) -> Duration {
    (before * 7 + sample) / 8
}
