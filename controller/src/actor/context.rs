//! The state that the subsystems of the actor share, and the outputs by which they act. The actor is the task that owns
//! the controller's state machines. It lends the [`Context`] to each handler of a subsystem.
//!
//! The *planner* computes the *plan*: all entries that the switch should have. The *reconciler* writes the difference
//! between the plan and the switch. From time to time it reads the whole switch again, which is an *audit*. A *check*
//! is a small packet that a protocol router, a server or a tunnel has to answer.
//!
//! ```text
//!   replicated state, observations ──replan──▶ planner ──changed entries──▶ reconciler ──▶ the switch's tables
//!   send ──▶ packet-outs           propose ──▶ the cluster ──▶ an input with the outcome
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_p4rt::p4::v1::PacketOut;
use dmux_raft_store::Store;
use dmux_wire::control::{self, Check, Kind};
use dmux_wire::{DMUX_PORT, GatewayId, ProtocolId};
use tokio::sync::{mpsc, watch};

use super::clock::{Clock, SwitchClock};
use super::event_bus::EventBus;
use super::inbox::Input;
use crate::arp_icmp::Outgoing;
use crate::config::ControllerConfig;
use crate::events::{self, Choices};
use crate::internal::model::{Command, Model, RegistrationKey, Reply};
use crate::internal::plan::{Delta, Planner, Reconciler};
use crate::known_state::KnownState;
use crate::registration::ProposalFailed;
use crate::replicated::{PERSIST_WITHIN, Replicated};
use crate::switch::session::PacketOutSink;
use crate::switch::{io, packets};

/// Minimum time until a failed proposal is reported. A stopped store refuses at once, and callers propose again at
/// once, which would otherwise be a busy loop.
const MIN_FAILURE_TIME: Duration = Duration::from_millis(200);
/// Entries from which an audit can delay packet-ins for longer than test frames and ARP requests wait.
const LONG_AUDIT_ENTRIES: usize = 10_000;

/// The first argument of the subsystems' handlers, named `cx`.
pub(crate) struct Context {
    pub config: Arc<ControllerConfig>,
    /// The cluster, and this controller's replica of its state.
    pub store: Store<Replicated>,
    /// The replica, plus the routers that this gateway has accepted without a quorum (*provisional* registrations). The
    /// plan is made from this, while `store` shows only what the cluster has committed.
    pub known_state: KnownState,
    /// An operator's request that the cluster has not recorded yet: `Some(true)` to drain this gateway, `Some(false)`
    /// to end its drain.
    pub local_drain: watch::Receiver<Option<bool>>,
    pub clock: Clock,
    /// The planned entries and their inputs.
    pub planner: Planner,
    /// The difference between the plan and the switch.
    pub reconciler: Reconciler,
    /// The gateways that destinations and groups use may have changed, so
    /// [`GatewayProbing`](super::cluster::probing::GatewayProbing) selects again which ones to watch.
    pub watch_selection_dirty: bool,
    /// The same for the routers that [`RouterChecking`](super::routers::checks::RouterChecking) checks.
    pub checked_routers_dirty: bool,
    /// Table sizes of the switch's program; empty if unknown.
    pub table_sizes: io::Sizes,
    /// Whether the switch's program remembers the server of each connection to an anycast group.
    pub switch_keeps_flows: bool,
    /// Whether the program punts the answers to checks over IPv6.
    pub checks_over_ipv6: bool,
    /// Bytes that a metalink's meter counts for each packet from a router, in addition to its frame on the LAN.
    pub meter_overhead: u32,
    /// The gateways that are known to answer the checks of tunnels. Tofinos and earlier releases do not.
    pub tunnel_check_responders: BTreeSet<GatewayId>,
    /// The switch's clock, as read from the last packet-in of this session.
    pub switch_clock: Option<SwitchClock>,
    /// Frames wait or get lost in the switch, so missing answers say nothing about others.
    pub is_switch_overloaded: bool,
    /// Takes packet-outs, and says whether the switch is connected and answers.
    pub switch: Arc<dyn PacketOutSink>,
    /// Packet-outs since the start.
    pub packet_outs: u64,
    /// For outcomes of tasks that subsystems spawn.
    pub inputs: mpsc::Sender<Input>,
    /// The events for `dmux watch`.
    pub events: EventBus,
}

impl Context {
    /// The gateway of this controller.
    pub fn gateway(&self) -> GatewayId {
        self.config.gateway_id()
    }

    /// Whether this controller owns the gateway, according to its replica of the state.
    pub fn owns_gateway(&self) -> bool {
        self.store.read(|replica| replica.is_held_by(self.gateway(), self.config.node))
    }

    /// Whether the switch is busy with a long audit, but answers the session's keepalives. Late packet-ins prove
    /// nothing then.
    pub fn is_switch_in_long_audit(&self) -> bool {
        self.reconciler.is_reading()
            && self.planner.plan().table_entries().len() >= LONG_AUDIT_ENTRIES
            && self.switch.silent_since().is_none()
    }

    /// Whether an operator drains a gateway. For this gateway, a request that the cluster has not recorded yet comes
    /// first.
    pub fn is_drained(&self, model: &Model, gateway: GatewayId) -> bool {
        if gateway == self.gateway()
            && let Some(requested) = *self.local_drain.borrow()
        {
            return requested;
        }
        model.is_gateway_drained(gateway)
    }

    /// Notes that the gateways and routers in use may have changed, so that probes and checks choose their targets
    /// again.
    pub fn mark_selection_changed(&mut self) {
        self.watch_selection_dirty = true;
        self.checked_routers_dirty = true;
    }

    /// Changes the plan, and passes the changed entries to the reconciler.
    pub fn replan(&mut self, change: impl FnOnce(&mut Planner, &Model) -> Delta) {
        let delta = self.known_state.read(|model| change(&mut self.planner, model));
        self.reconciler.on_plan_change(&delta);
    }

    /// The gateway that is now chosen for each protocol and provider; `None` if nobody runs `dmux watch`. Pass the
    /// result to [`publish_choices`](Self::publish_choices) after the plan has changed.
    pub fn choices_for_events(&self) -> Option<Choices> {
        if !self.events.has_subscribers() {
            return None;
        }
        Some(events::choices(self.planner.selection()))
    }

    /// Publishes the choices that differ from `before`.
    pub fn publish_choices(&self, before: Option<Choices>) {
        if let Some(before) = before {
            self.events.publish(events::choice_events(&before, &events::choices(self.planner.selection())));
        }
    }

    /// Sends a frame through the switch, if it is connected.
    pub fn send(&mut self, outgoing: &Outgoing) {
        self.send_packet_out(packets::packet_out(outgoing));
    }

    /// Sends a check to a router.
    pub fn send_check(&mut self, key: RegistrationKey, nonce: u64) {
        if let Some(check) = self.check_frame(key, nonce) {
            self.send(&check);
        }
    }

    /// Sends a check to this gateway itself, which the switch punts like a received one. Its return proves that the
    /// switch and this controller pass frames, so that the silence of others can be held against them.
    pub fn send_self_test(&mut self, nonce: u32) {
        // The check is for no protocol, and the gateway stands in for the router.
        let router = SocketAddrV4::new(self.config.gateway.address, DMUX_PORT);
        if let Some(check) = self.check_frame(RegistrationKey { protocol: ProtocolId(0), router }, nonce.into()) {
            self.send_as_received(check);
        }
    }

    /// Lets the switch handle a frame like a received one.
    pub fn send_as_received(&mut self, outgoing: Outgoing) {
        self.send_packet_out(packets::as_received(outgoing.frame));
    }

    /// The frame of a check; `None` if it cannot be encoded.
    fn check_frame(&self, key: RegistrationKey, nonce: u64) -> Option<Outgoing> {
        let message = control::encode(nonce, Kind::Check(Check { protocol: key.protocol.0.into() })).ok()?;
        packets::control(SocketAddrV4::new(self.config.gateway.address, DMUX_PORT), key.router, &message).ok()
    }

    fn send_packet_out(&mut self, packet: PacketOut) {
        if !self.switch.is_connected() {
            return;
        }
        match self.switch.send(packet) {
            Ok(()) => self.packet_outs = self.packet_outs.saturating_add(1),
            Err(error) => tracing::debug!(%error, "a frame for the switch was dropped"),
        }
    }

    /// Proposes a command to the cluster. The outcome, with the command's log index, becomes an input of the actor.
    pub fn propose(
        &self,
        command: Command,
        input: impl FnOnce(Result<(u64, Reply), ProposalFailed>) -> Input + Send + 'static,
    ) {
        let store = self.store.clone();
        let inputs = self.inputs.clone();
        let within = self.propose_within();
        tokio::spawn(async move {
            let earliest_failure = tokio::time::Instant::now() + MIN_FAILURE_TIME;
            let outcome = store.propose_as::<Reply>(command, within).await;
            match outcome {
                // What is acknowledged should outlast a restart of this controller without a quorum.
                Ok((index, _)) => drop(store.persist(index, PERSIST_WITHIN).await),
                Err(_) => tokio::time::sleep_until(earliest_failure).await,
            }

            let outcome = outcome.map_err(|error| ProposalFailed(error.to_string()));
            // Fails only when the controller stops.
            let _ = inputs.send(input(outcome)).await;
        });
    }

    /// Proposes a command whose outcome is not needed, because the caller proposes it again while it has no effect.
    /// `failure` is the log line if it fails.
    pub fn propose_detached(&self, command: Command, failure: &'static str) {
        let store = self.store.clone();
        let within = self.propose_within();
        tokio::spawn(async move {
            if let Err(error) = store.propose_as::<Reply>(command, within).await {
                tracing::debug!(%error, "{failure}");
            }
        });
    }

    fn propose_within(&self) -> Duration {
        Duration::from_millis(self.config.timers.propose_ms)
    }
}
