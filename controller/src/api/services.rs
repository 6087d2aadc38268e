//! The state of the gRPC services whose calls are spread over several files. `runtime/tasks.rs` fills in these structs.
//!
//! Their fields are handles to the other parts of the controller. The most important one is the actor: the task that
//! plans the switch's entries, and owns all state that is not replicated.
//!
//! A gateway is a switch with its controller. Routers are the daemons to which it tunnels clients' packets. Groups are
//! load-balanced addresses, and members their servers. A metalink is a rate that a host on its LAN has leased.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::Session;
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use super::audit_log::AuditLog;
use super::backend;
use super::site::own_announcement::OwnAnnouncement;
use super::status_memory::StatusMemory;
use crate::actor::access::renewals::LeaseRenewals;
use crate::actor::clock::WallClock;
use crate::actor::cluster::clock_offsets::Comparison;
use crate::actor::event_bus;
use crate::actor::groups::membership::Membership;
use crate::actor::inbox::{Input, Snapshot};
use crate::actor::routers::probe_calls::Probes;
use crate::certificates::Endings;
use crate::config::{ConfigFile, ControllerConfig};
use crate::internal::explain::ClientSeen;
use crate::known_state::KnownState;
use crate::local_drain::LocalDrain;
use crate::peering::Peering;
use crate::replicated::Replicated;
use crate::switch::counters::RedCounters;
use crate::switch::user_tables::UserTables;

/// The state of the `Dmux` service, whose calls are in `operator.rs`. It has handles to all parts of the
/// controller, so the `Peering` service, the checks of `dmux status` and background tasks share it as `controller`.
pub(crate) struct DmuxService {
    /// The configuration at the start, for the keys that no reload changes.
    pub config: Arc<ControllerConfig>,
    /// The configuration after the last reload.
    pub current_config: watch::Receiver<Arc<ConfigFile>>,
    /// This controller's Raft node, with its replica of the cluster's state.
    pub store: Store<Replicated>,
    /// The P4Runtime session with this gateway's switch; `None` without one.
    pub session: watch::Receiver<Option<Session>>,
    /// The layout of the switch's register that remembers the clients of draining routers. Such a router keeps its
    /// clients, and gets no new ones.
    pub client_seen: ClientSeen,
    /// Where the switch counts the packets that exceed a metalink's rate.
    pub red_counters: RedCounters,
    /// The epoch in which this controller owns its gateway, a number that rises with each new owner. `None` until the
    /// cluster has confirmed the ownership.
    pub epoch: watch::Receiver<Option<u64>>,
    /// The figures that the actor has last published.
    pub snapshot: watch::Receiver<Snapshot>,
    /// The replica, together with the registrations that were accepted without a quorum.
    pub known_state: KnownState,
    /// A drain of this gateway that the cluster has not recorded yet.
    pub local_drain: LocalDrain,
    pub audit_log: AuditLog,
    /// The actor's inbox.
    pub inputs: mpsc::Sender<Input>,
    /// Subscribes to the events of `dmux watch`.
    pub event_subscriptions: event_bus::SubscribeHandle,
    /// The probes of `dmux ping --from-gateway` that wait for their answers.
    pub probes: Probes,
    pub wall: WallClock,
    /// The tables and digests of the switch's program, by id.
    pub program_table_ids: BTreeSet<u32>,
    /// Keeps the entries of users' own P4 tables in the switch.
    pub user_tables: Arc<UserTables>,
    pub is_tofino: bool,
    /// The expiry times of this controller's certificates.
    pub expiries: Endings,
    /// The last comparison of this machine's clock with those of the other controllers.
    pub clocks: watch::Receiver<Comparison>,
    /// The state of the routes that this gateway advertises.
    pub announcement: OwnAnnouncement,
    /// What background tasks have observed for `dmux status`.
    pub status_memory: Arc<StatusMemory>,
    /// The connections to other operators' clusters.
    pub peering: Peering,
}

impl DmuxService {
    /// The present session with this gateway's switch.
    pub(crate) fn session(&self) -> Option<Session> {
        self.session.borrow().clone()
    }

    /// The time that the cluster gets for a proposal or a linearizable read.
    pub(crate) fn proposal_deadline(&self) -> Duration {
        Duration::from_millis(self.config.timers.propose_ms)
    }
}

/// The state of the `Access` service, whose calls are in `access/`.
pub(crate) struct AccessService {
    /// The gateway of this controller.
    pub gateway: GatewayId,
    /// The configuration after the last reload.
    pub current_config: watch::Receiver<Arc<ConfigFile>>,
    /// The session with this gateway's switch; `None` without one.
    pub session: watch::Receiver<Option<Session>>,
    pub red_counters: RedCounters,
    pub store: Store<Replicated>,
    pub wall: WallClock,
    /// Proposes the renewals of leases.
    pub renewals: LeaseRenewals,
    pub inputs: mpsc::Sender<Input>,
    /// Deadline of a proposal, and of the provisioning of the switch.
    pub proposal_deadline: Duration,
}

/// The state of the `Groups` and `Filters` services, whose calls are in `groups/`. The services for machines, settings
/// and users' tables reach the cluster through it, too.
pub(crate) struct GroupsService {
    pub gateway: GatewayId,
    /// The configuration after the last reload.
    pub current_config: watch::Receiver<Arc<ConfigFile>>,
    pub snapshot: watch::Receiver<Snapshot>,
    pub store: Store<Replicated>,
    pub session: watch::Receiver<Option<Session>>,
    pub inputs: mpsc::Sender<Input>,
    pub wall: WallClock,
    /// Deadline of a proposal.
    pub proposal_deadline: Duration,
}

impl GroupsService {
    /// Sends a request to the part of the actor that keeps the members of groups, and waits for its answer.
    pub(super) async fn ask_actor_about_members<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Membership,
    ) -> Result<T, Status> {
        backend::ask_actor(&self.inputs, |reply| Input::Membership(request(reply))).await
    }
}
