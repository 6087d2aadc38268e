//! The server's health, shared by its memberships at several gateways.

use tokio::sync::watch;

use crate::health::HealthPolicy;
use crate::monitor::{HealthReport, monitor_health};
use crate::probe::Probe;

/// A task that checks the server's health. Clones share it.
#[derive(Clone)]
pub(super) struct HealthMonitor {
    reports: watch::Receiver<HealthReport>,
}

impl HealthMonitor {
    /// Starts the task. Without a check, the server counts as healthy.
    pub(super) fn start(probe: Option<(Probe, HealthPolicy)>) -> Self {
        let first = if probe.is_some() { HealthReport::UNCHECKED } else { HealthReport::HEALTHY };
        let (sender, reports) = watch::channel(first);
        if let Some((probe, policy)) = probe {
            tokio::spawn(monitor_health(probe, policy, sender));
        }
        Self { reports }
    }

    /// The server's current health.
    pub(super) fn report(&mut self) -> HealthReport {
        self.reports.borrow_and_update().clone()
    }

    /// Waits for a change since the last [`report`](Self::report).
    pub(super) async fn changed(&mut self) {
        if self.reports.changed().await.is_err() {
            // Without a check, nothing changes.
            std::future::pending::<()>().await;
        }
    }
}
