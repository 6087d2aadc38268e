//! Step 2 of selection: the router for each client.
//!
//! Clients are hashed to buckets, and each bucket belongs to a router at the gateways of step 1. [`Pool`] has the
//! routers that may share the buckets, and [`Members::assign_buckets`](super::Members::assign_buckets) distributes them.

use std::collections::BTreeMap;

use super::{BucketOwners, Choice, LocalState, OwnerStatus, Pool, SelectionState, Side};
use crate::model::{Destination, Model, RegistrationKey};

/// Whether a router that has clients of a destination still serves it.
pub fn owner_status(model: &Model, local: &LocalState, destination: Destination, key: &RegistrationKey) -> OwnerStatus {
    match model.registration(key) {
        Some(registered)
            if local.is_live(&registered.registration)
                && !local.is_suspect(registered)
                && Destination::served_by(&registered.registration).contains(&destination) =>
        {
            if registered.registration.draining.is_some() { OwnerStatus::Leaves } else { OwnerStatus::Serves }
        }
        _ => OwnerStatus::Gone,
    }
}

/// Step 2 of selection: assigns the buckets of a destination to routers at its gateways, and those of the standby side
/// to routers at the backup. Routers keep their buckets as far as their shares allow.
///
/// `pools` has the pools of both sides, by number. They are reused by the next call, so that its cost depends on the
/// changes only; without them, all routers are read from the model.
pub fn assign_routers(
    model: &Model,
    local: &LocalState,
    destination: Destination,
    (choice, backup): (Choice, Option<Choice>),
    previous: Option<&SelectionState>,
    pools: &mut [Option<Pool>; 2],
) -> SelectionState {
    let buckets = model.config().buckets(destination.protocol);
    let policy = model.config().protocol(destination.protocol).policy;
    let status = |key: &RegistrationKey| owner_status(model, local, destination, key);
    let none = BucketOwners::default();
    let memory = |choice: &Choice| previous.map_or(&none, |previous| previous.memory(&choice.pool));
    let mut reusable = std::mem::take(pools);
    let mut pool_of = |choice: &Choice| {
        let same = reusable.iter_mut().find_map(|pool| pool.take_if(|pool| pool.is_of(&choice.pool, policy)));
        same.unwrap_or_else(|| Pool::new(model, local, destination, &choice.pool))
    };
    let mut owners = <[BucketOwners; 2]>::default();

    // A new gateway never uses the active side: its buckets are prepared on the standby side, if they are not there
    // already, and then the destination switches sides as a whole.
    let side = match previous {
        Some(previous) if choice.pool.contains(&previous.choice.gateway) => previous.side,
        Some(previous) => previous.side.other(),
        None => Side::default(),
    };
    let mut active = pool_of(&choice);
    // A router that no longer drains gets its buckets back.
    let returned = previous.iter().flat_map(|previous| &previous.leaving);
    let returned: Vec<_> = returned.filter(|(_, key)| status(key) == OwnerStatus::Serves).collect();
    owners[side.number()] = if returned.is_empty() {
        active.assign_buckets(memory(&choice), buckets)
    } else {
        active.members().assign_buckets(&memory(&choice).with_owners(returned), buckets)
    };
    pools[side.number()] = Some(active);

    if let Some(backup) = &backup {
        let mut standby = pool_of(backup);
        owners[side.other().number()] = standby.assign_buckets(memory(backup), buckets);
        pools[side.other().number()] = Some(standby);
    }

    // Few destinations have a draining router; the others need no search.
    let leaving = match previous {
        Some(previous) if model.drains(destination) => previous.draining_routers(&owners[side.number()], status),
        _ => BTreeMap::new(),
    };
    SelectionState { choice, backup, side, owners, leaving }
}
