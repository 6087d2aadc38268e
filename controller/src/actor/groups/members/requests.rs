//! Requests about members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::internal::{GroupTable, Table};
use dmux_wire::control::RefusalCode;
use dmux_wire::failed_checks::FailedChecks;

use crate::actor::context::Context;
use crate::actor::groups::membership::{
    Departures, FlowTargets, JoinError, Membership, NO_GRANT, ONLY_DIRECT, wrong_gateway_text,
};
use crate::groups::Share;
use crate::internal::Refused;
use crate::internal::members::{IDLE_LEASE, ServerReport};
use crate::internal::model::{GroupAddress, Refusal};
use crate::registration::MemberRequest;

use super::AnycastGroups;

impl AnycastGroups {
    /// Handles a request of the operator API.
    pub fn on(&mut self, cx: &Context, listening: Duration, request: Membership) {
        // The receivers may have been dropped.
        match request {
            Membership::Join { group, member, report, check, reply } => {
                let _ = reply.send(self.join(cx, listening, (group, member), report, check.as_deref()));
            }
            Membership::Leave { group, member, reply } => {
                let _ = reply.send(self.members.leave(group, member));
            }
            Membership::CloseFlows { group, member, reply } => {
                cx.state.read(|r| self.follow_settings(r));
                let _ = reply.send(self.members.close_flows(group, member));
            }
            Membership::ListMembers(reply) => {
                let _ = reply.send(cx.state.read(|r| self.list(r)));
            }
            Membership::Names(reply) => {
                let _ = reply.send(self.names.clone());
            }
            Membership::FlowClock(reply) => {
                let _ = reply.send(cx.switch_clock.filter(|_| cx.has_flows && !self.members.groups().is_empty()));
            }
            Membership::Departures(reply) => {
                let is_settled = cx.has_flows && self.kept_flows.may_refuse_packets(cx, cx.clock.mono());
                let clock = cx.switch_clock.filter(|_| is_settled);
                let is_full = self.flows.as_ref().is_some_and(|flows| flows.tcp.is_full());
                let _ =
                    reply.send(clock.map(|clock| Departures { count: cx.planner.member_removals(), is_full, clock }));
            }
            Membership::FlowsCounted(flows) => {
                self.flows = flows;
                self.statistics.mark_counted();
                cx.state.read(|r| self.remove_moved(r));
            }
            Membership::CanReadFlows(is_needed) => self.kept_flows.on_reader(is_needed),
            Membership::FlowsKept(flows) => self.kept_flows.on_flows(flows),
            Membership::Planned(keys, reply) => {
                let entries = cx.planner.plan().table_entries();
                let planned = keys.iter().map(|key| entries.get(key).copied()).collect();
                let _ = reply.send((planned, cx.switch_clock));
            }
            Membership::Sample(query, reply) => {
                let members = self.sample(&query);
                let others = cx.state.read(|r| cx.planner.nodes_elsewhere(r, query.group));
                let _ = reply.send((members, others));
            }
            Membership::Serving(reply) => {
                let _ = reply.send(flow_targets(cx));
            }
        }
    }

    /// Carries out an authenticated server's request to join or leave.
    pub fn on_request(
        &mut self,
        cx: &Context,
        listening: Duration,
        request: &MemberRequest,
    ) -> Result<(Duration, Option<FailedChecks>), Refused> {
        let &MemberRequest { group, member, leaves, .. } = request;
        let mut report = request.report();
        report.is_idle = self.idle_leases.is_entitled(cx, &self.members, &self.checks, request);
        self.idle_leases.note(request, report.is_idle && !leaves);

        // A server that has moved only stays for its flows, so this controller has to know those first.
        if report.has_moved && (self.restored_until.is_zero() || self.kept_flows.is_reading()) {
            return Err(Refused::busy());
        }
        let has_no_flows_here = report.has_moved && !(cx.has_flows && self.is_member(group, member));
        if leaves || has_no_flows_here {
            self.members.leave(group, member);
            return Ok((Duration::ZERO, None));
        }

        let check = request.check.as_deref();
        let joined = self.join(cx, listening, (group, member), report, check);
        if joined.is_ok() && self.is_member(group, member) && self.names.get(&(group, member)) != Some(&request.name) {
            Arc::make_mut(&mut self.names).insert((group, member), request.name.clone());
        }
        joined.map_err(|why| match why {
            JoinError::TooMany(why) => Refused::new(RefusalCode::Limit, why.to_string()),
            JoinError::Elsewhere(registration) => {
                Refused::new(RefusalCode::NoSuchGroup, wrong_gateway_text(registration))
            }
            JoinError::Refused(why) => Refused::new(RefusalCode::NoSuchGroup, why.to_string()),
            JoinError::NoGrant => Refused::new(RefusalCode::NoSuchGroup, NO_GRANT),
            JoinError::OnlyDirect => Refused::new(RefusalCode::NoSuchGroup, ONLY_DIRECT),
            JoinError::NoGroupsHere => {
                Refused::new(RefusalCode::NoSuchGroup, "this gateway's switch runs a program without anycast groups")
            }
        })
    }

    fn join(
        &mut self,
        cx: &Context,
        listening: Duration,
        (group, member): (GroupAddress, SocketAddrV4),
        report: ServerReport,
        check: Option<&[u8]>,
    ) -> Result<(Duration, Option<FailedChecks>), JoinError> {
        // Without table sizes, the program is unknown.
        if !cx.sizes.is_empty() && !cx.sizes.contains_key(&GroupTable::TABLE_ID) {
            return Err(JoinError::NoGroupsHere);
        }
        if cx.state.read(|r| r.group(group).is_none()) {
            return Err(JoinError::Refused(Refusal::NoSuchGroup));
        }
        cx.state.read(|r| self.follow_grants(r));
        if !self.grants.permits(*member.ip(), group) {
            return Err(JoinError::NoGrant);
        }
        let (elsewhere, is_scope) = cx.state.read(|r| {
            let prefix = r.anycast_prefix(*group.address.ip()).filter(|prefix| !prefix.is_served_by(cx.gateway()));
            (prefix.map(|prefix| prefix.registration), r.is_scope(group))
        });
        if let Some(registration) = elsewhere {
            return Err(JoinError::Elsewhere(registration));
        }
        // No DSR with a program of an older release, because it rewrites the destination for all members, nor for
        // packets that are redirected from another group, because they carry that group's address.
        let share = Share { direct: report.share.direct && cx.planner.local().choices && !is_scope, ..report.share };
        if !cx.has_flows && !share.direct {
            return Err(JoinError::OnlyDirect);
        }
        cx.state.read(|r| self.follow_settings(r));
        self.members
            .renew_with(listening, group, member, ServerReport { share, ..report })
            .map_err(JoinError::TooMany)?;
        // A standby request leaves the member as it was.
        let (share, flags) = self.members.get(group, member).unwrap_or((share, Default::default()));
        // Programs of the first releases do not get the punt entry for the answers.
        let check = check.filter(|_| cx.planner.local().proxies || cx.planner.local().choices);
        let is_unreachable = self.checks.on_renewal(cx, (group, member), share.direct, check);
        let was_unreachable = flags.is_unreachable && check.is_some() && listening < self.restored_until;
        self.members.set_unreachable(group, member, is_unreachable || was_unreachable);
        self.checks.set_idle(cx.clock.mono(), group, member, report.is_idle);

        let lease = if report.is_idle { IDLE_LEASE.max(self.members.lease()) } else { self.members.lease() };
        Ok((lease, self.checks.failure(cx, group, member)))
    }
}

fn flow_targets(cx: &Context) -> BTreeMap<GroupAddress, FlowTargets> {
    let local = cx.planner.local();
    let groups: BTreeSet<_> = local.members.keys().chain(local.elsewhere.keys()).copied().collect();
    cx.state.read(|r| {
        let serving = groups.into_iter().map(|group| {
            let elsewhere = local.elsewhere.get(&group).into_iter().flat_map(BTreeMap::values);
            let elsewhere = elsewhere.map(|count| count.total());
            let elsewhere = elsewhere.fold(0, u32::saturating_add);
            let (gateways, proxy) = (cx.planner.serving(r, group), cx.planner.proxy(r, group));
            (group, FlowTargets { elsewhere, gateways, proxy })
        });
        serving.collect()
    })
}
