//! The plan: the entries of a switch as a pure function of the replicated state, of this gateway's own observations,
//! and of the site's cabling. Entries of tables that [`Entry`] lacks are neither shown nor written.

// This file keeps the programs of dmux's users compiling. They get it in place of `crate::plan`, which is called
// `inner` here. Some inner types gain variants with new features, which would break a user's exhaustive `match`. So
// this file re-exports the inner module, but hides each such type behind a frozen, *released* copy of the same name.
// The methods here convert their arguments, call the inner code, and convert the result.
//
// `twin!` implements both conversions: `inner` always succeeds, and `released` gives `None` for what was added later.
// `enum Name of inner { .. }` defines the copy of `inner::Name`; `a` and `b` only name its tuple fields for the macro.
// `Released, Inner, to_inner, to_released` connects two existing types by a closure for each direction.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

pub use dmux_tables::{AnyEntry as Entry, AnyKey as Key};
use dmux_wire::{GatewayId, PuntReason};

use super::{Twin, inner_all, released_pairs};
use crate::groups::{IngressProxy, Members, Proxies};
use crate::mac_table::MacTable;
use crate::model::{Endpoint, Mli, Model};
pub use crate::plan::*;
#[doc(hidden)]
pub use crate::plan::{
    MAC_LEARNING_DIGESTS as STATION_DIGESTS, PlanError as Unfit, StaticEntity as Fixture, UnknownEntry as Foreign,
};
use crate::{plan as inner, twin};

twin! {
    /// One update of a switch.
    #[derive(Debug, Clone, PartialEq)]
    enum Update of inner {
        Insert(a: Entry, b: Option<MeterRate>), Modify(a: Entry, b: Option<MeterRate>), Delete(a: Entry),
        DeleteForeign(a: Box<UnknownEntry>), SetPuntRate(a: PuntReason, b: PuntRate), InsertFixture(a: StaticEntity),
        ModifyFixture(a: StaticEntity), DeleteFixture(a: StaticEntity),
    }
}

twin! {
    /// The next action for the caller.
    #[derive(Debug, Clone, PartialEq)]
    enum Action of inner {
        Wait { until: Option<Duration> }, CheckPipeline, SetPipeline, ReadBack, Write(a: Vec<Update>),
    }
}

twin! {
    /// The outcome of an action, or a change of the connection.
    #[derive(Debug, Clone)]
    enum Event of inner {
        Connected, Disconnected { why: String }, Pipeline(a: Result<bool, String>), PipelineSet(a: Result<(), String>),
        ReadBack(a: Result<ReadBack, String>), Written(a: Result<Vec<Result<(), UpdateError>>, String>),
    }
}

twin! {
    /// The contents of a switch.
    #[derive(Debug, Clone, PartialEq, Default)]
    struct ReadBack of inner {
        entries: BTreeMap<Key, Entry>, meters: BTreeMap<Key, MeterRate>, foreign: Vec<UnknownEntry>,
        punt_rates: BTreeMap<PuntReason, PuntRate>, fixtures: BTreeMap<FixtureKey, StaticEntity>,
    }
}

twin! { Key, inner::Key, |key| key.into(), |key| key.released() }
twin! { Entry, inner::Entry, |entry| entry.into(), |entry| entry.released() }
twin! { Vec<Update>, Vec<inner::Update>, |all| inner_all(&all), |all| all.into_iter().map(Twin::released).collect() }
twin! {
    BTreeMap<Key, Entry>, BTreeMap<inner::Key, inner::Entry>,
    |map| inner_map(map), |map| Some(released_pairs(&map))
}
twin! {
    BTreeMap<Key, MeterRate>, BTreeMap<inner::Key, MeterRate>,
    |map| inner_map(map), |map| Some(released_pairs(&map))
}
twin! {
    Result<ReadBack, String>, Result<inner::ReadBack, String>,
    |read| read.map(Twin::inner), |read| read.map(Twin::released).transpose()
}

/// The inner form of a map with released keys.
fn inner_map<V: Twin<I>, I>(released: BTreeMap<Key, V>) -> BTreeMap<inner::Key, I> {
    released.into_iter().map(|(key, value)| (key.into(), value.inner())).collect()
}

/// The batches, of at most `batch` updates each, that turn the read-back contents into the plan, in the order of
/// writing.
pub fn diff(read: ReadBack, plan: &Plan, batch: usize) -> Vec<Vec<Update>> {
    let batches = inner::diff(read.inner(), plan, batch).into_iter();
    let batches = batches.map(|updates| updates.into_iter().filter_map(Update::released).collect::<Vec<_>>());
    batches.filter(|updates| !updates.is_empty()).collect()
}

// `view` converts a collection on first use, and keeps the result until the collection changes.
impl Plan {
    /// The entries, by key.
    pub fn entries(&self) -> &BTreeMap<Key, Entry> {
        self.entries.view(released_pairs)
    }

    /// The meter rates of the entries that have a meter.
    pub fn meters(&self) -> &BTreeMap<Key, MeterRate> {
        self.meters.view(released_pairs)
    }

    /// The keys that differ in `to`, and how.
    pub fn changes<'a>(&'a self, to: &'a Self) -> impl Iterator<Item = (Difference, &'a Key)> {
        self.changed_keys(to).filter_map(move |(how, key)| {
            // The result refers to the released key, which is stored in the plan that has the entry.
            let plan = if how == Difference::Missing { to } else { self };
            Some((how, plan.entries().get_key_value(&key.released()?)?.0))
        })
    }
}

impl Delta {
    /// The keys of the changed entries.
    pub fn keys(&self) -> &BTreeSet<Key> {
        self.keys.view(|keys| keys.iter().filter_map(|key| key.released()).collect())
    }
}

impl Planner {
    /// Plans from scratch, starting from the entries found in a switch.
    pub fn restore<'a>(&mut self, model: &Model, held: impl Iterator<Item = &'a Entry>) -> Delta {
        self.adopt_entries(model, inner_all(held).iter())
    }

    /// The keys of the entries of a metalink, the virtual link of a LAN host; empty if it is not planned.
    pub fn metalink_keys(&self, mli: Mli) -> Vec<Key> {
        self.keys_of_metalink(mli).into_iter().filter_map(Key::released).collect()
    }

    /// The keys of the entries that admit the frames by which a LAN host negotiates its metalinks.
    pub fn endpoint_keys(&self, endpoint: &Endpoint) -> Vec<Key> {
        self.keys_of_endpoint(endpoint).into_iter().filter_map(Key::released).collect()
    }

    /// The metalinks that need this entry.
    pub fn metalinks_of(&self, key: &Key) -> Vec<Mli> {
        self.metalinks_with(&(*key).into())
    }
}

impl MacTable {
    /// Restores the learned addresses from the entries found in a switch.
    pub fn restore<'a>(&mut self, now: Duration, held: impl Iterator<Item = &'a Entry> + Clone) {
        self.adopt_entries(now, inner_all(held).iter());
    }
}

impl Members {
    /// Restores the members from the entries found in a switch.
    pub fn adopt<'a>(&mut self, now: Duration, held: impl Iterator<Item = &'a Entry>) {
        self.adopt_entries(now, inner_all(held).iter());
    }
}

impl IngressProxy {
    /// Restores the members at other gateways from the entries found in a switch. `id` finds a gateway by its address.
    pub fn adopt<'a>(&mut self, held: impl Iterator<Item = &'a Entry>, id: impl Fn(Ipv4Addr) -> Option<GatewayId>) {
        self.adopt_entries(inner_all(held).iter(), id);
    }
}

impl Proxies {
    /// Restores the members at other gateways from the entries found in a switch. `id` finds a gateway by its address.
    pub fn adopt<'a>(&mut self, held: impl Iterator<Item = &'a Entry>, id: impl Fn(Ipv4Addr) -> Option<GatewayId>) {
        self.adopt_entries(inner_all(held).iter(), id);
    }
}
