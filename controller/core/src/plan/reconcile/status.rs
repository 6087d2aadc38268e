//! Queries about the known contents of the switch and its refusals.

use std::collections::BTreeMap;

use super::super::diff::{Item, SwitchContents};
use super::super::with_view::{View, WithView};
use super::super::{Difference, Entry, Key, MeterRate, Plan, ReadBack, State, Status};
use super::Reconciler;

/// Maximum refusals in a status text.
const MAX_REPORTED: usize = 16;

impl Reconciler {
    /// The status for operators.
    pub fn status(&self) -> Status {
        let detail = match (&self.step, self.state) {
            (_, State::Disconnected) => self.why_disconnected.clone(),
            (Some(step), _) => format!("{} (attempt {})", step.why, step.attempts),
            (None, _) => self.refusals(),
        };
        Status {
            state: self.state,
            detail,
            entries: self.actual.entries.len(),
            pending: self.queue.len() + self.touched.len() + self.under_way_len(),
            refused: self.failures.len(),
            resyncs: self.resyncs,
            last_resync: self.last_resync,
        }
    }

    /// The entries in the switch, by key, as far as known.
    pub(crate) fn switch_entries(&self) -> &WithView<BTreeMap<Key, Entry>> {
        &self.actual.entries
    }

    /// The differences between a read-back and the plan, with the name of each item.
    pub fn compare(&self, plan: &Plan, read: ReadBack) -> Vec<(Difference, String)> {
        let mut seen = SwitchContents::new(read);
        seen.keep_unreadable_values(&self.actual);
        let update = |item: &Item| Some((Difference::of(&seen.update(plan, item)?.1), seen.name(item)));
        seen.differing_items(plan)
            .iter()
            .filter(|(_, item)| !self.skips(plan, item))
            .filter_map(|(_, item)| update(item))
            .collect()
    }

    /// Whether the switch has these entries and their meters as planned, as far as known.
    pub fn has_as_planned<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> bool {
        keys.into_iter().all(|key| self.actual.holds(plan, key) || self.skips(plan, &Item::Entry(*key)))
    }

    /// The lowest known meter rate of these entries. `None` unless the switch has all of them as planned, apart from
    /// the rates.
    pub(crate) fn rate_in_switch<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> Option<MeterRate> {
        let mut least = None;
        for key in keys.into_iter().filter(|key| !self.skips(plan, &Item::Entry(**key))) {
            let held = self.switch_entries().get(key)?;
            if plan.table_entries().get(key) != Some(held) {
                return None;
            }
            least = least.into_iter().chain(self.actual.rate(key)).min();
        }
        least
    }

    /// The entries that the switch permanently refuses, with the reasons. Costs O(refused updates).
    pub(crate) fn refused_entries(&self) -> impl Iterator<Item = (&Key, &str)> {
        self.failures.iter().filter(|(_, failure)| failure.permanent).filter_map(|(item, failure)| match item {
            // A changed key is tried again, so its last refusal does not count.
            Item::Entry(key) if !self.touched.contains(key) => Some((key, failure.why.as_str())),
            _ => None,
        })
    }

    /// A view of the keys whose last update failed. It is kept until the failures change.
    pub(crate) fn view_of_failed_keys<V: View>(&self, compute: impl FnOnce(Vec<Key>) -> V) -> &V {
        self.failures.view(|failures| compute(failures.keys().filter_map(Item::key).collect()))
    }

    /// Number of entries in each table, by table id, as far as known.
    pub fn table_use(&self) -> &BTreeMap<u32, u64> {
        self.actual.counts()
    }

    fn under_way_len(&self) -> usize {
        self.writing.as_ref().map_or(0, Vec::len)
    }

    fn refusals(&self) -> String {
        let mut lines: Vec<String> = self
            .failures
            .iter()
            .take(MAX_REPORTED)
            .map(|(item, failure)| format!("{item}: {} (attempt {})", failure.why, failure.attempts))
            .collect();
        if self.failures.len() > MAX_REPORTED {
            lines.push(format!("and {} more", self.failures.len() - MAX_REPORTED));
        }
        lines.join("; ")
    }
}
