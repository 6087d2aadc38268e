//! The groups of a LAN with any number of hosts: the router's part of RFC 3376 §6 and §7.3.2, and RFC 3810 §7. Pure.
//!
//! A query for a group also stands for one for some of its sources, because the answers name all that are wanted.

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
/// The group membership interval, and the last member query time.
const LIFETIME: Duration = Duration::from_secs(3 * QUERY_INTERVAL_S as u64 + 1);
const LEAVE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default)]
struct Group {
    /// The group timer, in mode EXCLUDE.
    excludes_until: Option<Duration>,
    /// The source timers. In mode EXCLUDE, the sources whose timers have ended are the excluded ones.
    sources: BTreeMap<IpAddr, Duration>,
    /// The timers of hosts of IGMPv1, and of any earlier version.
    oldest_until: Duration,
    older_until: Duration,
    queries: Vec<Duration>,
}

impl Group {
    fn apply(&mut self, now: Duration, change: Change, mut named: &[IpAddr]) {
        match change {
            Change::OldestJoin => (self.oldest_until, self.older_until) = (now + LIFETIME, now + LIFETIME),
            Change::OlderJoin => self.older_until = now + LIFETIME,
            Change::Block if now < self.older_until => return,
            Change::Include if now < self.oldest_until => return,
            Change::Exclude if now < self.older_until => named = &[],
            _ => {}
        }

        match change {
            Change::IsInclude | Change::Include | Change::Allow => {
                self.sources.extend(named.iter().map(|source| (*source, now + LIFETIME)))
            }
            Change::Block => self.excludes_until.into_iter().for_each(|until| self.add(named, until)),
            Change::IsExclude | Change::Exclude | Change::OlderJoin | Change::OldestJoin => {
                let until = self
                    .excludes_until
                    .replace(now + LIFETIME)
                    .map(|until| if change == Change::Exclude { until } else { now + LIFETIME });
                self.sources.retain(|source, _| named.contains(source));
                self.add(named, until.unwrap_or_default());
            }
        }

        if matches!(change, Change::Include | Change::Exclude | Change::Block) {
            let is_leave = change == Change::Include;
            let sources = self.sources.iter_mut().filter(|(source, _)| named.contains(source) != is_leave);
            let timers = sources.map(|(_, until)| until).chain(self.excludes_until.as_mut().filter(|_| is_leave));
            for until in timers.filter(|until| **until > now + LEAVE_TIME) {
                *until = now + LEAVE_TIME;
                self.queries = vec![now + RESPONSE_TIME, now];
            }
        }
    }

    fn add(&mut self, sources: &[IpAddr], until: Duration) {
        sources.iter().for_each(|source| _ = self.sources.entry(*source).or_insert(until));
    }

    fn expire(&mut self, now: Duration) {
        self.excludes_until.take_if(|until| now >= *until);
        self.sources.retain(|_, until| self.excludes_until.is_some() || now < *until);
    }

    fn filter(&self, now: Duration) -> SourceFilter {
        let excludes = self.excludes_until.is_some();
        let sources: BTreeSet<_> =
            self.sources.iter().filter(|(_, until)| (now >= **until) == excludes).map(|(source, _)| *source).collect();
        SourceFilter { excludes, sources }
    }
}

#[derive(Debug, Default)]
pub struct Querier {
    groups: BTreeMap<IpAddr, Group>,
    query_at: Duration,
}

impl Querier {
    pub fn apply(&mut self, now: Duration, record: &Record) -> Result<(), DropReason> {
        let known = self.groups.get(&record.group);
        let mut group = known.cloned().unwrap_or_default();
        group.expire(now);
        group.apply(now, record.change, &record.sources);
        if group.sources.len() > MAX_SOURCES || known.is_none() && self.groups.len() >= MAX_GROUPS {
            return Err(DropReason::TooManyGroups);
        }
        self.groups.insert(record.group, group);
        Ok(())
    }

    /// Runs the timers. Returns the queries that are due; `None` is the general one.
    pub fn poll(&mut self, now: Duration) -> Vec<Option<IpAddr>> {
        let mut queries = Vec::new();
        if now >= self.query_at {
            // The first queries are more frequent (RFC 3376 §8.6).
            self.query_at = now + if now < QUERY_INTERVAL { QUERY_INTERVAL / 4 } else { QUERY_INTERVAL };
            queries.push(None);
        }
        self.groups.retain(|address, group| {
            queries.extend(group.queries.pop_if(|at| now >= *at).map(|_| Some(*address)));
            group.expire(now);
            group.excludes_until.is_some() || !group.sources.is_empty()
        });
        queries
    }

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
    /// The timers in [`ROWS`]: the source's and the group's before the record, a new one, one after a query, and an ended one.
    const TIMERS: [(char, u64); 5] = [('s', 110), ('g', 120), ('n', 131), ('q', 102), ('0', 0)];
    const INCLUDE: &str = "-ss---";
    const EXCLUDE: &str = "gss00-";
    /// The tables of RFC 3376 §6.4 and RFC 3810 §7.4, for a record with the sources 1, 3 and 5. A state is the group's timer and
    /// those of the sources 1 to 5. The last column has the sources that a host which is alone on its link gets.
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
            host.queried();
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
            (OlderJoin, Block, 6),
            (OlderJoin, Exclude, 6),
            (OlderJoin, Include, 1),
            (OldestJoin, Include, 6),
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
