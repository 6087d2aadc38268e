//! The invariants after all faults have ended. A `Run` calls [`settled`] again and again until they hold, or time out.
//!
//! - All controllers (*nodes*) of a cluster have the same replicated state, the `Model`.
//! - That state has a registration for each running router, unless its key is revoked, and soon none for a stopped one.
//!   The same holds for endpoints and their *metalinks*, which are leased shares of a gateway's LAN.
//! - Each gateway's *plan*, the entries that it wants in its switch, follows from the state, and the switch has these
//!   entries.
//!
//! A router that *drains* keeps its clients, and gets no new ones. One that has come and gone too often is
//! *suppressed*, and gets none. A *destination* is what a client asks for: a protocol, and either one provider of
//! routers or any.

use std::ops::Bound;
use std::time::Duration;

use dmux_controller::model::{Destination, Metalink, Model, RegistrationKey};
use dmux_controller::plan::{Plan, Planner, State, Status};

use super::plan_destinations::routers_of_new_clients;
use crate::certs;
use crate::endpoint::Endpoint;
use crate::node::Node;
use crate::router::Router;
use crate::topology::{self, CLUSTER_SITES, Site, gateway};
use crate::world::{Clock, World};

/// Maximum lifetime of a stopped router's registration: it expires, and the expiry may have to be repeated.
const MAX_STALE_REGISTRATION: Duration = Duration::from_secs(12);

/// Checks the invariants that hold once the cluster has settled after the last fault.
///
/// # Errors
/// The first condition that does not hold yet.
pub async fn settled(world: &World, nodes: &[Node], routers: &[Router], endpoints: &[Endpoint]) -> Result<(), String> {
    let models = nodes.chunks(CLUSTER_SITES).map(common_state).collect::<Result<Vec<_>, _>>()?;
    for (cluster, model) in nodes.chunks(CLUSTER_SITES).zip(&models) {
        cluster_is_settled(world, cluster, model, &models, routers).await?;
    }

    for (site, endpoint) in endpoints.iter().enumerate() {
        has_its_metalink(world, &models[topology::cluster(site)], site, endpoint)?;
    }

    for n in 0..routers.len() {
        let owners = models.iter().filter(|model| model.own_registration(&topology::router_key(n)).is_some()).count();
        if owners > 1 {
            return Err(format!("router {n} is registered at {owners} clusters"));
        }
    }
    Ok(())
}

/// The state on which all nodes of a cluster agree.
fn common_state(nodes: &[Node]) -> Result<Model, String> {
    let mut models: Vec<Model> = Vec::new();
    for node in nodes {
        let site = node.site();
        let store = node.store().ok_or(format!("the controller of site {site} is off"))?;
        if !node.may_write_switch() {
            return Err(format!("site {site} does not own its switch yet: {:?}", store.status()));
        }
        models.push(store.read(|state| state.0.clone()));
    }

    let model = models.first().ok_or("a cluster has no node")?;
    for (node, other) in nodes.iter().zip(&models) {
        if other != model {
            return Err(format!(
                "sites {} and {} hold different states ({} and {})",
                nodes[0].site(),
                node.site(),
                model.applied(),
                other.applied()
            ));
        }
    }
    Ok(model.clone())
}

/// Checks one cluster with its `nodes` and its state `model`. `all` has the state of each cluster.
async fn cluster_is_settled(
    world: &World,
    nodes: &[Node],
    model: &Model,
    all: &[Model],
    routers: &[Router],
) -> Result<(), String> {
    let first_site = nodes[0].site();
    for peer in model.peers() {
        if let Some(lost) = &peer.lost {
            return Err(format!("peer {} of site {first_site} is lost: {}", peer.name, lost.why));
        }
    }
    let acknowledged = nodes[0].history().newest_acknowledged_version();
    if model.config().version < acknowledged {
        return Err(format!(
            "configuration {acknowledged} was acknowledged and {} is in force",
            model.config().version
        ));
    }
    // With network coordinates, from which distances are estimated, each gateway must have published its own.
    if world.setup().coordinates && model.gateways().any(|gateway| model.coordinate(gateway.id).is_none()) {
        return Err("some gateway has no coordinate yet".into());
    }

    let mut alive = Vec::new();
    for (n, router) in routers.iter().enumerate() {
        let is_registered = model.registration(&topology::router_key(n)).is_some();
        if is_revoked(all, n) {
            if is_registered {
                return Err(format!("router {n} is revoked, and registered at site {first_site}"));
            }
        } else if router.is_running() {
            running_router_is_registered(world, model, all, n, router)?;
            alive.push(n);
        } else if is_registered && world.now().saturating_sub(router.stopped_at()) > MAX_STALE_REGISTRATION {
            return Err(format!("router {n} stopped at {:?} and is still registered", router.stopped_at()));
        }
    }

    only_owners_hear_routers(model, nodes, &alive).await?;
    for node in nodes {
        plan_and_switch_follow_state(world, node, model, &alive).await?;
    }
    Ok(())
}

/// Whether any cluster has revoked a key of the `n`th router.
fn is_revoked(all: &[Model], n: usize) -> bool {
    all.iter().any(|model| model.revocations().len() > 0 && model.revoked(&certs::router_keys(n)).is_some())
}

/// A running router is registered and not suppressed. It drains exactly if it or an operator wants that.
fn running_router_is_registered(
    world: &World,
    model: &Model,
    all: &[Model],
    n: usize,
    router: &Router,
) -> Result<(), String> {
    let key = topology::router_key(n);
    if model.suppressed_until(&key, world.unix_ms(Clock::Host(n))).is_some() {
        return Err(format!("router {n} is still suppressed for flapping"));
    }
    let Some(registered) = model.registration(&key) else {
        return Err(format!("router {n} runs and is not registered ({:?})", router.view()));
    };

    let drains = registered.registration.draining.is_some();
    let is_drained_at_home = all.iter().any(|any| any.own_registration(&key).is_some() && any.is_drained(&key));
    let should_drain = router.drains() || model.is_drained(&key) || is_drained_at_home;
    if drains != should_drain {
        return Err(format!("router {n} wants to drain: {}; it counts as draining: {drains}", router.drains()));
    }
    Ok(())
}

/// An active endpoint has the metalink that it believes to have, and a crashed one has none after its lease.
fn has_its_metalink(world: &World, model: &Model, site: Site, endpoint: &Endpoint) -> Result<(), String> {
    let own = |m: &&Metalink| m.link.gateway == gateway(site) && m.endpoint.mac == endpoint.mac();
    let has = model.metalinks_from(Bound::Unbounded).find(own);
    let held = endpoint.view().metalink;
    if endpoint.is_running() {
        let same = has.zip(held).is_some_and(|(has, held)| (has.mli.0, has.rate) == (held.mli, held.rate));
        return if same { Ok(()) } else { Err(format!("endpoint {site} believes {held:?}; it has {has:?}")) };
    }

    let now = world.unix_ms(Clock::Controller(site));
    match has.filter(|has| has.until.saturating_add(MAX_STALE_REGISTRATION.as_millis() as u64) < now) {
        Some(has) => Err(format!("endpoint {site} is gone, and {has:?} has outlived its lease")),
        None => Ok(()),
    }
}

/// Only one gateway listens to the keepalives of each running router: the one that its registration names.
async fn only_owners_hear_routers(model: &Model, nodes: &[Node], alive: &[usize]) -> Result<(), String> {
    for &n in alive {
        let key = topology::router_key(n);
        let mut heard = Vec::new();
        for node in nodes {
            if node.inspect(move |actor| actor.registrar.last_heard(&key).is_some()).await == Some(true) {
                heard.push(gateway(node.site()));
            }
        }
        let owner = model.own_registration(&key).map(|state| state.registration.gateway);
        if heard != owner.into_iter().collect::<Vec<_>>() {
            return Err(format!("router {n} is owned by {owner:?} and has sessions with {heard:?}"));
        }
    }
    Ok(())
}

/// A gateway's plan follows from state and observations, serves every active router, and equals the content of its
/// switch.
async fn plan_and_switch_follow_state(
    world: &World,
    node: &Node,
    model: &Model,
    alive: &[usize],
) -> Result<(), String> {
    let site = node.site();
    let model = model.clone();
    let alive: Vec<_> = alive.iter().copied().map(topology::router_key).collect();
    let found = node.inspect(move |actor| PlanFindings {
        follows_from_state: equals_plan_from_scratch(actor.planner, &model),
        unserved: alive.iter().find_map(|key| why_unserved(&model, actor.planner, key)),
        plan: actor.planner.plan().clone(),
        switch_status: actor.reconciler.status(),
    });
    let found = found.await.ok_or(format!("the actor of site {site} has ended"))?;

    if !found.follows_from_state {
        return Err(format!("the plan of site {site} does not follow from state and observations"));
    }
    if let Some(unserved) = found.unserved {
        return Err(format!("site {site} does not serve a living router: {unserved}"));
    }
    let status = found.switch_status;
    if status.state != State::Synced {
        return Err(format!("the switch of site {site} is {}: {}", status.state, status.detail));
    }
    if !world.switch(site).equals_plan(&found.plan) {
        return Err(format!("the switch of site {site} differs from the plan, and is reported as synced"));
    }
    Ok(())
}

/// What an actor has shown of its plan.
struct PlanFindings {
    follows_from_state: bool,
    /// The reason why a running router is not served.
    unserved: Option<String>,
    plan: Plan,
    switch_status: Status,
}

/// Whether the plan, which has been changed step by step, equals one that is computed at once.
fn equals_plan_from_scratch(planner: &Planner, model: &Model) -> bool {
    let fresh = planner.from_scratch(model);
    fresh.plan().table_entries() == planner.plan().table_entries()
        && fresh.plan().meter_rates() == planner.plan().meter_rates()
        && fresh.plan().punt_rates() == planner.plan().punt_rates()
        && fresh.selection() == planner.selection()
}

/// The first reason why a plan does not serve a registered router.
fn why_unserved(model: &Model, planner: &Planner, key: &RegistrationKey) -> Option<String> {
    let registration = &model.registration(key)?.registration;
    if !planner.local().is_live(registration) {
        return Some(format!("{} is marked as unreachable", key.router));
    }
    for destination in Destination::served_by(registration) {
        if planner.selection().get(destination).is_none() {
            return Some(format!("{destination:?} has no selection"));
        }
        if let Some(why) = wrongly_sent(model, planner, destination) {
            return Some(why);
        }
    }
    None
}

/// New clients of a destination must go to its routers, and to none that drains unless all do.
fn wrongly_sent(model: &Model, planner: &Planner, destination: Destination) -> Option<String> {
    let used = routers_of_new_clients(planner.plan().table_entries(), destination);
    if used.is_empty() {
        return Some(format!("{destination:?} has no router"));
    }

    let mut allowed: Vec<_> = model.registrations().collect();
    allowed.retain(|known| Destination::served_by(&known.registration).contains(&destination));
    if allowed.iter().any(|known| known.registration.draining.is_none()) {
        allowed.retain(|known| known.registration.draining.is_none());
    }
    let allowed: Vec<u32> = allowed.iter().map(|known| known.router.0).collect();
    let wrong = used.iter().find(|router| !allowed.contains(router))?;
    Some(format!("new clients of {destination:?} are sent to router {wrong}; {allowed:?} are there"))
}
