//! Repeated attempts while a machine's daemons start or stop.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::agent::connection::PATIENCE;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats an attempt while the daemons start. The error is the last one.
pub(crate) async fn patiently<T>(mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let end = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < end => sleep(POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}
