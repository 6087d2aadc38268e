//! This controller's own observations. They go into the plan (the entries that the switch should have) without waiting
//! for the cluster, so that a failover needs no quorum. The actor calls `tick` in each run of its loop.
//!
//! ```text
//!   probes ───────▶ distances, unreachable gateways ─┐
//!   registrar ────▶ silent routers ──────────────────┤
//!   checks ───────▶ routers that do not answer ──────┼─▶ LocalState ──if it has changed──▶ the plan
//!   the replica ──▶ suppressed and draining routers ─┤
//!   the switch ───▶ path MTUs, links, next hops ─────┘
//! ```
//!
//! A router is *suppressed* for a while after it has failed too often. A *draining* router keeps its present clients:
//! the switch notes them during a *learning phase*, after which new clients go elsewhere.
//!
//! | word | of | meaning |
//! | --- | --- | --- |
//! | unreachable | a gateway | its switch answers no probes |
//! | silent | a router of this gateway | its keepalives have stopped |
//! | unheard | a router of this gateway | it has sent no keepalive since an outage of this gateway |
//! | dead | any router | the verdict of [`dead_routers`] from keepalives and checks: it gets no clients |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;

use super::clock::earliest;
use super::cluster::probing::GatewayProbing;
use super::context::Context;
use super::groups::count_exchange::CountExchange;
use super::routers::checks::RouterChecking;
use crate::agent_hop::agent_port;
use crate::arp_icmp::PathMtus;
use crate::events;
use crate::internal::NOT_EXPIRED;
use crate::internal::model::{Model, RegistrationKey};
use crate::registration::Registrar;
use crate::selection::LocalState;
use crate::site::ArpEntry;

/// Collects the observations of all subsystems.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// Path MTUs from ICMP errors.
    pub path_mtus: PathMtus,
    /// Ports of the site without a link.
    pub ports_down: BTreeSet<u16>,
    /// ARP entries of the next hops with an address, by name.
    pub next_hops: BTreeMap<String, ArpEntry>,
    draining: DrainingRouters,
    /// The version of the prober's results that the plan includes.
    prober_version: u64,
}

impl Observations {
    /// Plans changed observations. Returns the time at which one changes without an input: a suppressed router is
    /// reused, the learning phase of a draining one ends, or a path MTU expires.
    pub fn tick(
        &mut self,
        cx: &mut Context,
        registrar: &mut Registrar,
        probing: &GatewayProbing,
        checks: &RouterChecking,
        count_exchange: &mut CountExchange,
        now: Duration,
    ) -> Option<Duration> {
        // The observations are made in a copy, which is then compared with those that the plan has.
        let by_coordinates = probing.mapper.is_active();
        let mut local = LocalState { dead: BTreeMap::new(), by_coordinates, ..cx.planner.local().clone() };
        self.observe_gateways(cx, &mut local, registrar, probing);
        let mtu_due = self.observe_site(cx, &mut local, now);

        let unix_ms = cx.clock.unix_ms();
        let mut router_due = None;
        let replanned = cx.known_state.read(|model| {
            router_due = self.observe_routers(&mut local, model, now, unix_ms);
            local.dead = dead_routers(model, registrar, checks, local.gateway, unix_ms);
            if local == *cx.planner.local() {
                return None;
            }
            cx.events.publish(events::observation_events(cx.planner.local(), &local));
            let has_subscribers = cx.events.has_subscribers();
            let choices_before = if has_subscribers { Some(events::choices(cx.planner.selection())) } else { None };
            Some((cx.planner.observe(model, local), choices_before))
        });

        if let Some((delta, choices_before)) = replanned {
            cx.reconciler.on_plan_change(&delta);
            cx.mark_selection_changed();
            count_exchange.sync(cx, now);
            cx.publish_choices(choices_before);
        }
        earliest([router_due, mtu_due])
    }

    /// Copies the path MTUs, links and next hops into `local`, and logs changed links. Returns when a path MTU expires.
    fn observe_site(&mut self, cx: &Context, local: &mut LocalState, now: Duration) -> Option<Duration> {
        let (path_mtus, mtu_expiry) = self.path_mtus.current(now);
        local.path_mtus = path_mtus;

        for port in self.ports_down.symmetric_difference(&local.ports_down) {
            // The agent's port has no link at each start, because the agent starts after the controller.
            if Some(*port) == agent_port(&cx.config.site) {
                continue;
            }
            if self.ports_down.contains(port) {
                tracing::warn!(port, "a port has no link");
            } else {
                tracing::info!(port, "a port has its link again");
            }
        }
        local.ports_down.clone_from(&self.ports_down);
        local.next_hops.clone_from(&self.next_hops);
        mtu_expiry
    }

    /// Copies new results of the probes into `local`, and passes them to the registrar.
    fn observe_gateways(
        &mut self,
        cx: &Context,
        local: &mut LocalState,
        registrar: &mut Registrar,
        probing: &GatewayProbing,
    ) {
        if self.prober_version == probing.prober.version() {
            return;
        }
        self.prober_version = probing.prober.version();

        let view = probing.prober.view();
        local.rtts = view.iter().filter_map(|(&id, probed)| Some((id, probed.distance?))).collect();
        let unreachable: BTreeSet<_> = view.iter().filter(|(_, probed)| !probed.reachable).map(|(&id, _)| id).collect();
        for gateway in unreachable.symmetric_difference(&local.unreachable) {
            tracing::info!(%gateway, answers = !unreachable.contains(gateway), "gateway");
        }

        // If no other gateway of this cluster answers, the fault is probably here, and not at the silent routers.
        let of_cluster: Vec<_> =
            cx.store.read(|replica| view.keys().filter(|id| replica.foreign_gateway(**id).is_none()).collect());
        let is_cut_off = !of_cluster.is_empty() && of_cluster.iter().all(|id| unreachable.contains(id));
        registrar.set_cut_off(is_cut_off);
        registrar.set_unreachable(unreachable.clone());
        registrar.set_distances(local.rtts.clone());
        local.unreachable = unreachable;
    }

    /// Sets the suppressed routers, and the draining ones after their learning phase. Returns when either changes by
    /// time alone.
    fn observe_routers(
        &mut self,
        local: &mut LocalState,
        model: &Model,
        now: Duration,
        unix_ms: u64,
    ) -> Option<Duration> {
        let suppressed: Vec<_> = model.suppressed(unix_ms).collect();
        let reuse_at = suppressed.first().map(|(_, reuse_at)| *reuse_at);
        let reuse = reuse_at.map(|at| now + Duration::from_millis(at.saturating_sub(unix_ms)));
        local.dampened = suppressed.into_iter().map(|(key, _)| key).collect();

        let learning_phase = Duration::from_millis(model.config().draining.learn_ms.into());
        let draining = model.draining().map(|drains| drains.registration.key);
        let (past_learning_phase, next_phase_end) = self.draining.update(now, learning_phase, draining);
        local.learned = past_learning_phase;
        earliest([reuse, next_phase_end])
    }
}

/// The routers that get no clients, each with the sequence number of the registration that has died. A later
/// registration is alive again. [`NOT_EXPIRED`] marks a router that is dead only by this gateway's observation,
/// whatever its registration.
fn dead_routers(
    model: &Model,
    registrar: &Registrar,
    checks: &RouterChecking,
    own: GatewayId,
    unix_ms: u64,
) -> BTreeMap<RegistrationKey, u64> {
    let registration = |key: &RegistrationKey| model.registration(key).map(|known| &known.registration);
    let mut dead = BTreeMap::new();

    // Routers that answer no round of checks. One of this gateway counts only if it has sent nothing since an outage.
    for router in checks.rounds.failed().iter().filter_map(registration) {
        if router.gateway != own {
            dead.insert(router.key, router.sequence);
        } else if registrar.is_unheard(&router.key) {
            dead.insert(router.key, NOT_EXPIRED);
        }
    }

    // This gateway's routers whose keepalives have stopped. One that answers checks has moved to another gateway, and
    // the cluster could not record that.
    for router in registrar.silent().iter().filter_map(registration) {
        let has_valid_certificate = router.not_after > unix_ms / 1000;
        let has_moved = checks.rounds.answering().contains(&router.key) && has_valid_certificate;
        if !has_moved {
            let may_only_be_slow = registrar.is_suspect(&router.key);
            dead.insert(router.key, if may_only_be_slow { NOT_EXPIRED } else { router.sequence });
        }
    }

    // Routers that answer neither their clients nor the quick series of checks which that has started.
    for key in checks.series.failed() {
        dead.entry(*key).or_insert(NOT_EXPIRED);
    }
    dead
}

/// Draining routers, and when this controller learned that they drain.
#[derive(Debug, Default)]
struct DrainingRouters(BTreeMap<RegistrationKey, Duration>);

impl DrainingRouters {
    /// Replaces the draining routers. Returns those whose learning phase has ended, and the end of the next learning
    /// phase.
    fn update(
        &mut self,
        now: Duration,
        learning_phase: Duration,
        draining: impl Iterator<Item = RegistrationKey>,
    ) -> (BTreeSet<RegistrationKey>, Option<Duration>) {
        let known = std::mem::take(&mut self.0);
        self.0 = draining.map(|key| (key, known.get(&key).copied().unwrap_or(now))).collect();
        let end = |since: &Duration| since.saturating_add(learning_phase);
        let learned = self.0.iter().filter(|(_, since)| end(since) <= now).map(|(key, _)| *key).collect();
        (learned, self.0.values().map(end).filter(|end| *end > now).min())
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use dmux_wire::ProtocolId;

    use super::*;

    #[test]
    fn a_learning_phase_starts_when_a_router_begins_to_drain_and_again_after_it_has_stopped() {
        let [a, b] = [1, 2].map(|host| RegistrationKey {
            protocol: ProtocolId(7),
            router: SocketAddrV4::new([192, 0, 2, host].into(), 4000),
        });
        let (second, phase) = (Duration::from_secs, Duration::from_secs(10));
        let mut routers = DrainingRouters::default();
        assert_eq!(routers.update(second(1), phase, [a].into_iter()), ([].into(), Some(second(11))));
        assert_eq!(routers.update(second(5), phase, [a, b].into_iter()), ([].into(), Some(second(11))));
        assert_eq!(routers.update(second(11), phase, [a, b].into_iter()), ([a].into(), Some(second(15))));
        assert_eq!(routers.update(second(12), phase, [b].into_iter()), ([].into(), Some(second(15))));
        assert_eq!(routers.update(second(15), phase, [a, b].into_iter()), ([b].into(), Some(second(25))));
    }
}
