//! The connection between a simulated controller and its switch, in place of P4Runtime. A `Node` creates both parts
//! when it starts. The *actor* is the task that has all of a controller's state.
//!
//! ```text
//!  actor ── reads and writes ─────▶ Session ──▶ switch
//!        ◀─ results, packet-ins ───         ◀──
//!        ── packet-outs ──────────▶ ToSwitch ─▶ the World's network
//! ```
//!
//! A scenario may plan a crash at a *crash point*, which is one step of an endpoint's request for a *metalink* (a share
//! of its LAN). Both parts report these steps, and have no more effect once the controller has crashed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dmux_controller::internal::plan::{Action, Event, Update};
use dmux_controller::runtime::internal::{SwitchAction, SwitchEvent, SwitchInput};
use dmux_controller::runtime::{PacketOutSink, SwitchInputs};
use dmux_p4rt::ElectionId;
use dmux_p4rt::p4::v1::PacketOut;
use dmux_tables::internal::{AnyEntry, MetalinkRxAction};
use dmux_wire::{CONTROL_MLI, Ethernet, Substrate, ethernet};
use tokio::sync::{mpsc, watch};

use crate::crash_points::CrashPoint;
use crate::switch::ControllerProcess;
use crate::topology::Site;
use crate::world::World;

/// The way of a controller's packet-outs to its switch.
pub struct ToSwitch {
    pub world: Arc<World>,
    pub site: Site,
    /// Whether the [`Session`] is connected.
    pub connected: Arc<AtomicBool>,
}

impl PacketOutSink for ToSwitch {
    fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    fn send(&self, packet: PacketOut) -> Result<(), String> {
        if self.world.switch(self.site).is_off() {
            return Err("the switch is off".into());
        }

        let is_to_endpoint = is_answer(&packet.payload);
        let crash_points = &self.world.crash_points;
        if crash_points.has_crashed(self.site)
            || (is_to_endpoint && crash_points.crashes_at(self.site, CrashPoint::Answering))
        {
            return Err("it is dead".into());
        }

        self.world.from_switch(self.site, &packet.payload);
        if is_to_endpoint {
            crash_points.note_step(self.site, CrashPoint::Answered);
        }
        Ok(())
    }
}

/// Whether a frame answers an endpoint's request. Frames to endpoints have a *substrate* header, which names a metalink
/// by its identifier (MLI). Requests and answers use a reserved one.
fn is_answer(frame: &[u8]) -> bool {
    let Ok((header, rest)) = Ethernet::parse(frame) else { return false };
    let substrate = Substrate::parse(rest).map(|(substrate, _)| substrate);
    header.ether_type == ethernet::SUBSTRATE && substrate.is_ok_and(|substrate| substrate.mli == CONTROL_MLI)
}

/// Whether an action creates, changes or deletes a metalink.
fn writes_metalink(action: &Action) -> bool {
    let Action::Write(updates) = action else { return false };
    updates.iter().any(|update| match update {
        Update::Insert(entry, _) | Update::Modify(entry, _) | Update::Delete(entry) => {
            matches!(entry, AnyEntry::MetalinkRx(_, MetalinkRxAction::Metalink { .. }))
        }
        _ => false,
    })
}

/// The task that stands for a controller's P4Runtime client. It connects again and again, and counts these
/// *generations*, so that the actor can ignore the events of an earlier connection.
pub struct Session {
    pub world: Arc<World>,
    pub site: Site,
    pub process: ControllerProcess,
    /// The number with which the controller may write its switch, once the cluster has granted one. The election id
    /// follows from it.
    pub epoch: watch::Receiver<Option<u64>>,
    pub actions: mpsc::Receiver<SwitchAction>,
    pub inputs: SwitchInputs,
    pub connected: Arc<AtomicBool>,
}

impl Session {
    /// Runs until the controller stops.
    pub async fn run(mut self) {
        let mut generation = 0;
        loop {
            let Ok(epoch) = self.epoch.wait_for(Option::is_some).await.map(|e| *e) else { return };
            let id = ElectionId::of_epoch(epoch.unwrap_or(0), self.process.node);
            generation += 1;
            let Some(why) = self.serve(generation, id).await else { return };

            self.connected.store(false, Ordering::Relaxed);
            if !self.report(generation, Event::Disconnected { why }).await {
                return;
            }
            tokio::time::sleep(Duration::from_millis(self.world.net.random_in(50..500))).await;
        }
    }

    /// Passes an event to the actor. Returns `false` if the actor has stopped.
    async fn report(&self, generation: u64, event: Event) -> bool {
        self.inputs.deliver(SwitchInput { generation, event: SwitchEvent::Reconcile(event) }).await
    }

    /// Runs one connection, and returns the reason why it has ended; `None` if the controller has stopped.
    async fn serve(&mut self, generation: u64, id: ElectionId) -> Option<String> {
        let (cpu, mut packets) = mpsc::unbounded_channel();
        let mut switch_changes = self.world.session_notifications(self.site);
        let start_number = self.world.switch(self.site).start_number();
        if self.world.switch(self.site).is_off() {
            return Some("connection refused".into());
        }
        if let Err(primary) = self.world.switch(self.site).claim(id, self.process, cpu) {
            return Some(format!("another controller, with election id {primary}, is its primary"));
        }

        self.world.notify_sessions(self.site);
        self.connected.store(true, Ordering::Relaxed);
        self.report(generation, Event::Connected).await;

        loop {
            tokio::select! {
                changed = switch_changes.changed() => {
                    let switch = self.world.switch(self.site);
                    if changed.is_err() || switch.start_number() != start_number {
                        return Some("the switch closed the stream".into());
                    }
                    if !switch.is_primary(id, self.process) {
                        return Some("another controller is its primary".into());
                    }
                }
                packet = packets.recv() => {
                    let Some(packet) = packet else { return Some("the switch closed the stream".into()) };
                    let event = SwitchEvent::PacketIn(packet);
                    if !self.inputs.deliver(SwitchInput { generation, event }).await {
                        return None;
                    }
                }
                action = self.actions.recv() => {
                    let action = action?;
                    if action.generation == generation {
                        self.spawn_action(start_number, id, action);
                    }
                }
                changed = self.epoch.changed() => {
                    changed.ok()?;
                    return Some("another epoch".into());
                }
            }
        }
    }

    /// Performs an action after a short latency, and reports its result after another. The action is lost if the switch
    /// has restarted since `start_number`, or if the controller crashes at this step.
    fn spawn_action(&self, start_number: u64, id: ElectionId, SwitchAction { generation, action, .. }: SwitchAction) {
        let Self { site, process, .. } = *self;
        let world = self.world.clone();
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            let latency = || Duration::from_millis(world.net.random_in(1..5));
            let crashes_at = |point| writes_metalink(&action) && world.crash_points.crashes_at(site, point);

            tokio::time::sleep(latency()).await;
            if world.crash_points.has_crashed(site) || crashes_at(CrashPoint::Writing) {
                return;
            }
            if world.switch(site).start_number() != start_number {
                return;
            }
            let event = world.switch(site).perform(id, process, &action);
            if crashes_at(CrashPoint::Written) {
                return;
            }

            tokio::time::sleep(latency()).await;
            if let Some(event) = event {
                inputs.deliver(SwitchInput { generation, event: SwitchEvent::Reconcile(event) }).await;
            }
        });
    }
}
