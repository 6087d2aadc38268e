//! The half of the [`Reconciler`] that handles events: changes of the connection, and the switch's answers to its
//! actions.
//!
//! The reconciler makes a switch equal to the *plan*. A *read-back* reads the whole switch. It *verifies* if the switch
//! should be equal to the plan already, so that any difference is unexpected.
//!
//! | event | effect |
//! | --- | --- |
//! | connect, disconnect | forgets all that is known about the switch |
//! | answer about the pipeline | proceeds to setting the pipeline, or to the first read-back |
//! | read-back | replaces the known contents, and queues the differences from the plan |
//! | answer to a write | records the accepted updates, and gives the refused ones a back-off |
//!
//! A *step* is an action as a whole: a check of the pipeline, a read-back, a write. A failed step delays every action,
//! while a failed *item*, such as one entry, delays only its own update.

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_mechanisms::Backoff;

use super::super::Plan;
use super::super::diff::{Item, Phase, SwitchContents};
use super::{Event, Failure, PendingAction, PendingReadBack, PendingUpdates, ReadBack, Reconciler, State, UpdateError};

/// Refusals of one update after which it counts as permanent, for any error.
const MAX_REFUSALS: u32 = 10;
/// Maximum pause before a retry while all failed updates fit one write. That costs little, and clients may wait for it.
const MAX_CHEAP_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// google.rpc.Code values that show that the known state of the switch is wrong.
const NOT_FOUND: i32 = 5;
const ALREADY_EXISTS: i32 = 6;

impl Reconciler {
    /// Handles the outcome of an action, or a change of the connection.
    pub fn handle(&mut self, now: Duration, plan: &Plan, event: Event) {
        match event {
            Event::Connected => self.connected(now),
            Event::Disconnected { why } => self.disconnected(why),
            Event::Written(result) => {
                // Without a pending write, this is a late answer from before a reconnect.
                if let Some(batch) = self.pending_write.take() {
                    self.on_written(now, plan, batch, result);
                }
            }
            answer => self.on_answer(now, plan, answer),
        }
    }

    /// Handles the answer to an action other than a write.
    fn on_answer(&mut self, now: Duration, plan: &Plan, answer: Event) {
        match (answer, self.pending_action.take()) {
            (Event::Pipeline(result), Some(PendingAction::CheckPipeline)) => match result {
                Ok(runs_our_pipeline) if runs_our_pipeline => self.enter(State::Reading),
                // An earlier failure to set the pipeline is kept. Otherwise the status would hide it during each new
                // attempt, and a slow switch that refuses them all would only seem to be loading.
                Ok(_) => self.must_set_pipeline = true,
                Err(why) => self.step_failed(now, format!("cannot read its pipeline: {why}")),
            },

            (Event::PipelineSet(result), Some(PendingAction::SetPipeline)) => {
                // After either outcome, check the pipeline before another attempt.
                self.must_set_pipeline = false;
                match result {
                    Ok(()) => self.enter(State::Reading),
                    Err(why) => self.step_failed(now, format!("cannot set its pipeline: {why}")),
                }
            }

            (Event::ReadBack(result), Some(PendingAction::Read(pending))) => match result {
                // A write has failed meanwhile, and has already requested a new read-back.
                Ok(_) if pending.is_outdated => {}
                Ok(read) => self.on_read_back(now, plan, read, &pending),
                Err(why) => {
                    // Another client may have replaced the pipeline, so check it again.
                    self.state = State::Pipeline;
                    self.step_failed(now, format!("cannot read its tables: {why}"));
                }
            },

            // This is a late answer from before a reconnect, so the pending action stays.
            (_, pending) => self.pending_action = pending,
        }
    }

    fn connected(&mut self, now: Duration) {
        self.reset();
        self.connected_at = Some(now);
        self.enter(State::Pipeline);
    }

    fn disconnected(&mut self, why: String) {
        self.reset();
        self.why_disconnected = why;
        self.enter(State::Disconnected);
    }

    /// Clears the known state: after a reconnect it may be a different switch.
    fn reset(&mut self) {
        self.must_set_pipeline = false;
        self.pending_action = None;
        self.pending_write = None;
        self.switch_contents = SwitchContents::default();
        self.queue.clear();
        self.changed_keys.clear();
        self.failures.clear();
        self.step_failure = None;
        self.fully_programmed = false;
        self.needs_verification = false;
        self.is_audit_requested = false;
        self.unexpected_rounds = 0;
        self.connected_at = None;
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        self.step_failure = None;
    }

    fn step_failed(&mut self, now: Duration, why: String) {
        let attempts = self.step_failure.as_ref().map_or(0, |failure| failure.attempts);
        self.step_failure = Some(self.failure(now, attempts, why));
        self.is_audit_requested = false;
    }

    /// A failure after this number of earlier `attempts`, with exponential back-off.
    fn failure(&self, now: Duration, attempts: u32, why: String) -> Failure {
        let wait = Backoff { min: self.options.retry_min, max: self.options.retry_max }.nth(attempts);
        Failure { attempts: attempts.saturating_add(1), retry_at: now + wait, why, is_permanent: false }
    }

    /// As [`failure`](Self::failure), but with a short pause while all failed updates fit one write.
    fn item_failure(&self, now: Duration, attempts: u32, why: String) -> Failure {
        let mut failure = self.failure(now, attempts, why);
        if self.failures.len() < self.options.batch {
            failure.retry_at = failure.retry_at.min(now + MAX_CHEAP_RETRY_PAUSE);
        }
        failure
    }

    fn on_read_back(&mut self, now: Duration, plan: &Plan, read: ReadBack, pending: &PendingReadBack) {
        self.step_failure = None;
        let old_queue = std::mem::take(&mut self.queue);
        if pending.is_verification {
            // The queue was empty when the read-back began, so all queued items are later changes of the plan.
            self.changed_keys.extend(old_queue.iter().filter_map(|(_, item)| item.key()));
        }

        let earlier = std::mem::replace(&mut self.switch_contents, SwitchContents::new(read));
        if pending.is_verification {
            self.switch_contents.keep_unreadable_values(&earlier);
        }
        // The answer may be older than these writes, so the earlier knowledge of their keys holds.
        self.switch_contents.keep_entries(&earlier, &pending.written_meanwhile);

        let differing = self.items_to_write(plan);
        let is_synced = pending.is_verification && differing.is_empty();
        self.forget_resolved_failures(&differing);
        self.queue_differences(now, differing, pending);

        // What is written after a first read-back or a requested audit has to be verified by a further one. What other
        // verifications find gets a back-off, and `on_written` asks for its verification.
        let has_requested_corrections = pending.is_requested && !is_synced;
        self.needs_verification = !pending.is_verification || has_requested_corrections;
        self.next_audit = now + self.options.audit_every;
        if is_synced {
            self.on_synced(now);
        } else {
            self.state = State::Writing;
        }
    }

    /// The items that differ from the plan, without those of the pending write.
    fn items_to_write(&self, plan: &Plan) -> BTreeSet<(Phase, Item)> {
        let mut differing = self.switch_contents.differing_items(plan);
        differing.retain(|(_, item)| !self.is_unwritable(plan, item));
        if let Some(writing) = &self.pending_write {
            let being_written: BTreeSet<&Item> = writing.iter().map(|(item, _)| item).collect();
            differing.retain(|(_, item)| !being_written.contains(item));
        }
        differing
    }

    fn forget_resolved_failures(&mut self, differing: &BTreeSet<(Phase, Item)>) {
        if self.failures.is_empty() {
            return;
        }
        let still_differing: BTreeSet<&Item> = differing.iter().map(|(_, item)| item).collect();
        // Foreign entries, which this controller cannot have written, are numbered anew by each read-back. So their
        // failures cannot be matched.
        self.failures.retain(|item, _| still_differing.contains(item) && !matches!(item, Item::Foreign(_)));
    }

    /// Fills the queue with the differences that a read-back has found.
    fn queue_differences(&mut self, now: Duration, differing: BTreeSet<(Phase, Item)>, read_back: &PendingReadBack) {
        let mut due = Vec::new();
        let mut unexpected = Vec::new();
        for (phase, item) in differing {
            let has_plan_changed = match item.key() {
                Some(key) => self.changed_keys.contains(&key),
                None => self.has_static_changes,
            };
            // An operator is waiting for the result of a requested audit.
            if has_plan_changed || read_back.is_requested {
                due.push((phase, item));
            } else if self.failures.contains_key(&item) {
                // The item waits for its retry.
            } else if read_back.is_verification {
                unexpected.push(item);
            } else {
                due.push((phase, item));
            }
        }

        // For an empty switch this is the whole plan. It is sorted, so collecting it needs no search.
        self.queue = due.into_iter().collect();
        self.schedule_unexpected(now, unexpected);
    }

    fn on_synced(&mut self, now: Duration) {
        self.state = State::Synced;
        self.unexpected_rounds = 0;
        if let Some(connected_at) = self.connected_at.take() {
            self.resyncs += 1;
            self.last_resync = Some(now.saturating_sub(connected_at));
        }
    }

    /// The switch lost an accepted item, or another client changed it. Writes it again, with back-off.
    fn schedule_unexpected(&mut self, now: Duration, items: Vec<Item>) {
        if items.is_empty() {
            return;
        }
        for item in items {
            let why = "the switch lost it after accepting it, or another client changed it".into();
            let failure = self.item_failure(now, self.unexpected_rounds, why);
            self.failures.insert(item, failure);
        }
        self.unexpected_rounds = self.unexpected_rounds.saturating_add(1);
    }

    /// Handles the answer to a write: the outcome of each update, or the failure of the whole.
    fn on_written(
        &mut self,
        now: Duration,
        plan: &Plan,
        batch: PendingUpdates,
        result: Result<Vec<Result<(), UpdateError>>, String>,
    ) {
        let results = match result {
            Ok(results) => results,
            Err(why) => return self.on_write_failed(now, why),
        };
        if results.len() != batch.len() {
            return self.on_write_failed(now, format!("it answered {} of {} updates", results.len(), batch.len()));
        }

        self.step_failure = None;
        let mut is_known_state_wrong = false;
        for ((item, update), result) in batch.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    // An item that was refused before has to be verified.
                    if self.failures.remove(&item).is_some() {
                        self.needs_verification = true;
                    }
                    self.switch_contents.record_accepted(&item, update);
                }
                Err(error) if error.code == ALREADY_EXISTS && self.switch_contents.note_unreported_digest(&item) => {
                    // The digest is enabled already, so a modification takes the place of the insert.
                    self.enqueue_if_needed(plan, item);
                }
                Err(error) => {
                    is_known_state_wrong |= matches!(error.code, NOT_FOUND | ALREADY_EXISTS);
                    self.on_refused(now, item, &error);
                }
            }
        }

        if is_known_state_wrong {
            // Failed items keep their back-off, so this does not loop without a pause.
            self.require_read_back();
            let why = "its entries differ from the expected ones: reading them again".into();
            self.step_failure = Some(self.failure(now, 0, why));
        }
    }

    fn on_refused(&mut self, now: Duration, item: Item, error: &UpdateError) {
        let attempts = self.failures.get(&item).map_or(0, |failure| failure.attempts);
        let mut failure = self.item_failure(now, attempts, error.to_string());
        failure.is_permanent = error.is_permanent() || failure.attempts >= MAX_REFUSALS;
        self.failures.insert(item, failure);
    }

    /// The outcome of a write is unknown, so read the switch's contents.
    fn on_write_failed(&mut self, now: Duration, why: String) {
        self.require_read_back();
        self.step_failed(now, format!("a write failed as a whole: {why}"));
    }

    /// Requires a read-back that begins from here on.
    fn require_read_back(&mut self) {
        if let Some(PendingAction::Read(pending)) = &mut self.pending_action {
            pending.is_outdated = true;
        }
        // A check of the pipeline that is due comes first, and leads to a read-back too.
        if self.state != State::Pipeline {
            self.state = State::Reading;
        }
    }
}
