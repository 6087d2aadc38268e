//! The *plan*: the entries that a switch should have. It is a pure function of the replicated state (`Model`), of this
//! gateway's own observations (`LocalState`), and of its ports and routes (the *site*).
//!
//! ```text
//! Model ─┐                      ┌─▶ Plan ──┐
//! Local ─┼─▶ Planner (by change)┤          ├─▶ Reconciler ──▶ Action: check, set, read back, write
//! Site ──┘   plan() (in full)   └─▶ Delta ─┘       ▲
//!                                                  └── Event: the switch's answer
//! ```
//!
//! The controller's event loop owns one [`Planner`] and one [`Reconciler`]. It reports each change to the planner,
//! which updates the [`Plan`] and returns the changed keys as a [`Delta`]. The reconciler compares these with the
//! switch, and returns the actions that the event loop performs by P4Runtime.
//!
//! Besides table entries, a plan has the rates of meters, among them those for packets to the controller (*punts*). It
//! also has *fixtures*: multicast groups and subscriptions to digests.

mod affected;
mod destinations;
mod diff;
mod endpoint_numbers;
mod entries;
mod filters;
mod gateway;
mod groups;
mod ipv6;
mod metalink_routers;
mod metalinks;
mod planner;
mod reconcile;
mod restore;
mod site_change;
mod sorted_maps;
mod static_entities;
mod traffic_classes;
mod with_view;

use std::collections::{BTreeMap, BTreeSet};

use dmux_tables::internal::SetId;
use dmux_wire::PuntReason;

pub use crate::site::{
    AccessLan as AccessLink, CONTROL_RATE, DEFAULT_PUNT_RATES, DISCOVERY_RATE, ECHO_RATE, MAX_ROUTES, METALINK_BURST,
    MeterRate, NextHop, Port, PortRole, PuntRate, Route, SiteConfig, SiteError,
};
pub use diff::{Difference, Update, diff};
pub use dmux_tables::internal::{AnyEntry as Entry, AnyKey as Key};
pub use endpoint_numbers::MAX_ENDPOINTS;
pub use filters::filter_entry;
pub use metalinks::PlanError;
pub use planner::Planner;
pub use reconcile::{Action, Event, ReadBack, Reconciler, ReconcilerOptions, State, Status, UnknownEntry, UpdateError};
pub use static_entities::{DIGESTS, DigestRate, FixtureKey, MAC_LEARNING_DIGESTS, StaticEntity, VIOLATION_DIGESTS};
pub use traffic_classes::TrafficClasses;

use self::with_view::WithView;
use crate::model::Model;
use crate::selection::{LocalState, Selection};

/// The desired contents of a switch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    pub(crate) entries: WithView<BTreeMap<Key, Entry>>,
    /// The meters of the entries that have one.
    pub(crate) meters: WithView<BTreeMap<Key, MeterRate>>,
    punt_rates: BTreeMap<PuntReason, PuntRate>,
    fixtures: BTreeMap<FixtureKey, StaticEntity>,
    /// The sets of hash buckets that are kept ready for a failover. Nothing refers to them yet, so they are written
    /// late.
    standby_sets: BTreeSet<SetId>,
    /// The Raft log index of the state behind the plan.
    applied: u64,
}

impl Plan {
    /// The entries, by key.
    pub fn table_entries(&self) -> &BTreeMap<Key, Entry> {
        &self.entries
    }

    /// The keys that differ in `to`, and how.
    pub fn changed_keys<'a>(&'a self, to: &'a Self) -> impl Iterator<Item = (Difference, &'a Key)> {
        sorted_maps::differing(&self.entries, &to.entries).map(move |key| {
            let difference = if !self.entries.contains_key(key) {
                Difference::Missing
            } else if !to.entries.contains_key(key) {
                Difference::Unexpected
            } else {
                Difference::Different
            };
            (difference, key)
        })
    }

    /// The meter rates of the entries that have a meter.
    pub fn meter_rates(&self) -> &BTreeMap<Key, MeterRate> {
        &self.meters
    }

    /// The rate of each punt reason's meter.
    pub fn punt_rates(&self) -> &BTreeMap<PuntReason, PuntRate> {
        &self.punt_rates
    }

    /// The multicast groups and digest subscriptions. They change only with the site's cabling.
    pub fn fixtures(&self) -> &BTreeMap<FixtureKey, StaticEntity> {
        &self.fixtures
    }

    /// The log index of the state behind the plan.
    pub fn applied(&self) -> u64 {
        self.applied
    }
}

/// The keys of entries that a change of the plan added, modified or removed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Delta {
    pub(crate) keys: WithView<BTreeSet<Key>>,
    /// Punt rates, multicast groups or digests have changed, too.
    has_static_changes: bool,
}

impl Delta {
    /// Whether the change leaves the switch's contents as they are.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.has_static_changes
    }

    /// The keys of the changed entries.
    pub fn changed_keys(&self) -> &BTreeSet<Key> {
        &self.keys
    }

    /// Adds the keys of another change.
    pub fn extend(&mut self, other: Self) {
        self.keys.extend(other.keys.iter());
        self.has_static_changes |= other.has_static_changes;
    }
}

/// Computes the plan from scratch. `previous` is the previous selection, for hysteresis; start with
/// [`Selection::default`].
pub fn plan(model: &Model, local: &LocalState, site: &SiteConfig, previous: &Selection) -> (Plan, Selection) {
    let planner = Planner::new(site.clone(), model, local.clone(), previous);
    planner.into_parts()
}

#[cfg(test)]
mod tests;
