//! The result of selection, which is also an input of the next one: the previous gateways for hysteresis, and the
//! routers that already have clients.
//!
//! A destination is a pair of protocol and provider. It has two sets of hash buckets, each of which leads to some
//! routers, so that its clients move to the backup by the change of a single table entry.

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
    /// Not registered, not live, or at a gateway that does not answer.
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
    /// Draining routers that still have clients in these buckets of the active side, besides the owners.
    pub leaving: BTreeMap<usize, RegistrationKey>,
}

impl SelectionState {
    /// The router that has the clients of a bucket of the active side: the draining one, if any.
    fn served_by(&self, bucket: usize) -> Option<RegistrationKey> {
        let served = &self.owners[self.side.number()];
        let leaving = self.leaving.get(&bucket.checked_rem(served.buckets().len())?);
        leaving.copied().or_else(|| served.owner_of(bucket))
    }

    /// The draining routers that keep clients when the buckets go to `new_owners`, by bucket.
    pub(crate) fn draining_routers(
        &self,
        new_owners: &BucketOwners,
        status_of: impl Fn(&RegistrationKey) -> OwnerStatus,
    ) -> BTreeMap<usize, RegistrationKey> {
        let mut draining = BTreeMap::new();
        for (bucket, new_owner) in new_owners.buckets().iter().enumerate() {
            let Some(old_owner) = self.served_by(bucket) else { continue };
            if Some(old_owner) != *new_owner && status_of(&old_owner) == OwnerStatus::Leaves {
                draining.insert(bucket, old_owner);
            }
        }
        draining
    }

    /// The previous assignment for a set of these gateways: that of their own side, if they had one. Else that of the
    /// active side, because routers that moved to a different gateway keep their clients.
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
