//! The members of anycast groups at this gateway, with their leases and the operators' settings.
//!
//! ```text
//!  joins and renewals, checks, settings ──▶ Members ──┬─ changes_due ──▶ the plan, and other gateways
//!  the switch's entries, after a restart ──▶          └─ take_events ──▶ the log
//! ```
//!
//! A *member* is a backend server, which renews a *lease* to stay. Each has a `Renewal` with what its server has
//! reported. When its lease ends it becomes *silent*, and gets no new flows. After a grace time it is removed. Its
//! [`Share`], its parameters for load balancing, follows from the renewal and the settings. The *plan* turns the shares
//! into entries of the switch.
//!
//! Leases grow with the number of members, to bound the rate of renewals. A group's only member may get a long *idle
//! lease*. Members are not replicated: after a restart they are *restored* from the switch's entries.

mod renewal;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_tables::internal::AnyEntry;
use dmux_wire::internal::INNER_PREFIX;
use dmux_wire::splitmix::mix;
use thiserror::Error;

use self::renewal::{IDLE_RENEWAL, Renewal, TCP_GRACE};
use super::member_state::{IDLE_LEASE, ServerReport};
use super::records::{self, FlagsByMember, MemberFlags};
use super::{
    Count, LEASE, MAX_MEMBERS, MAX_SAMPLED_MEMBERS, MemberChange, MemberStatus, SHORTEST_LEASE, Share, Shares,
};
use crate::model::{GroupAddress, MemberSettings};

/// The lease is this time for each member of the gateway, and at least [`SHORTEST_LEASE`]. That limits all members
/// together to 2,000 renewals a second, at four renewals in a lease.
const LEASE_PER_MEMBER: Duration = Duration::from_millis(2);
/// After a late renewal, the gateway waits as if it had this many times as many members. At a gateway that has fallen
/// behind, each member would otherwise fall silent and return in every lease, and the work for these changes would keep
/// the gateway behind.
const LATE_FACTOR: usize = 3;
/// Minimum time between two updates of a group's plan, for each of its members, so that large groups leave time for
/// other work.
pub(super) const UPDATE_PAUSE_PER_MEMBER: Duration = Duration::from_micros(10);

/// The limit [`MAX_MEMBERS`] is reached.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the gateway has {MAX_MEMBERS} members of groups already; join at another one")]
pub struct TooManyMembers;

/// Operators' settings of a group's members.
type Settings = BTreeMap<SocketAddrV4, MemberSettings>;

/// The lease at a gateway with this number of members.
fn lease_of(members: usize) -> Duration {
    SHORTEST_LEASE.max(LEASE_PER_MEMBER.saturating_mul(u32::try_from(members).unwrap_or(u32::MAX)))
}

/// An upper bound of the time for which a member stays after its last renewal, which was answered with this lease.
pub(crate) fn longest_stay(lease: Duration) -> Duration {
    let extended_lease = lease * LATE_FACTOR as u32;
    extended_lease + TCP_GRACE
}

/// The members of all groups at this gateway.
#[derive(Debug, Default)]
pub struct Members {
    /// The shares for the plan.
    groups: BTreeMap<GroupAddress, Shares>,
    /// What each member's server has reported last, and the member's state.
    renewals: BTreeMap<(GroupAddress, SocketAddrV4), Renewal>,
    settings: BTreeMap<GroupAddress, Settings>,
    /// Time at which each member becomes silent, or a silent one is removed.
    deadlines: BTreeMap<(GroupAddress, SocketAddrV4), Duration>,
    by_deadline: BTreeSet<(Duration, GroupAddress, SocketAddrV4)>,
    /// The groups whose shares or flags the caller has not taken yet.
    changed: BTreeSet<GroupAddress>,
    /// The earliest time for the next update of each group.
    next_updates: BTreeMap<GroupAddress, Duration>,
    /// Changes of states since the last [`Self::take_events`].
    events: Vec<MemberChange>,
    /// Set by [`Self::distrust_restored`]. It stays set, because the members may be restored only afterwards.
    distrusts_restored: bool,
}

impl Members {
    /// Adds a member, or renews its lease.
    pub fn join(
        &mut self,
        now: Duration,
        group: GroupAddress,
        member: SocketAddrV4,
        share: Share,
    ) -> Result<(), TooManyMembers> {
        self.renew(now, group, member, share, false)
    }

    /// Adds a member, or renews its lease, with the result of the server's health checks. While they fail, it keeps its
    /// flows, and gets new ones only if the group has no other members.
    pub fn renew(
        &mut self,
        now: Duration,
        group: GroupAddress,
        member: SocketAddrV4,
        share: Share,
        is_failing: bool,
    ) -> Result<(), TooManyMembers> {
        self.renew_with(now, group, member, ServerReport { is_failing, ..ServerReport::healthy(share) })
    }

    /// The same with all that a server reports.
    #[doc(hidden)]
    pub fn renew_with(
        &mut self,
        now: Duration,
        group: GroupAddress,
        member: SocketAddrV4,
        report: ServerReport,
    ) -> Result<(), TooManyMembers> {
        let key = (group, member);
        if self.deadlines.len() >= MAX_MEMBERS && !self.deadlines.contains_key(&key) {
            return Err(TooManyMembers);
        }

        let is_late = self.renewals.get(&key).is_some_and(|renewal| now >= renewal.lease_end);
        let lease = self.lease();
        // After a late renewal, the gateway waits longer than the lease that it tells the server.
        let time_until_silent = if is_late { lease_of(self.deadlines.len() * LATE_FACTOR) } else { lease };
        let minimum_lease = if report.is_idle { IDLE_LEASE } else { Duration::ZERO };

        let is_drained = self.settings_of(group, member).draining;
        let renewal = self.renewals.entry(key).or_insert_with(|| Renewal::new(report.share, MemberFlags::default()));
        let had_movable_flows = renewal.has_movable_flows();
        renewal.update(report, group.transport);
        if renewal.has_movable_flows() != had_movable_flows {
            self.changed.insert(group);
        }

        renewal.lease_end = now + lease.max(minimum_lease);
        renewal.idle_removal = if report.is_idle { Some(now + renewal.idle_stay(group.transport)) } else { None };
        renewal.first_renewal_due = None;
        // An operator's closing of flows lasts only while the member is drained. The draining may have ended while
        // the controller was away.
        renewal.flags.is_closed &= is_drained;

        self.set_deadline(group, member, now + time_until_silent.max(minimum_lease));
        self.update_share(group, member);
        Ok(())
    }

    /// Replaces a member's idle lease by the usual one, from now on.
    #[doc(hidden)]
    pub fn shorten_lease(&mut self, now: Duration, group: GroupAddress, member: SocketAddrV4) {
        let end = now + self.lease();
        if let Some(renewal) = self.renewals.get_mut(&(group, member))
            && end < renewal.lease_end
        {
            renewal.lease_end = end;
            self.set_deadline(group, member, end);
        }
    }

    /// Sets whether the gateway's checks of a member fail. Then it gets new flows only if the group has no other
    /// members.
    #[doc(hidden)]
    pub fn set_unreachable(&mut self, group: GroupAddress, member: SocketAddrV4, is_unreachable: bool) {
        if let Some(renewal) = self.renewals.get_mut(&(group, member)) {
            renewal.flags.is_unreachable = is_unreachable;
            self.update_share(group, member);
        }
    }

    /// Ends the flows of a drained member, until its draining ends. Returns whether there is such a member.
    #[doc(hidden)]
    pub fn close_flows(&mut self, group: GroupAddress, member: SocketAddrV4) -> bool {
        let is_drained = self.settings_of(group, member).draining;
        if !is_drained {
            return false;
        }
        let Some(renewal) = self.renewals.get_mut(&(group, member)) else { return false };
        renewal.flags.is_closed = true;
        self.update_share(group, member);
        true
    }

    /// The share that a member has requested, and its flags.
    #[doc(hidden)]
    pub fn get(&self, group: GroupAddress, member: SocketAddrV4) -> Option<(Share, MemberFlags)> {
        self.renewals.get(&(group, member)).map(|renewal| (renewal.share, renewal.planned_flags))
    }

    /// Whether this is the group's only member here, and it serves.
    #[doc(hidden)]
    pub fn serves_alone(&self, group: GroupAddress, member: SocketAddrV4) -> bool {
        let Some(shares) = self.groups.get(&group) else { return false };
        shares.len() == 1 && shares.get(&member).is_some_and(|share| !share.silent)
    }

    /// The flags of a group's members, for the plan.
    #[doc(hidden)]
    pub fn flags(&self, group: GroupAddress) -> FlagsByMember {
        let lowest_address = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);
        let renewals = self.renewals.range((group, lowest_address)..).take_while(|((of, _), _)| *of == group);
        let flags = renewals.map(|((_, member), renewal)| (*member, renewal.planned_flags));
        flags.filter(|(_, flags)| *flags != MemberFlags::default()).collect()
    }

    /// The count of a group's members that other gateways receive.
    #[doc(hidden)]
    pub fn reported_count(&self, group: GroupAddress, shares: &Shares, flags: &FlagsByMember) -> Count {
        let count = records::reported_count(shares, flags);
        let is_movable =
            |member: &SocketAddrV4| self.renewals.get(&(group, *member)).is_some_and(Renewal::has_movable_flows);
        // For silent members the flag means that flows move at once, and `records` has decided that.
        let is_all_silent = count.silent() > 0;
        if !is_all_silent && shares.keys().all(is_movable) { count.with_movable_flows(true) } else { count }
    }

    /// The lease of a new or renewed member. With four renewals in a lease, a single lost datagram removes no member.
    pub fn lease(&self) -> Duration {
        lease_of(self.deadlines.len())
    }

    /// Limits each member that is restored from the switch, now or later, to its first lease unless it renews. The
    /// switch does not record keys, so after a revocation any of these members may be the revoked one.
    #[doc(hidden)]
    pub fn distrust_restored(&mut self) {
        if self.distrusts_restored {
            return;
        }
        self.distrusts_restored = true;
        for ((group, member), end) in self.deadlines.clone() {
            self.set_deadline(group, member, end);
        }
    }

    /// Sets the time at which a member becomes silent or, if it is silent, is removed.
    fn set_deadline(&mut self, group: GroupAddress, member: SocketAddrV4, mut end: Duration) {
        let key = (group, member);
        if self.distrusts_restored
            && let Some(limit) = self.renewals.get(&key).and_then(|renewal| renewal.first_renewal_due)
        {
            end = end.min(limit);
        }

        if let Some(before) = self.deadlines.insert(key, end) {
            self.by_deadline.remove(&(before, group, member));
        }
        self.by_deadline.insert((end, group, member));
    }

    fn settings_of(&self, group: GroupAddress, member: SocketAddrV4) -> MemberSettings {
        self.settings.get(&group).and_then(|members| members.get(&member)).copied().unwrap_or_default()
    }

    /// Derives a member's state, flags and share anew, after a change of its renewal or its settings.
    fn update_share(&mut self, group: GroupAddress, member: SocketAddrV4) {
        let settings = self.settings_of(group, member);
        let Some(renewal) = self.renewals.get_mut(&(group, member)) else { return };
        let share = renewal.share(settings);

        let state = Some(renewal.state(settings));
        if renewal.state != state {
            self.events.push(MemberChange { group, member, before: renewal.state, now: state });
            renewal.state = state;
        }

        let flags = renewal.flags(settings);
        let flags_before = std::mem::replace(&mut renewal.planned_flags, flags);
        let share_before = self.groups.entry(group).or_default().insert(member, share);
        if share_before != Some(share) || flags_before != flags {
            self.changed.insert(group);
        }
    }

    /// Removes a member at its request. Returns whether it existed.
    pub fn leave(&mut self, group: GroupAddress, member: SocketAddrV4) -> bool {
        let Some(end) = self.deadlines.remove(&(group, member)) else { return false };
        self.by_deadline.remove(&(end, group, member));
        if let Some(Renewal { state: before, .. }) = self.renewals.remove(&(group, member)) {
            self.events.push(MemberChange { group, member, before, now: None });
        }
        if let Some(members) = self.groups.get_mut(&group) {
            members.remove(&member);
            if members.is_empty() {
                self.groups.remove(&group);
            }
        }
        self.changed.insert(group);
        true
    }

    /// Replaces the operators' settings of a group's members.
    pub fn set_settings(&mut self, group: GroupAddress, settings: BTreeMap<SocketAddrV4, MemberSettings>) {
        let affected: BTreeSet<_> = settings.keys().copied().collect();
        let before =
            if settings.is_empty() { self.settings.remove(&group) } else { self.settings.insert(group, settings) };
        for member in affected.into_iter().chain(before.into_iter().flat_map(BTreeMap::into_keys)) {
            let is_drained = self.settings_of(group, member).draining;
            if let Some(renewal) = self.renewals.get_mut(&(group, member)) {
                renewal.flags.is_closed &= is_drained;
            }
            self.update_share(group, member);
        }
    }

    /// The groups whose members have settings.
    pub fn groups_with_settings(&self) -> impl Iterator<Item = GroupAddress> {
        self.settings.keys().copied()
    }

    /// Marks members as silent or removes them when their time has passed. Returns the time of the next call.
    pub fn tick(&mut self, now: Duration) -> Option<Duration> {
        while let Some(&(end, group, member)) = self.by_deadline.first() {
            if end > now {
                return Some(end);
            }
            match self.renewals.get_mut(&(group, member)) {
                Some(renewal) if !renewal.flags.is_silent => {
                    renewal.flags.is_silent = true;
                    let removal = renewal.idle_removal.unwrap_or(end + renewal.grace(group.transport));
                    self.set_deadline(group, member, removal);
                    self.update_share(group, member);
                }
                _ => {
                    self.leave(group, member);
                }
            }
        }
        None
    }

    /// Restores the members from a switch's entries, so that a restart of the controller changes none of them.
    pub fn adopt_entries<'a>(&mut self, now: Duration, held: impl Iterator<Item = &'a AnyEntry>) {
        let earlier_events = self.events.len();
        let held = records::read(held);
        // Many members have long leases, and renew them rarely.
        let total = held.values().map(|held| held.members.len()).sum();
        let lease = lease_of(total).max(LEASE);

        for (group, held) in held {
            let is_alone = held.members.len() == 1;
            for (member, (share, flags)) in held.members {
                if let Some(renewal) = self.renewals.get_mut(&(group, member)) {
                    // The server's renewal was faster than the reading of the switch.
                    renewal.merge_restored(share, flags);
                } else if self.deadlines.len() < MAX_MEMBERS {
                    // Only a machine that has joined by a tunnel (`INNER_PREFIX`), and that is its group's only member,
                    // can have had an idle lease.
                    let may_be_idle = is_alone && INNER_PREFIX.contains(*member.ip());
                    self.restore(now, (group, member), Renewal::new(share, flags), lease, may_be_idle);
                } else {
                    continue;
                }
                self.update_share(group, member);
            }
        }

        // The first plan for the switch has to be complete, and so do the first reports to other gateways.
        self.next_updates.clear();
        // These members have joined before this controller started, so they are not logged.
        self.events.truncate(earlier_events);
    }

    /// Adds a member that is known only from the switch. `lease` is the longest usual lease that it may have had.
    fn restore(
        &mut self,
        now: Duration,
        (group, member): (GroupAddress, SocketAddrV4),
        mut renewal: Renewal,
        lease: Duration,
        may_be_idle: bool,
    ) {
        let renews_within = if may_be_idle { lease.max(IDLE_RENEWAL + SHORTEST_LEASE) } else { lease };
        renewal.first_renewal_due = Some(now + renews_within);
        self.renewals.insert((group, member), renewal);

        let wait = if renewal.flags.is_silent {
            let grace = renewal.grace(group.transport);
            if may_be_idle { grace.max(renews_within) } else { grace }
        } else if renewal.flags.is_stopping {
            SHORTEST_LEASE
        } else {
            renews_within
        };
        self.set_deadline(group, member, now + wait);
    }

    /// The groups with members here.
    pub fn groups(&self) -> &BTreeMap<GroupAddress, Shares> {
        &self.groups
    }

    /// The members with their states, by group.
    pub fn statuses(&self) -> impl Iterator<Item = (GroupAddress, SocketAddrV4, MemberStatus)> {
        self.renewals.iter().map(|(&(group, member), renewal)| {
            let settings = self.settings_of(group, member);
            let share = Share { silent: renewal.flags.is_silent, ..renewal.share(settings) };
            let is_closed = renewal.planned_flags.is_closed;
            let status =
                MemberStatus { share, state: renewal.state(settings), is_drained: settings.draining, is_closed };
            (group, member, status)
        })
    }

    /// Up to `count` members of a group that are not silent and not in `exclude`. `seed` varies the selection.
    pub fn sample(
        &self,
        group: GroupAddress,
        count: usize,
        exclude: &BTreeSet<SocketAddrV4>,
        seed: u64,
    ) -> Vec<SocketAddrV4> {
        // The members with the lowest hashes are a random sample.
        let mut ranked = Vec::new();
        for (&member, share) in self.groups.get(&group).into_iter().flatten() {
            if !share.silent && !exclude.contains(&member) {
                let address = (u64::from(member.ip().to_bits()) << 16) | u64::from(member.port());
                ranked.push((mix(seed ^ address), member));
            }
        }

        let count = count.min(MAX_SAMPLED_MEMBERS);
        if ranked.len() > count && count > 0 {
            ranked.select_nth_unstable(count - 1);
        }
        ranked.into_iter().take(count).map(|(_, member)| member).collect()
    }

    /// The members that have joined, left or changed their state since the last call.
    pub fn take_events(&mut self) -> Vec<MemberChange> {
        std::mem::take(&mut self.events)
    }

    /// The groups with changed members since the last call, and these members.
    pub fn take_changes(&mut self) -> BTreeMap<GroupAddress, Shares> {
        self.next_updates.clear();
        // Without pauses, all groups are due. The pauses that this call sets are dropped, too.
        let changes = self.changes_due(Duration::ZERO);
        self.next_updates.clear();
        changes
    }

    /// As [`take_changes`](Self::take_changes), but leaves out the groups that were returned too recently. The larger a
    /// group, the longer its interval.
    pub fn changes_due(&mut self, now: Duration) -> BTreeMap<GroupAddress, Shares> {
        let mut changes = BTreeMap::new();
        for group in std::mem::take(&mut self.changed) {
            if self.next_updates.get(&group).is_some_and(|earliest| now < *earliest) {
                self.changed.insert(group);
                continue;
            }

            let shares = self.groups.get(&group).cloned().unwrap_or_default();
            if shares.is_empty() {
                self.next_updates.remove(&group);
            } else {
                let members = u32::try_from(shares.len()).unwrap_or(u32::MAX);
                self.next_updates.insert(group, now.saturating_add(UPDATE_PAUSE_PER_MEMBER * members));
            }
            changes.insert(group, shares);
        }
        changes
    }

    /// The time at which [`changes_due`](Self::changes_due) returns a group that it has left out.
    pub fn next_change(&self) -> Option<Duration> {
        self.changed.iter().filter_map(|group| self.next_updates.get(group)).min().copied()
    }
}
