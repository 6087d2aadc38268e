//! Waiting for conditions, always with a timeout.

use std::time::{Duration, Instant};

use crate::{Error, Result};

const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(100);

/// Repeats `probe` until it returns a value. The pauses grow with the time waited, because many probes start a process,
/// which takes processor time from the daemons.
pub fn until<T>(timeout: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(value) = probe() {
            return Ok(value);
        }
        if began.elapsed() >= timeout {
            return Err(Error::Timeout { what: what.to_owned(), timeout, source: None });
        }
        std::thread::sleep((began.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE));
    }
}

/// Repeats `probe` until it returns a value, with constant pauses, so that the caller can measure the time. Errors are
/// retried, because a daemon may be starting; only [`Error::Exited`] ends the wait at once.
pub async fn until_async<T>(
    timeout: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        let source = match probe().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => None,
            Err(error) if matches!(error.downcast_ref(), Some(Error::Exited { .. })) => return Err(error),
            Err(error) => Some(error),
        };
        if began.elapsed() >= timeout {
            return Err(Error::Timeout { what: what.to_owned(), timeout, source }.into());
        }
        tokio::time::sleep(MIN_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timeout_names_the_condition_and_the_last_error() {
        let error = until_async::<()>(Duration::ZERO, "it answers", async || anyhow::bail!("refused")).await;
        assert_eq!(format!("{:#}", error.unwrap_err()), "it answers: not within 0 s: refused");
    }

    #[tokio::test]
    async fn errors_are_retried_until_a_process_has_ended() {
        let exited = Error::Exited { name: "switch".into(), status: Default::default(), log: String::new() };
        let mut errors = vec![exited.into(), anyhow::anyhow!("refused")];
        let error = until_async::<()>(Duration::MAX, "it answers", async || Err(errors.pop().unwrap())).await;
        assert!(error.unwrap_err().to_string().starts_with("switch ended"));
    }
}
