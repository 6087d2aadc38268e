//! Invariants after all faults have ended.

use std::ops::Bound;
use std::time::Duration;

use dmux_controller::model::{Destination, Metalink, Model};
use dmux_controller::plan::{Planner, State};

use super::plan_destinations::new_clients;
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
        let owners = models.iter().filter(|model| model.own_registration(&topology::key(n)).is_some()).count();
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
        let store = node.store().ok_or(format!("node {} is off", site + 1))?;
        if !node.has_announced() {
            return Err(format!("node {} does not own its switch yet: {:?}", site + 1, store.status()));
        }
        models.push(store.read(|r| r.0.clone()));
    }
    let model = models.first().ok_or("a cluster has no node")?;
    for (site, other) in models.iter().enumerate() {
        if other != model {
            return Err(format!(
                "nodes 1 and {} hold different states ({} and {})",
                site + 1,
                model.applied(),
                other.applied()
            ));
        }
    }
    Ok(model.clone())
}

/// `all` has the state of each cluster.
async fn cluster_is_settled(
    world: &World,
    nodes: &[Node],
    model: &Model,
    all: &[Model],
    routers: &[Router],
) -> Result<(), String> {
    let histories = nodes[0].histories();
    if let Some((name, lost)) = model.peers().find_map(|peer| Some((&peer.name, peer.lost.as_ref()?))) {
        return Err(format!("peer {name} of site {} is lost: {}", nodes[0].site() + 1, lost.why));
    }
    let is_revoked =
        |n: usize| all.iter().any(|any| any.revocations().len() > 0 && any.revoked(&certs::router_keys(n)).is_some());
    if model.config().version < histories.newest() {
        return Err(format!(
            "configuration {} was acknowledged and {} is in force",
            histories.newest(),
            model.config().version
        ));
    }
    // Only once the coordinates are stable, because each movement publishes them.
    if world.setup().coordinates && model.gateways().any(|g| model.coordinate(g.id).is_none()) {
        return Err("some gateway has no coordinate yet".into());
    }
    for (n, router) in routers.iter().enumerate() {
        let key = topology::key(n);
        let registered = model.registration(&key);
        if is_revoked(n) && registered.is_some() {
            return Err(format!("router {n} is revoked, and registered at site {}", nodes[0].site() + 1));
        } else if is_revoked(n) {
            continue;
        }
        let unix_ms = u64::try_from(world.wall(Clock::Router(n)).as_millis()).unwrap_or(u64::MAX);
        if router.is_running() && model.suppressed_until(&key, unix_ms).is_some() {
            return Err(format!("router {n} is still suppressed for flapping"));
        }
        let drains = registered.is_some_and(|r| r.registration.draining.is_some());
        let is_drained = model.is_drained(&key)
            || all.iter().any(|any| any.own_registration(&key).is_some() && any.is_drained(&key));
        if router.is_running() && registered.is_some() && drains != (router.drains() || is_drained) {
            return Err(format!("router {n} wants to drain: {}; it counts as draining: {drains}", router.drains()));
        }
        if router.is_running() && registered.is_none() {
            return Err(format!("router {n} runs and is not registered ({:?})", router.belief()));
        }
        if !router.is_running()
            && registered.is_some()
            && world.now().saturating_sub(router.stopped()) > MAX_STALE_REGISTRATION
        {
            return Err(format!("router {n} stopped at {:?} and is still registered", router.stopped()));
        }
    }
    let alive = |n: &usize| routers[*n].is_running() && !is_revoked(*n);
    let alive: Vec<usize> = (0..routers.len()).filter(alive).collect();
    one_owner(model, nodes, &alive).await?;
    for node in nodes {
        gateway_follows(world, node.site(), node, model, &alive).await?;
    }
    Ok(())
}

/// An active endpoint has the metalink that it believes to have, and a crashed one has none after its lease.
fn has_its_metalink(world: &World, model: &Model, site: Site, endpoint: &Endpoint) -> Result<(), String> {
    let own = |m: &&Metalink| m.link.gateway == gateway(site) && m.endpoint.mac == endpoint.mac();
    let has = model.metalinks_from(Bound::Unbounded).find(own);
    let held = endpoint.belief().held;
    if endpoint.is_running() {
        let same = has.zip(held).is_some_and(|(has, held)| (has.mli.0, has.rate) == (held.mli, held.rate));
        return if same { Ok(()) } else { Err(format!("endpoint {site} believes {held:?}; it has {has:?}")) };
    }
    let now = u64::try_from(world.wall(Clock::Site(site)).as_millis()).unwrap_or(u64::MAX);
    match has.filter(|has| has.until.saturating_add(MAX_STALE_REGISTRATION.as_millis() as u64) < now) {
        Some(has) => Err(format!("endpoint {site} is gone, and {has:?} has outlived its lease")),
        None => Ok(()),
    }
}

/// Exactly one gateway has a session with each active router: the one in the replicated state.
async fn one_owner(model: &Model, nodes: &[Node], alive: &[usize]) -> Result<(), String> {
    for &n in alive {
        let key = topology::key(n);
        let mut heard = Vec::new();
        for node in nodes {
            if node.look(move |inside| inside.registrar.last_heard(&key).is_some()).await == Some(true) {
                heard.push(gateway(node.site()));
            }
        }
        let owner = model.own_registration(&key).map(|r| r.registration.gateway);
        if heard != owner.into_iter().collect::<Vec<_>>() {
            return Err(format!("router {n} is owned by {owner:?} and has sessions with {heard:?}"));
        }
    }
    Ok(())
}

/// A gateway's plan follows from state and observations, serves every active router, and equals the content of its
/// switch.
async fn gateway_follows(world: &World, site: Site, node: &Node, model: &Model, alive: &[usize]) -> Result<(), String> {
    let model = model.clone();
    let served: Vec<_> = alive.iter().copied().map(topology::key).collect();
    let look = node.look(move |inside| {
        let planner = inside.planner;
        let implied = planner.from_scratch(&model);
        let same = implied.plan().table_entries() == planner.plan().table_entries()
            && implied.plan().meter_rates() == planner.plan().meter_rates()
            && implied.plan().punt_rates() == planner.plan().punt_rates()
            && implied.selection() == planner.selection();
        let mut unserved = Vec::new();
        for key in served {
            let Some(registered) = model.registration(&key) else { continue };
            if !planner.local().is_live(&registered.registration) {
                unserved.push(format!("{} is marked as unreachable", key.router));
            }
            for destination in Destination::served_by(&registered.registration) {
                if planner.selection().get(destination).is_none() {
                    unserved.push(format!("{destination:?} has no selection"));
                }
                unserved.extend(wrongly_sent(&model, planner, destination));
            }
        }
        (same, unserved, inside.reconciler.status(), planner.plan().clone())
    });
    let (same, unserved, status, plan) = look.await.ok_or(format!("the actor of node {} has ended", site + 1))?;
    if !same {
        return Err(format!("the plan of gateway {} does not follow from state and observations", site + 1));
    }
    if let Some(unserved) = unserved.first() {
        return Err(format!("gateway {} does not serve a living router: {unserved}", site + 1));
    }
    if status.state != State::Synced {
        return Err(format!("the switch of gateway {} is {}: {}", site + 1, status.state, status.detail));
    }
    if !world.switch(site).holds(&plan) {
        return Err(format!("the switch of gateway {} differs from the plan, and is reported as synced", site + 1));
    }
    Ok(())
}

/// New clients of a destination must go to its routers, to all that the selection contains, and to none that drains
/// unless all do.
fn wrongly_sent(model: &Model, planner: &Planner, destination: Destination) -> Option<String> {
    let taken = new_clients(planner.plan().table_entries(), destination);
    let serving = || {
        let all = model.registrations();
        all.filter(move |r| Destination::served_by(&r.registration).contains(&destination))
    };
    let ready = serving().any(|r| r.registration.draining.is_none());
    let allowed = |r: &dmux_controller::model::Registered| !ready || r.registration.draining.is_none();
    let good: Vec<u32> = serving().filter(|r| allowed(r)).map(|r| r.router.0).collect();
    if taken.is_empty() {
        return Some(format!("{destination:?} has no router"));
    }
    let bad = taken.iter().find(|router| !good.contains(router))?;
    Some(format!("new clients of {destination:?} are sent to router {bad}; {good:?} are there"))
}
