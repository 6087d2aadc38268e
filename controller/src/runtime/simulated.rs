//! The controller without sockets, for simulated clusters. The actor, which is the controller's central task, runs as
//! in production. So do the tasks that renew and expire leases, and the one that claims the switch for this controller.
//! The caller provides the store and the wall clock, and plays the switch:
//!
//! ```text
//!   caller ──SwitchInputs: events──▶ actor ──SwitchAction: reads and writes──▶ caller
//!                                      └─────packet-outs─────────────────────▶ Parts::frames
//! ```
//!
//! There is no operator API, no BGP speaker and no peering.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dmux_api::v1::to_operator::What;
use dmux_api::v1::{ConnectRequest, ToOperator};
use dmux_raft_store::Store;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::actor::access::leases;
use crate::actor::access::metanet_owners::{MetanetOwnerId, OwnerMessage};
use crate::actor::access::renewals::LeaseRenewals;
use crate::actor::clock::WallClock;
use crate::actor::cluster::gateway_claim;
use crate::actor::event_bus::EventBus;
use crate::actor::inbox::{ACTION_QUEUE, INPUT_QUEUE, Input};
use crate::actor::inspection::{ActorView, Inspection};
use crate::actor::routers::probe_calls::Probes;
use crate::actor::{Actor, ActorChannels, ProgramFeatures};
use crate::api::status::failing_clients;
use crate::api::status_memory::RecentProtocols;
use crate::attachment::{ApprovalRequestId, MAX_APPROVAL_REQUESTS, Verdict};
use crate::calls::PeerServices;
use crate::config::{ControllerConfig, RoutingConfig};
use crate::internal::ClockUnit;
use crate::internal::model::{Destination, Model};
use crate::internal::plan::Reconciler;
use crate::known_state::KnownState;
use crate::registration::Authorities;
use crate::replicated::Replicated;
use crate::switch::session::{PacketOutSink, SwitchAction, SwitchInput};

/// Parts of a simulated controller.
pub struct Parts {
    /// As read from the file; `switch`, `cluster` and `api` are not used.
    pub config: ControllerConfig,
    /// The replicated state.
    pub store: Store<Replicated>,
    /// CAs that may issue certificates to providers.
    pub authorities: Authorities,
    /// The key of the cookies for routers and endpoints.
    pub secret: [u8; 32],
    pub wall: WallClock,
    /// Sink of packet-outs.
    pub frames: Arc<dyn PacketOutSink>,
}

/// A running controller. Dropping it is equivalent to killing its process.
pub struct SimulatedController {
    inputs: mpsc::Sender<Input>,
    epoch: watch::Receiver<Option<u64>>,
    state: KnownState,
    /// What [`Self::failing_clients`] remembers between its calls.
    recent: Mutex<RecentProtocols>,
    _tasks: JoinSet<()>,
}

impl SimulatedController {
    /// Starts the tasks. `prepare` may configure the reconciler, the part of the actor that writes the switch's tables,
    /// before it runs. The receiver yields the actions for the switch.
    pub fn spawn(parts: Parts, prepare: fn(&mut Reconciler)) -> (Self, mpsc::Receiver<SwitchAction>) {
        Self::spawn_with(parts, RoutingConfig::default(), prepare)
    }

    /// The same with the keys of the file that [`ControllerConfig`] lacks, such as those of the announcement.
    pub fn spawn_with(
        parts: Parts,
        routing: RoutingConfig,
        prepare: fn(&mut Reconciler),
    ) -> (Self, mpsc::Receiver<SwitchAction>) {
        let Parts { config, store, authorities, secret, wall, frames } = parts;
        let config = Arc::new(config);
        let (epoch_tx, epoch) = watch::channel(None);
        let (inputs, input_rx) = mpsc::channel(INPUT_QUEUE);
        let (actions, action_rx) = mpsc::channel(ACTION_QUEUE);
        let within = Duration::from_millis(config.timers.propose_ms);
        let (renewals, lease_renewal_task) = LeaseRenewals::new(store.clone(), wall.clone(), within, inputs.clone());

        let channels = ActorChannels {
            actions,
            inputs: inputs.clone(),
            frames,
            // No P4Runtime session, because counters are not simulated.
            session: watch::channel(None).1,
            wall: wall.clone(),
            events: EventBus::new(config.gateway.id.into(), wall.clone()),
            probes: Probes::default(),
            renewals,
            peer_services: PeerServices::default(),
            local_drain: watch::channel(None).1,
            program: simulated_program(),
            routing,
        };
        let mut actor = Actor::new(config.clone(), store.clone(), authorities, secret, channels);
        prepare(actor.reconciler());
        let state = actor.outputs().known_state;

        let mut tasks = JoinSet::new();
        tasks.spawn(actor.run(input_rx));
        tasks.spawn(lease_renewal_task);
        tasks.spawn(leases::expire_leases(config.clone(), store.clone(), wall.clone()));
        // A simulated switch does not refuse epochs.
        let accepted_epoch = watch::channel(0).1;
        tasks.spawn(gateway_claim::claim_gateway(config, None, store, epoch_tx, accepted_epoch, wall));
        (Self { inputs, epoch, state, recent: Mutex::default(), _tasks: tasks }, action_rx)
    }

    /// The epoch, a number that rises with each new owner, under which this controller owns its switch; `None` until
    /// the cluster has granted one.
    pub fn epoch(&self) -> watch::Receiver<Option<u64>> {
        self.epoch.clone()
    }

    /// Reads the state from which the gateway serves: its replica, with the registrations that it has accepted without
    /// a quorum.
    pub fn read_known_state<T>(&self, read: impl FnOnce(&Model) -> T) -> T {
        self.state.read(read)
    }

    /// Sender for the switch's events.
    pub fn switch(&self) -> SwitchInputs {
        SwitchInputs(self.inputs.clone())
    }

    /// Connects a stand-in for the application that decides which hosts may attach to a network (a metanet). It grants
    /// every request.
    pub fn grant_all(&self, metanet: Destination) {
        tokio::spawn(grant_requests(self.inputs.clone(), metanet));
    }

    /// The causes for which `dmux status` reports that this gateway's clients fail; `None` when the actor has ended.
    pub async fn failing_clients(&self, now_ms: u64) -> Option<Vec<String>> {
        let (reply, view) = tokio::sync::oneshot::channel();
        self.inputs.send(Input::Clients(reply)).await.ok()?;
        let view = view.await.ok()?;
        let findings = self.state.read(|model| failing_clients(model, &view, &mut self.recent.lock(), now_ms));
        Some(findings.into_iter().map(|finding| finding.cause).collect())
    }

    /// Runs `f` on the actor's state machines; `None` when the actor has ended.
    pub async fn inspect<T: Send + 'static>(&self, f: impl FnOnce(ActorView<'_>) -> T + Send + 'static) -> Option<T> {
        let (reply, result) = tokio::sync::oneshot::channel();
        self.inputs.send(Input::Inspect(Inspection::new(f, reply))).await.ok()?;
        result.await.ok()
    }
}

/// What the simulated switch supports.
fn simulated_program() -> ProgramFeatures {
    ProgramFeatures {
        sizes: BTreeMap::new(),
        has_group_policies: true,
        has_group_numbers: true,
        has_flows: true,
        has_suspicions: false,
        checks_over_ipv6: false,
        meter_overhead: 0,
        clock_unit: ClockUnit::Micros,
    }
}

/// Acts as the owner of a metanet, and grants each request as it is. Ends with the controller.
async fn grant_requests(inputs: mpsc::Sender<Input>, metanet: Destination) {
    let owner = MetanetOwnerId::default();
    let (to, mut from_actor) = mpsc::channel(MAX_APPROVAL_REQUESTS);
    let hello = OwnerMessage::Hello { metanets: [metanet].into(), to };
    if inputs.send(Input::Operator(owner, hello)).await.is_err() {
        return;
    }

    while let Some(Ok(ToOperator { what })) = from_actor.recv().await {
        let Some(What::Request(ConnectRequest { id, rate, lease, .. })) = what else { continue };
        let Ok(lease) = lease.parse() else { continue };
        let grant = OwnerMessage::Verdict(ApprovalRequestId(id), Verdict::Grant { rate, lease });
        if inputs.send(Input::Operator(owner, grant)).await.is_err() {
            return;
        }
    }
}

/// Sender for the events of a switch.
#[derive(Debug, Clone)]
pub struct SwitchInputs(mpsc::Sender<Input>);

impl SwitchInputs {
    /// Returns whether the controller is still running.
    pub async fn deliver(&self, input: SwitchInput) -> bool {
        self.0.send(Input::Switch(input)).await.is_ok()
    }
}
