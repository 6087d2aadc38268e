//! Outcomes of the reconciler's actions.

use std::collections::BTreeSet;
use std::time::Duration;

use dmux_mechanisms::Backoff;

use super::super::Plan;
use super::super::diff::{Item, SwitchContents};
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
                // Without a pending write this is a late answer from before a reconnect. The same holds for other
                // answers.
                if let Some(work) = self.writing.take() {
                    self.written(now, plan, work, result);
                }
            }
            answer => self.answered(now, plan, answer),
        }
    }

    fn answered(&mut self, now: Duration, plan: &Plan, answer: Event) {
        match (answer, self.pending_action.take()) {
            (Event::Pipeline(result), Some(PendingAction::Check)) => match result {
                Ok(true) => self.enter(State::Reading),
                // An earlier failure is kept, because a slow switch that refuses each load would otherwise seem to be loading.
                Ok(false) => self.set_pipeline = true,
                Err(why) => self.step_failed(now, format!("cannot read its pipeline: {why}")),
            },
            (Event::PipelineSet(result), Some(PendingAction::Set)) => {
                // After either outcome, check the pipeline before another attempt.
                self.set_pipeline = false;
                match result {
                    Ok(()) => self.enter(State::Reading),
                    Err(why) => self.step_failed(now, format!("cannot set its pipeline: {why}")),
                }
            }
            (Event::ReadBack(result), Some(PendingAction::Read(look))) => match result {
                Ok(_) if look.outdated => {}
                Ok(read) => self.read(now, plan, read, &look),
                Err(why) => {
                    // Another client may have replaced the pipeline, so check it again.
                    self.state = State::Pipeline;
                    self.step_failed(now, format!("cannot read its tables: {why}"));
                }
            },
            (_, under_way) => self.pending_action = under_way,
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
        self.set_pipeline = false;
        self.pending_action = None;
        self.writing = None;
        self.actual = SwitchContents::default();
        self.queue.clear();
        self.touched.clear();
        self.failures.clear();
        self.step = None;
        self.fully_programmed = false;
        self.unverified = false;
        self.unexpected_rounds = 0;
        self.connected_at = None;
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        self.step = None;
    }

    fn step_failed(&mut self, now: Duration, why: String) {
        let attempts = self.step.as_ref().map_or(0, |step| step.attempts);
        self.step = Some(self.failure(now, attempts, why));
    }

    fn failure(&self, now: Duration, attempts: u32, why: String) -> Failure {
        let wait = Backoff { min: self.options.retry_min, max: self.options.retry_max }.nth(attempts);
        Failure { attempts: attempts.saturating_add(1), retry_at: now + wait, why, permanent: false }
    }

    fn item_failure(&self, now: Duration, attempts: u32, why: String) -> Failure {
        let mut failure = self.failure(now, attempts, why);
        if self.failures.len() < self.options.batch {
            failure.retry_at = failure.retry_at.min(now + MAX_CHEAP_RETRY_PAUSE);
        }
        failure
    }

    fn read(&mut self, now: Duration, plan: &Plan, read: ReadBack, look: &PendingReadBack) {
        let verifying = look.verifies;
        self.step = None;
        let queue = std::mem::take(&mut self.queue);
        if verifying {
            // The queue was empty when the read-back began, so all queued items are later changes of the plan.
            self.touched.extend(queue.iter().filter_map(|(_, item)| item.key()));
        }
        let believed = std::mem::replace(&mut self.actual, SwitchContents::new(read));
        if verifying {
            self.actual.keep_unreadable_values(&believed);
        }
        self.actual.keep_entries(&believed, &look.written_meanwhile);
        let mut out_of_step = self.actual.differing_items(plan);
        out_of_step.retain(|(_, item)| !self.skips(plan, item));
        if let Some(writing) = &self.writing {
            let answered_soon: BTreeSet<&Item> = writing.iter().map(|(item, _)| item).collect();
            out_of_step.retain(|(_, item)| !answered_soon.contains(item));
        }
        if !self.failures.is_empty() {
            let differs: BTreeSet<&Item> = out_of_step.iter().map(|(_, item)| item).collect();
            // Each read-back numbers foreign entries anew, so their failures cannot be matched.
            self.failures.retain(|item, _| differs.contains(item) && !matches!(item, Item::Foreign(_)));
        }

        let is_in_step = out_of_step.is_empty();
        let mut due = Vec::new();
        let mut unexpected = Vec::new();
        for (phase, item) in out_of_step {
            let touched = item.key().map_or(self.is_static_touched, |key| self.touched.contains(&key));
            if touched || !verifying && !self.failures.contains_key(&item) {
                due.push((phase, item));
            } else if !self.failures.contains_key(&item) {
                unexpected.push(item);
            }
        }
        // For an empty switch this is the whole plan. It is sorted, so collecting it needs no search.
        self.queue = due.into_iter().collect();
        self.note_unexpected(now, unexpected);
        self.unverified = !verifying;
        self.next_audit = now + self.options.audit_every;
        self.state = State::Writing;
        if verifying && is_in_step {
            self.state = State::Synced;
            self.unexpected_rounds = 0;
            if let Some(since) = self.connected_at.take() {
                self.resyncs += 1;
                self.last_resync = Some(now.saturating_sub(since));
            }
        }
    }

    /// The switch lost an accepted item, or another client changed it. Writes it again, with back-off.
    fn note_unexpected(&mut self, now: Duration, items: Vec<Item>) {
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

    fn written(
        &mut self,
        now: Duration,
        plan: &Plan,
        work: PendingUpdates,
        result: Result<Vec<Result<(), UpdateError>>, String>,
    ) {
        let results = match result {
            Ok(results) if results.len() == work.len() => results,
            Ok(results) => {
                let why = format!("it answered {} of {} updates", results.len(), work.len());
                return self.on_write_failed(now, why);
            }
            Err(why) => return self.on_write_failed(now, why),
        };
        self.step = None;
        let mut surprised = false;
        for ((item, update), result) in work.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    // Verify an item that was refused before.
                    self.unverified |= self.failures.remove(&item).is_some();
                    self.actual.accepted(&item, update);
                }
                Err(error) if error.code == ALREADY_EXISTS && self.actual.on_already_exists(&item) => {
                    self.enqueue(plan, item);
                }
                Err(error) => {
                    surprised |= matches!(error.code, NOT_FOUND | ALREADY_EXISTS);
                    let attempts = self.failures.get(&item).map_or(0, |failure| failure.attempts);
                    let failure = self.item_failure(now, attempts, error.to_string());
                    let permanent = error.is_permanent() || failure.attempts >= MAX_REFUSALS;
                    self.failures.insert(item, Failure { permanent, ..failure });
                }
            }
        }
        if surprised {
            // The known state is wrong. Failed items keep their back-off, so this does not loop without a pause.
            self.require_read_back();
            self.step =
                Some(self.failure(now, 0, "its entries differ from the expected ones: reading them again".into()));
        }
    }

    /// The outcome of a write is unknown, so read the switch's contents.
    fn on_write_failed(&mut self, now: Duration, why: String) {
        self.require_read_back();
        self.step_failed(now, format!("a write failed as a whole: {why}"));
    }

    /// Requires a read-back that begins from here on.
    fn require_read_back(&mut self) {
        if let Some(PendingAction::Read(look)) = &mut self.pending_action {
            look.outdated = true;
        }
        // Check the pipeline before the tables.
        if self.state != State::Pipeline {
            self.state = State::Reading;
        }
    }
}
