//! The channels between the tasks of a controller. `start` makes them, and `tasks`, which has the drawing, hands them
//! out.
//!
//! [`Shared`] and [`Handles`] have what several tasks use, so each task takes a clone. [`ChannelEnds`] has the ends
//! that belong to one task.
//!
//! The actor is the controller's central task, which plans the switch's entries. The table in `tasks.rs` says what each
//! other task does.

use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::client::{Session, Target};
use dmux_raft_store::Store;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use crate::actor::access::renewals::LeaseRenewals;
use crate::actor::clock::WallClock;
use crate::actor::cluster::clock_offsets::Comparison;
use crate::actor::event_bus::EventBus;
use crate::actor::inbox::{ACTION_QUEUE, INPUT_QUEUE, Input};
use crate::actor::routers::probe_calls::Probes;
use crate::actor::{ActorChannels, ProgramFeatures};
use crate::api::status_memory::StatusMemory;
use crate::calls::PeerServices;
use crate::certificates::Endings;
use crate::config::{ConfigFile, ControllerConfig};
use crate::local_drain::LocalDrain;
use crate::peering::Peering;
use crate::peering::tls::Tls;
use crate::replicated::Replicated;
use crate::switch::Pipeline;
use crate::switch::links::ActorSwitch;
use crate::switch::session::SwitchTask;
use crate::switch::user_tables::UserTables;

/// What the start has loaded or opened for several tasks.
pub(super) struct Shared {
    /// The configuration at the start, for the keys that no reload changes.
    pub config: Arc<ControllerConfig>,
    /// The configuration after the last reload.
    pub current: watch::Sender<Arc<ConfigFile>>,
    pub store: Store<Replicated>,
    pub wall: WallClock,
    /// The switch's program.
    pub pipeline: Arc<Pipeline>,
    /// What the tasks have observed for `dmux status`.
    pub status: Arc<StatusMemory>,
    /// When the certificates in use expire.
    pub expiries: Endings,
    /// An operator's drain of this gateway that the cluster has not recorded yet.
    pub local_drain: LocalDrain,
}

impl Shared {
    /// The deadline of a proposal to the cluster.
    pub fn proposal_deadline(&self) -> Duration {
        Duration::from_millis(self.config.timers.propose_ms)
    }
}

/// The handles by which any task reaches another one, or reads what it publishes.
pub(super) struct Handles {
    /// The actor's queue.
    pub inputs: mpsc::Sender<Input>,
    /// The P4Runtime session with the switch; `None` while there is none.
    pub session: watch::Receiver<Option<Session>>,
    /// The epoch under which this controller owns its switch; `None` while it owns none. The epoch rises with each new
    /// owner, and the switch obeys only the latest.
    pub epoch: watch::Receiver<Option<u64>>,
    /// The last comparison of this machine's clock with those of the voters.
    pub clocks: watch::Receiver<Comparison>,
    /// Writes the entries of the tables that users have added to the P4 program.
    pub user_tables: Arc<UserTables>,
    /// Takes the renewals of LAN hosts' leases, which a task proposes in batches.
    pub lease_renewals: LeaseRenewals,
    /// The events for `dmux watch`.
    pub events: EventBus,
    /// The pending `Probe` calls of the operator API, which the actor completes.
    pub probes: Probes,
    /// The operator API's services, which the actor offers to controllers of earlier releases.
    pub peer_services: PeerServices,
    /// The connections to other operators' clusters.
    pub peering: Peering,
}

/// The ends of channels that only one task has.
pub(super) struct ChannelEnds {
    /// For the actor.
    pub actor: ActorChannels,
    pub inputs: mpsc::Receiver<Input>,
    /// The session task, which is complete with its channels.
    pub switch_session: SwitchTask<Input>,
    /// For the renewal of certificates: the switch, with the TLS identity for the next connection.
    pub switch_target: watch::Sender<Target>,
    /// For the links' task: whether all WAN ports are down.
    pub all_wan_ports_down: watch::Sender<bool>,
    pub cluster: ClusterEnds,
}

/// The same for the tasks that talk only to the cluster.
pub(super) struct ClusterEnds {
    /// For the clocks' task.
    pub clocks: watch::Sender<Comparison>,
    /// The task behind [`Handles::lease_renewals`].
    pub lease_renewal_task: BoxFuture<'static, ()>,
    /// For the task that claims the switch: it publishes the epoch that the cluster has granted.
    pub epoch: watch::Sender<Option<u64>>,
    /// For the same task: the later epoch that the switch has accepted, if it refuses this controller's.
    pub accepted_epoch: watch::Receiver<u64>,
}

/// Makes all channels. Spawns nothing. `peering_network` dials the controllers of other clusters.
pub(super) fn connect(shared: &Shared, switch_target: Target, peering_network: Tls) -> (Handles, ChannelEnds) {
    let Shared { config, store, wall, pipeline, .. } = shared;
    let (inputs_tx, inputs_rx) = mpsc::channel(INPUT_QUEUE);
    let (actions_tx, actions_rx) = mpsc::channel(ACTION_QUEUE);
    let (session_tx, session_rx) = watch::channel(None);
    let (target_tx, target_rx) = watch::channel(switch_target);
    let (cut_off_tx, cut_off_rx) = watch::channel(false);
    let (epoch_tx, epoch_rx) = watch::channel(None);
    let (accepted_epoch_tx, accepted_epoch_rx) = watch::channel(0);
    let (clocks_tx, clocks_rx) = watch::channel(Comparison::default());

    let (lease_renewals, lease_renewal_task) =
        LeaseRenewals::new(store.clone(), wall.clone(), shared.proposal_deadline(), inputs_tx.clone());
    let mut peering = Peering::new(store.clone(), wall.clone(), Arc::new(peering_network));
    // `dmux status` warns of peers' certificates that expire.
    peering.certificates = shared.status.peers.clone();
    let handles = Handles {
        inputs: inputs_tx,
        session: session_rx,
        epoch: epoch_rx,
        clocks: clocks_rx,
        user_tables: UserTables::new(config.gateway_id(), store.clone(), pipeline.clone()),
        lease_renewals,
        events: EventBus::new(config.gateway.id.into(), wall.clone()),
        probes: Probes::default(),
        peer_services: PeerServices::default(),
        peering,
    };

    let switch_session = SwitchTask {
        target: target_rx,
        node: config.node,
        pipeline: pipeline.clone(),
        user_tables: handles.user_tables.clone(),
        cpu_port: config.site.cpu_port,
        epoch: handles.epoch.clone(),
        accepted_epoch: accepted_epoch_tx,
        actions: actions_rx,
        inputs: handles.inputs.clone(),
        session: session_tx,
    };
    let actor = ActorChannels {
        actions: actions_tx,
        inputs: handles.inputs.clone(),
        frames: Arc::new(ActorSwitch { session: handles.session.clone(), cut_off: cut_off_rx }),
        session: handles.session.clone(),
        wall: wall.clone(),
        events: handles.events.clone(),
        probes: handles.probes.clone(),
        renewals: handles.lease_renewals.clone(),
        peer_services: handles.peer_services.clone(),
        local_drain: shared.local_drain.subscribe(),
        program: ProgramFeatures::of(pipeline),
        routing: shared.current.borrow().routing.clone(),
    };

    let cluster = ClusterEnds {
        clocks: clocks_tx,
        lease_renewal_task: Box::pin(lease_renewal_task),
        epoch: epoch_tx,
        accepted_epoch: accepted_epoch_rx,
    };
    let channel_ends = ChannelEnds {
        actor,
        inputs: inputs_rx,
        switch_session,
        switch_target: target_tx,
        all_wan_ports_down: cut_off_tx,
        cluster,
    };
    (handles, channel_ends)
}
