//! `GetDifferences` and `SyncSwitch`: the differences between a switch and its plan, and their correction.
//!
//! The plan is the set of table entries that the controller wants the switch to have. This module reads the switch's
//! entries, and lets the actor, the task that owns the plan, compare them. A request about another gateway is forwarded
//! to its controller.

use std::time::{Duration, Instant};

use dmux_api::v1;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_p4rt::client::Session;
use dmux_wire::GatewayId;
use tonic::{Response, Status};

use crate::actor::inbox::Input;
use crate::actor::inspection::{ActorView, Inspection};
use crate::api::names::gateway_name;
use crate::api::services::DmuxService;
use crate::api::{audit, backend};
use crate::calls::PeerChannel;
use crate::internal::plan::Difference;
use crate::switch::io;

/// Maximum number of differences in an answer.
const MAX_NAMED: usize = 1000;
/// Time after which a correction begins no further attempt, and reports what still differs.
const RETRY_WITHIN: Duration = Duration::from_secs(4);
/// Deadline for one reading of a switch, whose CPUs may be starved.
const READ_WITHIN: Duration = Duration::from_secs(12);
/// The longest wait for the actor to read and correct the switch. It may have to finish an earlier reading first.
const RECONCILE_WITHIN: Duration = READ_WITHIN.saturating_mul(2);
/// Deadline for another gateway's answer. Its last attempt may begin just before [`RETRY_WITHIN`], and consists of that
/// wait and two readings; 4 s are for the way there and back. The command's `SWITCH_READ_DEADLINE` must be longer.
const PEER_DEADLINE: Duration =
    Duration::from_secs(RETRY_WITHIN.as_secs() + RECONCILE_WITHIN.as_secs() + 2 * READ_WITHIN.as_secs() + 4);
/// Pause between two attempts of a correction.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Interval at which the actor is asked whether it has corrected the switch.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Entries that differ, each with its text.
type Found = Vec<(Difference, String)>;

impl DmuxService {
    /// A client of the controller of `gateway`; `None` if it is this one.
    fn other_controller_of(&self, gateway: u32) -> Result<Option<DmuxClient<PeerChannel>>, Status> {
        // In a request, 0 means the gateway of the controller that is asked.
        if gateway == 0 || gateway == u32::from(self.config.gateway.id) {
            return Ok(None);
        }

        // No gateway has the id 0, so a number that is too large is not found.
        let id = u16::try_from(gateway).map_or(GatewayId(0), GatewayId);
        let node = self.store.read(|r| r.gateway(id).map(|gateway| gateway.node));
        let node = node.ok_or_else(|| {
            Status::not_found(format!("there is no gateway {gateway}; `dmux get gateways` shows all"))
        })?;
        Ok(Some(DmuxClient::new(PeerChannel::at(&self.store, node, PEER_DEADLINE))))
    }

    /// Reads a switch and compares it with its plan.
    pub(crate) async fn differences(&self, name: v1::SwitchName) -> Result<Response<v1::Differences>, Status> {
        if let Some(mut controller) = self.other_controller_of(name.gateway)? {
            return controller.get_differences(name).await;
        }
        Ok(Response::new(self.differences_message(self.own_differences().await?)))
    }

    /// Has the actor write what differs in a switch, and checks the result, until nothing differs or the time is up.
    /// There is always one whole attempt, because reading a slow switch may take all the time. Returns what still
    /// differs.
    pub(crate) async fn correct_switch(&self, name: v1::SwitchName) -> Result<Response<v1::Differences>, Status> {
        let id = if name.gateway == 0 { self.config.gateway.id.into() } else { name.gateway };
        let gateway = u16::try_from(id).map_or_else(|_| id.to_string(), |id| gateway_name(&self.store, GatewayId(id)));
        audit::note_change(&format!("switch of gateway {gateway}: what differs from the plan is written"));
        if let Some(mut controller) = self.other_controller_of(name.gateway)? {
            return controller.sync_switch(name).await;
        }

        let began = Instant::now();
        loop {
            self.reconcile_switch().await?;
            let differences = self.own_differences().await?;
            if differences.is_empty() || began.elapsed() + RETRY_PAUSE > RETRY_WITHIN {
                return Ok(Response::new(self.differences_message(differences)));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Has the actor read the switch and write what differs. Waits for that, at most for [`RECONCILE_WITHIN`].
    async fn reconcile_switch(&self) -> Result<(), Status> {
        self.inputs.send(Input::Reconcile).await.map_err(|_| backend::stopping())?;

        let began = Instant::now();
        while began.elapsed() < RECONCILE_WITHIN {
            // Without a session, the wait would be in vain.
            self.connected_session()?;
            if !self.inspect(|inside| inside.reconciler.has_corrections_pending()).await? {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn connected_session(&self) -> Result<Session, Status> {
        self.session().ok_or_else(|| {
            let why = self.snapshot.borrow().switch.detail.clone();
            Status::unavailable(format!("the switch is not connected: {why}"))
        })
    }

    /// Lets the actor run `question` on its own state.
    async fn inspect<T: Send + 'static>(
        &self,
        question: impl FnOnce(ActorView<'_>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        backend::ask_actor(&self.inputs, |answer| Input::Inspect(Inspection::new(question, answer))).await
    }

    fn differences_message(&self, found: Found) -> v1::Differences {
        let left_out = found.len().saturating_sub(MAX_NAMED) as u64;
        let named = found.into_iter().take(MAX_NAMED);
        v1::Differences {
            differences: named.map(|(how, what)| v1::Difference { how: how.to_string(), what }).collect(),
            left_out,
            planned: self.snapshot.borrow().planned as u64,
        }
    }

    /// The differences that two readings in a row show. An entry that is planned during a reading appears as a
    /// difference in that one only.
    async fn own_differences(&self) -> Result<Found, Status> {
        let session = self.connected_session()?;
        let found = self.compare(&session).await?;
        if found.is_empty() {
            return Ok(found);
        }

        let again = self.compare(&session).await?;
        Ok(again.into_iter().filter(|difference| found.contains(difference)).collect())
    }

    /// Reads the switch once, and compares it with the present plan.
    async fn compare(&self, session: &Session) -> Result<Found, Status> {
        let reading = io::read_back_where(session, |table| self.program_table_ids.contains(&table));
        let read = match tokio::time::timeout(READ_WITHIN, reading).await {
            Ok(Ok(read)) => read,
            Ok(Err(error)) => return Err(Status::unavailable(format!("the switch cannot be read: {error}"))),
            Err(_) => return Err(Status::deadline_exceeded(format!("the switch was not read within {READ_WITHIN:?}"))),
        };

        self.inspect(move |inside| inside.reconciler.compare(inside.planner.plan(), read)).await
    }
}
