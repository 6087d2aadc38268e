//! Totals and indexes of the promised bandwidth, so that a request for more needs no scan of all promises. They are
//! derived from the state: not in snapshots, and rebuilt on restore.
//!
//! A *metalink* is a virtual link with a promised rate, from a host (*endpoint*) to the network of one protocol
//! (*metanet*). It takes its rate from an *access link*, for the time of a lease. A short-term lease *yields* when a
//! long-term one needs its capacity: it runs to its end, but is not renewed. Each metalink has two numbers at its
//! gateway: its *MLI* in frames, and the *cell* of its counters in the switch.
//!
//! `metalink.rs` adds and removes each metalink here, and `lease.rs` reads the totals for admission control.
//! `snapshot.rs` calls [`CapacityTotals::of`], which also checks a restored state.

use std::collections::{BTreeMap, BTreeSet};

use dmux_wire::{GatewayId, PROVISIONED_MLI_MAX};

use super::access::{Access, AccessLink, Endpoint, LinkKey};
use super::id_allocator::IdAllocator;
use super::metalink::{Metalink, Owner};
use super::metanet::MetanetUse;
use super::numbers::{METALINK_CELLS, Mli};
use super::{Destination, LeaseKind};

/// The promised capacity of one access link, in bit/s.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LinkTotals {
    /// By long-term leases.
    pub(super) long: u64,
    /// By short-term leases.
    pub(super) short: u64,
    /// The part of `short` that is not renewed.
    pub(super) yielding: u64,
    pub(super) metalinks: usize,
    /// The sum of the rates of each endpoint that has a metalink.
    pub(super) endpoints: BTreeMap<Endpoint, u64>,
    /// Short-term leases that do not yield, by the time of their grant.
    pub(super) unyielding: BTreeSet<(u64, Mli)>,
}

impl LinkTotals {
    /// The sum of all promised rates.
    pub(super) fn promised(&self) -> u64 {
        self.long.saturating_add(self.short)
    }

    fn add(&mut self, metalink: &Metalink) {
        let &Metalink { mli, endpoint, rate, lease, granted_at, yields, .. } = metalink;
        self.metalinks += 1;
        let promised = self.promised_by(lease);
        *promised = promised.saturating_add(rate);
        let of_endpoint = self.endpoints.entry(endpoint).or_default();
        *of_endpoint = of_endpoint.saturating_add(rate);

        match lease {
            LeaseKind::Long => {}
            LeaseKind::Short if yields => self.yielding = self.yielding.saturating_add(rate),
            LeaseKind::Short => {
                self.unyielding.insert((granted_at, mli));
            }
        }
    }

    fn remove(&mut self, metalink: &Metalink) {
        let &Metalink { mli, endpoint, rate, lease, granted_at, yields, .. } = metalink;
        self.metalinks -= 1;
        *self.promised_by(lease) -= rate;
        if let Some(of_endpoint) = self.endpoints.get_mut(&endpoint) {
            *of_endpoint -= rate;
            // Rates are never 0, so a sum of 0 means that the endpoint has no metalink.
            if *of_endpoint == 0 {
                self.endpoints.remove(&endpoint);
            }
        }

        match lease {
            LeaseKind::Long => {}
            LeaseKind::Short if yields => self.yielding -= rate,
            LeaseKind::Short => {
                self.unyielding.remove(&(granted_at, mli));
            }
        }
    }

    /// Whether the promises are within the limits of the access link.
    fn fit(&self, link: &AccessLink) -> bool {
        self.promised() <= link.capacity && self.endpoints.values().all(|&rate| rate <= link.endpoint_maximum)
    }

    fn promised_by(&mut self, kind: LeaseKind) -> &mut u64 {
        match kind {
            LeaseKind::Long => &mut self.long,
            LeaseKind::Short => &mut self.short,
        }
    }
}

/// The free numbers of a gateway: neither in use nor quarantined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FreeMetalinkNumbers {
    pub(super) mlis: IdAllocator,
    /// Cell numbers plus one, because cells count from 0 and the allocator from 1.
    pub(super) cells: IdAllocator,
}

impl Default for FreeMetalinkNumbers {
    fn default() -> Self {
        Self { mlis: IdAllocator::new(PROVISIONED_MLI_MAX), cells: IdAllocator::new(METALINK_CELLS.into()) }
    }
}

/// Totals and indexes of all metalinks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct CapacityTotals {
    /// The metalink of each *owner*: a pair of endpoint and metanet.
    owners: BTreeMap<Owner, Mli>,
    links: BTreeMap<LinkKey, LinkTotals>,
    metanets: BTreeMap<Destination, MetanetUse>,
    /// Ends of leases, by gateway.
    ends: BTreeMap<GatewayId, BTreeSet<(u64, Mli)>>,
    /// Free numbers of every gateway that has had a metalink.
    numbers: BTreeMap<GatewayId, FreeMetalinkNumbers>,
}

impl CapacityTotals {
    /// The MLI of an endpoint's metalink to a metanet.
    pub(super) fn mli_of(&self, owner: &Owner) -> Option<Mli> {
        self.owners.get(owner).copied()
    }

    /// The totals of an access link; `None` for one without metalinks.
    pub(super) fn link(&self, key: &LinkKey) -> Option<&LinkTotals> {
        self.links.get(key)
    }

    /// The totals of a gateway's access links that have metalinks.
    pub(super) fn links_of(&self, gateway: GatewayId) -> impl Iterator<Item = &LinkTotals> {
        let links = self.links.range(LinkKey::first_of(gateway)..);
        links.take_while(move |(key, _)| key.gateway == gateway).map(|(_, totals)| totals)
    }

    /// The number of a metanet's metalinks, and the sum of their rates.
    pub(super) fn metanet(&self, id: Destination) -> MetanetUse {
        self.metanets.get(&id).copied().unwrap_or_default()
    }

    /// The free MLIs and counter cells of a gateway.
    pub(super) fn free_numbers(&mut self, gateway: GatewayId) -> &mut FreeMetalinkNumbers {
        self.numbers.entry(gateway).or_default()
    }

    /// The gateway's next lease to end, with that time in ms since the Unix epoch.
    pub(super) fn first_lease_end(&self, gateway: GatewayId) -> Option<(u64, Mli)> {
        self.ends.get(&gateway)?.first().copied()
    }

    /// Counts a metalink, and takes its numbers.
    pub(super) fn add(&mut self, metalink: &Metalink) {
        let gateway = metalink.link.gateway;
        self.owners.insert(metalink.owner(), metalink.mli);
        self.ends.entry(gateway).or_default().insert((metalink.until, metalink.mli));

        let numbers = self.free_numbers(gateway);
        numbers.mlis.take(metalink.mli.0);
        numbers.cells.take(u32::from(metalink.cell.0) + 1);

        let metanet = self.metanets.entry(metalink.metanet).or_default();
        metanet.metalinks += 1;
        metanet.rate = metanet.rate.saturating_add(metalink.rate);

        self.links.entry(metalink.link.clone()).or_default().add(metalink);
    }

    /// The inverse of [`Self::add`], except that the MLI stays in use, for its quarantine.
    pub(super) fn remove(&mut self, metalink: &Metalink) {
        let gateway = metalink.link.gateway;
        self.owners.remove(&metalink.owner());
        if let Some(ends) = self.ends.get_mut(&gateway) {
            ends.remove(&(metalink.until, metalink.mli));
            if ends.is_empty() {
                self.ends.remove(&gateway);
            }
        }

        self.free_numbers(gateway).cells.release(u32::from(metalink.cell.0) + 1);

        if let Some(metanet) = self.metanets.get_mut(&metalink.metanet) {
            metanet.metalinks -= 1;
            metanet.rate -= metalink.rate;
            if metanet.metalinks == 0 {
                self.metanets.remove(&metalink.metanet);
            }
        }

        if let Some(link) = self.links.get_mut(&metalink.link) {
            link.remove(metalink);
            if link.metalinks == 0 {
                self.links.remove(&metalink.link);
            }
        }
    }

    /// Computes the totals of a state that was read from a snapshot.
    ///
    /// # Errors
    /// The inconsistency, if no sequence of commands leads to the state.
    pub(super) fn of(access: &Access) -> Result<Self, &'static str> {
        let mut totals = Self::of_metalinks(access)?;
        for (key, link_totals) in &totals.links {
            if !access.links.get(key).is_some_and(|link| link_totals.fit(link)) {
                return Err("an access link promises more than it has");
            }
        }

        // The MLI of a removed metalink rests in quarantine for a while: it belongs to no metalink, but is not free.
        for (&gateway, numbers) in &access.numbers {
            let free = totals.free_numbers(gateway);
            for (_, mli) in numbers.resting.keys() {
                free.mlis.take(mli.0);
            }
        }

        check_references(access)?;
        Ok(totals)
    }

    /// Checks and adds each metalink.
    fn of_metalinks(access: &Access) -> Result<Self, &'static str> {
        let mut totals = Self::default();
        let mut used_cells = BTreeSet::new();
        for (id, metalink) in &access.metalinks {
            if *id != metalink.id() {
                return Err("a metalink is stored under a wrong number");
            }
            if !access.links.contains_key(&metalink.link) || !access.metanets.contains_key(&metalink.metanet) {
                return Err("a metalink's access link or metanet does not exist");
            }

            let is_in_range = (1..=PROVISIONED_MLI_MAX).contains(&metalink.mli.0) && metalink.cell.0 < METALINK_CELLS;
            let is_cell_unused = used_cells.insert((id.gateway, metalink.cell));
            if !is_in_range || !is_cell_unused {
                return Err("a metalink's number is out of range or used twice");
            }
            if metalink.rate == 0 || totals.owners.contains_key(&metalink.owner()) {
                return Err("a metalink has no rate, or its endpoint has two to one metanet");
            }

            totals.add(metalink);
        }
        Ok(totals)
    }
}

/// Checks that the other parts of the state refer only to metanets, access links and metalinks that exist.
fn check_references(access: &Access) -> Result<(), &'static str> {
    // Exactly the multipoint metanets, whose hosts may exchange frames directly, have an MLI that all hosts share.
    let multipoint = access.metanets.values().filter(|metanet| metanet.multipoint).map(|metanet| metanet.id);
    if !access.shared.is_consistent() || !access.shared.metanets().eq(multipoint) {
        return Err("the shared MLIs are not those of the metanets that have one");
    }

    let have_numbers = access.metalinks.keys().all(|id| access.numbers.contains_key(&id.gateway));
    let are_waiting_valid = access.waiting.iter().all(|(key, list)| !list.is_empty() && access.links.contains_key(key));
    if !have_numbers || !are_waiting_valid {
        return Err("the quarantined numbers or the waiting claims do not match the metalinks");
    }

    // These are the metalinks that a metanet's policy has admitted without an operator.
    if access.automatic.iter().any(|id| !access.metalinks.contains_key(id)) {
        return Err("a metalink that does not exist is automatic");
    }
    Ok(())
}
