//! The members (backend servers) of anycast groups at this gateway. The actor calls it.
//!
//! The pure [`Members`] keeps their leases and states. This module feeds it, and passes its changes on:
//!
//! ```text
//!   joins and renewals (`requests`) ─┐               ┌─▶ the plan
//!   verdicts of the checks ──────────┼─▶ Members ────┼─▶ counts for other gateways
//!   operators' settings, grants ─────┘               └─▶ events, log lines, statistics
//! ```
//!
//! A member has *moved* when it has joined at another gateway; it stays here until its flows have ended. A *grant* is
//! the permission of a joined machine to serve a group.
//!
//! Leases run on the registrar's `listening` clock, which stands still while no messages can arrive. So an outage of
//! this gateway ends no lease.
//!
//! A member whose lease has run out is *silent*, and one that fails this gateway's checks is *unreachable*. To *plan* a
//! change is to put it into the entries that the switch should have. `count_exchange` tells the other gateways of this
//! cluster the numbers of members here.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::RateLimiter;

use super::count_exchange::CountExchange;
use super::flow_sweep::FlowSweep;
use super::idle_leases::IdleLeases;
use super::kept_flows::KeptFlows;
use super::member_checks::MemberChecking;
use super::membership::MemberNames;
use crate::actor::clock::earliest;
use crate::actor::context::Context;
use crate::groups::{MemberChange, MemberState, MemberStatus, Members};
use crate::internal::Ipv6View;
use crate::internal::census::{FlowCounts, MemberFlows};
use crate::internal::change_log::ChangeLog;
use crate::internal::machines::MemberGrants;
use crate::internal::messages::MemberQuery;
use crate::internal::model::{Change, GroupAddress, Model};
use crate::internal::plan::Entry;
use crate::internal::statistics::{GroupStatistics, ListedMember, Statistics};
use crate::random::random_u64;
use crate::registration::Registrar;

/// Time after a restart in which members stay unreachable as they were, because the new checks have no result yet.
const TIME_FOR_FIRST_CHECKS: Duration = Duration::from_secs(6);
/// Interval of the frames that fetch the switch's clock while it is unknown.
const CLOCK_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// Changed members are planned once in `PLAN_SPACING` on average; a token bucket of `PLAN_BURST` allows bursts. Each
/// plan costs calls and a write at every gateway. A plan for each single change would delay renewals, whose members
/// would fall silent and cause yet more plans.
const PLAN_SPACING: Duration = Duration::from_millis(50);
const PLAN_BURST: Duration = Duration::from_secs(2);

/// The members at this gateway, and the helpers that work on them.
#[derive(Debug, Default)]
pub(crate) struct AnycastGroups {
    members: Members,
    pub checks: MemberChecking,
    pub kept_flows: KeptFlows,
    idle_leases: IdleLeases,
    /// The subjects of the members' certificates.
    names: Arc<MemberNames>,
    /// The log index up to which `members` has the operators' settings.
    settings_followed: Option<u64>,
    grants: MemberGrants,
    /// The log index up to which `members` has lost the members without a grant.
    grants_followed: Option<u64>,
    /// The end of [`TIME_FOR_FIRST_CHECKS`]; zero until the switch's entries are adopted.
    restored_until: Duration,
    /// Earliest time for the next frame that fetches the switch's clock.
    next_clock_request: Duration,
    /// The last count of the switch's flows; `None` if the switch does not show them.
    flows: Option<Arc<FlowCounts>>,
    /// The members that had moved at that count.
    moved_at_last_count: BTreeSet<(GroupAddress, SocketAddrV4)>,
    sweep: FlowSweep,
    /// Limits the log lines about members.
    log: ChangeLog,
    /// Limits how often changed members are planned.
    plan_limiter: RateLimiter,
    statistics: Statistics,
}

impl AnycastGroups {
    /// Adopts the entries that the switch had when this controller started.
    pub fn adopt<'a>(&mut self, listening: Duration, entries: impl Iterator<Item = &'a Entry>) {
        self.members.adopt_entries(listening, entries);
        self.restored_until = listening + TIME_FOR_FIRST_CHECKS;
        // A group may have been withdrawn from one of these members while no controller ran.
        self.grants = MemberGrants::default();
        self.grants_followed = None;
        // The first plan for the switch has to be complete.
        self.plan_limiter = RateLimiter::default();
    }

    /// Removes a member whose certificate is no longer trusted.
    pub fn remove(&mut self, group: GroupAddress, member: SocketAddrV4) {
        self.members.leave(group, member);
    }

    /// Called when a key or a CA is revoked. The members that were restored from the switch's entries have shown no
    /// certificate to this process, so they stay for only one lease unless they renew.
    pub fn distrust_restored(&mut self) {
        self.members.distrust_restored();
    }

    /// Gives all members the usual lease, because this controller ends.
    pub fn end_idle_leases(&mut self, cx: &mut Context, registrar: &Registrar) {
        self.idle_leases.end_all();
        self.idle_leases.review(cx, registrar, &mut self.members, &mut self.checks);
    }

    /// Removes the moved members that have no flows left. That takes two counts of the flows, because the first count
    /// after a move may lack the member's newest flows.
    fn remove_moved(&mut self, model: &Model) {
        let moved_at_last_count = std::mem::take(&mut self.moved_at_last_count);
        let has_moved_members = self.members.statuses().any(|(.., status)| status.state == MemberState::Moved);
        if !has_moved_members {
            return;
        }

        for listed in self.list(model).into_iter().filter(|listed| listed.status.state == MemberState::Moved) {
            let ListedMember { group, member, flows, .. } = listed;
            let has_no_flows = flows.is_some_and(|(flows, _)| flows.running == 0);
            if has_no_flows && moved_at_last_count.contains(&(group, member)) {
                self.members.leave(group, member);
            } else {
                self.moved_at_last_count.insert((group, member));
            }
        }
    }

    fn is_member(&self, group: GroupAddress, server: SocketAddrV4) -> bool {
        self.members.groups().get(&group).is_some_and(|shares| shares.contains_key(&server))
    }

    /// Whether a member that may get flows fails its own checks or the gateway's.
    pub fn has_failing(&self, group: GroupAddress) -> bool {
        self.members.flags(group).values().any(|flags| !flags.is_closed && (flags.is_failing || flags.is_unreachable))
    }

    /// A random sample of the members here.
    pub fn sample(&self, MemberQuery { group, count, exclude }: &MemberQuery) -> Vec<SocketAddrV4> {
        self.members.sample(*group, *count, exclude, random_u64())
    }

    /// Removes silent members, plans the changes, and reports them to other gateways. Returns the time of the next
    /// call.
    pub fn tick(
        &mut self,
        cx: &mut Context,
        registrar: &Registrar,
        count_exchange: &mut CountExchange,
        now: Duration,
    ) -> Option<Duration> {
        cx.known_state.read(|model| self.follow_settings(model));
        cx.known_state.read(|model| self.follow_grants(model));
        self.restore_kept_flows(cx, registrar.listening_clock(now), count_exchange, now);
        self.idle_leases.review(cx, registrar, &mut self.members, &mut self.checks);

        let next_expiry = self.members.tick(registrar.listening_clock(now));
        let expiry_due = next_expiry.and_then(|expiry| registrar.when_listening(expiry));
        let checks_due = self.checks.tick(cx, &mut self.members, now);
        self.report_events(cx, now);

        self.request_clock(cx, now);
        self.sweep.tick(cx);
        if self.statistics.due().is_some_and(|due| due <= now) {
            let members = cx.known_state.read(|model| self.list(model));
            self.statistics.update(now, &members, self.flows.as_deref());
        }

        let plan_due = self.plan_changes(cx, count_exchange, now);
        self.kept_flows.tick(cx, count_exchange.has_heard_all(now), now);
        earliest([expiry_due, checks_due, plan_due, self.log.due(), self.statistics.due(), self.kept_flows.deadline()])
    }

    /// Restores the members and gateways of the flows that a restarted switch has kept, once those are known.
    fn restore_kept_flows(
        &mut self,
        cx: &Context,
        listening: Duration,
        count_exchange: &mut CountExchange,
        now: Duration,
    ) {
        let Some(kept) = self.kept_flows.take_records(cx, now) else { return };
        self.adopt(listening, kept.members.iter());
        // The members' machines may have lost their grants meanwhile.
        cx.known_state.read(|model| self.follow_grants(model));
        count_exchange.adopt_from_flows(cx, &kept.gateways);
    }

    /// Plans the changes that are due. Returns the time of the next call.
    fn plan_changes(
        &mut self,
        cx: &mut Context,
        count_exchange: &mut CountExchange,
        now: Duration,
    ) -> Option<Duration> {
        let allowed_at = self.plan_limiter.available_at(PLAN_BURST);
        if now < allowed_at {
            return Some(allowed_at);
        }

        let changes = self.members.changes_due(now);
        if !changes.is_empty() {
            self.plan_limiter.spend(now, PLAN_SPACING);
            for (group, shares) in &changes {
                let flags = self.members.flags(*group);
                count_exchange.report_member_count(now, *group, self.members.reported_count(*group, shares, &flags));
                cx.planner.set_member_flags(*group, flags);
            }
            cx.replan(|planner, model| planner.update_members(model, changes));
            cx.watch_selection_dirty = true;
        }
        self.members.next_change()
    }

    /// Sends a frame that the switch returns with its time, which is needed to tell which flows have expired. Any frame
    /// from the switch has that time, but none arrives at a single gateway whose members join by the API.
    fn request_clock(&mut self, cx: &mut Context, now: Duration) {
        let has_use = !self.members.groups().is_empty() || self.kept_flows.is_reading();
        let is_needed = cx.switch_clock.is_none() && has_use;
        if is_needed && now >= self.next_clock_request && cx.reconciler.is_fully_programmed() {
            self.next_clock_request = now + CLOCK_REQUEST_INTERVAL;
            // Only the time stamp of the returned frame matters, so any nonce will do.
            cx.send_self_test(0);
        }
    }

    /// Figures for the metrics.
    pub fn statistics(&self) -> Arc<GroupStatistics> {
        self.statistics.latest()
    }

    /// Follows the operators' settings of members in the replicated state.
    fn follow_settings(&mut self, model: &Model) {
        let since = self.settings_followed;
        if since == Some(model.applied()) {
            return;
        }
        self.settings_followed = Some(model.applied());

        let mut groups = BTreeSet::new();
        if let Some(changes) = since.and_then(|since| model.changes_after(since)) {
            for change in changes {
                if let Change::Group(group) = change {
                    groups.insert(group);
                }
            }
        } else {
            // The journal does not reach back that far, so any group that has or had settings may have changed.
            groups.extend(model.groups_with_member_settings().map(|(group, _)| group));
            groups.extend(self.members.groups_with_settings());
        }

        for group in groups {
            self.members.set_settings(group, model.member_settings(group).clone());
        }
    }

    /// Follows the grants of joined machines, and removes the members whose machines lack the grant of their group.
    fn follow_grants(&mut self, model: &Model) {
        if self.grants_followed == Some(model.applied()) {
            return;
        }
        self.grants_followed = Some(model.applied());
        let have_grants_changed = self.grants.follow(model);
        if !have_grants_changed {
            return;
        }

        let mut without_grant = Vec::new();
        for (group, member, _) in self.members.statuses() {
            if !self.grants.permits(*member.ip(), group) {
                without_grant.push((group, member));
            }
        }
        for (group, member) in without_grant {
            let shown = Ipv6View(model).revealed(group);
            tracing::info!(group = %shown, %member, "the member's machine has no grant for the group");
            self.members.leave(group, member);
        }
    }

    /// Publishes and logs the members that have joined, left or changed their state.
    fn report_events(&mut self, cx: &Context, now: Duration) {
        let changes = self.members.take_events();
        if !changes.is_empty() {
            self.statistics.mark_changed();
        }
        for change in &changes {
            // A member that has left may have joined again since.
            let is_gone = change.now.is_none() && !self.is_member(change.group, change.member);
            if is_gone {
                self.checks.remove(change.group, change.member);
                Arc::make_mut(&mut self.names).remove(&(change.group, change.member));
            }
        }

        if let Some(omitted) = self.log.summary(now) {
            tracing::info!("{omitted} more changes of group members; `dmux watch` prints all");
        }
        for change in &changes {
            if self.log.admits(now) {
                log_change(cx, change);
            }
        }

        for change in changes {
            cx.events.publish_member(change, || cx.store.read(|replica| Ipv6View(replica).revealed(change.group)));
        }
    }

    /// The members here, by group, with their flows.
    fn list(&self, model: &Model) -> Vec<ListedMember> {
        // A scope sends some clients of one group to the members of another. Their flows have the first group's
        // address.
        let mut redirected_from: BTreeMap<GroupAddress, BTreeSet<GroupAddress>> = BTreeMap::new();
        for (from, _, to) in Ipv6View(model).all_scopes() {
            redirected_from.entry(to).or_default().insert(from);
        }

        let mut listed = Vec::new();
        for (group, member, status) in self.members.statuses() {
            let flows = self.flows.as_ref().map(|counts| {
                let flows = flows_of(counts, group, member, &status, redirected_from.get(&group));
                (flows, counts.rate(flows))
            });
            listed.push(ListedMember { group, member, status, flows });
        }
        listed
    }
}

/// The flows of a member, with those of the groups that redirect clients to its group.
fn flows_of(
    counts: &FlowCounts,
    group: GroupAddress,
    member: SocketAddrV4,
    status: &MemberStatus,
    redirected_from: Option<&BTreeSet<GroupAddress>>,
) -> MemberFlows {
    let mut flows = MemberFlows::default();
    // An operator has ended the flows of a closed member.
    if status.is_closed {
        return flows;
    }
    // An end is an address and port by which the switch knows the member.
    for end in status.share.ends(group, member) {
        flows += counts.of(group, end);
        for other_group in redirected_from.into_iter().flatten() {
            flows += counts.of(*other_group, end);
        }
    }
    flows
}

fn log_change(cx: &Context, change: &MemberChange) {
    // The group's address as users know it, which may be its IPv6 address.
    let group = cx.store.read(|replica| Ipv6View(replica).revealed(change.group));
    let member = change.member;
    match change.now {
        Some(MemberState::Failing | MemberState::Silent | MemberState::Unreachable) => {
            tracing::warn!(%group, %member, "member {change}");
        }
        _ => tracing::info!(%group, %member, "member {change}"),
    }
}
