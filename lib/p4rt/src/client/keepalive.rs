//! Keepalives detect a hanging switch process. Its kernel keeps the connection open, so the session alone never ends.
//!
//! The keepalive is a `Capabilities` call, which is cheap for the switch. An error counts as an answer, too. A switch
//! that loads a program or reads a full table may answer no other call meanwhile, so the keepalive's timeout is at
//! least the timeout of the longest pending call.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::{Session, SessionError};
use crate::p4::v1::CapabilitiesRequest;
use crate::p4::v1::p4_runtime_client::P4RuntimeClient;

/// Pause between an answer and the next keepalive.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(1);
/// Keepalive timeout without pending calls.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Resolution of the time without an answer.
const TICK: Duration = Duration::from_millis(250);

/// Whether the switch answers, and the pending calls.
#[derive(Debug)]
pub(super) struct Health {
    silent_since: watch::Sender<Option<Instant>>,
    /// Number of pending calls, by their timeouts.
    calls: Mutex<BTreeMap<Duration, usize>>,
}

impl Health {
    pub(super) fn new() -> Self {
        Self { silent_since: watch::Sender::new(None), calls: Mutex::default() }
    }

    fn calls(&self) -> MutexGuard<'_, BTreeMap<Duration, usize>> {
        self.calls.lock()
    }

    /// The current keepalive timeout.
    fn timeout(&self) -> Duration {
        self.calls().last_key_value().map_or(IDLE_TIMEOUT, |(limit, _)| IDLE_TIMEOUT.max(*limit))
    }

    /// Waits until the switch stops answering. Returns the time of the first unanswered keepalive.
    async fn silence(&self) -> Instant {
        let mut silent_since = self.silent_since.subscribe();
        loop {
            let since = *silent_since.borrow_and_update();
            match since {
                Some(since) => return since,
                // An error is impossible, because `self` has the sender.
                None => drop(silent_since.changed().await),
            }
        }
    }

    fn note(&self, silent_since: Option<Instant>) {
        self.silent_since.send_if_modified(|now| std::mem::replace(now, silent_since) != silent_since);
    }
}

/// A pending call with its timeout.
struct ActiveCall<'a>(&'a Health, Duration);

impl<'a> ActiveCall<'a> {
    fn begin(health: &'a Health, limit: Duration) -> Self {
        *health.calls().entry(limit).or_default() += 1;
        Self(health, limit)
    }
}

impl Drop for ActiveCall<'_> {
    fn drop(&mut self) {
        let mut calls = self.0.calls();
        if let Some(count) = calls.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                calls.remove(&self.1);
            }
        }
    }
}

impl Session {
    /// Starts to send keepalives, one second apart. [`Session::silent_since`] returns their result.
    pub fn keep_alive(&self) {
        let (client, health) = (self.shared.client.clone(), self.shared.health.clone());
        let task = tokio::spawn(send_keepalives(client, self.device_id(), health)).abort_handle();
        if let Err(second) = self.shared.keepalives.set(task) {
            second.abort();
        }
    }

    /// The time of the first unanswered keepalive. `None` if the switch answers, or without [`Session::keep_alive`].
    pub fn silent_since(&self) -> Option<Instant> {
        *self.shared.health.silent_since.borrow()
    }

    /// The same session for optional calls. They fail with [`SessionError::Timeout`] at once if the switch hangs, or
    /// after `limit`, if that is shorter than the call's own timeout.
    #[must_use]
    pub fn fail_fast(&self, limit: Duration) -> Self {
        Self { fails_after: Some(limit), ..self.clone() }
    }

    /// Waits for an answer of the switch, with a timeout.
    pub(super) async fn answer<T>(
        &self,
        call: &'static str,
        limit: Duration,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, SessionError> {
        let health = &*self.shared.health;
        let limit = self.fails_after.map_or(limit, |fails_after| fails_after.min(limit));
        let answer = tokio::time::timeout(limit, answer);
        let answer = if self.fails_after.is_some() {
            tokio::select! {
                answer = answer => answer,
                since = health.silence() => {
                    return Err(self.shared.target.timeout(call, Duration::from_secs(since.elapsed().as_secs())));
                }
            }
        } else {
            let _call = ActiveCall::begin(health, limit);
            answer.await
        };
        answer
            .map_err(|_| self.shared.target.timeout(call, limit))?
            .map_err(|status| SessionError::refused(call, status))
    }
}

/// Runs until it is aborted. A keepalive has no deadline, because a switch that resumes answers the pending one first.
async fn send_keepalives(mut client: P4RuntimeClient<Channel>, device_id: u64, health: Arc<Health>) {
    loop {
        let sent = Instant::now();
        let answer = client.capabilities(CapabilitiesRequest { device_id });
        tokio::pin!(answer);
        // Counted in ticks, so that time in which this process itself was stopped does not count.
        let mut waited = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                // An error counts as an answer. If the connection has closed, the reader task ends the session.
                _ = &mut answer => break,
                () = tokio::time::sleep(TICK) => waited += TICK,
            }
            if waited >= health.timeout() {
                health.note(Some(sent));
            }
        }
        health.note(None);
        tokio::time::sleep(KEEPALIVE_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_is_that_of_the_longest_call_under_way() {
        let health = Health::new();
        let (write, load) = (Duration::from_secs(5), Duration::from_secs(30));
        let writes = [ActiveCall::begin(&health, write), ActiveCall::begin(&health, write)];
        let loads = ActiveCall::begin(&health, load);
        assert_eq!(health.timeout(), load);
        drop(loads);
        assert_eq!(health.timeout(), write);
        let [first, second] = writes;
        drop(first);
        assert_eq!(health.timeout(), write);
        drop(second);
        assert_eq!(health.timeout(), IDLE_TIMEOUT);
    }
}
