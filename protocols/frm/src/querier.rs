//! The groups of a LAN with any number of hosts: the router's part of RFC 3376 §6 and §7.3.2, and RFC 3810 §7. A host
//! that serves a LAN passes the LAN's reports to a [`Querier`], and sends the queries that it returns. There is no IO
//! here.
//!
//! A group is in mode INCLUDE, in which only the listed sources are wanted, or in mode EXCLUDE, in which all others
//! are. A leave only shortens timers and causes queries, because other hosts may still be members. A query for a group
//! also stands for a query for some of its sources, because the answers name all sources that are wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::DropReason;
use crate::igmp::{Change, QUERY_INTERVAL_S, Record};
use crate::membership::{MAX_SOURCES, SourceFilter};

/// Maximum number of groups, because each takes a socket.
pub const MAX_GROUPS: usize = 512;
/// Time within which hosts answer.
pub const RESPONSE_TIME: Duration = Duration::from_secs(1);
const QUERY_INTERVAL: Duration = Duration::from_secs(QUERY_INTERVAL_S as u64);
/// Time for which a report keeps a group or a source: the RFC's group membership interval. It lasts for three queries
/// (the robustness), and the time to answer the last.
const LIFETIME: Duration = Duration::from_secs(3 * QUERY_INTERVAL_S as u64 + 1);
/// Time in which other members must answer after a leave: the RFC's last member query time.
const LEAVE_TIME: Duration = Duration::from_secs(2);

/// The state of a group (RFC 3376 §6.2). Each timer is the time at which it expires.
#[derive(Debug, Clone, Default)]
struct Group {
    /// The group timer in mode EXCLUDE; `None` in mode INCLUDE.
    excludes_until: Option<Duration>,
    /// The source timers. In mode EXCLUDE, the sources whose timers have expired are the excluded ones.
    sources: BTreeMap<IpAddr, Duration>,
    /// A host of IGMPv1, which never sends a leave, is present until then.
    igmpv1_host_until: Duration,
    /// A host of any version without sources (IGMPv1, IGMPv2 or MLDv1) is present until then.
    any_old_host_until: Duration,
    /// The times of the pending queries for this group, the earliest last.
    queries: Vec<Duration>,
}

impl Group {
    /// Applies a record that names these sources (RFC 3376 §6.4). `Include` and `Exclude` are the RFC's TO_IN and
    /// TO_EX, which change a host's mode. `IsInclude` and `IsExclude` answer a query.
    fn apply(&mut self, now: Duration, change: Change, mut named: &[IpAddr]) {
        let renewed = now + LIFETIME;

        // Hosts of earlier versions name no sources, so newer hosts must not take any away from them (§7.3.2).
        match change {
            Change::Igmpv1Join => {
                self.igmpv1_host_until = renewed;
                self.any_old_host_until = renewed;
            }
            Change::Igmpv2OrMldv1Join => self.any_old_host_until = renewed,
            Change::Block if now < self.any_old_host_until => return,
            Change::Include if now < self.igmpv1_host_until => return,
            Change::Exclude if now < self.any_old_host_until => named = &[],
            _ => {}
        }

        match change {
            Change::IsInclude | Change::Include | Change::Allow => {
                self.sources.extend(named.iter().map(|source| (*source, renewed)));
            }
            Change::Block => {
                if let Some(group_timer) = self.excludes_until {
                    self.add_new_sources(named, group_timer);
                }
            }
            Change::IsExclude | Change::Exclude | Change::Igmpv2OrMldv1Join | Change::Igmpv1Join => {
                let source_timer = match self.excludes_until {
                    // No host has wanted the new sources so far, so they are excluded at once.
                    None => Duration::ZERO,
                    Some(group_timer) if change == Change::Exclude => group_timer,
                    Some(_) => renewed,
                };
                self.excludes_until = Some(renewed);
                self.sources.retain(|source, _| named.contains(source));
                self.add_new_sources(named, source_timer);
            }
        }

        self.query_for_other_members(now, change, named);
    }

    /// Shortens the timers of all that a host has ceased to want, and asks whether another host wants it (§6.6.3).
    fn query_for_other_members(&mut self, now: Duration, change: Change, named: &[IpAddr]) {
        let mut timers = Vec::new();
        match change {
            Change::Include => {
                timers.extend(
                    self.sources.iter_mut().filter(|(source, _)| !named.contains(source)).map(|(_, timer)| timer),
                );
                timers.extend(&mut self.excludes_until);
            }
            Change::Exclude | Change::Block => {
                timers.extend(
                    self.sources.iter_mut().filter(|(source, _)| named.contains(source)).map(|(_, timer)| timer),
                );
            }
            _ => {}
        }

        for timer in timers {
            if *timer > now + LEAVE_TIME {
                *timer = now + LEAVE_TIME;
                // The query is sent now, and once more in case it is lost.
                self.queries = vec![now + RESPONSE_TIME, now];
            }
        }
    }

    /// Starts timers for those of the sources that have none.
    fn add_new_sources(&mut self, sources: &[IpAddr], until: Duration) {
        for source in sources {
            self.sources.entry(*source).or_insert(until);
        }
    }

    /// Returns to mode INCLUDE when the group timer expires (§6.5). In that mode, expired sources are removed.
    fn expire(&mut self, now: Duration) {
        self.excludes_until.take_if(|until| now >= *until);
        self.sources.retain(|_, until| self.excludes_until.is_some() || now < *until);
    }

    /// The sources that some host wants.
    fn filter(&self, now: Duration) -> SourceFilter {
        let excludes = self.excludes_until.is_some();
        let mut sources = BTreeSet::new();
        for (source, until) in &self.sources {
            let is_listed = if excludes { now >= *until } else { now < *until };
            if is_listed {
                sources.insert(*source);
            }
        }
        SourceFilter { excludes, sources }
    }
}

/// The groups of a LAN.
#[derive(Debug, Default)]
pub struct Querier {
    groups: BTreeMap<IpAddr, Group>,
    /// Time of the next general query.
    query_at: Duration,
}

impl Querier {
    /// Applies a record of a report. A record that would exceed a limit changes nothing.
    pub fn apply(&mut self, now: Duration, record: &Record) -> Result<(), DropReason> {
        let known = self.groups.get(&record.group);
        let mut group = known.cloned().unwrap_or_default();
        group.expire(now);
        group.apply(now, record.change, &record.sources);

        let lacks_room = known.is_none() && self.groups.len() >= MAX_GROUPS;
        if group.sources.len() > MAX_SOURCES || lacks_room {
            return Err(DropReason::TooManyGroups);
        }
        self.groups.insert(record.group, group);
        Ok(())
    }

    /// Runs the timers. Returns the queries that are due, each as its group. `None` is the general query, for all
    /// groups.
    pub fn poll(&mut self, now: Duration) -> Vec<Option<IpAddr>> {
        let mut queries = Vec::new();
        if now >= self.query_at {
            // The first queries are more frequent (RFC 3376 §8.6). `now` counts from the host's start.
            self.query_at = now + if now < QUERY_INTERVAL { QUERY_INTERVAL / 4 } else { QUERY_INTERVAL };
            queries.push(None);
        }

        self.groups.retain(|address, group| {
            if group.queries.pop_if(|at| now >= *at).is_some() {
                queries.push(Some(*address));
            }
            group.expire(now);
            group.excludes_until.is_some() || !group.sources.is_empty()
        });
        queries
    }

    /// The groups with members, each with the sources that some member wants.
    pub fn groups(&self, now: Duration) -> BTreeMap<IpAddr, SourceFilter> {
        self.groups.iter().map(|(address, group)| (*address, group.filter(now))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Change::*;
    use super::*;
    use crate::membership::Membership;

    const NOW: Duration = Duration::from_secs(100);
    /// The timers in [`ROWS`]: the source's and the group's before the record, a new one, one after a query, and an
    /// ended one.
    const TIMERS: [(char, u64); 5] = [('s', 110), ('g', 120), ('n', 131), ('q', 102), ('0', 0)];
    const INCLUDE: &str = "-ss---";
    const EXCLUDE: &str = "gss00-";
    /// The tables of RFC 3376 §6.4 and RFC 3810 §7.4, for a record with the sources 1, 3 and 5. A state is the group's
    /// timer and those of the sources 1 to 5. The last column has the sources that a host which is alone on its link
    /// gets.
    const ROWS: [(&str, Change, &str, &[u8]); 12] = [
        (INCLUDE, IsInclude, "-nsn-n", &[1, 2, 3, 5]),
        (INCLUDE, IsExclude, "ns-0-0", &[2, 4, 6]),
        (EXCLUDE, IsInclude, "gnsn0n", &[1, 3, 5]),
        (EXCLUDE, IsExclude, "ns-0-n", &[2, 4, 6]),
        (INCLUDE, Allow, "-nsn-n", &[1, 2, 3, 5]),
        (INCLUDE, Block, "-qs---", &[2]),
        (INCLUDE, Exclude, "nq-0-0", &[2, 4, 6]),
        (INCLUDE, Include, "-nqn-n", &[1, 2, 3, 5]),
        (EXCLUDE, Allow, "gnsn0n", &[1, 2, 3, 5, 6]),
        (EXCLUDE, Block, "gqs00q", &[2, 6]),
        (EXCLUDE, Exclude, "nq-0-q", &[2, 4, 6]),
        (EXCLUDE, Include, "qnqn0n", &[1, 3, 5]),
    ];

    fn source(n: u8) -> IpAddr {
        [240, 0, 0, n].into()
    }

    fn record(change: Change, sources: &[u8]) -> Record {
        Record { change, group: [232, 0, 0, 1].into(), sources: sources.iter().copied().map(source).collect() }
    }

    fn state(text: &str) -> Group {
        let mut timers =
            text.chars().map(|letter| BTreeMap::from(TIMERS).get(&letter).copied().map(Duration::from_secs));
        let excludes_until = timers.next().unwrap();
        Group {
            excludes_until,
            sources: timers.zip(1..).filter_map(|(until, n)| Some((source(n), until?))).collect(),
            ..Group::default()
        }
    }

    fn accepted(filter: &SourceFilter) -> Vec<u8> {
        (1..=6).filter(|n| filter.accepts(source(*n))).collect()
    }

    #[test]
    fn each_row_of_the_tables_holds_for_a_lan_and_for_one_host() {
        for (before, change, after, of_one_host) in ROWS {
            let report = record(change, &[1, 3, 5]);
            let mut group = state(before);
            group.apply(NOW, change, &report.sources);
            assert_eq!(
                (group.excludes_until, &group.sources),
                (state(after).excludes_until, &state(after).sources),
                "{before} {change:?}"
            );
            assert_eq!(!group.queries.is_empty(), after.contains('q'));

            let mut host = Membership::default();
            host.apply(&if before == INCLUDE { record(Allow, &[1, 2]) } else { record(Exclude, &[3, 4]) }, 1, 99)
                .unwrap();
            assert_eq!(accepted(&host.apply(&report, 2, 99).unwrap().unwrap()), of_one_host, "{before} {change:?}");
            assert!(of_one_host.iter().all(|n| group.filter(NOW).accepts(source(*n))));
        }
    }

    #[test]
    fn a_split_answer_keeps_all_its_sources_and_an_unanswered_source_ends() {
        let (mut lan, mut host) = (Querier::default(), Membership::default());
        for round in 0..10 {
            let now = round * QUERY_INTERVAL;
            lan.poll(now);
            host.age_by_one_query();
            for part in [if round == 0 { &[1, 2, 4][..] } else { &[1, 2] }, &[3]] {
                lan.apply(now, &record(IsInclude, part)).unwrap();
                host.apply(&record(IsInclude, part), 1, 99).unwrap();
            }
        }
        assert_eq!(
            [lan.groups(NOW).values().next().unwrap(), host.groups().next().unwrap().1].map(accepted),
            [[1, 2, 3]; 2]
        );
    }

    #[test]
    fn newer_hosts_take_nothing_from_older_ones() {
        for (join, change, count) in [
            (Igmpv2OrMldv1Join, Block, 6),
            (Igmpv2OrMldv1Join, Exclude, 6),
            (Igmpv2OrMldv1Join, Include, 1),
            (Igmpv1Join, Include, 6),
            (Exclude, Block, 5),
        ] {
            let mut group = Group::default();
            group.apply(NOW, join, &[]);
            group.apply(NOW, change, &[source(1)]);
            group.expire(NOW + LEAVE_TIME);
            assert_eq!(accepted(&group.filter(NOW + LEAVE_TIME)).len(), count, "{join:?} {change:?}");
        }
    }
}
