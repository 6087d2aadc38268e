//! All memberships of one server, one for each gateway. The daemon's main loop adds and ends them.
//!
//! Each is a task, because a gateway that does not answer must not delay the renewals at the others. A gateway is known
//! by its *registration* address, to which the server sends its requests.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use super::health::HealthMonitor;
use super::membership::{FirstRefusal, Membership};
use super::status::{MembershipStatus, StatusLog};
use super::{Gateway, JoinError, MemberError, Server, Stop};

/// The handles of one membership's task.
struct Running {
    task: AbortHandle,
    status: watch::Receiver<MembershipStatus>,
}

impl Running {
    fn registration(&self) -> Option<SocketAddrV4> {
        self.status.borrow().registration
    }
}

/// The tasks of a server's memberships.
pub(super) struct Memberships {
    server: Arc<Server>,
    health: HealthMonitor,
    /// Any send ends all tasks. The initial value has no meaning.
    stop: watch::Sender<Stop>,
    tasks: JoinSet<Result<(), JoinError>>,
    running: Vec<Running>,
}

impl Memberships {
    pub fn new(server: Arc<Server>, health: HealthMonitor) -> Self {
        Self { server, health, stop: watch::Sender::new(Stop::Leave), tasks: JoinSet::new(), running: Vec::new() }
    }

    /// Joins at a gateway. The notices name that gateway if it is one of several.
    pub fn add(&mut self, gateway: impl Gateway, is_one_of_several: bool, first_refusal: FirstRefusal) {
        let server = &self.server;
        let group = match gateway.registration() {
            Some(registration) if is_one_of_several => format!("{} at {registration}", server.group_name),
            _ => server.group_name.clone(),
        };
        let closes_flows = server.close_on_failure.unwrap_or(!server.is_tcp());
        let log = StatusLog::new(server.config.member, group, closes_flows);

        let membership = Membership::new(server.clone(), gateway, first_refusal);
        let status = membership.status();
        let task = self.tasks.spawn(membership.run(self.health.clone(), log, self.stop.subscribe()));
        self.running.push(Running { task, status });
    }

    /// Whether there is a membership at this gateway.
    pub fn has(&self, registration: SocketAddrV4) -> bool {
        self.running.iter().any(|running| running.registration() == Some(registration))
    }

    /// Ends the memberships at all gateways but these. The others have left the network, so they are not told.
    pub fn keep_only(&mut self, registrations: &BTreeSet<SocketAddrV4>) {
        let is_gone = |running: &mut Running| running.registration().is_none_or(|at| !registrations.contains(&at));
        for gone in self.running.extract_if(.., is_gone) {
            gone.task.abort();
        }
    }

    /// The current status of each membership.
    pub fn statuses(&self) -> Vec<MembershipStatus> {
        self.running.iter().map(|running| running.status.borrow().clone()).collect()
    }

    /// Waits for the next membership that fails. `None` when no task is left. Cancel safe.
    pub async fn next_failure(&mut self) -> Option<MemberError> {
        loop {
            match self.tasks.join_next().await? {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Some(error.into()),
                Err(task) if task.is_cancelled() => {}
                Err(task) => return Some(task.into()),
            }
        }
    }

    /// Ends all memberships, and returns the first failure.
    pub async fn end(mut self, how: Stop) -> Result<(), MemberError> {
        self.stop.send_replace(how);
        let mut result = Ok(());
        while let Some(failure) = self.next_failure().await {
            result = result.and(Err(failure));
        }
        result
    }
}
