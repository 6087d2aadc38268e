//! Tells a server which of its groups deny some clients, because its own test visit may be one of them. [`Answer`] is
//! released and cannot gain fields, so the list travels among its files, where earlier agents ignore it.

use std::collections::BTreeSet;

use super::{Answer, Grant, Machine};
use crate::internal::model::filters::Service;
use crate::internal::model::{GroupAddress, Model};

const FILE: &str = "filtered-groups.json";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilteredGroups(Vec<GroupAddress>);

impl FilteredGroups {
    pub(crate) fn of_member(model: &Model, machine: &Machine) -> Self {
        let granted: BTreeSet<_> = machine.grants.iter().filter_map(Grant::group).collect();
        if granted.is_empty() {
            return Self::default();
        }

        let mut filtered = BTreeSet::new();
        for ((service, _), is_allowed) in model.filters() {
            if let Service::Group(group) = service
                && !is_allowed
                && granted.contains(group)
            {
                filtered.insert(*group);
            }
        }
        Self(filtered.into_iter().collect())
    }

    /// The name and the text; `None` without any group.
    pub(crate) fn into_file(self) -> Option<(String, String)> {
        if self.0.is_empty() {
            return None;
        }
        Some((FILE.to_owned(), serde_json::to_string(&self.0).ok()?))
    }

    pub fn in_answer(answer: &Answer) -> Self {
        let text = answer.files.iter().find(|(name, _)| name == FILE).map(|(_, text)| text);
        Self(text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default())
    }

    pub fn contains(&self, group: GroupAddress) -> bool {
        self.0.contains(&group)
    }
}
