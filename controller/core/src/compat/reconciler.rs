//! The methods of [`Reconciler`] that take or return released types. Each converts its arguments, calls the method that
//! dmux itself uses, and converts the result.
//!
//! A program that uses these methods cannot write the entries of tables that were added after the release. So the
//! reconciler leaves such entries out, and reports the switch as synchronised without them.
//!
//! The reconciler makes a switch's entries equal to the planned ones. A *released* type is the frozen copy of one of
//! its types that users' programs get; `inner` and `released` convert between the two (twin.rs).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::plan::{Action, Difference, Entry, Event, Key, MeterRate, Plan, ReadBack, Reconciler};
use super::{Twin, inner_all, released_pairs};

impl Reconciler {
    /// Leaves out the entries of a plan that the released types lack, as [`next`](Self::next) does.
    #[doc(hidden)]
    pub fn limit_to_released_entries(&mut self) {
        self.write_only(|entry| entry.released().is_some());
    }

    /// The next action. `plan` is the current plan; each change of it has to be reported to
    /// [`on_plan_change`](Self::on_plan_change) first.
    pub fn next(&mut self, now: Duration, plan: &Plan) -> Action {
        self.limit_to_released_entries();
        // With that limit every action has a released form, so the fallback is not used.
        Twin::released(self.next_action(now, plan)).unwrap_or(Action::Wait { until: None })
    }

    /// Handles the outcome of an action, or a change of the connection.
    pub fn on_event(&mut self, now: Duration, plan: &Plan, event: Event) {
        self.handle(now, plan, event.inner());
    }

    /// The entries in the switch, by key, as far as known.
    pub fn held(&self) -> &BTreeMap<Key, Entry> {
        // `view` keeps the converted map until the entries change.
        self.switch_entries().view(released_pairs)
    }

    /// The differences between a read-back and the plan, with the name of each item.
    pub fn differences(&self, plan: &Plan, read: ReadBack) -> Vec<(Difference, String)> {
        self.compare(plan, read.inner())
    }

    /// Whether the switch has these entries and their meters as planned, as far as known.
    pub fn holds<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> bool {
        self.has_as_planned(plan, &inner_all(keys))
    }

    /// The lowest known meter rate of these entries. `None` unless the switch has all of them as planned, apart from
    /// the rates.
    pub fn held_rate<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> Option<MeterRate> {
        self.rate_in_switch(plan, &inner_all(keys))
    }

    /// The entries that the switch permanently refuses, with the reasons.
    pub fn refused(&self) -> impl Iterator<Item = (&Key, &str)> {
        // The result refers to released keys, which have to be stored somewhere.
        let released_keys: &BTreeSet<Key> =
            self.view_of_failed_keys(|keys| keys.into_iter().filter_map(|key| key.released()).collect());
        self.refused_entries().filter_map(|(key, why)| Some((released_keys.get(&key.released()?)?, why)))
    }
}
