//! Keeps the entries of users' tables in this gateway's switch: tables that a user has added to the P4 program, and
//! whose entries the cluster stores. `dmux_controller_core`'s `user_tables/` decides what to write.
//!
//! A *resource* or *target* is one such table, or another object of the program that users can fill.
//!
//! ```text
//!   session task ── the switch has our program ──┐
//!   the cluster's entries change ────────────────┼─▶ synchronise: read, write, read again ─▶ Outcome ─▶ operator API
//!   the reconciler's audit, a retry ─────────────┘                                              └─▶ ConfirmEmptied
//! ```
//!
//! These entries are not part of the plan, whose types are generated from dmux's own program.
//!
//! The task reads and writes only the resources for which the cluster has entries, or has had some. When the last entry
//! of a resource is removed, the task empties the resource and confirms that by `ConfirmEmptied`. From then on it
//! leaves the resource alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::Backoff;
use dmux_p4rt::client::{Arbitration, Session, SessionError, WriteError};
use dmux_p4rt::p4::v1::Entity;
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use thiserror::Error;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::Instant;

use super::pipeline::Pipeline;
use crate::internal::model::{Command, Reply};
use crate::internal::user_tables::{
    Contents, Counters, EntryError, EntryId, PlannedUpdate, Presence, Program, Target, Untranslated, Wanted,
    user_entries,
};
use crate::replicated::Replicated;

/// Pauses after a synchronisation that has left something undone.
const RETRY_PAUSE: Backoff = Backoff { min: Duration::from_millis(250), max: Duration::from_secs(30) };
/// Deadline of the proposal that a resource is empty. It is repeated after a failure.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);

/// The reason why a switch lacks one entry.
#[derive(Debug, Clone, Error)]
pub(crate) enum EntryFault {
    /// The entry does not fit this gateway's program.
    #[error(transparent)]
    Unfit(EntryError),
    #[error("the switch refuses it: {0}")]
    Refused(String),
    #[error("the switch accepts it, but then does not return it as it was written")]
    Changed,
}

/// The reason why a switch as a whole is not known to match.
#[derive(Debug, Error)]
pub(crate) enum SyncError {
    #[error("its switch is not connected")]
    Disconnected,
    #[error("its switch does not run the program yet")]
    NoProgram,
    #[error("its switch cannot be read: {0}")]
    Read(#[from] SessionError),
    #[error("its switch cannot be written: {0}")]
    Write(#[from] WriteError),
    #[error("its switch refuses a removal: {0}")]
    Removal(String),
}

impl SyncError {
    fn is_unanswered(&self) -> bool {
        match self {
            Self::Read(source) | Self::Write(WriteError { source, .. }) => source.is_unanswered(),
            Self::Disconnected | Self::NoProgram | Self::Removal(_) => false,
        }
    }
}

/// The result of the last synchronisation.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The revision of the entries that it has written.
    pub revision: u64,
    /// The entries that the switch lacks.
    pub faults: BTreeMap<EntryId, EntryFault>,
    pub error: Option<SyncError>,
}

impl Outcome {
    /// Whether another attempt may get further. Entries that the program cannot take wait for another program.
    fn is_incomplete(&self) -> bool {
        self.error.is_some() || self.faults.values().any(|fault| !matches!(fault, EntryFault::Unfit(_)))
    }
}

/// The resources that a synchronisation compares with the switch.
#[derive(Debug, Clone)]
enum Extent {
    All,
    /// The switch is known to have these entries.
    ChangesSince(Wanted),
}

/// The keeper of one switch's entries, shared by its task, the session task and the operator API.
pub(crate) struct UserTables {
    gateway: GatewayId,
    store: Store<Replicated>,
    pipeline: Arc<Pipeline>,
    /// Unlike the operator API's session, it waits for a slow switch.
    session: watch::Sender<Option<Session>>,
    /// The translation of the entries, which takes long for many.
    translated: Mutex<Wanted>,
    /// Held during a synchronisation.
    turn: Mutex<()>,
    /// Wakes the task for a comparison of all resources.
    audit: Notify,
    outcome: watch::Sender<Arc<Outcome>>,
}

impl UserTables {
    /// The caller spawns [`Self::keep`].
    pub fn new(gateway: GatewayId, store: Store<Replicated>, pipeline: Arc<Pipeline>) -> Arc<Self> {
        Arc::new(Self {
            gateway,
            store,
            pipeline,
            session: watch::Sender::new(None),
            translated: Mutex::default(),
            turn: Mutex::default(),
            audit: Notify::new(),
            outcome: watch::Sender::default(),
        })
    }

    /// The program of this gateway's switch.
    pub fn program(&self) -> Program<'_> {
        Program(self.pipeline.p4info())
    }

    /// Receiver of the result of each synchronisation.
    pub fn outcome(&self) -> watch::Receiver<Arc<Outcome>> {
        self.outcome.subscribe()
    }

    /// Called by the session task when a session begins or ends.
    pub(super) fn set_session(&self, session: Option<Session>) {
        self.session.send_replace(session);
    }

    /// Lets the task compare the switch with the entries again.
    pub(super) fn request_audit(&self) {
        self.audit.notify_one();
    }

    /// Runs until the controller stops.
    pub async fn keep(self: Arc<Self>) {
        let mut changed = self.store.changed();
        let mut sessions = self.session.subscribe();
        let mut pause = RETRY_PAUSE.min;
        let mut extent = Extent::All;
        loop {
            let (wanted, outcome) = self.synchronise(&extent).await;
            let is_confirmed = outcome.error.is_none() && self.confirm_emptied(&wanted).await;

            let must_retry = outcome.is_incomplete() || !is_confirmed;
            let retry_at = Instant::now() + pause;
            pause = if must_retry { RETRY_PAUSE.after(pause) } else { RETRY_PAUSE.min };

            let is_outdated = || !self.store.read(|replica| wanted.is_current(user_entries(replica), self.gateway));
            extent = tokio::select! {
                // A stream of changes must not put off the audit.
                biased;
                _ = sessions.changed() => Extent::All,
                () = self.audit.notified() => Extent::All,
                () = tokio::time::sleep_until(retry_at), if must_retry => Extent::All,
                is_alive = wait_until(&mut changed, is_outdated) => {
                    if !is_alive {
                        return;
                    }
                    if must_retry { Extent::All } else { Extent::ChangesSince(wanted.clone()) }
                }
            };
        }
    }

    /// What the switch should have now.
    pub async fn wanted(&self) -> Wanted {
        let mut translated = self.translated.lock().await;
        if self.store.read(|replica| translated.is_current(user_entries(replica), self.gateway)) {
            return translated.clone();
        }

        let before = translated.clone();
        let store = self.store.clone();
        let pipeline = self.pipeline.clone();
        let gateway = self.gateway;
        let translation = tokio::task::spawn_blocking(move || {
            let untranslated = store.read(|replica| Untranslated::since(&before, user_entries(replica), gateway));
            untranslated.translate(Program(pipeline.p4info()))
        });
        // It fails only when the runtime ends.
        if let Ok(wanted) = translation.await {
            *translated = wanted;
        }
        translated.clone()
    }

    /// Fills a switch that has just been found with our program. Fails only if another attempt may get further, because
    /// the gateway does not serve until this succeeds. The error is a text for the reconciler.
    pub(super) async fn fill(&self) -> Result<(), String> {
        let (_, outcome) = self.synchronise(&Extent::All).await;
        match &outcome.error {
            Some(error) if error.is_unanswered() => Err(format!("for the entries of your own tables, {error}")),
            _ => Ok(()),
        }
    }

    /// Makes the switch match, and publishes the outcome. Without entries, it does not call the switch.
    async fn synchronise(&self, extent: &Extent) -> (Wanted, Arc<Outcome>) {
        let _turn = self.turn.lock().await;
        let wanted = self.wanted().await;
        let had_faults = !self.outcome.borrow().faults.is_empty();
        // `fill` may have failed since the caller chose the extent.
        let was_last_one_complete = !self.outcome.borrow().is_incomplete();
        let compared = match extent {
            Extent::ChangesSince(before) if was_last_one_complete => wanted.changes_since(before),
            _ => wanted.clone(),
        };

        let mut outcome = Outcome { revision: wanted.revision, ..Outcome::default() };
        for (id, error) in wanted.unfit() {
            outcome.faults.insert(id.clone(), EntryFault::Unfit(error.clone()));
        }
        if !compared.targets().is_empty() {
            outcome.error = self.compare_and_write(&compared, &mut outcome.faults).await.err();
        }

        if !had_faults && let Some(fault) = outcome.faults.values().next() {
            let count = outcome.faults.len();
            tracing::warn!(count, first = %fault, "the switch lacks entries of your tables; see `dmux get entries`");
        }
        let outcome = Arc::new(outcome);
        self.outcome.send_replace(outcome.clone());
        (wanted, outcome)
    }

    /// Reads the switch, writes what differs, and reads it again to see what it has kept. Adds each entry that is still
    /// missing to `faults`.
    async fn compare_and_write(
        &self,
        wanted: &Wanted,
        faults: &mut BTreeMap<EntryId, EntryFault>,
    ) -> Result<(), SyncError> {
        let session = self.session.borrow().clone();
        let session = session.filter(|session| session.arbitration() == Arbitration::Primary);
        let session = session.ok_or(SyncError::Disconnected)?;
        self.require_program(&session).await?;

        let mut reading = Reading::of(&session, wanted, Counters::Without).await?;
        let steps = wanted.updates(&reading.contents);
        let mut refusals = Refusals::default();
        if !steps.is_empty() {
            for step in steps {
                refusals.write(&session, step).await?;
            }
            reading = Reading::of(&session, wanted, Counters::Without).await?;
        }

        for (id, presence) in wanted.presence(&reading.contents) {
            if presence == Presence::Absent {
                let fault = refusals.of_entries.remove(id).map_or(EntryFault::Changed, EntryFault::Refused);
                faults.insert(id.clone(), fault);
            }
        }
        if let Some(refusal) = reading.refusal {
            return Err(refusal.into());
        }
        refusals.of_removal.map_or(Ok(()), |why| Err(SyncError::Removal(why)))
    }

    /// Another program may give the same ids to other tables.
    async fn require_program(&self, session: &Session) -> Result<(), SyncError> {
        if session.pipeline_cookie().await? != Some(self.pipeline.cookie()) {
            return Err(SyncError::NoProgram);
        }
        Ok(())
    }

    /// Reads the switch, with the counters of the entries.
    pub async fn read_counters(&self, session: Option<Session>, wanted: &Wanted) -> Result<Contents, SyncError> {
        if wanted.targets().is_empty() {
            return Ok(Contents::default());
        }
        let session = session.ok_or(SyncError::Disconnected)?;
        self.require_program(&session).await?;

        let Reading { contents, refusal } = Reading::of(&session, wanted, Counters::With).await?;
        refusal.map_or(Ok(contents), |refusal| Err(refusal.into()))
    }

    /// Tells the cluster which resources are empty now, so that they are left alone again. Returns whether it knows.
    async fn confirm_emptied(&self, wanted: &Wanted) -> bool {
        let emptied: Vec<_> = wanted.emptied().cloned().collect();
        for resource in emptied {
            let command = Command::ConfirmEmptied { gateway: self.gateway, resource, revision: wanted.revision };
            if let Err(error) = self.store.propose_as::<Reply>(command, CONFIRM_WITHIN).await {
                tracing::debug!(%error, "the cluster has not recorded that a user's table is empty");
                return false;
            }
        }
        true
    }
}

/// Waits until the replicated state meets a condition. Returns `false` if the store has ended. Unlike `wait_for`, it
/// holds no lock of the channel while the condition locks the state.
async fn wait_until(changed: &mut watch::Receiver<u64>, is_met: impl Fn() -> bool) -> bool {
    while !is_met() {
        if changed.changed().await.is_err() {
            return false;
        }
    }
    true
}

/// What a switch has answered about the targets of a [`Wanted`].
struct Reading {
    contents: Contents,
    /// The reason for a target that the switch refuses to read. That must not keep the others from being written.
    refusal: Option<SessionError>,
}

impl Reading {
    async fn of(session: &Session, wanted: &Wanted, counters: Counters) -> Result<Self, SessionError> {
        /// Entities that are converted without a pause, because a packet-in may wait for this thread.
        const AT_ONCE: usize = 256;

        let mut reading = Self { contents: Contents::default(), refusal: None };
        for target in wanted.targets() {
            let mut answer = match read(session, target, counters).await {
                Ok(answer) => answer.into_iter(),
                Err(error) if error.is_unanswered() => return Err(error),
                Err(error) => {
                    reading.refusal = Some(error);
                    continue;
                }
            };

            // At least once, because an empty target has been read too.
            loop {
                reading.contents.add(target, answer.by_ref().take(AT_ONCE).collect());
                if answer.len() == 0 {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }
        Ok(reading)
    }
}

async fn read(session: &Session, target: Target, counters: Counters) -> Result<Vec<Entity>, SessionError> {
    let is_default_with_counter = counters == Counters::With && matches!(target, Target::DefaultAction { .. });
    match session.read_present(vec![target.request(counters)]).await {
        // Not every switch counts the packets of a default action.
        Err(error) if is_default_with_counter && error.is_refusal() => {
            session.read_present(vec![target.request(Counters::Without)]).await
        }
        answer => answer,
    }
}

/// The switch's reasons for the updates that it has refused.
#[derive(Debug, Default)]
struct Refusals {
    of_entries: BTreeMap<EntryId, String>,
    /// That of the last refused removal.
    of_removal: Option<String>,
}

impl Refusals {
    async fn write(&mut self, session: &Session, step: Vec<PlannedUpdate>) -> Result<(), WriteError> {
        let (ids, updates): (Vec<_>, Vec<_>) = step.into_iter().map(|planned| (planned.id, planned.update)).unzip();
        let results = session.write(updates).await?;
        for (id, result) in ids.into_iter().zip(results) {
            let Err(refusal) = result else { continue };
            // An update without the id of an entry is a removal.
            if let Some(id) = id {
                self.of_entries.insert(id, refusal.to_string());
            } else {
                self.of_removal = Some(refusal.to_string());
            }
        }
        Ok(())
    }
}
