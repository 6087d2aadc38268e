//! Checks of the members (backend servers of anycast groups) that this gateway's clients reach through other gateways.
//! `count_exchange` calls it in each run of the actor.
//!
//! Usually the other gateway's controller checks its members and reports them. When that controller is *silent* (it
//! answers neither calls nor polls), its switch may still forward, so this gateway has to find out by itself.
//!
//! Three kinds of packets go through the tunnel to another gateway, as those of clients do:
//!
//! | packet | purpose | answered by |
//! | --- | --- | --- |
//! | check | whether a TCP group works there; if not, its clients go elsewhere | a member |
//! | query | whether a gateway with a silent controller has members of a group that lacks live ones | its switch |
//! | tunnel check | whether the tunnel delivers at all, for `dmux status` | its switch or controller |

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Bound;
use std::time::Duration;

use dmux_wire::GatewayId;

use super::tunnel_checks;
use crate::actor::context::Context;
use crate::internal::members::RemoteMembers;
use crate::internal::model::{GroupAddress, Transport};
use crate::internal::path_checks::frames::{self, CheckReply};
use crate::internal::path_checks::tunnels::{Encapsulation, Tunnel, TunnelChecks};
use crate::internal::path_checks::{CheckPolicy, Outbound, PathChecks, Suspicion};
use crate::random::random_u64;
use crate::selection::LocalState;

/// Routine checks are rare, because the other gateway checks its members. They find broken tunnels and dropped answers.
const POLICY: CheckPolicy =
    CheckPolicy { routine: Duration::from_secs(10), routine_spacing: Duration::from_millis(10), must_answer: true };
/// Interval between selections of targets, between checks through a gateway with a silent controller, and between
/// queries.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum checked pairs of a group and a gateway: those that the routine reaches in a minute.
const MAX_TARGETS: usize = 6_000;
/// Maximum queries in a round.
const MAX_QUERIES: usize = 200;

/// The state of the checks, the queries and the tunnel checks.
#[derive(Debug)]
pub(crate) struct GatewayChecking {
    /// The checks, for each pair of a group and another gateway.
    pub checks: PathChecks<(GroupAddress, GatewayId)>,
    pub tunnels: TunnelChecks,
    next_round: Duration,
    /// The position at which the next round continues in the list of all queries.
    next_query: usize,
    /// The secret that answers to queries repeat.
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
    pub fn on_reply(
        &mut self,
        cx: &Context,
        remote_members: &mut RemoteMembers,
        now: Duration,
        reply: CheckReply<'_>,
    ) -> bool {
        match reply {
            CheckReply::Accepted(nonce) => {
                let is_answer = self.checks.on_answer(now, nonce);
                // An answered check proves the tunnel, too.
                if is_answer && let Some((_, to)) = self.checks.owner_of(nonce) {
                    self.tunnels.on_delivered(now, Tunnel { to, carries: Encapsulation::Ipv4 });
                }
                is_answer
            }
            CheckReply::Reset(nonce) => {
                let Some(target) = self.checks.with_nonce(nonce) else { return false };
                self.checks.on_refusal(now, target);
                true
            }
            CheckReply::HasMember { gateway: address, group, nonce } if nonce == self.nonce => {
                if let Some(gateway) = gateway_at(cx, address) {
                    remote_members.on_member_found(group, gateway);
                }
                true
            }
            // The check of an IPv4 tunnel is a query with another nonce.
            CheckReply::HasMember { nonce, .. } => self.tunnels.on_answer(now, nonce),
            _ => false,
        }
    }

    /// Sends the checks and queries that are due. Returns when to call again.
    pub fn tick(
        &mut self,
        cx: &mut Context,
        remote_members: &RemoteMembers,
        has_controller: impl Fn(GatewayId) -> bool,
        now: Duration,
    ) -> Option<Duration> {
        // The switch passes answers to the controller only when it has all planned entries.
        if !cx.reconciler.is_fully_programmed() {
            return None;
        }
        if now >= self.next_round {
            self.next_round = now + ROUND_INTERVAL;
            self.select_targets(cx, remote_members, now);
            self.send_queries(cx, remote_members);
            self.check_tunnels(cx, has_controller, now);
        }

        let (due, next) = self.checks.tick(now);
        for frame in due {
            match frame {
                Outbound::Check((group, gateway), nonce) => send_check(cx, group, gateway, nonce),
                Outbound::SelfTest(nonce) => cx.send_self_test(nonce),
            }
        }
        next
    }

    /// Chooses the pairs of a group and a gateway that are checked. Those of a gateway whose controller has fallen
    /// silent are checked at once, because it no longer reports the failures of its members.
    fn select_targets(&mut self, cx: &Context, remote_members: &RemoteMembers, now: Duration) {
        let local = cx.planner.local();
        let has_members = |&(group, gateway): &(GroupAddress, GatewayId)| {
            local.elsewhere.get(&group).is_some_and(|gateways| gateways.contains_key(&gateway))
        };
        // Failed targets have no clients, and are checked for their return.
        let failed = self.checks.failed().iter().copied().filter(has_members);
        // UDP groups are not checked, because only a member's own gateway knows a payload that the member answers.
        let gateways_by_group = cx.planner.proxies_by_group();
        let in_use = gateways_by_group.filter(|(group, _)| group.transport == Transport::Tcp);
        let targets: BTreeSet<_> = failed.chain(in_use).take(MAX_TARGETS).collect();

        let unused: Vec<_> = self.checks.targets().filter(|target| !targets.contains(target)).collect();
        for target in &unused {
            self.checks.remove(target);
        }
        for (group, gateway) in targets {
            self.checks.add(now + POLICY.routine, (group, gateway));
            let has_missed_polls = remote_members.is_in_doubt(now, gateway);
            if has_missed_polls {
                self.checks.suspect(now, (group, gateway), Suspicion::Silence);
            }
        }
    }

    /// Sends one round of tunnel checks. A missing answer is *excused*, and does not count against the tunnel, if it
    /// has another known cause.
    fn check_tunnels(&mut self, cx: &mut Context, has_controller: impl Fn(GatewayId) -> bool, now: Duration) {
        let is_excused = |Tunnel { to, carries }| {
            // Only a controller answers the check of an IPv6 tunnel.
            let lacks_controller = carries == Encapsulation::Ipv6 && !has_controller(to);
            lacks_controller || cx.is_switch_overloaded || cx.planner.local().unreachable.contains(&to)
        };
        for check in self.tunnels.round(now, &tunnel_checks::checkable(cx), is_excused) {
            tunnel_checks::send(cx, check);
        }
    }

    /// Asks the switches of gateways with silent controllers for members of the groups that have no live one.
    fn send_queries(&mut self, cx: &mut Context, remote_members: &RemoteMembers) {
        let local = cx.planner.local();
        let with_silent_controller = remote_members.unchecked();
        let reachable = with_silent_controller.filter(|gateway| !local.unreachable.contains(gateway));
        let tunnels: Vec<_> = reachable.filter_map(|gateway| tunnel_to(cx, gateway)).collect();
        if tunnels.is_empty() {
            return;
        }

        let queries: Vec<_> = cx.known_state.read(|model| {
            let groups = model.groups_from(Bound::Unbounded).map(|group| group.address);
            let unserved = groups.filter(|group| !has_live_member(local, group));
            let all = unserved.flat_map(|group| tunnels.iter().map(move |ends| (*ends, group)));
            all.skip(self.next_query).take(MAX_QUERIES).collect()
        });
        // A short round has reached the end of the list, so the next one starts over.
        self.next_query = if queries.len() == MAX_QUERIES { self.next_query + MAX_QUERIES } else { 0 };

        for (ends, group) in queries {
            if let Ok(query) = frames::query(ends, group, self.nonce) {
                cx.send(&query);
            }
        }
    }
}

/// Whether a group has a member that is not silent, here or at a reachable gateway.
fn has_live_member(local: &LocalState, group: &GroupAddress) -> bool {
    // A silent member has stopped renewing its lease. A gateway counts its silent members only if it has no others.
    let mut here = local.members.get(group).into_iter().flatten();
    let mut elsewhere = local.elsewhere.get(group).into_iter().flatten();
    here.any(|(_, share)| !share.silent)
        || elsewhere.any(|(gateway, count)| count.silent() == 0 && !local.unreachable.contains(gateway))
}

/// Sends a SYN to a group through the tunnel to another gateway.
fn send_check(cx: &mut Context, group: GroupAddress, gateway: GatewayId, nonce: u32) {
    let from = cx.planner.local().check_source(cx.config.gateway.address);
    let Some(ends) = tunnel_to(cx, gateway) else { return };
    let Ok(frames) = frames::through_gateway(ends, from, group.address, nonce) else { return };
    for frame in &frames {
        cx.send(frame);
    }
}

fn gateway_at(cx: &Context, address: Ipv4Addr) -> Option<GatewayId> {
    cx.known_state.read(|model| model.gateways().find(|gateway| gateway.unicast == address).map(|gateway| gateway.id))
}

/// The addresses of this gateway and of another one.
fn tunnel_to(cx: &Context, gateway: GatewayId) -> Option<[Ipv4Addr; 2]> {
    cx.known_state.read(|model| Some([cx.config.gateway.address, model.gateway(gateway)?.unicast]))
}
