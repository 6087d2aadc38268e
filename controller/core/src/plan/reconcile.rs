//! Makes the contents of a switch equal to the plan and keeps them so. Decides only; the caller does the IO.
//!
//! ```text
//!                 Connected             pipeline is ours        something differs
//! Disconnected ─────────────▶ Pipeline ─────────────────▶ Reading ───────▶ Writing ──▶ Verifying ──▶ Synced
//!      ▲                         ▲  │ set it if not            │               ▲  │         │           │
//!      │ Disconnected            │  └──────────────────────────┘               │  └ refused ┴▶ Refused ─┤
//!   (any state)                  └─ a read failed                              └── Delta, retry, audit ─┘
//! ```
//!
//! The caller performs the [`Action`] that [`Reconciler::next_action`] returns and reports the outcome to [`Reconciler::handle`].
//! One action is pending at a time, except that one write may run beside a verifying read-back: reading a full switch
//! takes long, and a failover cannot wait. An update is done when the switch has accepted it, and a synchronisation
//! when a read-back matches the plan.

mod status;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_mechanisms::Backoff;

use super::diff::{Item, Phase, SwitchContents, Update};
use super::with_view::WithView;
use super::{Delta, Entry, Key, Plan};

pub use types::{Action, Event, ReadBack, ReconcilerOptions, State, Status, UnknownEntry, UpdateError};

/// Refusals of one update after which it counts as permanent, for any error.
const MAX_REFUSALS: u32 = 10;
/// Maximum pause before a retry while all failed updates fit one write. That costs little, and clients may wait for it.
const MAX_CHEAP_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// google.rpc.Code values that show that the known state of the switch is wrong.
const NOT_FOUND: i32 = 5;
const ALREADY_EXISTS: i32 = 6;

#[derive(Debug)]
struct Failure {
    attempts: u32,
    retry_at: Duration,
    why: String,
    /// A retry is expected to fail.
    permanent: bool,
}

/// The pending action, other than a write.
#[derive(Debug)]
enum PendingAction {
    Check,
    Set,
    Read(PendingReadBack),
}

/// A pending read-back.
#[derive(Debug, Default)]
struct PendingReadBack {
    /// The switch is believed to be in sync, so its contents are known and changes can be written meanwhile.
    verifies: bool,
    /// Keys written since the read-back began. The answer may have their old or new state, so it is ignored for them.
    written_meanwhile: BTreeSet<Key>,
    /// A write failed unexpectedly after the read-back began, and the answer may be older than that write.
    outdated: bool,
}

/// Updates with their items.
type PendingUpdates = Vec<(Item, Update)>;

/// The synchronisation state machine of one switch.
#[derive(Debug)]
pub struct Reconciler {
    options: ReconcilerOptions,
    state: State,
    /// The switch runs a different pipeline, so ours has to be set.
    set_pipeline: bool,
    pending_action: Option<PendingAction>,
    /// The pending write.
    writing: Option<PendingUpdates>,
    actual: SwitchContents,
    queue: BTreeSet<(Phase, Item)>,
    /// Keys changed in the plan since the last call of `next`, not yet compared with the switch.
    touched: BTreeSet<Key>,
    /// Punt rates, multicast groups or digests changed in the plan, and are not yet compared with the switch.
    is_static_touched: bool,
    failures: WithView<BTreeMap<Item, Failure>>,
    /// Failure of a step (pipeline, read) rather than of a single update.
    step: Option<Failure>,
    /// The whole plan was written since the switch connected.
    fully_programmed: bool,
    /// Written but not verified: a read-back has to match before the state is `Synced`.
    unverified: bool,
    /// Consecutive verifications with unexpected differences.
    unexpected_rounds: u32,
    connected_at: Option<Duration>,
    next_audit: Duration,
    resyncs: u64,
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
            set_pipeline: false,
            pending_action: None,
            writing: None,
            actual: SwitchContents::default(),
            queue: BTreeSet::new(),
            touched: BTreeSet::new(),
            is_static_touched: false,
            failures: WithView::default(),
            step: None,
            fully_programmed: false,
            unverified: false,
            unexpected_rounds: 0,
            connected_at: None,
            next_audit: Duration::ZERO,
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
    fn skips(&self, plan: &Plan, item: &Item) -> bool {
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

    /// Requests an immediate audit, and a retry of the refused updates.
    pub fn audit_now(&mut self) {
        self.next_audit = Duration::ZERO;
        self.failures.values_mut().for_each(|failure| failure.retry_at = Duration::ZERO);
    }

    /// Records a change of the plan.
    pub fn on_plan_change(&mut self, delta: &Delta) {
        // The first read-back will compare everything.
        if !matches!(self.state, State::Disconnected | State::Pipeline | State::Reading) {
            self.touched.extend(delta.changed_keys());
            self.is_static_touched |= delta.has_static_changes;
        }
    }

    /// The next action. `plan` is the current plan; each change of it has to be reported to
    /// [`Reconciler::on_plan_change`] first.
    pub fn next_action(&mut self, now: Duration, plan: &Plan) -> Action {
        if self.writing.is_some() || self.state == State::Disconnected {
            return Action::Wait { until: None };
        }
        match &self.pending_action {
            Some(PendingAction::Read(look)) if look.verifies && !look.outdated => {
                return self.write_during_read_back(plan);
            }
            Some(_) => return Action::Wait { until: None },
            None => {}
        }
        if let Some(step) = self.step.as_ref().filter(|step| step.retry_at > now) {
            return Action::Wait { until: Some(step.retry_at) };
        }
        match self.state {
            State::Disconnected => Action::Wait { until: None },
            State::Pipeline if self.set_pipeline => self.begin(PendingAction::Set, Action::SetPipeline),
            State::Pipeline => self.begin(PendingAction::Check, Action::CheckPipeline),
            State::Reading => self.begin(PendingAction::Read(PendingReadBack::default()), Action::ReadBack),
            State::Writing | State::Verifying | State::Refused | State::Synced => self.write_or_wait(now, plan),
        }
    }

    fn begin(&mut self, what: PendingAction, action: Action) -> Action {
        self.pending_action = Some(what);
        action
    }

    fn write_or_wait(&mut self, now: Duration, plan: &Plan) -> Action {
        if std::mem::take(&mut self.is_static_touched) {
            let differing = self.actual.differing_items(plan).into_iter();
            self.queue.extend(differing.filter(|(_, item)| matches!(item, Item::Rate(_) | Item::Fixture(_))));
        }
        self.queue_touched(plan);
        self.queue_retries(now, plan);
        let work = self.batch(plan);
        if !work.is_empty() {
            self.state = State::Writing;
            return self.write(work);
        }
        self.fully_programmed = true;
        if self.unverified || now >= self.next_audit {
            self.state = State::Verifying;
            let look = PendingReadBack { verifies: true, ..PendingReadBack::default() };
            return self.begin(PendingAction::Read(look), Action::ReadBack);
        }
        self.state = if self.failures.is_empty() { State::Synced } else { State::Refused };
        let retry = self.failures.values().map(|failure| failure.retry_at).min();
        Action::Wait { until: Some(retry.map_or(self.next_audit, |at| at.min(self.next_audit))) }
    }

    /// Writes changes of the plan during a verifying read-back. All other differences wait for its result.
    fn write_during_read_back(&mut self, plan: &Plan) -> Action {
        self.queue_touched(plan);
        let work = self.batch(plan);
        if work.is_empty() {
            return Action::Wait { until: None };
        }
        if let Some(PendingAction::Read(look)) = &mut self.pending_action {
            look.written_meanwhile.extend(work.iter().filter_map(|(item, _)| item.key()));
        }
        self.write(work)
    }

    fn write(&mut self, work: PendingUpdates) -> Action {
        let updates = work.iter().map(|(_, update)| update.clone()).collect();
        self.writing = Some(work);
        Action::Write(updates)
    }

    /// Queues changed keys. Each is tried at once, even if an earlier update of the key failed.
    fn queue_touched(&mut self, plan: &Plan) {
        for key in std::mem::take(&mut self.touched) {
            let item = Item::Entry(key);
            self.failures.remove(&item);
            self.enqueue(plan, item);
        }
    }

    fn queue_retries(&mut self, now: Duration, plan: &Plan) {
        if self.failures.is_empty() {
            return;
        }
        let due: Vec<_> =
            self.failures.iter().filter(|(_, f)| f.retry_at <= now).map(|(item, _)| item.clone()).collect();
        for item in due {
            // The failure and its count stay until the switch accepts the update or it is no longer needed.
            if !self.enqueue(plan, item.clone()) {
                self.failures.remove(&item);
            }
        }
    }

    fn update(&self, plan: &Plan, item: &Item) -> Option<(Phase, Update)> {
        if self.skips(plan, item) { None } else { self.actual.update(plan, item) }
    }

    fn enqueue(&mut self, plan: &Plan, item: Item) -> bool {
        let update = self.update(plan, &item);
        if let Some((phase, _)) = &update {
            self.queue.insert((*phase, item));
        }
        update.is_some()
    }

    /// The next updates, all of one phase.
    fn batch(&mut self, plan: &Plan) -> PendingUpdates {
        let mut batch = Vec::new();
        let mut batch_phase = None;
        while batch.len() < self.options.batch.max(1) {
            let Some((filed, item)) = self.queue.pop_first() else { break };
            // The plan may have changed since the item was queued.
            let Some((phase, update)) = self.update(plan, &item) else {
                self.failures.remove(&item);
                continue;
            };
            let out_of_turn = filed != phase || batch_phase.is_some_and(|of_batch| of_batch != phase);
            if out_of_turn {
                let stop = filed == phase;
                self.queue.insert((phase, item));
                if stop {
                    break;
                }
                continue;
            }
            batch_phase = Some(phase);
            batch.push((item, update));
        }
        batch
    }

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
