//! Invariants that must hold at every moment of a run.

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
use crate::topology::{self, CLUSTER_SITES, Site, gateway};
use crate::world::{Clock, World};

/// Maximum reaction time of an actor, including the interval of the checks.
const MAX_REACTION: Duration = Duration::from_millis(400);
/// Silence after which a gateway expires its router, and a margin for the interval of the checks.
const EXPIRY_TIMEOUT: Duration = Duration::from_millis(2_900 + 500);
/// Further silence for which a router keeps the clients that have no other.
const SUSPECT_FOR: Duration = Duration::from_millis(2 * 2_900);
/// The same for a router without an answer since an outage of the gateway's switch or controller, because its pauses
/// between retries may be this long.
const EXPIRY_TIMEOUT_AFTER_OUTAGE: Duration = EXPIRY_TIMEOUT.saturating_add(MAX_ROUTER_PAUSE);
/// Time in which a gateway finds that a router has stopped answering its checks.
const CHECKS_FAIL_AFTER: Duration = Duration::from_secs(5);

/// By then the cluster has chosen its format version: that of the newest controllers, or of an older release.
const FORMAT_CHOSEN_AT: Duration = Duration::from_secs(4);

/// State that is kept between two checks of a running cluster.
#[derive(Default)]
pub struct Checks {
    /// Some controller ran with a format version that cannot excuse routers after an outage.
    unexcused: bool,
    status: StatusCheck,
    /// Temporary violations, and when they began.
    wrong: BTreeMap<String, Duration>,
    /// The last time at which each gateway had no quorum.
    lacked_quorum: BTreeMap<GatewayId, Duration>,
    /// For each gateway and router, when the gateway last received a message.
    heard: BTreeMap<(Process, RegistrationKey), Reception>,
}

/// Node id and number of starts.
type Process = (u64, u64);
/// Reception state of one router at a gateway.
#[derive(Clone, Copy)]
struct Reception {
    /// Time of the last received message, by the gateway's clock.
    heard: Option<Duration>,
    /// Total time in which the gateway could not receive; `None` during an outage.
    missed: Option<Duration>,
    /// Time of the last change of either value.
    since: Duration,
    /// Silence after which the router must be expired.
    silent: Duration,
}

/// State of one actor.
struct ActorSnapshot {
    /// Time of the last message from each router, by the gateway's clock.
    heard: Vec<Option<Duration>>,
    /// Total time in which it could not receive; `None` during an outage.
    missed: Option<Duration>,
    leads: PlanDestinations,
    local: LocalState,
}

/// A registration in a gateway's replica.
struct ReplicaEntry {
    index: RouterIndex,
    registration: Registration,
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
        nodes.chunks(CLUSTER_SITES).try_for_each(|cluster| cluster[0].histories().broken())?;
        for site in 0..world.sites() {
            if let Some(epoch) = world.switch(site).written_by_two() {
                return Err(format!("two controllers wrote the switch of site {} in epoch {epoch}", site + 1));
            }
        }
        let mut wrong = Vec::new();
        for (site, node) in nodes.iter().enumerate() {
            self.gateway(world, site, node, routers, &mut wrong).await;
            wrong.extend(unanswered_clients(world, site, nodes, routers));
            if node.store().is_some_and(|store| !store.has_quorum()) {
                self.lacked_quorum.insert(gateway(site), world.now());
            }
        }
        let sites = Sites::of(world, nodes);
        wrong.extend(sites.unserved_groups());
        wrong.extend(sites.dead_metalinks(endpoints));
        wrong.extend(self.status.false_verdicts(&sites, routers).await);
        self.none_for_long(world, wrong)?;
        let excused = |store: &Store<Replicated>| store.read(|r| r.level() >= Level::V16);
        self.unexcused |= world.now() > FORMAT_CHOSEN_AT && !nodes.iter().filter_map(Node::store).all(excused);
        if !self.unexcused {
            only_flapping_routers_have_penalties(nodes, routers)?;
        }
        // A router does not know which cluster has accepted it.
        for (n, router) in routers.iter().enumerate() {
            let exists = |cluster| acknowledged_registration_exists(world, cluster, (n, router), &self.lacked_quorum);
            nodes.chunks(CLUSTER_SITES).map(exists).reduce(Result::or).transpose()?;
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
    fn none_for_long(&mut self, world: &World, wrong: Vec<TemporaryViolation>) -> Result<(), String> {
        let before = std::mem::take(&mut self.wrong);
        for (what, allowed) in wrong {
            let since = before.get(&what).copied().unwrap_or(world.now());
            if world.now().saturating_sub(since) > allowed {
                return Err(format!("{what} since {since:?}"));
            }
            self.wrong.insert(what, since);
        }
        Ok(())
    }

    /// Compares a gateway with the state that it knows: its sessions and its plan must follow from that.
    async fn gateway(
        &mut self,
        world: &World,
        site: Site,
        node: &Node,
        routers: &[Router],
        wrong: &mut Vec<TemporaryViolation>,
    ) {
        let keys: Vec<_> = (0..routers.len()).map(topology::key).collect();
        let asked = keys.clone();
        let found = node.look(move |inside| ActorSnapshot {
            heard: asked.iter().map(|key| inside.registrar.last_heard(key)).collect(),
            missed: inside.registrar.total_outage(),
            leads: PlanDestinations::of(inside.planner.plan().table_entries().values()),
            local: inside.planner.local().clone(),
        });
        let Some(found) = found.await else { return };
        let now = u64::try_from(world.wall(Clock::Site(site)).as_millis()).unwrap_or(u64::MAX);
        let me = gateway(site);
        let known = node.known(|r| {
            let registered = keys.iter().filter_map(|key| {
                let suppressed = r.suppressed_until(key, now).is_some();
                r.registration(key)
                    .map(|r| (*key, ReplicaEntry { index: r.router, registration: r.registration.clone(), suppressed }))
            });
            registered.collect::<BTreeMap<_, _>>()
        });
        let known = known.unwrap_or_default();
        let has_other_router = |destination: &Destination| {
            let is_usable = |other: &&ReplicaEntry| !other.suppressed && found.local.is_live(&other.registration);
            let mut usable = known.values().filter(is_usable);
            usable.any(|other| Destination::served_by(&other.registration).contains(destination))
        };
        let indices: BTreeSet<_> = known.values().map(|own| own.index.0).collect();
        for ((key, &heard), router) in keys.into_iter().zip(&found.heard).zip(routers) {
            let own = known.get(&key);
            let is_owner = own.is_some_and(|own| own.registration.gateway == me);
            if heard.is_some() && !is_owner {
                // Allowed for a moment, because the registration may have just been committed.
                let owner = own.map(|own| own.registration.gateway);
                let text = format!("{me} believes that it owns {} of gateway {owner:?}", key.router);
                wrong.push((text, APPLY_GRACE + MIN_REGISTRATION_LIFETIME));
            }
            if own.is_none() && found.leads.has(&key, None) {
                wrong.push((format!("{me} plans for {}, which is not registered", key.router), MAX_REACTION));
            }
            let Some(own) = own else {
                self.heard.remove(&(node.process(), key));
                continue;
            };
            let planned = found.leads.to.contains(&own.index.0);
            if own.suppressed && planned && Destination::served_by(&own.registration).iter().all(has_other_router) {
                wrong.push((format!("{me} sends clients to {}, which is suppressed", key.router), MAX_REACTION));
            }
            // The owner removes a silent router from its plan even without a quorum, as long as it can receive itself.
            // One that answers checks has only moved.
            let may_answer = router.is_running() || world.now().saturating_sub(router.stopped()) < CHECKS_FAIL_AFTER;
            let now =
                Reception { heard, missed: found.missed, since: world.now(), silent: EXPIRY_TIMEOUT_AFTER_OUTAGE };
            let is_last_resort = !Destination::served_by(&own.registration).iter().all(has_other_router);
            let suspect_for = if is_last_resort { SUSPECT_FOR } else { Duration::ZERO };
            let last = self.heard.entry((node.process(), key)).or_insert(now);
            if !is_owner || found.missed.is_none() || last.missed != found.missed {
                *last = now;
            } else if last.heard != heard {
                *last = Reception { silent: EXPIRY_TIMEOUT, ..now };
            } else if planned && !may_answer && world.now().saturating_sub(last.since) > last.silent + suspect_for {
                wrong.push((format!("{me} sends clients to {}, which is silent", key.router), MAX_REACTION));
            }
        }
        for stray in found.leads.to.difference(&indices) {
            wrong.push((format!("{me} sends clients to router {stray}, which does not exist"), MAX_REACTION));
        }
    }
}

/// No failure of a gateway, its switch or the cluster may cost a router a penalty.
fn only_flapping_routers_have_penalties(nodes: &[Node], routers: &[Router]) -> Result<(), String> {
    for store in nodes.iter().filter_map(Node::store) {
        for (n, _) in routers.iter().enumerate().filter(|(_, router)| !router.may_have_flapped) {
            if let Some(penalty) = store.read(|r| r.penalty(&topology::key(n), 0)) {
                return Err(format!("router {n} did not flap, and has the penalty {penalty:?}"));
            }
        }
    }
    Ok(())
}

/// A registration that was acknowledged must be in the newest state, unless it may have expired or is provisional.
fn acknowledged_registration_exists(
    world: &World,
    nodes: &[Node],
    (n, router): (usize, &Router),
    lacked_quorum: &BTreeMap<GatewayId, Duration>,
) -> Result<(), String> {
    let histories = nodes[0].histories();
    let stores = nodes.iter().filter_map(Node::store);
    let Some(newest) = stores.max_by_key(|store| store.read(|r| r.applied())) else { return Ok(()) };
    if newest.read(|r| r.applied()) < histories.top() {
        // The node with the newest state is down.
        return Ok(());
    }
    let Some((accepted, gateway)) = router.belief().accepted.filter(|_| router.is_running()) else { return Ok(()) };
    let recently = world.now().saturating_sub(accepted) < MIN_REGISTRATION_LIFETIME;
    let key = topology::key(n);
    let chain = histories.chain(&key);
    let is_lost = histories.lost_at(&key).is_some_and(|at| at + MAX_REACTION >= accepted);
    // The gateway's replica may lag behind an expiry, which then ends a registration that it has not proposed.
    let was_cut_off = lacked_quorum.get(&gateway).is_some_and(|at| *at + APPLY_GRACE + MAX_REACTION >= accepted);
    let is_provisional = || is_lost || was_cut_off || nodes.iter().any(|node| node.provisional().contains(&key));
    let is_missing = newest.read(|r| r.registration(&key).is_none() && r.revoked(&chain).is_none());
    if recently && is_missing && !is_provisional() {
        return Err(format!("the registration of router {n} was accepted at {accepted:?} and is missing"));
    }
    Ok(())
}
