//! The [`Reconciler`]'s queries about the known contents of the switch and its refusals, for the operator API,
//! `provisioning/` and `explain/`. None of them changes the reconciler or asks the switch.
//!
//! The reconciler makes a switch equal to the *plan*. It knows the switch's contents from the last full read (a
//! *read-back*), and from the updates that the switch has accepted since. An entry is *unwritable* if the caller was
//! built for an earlier release, which lacks its table. Such entries count as written.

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
        let detail = match (&self.step_failure, self.state) {
            (_, State::Disconnected) => self.why_disconnected.clone(),
            (Some(step), _) => format!("{} (attempt {})", step.why, step.attempts),
            (None, _) => self.refusals(),
        };
        Status {
            state: self.state,
            detail,
            entries: self.switch_contents.entries.len(),
            pending: self.queue.len() + self.changed_keys.len() + self.pending_write_len(),
            refused: self.failures.len(),
            resyncs: self.resyncs,
            last_resync: self.last_resync,
        }
    }

    /// The entries in the switch, by key, as far as known.
    pub(crate) fn switch_entries(&self) -> &WithView<BTreeMap<Key, Entry>> {
        &self.switch_contents.entries
    }

    /// The differences between a read-back and the plan, with the name of each item.
    pub fn compare(&self, plan: &Plan, read: ReadBack) -> Vec<(Difference, String)> {
        let mut contents = SwitchContents::new(read);
        contents.keep_unreadable_values(&self.switch_contents);

        let mut differences = Vec::new();
        for (_, item) in contents.differing_items(plan) {
            if !self.is_unwritable(plan, &item)
                && let Some((_, update)) = contents.needed_update(plan, &item)
            {
                differences.push((Difference::of(&update), contents.name(&item)));
            }
        }
        differences
    }

    /// Whether the switch has these entries and their meters as planned, as far as known.
    pub fn has_as_planned<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> bool {
        keys.into_iter()
            .all(|key| self.switch_contents.holds(plan, key) || self.is_unwritable(plan, &Item::Entry(*key)))
    }

    /// The lowest known meter rate of these entries. `None` unless the switch has all of them as planned, apart from
    /// the rates.
    pub(crate) fn rate_in_switch<'a>(&self, plan: &Plan, keys: impl IntoIterator<Item = &'a Key>) -> Option<MeterRate> {
        let mut lowest: Option<MeterRate> = None;
        for key in keys.into_iter().filter(|key| !self.is_unwritable(plan, &Item::Entry(**key))) {
            let held = self.switch_entries().get(key)?;
            if plan.table_entries().get(key) != Some(held) {
                return None;
            }
            if let Some(rate) = self.switch_contents.rate(key) {
                lowest = Some(lowest.map_or(rate, |lowest| lowest.min(rate)));
            }
        }
        lowest
    }

    /// The entries that the switch permanently refuses, with the reasons. Costs O(refused updates).
    pub(crate) fn refused_entries(&self) -> impl Iterator<Item = (&Key, &str)> {
        self.failures.iter().filter(|(_, failure)| failure.is_permanent).filter_map(|(item, failure)| match item {
            // A changed key is tried again, so its last refusal does not count.
            Item::Entry(key) if !self.changed_keys.contains(key) => Some((key, failure.why.as_str())),
            _ => None,
        })
    }

    /// What `compute` makes of the keys whose last update failed. The result is cached until the failures change.
    pub(crate) fn view_of_failed_keys<V: View>(&self, compute: impl FnOnce(Vec<Key>) -> V) -> &V {
        self.failures.view(|failures| compute(failures.keys().filter_map(Item::key).collect()))
    }

    /// Number of entries in each table, by table id, as far as known.
    pub fn table_use(&self) -> &BTreeMap<u32, u64> {
        self.switch_contents.counts()
    }

    fn pending_write_len(&self) -> usize {
        self.pending_write.as_ref().map_or(0, Vec::len)
    }

    /// The first refused updates as one line of text.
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
