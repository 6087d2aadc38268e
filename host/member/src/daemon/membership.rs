//! A server's membership at one gateway: joins, renews and leaves, as the server's health requires.
//!
//! `Memberships` runs each as a task. In each round the task acts on the server's current health, reports its status,
//! and waits for the next renewal, a change of health, a query of the status, or the daemon's stop.
//!
//! | the server's condition | the membership |
//! | --- | --- |
//! | unchecked, waiting: no check has succeeded yet | does not join |
//! | healthy | joins, and renews its lease |
//! | draining: its checks fail | renews, and asks for no new flows |
//! | gone: its flows cannot continue | leaves |

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::health::HealthMonitor;
use super::status::{MembershipStatus, Status, StatusLog};
use super::{Gateway, JoinError, Notice, RETRY, Server, Share, Stop};
use crate::health::Condition;
use crate::monitor::HealthReport;

/// A renewal for a query of the status waits until the lease has this age. That bounds the traffic that queries cause.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// What happens if a gateway refuses the first attempt to join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstRefusal {
    /// The daemon fails, because the operator who has just started it has to mend something.
    Fails,
    /// The attempt is repeated.
    IsRepeated,
}

/// The state of one membership.
pub(super) struct Membership<G> {
    server: Arc<Server>,
    gateway: G,
    first_refusal: FirstRefusal,
    /// `None` while the server is not a member.
    lease_end: Option<Instant>,
    status: watch::Sender<MembershipStatus>,
    /// Changes with each query of the status.
    queries: watch::Receiver<()>,
}

/// The result of one round of a membership.
struct Update {
    /// `None` if the round says nothing new about it.
    status: Option<Status>,
    next: Next,
}

/// What a membership waits for, besides a change of the server's health.
#[derive(Clone, Copy)]
enum Next {
    /// The renewal of a lease of this duration.
    Renewal(Duration),
    Retry,
    Nothing,
}

impl<G: Gateway> Membership<G> {
    pub(super) fn new(
        server: Arc<Server>,
        gateway: G,
        first_refusal: FirstRefusal,
        queries: watch::Receiver<()>,
    ) -> Self {
        let status = watch::Sender::new(MembershipStatus { registration: gateway.registration(), status: None });
        Self { server, gateway, first_refusal, lease_end: None, status, queries }
    }

    /// Follows the membership's status.
    pub(super) fn status(&self) -> watch::Receiver<MembershipStatus> {
        self.status.subscribe()
    }

    /// Keeps the server a member while it is healthy, until `stop` changes.
    pub(super) async fn run(
        mut self,
        mut health: HealthMonitor,
        mut log: StatusLog,
        mut stop: watch::Receiver<Stop>,
    ) -> Result<(), JoinError> {
        loop {
            let update = self.update(health.report()).await;
            let is_first_status = !log.has_reported();
            let is_refusal_fatal = is_first_status && self.first_refusal == FirstRefusal::Fails;
            match update.status {
                Some(Status::Refused(why)) if is_refusal_fatal => return Err(JoinError::Refused(why)),
                Some(status) => self.report(&mut log, status),
                None => {}
            }

            tokio::select! {
                () = self.wait_for(update.next) => {}
                () = health.changed() => {}
                _ = stop.changed() => break,
            }
        }

        let how = *stop.borrow();
        self.end(how).await
    }

    async fn wait_for(&mut self, next: Next) {
        match next {
            Next::Renewal(lease) => self.wait_for_renewal(lease).await,
            Next::Retry => tokio::time::sleep(RETRY).await,
            Next::Nothing => std::future::pending().await,
        }
    }

    /// Waits until the renewal is due, or until the machine's agent queries the status.
    ///
    /// The agent does that before it tests the group as a client. A lease may last long, and a gateway that has
    /// rebooted or moved meanwhile cannot reach this server before its next request. Without an early renewal, the
    /// agent's tests would fail until then, and would blame a firewall.
    async fn wait_for_renewal(&mut self, lease: Duration) {
        // The gateway has just answered, which confirms the status for all earlier queries.
        self.queries.mark_unchanged();
        let query = async {
            tokio::time::sleep(CONFIRM_AFTER).await;
            self.queries.changed().await
        };

        tokio::select! {
            () = self.gateway.renewal_due(lease) => {}
            Ok(()) = query => {}
        }
    }

    /// Publishes a status, and tells the operator if it is new.
    fn report(&self, log: &mut StatusLog, status: Status) {
        self.status.send_modify(|own| own.status = Some(status.clone()));

        let is_member = status == Status::Member;
        let Some(line) = log.record(status) else { return };
        self.server.notify(if is_member { Notice::Joined(line) } else { Notice::Warning(line) });
    }

    async fn end(&mut self, how: Stop) -> Result<(), JoinError> {
        if self.lease_end.is_none() {
            return Ok(());
        }
        match how {
            Stop::Leave => self.gateway.leave().await,
            Stop::KeepFlows => {
                // A last lease without new flows keeps the existing ones while the daemon restarts.
                let share = Share { backup: self.is_backup(), draining: true, stopping: true };
                self.gateway.join(share).await.map(drop)
            }
        }
    }

    /// Whether the server takes only the flows that no other member can: always, or while a file says that it is full.
    fn is_backup(&self) -> bool {
        self.server.config.backup || self.server.full_while.as_ref().is_some_and(|file| file.exists())
    }

    /// Does what the server's condition requires.
    async fn update(&mut self, HealthReport { condition, why }: HealthReport) -> Update {
        match condition {
            Condition::Unchecked => Update { status: None, next: Next::Nothing },
            Condition::Waiting => Update { status: Some(Status::Waiting(why)), next: Next::Nothing },
            Condition::Healthy => self.renew(None).await,
            Condition::Draining => self.renew(Some(why)).await,
            Condition::Gone => {
                if self.lease_end.take().is_some() {
                    // The lease expires if this message is lost.
                    let _ = self.gateway.leave().await;
                }
                Update { status: Some(Status::Gone(why)), next: Next::Nothing }
            }
        }
    }

    /// Joins or renews the lease. `failure` is the reason why the server's own checks fail, if they do.
    async fn renew(&mut self, failure: Option<String>) -> Update {
        let share = Share { backup: self.is_backup(), draining: failure.is_some(), stopping: false };
        let lease = match self.gateway.join(share).await {
            Ok(lease) => lease,
            Err(error) => return self.after_error(error),
        };
        self.lease_end = Some(Instant::now() + lease.duration);

        // The status has one reason: that of the server's own checks, of its IPv6 port, or of the gateway's checks.
        let gateway_failure = lease.failed_checks.map(|failed| failed.to_string());
        let failure = failure.or(lease.ipv6_failure).or(gateway_failure);
        let status = failure.map_or(Status::Member, Status::Draining);
        Update { status: Some(status), next: Next::Renewal(lease.duration) }
    }

    fn after_error(&mut self, error: JoinError) -> Update {
        let has_lease = self.lease_end.is_some_and(|end| Instant::now() < end);
        let status = match error {
            // The server is a member until its lease ends.
            JoinError::Transient(_) if has_lease => return Update { status: None, next: Next::Retry },
            JoinError::Transient(why) => Status::Unreachable(why),
            JoinError::Refused(why) => Status::Refused(why),
        };
        self.lease_end = None;
        Update { status: Some(status), next: Next::Retry }
    }
}
