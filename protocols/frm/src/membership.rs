//! The multicast groups of one host, as its reports of IGMP or MLD state them. A router keeps a [`Membership`] for each
//! host, and the host keeps a copy for its status. Reports add and remove groups. What the host does not report again
//! expires after several of the router's queries.
//!
//! The host is alone on its link, so a leave needs no query for other members (explicit tracking, RFC 3376 appendix
//! A.2).
//!
//! A report consists of *records*, each with one group, a kind of change, and sources (RFC 3376 §4.2.12).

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

/// Whether a filter lists the wanted sources or the unwanted ones (RFC 3376 §3.1).
#[derive(Debug, Clone, Copy)]
enum Mode {
    Include,
    Exclude,
}

impl SourceFilter {
    /// Whether the host wants the packets of this source.
    pub fn accepts(&self, source: IpAddr) -> bool {
        self.excludes != self.sources.contains(&source)
    }

    /// The number of entries that the filter counts towards [`MAX_ENTRIES`]: one for the group, and one for each
    /// source. It is 0 if the filter accepts nothing.
    pub fn entries(&self) -> usize {
        let accepts_nothing = !self.excludes && self.sources.is_empty();
        if accepts_nothing { 0 } else { 1 + self.sources.len() }
    }

    /// The filter after a record of the host.
    fn after(&self, record: &Record) -> Self {
        let named = record.sources.iter().copied().collect();
        let mode = if self.excludes { Mode::Exclude } else { Mode::Include };

        // `IsInclude` and `IsExclude` answer a query, and `Include` and `Exclude` change the mode. The joins of IGMPv1,
        // IGMPv2 and MLDv1 name no sources, so they exclude none.
        match (record.change, mode) {
            // In the mode INCLUDE, a record without sources is a leave. Other lists are added and replace nothing,
            // because a host splits a long list over several reports.
            (Change::Include, Mode::Include) if record.sources.is_empty() => Self::default(),
            (Change::IsInclude | Change::Include, Mode::Include) => {
                Self { excludes: false, sources: &self.sources | &named }
            }
            (Change::IsInclude | Change::Include, Mode::Exclude) => Self { excludes: false, sources: named },
            (Change::IsExclude | Change::Exclude | Change::Igmpv2OrMldv1Join | Change::Igmpv1Join, _) => {
                Self { excludes: true, sources: named }
            }
            (Change::Allow, Mode::Include) | (Change::Block, Mode::Exclude) => {
                Self { excludes: self.excludes, sources: &self.sources | &named }
            }
            (Change::Allow, Mode::Exclude) | (Change::Block, Mode::Include) => {
                Self { excludes: self.excludes, sources: &self.sources - &named }
            }
        }
    }
}

/// A group that the host has joined.
#[derive(Debug)]
struct Group {
    filter: SourceFilter,
    /// Sequence number of its last report. A leave forgets it, so a delayed join counts until the group expires.
    sequence: u64,
    /// Number of queries since that report.
    unanswered: u8,
    /// For each included source, the number of queries since a report last named it.
    unconfirmed: BTreeMap<IpAddr, u8>,
}

/// The groups of one host, each with the sources that the host wants.
#[derive(Debug, Default)]
pub struct Membership {
    groups: BTreeMap<IpAddr, Group>,
    /// The sum of the filters' [entries](SourceFilter::entries).
    entries: usize,
}

impl Membership {
    /// Applies a record of the report with this sequence number. Returns the group's new filter, if it has changed.
    /// `room` is the number of entries that are left under the router's limit for all its hosts together.
    pub fn apply(&mut self, record: &Record, sequence: u64, room: usize) -> Result<Option<SourceFilter>, DropReason> {
        let not_joined = SourceFilter::default();
        let known = self.groups.get(&record.group);
        // A leave that the network has delayed must not undo a later join.
        if known.is_some_and(|group| sequence < group.sequence) {
            return Ok(None);
        }

        let before = known.map_or(&not_joined, |group| &group.filter);
        let mut filter = before.after(record);

        // An included source expires when the host's answers no longer name it. If the host does not answer at all, the
        // whole group expires instead.
        let mut unconfirmed = match known {
            Some(group) if !filter.excludes => group.unconfirmed.clone(),
            _ => BTreeMap::new(),
        };
        unconfirmed.retain(|source, _| !record.sources.contains(source));
        for (source, _) in unconfirmed.extract_if(.., |_, queries| *queries > MAX_UNANSWERED) {
            filter.sources.remove(&source);
        }

        let entries = self.entries - before.entries() + filter.entries();
        let allowed_entries = MAX_ENTRIES.min(self.entries.saturating_add(room));
        if filter.sources.len() > MAX_SOURCES || entries > allowed_entries {
            return Err(DropReason::TooManyGroups);
        }

        let changed = if filter == *before { None } else { Some(filter.clone()) };
        self.entries = entries;
        if filter == not_joined {
            self.groups.remove(&record.group);
        } else {
            self.groups.insert(record.group, Group { filter, sequence, unanswered: 0, unconfirmed });
        }
        Ok(changed)
    }

    /// Counts a general query as unanswered, until a report answers it. Removes and returns the expired groups.
    pub fn age_by_one_query(&mut self) -> Vec<IpAddr> {
        for group in self.groups.values_mut() {
            group.unanswered += 1;
            if !group.filter.excludes {
                for source in &group.filter.sources {
                    *group.unconfirmed.entry(*source).or_default() += 1;
                }
            }
        }

        let mut expired = Vec::new();
        for (address, group) in self.groups.extract_if(.., |_, group| group.unanswered > MAX_UNANSWERED) {
            self.entries -= group.filter.entries();
            expired.push(address);
        }
        expired
    }

    /// The joined groups, each with its wanted sources.
    pub fn groups(&self) -> impl Iterator<Item = (IpAddr, &SourceFilter)> {
        self.groups.iter().map(|(address, group)| (*address, &group.filter))
    }
}
