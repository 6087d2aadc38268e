//! The task that checks a server's health at intervals, for the daemon.
//!
//! It runs the [`Probe`], lets [`Health`] decide the server's condition, and publishes each change with its reason on a
//! watch channel.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::health::{Condition, Health, HealthPolicy};
use super::probe::{Failure, Probe};
use super::stall::{STALLED_AFTER, Stall};

/// A server's condition, and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReport {
    pub condition: Condition,
    /// The last failure, as a clause for people. Empty if the server is healthy.
    pub why: String,
}

impl HealthReport {
    /// The state before the first check.
    pub const UNCHECKED: Self = Self { condition: Condition::Unchecked, why: String::new() };
    /// The state of a server that is not checked.
    pub const HEALTHY: Self = Self { condition: Condition::Healthy, why: String::new() };
}

/// The reported reason of a server's condition. Another one replaces it only if it persists, because reasons may
/// alternate.
#[derive(Debug, Default)]
struct Reason {
    reported: String,
    /// The reason of the last failed check, which may replace the reported one.
    next: String,
    /// Number of the last checks that failed for the next reason.
    count: u32,
}

impl Reason {
    /// Counts a failed check. Returns whether its reason now replaces the reported one, which takes `needed` failures
    /// in a row with that reason. Successful checks between them do not end the row.
    fn count_failure(&mut self, why: &str, needed: u32) -> bool {
        if self.next != why {
            self.next = why.to_owned();
            self.count = 0;
        }
        self.count = self.count.saturating_add(1);
        let replaces = self.reported != why && self.count >= needed;
        if replaces {
            why.clone_into(&mut self.reported);
        }
        replaces
    }
}

/// Checks a server until all receivers are dropped. Sends each change of its condition, or of the reason.
pub async fn monitor_health(probe: Probe, policy: HealthPolicy, reports: watch::Sender<HealthReport>) {
    let began = Instant::now();
    let mut health = Health::new(policy, Duration::ZERO);
    let mut reason = Reason::default();
    let mut stall = Stall::default();
    loop {
        let jittered_interval = health.next_check(rand::random());
        let next = Instant::now() + jittered_interval;
        let mut result = tokio::select! {
            result = probe.run() => result,
            () = reports.closed() => return,
        };
        // The kernel completes a handshake even for a server that hangs, so its queue of connections is checked too.
        if result.is_ok() && stall.detect(began.elapsed(), probe.unaccepted().await) {
            let why = format!("its application has accepted none of its waiting clients for {STALLED_AFTER:?}");
            result = Err(Failure::unhealthy(why));
        }

        let (outcome, why) = match result {
            Ok(()) => (Ok(()), String::new()),
            Err(failure) => (Err(failure.kind), failure.why),
        };
        let change = health.record(began.elapsed(), outcome);
        let is_still_failing = !why.is_empty() && health.condition() != Condition::Healthy;
        if let Some(condition) = change {
            reason = Reason { reported: why.clone(), ..Reason::default() };
            reports.send_replace(HealthReport { condition, why });
        } else if is_still_failing {
            // A new reason has to last for as many checks as make a healthy server fail.
            let is_reason_replaced = reason.count_failure(&why, policy.fall);
            if is_reason_replaced {
                reports.send_modify(|report| report.why = why);
            }
        }

        tokio::select! {
            () = sleep_until(next) => {}
            () = reports.closed() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, TcpStream};

    use super::*;
    use crate::check::Check;

    #[tokio::test]
    async fn a_server_that_accepts_nothing_fails_the_default_check_until_it_does() {
        const PATIENCE: Duration = Duration::from_secs(60);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let SocketAddr::V4(server) = listener.local_addr().unwrap() else { panic!("no IPv4") };
        let probe = Probe::new(Check::parse("tcp", None, None).unwrap(), server, PATIENCE).unwrap();
        let policy = HealthPolicy {
            interval: Duration::from_millis(200),
            fall: 1,
            rise: 1,
            refusal_ends_flows: false,
            is_local: true,
        };
        let (sender, mut reports) = watch::channel(HealthReport::UNCHECKED);
        tokio::spawn(monitor_health(probe, policy, sender));
        let mut until = async |condition| {
            let report = reports.wait_for(|report| report.condition == condition);
            tokio::time::timeout(PATIENCE, report).await.unwrap().unwrap().why.clone()
        };
        until(Condition::Healthy).await;

        let _client = TcpStream::connect(server).unwrap();
        assert!(until(Condition::Draining).await.contains("none of its waiting clients"));

        std::thread::spawn(move || listener.incoming().for_each(drop));
        until(Condition::Healthy).await;
    }

    #[test]
    fn a_new_reason_is_reported_when_it_persists() {
        let mut reason = Reason { reported: "refused".into(), ..Reason::default() };
        let failures = ["refused", "404", "refused", "404", "404", "404", "404", "refused", "refused", "refused"];
        let reported = failures.map(|why| reason.count_failure(why, 3));
        assert_eq!(reported, [false, false, false, false, false, true, false, false, false, true]);
    }
}
