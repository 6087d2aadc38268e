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

mod outcomes;
mod status;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::diff::{Item, Phase, SwitchContents, Update};
use super::with_view::WithView;
use super::{Delta, Entry, Key, Plan};

pub use types::{Action, Event, ReadBack, ReconcilerOptions, State, Status, UnknownEntry, UpdateError};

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
}
