//! Anycast groups: members at this gateway join, renew their leases and leave.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_mechanisms::RateLimiter;

use super::flow_sweep::FlowSweep;
use super::idle_leases::IdleLeases;
use super::kept_flows::KeptFlows;
use super::member_checks::MemberChecking;
use super::membership::MemberNames;
use super::peer_exchange::PeerExchange;
use crate::actor::context::Context;
use crate::groups::{MemberState, MemberStatus, Members};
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
const FIRST_CHECKS: Duration = Duration::from_secs(6);
const CLOCK_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Mean time between two plans of changed members, and their burst. Each plan costs calls and a write at every gateway.
/// One for each member would delay renewals, whose members would fall silent and cause more plans.
const PLAN_SPACING: Duration = Duration::from_millis(50);
const PLAN_BURST: Duration = Duration::from_secs(2);

/// Anycast groups' members at this gateway. `listening` is the registrar's clock that stands still while no messages can
/// arrive.
#[derive(Debug, Default)]
pub(crate) struct AnycastGroups {
    members: Members,
    pub checks: MemberChecking,
    pub kept_flows: KeptFlows,
    idle_leases: IdleLeases,
    /// The subjects of the members' certificates.
    names: Arc<MemberNames>,
    /// The log index up to which `members` has the operators' settings.
    followed: Option<u64>,
    grants: MemberGrants,
    /// The log index up to which `members` has lost the members without a grant.
    grants_followed: Option<u64>,
    /// The end of [`FIRST_CHECKS`].
    restored_until: Duration,
    /// Earliest time for the next frame that fetches the switch's clock.
    next_clock_request: Duration,
    flows: Option<Arc<FlowCounts>>,
    /// The members that had moved at that count.
    moved: BTreeSet<(GroupAddress, SocketAddrV4)>,
    sweep: FlowSweep,
    log: ChangeLog,
    plans: RateLimiter,
    statistics: Statistics,
}

impl AnycastGroups {
    /// Adopts the entries that the switch had when this controller started.
    pub fn adopt<'a>(&mut self, listening: Duration, entries: impl Iterator<Item = &'a Entry>) {
        self.members.adopt_entries(listening, entries);
        self.restored_until = listening + FIRST_CHECKS;
        // A group may have been withdrawn from one of these members while no controller ran.
        self.grants = MemberGrants::default();
        self.grants_followed = None;
        // The first plan for the switch has to be complete.
        self.plans = RateLimiter::default();
    }

    pub fn remove(&mut self, group: GroupAddress, member: SocketAddrV4) {
        self.members.leave(group, member);
    }

    /// Limits the members that are known only from the switch to one lease, because any of them may have lost its trust.
    pub fn distrust_restored(&mut self) {
        self.members.distrust_restored();
    }

    /// Gives all members the usual lease, because this controller ends.
    pub fn end_idle_leases(&mut self, cx: &mut Context, registrar: &Registrar) {
        self.idle_leases.end_all();
        self.idle_leases.review(cx, registrar, &mut self.members, &mut self.checks);
    }

    /// Removes the moved members without flows. The first count after a move may lack their last new flows.
    fn remove_moved(&mut self, model: &Model) {
        let before = std::mem::take(&mut self.moved);
        if self.members.statuses().all(|(.., status)| status.state != MemberState::Moved) {
            return;
        }

        for listed in self.list(model).into_iter().filter(|listed| listed.status.state == MemberState::Moved) {
            let ListedMember { group, member, flows, .. } = listed;
            if before.contains(&(group, member)) && flows.is_some_and(|(flows, _)| flows.running == 0) {
                self.members.leave(group, member);
            } else {
                self.moved.insert((group, member));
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
        peers: &mut PeerExchange,
        now: Duration,
    ) -> Option<Duration> {
        cx.state.read(|r| self.follow_settings(r));
        cx.state.read(|r| self.follow_grants(r));
        self.restore_kept_flows(cx, registrar.listening_clock(now), peers, now);
        self.idle_leases.review(cx, registrar, &mut self.members, &mut self.checks);

        let due = self.members.tick(registrar.listening_clock(now));
        let due = due.and_then(|end| registrar.when_listening(end));
        let checks_due = self.checks.tick(cx, &mut self.members, now);
        self.report_events(cx, now);
        self.request_clock(cx, now);
        self.sweep.tick(cx);
        if self.statistics.due().is_some_and(|due| due <= now) {
            let members = cx.state.read(|r| self.list(r));
            self.statistics.update(now, &members, self.flows.as_deref());
        }
        let plan_due = self.plan_changes(cx, peers, now);
        self.kept_flows.tick(cx, peers.has_heard_all(now), now);
        let reports = self.log.due().into_iter().chain(self.statistics.due());
        due.into_iter().chain(plan_due).chain(reports).chain(checks_due).chain(self.kept_flows.deadline()).min()
    }

    /// Restores the members and gateways of the flows that a restarted switch has kept, once those are known.
    fn restore_kept_flows(&mut self, cx: &Context, listening: Duration, peers: &mut PeerExchange, now: Duration) {
        let Some(kept) = self.kept_flows.take_records(cx, now) else { return };
        self.adopt(listening, kept.members.iter());
        // The members' machines may have lost their grants meanwhile.
        cx.state.read(|r| self.follow_grants(r));
        peers.adopt(cx, kept.gateways.iter());
    }

    /// Plans the changes that are due. Returns the time of the next call.
    fn plan_changes(&mut self, cx: &mut Context, peers: &mut PeerExchange, now: Duration) -> Option<Duration> {
        let earliest = self.plans.available_at(PLAN_BURST);
        if now < earliest {
            return Some(earliest);
        }

        let changes = self.members.changes_due(now);
        if !changes.is_empty() {
            self.plans.spend(now, PLAN_SPACING);
            for (group, shares) in &changes {
                let flags = self.members.flags(*group);
                peers.report_member_count(now, *group, self.members.reported_count(*group, shares, &flags));
                cx.planner.set_member_flags(*group, flags);
            }
            cx.replan(|planner, model| planner.update_members(model, changes));
            cx.watch_selection_dirty = true;
        }
        self.members.next_change()
    }

    /// Sends a frame that the switch returns with its time, by which flows expire. Nothing else is punted at a single
    /// gateway whose members join by the API.
    fn request_clock(&mut self, cx: &mut Context, now: Duration) {
        let has_use = !self.members.groups().is_empty() || self.kept_flows.is_reading();
        let is_needed = cx.switch_clock.is_none() && has_use;
        if is_needed && now >= self.next_clock_request && cx.reconciler.is_fully_programmed() {
            self.next_clock_request = now + CLOCK_REQUEST_INTERVAL;
            cx.send_self_test(0);
        }
    }

    /// Figures for the metrics.
    pub fn statistics(&self) -> Arc<GroupStatistics> {
        self.statistics.latest()
    }

    /// Follows the operators' settings of members in the replicated state.
    fn follow_settings(&mut self, model: &Model) {
        let since = self.followed.replace(model.applied());
        if since == self.followed {
            return;
        }
        let groups: BTreeSet<GroupAddress> = match since.and_then(|since| model.changes_after(since)) {
            Some(changes) => {
                changes.iter().filter_map(|c| if let Change::Group(group) = c { Some(*group) } else { None }).collect()
            }
            None => {
                let groups = model.groups_with_member_settings().map(|(group, _)| group);
                groups.chain(self.members.groups_with_settings()).collect()
            }
        };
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
        if !self.grants.follow(model) {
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
            for change in changes.iter().filter(|change| change.now.is_none()) {
                if !self.is_member(change.group, change.member) {
                    self.checks.remove(change.group, change.member);
                    Arc::make_mut(&mut self.names).remove(&(change.group, change.member));
                }
            }
        }
        if let Some(omitted) = self.log.summary(now) {
            tracing::info!("{omitted} more changes of group members; `dmux watch` prints all");
        }
        for change in &changes {
            let (group, member) = (change.group, change.member);
            if !self.log.admits(now) {
                continue;
            }
            let group = cx.store.read(|r| Ipv6View(r).revealed(group));
            match change.now {
                Some(MemberState::Failing | MemberState::Silent | MemberState::Unreachable) => {
                    tracing::warn!(%group, %member, "member {change}")
                }
                _ => tracing::info!(%group, %member, "member {change}"),
            }
        }
        for change in changes {
            cx.hub.publish_member(change, || cx.store.read(|r| Ipv6View(r).revealed(change.group)));
        }
    }

    /// The members here, by group, with their flows.
    fn list(&self, model: &Model) -> Vec<ListedMember> {
        // Clients of other groups whose scopes lead to a group have flows to their own group's address.
        let mut scoped: BTreeMap<GroupAddress, BTreeSet<GroupAddress>> = BTreeMap::new();
        for (group, _, to) in Ipv6View(model).all_scopes() {
            scoped.entry(to).or_default().insert(group);
        }
        let listed = |(group, member, status): (GroupAddress, SocketAddrV4, MemberStatus)| {
            let flows = self.flows.as_ref().map(|counts| {
                let mut flows = MemberFlows::default();
                for end in status.share.ends(group, member).filter(|_| !status.is_closed) {
                    flows += counts.of(group, end);
                    scoped
                        .get(&group)
                        .into_iter()
                        .flatten()
                        .for_each(|clients_use| flows += counts.of(*clients_use, end));
                }
                (flows, counts.rate(flows))
            });
            ListedMember { group, member, status, flows }
        };
        self.members.statuses().map(listed).collect()
    }
}
