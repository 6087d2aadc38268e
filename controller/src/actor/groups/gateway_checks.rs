//! Checks of groups through other gateways, on the path of clients; and queries to the switches of silent controllers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Bound;
use std::time::Duration;

use dmux_controller_core::internal::members::RemoteMembers;
use dmux_controller_core::internal::path_checks::frames::{self, CheckReply};
use dmux_controller_core::internal::path_checks::tunnels::{Encapsulation, Tunnel, TunnelChecks};
use dmux_controller_core::internal::path_checks::{CheckPolicy, Outbound, PathChecks, Suspicion};
use dmux_wire::GatewayId;

use super::tunnel_checks;
use crate::actor::context::Context;
use crate::internal::model::{GroupAddress, Transport};
use crate::random::random_u64;

/// Routine checks are rare, because the other gateway checks its members. They find broken tunnels and dropped answers.
const POLICY: CheckPolicy =
    CheckPolicy { routine: Duration::from_secs(10), routine_spacing: Duration::from_millis(10), must_answer: true };
/// Interval between selections of targets, between checks through a gateway with a silent controller, and between queries.
const ROUND: Duration = Duration::from_secs(1);
/// Maximum checked pairs of a group and a gateway: those that the routine reaches in a minute.
const MAX_TARGETS: usize = 6_000;
/// Maximum queries in a round.
const MAX_QUERIES: usize = 200;

#[derive(Debug)]
pub(crate) struct GatewayChecking {
    pub checks: PathChecks<(GroupAddress, GatewayId)>,
    pub tunnels: TunnelChecks,
    next_round: Duration,
    /// The number of the next query among all, and the secret that answers repeat.
    next_query: usize,
    nonce: u32,
}

impl GatewayChecking {
    pub fn new() -> Self {
        let seed = random_u64();
        Self {
            checks: PathChecks::new(POLICY, seed),
            tunnels: TunnelChecks::new(!seed),
            next_round: Duration::ZERO,
            next_query: 0,
            nonce: random_u64() as u32,
        }
    }

    /// Returns whether the reply belongs to these checks or queries.
    pub fn on_reply(&mut self, cx: &Context, remote: &mut RemoteMembers, now: Duration, reply: CheckReply<'_>) -> bool {
        match reply {
            CheckReply::Accepted(nonce) => {
                let is_answer = self.checks.on_answer(now, nonce);
                if is_answer && let Some((_, to)) = self.checks.owner_of(nonce) {
                    self.tunnels.on_delivered(now, Tunnel { to, carries: Encapsulation::Ipv4 });
                }
                return is_answer;
            }
            CheckReply::Reset(nonce) if let Some(key) = self.checks.with_nonce(nonce) => {
                self.checks.on_refusal(now, key)
            }
            CheckReply::HasMember { gateway, group, nonce } if nonce == self.nonce => {
                let at = cx
                    .state
                    .read(|model| model.gateways().find(|known| known.unicast == gateway).map(|known| known.id));
                at.into_iter().for_each(|at| remote.on_member_found(group, at));
            }
            CheckReply::HasMember { nonce, .. } => return self.tunnels.on_answer(now, nonce),
            _ => return false,
        }
        true
    }

    /// Sends the checks and queries that are due. Returns when to call again.
    pub fn tick(
        &mut self,
        cx: &mut Context,
        remote: &RemoteMembers,
        has_controller: impl Fn(GatewayId) -> bool,
        now: Duration,
    ) -> Option<Duration> {
        // Answers need the plan's entries.
        if !cx.reconciler.is_fully_programmed() {
            return None;
        }
        if now >= self.next_round {
            self.next_round = now + ROUND;
            self.select_targets(cx, remote, now);
            self.send_queries(cx, remote);
            self.check_tunnels(cx, has_controller, now);
        }

        let (due, next) = self.checks.tick(now);
        for frame in due {
            match frame {
                Outbound::Check((group, gateway), nonce) => {
                    let from = cx.planner.local().check_source(cx.config.gateway.address);
                    let check = tunnel_to(cx, gateway)
                        .and_then(|ends| frames::through_gateway(ends, from, group.address, nonce).ok());
                    check.iter().flatten().for_each(|frame| cx.send(frame));
                }
                Outbound::SelfTest(nonce) => cx.send_self_test(nonce),
            }
        }
        next
    }

    fn select_targets(&mut self, cx: &Context, remote: &RemoteMembers, now: Duration) {
        let local = cx.planner.local();
        // Failed ones have no clients, and are checked for their return.
        let failed = self.checks.failed().iter().copied();
        let failed =
            failed.filter(|(group, gateway)| local.elsewhere.get(group).is_some_and(|at| at.contains_key(gateway)));
        // Only its own gateway knows a question that a UDP member answers.
        let in_use = cx.planner.proxies_by_group().filter(|(group, _)| group.transport == Transport::Tcp);
        let targets: BTreeSet<_> = failed.chain(in_use).take(MAX_TARGETS).collect();

        let unused: Vec<_> = self.checks.targets().filter(|key| !targets.contains(key)).collect();
        unused.iter().for_each(|key| self.checks.remove(key));
        for key @ (_, gateway) in targets {
            self.checks.add(now + POLICY.routine, key);
            if remote.is_in_doubt(now, gateway) {
                self.checks.suspect(now, key, Suspicion::Silence);
            }
        }
    }

    fn check_tunnels(&mut self, cx: &mut Context, has_controller: impl Fn(GatewayId) -> bool, now: Duration) {
        let is_excused = |Tunnel { to, carries }| {
            let lacks_controller = carries == Encapsulation::Ipv6 && !has_controller(to);
            lacks_controller || cx.is_switch_overloaded || cx.planner.local().unreachable.contains(&to)
        };
        for check in self.tunnels.round(now, &tunnel_checks::checkable(cx), is_excused) {
            tunnel_checks::send(cx, check);
        }
    }

    /// Looks for members of the groups that have no live one.
    fn send_queries(&mut self, cx: &mut Context, remote: &RemoteMembers) {
        let local = cx.planner.local();
        let reachable = remote.unchecked().filter(|gateway| !local.unreachable.contains(gateway));
        let tunnels: Vec<_> = reachable.filter_map(|gateway| tunnel_to(cx, gateway)).collect();
        if tunnels.is_empty() {
            return;
        }

        let is_unserved = |group: &GroupAddress| {
            local.members.get(group).into_iter().flatten().all(|(_, share)| share.silent)
                && local
                    .elsewhere
                    .get(group)
                    .into_iter()
                    .flatten()
                    .all(|(at, count)| count.silent() > 0 || local.unreachable.contains(at))
        };
        let queries: Vec<_> = cx.state.read(|model| {
            let groups = model.groups_from(Bound::Unbounded).map(|group| group.address).filter(is_unserved);
            let all = groups.flat_map(|group| tunnels.iter().map(move |ends| (*ends, group)));
            all.skip(self.next_query).take(MAX_QUERIES).collect()
        });
        self.next_query = if queries.len() == MAX_QUERIES { self.next_query + MAX_QUERIES } else { 0 };
        queries
            .into_iter()
            .flat_map(|(ends, group)| frames::query(ends, group, self.nonce))
            .for_each(|query| cx.send(&query));
    }
}

/// The addresses of this gateway and of another one.
fn tunnel_to(cx: &Context, gateway: GatewayId) -> Option<[Ipv4Addr; 2]> {
    cx.state.read(|model| Some([cx.config.gateway.address, model.gateway(gateway)?.unicast]))
}
