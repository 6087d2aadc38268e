//! The groups of one host, from its reports. The host is alone on its link, so a leave needs
//! no query for other members (explicit tracking, RFC 3376 appendix A.2).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::DropReason;
use crate::igmp::{Change, Record};

/// Maximum number of a host's groups and sources together.
pub const MAX_ENTRIES: usize = 1024;
/// Maximum number of sources of a group.
pub const MAX_SOURCES: usize = 64;
/// Number of consecutive queries that a group outlives without a report. Queries are counted, not seconds, so a host
/// that was cut off for a while keeps its groups.
const MAX_UNANSWERED: u8 = 6;

/// The sources of a group that a host wants. By default none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceFilter {
    /// Whether the host wants all sources except the listed ones.
    pub excludes: bool,
    pub sources: BTreeSet<IpAddr>,
}

impl SourceFilter {
    pub fn accepts(&self, source: IpAddr) -> bool {
        self.excludes != self.sources.contains(&source)
    }

    /// Its share of [`MAX_ENTRIES`]; 0 if it accepts nothing.
    pub fn entries(&self) -> usize {
        usize::from(self.excludes || !self.sources.is_empty()) + self.sources.len()
    }

    fn after(&self, record: &Record) -> Self {
        let named = record.sources.iter().copied().collect();
        match (record.change, self.excludes) {
            // A host splits a long list over several reports, so only a `Block` or its silence removes a source.
            (Change::Include, false) if record.sources.is_empty() => Self::default(),
            (Change::IsInclude | Change::Include, false) => Self { excludes: false, sources: &self.sources | &named },
            (Change::IsInclude | Change::Include, true) => Self { excludes: false, sources: named },
            (Change::IsExclude | Change::Exclude | Change::OlderJoin | Change::OldestJoin, _) => {
                Self { excludes: true, sources: named }
            }
            (Change::Allow, excludes @ false) | (Change::Block, excludes @ true) => {
                Self { excludes, sources: &self.sources | &named }
            }
            (_, excludes) => Self { excludes, sources: &self.sources - &named },
        }
    }
}

#[derive(Debug)]
struct Group {
    filter: SourceFilter,
    /// Sequence number of its last report.
    sequence: u64,
    unanswered: u8,
    /// The same for each included source that the last query has not confirmed.
    unconfirmed: BTreeMap<IpAddr, u8>,
}

#[derive(Debug, Default)]
pub struct Membership {
    groups: BTreeMap<IpAddr, Group>,
    entries: usize,
}

impl Membership {
    /// Applies a record of the report with this sequence number. Returns the group's new filter, if it has changed.
    /// `room` is the number of entries that may be added at most.
    pub fn apply(&mut self, record: &Record, sequence: u64, room: usize) -> Result<Option<SourceFilter>, DropReason> {
        let none = SourceFilter::default();
        let known = self.groups.get(&record.group);
        // A leave that the network has delayed must not undo a later join.
        if known.is_some_and(|group| sequence < group.sequence) {
            return Ok(None);
        }
        let before = known.map_or(&none, |group| &group.filter);
        let mut filter = before.after(record);
        let mut unconfirmed =
            known.filter(|_| !filter.excludes).map(|group| group.unconfirmed.clone()).unwrap_or_default();
        unconfirmed.retain(|source, _| !record.sources.contains(source));
        unconfirmed
            .extract_if(.., |_, queries| *queries > MAX_UNANSWERED)
            .for_each(|(source, _)| _ = filter.sources.remove(&source));

        let entries = self.entries - before.entries() + filter.entries();
        if filter.sources.len() > MAX_SOURCES || entries > MAX_ENTRIES.min(self.entries.saturating_add(room)) {
            return Err(DropReason::TooManyGroups);
        }
        let changed = (filter != *before).then(|| filter.clone());
        self.entries = entries;
        if filter == none {
            self.groups.remove(&record.group);
        } else {
            self.groups.insert(record.group, Group { filter, sequence, unanswered: 0, unconfirmed });
        }
        Ok(changed)
    }

    /// Notes a general query. Returns the groups that have expired.
    pub fn queried(&mut self) -> Vec<IpAddr> {
        let is_expired = |_: &IpAddr, group: &mut Group| {
            group.unanswered += 1;
            for source in group.filter.sources.iter().filter(|_| !group.filter.excludes) {
                *group.unconfirmed.entry(*source).or_default() += 1;
            }
            group.unanswered > MAX_UNANSWERED
        };
        let expired: Vec<_> = self.groups.extract_if(.., is_expired).collect();
        self.entries -= expired.iter().map(|(_, group)| group.filter.entries()).sum::<usize>();
        expired.into_iter().map(|(address, _)| address).collect()
    }

    pub fn groups(&self) -> impl Iterator<Item = (IpAddr, &SourceFilter)> {
        self.groups.iter().map(|(address, group)| (*address, &group.filter))
    }
}
