//! Requests about the members (backend servers) of anycast groups at this gateway.
//!
//! ```text
//!   the operator API ────── Membership ─────▶ on ─────────┬─▶ join ──▶ a lease, or a refusal
//!   a server's datagram ── MemberRequest ──▶ on_request ──┘
//! ```
//!
//! A join and a renewal are the same request. `listening` is the clock of the leases, which stands still while this
//! gateway can receive no messages.
//!
//! A server that has *moved* has joined at another gateway, and stays here only for its running flows. A *direct*
//! member gets its packets in a tunnel and answers clients itself (direct server return). A *grant* is a joined
//! machine's permission to serve a group. A *scope* redirects some clients of one group to the members of another.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use dmux_tables::internal::{GroupTable, Table};
use dmux_wire::control::RefusalCode;
use dmux_wire::failed_checks::FailedChecks;

use super::AnycastGroups;
use crate::actor::context::Context;
use crate::actor::groups::membership::{
    Departures, FlowTargets, JoinError, Membership, NO_GRANT, ONLY_DIRECT, wrong_gateway_text,
};
use crate::actor::inbox::answer;
use crate::groups::Share;
use crate::internal::Refused;
use crate::internal::members::{IDLE_LEASE, ServerReport};
use crate::internal::model::{GroupAddress, Refusal};
use crate::registration::MemberRequest;

impl AnycastGroups {
    /// Handles a request of the operator API.
    pub fn on(&mut self, cx: &Context, listening: Duration, request: Membership) {
        match request {
            Membership::Join { group, member, report, check, reply } => {
                answer(reply, self.join(cx, listening, group, member, report, check.as_deref()));
            }
            Membership::Leave { group, member, reply } => answer(reply, self.members.leave(group, member)),
            Membership::CloseFlows { group, member, reply } => {
                // The drain that allows this may have been applied only just now.
                cx.known_state.read(|model| self.follow_settings(model));
                answer(reply, self.members.close_flows(group, member));
            }

            Membership::ListMembers(reply) => answer(reply, cx.known_state.read(|model| self.list(model))),
            Membership::Names(reply) => answer(reply, self.names.clone()),
            Membership::Serving(reply) => answer(reply, flow_targets(cx)),
            Membership::Sample(query, reply) => {
                let members = self.sample(&query);
                let other_nodes = cx.known_state.read(|model| cx.planner.nodes_elsewhere(model, query.group));
                answer(reply, (members, other_nodes));
            }
            Membership::Planned(keys, reply) => {
                let entries = cx.planner.plan().table_entries();
                let planned = keys.iter().map(|key| entries.get(key).copied()).collect();
                answer(reply, (planned, cx.switch_clock));
            }

            // The tasks that read and clear the switch's flows.
            Membership::FlowClock(reply) => {
                let has_flows_to_count = cx.switch_keeps_flows && !self.members.groups().is_empty();
                answer(reply, if has_flows_to_count { cx.switch_clock } else { None });
            }
            Membership::Departures(reply) => answer(reply, self.departures(cx)),
            Membership::FlowsCounted(flows) => {
                self.flows = flows;
                self.statistics.mark_counted();
                cx.known_state.read(|model| self.remove_moved(model));
            }
            Membership::CanReadFlows(is_needed) => self.kept_flows.on_reader(is_needed),
            Membership::FlowsKept(flows) => self.kept_flows.on_flows(flows),
        }
    }

    /// `None` while the switch may still lack members that have not left, whose flows must not be cleared.
    fn departures(&self, cx: &Context) -> Option<Departures> {
        let is_settled = cx.switch_keeps_flows && self.kept_flows.may_refuse_packets(cx, cx.clock.mono());
        if !is_settled {
            return None;
        }
        let is_full = self.flows.as_ref().is_some_and(|flows| flows.tcp.is_full());
        Some(Departures { count: cx.planner.member_removals(), is_full, clock: cx.switch_clock? })
    }

    /// Carries out an authenticated server's request to join or leave. Returns its lease, which is zero if it is no
    /// member afterwards, and why the gateway's checks of it fail, if they do.
    pub fn on_request(
        &mut self,
        cx: &Context,
        listening: Duration,
        request: &MemberRequest,
    ) -> Result<(Duration, Option<FailedChecks>), Refused> {
        let &MemberRequest { group, member, leaves, .. } = request;
        let mut report = request.report();
        // The only member of a group gets a long (*idle*) lease.
        report.is_idle = self.idle_leases.is_entitled(cx, &self.members, &self.checks, request);
        self.idle_leases.note_lease(request, report.is_idle && !leaves);

        // A server that has moved to another gateway only stays for its flows, so this controller has to know those
        // first.
        let has_adopted_entries = !self.restored_until.is_zero();
        let knows_flows = has_adopted_entries && !self.kept_flows.is_reading();
        if report.has_moved && !knows_flows {
            return Err(Refused::busy());
        }
        let has_no_flows_here = report.has_moved && !(cx.switch_keeps_flows && self.is_member(group, member));
        if leaves || has_no_flows_here {
            self.members.leave(group, member);
            return Ok((Duration::ZERO, None));
        }

        let granted = self.join(cx, listening, group, member, report, request.check.as_deref()).map_err(to_refusal)?;
        let has_new_name = self.names.get(&(group, member)) != Some(&request.name);
        if has_new_name && self.is_member(group, member) {
            Arc::make_mut(&mut self.names).insert((group, member), request.name.clone());
        }
        Ok(granted)
    }

    /// Adds a member or renews its lease. Returns the lease, and why the gateway's checks of the member fail, if they
    /// do.
    /// `check` is the server's request for checks, with its question for UDP.
    fn join(
        &mut self,
        cx: &Context,
        listening: Duration,
        group: GroupAddress,
        member: SocketAddrV4,
        report: ServerReport,
        check: Option<&[u8]>,
    ) -> Result<(Duration, Option<FailedChecks>), JoinError> {
        self.admit(cx, group, member)?;

        // Direct server return needs packets with the group's own address. A program without policies rewrites the
        // destination for all members, and packets that a scope redirects here carry the address of another group.
        let local = cx.planner.local();
        let supports_policies = local.choices;
        let can_tunnel_to_gateways = local.proxies;
        let can_be_direct = supports_policies && !cx.known_state.read(|model| model.is_scope(group));
        let share = Share { direct: report.share.direct && can_be_direct, ..report.share };
        // Translating addresses needs a record of each flow.
        if !cx.switch_keeps_flows && !share.direct {
            return Err(JoinError::OnlyDirect);
        }

        cx.known_state.read(|model| self.follow_settings(model));
        let report = ServerReport { share, ..report };
        self.members.renew_with(listening, group, member, report).map_err(JoinError::TooMany)?;
        // The stored share may differ from the requested one: a fallback request, which a server sends while its direct
        // path fails, only renews the lease.
        let (share, flags) = self.members.get(group, member).unwrap_or((share, Default::default()));

        // Programs of the first releases do not punt the answers to checks.
        let can_check = can_tunnel_to_gateways || supports_policies;
        let check = if can_check { check } else { None };
        let fails_checks = self.checks.on_renewal(cx, group, member, share.direct, check);
        let failed_before_restart = flags.is_unreachable && check.is_some() && listening < self.restored_until;
        self.members.set_unreachable(group, member, fails_checks || failed_before_restart);
        self.checks.set_idle(cx.clock.mono(), group, member, report.is_idle);

        let lease = if report.is_idle { IDLE_LEASE.max(self.members.lease()) } else { self.members.lease() };
        Ok((lease, self.checks.failure(cx, group, member)))
    }

    /// Checks that this gateway serves the group, and that the server may join it.
    fn admit(&mut self, cx: &Context, group: GroupAddress, member: SocketAddrV4) -> Result<(), JoinError> {
        // Without table sizes, the program is unknown.
        if !cx.table_sizes.is_empty() && !cx.table_sizes.contains_key(&GroupTable::TABLE_ID) {
            return Err(JoinError::NoGroupsHere);
        }
        if cx.known_state.read(|model| model.group(group).is_none()) {
            return Err(JoinError::Refused(Refusal::NoSuchGroup));
        }
        cx.known_state.read(|model| self.follow_grants(model));
        if !self.grants.permits(*member.ip(), group) {
            return Err(JoinError::NoGrant);
        }
        cx.known_state.read(|model| match model.anycast_prefix(*group.address.ip()) {
            Some(prefix) if !prefix.is_served_by(cx.gateway()) => Err(JoinError::Elsewhere(prefix.registration)),
            _ => Ok(()),
        })
    }
}

/// The refusal in the answer to a server's datagram.
fn to_refusal(error: JoinError) -> Refused {
    match error {
        JoinError::TooMany(why) => Refused::new(RefusalCode::Limit, why.to_string()),
        JoinError::Elsewhere(registration) => Refused::new(RefusalCode::NoSuchGroup, wrong_gateway_text(registration)),
        JoinError::Refused(why) => Refused::new(RefusalCode::NoSuchGroup, why.to_string()),
        JoinError::NoGrant => Refused::new(RefusalCode::NoSuchGroup, NO_GRANT),
        JoinError::OnlyDirect => Refused::new(RefusalCode::NoSuchGroup, ONLY_DIRECT),
        JoinError::NoGroupsHere => {
            Refused::new(RefusalCode::NoSuchGroup, "this gateway's switch runs a program without anycast groups")
        }
    }
}

/// Where the new flows of each group with members go.
fn flow_targets(cx: &Context) -> BTreeMap<GroupAddress, FlowTargets> {
    let local = cx.planner.local();
    let groups: BTreeSet<_> = local.members.keys().chain(local.elsewhere.keys()).copied().collect();

    let mut targets = BTreeMap::new();
    cx.known_state.read(|model| {
        for group in groups {
            let counts = local.elsewhere.get(&group).into_iter().flat_map(BTreeMap::values);
            let elsewhere = counts.map(|count| count.total()).fold(0, u32::saturating_add);
            let gateways = cx.planner.serving(model, group);
            let proxy = cx.planner.proxy(model, group);
            targets.insert(group, FlowTargets { elsewhere, gateways, proxy });
        }
    });
    targets
}
