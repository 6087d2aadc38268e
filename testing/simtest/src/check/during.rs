//! Invariants that must hold at every moment of a run, whatever the faults. A `Run` calls [`Checks::during`] regularly.
//!
//! - All controllers (*nodes*) of a cluster apply the same states, and only one writes a switch in each *epoch*. An
//!   epoch is a term of control over one switch, which the cluster grants.
//! - The routers that a gateway listens to, and its *plan* (the entries that it wants in its switch), follow from the
//!   state that it knows.
//! - Clients are answered, anycast groups are served, endpoints' metalinks work, and `dmux status` says so.
//! - Only routers that *flap*, which is to come and go by their own fault, get penalties. A router with a high penalty
//!   is *suppressed*: it gets no clients.
//! - A router's acknowledged registration is not lost.
//!
//! A gateway *knows* its replica of the cluster's state, and *provisional* registrations, which it has accepted without
//! a quorum. The gateway at which a router has registered *owns* the registration, and must *expire* it when the
//! router's keepalives end. The *actor* is the task that has all of a controller's state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_controller::model::{Destination, Level, Registration, RegistrationKey, RouterIndex};
use dmux_controller::registration::{APPLY_GRACE, MAX_ROUTER_PAUSE};
use dmux_controller::runtime::Replicated;
use dmux_controller::selection::LocalState;
use dmux_raft_store::Store;
use dmux_wire::GatewayId;

use super::answered::unanswered_clients;
use super::plan_destinations::PlanDestinations;
use super::services::Sites;
use super::status::StatusCheck;
use super::{MIN_REGISTRATION_LIFETIME, TemporaryViolation};
use crate::endpoint::Endpoint;
use crate::node::Node;
use crate::router::Router;
use crate::switch::ControllerProcess;
use crate::topology::{self, CLUSTER_SITES, gateway};
use crate::world::{Clock, World};

/// Maximum reaction time of an actor, including the interval of the checks.
const MAX_REACTION: Duration = Duration::from_millis(400);
/// Silence after which a gateway expires its router, and a margin for the interval of the checks.
const EXPIRY_TIMEOUT: Duration = Duration::from_millis(2_900 + 500);
/// A silent router keeps its clients for this much longer if they have no other router.
const SUSPECT_FOR: Duration = Duration::from_millis(2 * 2_900);
/// The timeout for a router without an answer since an outage of the gateway's switch or controller. It is longer,
/// because the router's pauses between retries have grown.
const EXPIRY_TIMEOUT_AFTER_OUTAGE: Duration = EXPIRY_TIMEOUT.saturating_add(MAX_ROUTER_PAUSE);
/// Time in which a gateway finds that a router has stopped answering its checks.
const CHECKS_FAIL_AFTER: Duration = Duration::from_secs(5);

/// By then the cluster has chosen the format version (`Level`) of its replicated state: the highest that all its
/// controllers support.
const FORMAT_CHOSEN_AT: Duration = Duration::from_secs(4);

/// State that is kept between two checks of a running cluster.
#[derive(Default)]
pub struct Checks {
    /// Some controller ran with a format version before 16. Those versions give a router a penalty even if its gateway
    /// has failed, so penalties are not checked then.
    has_old_format: bool,
    status: StatusCheck,
    /// Temporary violations, and when they began.
    violated_since: BTreeMap<String, Duration>,
    /// The last time at which each gateway had no quorum.
    lacked_quorum: BTreeMap<GatewayId, Duration>,
    /// For each gateway and router, when the gateway last received a message.
    receptions: BTreeMap<(ControllerProcess, RegistrationKey), Reception>,
}

/// Reception state of one router at a gateway.
#[derive(Clone, Copy)]
struct Reception {
    /// Time of the last received message, by the gateway's clock.
    last_heard: Option<Duration>,
    /// Total time in which the gateway could not receive; `None` during an outage.
    total_outage: Option<Duration>,
    /// Time of the last change of either value.
    since: Duration,
    /// Silence after which the router must be expired.
    timeout: Duration,
}

/// The state of one controller's actor.
struct ActorSnapshot {
    /// Time of the last message from each router, by the gateway's clock.
    last_heard: Vec<Option<Duration>>,
    /// Total time in which it could not receive; `None` during an outage.
    total_outage: Option<Duration>,
    planned: PlanDestinations,
    /// Its own observations of routers and gateways.
    local: LocalState,
}

/// What one gateway knows and does, at one moment.
struct GatewayView {
    id: GatewayId,
    process: ControllerProcess,
    actor: ActorSnapshot,
    known: BTreeMap<RegistrationKey, KnownRegistration>,
}

impl GatewayView {
    /// `None` while the controller is off.
    async fn of(world: &World, node: &Node, routers: usize) -> Option<Self> {
        let actor = node.inspect(move |actor| ActorSnapshot {
            last_heard: (0..routers).map(|n| actor.registrar.last_heard(&topology::router_key(n))).collect(),
            total_outage: actor.registrar.total_outage(),
            planned: PlanDestinations::of(actor.planner.plan().table_entries().values()),
            local: actor.planner.local().clone(),
        });
        let actor = actor.await?;

        let now = world.unix_ms(Clock::Controller(node.site()));
        let mut known = BTreeMap::new();
        node.read_serving_state(|model| {
            for key in (0..routers).map(topology::router_key) {
                let Some(registered) = model.registration(&key) else { continue };
                let registration = registered.registration.clone();
                let suppressed = model.suppressed_until(&key, now).is_some();
                known.insert(key, KnownRegistration { index: registered.router, registration, suppressed });
            }
        });
        Some(Self { id: gateway(node.site()), process: node.process(), actor, known })
    }

    /// Whether each destination of a registration has a router that is live and not suppressed.
    fn has_usable_routers_for(&self, registration: &Registration) -> bool {
        Destination::served_by(registration).iter().all(|destination| self.has_usable_router(destination))
    }

    fn has_usable_router(&self, destination: &Destination) -> bool {
        self.known.values().any(|known| {
            let is_usable = !known.suppressed && self.actor.local.is_live(&known.registration);
            is_usable && Destination::served_by(&known.registration).contains(destination)
        })
    }
}

/// A registration that a gateway knows.
struct KnownRegistration {
    index: RouterIndex,
    registration: Registration,
    /// The router gets no clients, because it has flapped.
    suppressed: bool,
}

impl Checks {
    /// Checks all invariants.
    ///
    /// # Errors
    /// The first violation.
    pub async fn during(
        &mut self,
        world: &World,
        nodes: &[Node],
        routers: &[Router],
        endpoints: &[Endpoint],
    ) -> Result<(), String> {
        for cluster in nodes.chunks(CLUSTER_SITES) {
            cluster[0].history().check()?;
        }
        for site in 0..world.sites() {
            if let Some(epoch) = world.switch(site).epoch_with_two_writers() {
                return Err(format!("two controllers wrote the switch of site {site} in epoch {epoch}"));
            }
        }

        let mut violations = Vec::new();
        for (site, node) in nodes.iter().enumerate() {
            if let Some(view) = GatewayView::of(world, node, routers.len()).await {
                self.check_gateway(world, &view, routers, &mut violations);
            }
            violations.extend(unanswered_clients(world, site, nodes, routers));
            if node.store().is_some_and(|store| !store.has_quorum()) {
                self.lacked_quorum.insert(gateway(site), world.now());
            }
        }
        let sites = Sites::of(world, nodes);
        violations.extend(sites.unserved_groups());
        violations.extend(sites.dead_metalinks(endpoints));
        violations.extend(self.status.wrong_reports(&sites, routers).await);
        self.check_durations(world, violations)?;

        let has_format_16 = |store: &Store<Replicated>| store.read(|state| state.level() >= Level::V16);
        if world.now() > FORMAT_CHOSEN_AT && !nodes.iter().filter_map(Node::store).all(has_format_16) {
            self.has_old_format = true;
        }
        if !self.has_old_format {
            only_flapping_routers_have_penalties(nodes, routers)?;
        }

        // A router does not know which cluster has accepted it, so it is enough that one of them passes.
        for (n, router) in routers.iter().enumerate() {
            let exists = |cluster| self.acknowledged_registration_exists(world, cluster, n, router);
            nodes.chunks(CLUSTER_SITES).map(exists).reduce(Result::or).unwrap_or(Ok(()))?;
        }
        Ok(())
    }

    /// Records provisional registrations of replaced controllers, which serve until their successors take the switch.
    pub fn note_replaced(&mut self, world: &World, replaced: &[Node]) {
        for node in replaced.iter().filter(|node| !node.provisional().is_empty()) {
            self.lacked_quorum.insert(gateway(node.site()), world.now());
        }
    }

    /// Fails if a temporary violation has lasted longer than allowed.
    fn check_durations(&mut self, world: &World, violations: Vec<TemporaryViolation>) -> Result<(), String> {
        let before = std::mem::take(&mut self.violated_since);
        for TemporaryViolation { text, allowed_for } in violations {
            let since = before.get(&text).copied().unwrap_or(world.now());
            if world.now().saturating_sub(since) > allowed_for {
                return Err(format!("{text} since {since:?}"));
            }
            self.violated_since.insert(text, since);
        }
        Ok(())
    }

    /// Compares a gateway with the state that it knows: its sessions and its plan must follow from that.
    fn check_gateway(
        &mut self,
        world: &World,
        view: &GatewayView,
        routers: &[Router],
        violations: &mut Vec<TemporaryViolation>,
    ) {
        let me = view.id;
        let mut violate = |text, allowed_for| violations.push(TemporaryViolation::new(text, allowed_for));
        for (n, router) in routers.iter().enumerate() {
            let key = topology::router_key(n);
            let known = view.known.get(&key);

            // Only the owner tracks a router's messages. Another gateway may do so for a moment, because the
            // registration may have just been committed.
            let owner = known.map(|known| known.registration.gateway);
            if view.actor.last_heard[n].is_some() && owner != Some(me) {
                violate(
                    format!("{me} believes that it owns {} of gateway {owner:?}", key.router),
                    APPLY_GRACE + MIN_REGISTRATION_LIFETIME,
                );
            }

            let Some(known) = known else {
                if view.actor.planned.names_router(&key, None) {
                    violate(format!("{me} plans for {}, which is not registered", key.router), MAX_REACTION);
                }
                self.receptions.remove(&(view.process, key));
                continue;
            };

            let is_planned = view.actor.planned.router_indices.contains(&known.index.0);
            if known.suppressed && is_planned && view.has_usable_routers_for(&known.registration) {
                violate(format!("{me} sends clients to {}, which is suppressed", key.router), MAX_REACTION);
            }

            // The owner removes a silent router from its plan even without a quorum. A router that answers checks has
            // only moved.
            let is_overdue = self.track_silence(world.now(), view, n, &known.registration);
            let may_answer = router.is_running() || world.now().saturating_sub(router.stopped_at()) < CHECKS_FAIL_AFTER;
            if is_overdue && is_planned && !may_answer {
                violate(format!("{me} sends clients to {}, which is silent", key.router), MAX_REACTION);
            }
        }

        let indices: BTreeSet<_> = view.known.values().map(|known| known.index.0).collect();
        for stray in view.actor.planned.router_indices.difference(&indices) {
            violate(format!("{me} sends clients to router {stray}, which does not exist"), MAX_REACTION);
        }
    }

    /// Notes whether a gateway has heard the `n`th router. Returns whether the gateway should have expired it by now.
    fn track_silence(&mut self, now: Duration, view: &GatewayView, n: usize, registration: &Registration) -> bool {
        let current = Reception {
            last_heard: view.actor.last_heard[n],
            total_outage: view.actor.total_outage,
            since: now,
            timeout: EXPIRY_TIMEOUT_AFTER_OUTAGE,
        };
        let last = self.receptions.entry((view.process, topology::router_key(n))).or_insert(current);

        // Silence counts only while the gateway owns the registration, and can receive.
        let had_outage = current.total_outage.is_none() || current.total_outage != last.total_outage;
        if registration.gateway != view.id || had_outage {
            *last = current;
            return false;
        }
        if current.last_heard != last.last_heard {
            *last = Reception { timeout: EXPIRY_TIMEOUT, ..current };
            return false;
        }

        let suspect_for = if view.has_usable_routers_for(registration) { Duration::ZERO } else { SUSPECT_FOR };
        now.saturating_sub(last.since) > last.timeout + suspect_for
    }

    /// A registration that was acknowledged to a running router must be in the cluster's newest state. The exceptions
    /// are one that may have expired, one whose key is revoked, and one that was only provisional.
    fn acknowledged_registration_exists(
        &self,
        world: &World,
        nodes: &[Node],
        n: usize,
        router: &Router,
    ) -> Result<(), String> {
        let history = nodes[0].history();
        let stores = nodes.iter().filter_map(Node::store);
        let Some(newest) = stores.max_by_key(|store| store.read(|state| state.applied())) else { return Ok(()) };
        if newest.read(|state| state.applied()) < history.highest_index() {
            // The node with the newest state is down.
            return Ok(());
        }

        let Some((accepted, gateway)) = router.view().accepted else { return Ok(()) };
        let may_have_expired = world.now().saturating_sub(accepted) >= MIN_REGISTRATION_LIFETIME;
        if !router.is_running() || may_have_expired {
            return Ok(());
        }

        let key = topology::router_key(n);
        let chain = history.certificate_keys(&key);
        if newest.read(|state| state.registration(&key).is_some() || state.revoked(&chain).is_some()) {
            return Ok(());
        }

        let is_lost = history.provisional_lost_at(&key).is_some_and(|at| at + MAX_REACTION >= accepted);
        // The gateway's replica may lag behind an expiry, which then ends a registration that it has not proposed.
        let was_cut_off =
            self.lacked_quorum.get(&gateway).is_some_and(|at| *at + APPLY_GRACE + MAX_REACTION >= accepted);
        if is_lost || was_cut_off || nodes.iter().any(|node| node.provisional().contains(&key)) {
            return Ok(());
        }
        Err(format!("the registration of router {n} was accepted at {accepted:?} and is missing"))
    }
}

/// No failure of a gateway, its switch or the cluster may cost a router a penalty.
fn only_flapping_routers_have_penalties(nodes: &[Node], routers: &[Router]) -> Result<(), String> {
    // The time affects only a penalty's height, which decays.
    let any_time = 0;
    for store in nodes.iter().filter_map(Node::store) {
        for (n, _) in routers.iter().enumerate().filter(|(_, router)| !router.may_have_flapped) {
            if let Some(penalty) = store.read(|state| state.penalty(&topology::router_key(n), any_time)) {
                return Err(format!("router {n} did not flap, and has the penalty {penalty:?}"));
            }
        }
    }
    Ok(())
}
