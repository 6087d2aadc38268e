//! Step 2 of selection: the router for each client.
//!
//! Step 1 (`gateways.rs`) yields a `Choice`: the best gateway, and in `Choice::pool` all *gateways* that share the
//! clients. A [`Pool`], in contrast, has the *routers* at those gateways.
//!
//! Clients are hashed to buckets, and each bucket belongs to one of these routers, its *owner*.
//! [`Members::assign_buckets`](super::Members::assign_buckets) distributes the buckets.
//!
//! A destination, which is a pair of protocol and provider, has two sets of buckets in the switch, called
//! [sides](Side). The *active* side is in use, and leads to the chosen gateways. The *standby* side leads to the backup
//! gateways, so that a failover only has to swap the sides.
//!
//! A *draining* router gets no new clients. It loses its buckets to other routers, but stays noted at each of them
//! (`SelectionState::leaving`), because the switch goes on sending it the clients that it has.

use std::collections::BTreeMap;

use super::{BucketOwners, Choice, LocalState, OwnerStatus, Pool, SelectionState, Side};
use crate::model::{Destination, Model, RegistrationKey};

/// Whether a router that has clients of a destination still serves it. One that is silent or suppressed for flapping
/// counts as gone.
pub fn owner_status(model: &Model, local: &LocalState, destination: Destination, key: &RegistrationKey) -> OwnerStatus {
    let Some(registered) = model.registration(key) else { return OwnerStatus::Gone };
    let registration = &registered.registration;
    let is_healthy = local.is_live(registration);
    let is_at_unreachable_gateway = local.is_suspect(registered);
    let is_usable = is_healthy && !is_at_unreachable_gateway;
    if !is_usable || !Destination::served_by(registration).contains(&destination) {
        OwnerStatus::Gone
    } else if registration.draining.is_some() {
        OwnerStatus::Leaves
    } else {
        OwnerStatus::Serves
    }
}

/// Step 2 of selection: assigns the buckets of a destination to routers at its gateways, and those of the standby side
/// to routers at the backup. Routers keep their buckets as far as their shares allow.
///
/// `pools` caches the pools of both sides between calls, indexed by `Side::number`, so that the cost depends on the
/// changes only. The caller must first report each changed router to them (`Pool::update_router`). A missing pool is
/// built from the model.
pub fn assign_routers(
    model: &Model,
    local: &LocalState,
    destination: Destination,
    (choice, backup): (Choice, Option<Choice>),
    previous: Option<&SelectionState>,
    pools: &mut [Option<Pool>; 2],
) -> SelectionState {
    let buckets = model.config().buckets(destination.protocol);
    let status = |key: &RegistrationKey| owner_status(model, local, destination, key);
    let no_owners = BucketOwners::default();
    // The owners from which the assignment for a choice continues: those of the standby side if its gateways were the
    // backup, else those of the active side.
    let previous_owners = |choice: &Choice| previous.map_or(&no_owners, |previous| previous.memory(&choice.pool));
    let mut old_pools = std::mem::take(pools);
    let mut owners = <[BucketOwners; 2]>::default();

    // A new gateway never uses the active side: its buckets are prepared on the standby side, if they are not there
    // already, and then the destination switches sides as a whole.
    let side = match previous {
        Some(previous) if choice.pool.contains(&previous.choice.gateway) => previous.side,
        Some(previous) => previous.side.other(),
        None => Side::default(),
    };

    // `leaving` maps buckets to the draining routers that have lost them. A router that no longer drains gets its
    // buckets back.
    let were_draining = previous.iter().flat_map(|previous| &previous.leaving);
    let returned: Vec<_> = were_draining.filter(|(_, key)| status(key) == OwnerStatus::Serves).collect();

    let mut active = take_pool(&mut old_pools, model, local, destination, &choice);
    owners[side.number()] = if returned.is_empty() {
        active.assign_buckets(previous_owners(&choice), buckets)
    } else {
        // The pool would skip the assignment if its members are unchanged, but here the previous owners have changed.
        active.members().assign_buckets(&previous_owners(&choice).with_owners(returned), buckets)
    };
    pools[side.number()] = Some(active);

    if let Some(backup) = &backup {
        let mut standby = take_pool(&mut old_pools, model, local, destination, backup);
        owners[side.other().number()] = standby.assign_buckets(previous_owners(backup), buckets);
        pools[side.other().number()] = Some(standby);
    }

    // Few destinations have a draining router; the others need no search.
    let has_draining_router = model.drains(destination);
    let leaving = match previous {
        Some(previous) if has_draining_router => previous.draining_routers(&owners[side.number()], status),
        _ => BTreeMap::new(),
    };
    SelectionState { choice, backup, side, owners, leaving }
}

/// Takes the pool for a choice out of `old_pools`, or builds it from the model if neither side had it.
fn take_pool(
    old_pools: &mut [Option<Pool>; 2],
    model: &Model,
    local: &LocalState,
    destination: Destination,
    choice: &Choice,
) -> Pool {
    let policy = model.config().protocol(destination.protocol).policy;
    for slot in old_pools {
        if let Some(pool) = slot.take_if(|pool| pool.is_of(&choice.pool, policy)) {
            return pool;
        }
    }
    Pool::new(model, local, destination, &choice.pool)
}
