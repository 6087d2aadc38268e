//! Decides a server's condition from the results of its checks. `monitor` feeds it. No IO, no clock.
//!
//! ```text
//!  Unchecked ── a failure ──▶ Waiting
//!      └────── a success ──────┴──▶ Healthy ── `fall` failures in a row ──▶ Draining
//!                                    ▲  │                                      │
//!                                    │  └──────▶ Gone ◀── its flows cannot continue
//!                                    └── `rise` successes in a row, from Draining or Gone
//! ```
//!
//! A *draining* server keeps its flows and gets no new ones. One that is *gone* has left its anycast group.

use std::time::Duration;

/// Time without any answer from another host, not even a refusal, after which its server's connections count as lost.
const HOST_TIMEOUT: Duration = Duration::from_secs(60);
/// A check is earlier or later by up to `interval / JITTER`, so that the checks of many servers spread out.
const JITTER: u32 = 10;

/// When checks take place, and how many change a server's condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthPolicy {
    /// Time from the start of a check to the start of the next one.
    pub interval: Duration,
    /// Consecutive failed checks after which the server gets no new flows.
    pub fall: u32,
    /// Consecutive successful checks after which it gets new flows again.
    pub rise: u32,
    /// A refusal shows that existing flows cannot continue. True for UDP: without a socket, nothing serves them. TCP
    /// connections outlive the socket that accepted them.
    pub refusal_ends_flows: bool,
    /// The server runs on the host that checks it. Then the host is alive, though the server may be silent.
    pub is_local: bool,
}

/// Kind of a failed check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// Nothing listens on the port.
    Refused,
    /// The host does not answer at all.
    Silent,
    /// The server answers wrongly, or accepts connections and does not answer.
    Unhealthy,
}

/// State of a server in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// No check has ended yet.
    Unchecked,
    /// No check has succeeded yet, so the server has not joined.
    Waiting,
    /// The server is a member.
    Healthy,
    /// The server is a member, and keeps its flows, but gets no new ones.
    Draining,
    /// The server has left the group, because its flows cannot continue.
    Gone,
}

/// A server's health.
#[derive(Debug, Clone)]
pub struct Health {
    policy: HealthPolicy,
    condition: Condition,
    /// Number of the last checks with the same result.
    streak: u32,
    /// Whether that result is a success.
    has_succeeded: bool,
    /// Time of the last check that the host answered in any way.
    last_answer: Duration,
}

impl Health {
    /// A server that has not been checked.
    pub fn new(policy: HealthPolicy, now: Duration) -> Self {
        Self { policy, condition: Condition::Unchecked, streak: 0, has_succeeded: false, last_answer: now }
    }

    /// The server's current condition.
    pub fn condition(&self) -> Condition {
        self.condition
    }

    /// Records the result of a check. Returns the server's condition if it has changed.
    pub fn record(&mut self, now: Duration, result: Result<(), FailureKind>) -> Option<Condition> {
        self.streak = if result.is_ok() == self.has_succeeded { self.streak.saturating_add(1) } else { 1 };
        self.has_succeeded = result.is_ok();

        let is_host_alive = result != Err(FailureKind::Silent) || self.policy.is_local;
        if is_host_alive {
            self.last_answer = now;
        }

        let condition = match result {
            Ok(()) => self.after_success(),
            Err(kind) => self.after_failure(now, kind),
        };
        if condition == self.condition {
            return None;
        }
        self.condition = condition;
        Some(condition)
    }

    fn after_success(&self) -> Condition {
        match self.condition {
            // A new server joins with the first success, as in Envoy.
            Condition::Unchecked | Condition::Waiting => Condition::Healthy,
            Condition::Draining | Condition::Gone if self.streak >= self.policy.rise => Condition::Healthy,
            same => same,
        }
    }

    fn after_failure(&self, now: Duration, kind: FailureKind) -> Condition {
        let has_lost_socket = kind == FailureKind::Refused && self.policy.refusal_ends_flows;
        let has_lost_host = now.saturating_sub(self.last_answer) >= HOST_TIMEOUT;
        let is_gone = has_lost_socket || has_lost_host;

        match self.condition {
            Condition::Unchecked => Condition::Waiting,
            Condition::Healthy if self.streak < self.policy.fall => Condition::Healthy,
            Condition::Healthy | Condition::Draining if is_gone => Condition::Gone,
            Condition::Healthy => Condition::Draining,
            same => same,
        }
    }

    /// Time from the start of the last check to the next one. `random` is any number.
    pub fn next_check(&self, random: u32) -> Duration {
        let jitter = self.policy.interval / JITTER;
        let earliest = self.policy.interval.saturating_sub(jitter);
        let fraction = f64::from(random) / f64::from(u32::MAX);
        earliest + (jitter * 2).mul_f64(fraction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: HealthPolicy =
        HealthPolicy { interval: Duration::from_secs(1), fall: 3, rise: 2, refusal_ends_flows: false, is_local: false };
    const OK: Result<(), FailureKind> = Ok(());
    const REFUSED: Result<(), FailureKind> = Err(FailureKind::Refused);
    const SILENT: Result<(), FailureKind> = Err(FailureKind::Silent);
    const UNHEALTHY: Result<(), FailureKind> = Err(FailureKind::Unhealthy);

    /// The changes after these checks, one a second, each with the number of its check.
    fn changes(policy: HealthPolicy, results: &[Result<(), FailureKind>]) -> Vec<(u64, Condition)> {
        let mut health = Health::new(policy, Duration::ZERO);
        let record = |(n, &result)| Some((n, health.record(Duration::from_secs(n), result)?));
        (1..).zip(results).filter_map(record).collect()
    }

    #[test]
    fn several_failures_drain_a_server_and_several_successes_end_that() {
        use Condition::{Draining, Healthy, Waiting};
        let results = [OK, REFUSED, REFUSED, OK, REFUSED, UNHEALTHY, REFUSED, REFUSED, OK, REFUSED, OK, OK, OK];
        assert_eq!(changes(POLICY, &results), [(1, Healthy), (7, Draining), (12, Healthy)]);
        assert_eq!(changes(POLICY, &[REFUSED, UNHEALTHY, REFUSED, REFUSED, OK]), [(1, Waiting), (5, Healthy)]);
        let hasty = HealthPolicy { fall: 1, rise: 1, ..POLICY };
        assert_eq!(changes(hasty, &[OK, REFUSED, OK]), [(1, Healthy), (2, Draining), (3, Healthy)]);
    }

    #[test]
    fn a_server_leaves_when_its_flows_cannot_continue() {
        use Condition::{Draining, Gone, Healthy};
        let udp = HealthPolicy { refusal_ends_flows: true, ..POLICY };
        assert_eq!(changes(udp, &[OK, REFUSED, REFUSED, REFUSED, OK, OK]), [(1, Healthy), (4, Gone), (6, Healthy)]);
        let hangs_and_ends = [OK, UNHEALTHY, UNHEALTHY, UNHEALTHY, REFUSED, UNHEALTHY];
        assert_eq!(changes(udp, &hangs_and_ends), [(1, Healthy), (4, Draining), (5, Gone)]);
    }

    #[test]
    fn a_host_that_is_silent_for_long_has_no_connections() {
        use Condition::{Draining, Gone, Healthy};
        let silent = |answers: &[u64]| -> Vec<_> {
            (1..=130)
                .map(|n| {
                    if n == 1 {
                        OK
                    } else if answers.contains(&n) {
                        REFUSED
                    } else {
                        SILENT
                    }
                })
                .collect()
        };
        assert_eq!(changes(POLICY, &silent(&[])), [(1, Healthy), (4, Draining), (61, Gone)]);
        assert_eq!(changes(POLICY, &silent(&[50])), [(1, Healthy), (4, Draining), (110, Gone)]);
        let local = HealthPolicy { is_local: true, ..POLICY };
        assert_eq!(changes(local, &silent(&[])), [(1, Healthy), (4, Draining)], "this host is alive");
    }

    #[test]
    fn checks_spread_over_a_fifth_of_the_interval() {
        let health = Health::new(POLICY, Duration::ZERO);
        let at = [0, u32::MAX / 2, u32::MAX].map(|random| health.next_check(random).as_millis());
        assert_eq!(at, [900, 1000, 1100]);
    }
}
