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
    /// Tells the tasks of each query of their status.
    queries: watch::Sender<()>,
    tasks: JoinSet<Result<(), JoinError>>,
    running: Vec<Running>,
}

impl Memberships {
    pub fn new(server: Arc<Server>, health: HealthMonitor) -> Self {
        Self {
            server,
            health,
            stop: watch::Sender::new(Stop::Leave),
            queries: watch::Sender::new(()),
            tasks: JoinSet::new(),
            running: Vec::new(),
        }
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

        let membership = Membership::new(server.clone(), gateway, first_refusal, self.queries.subscribe());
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

    /// The last status of each membership. The query also makes each renew its lease early.
    pub fn query_statuses(&self) -> Vec<MembershipStatus> {
        self.queries.send_replace(());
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

    use dmux_wire::ipv4::TCP;
    use tokio::sync::mpsc;
    use tokio::time::sleep;

    use super::*;
    use crate::core::MemberConfig;
    use crate::daemon::{Lease, Share};

    const SECOND: Duration = Duration::from_secs(1);
    /// No renewal of it is due during a test.
    const LONG_LEASE: Duration = Duration::from_hours(1);

    /// Grants long leases, and counts them.
    #[derive(Clone, Default)]
    struct CountingGateway(Arc<AtomicU32>);

    impl CountingGateway {
        fn leases(&self) -> u32 {
            self.0.load(Ordering::Relaxed)
        }
    }

    impl Gateway for CountingGateway {
        fn registration(&self) -> Option<SocketAddrV4> {
            None
        }

        async fn join(&mut self, _: Share) -> Result<Lease, JoinError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(Lease { duration: LONG_LEASE, failed_checks: None, ipv6_failure: None })
        }

        async fn leave(&mut self) -> Result<(), JoinError> {
            Ok(())
        }
    }

    fn join_at(gateways: &[CountingGateway]) -> Memberships {
        let group = "198.51.100.20:80".parse().unwrap();
        let member: SocketAddrV4 = "203.0.113.7:80".parse().unwrap();
        let server = Server {
            config: MemberConfig { group, transport: TCP, member, weight: 1, backup: false },
            group_name: format!("{group}/tcp"),
            last_port: group.port(),
            local_address: *member.ip(),
            direct_device: None,
            full_while: None,
            close_on_failure: None,
            gateway_check: None,
            notices: mpsc::unbounded_channel().0,
        };

        let mut memberships = Memberships::new(Arc::new(server), HealthMonitor::start(None));
        for gateway in gateways {
            memberships.add(gateway.clone(), gateways.len() > 1, FirstRefusal::Fails);
        }
        memberships
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_renews_the_long_lease_at_each_gateway_once() {
        let gateways = [CountingGateway::default(), CountingGateway::default()];
        let memberships = join_at(&gateways);
        sleep(5 * SECOND).await;
        assert_eq!(gateways.each_ref().map(CountingGateway::leases), [1, 1]);

        memberships.query_statuses();
        sleep(SECOND / 100).await;
        assert_eq!(gateways.each_ref().map(CountingGateway::leases), [2, 2]);

        sleep(60 * SECOND).await;
        assert_eq!(gateways.each_ref().map(CountingGateway::leases), [2, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn many_queries_cause_one_renewal_a_second() {
        let gateway = CountingGateway::default();
        let memberships = join_at(std::slice::from_ref(&gateway));

        // For 10.5 s.
        for _ in 0..105 {
            sleep(SECOND / 10).await;
            memberships.query_statuses();
        }
        assert_eq!(gateway.leases(), 1 + 10);
    }
}
