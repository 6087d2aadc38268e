//! Makes the contents of a switch equal to the *plan*, which is what it should have, and keeps them so. It only
//! decides; the caller does the IO.
//!
//! ```text
//! Disconnected ──▶ Pipeline ──▶ Reading ──▶ Writing ──▶ Verifying ──▶ Synced or Refused
//! ```
//!
//! | state | action | next state |
//! | --- | --- | --- |
//! | `Pipeline` | check the switch's P4 program, and set ours if it differs | `Reading` |
//! | `Reading` | read the whole switch (a *read-back*) | `Writing` |
//! | `Writing` | write the queued differences | `Verifying` if that is due; else `Synced` or `Refused` |
//! | `Verifying` | read back again | `Synced` if all matches; else `Writing` |
//! | `Synced` | wait | `Writing` if the plan changes; `Verifying` for an *audit*, periodic or requested |
//! | `Refused` | wait, with some failed updates | the same, and `Writing` for their retry |
//!
//! From any state, a disconnect leads to `Disconnected`, a failed read-back to `Pipeline`, and a write with an unknown
//! outcome to `Reading`.
//!
//! The caller performs the [`Action`] that [`Reconciler::next_action`] returns, and reports the outcome to
//! [`Reconciler::handle`]. One action is pending at a time, except that one write may run beside a verifying read-back:
//! reading a full switch takes long, and a failover cannot wait.
//!
//! An *item* is a table entry, the rate of packets to the controller (*punts*), or a *fixture*: a multicast group or a
//! digest. Items are written in the order of their *phases* (`diff.rs`). This file chooses the next action,
//! `outcomes.rs` handles the answers, and `status.rs` has the queries.

mod outcomes;
mod status;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::diff::{Item, Phase, SwitchContents, Update};
use super::with_view::WithView;
use super::{Delta, Entry, Key, Plan};

pub use types::{Action, Event, ReadBack, ReconcilerOptions, State, Status, UnknownEntry, UpdateError};

/// A failed update or step, and its back-off.
#[derive(Debug)]
struct Failure {
    attempts: u32,
    retry_at: Duration,
    why: String,
    /// A retry is expected to fail.
    is_permanent: bool,
}

/// The pending action, other than a write.
#[derive(Debug)]
enum PendingAction {
    CheckPipeline,
    SetPipeline,
    Read(PendingReadBack),
}

/// A pending read-back.
#[derive(Debug, Default)]
struct PendingReadBack {
    /// The switch is believed to be in sync, so its contents are known and changes can be written meanwhile.
    is_verification: bool,
    /// It is the audit that [`Reconciler::audit_now`] asked for.
    is_requested: bool,
    /// Keys written since the read-back began. The answer may have their old or new state, so it is ignored for them.
    written_meanwhile: BTreeSet<Key>,
    /// A write failed unexpectedly after the read-back began, and the answer may be older than that write.
    is_outdated: bool,
}

/// Updates with their items.
type PendingUpdates = Vec<(Item, Update)>;

/// The synchronisation state machine of one switch.
#[derive(Debug)]
pub struct Reconciler {
    options: ReconcilerOptions,
    state: State,
    /// The switch runs a different pipeline, so ours has to be set.
    must_set_pipeline: bool,
    pending_action: Option<PendingAction>,
    /// The pending write.
    pending_write: Option<PendingUpdates>,
    /// The contents of the switch, as far as known.
    switch_contents: SwitchContents,
    /// The items to write, in the order of their phases.
    queue: BTreeSet<(Phase, Item)>,
    /// Keys changed in the plan since the last call of `next_action`, not yet compared with the switch.
    changed_keys: BTreeSet<Key>,
    /// Punt rates, multicast groups or digests changed in the plan, and are not yet compared with the switch.
    has_static_changes: bool,
    /// The items whose last update failed.
    failures: WithView<BTreeMap<Item, Failure>>,
    /// Failure of a step (pipeline, read) rather than of a single update.
    step_failure: Option<Failure>,
    /// The whole plan was written since the switch connected.
    fully_programmed: bool,
    /// Written but not verified: a read-back has to match before the state is `Synced`.
    needs_verification: bool,
    /// Consecutive verifications with unexpected differences.
    unexpected_rounds: u32,
    /// The time of the connect, until the first synchronisation after it is complete.
    connected_at: Option<Duration>,
    next_audit: Duration,
    /// An audit is to begin at once. A read-back that is under way does not count: it may be older than the request.
    /// A failed step or a reconnect ends the request, because either leads to a read-back.
    is_audit_requested: bool,
    /// Number of completed synchronisations after a connect.
    resyncs: u64,
    /// Duration of the last of them.
    last_resync: Option<Duration>,
    why_disconnected: String,
    /// Whether the caller can write an entry. `None` if it can write all entries.
    can_write: Option<fn(&Entry) -> bool>,
}

impl Reconciler {
    /// A reconciler for a switch that is not connected yet.
    pub fn new(options: ReconcilerOptions) -> Self {
        Self {
            options,
            state: State::Disconnected,
            must_set_pipeline: false,
            pending_action: None,
            pending_write: None,
            switch_contents: SwitchContents::default(),
            queue: BTreeSet::new(),
            changed_keys: BTreeSet::new(),
            has_static_changes: false,
            failures: WithView::default(),
            step_failure: None,
            fully_programmed: false,
            needs_verification: false,
            unexpected_rounds: 0,
            connected_at: None,
            next_audit: Duration::ZERO,
            is_audit_requested: false,
            resyncs: 0,
            last_resync: None,
            why_disconnected: "not connected yet".into(),
            can_write: None,
        }
    }

    /// Leaves out the planned entries for which `can_write` is false. They count as written.
    pub(crate) fn write_only(&mut self, can_write: fn(&Entry) -> bool) {
        self.can_write = Some(can_write);
    }

    /// Whether an item is a planned entry that the caller cannot write.
    fn is_unwritable(&self, plan: &Plan, item: &Item) -> bool {
        let Some(can_write) = self.can_write else { return false };
        let planned = item.key().and_then(|key| plan.entries.get(&key));
        planned.is_some_and(|entry| !can_write(entry))
    }

    /// Whether the switch runs our program, as far as known.
    pub fn has_pipeline(&self) -> bool {
        !matches!(self.state, State::Disconnected | State::Pipeline)
    }

    /// Whether a whole plan was written since the switch connected, apart from refused updates. Then the switch can
    /// serve.
    pub fn is_fully_programmed(&self) -> bool {
        self.fully_programmed
    }

    /// Whether a read-back is under way.
    pub fn is_reading(&self) -> bool {
        matches!(self.pending_action, Some(PendingAction::Read(_)))
    }

    /// Requests an immediate audit, and a retry of all that has failed. What the audit finds is written without a
    /// back-off.
    pub fn audit_now(&mut self) {
        self.is_audit_requested = true;
        for failure in self.failures.values_mut().chain(&mut self.step_failure) {
            failure.retry_at = Duration::ZERO;
        }
    }

    /// Whether the audit of [`Reconciler::audit_now`] has still to read the switch, or updates wait to be written.
    /// What waits for a back-off does not count: refused updates, and everything after a failed step.
    pub fn has_corrections_pending(&self) -> bool {
        let is_auditing = matches!(&self.pending_action, Some(PendingAction::Read(pending)) if pending.is_requested);
        let has_updates = self.pending_write.is_some() || !self.queue.is_empty();
        let is_writing = has_updates && self.step_failure.is_none();
        self.is_audit_requested || is_auditing || is_writing
    }

    /// Records a change of the plan.
    pub fn on_plan_change(&mut self, delta: &Delta) {
        // The first read-back will compare everything.
        if !matches!(self.state, State::Disconnected | State::Pipeline | State::Reading) {
            self.changed_keys.extend(delta.changed_keys());
            self.has_static_changes |= delta.has_static_changes;
        }
    }

    /// The next action. `plan` is the current plan; each change of it has to be reported to
    /// [`Reconciler::on_plan_change`] first.
    pub fn next_action(&mut self, now: Duration, plan: &Plan) -> Action {
        if self.pending_write.is_some() || self.state == State::Disconnected {
            return Action::Wait { until: None };
        }
        match &self.pending_action {
            Some(PendingAction::Read(pending)) if pending.is_verification && !pending.is_outdated => {
                return self.write_during_read_back(plan);
            }
            Some(_) => return Action::Wait { until: None },
            None => {}
        }
        if let Some(failure) = &self.step_failure
            && failure.retry_at > now
        {
            return Action::Wait { until: Some(failure.retry_at) };
        }

        match self.state {
            State::Disconnected => Action::Wait { until: None },
            State::Pipeline if self.must_set_pipeline => self.begin(PendingAction::SetPipeline),
            State::Pipeline => self.begin(PendingAction::CheckPipeline),
            State::Reading => self.begin(PendingAction::Read(PendingReadBack::default())),
            State::Writing | State::Verifying | State::Refused | State::Synced => self.write_or_wait(now, plan),
        }
    }

    fn begin(&mut self, pending: PendingAction) -> Action {
        let action = match pending {
            PendingAction::CheckPipeline => Action::CheckPipeline,
            PendingAction::SetPipeline => Action::SetPipeline,
            PendingAction::Read(_) => Action::ReadBack,
        };
        self.pending_action = Some(pending);
        action
    }

    /// The next action once the switch's contents are known: a write, else a verifying read-back if one is due.
    fn write_or_wait(&mut self, now: Duration, plan: &Plan) -> Action {
        self.queue_changed_static_items(plan);
        self.queue_changed_keys(plan);
        self.queue_retries(now, plan);
        let batch = self.next_batch(plan);
        if !batch.is_empty() {
            self.state = State::Writing;
            return self.write(batch);
        }

        self.fully_programmed = true;
        if self.needs_verification || self.is_audit_requested || now >= self.next_audit {
            let is_requested = std::mem::take(&mut self.is_audit_requested);
            let read_back = PendingReadBack { is_verification: true, is_requested, ..PendingReadBack::default() };
            self.state = State::Verifying;
            return self.begin(PendingAction::Read(read_back));
        }

        self.state = if self.failures.is_empty() { State::Synced } else { State::Refused };
        let retries = self.failures.values().map(|failure| failure.retry_at);
        Action::Wait { until: retries.chain([self.next_audit]).min() }
    }

    /// Writes changes of the plan during a verifying read-back. All other differences wait for its result.
    fn write_during_read_back(&mut self, plan: &Plan) -> Action {
        self.queue_changed_keys(plan);
        let batch = self.next_batch(plan);
        if batch.is_empty() {
            return Action::Wait { until: None };
        }

        if let Some(PendingAction::Read(pending)) = &mut self.pending_action {
            pending.written_meanwhile.extend(batch.iter().filter_map(|(item, _)| item.key()));
        }
        self.write(batch)
    }

    fn write(&mut self, batch: PendingUpdates) -> Action {
        let updates = batch.iter().map(|(_, update)| update.clone()).collect();
        self.pending_write = Some(batch);
        Action::Write(updates)
    }

    /// Queues the punt rates and fixtures that differ, if the plan has changed any.
    fn queue_changed_static_items(&mut self, plan: &Plan) {
        if !self.has_static_changes {
            return;
        }
        self.has_static_changes = false;

        let differing = self.switch_contents.differing_items(plan).into_iter();
        self.queue.extend(differing.filter(|(_, item)| matches!(item, Item::Rate(_) | Item::Fixture(_))));
    }

    /// Queues changed keys. Each is tried at once, even if an earlier update of the key failed.
    fn queue_changed_keys(&mut self, plan: &Plan) {
        for key in std::mem::take(&mut self.changed_keys) {
            let item = Item::Entry(key);
            self.failures.remove(&item);
            self.enqueue_if_needed(plan, item);
        }
    }

    fn queue_retries(&mut self, now: Duration, plan: &Plan) {
        if self.failures.is_empty() {
            return;
        }

        let due = self.failures.iter().filter(|(_, failure)| failure.retry_at <= now);
        let due: Vec<_> = due.map(|(item, _)| item.clone()).collect();
        for item in due {
            // The failure and its count stay until the switch accepts the update or it is no longer needed.
            if !self.enqueue_if_needed(plan, item.clone()) {
                self.failures.remove(&item);
            }
        }
    }

    /// The update that makes an item match the plan; `None` if it matches, or if the caller cannot write it.
    fn needed_update(&self, plan: &Plan, item: &Item) -> Option<(Phase, Update)> {
        if self.is_unwritable(plan, item) { None } else { self.switch_contents.needed_update(plan, item) }
    }

    /// Queues an item if it needs an update, and returns whether it does.
    fn enqueue_if_needed(&mut self, plan: &Plan, item: Item) -> bool {
        let Some((phase, _)) = self.needed_update(plan, &item) else { return false };
        self.queue.insert((phase, item));
        true
    }

    /// Takes the next updates from the queue, all of one phase.
    fn next_batch(&mut self, plan: &Plan) -> PendingUpdates {
        let mut batch = Vec::new();
        let mut batch_phase = None;
        while batch.len() < self.options.batch.max(1) {
            let Some((queued_phase, item)) = self.queue.pop_first() else { break };

            // Since the item was queued, its update may have become needless, or have moved to another phase.
            let Some((phase, update)) = self.needed_update(plan, &item) else {
                self.failures.remove(&item);
                continue;
            };
            if phase != queued_phase {
                self.queue.insert((phase, item));
                continue;
            }

            if batch_phase.is_some_and(|batch_phase| batch_phase != phase) {
                self.queue.insert((phase, item));
                break;
            }
            batch_phase = Some(phase);
            batch.push((item, update));
        }
        batch
    }
}
