//! Tells a server which of its anycast groups have a filter that denies some clients. The server tests its groups by
//! visiting them, and must not report a fault if it is one of those clients.
//!
//! [`Answer`] is released and cannot gain fields, so the list travels among its files, where earlier agents ignore it.

use std::collections::BTreeSet;

use super::{Answer, Grant, Machine};
use crate::internal::model::filters::Service;
use crate::internal::model::{GroupAddress, Model};

/// The list's name among the files of an answer.
const FILE: &str = "filtered-groups.json";

/// The groups of one server that deny some clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilteredGroups(Vec<GroupAddress>);

impl FilteredGroups {
    /// Those among the groups that a machine may serve.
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

    /// The list in an answer; empty if it has none, or an unreadable one.
    pub fn in_answer(answer: &Answer) -> Self {
        let text = answer.files.iter().find(|(name, _)| name == FILE).map(|(_, text)| text);
        Self(text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default())
    }

    /// Whether this group denies some clients.
    pub fn contains(&self, group: GroupAddress) -> bool {
        self.0.contains(&group)
    }
}
