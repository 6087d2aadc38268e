//! Rendezvous proxies: for each anycast group, a few gateways that store its *locations*: the gateways at which its
//! members (backend servers) have joined, with their counts.
//!
//! Every gateway reports its member counts to a group's rendezvous proxies, as a *join proxy*. Every gateway also asks
//! them for the changes since its last request. So a rendezvous proxy numbers its changes, and keeps each group under
//! the number of its last change. When it drops state that others may not have seen, it begins a new *era*, and a
//! gateway that asks with an earlier era gets the complete list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;
use dmux_wire::splitmix::mix;

use super::count::Count;
use crate::model::{AnycastPrefix, GroupAddress};

/// Number of rendezvous proxies for each group.
pub const RENDEZVOUS_PROXIES: usize = 4;
/// Time without a message after which a join proxy counts as having no members, because its controller or machine may
/// have been replaced.
pub const FORGET_AFTER: Duration = Duration::from_secs(300);
/// Maximum number of stored groups without members. They are kept for gateways that have not yet received the removal
/// of the last member.
const MAX_EMPTY_GROUPS: usize = 10_000;
/// Maximum groups in one answer.
const MAX_GROUPS_PER_ANSWER: usize = 10_000;
/// Messages per second up to which counts have to be exact.
const MAX_RATE_FOR_EXACT_COUNTS: u32 = 100;
/// Messages per second from which counts may have the largest error.
const RATE_OF_MAX_INACCURACY: u32 = 1000;
/// The largest error of counts that a busy proxy allows, in percent.
pub const MAX_INACCURACY: u32 = 50;

/// The gateways at which a group's members have joined, with their number.
pub type MembersByGateway = BTreeMap<GatewayId, Count>;

/// The locations of a group without members.
pub(super) const NOWHERE: &MembersByGateway = &MembersByGateway::new();

/// The rendezvous proxies of a group among these gateways, in order of precedence. Every gateway computes the same
/// ones, and a gateway that is added or removed affects only its own groups (rendezvous hashing).
pub fn rendezvous_proxies(group: GroupAddress, gateways: impl IntoIterator<Item = GatewayId>) -> Vec<GatewayId> {
    let address = u64::from(group.address.ip().to_bits());
    let group_hash = mix(address << 32 | u64::from(group.address.port()) << 16 | u64::from(group.transport.number()));
    let score = |gateway: GatewayId| mix(group_hash ^ mix(u64::from(gateway.0) + 1));

    // The gateways with the highest scores win. Only those are sorted.
    let mut ranked: Vec<_> = gateways.into_iter().map(|gateway| (score(gateway), gateway)).collect();
    if ranked.len() > RENDEZVOUS_PROXIES {
        ranked.select_nth_unstable_by(RENDEZVOUS_PROXIES, |a, b| b.cmp(a));
        ranked.truncate(RENDEZVOUS_PROXIES);
    }
    ranked.sort_unstable_by(|a, b| b.cmp(a));
    ranked.into_iter().map(|(_, gateway)| gateway).collect()
}

/// Candidates for the rendezvous proxies of each group: all answering gateways or, for a group in an anycast prefix,
/// those that announce the prefix.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Candidates {
    /// The gateways that answer.
    pub gateways: BTreeSet<GatewayId>,
    /// The anycast prefixes that only some gateways announce.
    pub prefixes: Vec<AnycastPrefix>,
}

impl Candidates {
    /// The candidates for one group.
    pub fn of(&self, group: GroupAddress) -> impl Iterator<Item = GatewayId> {
        let announcers = AnycastPrefix::of(&self.prefixes, *group.address.ip()).map(|known| &known.gateways);
        self.gateways
            .iter()
            .copied()
            .filter(move |gateway| announcers.is_none_or(|announcers| announcers.contains(gateway)))
    }

    /// The rendezvous proxies of a group.
    pub fn proxies(&self, group: GroupAddress) -> Vec<GatewayId> {
        rendezvous_proxies(group, self.of(group))
    }
}

/// Changes since an earlier request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MembershipDelta {
    /// Changes when this proxy may have lost state.
    pub era: u64,
    /// The number of the last included change.
    pub seen: u64,
    /// The list is complete: groups that it does not contain have no members.
    pub all: bool,
    pub groups: Vec<(GroupAddress, MembersByGateway)>,
}

#[derive(Debug, Clone, Default)]
struct GroupLocations {
    locations: MembersByGateway,
    /// The number of the group's last change; 0 before the first.
    last_change: u64,
}

/// This gateway in its role as a rendezvous proxy.
#[derive(Debug, Clone)]
pub struct RendezvousProxy {
    era: u64,
    groups: BTreeMap<GroupAddress, GroupLocations>,
    /// Each group under the number of its last change.
    by_change: BTreeMap<u64, GroupAddress>,
    /// The number of the last change.
    changes: u64,
    /// Groups without members, by their last change.
    empty_groups: BTreeSet<u64>,
    /// Time of the last message from each join proxy.
    last_heard: BTreeMap<GatewayId, Duration>,
    load: ReportRate,
}

/// The number of reports per second that a rendezvous proxy receives.
#[derive(Debug, Clone, Default)]
struct ReportRate {
    second_start: Duration,
    this_second: u32,
    last_second: u32,
}

impl ReportRate {
    fn count_report(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.second_start).as_secs();
        if elapsed > 0 {
            self.last_second = if elapsed == 1 { self.this_second } else { 0 };
            self.this_second = 0;
            self.second_start = now;
        }
        self.this_second += 1;
    }

    /// The allowed error of counts in percent. It rises linearly from [`MAX_RATE_FOR_EXACT_COUNTS`] to
    /// [`RATE_OF_MAX_INACCURACY`], so that fewer changes are reported.
    fn inaccuracy(&self) -> u32 {
        let rate = self.this_second.max(self.last_second).clamp(MAX_RATE_FOR_EXACT_COUNTS, RATE_OF_MAX_INACCURACY);
        MAX_INACCURACY * (rate - MAX_RATE_FOR_EXACT_COUNTS) / (RATE_OF_MAX_INACCURACY - MAX_RATE_FOR_EXACT_COUNTS)
    }
}

impl RendezvousProxy {
    /// Without state. `era` has to be unique for every instance.
    pub fn new(era: u64) -> Self {
        Self {
            era,
            groups: BTreeMap::new(),
            by_change: BTreeMap::new(),
            changes: 0,
            empty_groups: BTreeSet::new(),
            last_heard: BTreeMap::new(),
            load: ReportRate::default(),
        }
    }

    /// Handles a join proxy's report of its members. Returns the allowed error of its counts from then on, in percent.
    /// With `all`, the report is complete; otherwise it has only the changed counts.
    pub fn joined(
        &mut self,
        now: Duration,
        from: GatewayId,
        all: bool,
        counts: impl IntoIterator<Item = (GroupAddress, Count)>,
    ) -> u32 {
        self.hears(now, from);
        let reported: BTreeMap<_, _> = counts.into_iter().collect();
        if all {
            // A complete report leaves out the groups that have no members there any more.
            for group in self.groups_at(from) {
                if !reported.contains_key(&group) {
                    self.set(group, from, Count::NONE);
                }
            }
        }
        for (group, count) in reported {
            self.set(group, from, count);
        }

        self.load.count_report(now);
        self.load.inaccuracy()
    }

    /// The groups with members at a gateway.
    fn groups_at(&self, gateway: GatewayId) -> Vec<GroupAddress> {
        self.groups
            .iter()
            .filter(|(_, known)| known.locations.contains_key(&gateway))
            .map(|(group, _)| *group)
            .collect()
    }

    /// Records that a join proxy is alive.
    pub fn hears(&mut self, now: Duration, from: GatewayId) {
        self.last_heard.insert(from, now);
    }

    /// Sets a group's count at one gateway. A different count is a numbered change.
    fn set(&mut self, group: GroupAddress, at: GatewayId, count: Count) {
        let known = self.groups.entry(group).or_default();
        let before = if count == Count::NONE { known.locations.remove(&at) } else { known.locations.insert(at, count) };
        if before.unwrap_or_default() == count {
            let is_just_created = known.last_change == 0;
            if is_just_created {
                self.groups.remove(&group);
            }
            return;
        }

        self.by_change.remove(&known.last_change);
        self.empty_groups.remove(&known.last_change);
        self.changes += 1;
        known.last_change = self.changes;
        self.by_change.insert(self.changes, group);

        if known.locations.is_empty() {
            self.empty_groups.insert(self.changes);
            if self.empty_groups.len() > MAX_EMPTY_GROUPS {
                self.drop_empty_groups();
            }
        }
    }

    fn drop_empty_groups(&mut self) {
        // A gateway that lacks these removals needs the complete list.
        self.era = self.era.wrapping_add(1);
        for change in std::mem::take(&mut self.empty_groups) {
            if let Some(group) = self.by_change.remove(&change) {
                self.groups.remove(&group);
            }
        }
    }

    /// The changes after number `seen` of an era; `None` if there are none.
    pub fn news(&self, era: u64, seen: u64) -> Option<MembershipDelta> {
        self.first_changes(era, seen, MAX_GROUPS_PER_ANSWER)
    }

    /// As [`news`](Self::news), with at most `most` groups. The caller asks again for the rest.
    pub(super) fn first_changes(&self, era: u64, seen: u64, most: usize) -> Option<MembershipDelta> {
        // Numbers of another era mean nothing here, so that caller gets the complete list.
        let all = era != self.era;
        let from = if all { 0 } else { seen };
        if !all && from >= self.changes {
            return None;
        }

        let mut news = MembershipDelta { era: self.era, seen: self.changes, all, groups: Vec::new() };
        for (&change, &group) in self.by_change.range(from + 1..) {
            if news.groups.len() == most {
                return Some(news);
            }
            let at = self.at(group);
            // A complete list need not name the groups without members.
            if !all || !at.is_empty() {
                news.groups.push((group, at.clone()));
            }
            news.seen = change;
        }
        Some(MembershipDelta { seen: self.changes, ..news })
    }

    /// The reported locations of a group's members.
    pub fn at(&self, group: GroupAddress) -> &MembersByGateway {
        self.groups.get(&group).map_or(NOWHERE, |known| &known.locations)
    }

    /// The groups with changed locations after a change number.
    pub fn changed_since(&self, seen: u64) -> impl Iterator<Item = GroupAddress> {
        self.by_change.range(seen + 1..).map(|(_, group)| *group)
    }

    /// The current era.
    pub(super) fn era(&self) -> u64 {
        self.era
    }

    /// The number of the last change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Drops the members of removed or silent gateways. A silent one that returns has to send a complete report.
    pub fn forget(&mut self, now: Duration, is_gateway: impl Fn(GatewayId) -> bool) {
        let gone: Vec<_> = self
            .last_heard
            .extract_if(.., |gateway, heard_at| !is_gateway(*gateway) || *heard_at + FORGET_AFTER <= now)
            .collect();
        for (gateway, _) in gone {
            let groups = self.groups_at(gateway);
            // The new era tells the gateway, if it returns, that its reports are lost.
            if !groups.is_empty() {
                self.era = self.era.wrapping_add(1);
            }
            for group in groups {
                self.set(group, gateway, Count::NONE);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(n: u8) -> GroupAddress {
        format!("198.51.100.{n}:80/tcp").parse().unwrap()
    }

    fn members(members: u32) -> Count {
        Count { members, backups: 0 }
    }

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn rendezvous_proxies_are_balanced_and_stable() {
        let before: Vec<GatewayId> = (1..=10).map(GatewayId).collect();
        let after: Vec<GatewayId> = before.iter().copied().filter(|gateway| gateway.0 != 4).collect();
        let mut firsts = BTreeMap::<_, u32>::new();
        for port in 1..=2000 {
            let group: GroupAddress = format!("198.51.100.20:{port}/udp").parse().unwrap();
            let proxies = rendezvous_proxies(group, before.clone());
            assert_eq!(proxies.iter().collect::<BTreeSet<_>>().len(), RENDEZVOUS_PROXIES);
            *firsts.entry(proxies[0]).or_default() += 1;
            let stay: Vec<_> = proxies.into_iter().filter(|gateway| gateway.0 != 4).collect();
            assert!(rendezvous_proxies(group, after.clone()).starts_with(&stay));
        }
        assert!(firsts.len() == 10 && firsts.values().all(|count| (150..250).contains(count)), "{firsts:?}");
        assert_eq!(rendezvous_proxies(group(1), [GatewayId(7)]), [GatewayId(7)]);
    }

    #[test]
    fn a_request_returns_the_changes_since_the_last_one() {
        let mut proxy = RendezvousProxy::new(9);
        let (paris, rome) = (GatewayId(1), GatewayId(2));
        proxy.joined(seconds(0), paris, true, [(group(1), members(3)), (group(2), members(1))]);
        proxy.joined(seconds(0), rome, true, [(group(1), members(5))]);
        let all = proxy.news(0, 0).unwrap();
        let everywhere = MembersByGateway::from([(paris, members(3)), (rome, members(5))]);
        assert_eq!(all.groups, [(group(2), [(paris, members(1))].into()), (group(1), everywhere)]);
        assert!(all.all && all.era == 9);
        assert_eq!(proxy.news(9, all.seen), None);

        proxy.joined(seconds(1), paris, false, [(group(1), Count::NONE), (group(2), members(1))]);
        let news = proxy.news(9, all.seen).unwrap();
        assert_eq!(news.groups, [(group(1), [(rome, members(5))].into())]);
        assert!(!news.all);
        // A complete report without the second group.
        proxy.joined(seconds(2), paris, true, []);
        assert_eq!(proxy.news(9, news.seen).unwrap().groups, [(group(2), MembersByGateway::new())]);
        assert_eq!(proxy.news(8, news.seen).unwrap().groups, [(group(1), [(rome, members(5))].into())]);
    }

    #[test]
    fn a_silent_gateway_loses_its_members_until_a_full_report() {
        let mut proxy = RendezvousProxy::new(9);
        let (paris, rome) = (GatewayId(1), GatewayId(2));
        proxy.joined(seconds(0), paris, true, [(group(1), members(3))]);
        proxy.joined(seconds(9), rome, true, [(group(1), members(3))]);
        let seen = proxy.news(0, 0).unwrap().seen;
        proxy.forget(seconds(299), |_| true);
        assert_eq!(proxy.news(9, seen), None);
        proxy.forget(seconds(300), |_| true);
        assert_eq!(proxy.at(group(1)).len(), 1);
        assert!(proxy.news(9, seen).is_some_and(|news| news.all && news.era != 9));
        proxy.forget(seconds(300), |gateway| gateway != rome);
        assert!(proxy.at(group(1)).is_empty());
    }

    #[test]
    fn empty_groups_are_dropped_eventually() {
        let mut proxy = RendezvousProxy::new(9);
        let many = |port: u16| -> GroupAddress { format!("198.51.100.20:{port}/udp").parse().unwrap() };
        let last = u16::try_from(MAX_EMPTY_GROUPS).unwrap() + 5;
        for port in 1..=last {
            proxy.joined(seconds(0), GatewayId(1), false, [(many(port), members(1))]);
            proxy.joined(seconds(0), GatewayId(1), false, [(many(port), Count::NONE)]);
        }
        assert_eq!((proxy.groups.len(), proxy.by_change.len(), proxy.empty_groups.len()), (4, 4, 4));
        assert!(proxy.news(9, 1).is_some_and(|news| news.all && news.groups.is_empty()));
        // In parts, each starting at the end of the previous one.
        proxy.joined(seconds(0), GatewayId(1), false, (1..=last).map(|port| (many(port), members(1))));
        let part = proxy.news(9, 1).unwrap();
        let rest = proxy.news(part.era, part.seen).unwrap();
        assert_eq!((part.groups.len(), rest.groups.len(), rest.all), (MAX_GROUPS_PER_ANSWER, 5, false));
        assert_eq!(proxy.news(rest.era, rest.seen), None);
    }

    #[test]
    fn a_busy_proxy_allows_less_exact_counts() {
        let mut proxy = RendezvousProxy::new(9);
        let mut told = |now, times: u32| {
            (0..times).map(|_| proxy.joined(now, GatewayId(1), false, [])).last().expect("at least one")
        };
        assert_eq!(told(seconds(1), 100), 0);
        assert_eq!(told(seconds(2), 550), 25);
        assert_eq!(told(seconds(3), 1), 25, "the second before counts");
        assert_eq!(told(seconds(4), 5000), MAX_INACCURACY);
        assert_eq!(told(seconds(9), 1), 0);
    }
}
