//! The reconciler's methods with the released types. Each calls the one of the same purpose.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Item, Plan, Reconciler};
use crate::compat::plan::{Action, Difference, Entry, Event, Key, MeterRate, ReadBack};
use crate::compat::{Twin, inner_all, released_pairs};

impl Reconciler {
    /// Leaves out the entries of a plan that the released types lack, as [`next`](Self::next) does.
    #[doc(hidden)]
    pub fn limit_to_released_entries(&mut self) {
        self.is_limited = true;
    }

    pub(super) fn skips(&self, plan: &Plan, item: &Item) -> bool {
        self.is_limited && item.key().and_then(|key| plan.entries.get(&key)).is_some_and(|new| new.released().is_none())
    }

    pub fn next(&mut self, now: Duration, plan: &Plan) -> Action {
        self.limit_to_released_entries();
        Twin::released(self.next_action(now, plan)).unwrap_or(Action::Wait { until: None })
    }

    pub fn on_event(&mut self, now: Duration, plan: &Plan, event: Event) {
        self.handle(now, plan, event.inner());
    }

    pub fn held(&self) -> &BTreeMap<Key, Entry> {
        self.actual.entries.mirror(released_pairs)
    }

    pub fn differences(&self, plan: &Plan, read: ReadBack) -> Vec<(Difference, String)> {
        self.compare(plan, read.inner())
    }

    pub fn holds<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> bool {
        self.has_as_planned(plan, &inner_all(keys))
    }

    pub fn held_rate<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> Option<MeterRate> {
        self.rate_in_switch(plan, &inner_all(keys))
    }

    pub fn refused(&self) -> impl Iterator<Item = (&Key, &str)> {
        let keys = self.failures.mirror(|failures| failures.keys().filter_map(|item| item.key()?.released()).collect());
        self.refused_entries().filter_map(|(key, why)| Some((keys.get(&key.released()?)?, why)))
    }
}
