//! Decides which member counts of other gateways this switch is programmed with, also while controllers are dead or cut
//! off. A *member* is a backend server of an anycast group, and a group's *locations* are the gateways with members. A
//! switch goes on forwarding without its controller, so its members may still be usable.
//!
//! Usually these are the counts from the *rendezvous proxies*, the gateways that collect them ([`Proxies`]). Those
//! counts hold while this controller and the other gateway's can call each other, and the proxies agree. Otherwise this
//! controller *keeps* that gateway's counts itself, for as long as its switch answers probes:
//!
//! | source | result |
//! | --- | --- |
//! | its controller answers polls, which are datagrams between the switches | exact counts |
//! | it does not, so its members are *unchecked* | the last counts, as backups |
//! | its switch answers a query about a group without live members | one backup |
//!
//! A *backup* gets new flows only if there are no regular members, and a *silent* member only if there are no others at
//! all. In all cases, members count as silent while checks through their gateway fail. `outages` handles the gateways
//! whose switches stop answering.

mod outages;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_tables::internal::AnyEntry;
use dmux_wire::GatewayId;

use self::outages::Outage;
use super::recent_joins::RecentJoins;
use super::{Count, FORGET_AFTER, MembersByGateway, MembershipDelta, Proxies, RendezvousProxy, records};
use crate::model::GroupAddress;

/// Interval between polls of a gateway, and the minimum for each polled one: 100 polls a second at most.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL_PER_GATEWAY: Duration = Duration::from_millis(10);
/// Groups in the answer to a poll, which must fit a datagram.
pub(super) const GROUPS_PER_POLL: usize = 24;
/// Silence of a controller after which its members are unchecked. A restart is shorter, and moves no client.
const UNCHECKED_AFTER: Duration = Duration::from_secs(10);
/// Time in which a report reaches all rendezvous proxies, also those that have just started.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// The state of the calls between this controller and another gateway's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// The first call is under way.
    Awaited,
    Working,
    Failing,
}

/// How far this gateway has followed another one's counts: the era, and the number of the last change. A gateway
/// numbers its changes, and begins a new *era* when it may have lost some.
type Position = (u64, u64);
/// No gateway has the era 0, so a poll from this position gets the complete list.
const FROM_THE_START: Position = (0, 0);

/// The counts of one gateway, in place of those of the rendezvous proxies.
#[derive(Debug, Default)]
struct KeptCounts {
    /// The gateway's members of each group.
    counts: BTreeMap<GroupAddress, Count>,
    /// The position of the last answer to a poll.
    seen: Position,
    /// While a complete list arrives in several answers: the groups of `counts` that it has not named yet.
    unconfirmed: BTreeSet<GroupAddress>,
    /// The time until which the gateway is polled.
    polled_until: Duration,
    next_poll: Duration,
    /// The last time at which its controller answered.
    controller_heard_at: Duration,
    /// The last time at which its switch answered probes.
    switch_heard_at: Duration,
    /// The counts are from recent answers to polls, not from the rendezvous proxies or the switch's entries.
    is_exact: bool,
    /// Its controller has not answered for long, so nobody checks its members.
    is_unchecked: bool,
}

impl KeptCounts {
    /// Follows the passing of time: the members become unchecked, and are forgotten in the end. Adds the affected
    /// groups to `changed`.
    fn age(&mut self, now: Duration, unchecked_after: Duration, changed: &mut BTreeSet<GroupAddress>) {
        let is_unchecked = now >= self.controller_heard_at + unchecked_after;
        if self.is_unchecked != is_unchecked {
            self.is_unchecked = is_unchecked;
            if is_unchecked {
                self.is_exact = false;
            }
            changed.extend(self.counts.keys());
        }

        if now >= self.switch_heard_at + FORGET_AFTER {
            self.seen = FROM_THE_START;
            changed.extend(std::mem::take(&mut self.counts).into_keys());
        }
    }
}

/// A disagreement between the rendezvous proxies of a group.
#[derive(Debug)]
struct Dispute {
    since: Duration,
    /// The gateways about whose members they disagree.
    gateways: BTreeSet<GatewayId>,
}

/// The locations of all groups, from which the switch's entries are planned.
#[derive(Debug)]
pub struct RemoteMembers {
    own: GatewayId,
    /// This gateway's counts, for the polls of others. The type is used only because it numbers the changes.
    own_counts: RendezvousProxy,
    /// The number of members here, as [`Count::total`] gives it.
    own_members: BTreeMap<GroupAddress, u32>,
    /// The locations according to the rendezvous proxies.
    reported: BTreeMap<GroupAddress, MembersByGateway>,
    /// Lets `outages` tell whether the servers of a failed gateway have moved.
    recent_joins: RecentJoins,
    /// The groups whose rendezvous proxies disagree.
    disputes: BTreeMap<GroupAddress, Dispute>,
    /// The gateways whose `reported` counts are not relied on at present.
    kept: BTreeMap<GatewayId, KeptCounts>,
    outages: BTreeMap<GatewayId, Outage>,
    /// The groups and gateways through which checks get no answer.
    failed_checks: BTreeSet<(GroupAddress, GatewayId)>,
    /// The groups whose locations may have changed since the last [`take_changes`](Self::take_changes).
    changed: BTreeSet<GroupAddress>,
}

impl RemoteMembers {
    /// `era` has to be unique for every instance, and not 0.
    pub fn new(own: GatewayId, era: u64) -> Self {
        Self {
            own,
            own_counts: RendezvousProxy::new(era),
            own_members: BTreeMap::new(),
            reported: BTreeMap::new(),
            recent_joins: RecentJoins::default(),
            disputes: BTreeMap::new(),
            kept: BTreeMap::new(),
            outages: BTreeMap::new(),
            failed_checks: BTreeSet::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Sets the count of a group's members at this gateway.
    pub fn set_own_count(&mut self, now: Duration, group: GroupAddress, count: Count) {
        let is_complete_list = false;
        self.own_counts.joined(now, self.own, is_complete_list, [(group, count)]);

        let total = count.total();
        let before = if total == 0 { self.own_members.remove(&group) } else { self.own_members.insert(group, total) };
        self.recent_joins.note(now, group, self.own, before.unwrap_or(0), total);
        // A new member here may be a server that has left a failed gateway, whose flows then need not wait for it.
        if self.outages.values().any(|outage| outage.members_elsewhere.contains_key(&group)) {
            self.changed.insert(group);
        }
    }

    /// The answer to another gateway's poll.
    pub fn answer(&self, (era, seen): (u64, u64)) -> MembershipDelta {
        let unchanged = MembershipDelta { era, seen, ..MembershipDelta::default() };
        self.own_counts.first_changes(era, seen, GROUPS_PER_POLL).unwrap_or(unchanged)
    }

    /// Restores the counts in a switch's entries, which the rendezvous proxies may have forgotten.
    pub fn adopt_entries<'a>(
        &mut self,
        held: impl Iterator<Item = &'a AnyEntry>,
        gateway: impl Fn(Ipv4Addr) -> Option<GatewayId>,
    ) {
        for (group, held) in records::read(held) {
            for (address, count) in held.gateways {
                if let Some(id) = gateway(address)
                    && let Some(kept) = self.kept.get_mut(&id)
                    && !kept.is_exact
                {
                    kept.counts.insert(group, count);
                    self.changed.insert(group);
                }
            }
        }
    }

    /// The addresses of the gateways that did not answer when a switch got these entries.
    #[doc(hidden)]
    pub fn unreachable_in<'a>(held: impl Iterator<Item = &'a AnyEntry>) -> BTreeSet<Ipv4Addr> {
        held.filter_map(records::awaited_gateway).collect()
    }

    /// Follows the state of all other gateways. `unreachable` are those whose switches answer no probes.
    pub fn set_contacts(
        &mut self,
        now: Duration,
        contacts: &BTreeMap<GatewayId, Contact>,
        unreachable: &BTreeSet<GatewayId>,
    ) {
        self.follow_outages(now, contacts, unreachable);

        // A short dispute is usual, because a report does not reach all proxies at once.
        let lasting = self.disputes.values().filter(|dispute| now >= dispute.since + REPORT_TIME);
        let disputed: BTreeSet<_> = lasting.flat_map(|dispute| &dispute.gateways).copied().collect();
        // With many gateways polls are rare, and a single lost one must not count as silence.
        let unchecked_after = UNCHECKED_AFTER.max(3 * self.poll_interval());

        for (&gateway, &contact) in contacts {
            let needs_polls = contact == Contact::Failing || disputed.contains(&gateway);
            let needs_kept_counts = needs_polls || contact == Contact::Awaited;
            if needs_kept_counts {
                self.kept.entry(gateway).or_insert_with(|| KeptCounts {
                    counts: counts_at(&self.reported, gateway).collect(),
                    controller_heard_at: now,
                    switch_heard_at: now,
                    ..KeptCounts::default()
                });
            }

            let Some(kept) = self.kept.get_mut(&gateway) else { continue };
            if needs_polls {
                // The polls outlast the fault, until the rendezvous proxies have the gateway's reports again.
                kept.polled_until = now + REPORT_TIME;
            }
            if contact == Contact::Working {
                kept.controller_heard_at = now;
            }
            if !unreachable.contains(&gateway) {
                kept.switch_heard_at = now;
            }
            kept.age(now, unchecked_after, &mut self.changed);
        }

        self.drop_needless_counts(now, contacts);
    }

    /// Stops keeping the counts of gateways that are removed, or for which the rendezvous proxies hold again.
    fn drop_needless_counts(&mut self, now: Duration, contacts: &BTreeMap<GatewayId, Contact>) {
        let needless = self.kept.extract_if(.., |gateway, kept| match contacts.get(gateway) {
            Some(contact) => *contact == Contact::Working && now >= kept.polled_until,
            None => true,
        });
        for (gateway, kept) in needless {
            self.changed.extend(kept.counts.into_keys());
            self.changed.extend(counts_at(&self.reported, gateway).map(|(group, _)| group));
        }
    }

    fn poll_interval(&self) -> Duration {
        POLL_INTERVAL.max(POLL_INTERVAL_PER_GATEWAY * self.kept.len() as u32)
    }

    /// The gateways to poll now, each with the last known change.
    pub fn due_polls(&mut self, now: Duration) -> Vec<(GatewayId, (u64, u64))> {
        let next_poll = now + self.poll_interval();
        let mut polls = Vec::new();
        for (&gateway, kept) in &mut self.kept {
            if kept.next_poll <= now && now < kept.polled_until {
                kept.next_poll = next_poll;
                polls.push((gateway, kept.seen));
            }
        }
        polls
    }

    /// Handles the answer to a poll for the changes after `asked`.
    pub fn on_answer(&mut self, now: Duration, by: GatewayId, asked: (u64, u64), news: MembershipDelta) {
        // Datagrams may be late or duplicated.
        let Some(kept) = self.kept.get_mut(&by).filter(|kept| kept.seen == asked) else { return };
        let begins_complete_list = news.all;
        if !kept.is_exact && !begins_complete_list {
            // Other sources have changed the counts since the last answer, so only a complete list makes them exact.
            kept.seen = FROM_THE_START;
            kept.next_poll = now;
            return;
        }

        kept.controller_heard_at = now;
        kept.is_exact = true;
        kept.seen = (news.era, news.seen);
        if begins_complete_list {
            kept.unconfirmed = kept.counts.keys().copied().collect();
        }

        for (group, locations) in &news.groups {
            kept.unconfirmed.remove(group);
            match locations.get(&by) {
                Some(count) => kept.counts.insert(*group, *count),
                None => kept.counts.remove(group),
            };
            self.changed.insert(*group);
        }

        // A full answer may have a sequel. Only after the last part are the unnamed groups known to be gone.
        if news.groups.len() >= GROUPS_PER_POLL {
            kept.next_poll = now;
            return;
        }
        for group in std::mem::take(&mut kept.unconfirmed) {
            kept.counts.remove(&group);
            self.changed.insert(group);
        }
    }

    /// The gateways whose controllers have been silent for long.
    pub fn unchecked(&self) -> impl Iterator<Item = GatewayId> {
        self.kept.iter().filter(|(_, kept)| kept.is_unchecked).map(|(gateway, _)| *gateway)
    }

    /// Whether the gateway's controller has missed its last polls.
    pub fn is_in_doubt(&self, now: Duration, gateway: GatewayId) -> bool {
        self.kept
            .get(&gateway)
            .is_some_and(|kept| now < kept.polled_until && now > kept.controller_heard_at + 2 * self.poll_interval())
    }

    /// Handles a switch's answer that the group has a member there. It counts only if that gateway's members are
    /// unchecked, and as one backup, because the switch tells neither their number nor their health.
    pub fn on_member_found(&mut self, group: GroupAddress, at: GatewayId) {
        let backup = Count { members: 0, backups: 1 };
        if let Some(kept) = self.kept.get_mut(&at).filter(|kept| kept.is_unchecked)
            && kept.counts.insert(group, backup) != Some(backup)
        {
            self.changed.insert(group);
        }
    }

    /// Sets the groups and gateways through which checks get no answer.
    pub fn set_failed(&mut self, failed: &BTreeSet<(GroupAddress, GatewayId)>) {
        self.changed.extend(self.failed_checks.symmetric_difference(failed).map(|(group, _)| group));
        self.failed_checks.clone_from(failed);
    }

    /// The groups with possibly changed locations since the last call, and these locations.
    pub fn take_changes(&mut self, now: Duration, proxies: &mut Proxies) -> BTreeMap<GroupAddress, MembersByGateway> {
        for (group, locations) in proxies.take_changes(now) {
            let since = self.disputes.remove(&group).map_or(now, |dispute| dispute.since);
            let gateways = proxies.disputed(group);
            if !gateways.is_empty() {
                self.disputes.insert(group, Dispute { since, gateways });
            }
            self.on_report(now, group, locations);
        }
        std::mem::take(&mut self.changed).into_iter().map(|group| (group, self.at(group))).collect()
    }

    /// Takes the new locations of a group from the rendezvous proxies.
    fn on_report(&mut self, now: Duration, group: GroupAddress, after: MembersByGateway) {
        let before = self.reported.remove(&group).unwrap_or_default();
        for gateway in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            let total = |counts: &MembersByGateway| counts.get(gateway).copied().map_or(0, Count::total);
            self.recent_joins.note(now, group, *gateway, total(&before), total(&after));
        }

        for (gateway, kept) in &mut self.kept {
            if before.get(gateway) == after.get(gateway) {
                continue;
            }
            kept.next_poll = now;
            // Recent answers to polls are better than a report. And a missing count may only have been forgotten.
            let has_recent_answer = kept.is_exact && now <= kept.controller_heard_at + REPORT_TIME;
            if !has_recent_answer && let Some(count) = after.get(gateway) {
                kept.is_exact = false;
                kept.counts.insert(group, *count);
            }
        }

        if before != after {
            self.changed.insert(group);
        }
        if !after.is_empty() {
            self.reported.insert(group, after);
        }
    }

    /// The locations of a group: the reported ones, corrected by kept counts, failed checks and outages.
    fn at(&self, group: GroupAddress) -> MembersByGateway {
        let mut locations = self.reported.get(&group).cloned().unwrap_or_default();
        for (&gateway, kept) in &self.kept {
            match kept.counts.get(&group) {
                Some(count) if kept.is_unchecked && has_regular_members(*count) => {
                    locations.insert(gateway, as_backups(*count))
                }
                Some(count) => locations.insert(gateway, *count),
                None => locations.remove(&gateway),
            };
        }

        for (&gateway, count) in &mut locations {
            let is_all_silent = count.silent() > 0;
            if !is_all_silent && self.failed_checks.contains(&(group, gateway)) {
                *count = silenced(*count);
            }
        }

        self.apply_outages(group, &mut locations);
        locations
    }
}

/// The reported counts of one gateway.
fn counts_at(
    reported: &BTreeMap<GroupAddress, MembersByGateway>,
    gateway: GatewayId,
) -> impl Iterator<Item = (GroupAddress, Count)> {
    reported.iter().filter_map(move |(group, locations)| Some((*group, *locations.get(&gateway)?)))
}

/// Whether there are members that are neither backups nor silent.
fn has_regular_members(count: Count) -> bool {
    count.members > 0
}

/// The same members as backups, which get new flows only if there are no regular members.
fn as_backups(count: Count) -> Count {
    let backups = Count::live(0, count.total()).with_weight_code(count.weight_code());
    backups.with_movable_flows(count.has_movable_flows())
}

/// The same members as silent ones, which get new flows only if there are no others.
fn silenced(count: Count) -> Count {
    Count::only_silent(count.total()).with_movable_flows(count.has_movable_flows())
}

#[cfg(test)]
mod tests {
    use super::outages::RESTART_PATIENCE;
    use super::*;
    use crate::groups::TCP_PATIENCE;
    use crate::groups::messages::Poll;

    const OTHER: GatewayId = GatewayId(u16::MAX);

    fn group(n: u16) -> GroupAddress {
        format!("198.51.100.20:{}/udp", 60_000 + n).parse().unwrap()
    }

    fn poll(own: &mut RemoteMembers, other: &RemoteMembers, now: Duration) {
        own.set_contacts(now, &[(OTHER, Contact::Failing)].into(), &BTreeSet::new());
        while let Some((_, seen)) = own.due_polls(now).pop() {
            let [question, answer] =
                [None, Some(other.answer(seen))].map(|news| Poll { nonce: 1, seen, news }.encode());
            assert!(answer.len() <= question.len() && question.len() <= 1200);
            own.on_answer(now, OTHER, seen, Poll::decode(&answer).unwrap().news.unwrap());
        }
    }

    #[test]
    fn tcp_connections_wait_a_minute_for_a_gateway_also_without_reports() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let working = [(OTHER, Contact::Working)].into();
        let reported = MembersByGateway::from([(OTHER, Count::live(2, 0))]);
        let mut own = RemoteMembers::new(GatewayId(1), 1);
        for group in [web, group(0)] {
            own.on_report(Duration::ZERO, group, reported.clone());
        }

        own.set_contacts(Duration::ZERO, &working, &[OTHER].into());
        for group in [web, group(0)] {
            own.on_report(Duration::ZERO, group, MembersByGateway::new());
        }
        own.set_contacts(TCP_PATIENCE - POLL_INTERVAL, &working, &[OTHER].into());
        assert_eq!(own.at(web)[&OTHER], Count::only_silent(2));
        assert!(own.at(group(0)).is_empty(), "UDP does not wait");

        own.on_report(Duration::ZERO, web, reported.clone());
        own.changed.clear();
        own.set_contacts(TCP_PATIENCE, &working, &[OTHER].into());
        assert!(own.changed.contains(&web) && own.at(web)[&OTHER].has_movable_flows());

        own.changed.clear();
        own.set_contacts(2 * TCP_PATIENCE, &working, &BTreeSet::new());
        assert!(own.changed.contains(&web));
        assert_eq!(own.at(web), reported, "its next outage gets the whole time again");
    }

    #[test]
    fn connections_stop_waiting_for_a_gateway_whose_servers_have_all_joined_elsewhere() {
        const THIRD: GatewayId = GatewayId(3);
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let working = [(OTHER, Contact::Working), (THIRD, Contact::Working)].into();
        let counts = |third| MembersByGateway::from([(OTHER, Count::live(2, 0)), (THIRD, Count::live(third, 0))]);
        let mut own = RemoteMembers::new(GatewayId(1), 1);
        own.on_report(Duration::ZERO, web, counts(5));

        // One server has moved before the death is noticed, and one moves after it.
        let died = Duration::from_mins(1);
        own.on_report(died, web, counts(6));
        own.set_contacts(died, &working, &[OTHER].into());
        own.on_report(died, web, counts(7));
        assert!(!own.at(web)[&OTHER].has_movable_flows(), "it may only restart");

        let later = died + RESTART_PATIENCE;
        own.set_contacts(later, &working, &[OTHER].into());
        assert!(own.at(web)[&OTHER].has_movable_flows());

        own.on_report(later, web, counts(6));
        assert!(!own.at(web)[&OTHER].has_movable_flows(), "one server is missing");
        own.set_own_count(later, web, Count::live(1, 0));
        assert!(own.at(web)[&OTHER].has_movable_flows());
    }

    #[test]
    fn a_member_that_stops_being_silent_is_no_server_that_has_moved() {
        const THIRD: GatewayId = GatewayId(3);
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let working = [(OTHER, Contact::Working), (THIRD, Contact::Working)].into();
        let counts = |third| MembersByGateway::from([(OTHER, Count::live(1, 0)), (THIRD, third)]);
        let mut own = RemoteMembers::new(GatewayId(1), 1);
        own.on_report(Duration::ZERO, web, counts(Count::only_silent(1)));
        own.set_own_count(Duration::ZERO, web, Count::only_silent(1));

        // One member is undrained just before the outage, and one during it.
        let cut = Duration::from_mins(1);
        own.on_report(cut, web, counts(Count::live(1, 0)));
        own.set_contacts(cut, &working, &[OTHER].into());
        own.set_own_count(cut, web, Count::live(1, 0));

        own.set_contacts(cut + RESTART_PATIENCE, &working, &[OTHER].into());
        assert!(!own.at(web)[&OTHER].has_movable_flows());
    }

    #[test]
    fn connections_wait_for_the_first_report_of_a_gateway_that_is_back() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let working = [(OTHER, Contact::Working)].into();
        let mut own = RemoteMembers::new(GatewayId(1), 1);
        own.on_report(Duration::ZERO, web, [(OTHER, Count::live(2, 0))].into());
        own.set_contacts(Duration::ZERO, &working, &[OTHER].into());
        own.on_report(Duration::ZERO, web, MembersByGateway::new());

        let back = TCP_PATIENCE / 2;
        own.set_contacts(back, &working, &BTreeSet::new());
        assert_eq!(own.at(web)[&OTHER], Count::only_silent(2));
        own.set_contacts(back + REPORT_TIME, &working, &BTreeSet::new());
        assert!(own.at(web).is_empty(), "its members have left meanwhile");
    }

    #[test]
    fn polls_fetch_all_counts_which_last_while_the_switch_answers() {
        let count = Count::live(50_000, 50_000).with_mean_weight(2.0).with_shedding(true);
        let mut own = RemoteMembers::new(GatewayId(1), 1);
        for (era, groups) in [(1, 100), (2, 30)] {
            let now = Duration::from_secs(era);
            let mut restarted = RemoteMembers::new(OTHER, era);
            (0..groups).for_each(|n| restarted.set_own_count(now, group(n), count));
            poll(&mut own, &restarted, now);
            assert!((0..100).all(|n| own.at(group(n)).get(&OTHER) == (n < groups).then_some(&count)));
        }

        let (week, failing) = (Duration::from_hours(7 * 24), [(OTHER, Contact::Failing)].into());
        own.set_contacts(week, &failing, &BTreeSet::new());
        assert_eq!(own.at(group(0))[&OTHER].live_backups(), 100_000);
        own.set_contacts(week + FORGET_AFTER, &failing, &[OTHER].into());
        assert!(own.at(group(0)).is_empty());
    }
}
