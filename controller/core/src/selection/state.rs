//! The result of selection, which is also an input of the next one: the previous gateways for hysteresis, and the
//! routers that already have clients.
//!
//! A *destination* is a pair of protocol and provider. The switch hashes each of its clients to a bucket, and the
//! router that gets the bucket's new clients is its *owner*. A destination has two sets of buckets, its *sides*, so
//! that all its clients move to the backup by the change of a single table entry:
//!
//! ```text
//! destination ──▶ active side:  buckets ──▶ routers at the gateways of `choice`
//!                 standby side: buckets ──▶ routers at the gateways of `backup`
//! ```
//!
//! Either of the sides A and B can be the active one. `routers.rs` computes this state, and `plan/destinations.rs`
//! turns it into table entries.

use std::collections::BTreeMap;

use dmux_wire::GatewayId;

use super::{BucketOwners, Choice};
use crate::model::{Destination, RegistrationKey};

/// One of a destination's two sets: the active one serves, and the standby holds the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Side {
    /// The first set.
    #[default]
    A,
    /// The second set.
    B,
}

impl Side {
    /// Both sides, in the order of their numbers.
    pub const ALL: [Self; 2] = [Self::A, Self::B];

    /// The opposite side.
    pub fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }

    /// 0 or 1.
    pub fn number(self) -> usize {
        match self {
            Self::A => 0,
            Self::B => 1,
        }
    }
}

/// Whether a router that had a bucket still serves the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerStatus {
    /// Takes new clients.
    Serves,
    /// Drains: keeps its clients and takes no new ones.
    Leaves,
    /// Not registered, silent, suppressed for flapping, or at a gateway that does not answer.
    Gone,
}

/// The selection for one destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectionState {
    /// The gateways that serve.
    pub choice: Choice,
    /// The gateways that take over if `choice` fails.
    pub backup: Option<Choice>,
    /// The active side.
    pub side: Side,
    /// The bucket assignment of each side, by its number.
    pub owners: [BucketOwners; 2],
    /// By bucket of the active side, the draining router that has lost the bucket but keeps its present clients.
    pub leaving: BTreeMap<usize, RegistrationKey>,
}

impl SelectionState {
    /// The router that has the clients of a bucket of the active side: the draining one, if any.
    fn router_with_clients_of(&self, bucket: usize) -> Option<RegistrationKey> {
        let active = &self.owners[self.side.number()];
        let leaving = self.leaving.get(&bucket.checked_rem(active.buckets().len())?);
        leaving.copied().or_else(|| active.owner_of(bucket))
    }

    /// The draining routers that keep clients when the buckets go to `new_owners`, by bucket.
    pub(crate) fn draining_routers(
        &self,
        new_owners: &BucketOwners,
        status_of: impl Fn(&RegistrationKey) -> OwnerStatus,
    ) -> BTreeMap<usize, RegistrationKey> {
        let mut draining = BTreeMap::new();
        for (bucket, new_owner) in new_owners.buckets().iter().enumerate() {
            let Some(old_owner) = self.router_with_clients_of(bucket) else { continue };
            if Some(old_owner) != *new_owner && status_of(&old_owner) == OwnerStatus::Leaves {
                draining.insert(bucket, old_owner);
            }
        }
        draining
    }

    /// The bucket owners from which a new assignment for the gateways in `pool` starts. If those gateways were the
    /// backup, these are the owners of the standby side. Otherwise they are those of the active side, because routers
    /// that have moved to a different gateway keep their clients.
    pub fn memory(&self, pool: &[GatewayId]) -> &BucketOwners {
        let was_backup = self.backup.as_ref().is_some_and(|backup| pool.contains(&backup.gateway));
        let side = if was_backup && !pool.contains(&self.choice.gateway) { self.side.other() } else { self.side };
        &self.owners[side.number()]
    }

    /// The choice on this side.
    pub fn at(&self, side: Side) -> Option<&Choice> {
        if side == self.side { Some(&self.choice) } else { self.backup.as_ref() }
    }
}

/// The state of each destination that has live routers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selection {
    chosen: BTreeMap<Destination, SelectionState>,
}

impl Selection {
    /// The gateways that serve a destination.
    pub fn get(&self, destination: Destination) -> Option<&Choice> {
        self.chosen(destination).map(|chosen| &chosen.choice)
    }

    /// The state of a destination.
    pub fn chosen(&self, destination: Destination) -> Option<&SelectionState> {
        self.chosen.get(&destination)
    }

    /// The state of all destinations.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Destination, &SelectionState)> {
        self.chosen.iter().map(|(&destination, chosen)| (destination, chosen))
    }

    /// Sets the state of a destination; `None` removes it. Returns the previous state.
    pub fn set(&mut self, destination: Destination, chosen: Option<SelectionState>) -> Option<SelectionState> {
        match chosen {
            Some(chosen) => self.chosen.insert(destination, chosen),
            None => self.chosen.remove(&destination),
        }
    }
}

impl FromIterator<(Destination, SelectionState)> for Selection {
    fn from_iter<T: IntoIterator<Item = (Destination, SelectionState)>>(chosen: T) -> Self {
        Self { chosen: chosen.into_iter().collect() }
    }
}
