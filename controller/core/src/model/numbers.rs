//! Assigns the two numbers of each *metalink*, the virtual link of a host on an access LAN. Both are unique at a
//! gateway.
//!
//! | number | purpose | free again after the metalink's removal |
//! | --- | --- | --- |
//! | *MLI* | identifies the metalink in frames | after a quarantine, so that late answers reach no other host |
//! | *cell* | selects its counters in the switch | at once |
//!
//! The quarantine also remembers the metalink's *owner*, its host and network. So `metalink.rs` can refuse a delayed
//! duplicate of the request (*claim*) that created the metalink. The state machine has no timer, so later claims
//! release the MLIs whose quarantine has ended.

use std::collections::BTreeMap;

use dmux_wire::{GatewayId, PROVISIONED_MLI_MAX};
use serde::{Deserialize, Serialize};

use super::metalink::{MetalinkId, Owner};
use super::{Model, Refusal};

/// Counter cells, and so metalinks, of each gateway: METALINK_CELLS of the gateway program.
pub const METALINK_CELLS: u16 = 16_384;
/// Quarantine of a removed metalink's MLI, in ms. Longer than a router's answers can be in flight, and than a claim is
/// retried. Differences between the proposers' clocks shorten it.
pub const MLI_QUARANTINE_MS: u64 = 120_000;
/// Maximum quarantined MLIs of a gateway when a metalink is claimed: enough for a thousand removals per second.
pub const MAX_QUARANTINED_MLIS: usize = 131_072;
/// Maximum MLIs that one claim releases from quarantine. More than one claim adds, so that the backlog shrinks without
/// a slow claim.
const MAX_RELEASED_PER_CLAIM: usize = 16;

/// Metalink identifier: unique at a gateway, 1 to [`PROVISIONED_MLI_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mli(pub u32);

/// Counter cell of a metalink in the switch: unique at a gateway, below [`METALINK_CELLS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cell(pub u16);

/// State of a gateway's number allocation.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Numbers {
    /// The last numbers assigned: the search for free ones starts after them.
    pub(super) last_mli: u32,
    pub(super) last_cell: u32,
    /// Quarantined MLIs and their last owner, by the end of the quarantine (ms since the Unix epoch).
    pub(super) resting: BTreeMap<(u64, Mli), Owner>,
    /// The last removed metalink of each owner in quarantine, so that a delayed duplicate of its claim does not create
    /// a new metalink.
    pub(super) gone: BTreeMap<Owner, QuarantinedMli>,
}

/// A removed metalink.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
// Its name in types.txt.
#[serde(rename = "Gone")]
pub(super) struct QuarantinedMli {
    /// The request number of the last claim.
    pub(super) request: u64,
    /// The end of the quarantine, in ms since the Unix epoch.
    until: u64,
    /// The reason for a rollback, if the switch could not be programmed.
    pub(super) why: Option<String>,
}

impl Numbers {
    /// The owner's removed metalink, if its quarantine has not ended.
    pub(super) fn recently_removed(&self, owner: &Owner, now: u64) -> Option<&QuarantinedMli> {
        self.gone.get(owner).filter(|gone| now < gone.until)
    }

    /// Quarantines the MLI of a removed metalink.
    pub(super) fn quarantine(&mut self, now: u64, mli: Mli, owner: Owner, request: u64, why: Option<String>) {
        let until = now.saturating_add(MLI_QUARANTINE_MS);
        self.resting.insert((until, mli), owner);
        self.gone.insert(owner, QuarantinedMli { request, until, why });
    }

    /// Releases the oldest quarantined MLI, if its quarantine has ended.
    fn release_quarantined(&mut self, now: u64) -> Option<Mli> {
        let (&(until, mli), &owner) = self.resting.first_key_value()?;
        if until > now {
            return None;
        }

        self.resting.remove(&(until, mli));
        // The owner's record may be that of a later metalink, whose quarantine goes on.
        if self.gone.get(&owner).is_some_and(|gone| gone.until <= now) {
            self.gone.remove(&owner);
        }
        Some(mli)
    }
}

/// A removed metalink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleasedMetalink<'a> {
    /// The previous owner.
    pub owner: Owner,
    /// Time of the removal, in ms since the Unix epoch.
    pub at: u64,
    /// The reason for a rollback, if the switch could not be programmed.
    pub given_back: Option<&'a str>,
}

impl Model {
    /// The removed metalink that last had this MLI, until the MLI is assigned again. Linear in the number of
    /// quarantined MLIs.
    pub fn released_metalink(&self, MetalinkId { gateway, mli }: MetalinkId) -> Option<ReleasedMetalink<'_>> {
        let numbers = self.state.access.numbers.get(&gateway)?;
        let (&(until, _), &owner) = numbers.resting.iter().rev().find(|((_, resting), _)| *resting == mli)?;
        // A later metalink of the same owner may have replaced the record.
        let gone = numbers.gone.get(&owner).filter(|gone| gone.until == until);
        let given_back = gone.and_then(|gone| gone.why.as_deref());
        Some(ReleasedMetalink { owner, at: until.saturating_sub(MLI_QUARANTINE_MS), given_back })
    }

    /// Assigns an MLI and a cell to a new metalink. Changes nothing if either has run out.
    pub(super) fn allocate_numbers(&mut self, at: u64, gateway: GatewayId) -> Result<(Mli, Cell), Refusal> {
        let numbers = self.state.access.numbers.entry(gateway).or_default();
        let free = self.totals.free_numbers(gateway);

        for _ in 0..MAX_RELEASED_PER_CLAIM {
            let Some(mli) = numbers.release_quarantined(at) else { break };
            free.mlis.release(mli.0);
        }
        if let Some((&(until, _), _)) = numbers.resting.first_key_value()
            && numbers.resting.len() >= MAX_QUARANTINED_MLIS
        {
            return Err(Refusal::MlisRest { retry_at: until });
        }

        let cell = free.cells.after(numbers.last_cell).ok_or(Refusal::TooManyMetalinks(METALINK_CELLS.into()))?;
        let mli = free.mlis.after(numbers.last_mli).ok_or(Refusal::TooManyMetalinks(PROVISIONED_MLI_MAX as usize))?;
        numbers.last_mli = mli;
        numbers.last_cell = cell;
        // The allocator counts from 1, and the switch's cells from 0.
        Ok((Mli(mli), Cell((cell - 1) as u16)))
    }
}
