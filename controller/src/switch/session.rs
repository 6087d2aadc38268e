//! The task that has the P4Runtime session with the switch: it connects, reconnects, and performs the reconciler's
//! actions. It makes no decisions.
//!
//! ```text
//!   waiting for an epoch ──▶ connecting ──▶ serving, as primary or as backup
//!            ▲                   │ fails               │ the stream ends, or the gateway is lost
//!            └──── a pause ◀─────┴─────────────────────┘
//! ```
//!
//! The cluster gives the gateway's owner an *epoch*, from which the election id is made; the switch obeys the client
//! with the highest id. Each attempt to connect has the next *generation* number, by which the actor recognises late
//! answers.
//!
//! The *reconciler* is the state machine in the actor that makes the switch hold the planned entries. An *action* is a
//! step that it asks for: to check or load the program, to read all entries, or to write some.

use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_p4rt::ElectionId;
use dmux_p4rt::client::{Arbitration, Commit, Event, Events, Session, SessionError, Target};
use dmux_p4rt::p4::v1::{DigestList, IdleTimeoutNotification, PacketIn, PacketOut};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::metering::MeterArrays;
use super::pipeline::Pipeline;
use super::user_tables::UserTables;
use super::{clone_session, io};
use crate::internal::plan::{self, Action};

/// Pause before a reconnect, and so the longest wait of a restarted switch.
const RECONNECT: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(1) };
/// Timeout of reads for the operator API. Below the 5 s timeout of `dmux`, because an answer needs more than the
/// switch's part.
const READ_TIMEOUT: Duration = Duration::from_secs(4);

/// Why a session ends when the actor has ended.
const CONTROLLER_STOPS: &str = "the controller stops";

/// An event from the switch with its session's generation, because answers from before a reconnect are obsolete.
#[derive(Debug)]
pub struct SwitchInput {
    pub generation: u64,
    pub event: SwitchEvent,
}

/// An event from the switch.
#[derive(Debug)]
pub enum SwitchEvent {
    /// The outcome of an action, or a change of the session.
    Reconcile(plan::Event),
    /// A punted frame.
    PacketIn(PacketIn),
    /// Messages of a digest.
    Digest(DigestList),
    /// Entries past their idle timeout.
    Idle(IdleTimeoutNotification),
}

/// An action for one session.
#[derive(Debug)]
pub struct SwitchAction {
    /// The session's generation; other sessions ignore the action.
    pub generation: u64,
    /// The action to perform.
    pub action: Action,
}

/// Sends frames through the switch, also across reconnects.
pub trait PacketOutSink: Send + Sync + 'static {
    /// Whether there is a session with the switch.
    fn is_connected(&self) -> bool;

    /// Whether the switch is known to have no WAN port with a link, so that no packet can arrive.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Since when the switch does not answer; `None` if it does.
    fn silent_since(&self) -> Option<Instant> {
        None
    }

    /// Sends a frame without blocking.
    ///
    /// # Errors
    /// The reason why the frame was dropped.
    fn send(&self, packet: PacketOut) -> Result<(), String>;
}

impl PacketOutSink for watch::Receiver<Option<Session>> {
    fn is_connected(&self) -> bool {
        self.borrow().is_some()
    }

    fn silent_since(&self) -> Option<Instant> {
        self.borrow().as_ref().and_then(Session::silent_since)
    }

    fn send(&self, packet: PacketOut) -> Result<(), String> {
        let session = self.borrow().clone().ok_or("there is no session")?;
        session.try_send_packet_out(packet).map_err(|e| e.to_string())
    }
}

/// Reason why there is no session.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(
        "its CPU port is {actual}, not {configured}: set cpu_port = {actual} under [site], and restart the controller"
    )]
    CpuPort { actual: u32, configured: u16 },
}

/// The inputs and outputs of the session task.
pub(crate) struct SwitchTask<I> {
    /// The switch and the TLS identity for the next connection.
    pub target: watch::Receiver<Target>,
    /// This controller's node id, which is part of the election id.
    pub node: u64,
    pub pipeline: Arc<Pipeline>,
    pub user_tables: Arc<UserTables>,
    /// The switch's port to the controller.
    pub cpu_port: u16,
    /// The epoch for the election id; `None` until the cluster has assigned one.
    pub epoch: watch::Receiver<Option<u64>>,
    /// The highest epoch that the switch has accepted, if it therefore refuses ours and has no primary.
    pub accepted_epoch: watch::Sender<u64>,
    /// The reconciler's reads and writes.
    pub actions: mpsc::Receiver<SwitchAction>,
    /// The actor's queue.
    pub inputs: mpsc::Sender<I>,
    /// The current session, for packet-outs and for reads that fail fast while the switch hangs.
    pub session: watch::Sender<Option<Session>>,
}

impl<I: From<SwitchInput> + Send + 'static> SwitchTask<I> {
    /// Runs until the actor's channel is closed.
    pub async fn run(mut self) {
        let mut generation = 0;
        let mut pause = RECONNECT.min;
        loop {
            let Ok(epoch) = self.epoch.wait_for(Option::is_some).await.map(|epoch| *epoch) else { return };
            let election_id = epoch.map(|epoch| ElectionId::of_epoch(epoch, self.node));
            generation += 1;

            let target = self.target.borrow().clone();
            let why = match self.connect(target, election_id).await {
                Ok((session, events)) => {
                    pause = RECONNECT.min;
                    self.share_and_serve(generation, session, events).await
                }
                Err(error) => error.to_string(),
            };

            if !self.send_reconciler_event(generation, plan::Event::Disconnected { why }).await {
                return;
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.inputs.closed() => return,
            }
            pause = RECONNECT.after(pause);
        }
    }

    /// Opens a session, and adapts it to a Tofino's server.
    async fn connect(&self, target: Target, id: Option<ElectionId>) -> Result<(Session, Events), ConnectError> {
        let (session, events) = Session::connect(target, id).await?;
        if !self.pipeline.is_for_tofino() {
            return Ok((session, events));
        }
        match session.read_device().await? {
            Some(device) if device.cpu_port != u32::from(self.cpu_port) => {
                return Err(ConnectError::CpuPort { actual: device.cpu_port, configured: self.cpu_port });
            }
            Some(_) => {}
            // Only dmux's own adapter describes its chip, so this server is Stratum. Stratum fetches all counters of a
            // table for each requested entry, so they are better read as whole tables.
            None => session.set_synchronises_counters(),
        }
        Ok((session, events))
    }

    /// Offers a new session to the other tasks for as long as it lasts. Returns the reason of its end.
    async fn share_and_serve(&mut self, generation: u64, session: Session, events: Events) -> String {
        if let Some(arrays) = MeterArrays::of(self.pipeline.p4info()) {
            session.keep_meters_in(arrays.cells());
        }
        session.keep_alive();
        // The operator API must not wait for a hanging switch. The users' tables do wait, so they get the plain
        // session.
        self.session.send_replace(Some(session.fail_fast(READ_TIMEOUT).reading_after_load()));
        self.user_tables.set_session(Some(session.clone()));

        let why = self.serve(generation, &session, events).await;

        // Other tasks may keep their clones, and the open stream would lock the next session out.
        session.close();
        self.session.send_replace(None);
        self.user_tables.set_session(None);
        why
    }

    /// Handles one session until it ends. Returns the reason.
    async fn serve(&mut self, generation: u64, session: &Session, mut events: Events) -> String {
        let mut arbitration = session.watch_arbitration();
        let mut is_primary = false;
        loop {
            match session.arbitration() {
                Arbitration::Primary if !is_primary => {
                    is_primary = true;
                    self.send_reconciler_event(generation, plan::Event::Connected).await;
                }
                Arbitration::Primary | Arbitration::Pending => {}
                Arbitration::Backup { primary } => {
                    is_primary = false;
                    let why = self.on_backup(session, primary);
                    self.send_reconciler_event(generation, plan::Event::Disconnected { why }).await;
                }
                Arbitration::Closed { reason } => return reason,
            }

            tokio::select! {
                changed = arbitration.changed() => {
                    if changed.is_err() {
                        return "the session is over".into();
                    }
                }
                event = events.next() => {
                    let Some(event) = event else { return closed_reason(session) };
                    let is_actor_alive = self.on_stream_event(generation, session, event).await;
                    if !is_actor_alive {
                        return CONTROLLER_STOPS.into();
                    }
                }
                action = self.actions.recv() => {
                    let Some(action) = action else { return CONTROLLER_STOPS.into() };
                    if action.generation == generation {
                        self.spawn_action(generation, session, action.action);
                    }
                }
                changed = self.epoch.changed() => {
                    if changed.is_err() {
                        continue;
                    }
                    let epoch = *self.epoch.borrow();
                    let Some(epoch) = epoch else { return "the gateway belongs to another node".into() };
                    if let Err(error) = session.claim(Some(ElectionId::of_epoch(epoch, self.node))).await {
                        return error.to_string();
                    }
                }
            }
        }
    }

    /// Returns why the switch treats this controller as a backup. If it has no primary at all, it has seen a later
    /// epoch, which the gateway's claim is told to overtake.
    fn on_backup(&self, session: &Session, primary: Option<ElectionId>) -> String {
        if let Some(id) = primary {
            return format!("another controller, with election id {id}, is its primary");
        }
        let refused = "the switch does not accept this controller as its primary";
        let Some(highest) = session.highest_election_id() else { return refused.into() };
        self.accepted_epoch.send_replace(highest.epoch());
        format!("{refused}: it had one with the higher election id {highest}")
    }

    /// Passes a message of the switch's stream to the actor. Returns whether its channel is still open.
    async fn on_stream_event(&self, generation: u64, session: &Session, event: Event) -> bool {
        match event {
            Event::PacketIn(packet) => self.forward_event(generation, SwitchEvent::PacketIn(packet)).await,
            Event::IdleTimeout(idle) => self.forward_event(generation, SwitchEvent::Idle(idle)).await,
            Event::Digest(list) => {
                let DigestList { digest_id, list_id, .. } = list;
                if !self.forward_event(generation, SwitchEvent::Digest(list)).await {
                    return false;
                }
                // Acknowledged only after the actor's queue has accepted it, which slows down a switch that sends too
                // many.
                if let Err(error) = session.try_acknowledge(digest_id, list_id) {
                    tracing::debug!(%error, "a list of digests is not acknowledged; the switch gives up waiting for it");
                }
                true
            }
            Event::StreamError(error) => {
                tracing::debug!(code = error.canonical_code, why = error.message, "the switch rejected a message");
                true
            }
        }
    }

    /// Performs an action in a separate task, so that packets and arbitration updates are handled meanwhile.
    fn spawn_action(&self, generation: u64, session: &Session, action: Action) {
        let session = session.clone();
        let inputs = self.inputs.clone();
        let pipeline = self.pipeline.clone();
        let user_tables = self.user_tables.clone();
        let cpu_port = self.cpu_port;
        tokio::spawn(async move {
            let Some(event) = perform(&session, &pipeline, cpu_port, action).await else { return };
            let event = SwitchEvent::Reconcile(fill_user_tables_before(event, &user_tables).await);
            // The receiver is dropped only when the controller stops.
            let _ = inputs.send(SwitchInput { generation, event }.into()).await;
        });
    }

    async fn send_reconciler_event(&self, generation: u64, event: plan::Event) -> bool {
        self.forward_event(generation, SwitchEvent::Reconcile(event)).await
    }

    /// Sends an event to the actor. Returns whether its channel is still open.
    async fn forward_event(&self, generation: u64, event: SwitchEvent) -> bool {
        self.inputs.send(SwitchInput { generation, event }.into()).await.is_ok()
    }
}

/// Fills the users' tables before the reconciler hears that the switch has our program. Only then does it write dmux's
/// entries, without which the switch forwards nothing. So a restarted switch has its access lists before its first
/// packet.
async fn fill_user_tables_before(event: plan::Event, user_tables: &UserTables) -> plan::Event {
    match event {
        // The switch already runs our program.
        plan::Event::Pipeline(Ok(true)) => plan::Event::Pipeline(user_tables.fill().await.map(|()| true)),
        // Our program has just been loaded.
        plan::Event::PipelineSet(Ok(())) => plan::Event::PipelineSet(user_tables.fill().await),
        plan::Event::ReadBack(_) => {
            user_tables.request_audit();
            event
        }
        _ => event,
    }
}

fn closed_reason(session: &Session) -> String {
    match session.arbitration() {
        Arbitration::Closed { reason } => reason,
        _ => "the switch closed the stream".into(),
    }
}

/// Performs an action. Returns its outcome, or `None` if it asks for nothing.
async fn perform(session: &Session, pipeline: &Pipeline, cpu_port: u16, action: Action) -> Option<plan::Event> {
    let event = match action {
        Action::Wait { .. } => return None,
        Action::CheckPipeline => {
            let cookie = session.pipeline_cookie().await.map_err(|error| error.to_string());
            plan::Event::Pipeline(cookie.map(|cookie| cookie == Some(pipeline.cookie())))
        }
        Action::SetPipeline => {
            plan::Event::PipelineSet(load_program(session, pipeline).await.map_err(|error| error.to_string()))
        }
        Action::ReadBack => {
            plan::Event::ReadBack(read_back(session, pipeline, cpu_port).await.map_err(|error| error.to_string()))
        }
        Action::Write(updates) => {
            let outcome = match io::copy_punt_rates(session, pipeline.p4info(), &updates).await {
                Ok(()) => io::write_for(session, pipeline.p4info(), updates).await,
                Err(why) => Err(why),
            };
            plan::Event::Written(outcome)
        }
    };
    Some(event)
}

async fn load_program(session: &Session, pipeline: &Pipeline) -> Result<(), SessionError> {
    tracing::info!("the switch does not run our program: loading it");
    io::delete_incompatible_members(session, pipeline.has_group_numbers()).await;
    // Keeps the entries that still fit, so that forwarding continues. The read-back that follows finds them.
    session.set_pipeline(pipeline.to_config(), Commit::Reconcile).await?;
    Ok(())
}

/// Reads the switch's entries. A Tofino first gets its port to the controller, which is not part of the plan.
pub(super) async fn read_back(
    session: &Session,
    pipeline: &Pipeline,
    cpu_port: u16,
) -> Result<plan::ReadBack, SessionError> {
    if pipeline.is_for_tofino() {
        match clone_session::set_up(session, pipeline.p4info(), cpu_port).await {
            Ok(()) => {}
            // Fail the read-back, so that its retry sets the port before the next audit.
            Err(error) if error.is_unanswered() => return Err(error),
            Err(why) => {
                tracing::warn!(port = cpu_port, %why, "the switch rejects its port to the controller; check cpu_port under [site]");
            }
        }
    }

    let ids = pipeline.readable_ids();
    io::read_back_where(session, |id| ids.contains(&id)).await
}
