//! Explains where the packets of a client go (`dmux explain`). [`explain`] gives a reason for each router. [`Walk`]
//! finds the entries that a packet hits; it misses in the tables that [`Entry`] lacks.
//!
//! A *draining* router keeps its clients and gets no new ones. The switch tells them apart by a register, of which an
//! element is a *cell*. A *metalink* is a virtual link that a host on the gateway's LAN leases.

// This file keeps the programs of dmux's users compiling. They get it in place of `crate::explain`, which is called
// `inner` here. Some inner types gain variants with new features, which would break a user's exhaustive `match`. So
// this file re-exports the inner module, but hides each such type behind a frozen, *released* copy of the same name.
// The methods here convert their arguments, call the inner code, and convert the result.
//
// `twin!` implements both conversions: `inner` always succeeds, and `released` gives `None` for what was added later.
// `enum Name of inner { .. }` defines the copy of `inner::Name`; `a` and `b` only name its tuple fields for the macro.
// `Released, Inner, to_inner, to_released` connects two existing types by a closure for each direction.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_tables::{Prefix, Priority8, VlanId};
use dmux_wire::{DropReason, MacAddr, PuntReason, internal};

use super::plan::{Entry, Key};
use super::{Twin, inner_all};
// The name that `Ingress` had in earlier releases.
#[doc(hidden)]
pub use crate::explain::Ingress as Way;
pub use crate::explain::*;
use crate::model::{Destination, Model, RouterIndex};
use crate::selection::{Choice, LocalState};
use crate::{explain as inner, twin};

twin! {
    /// The result for the packet.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Outcome of inner {
        Sent { router: RouterIndex, to: SocketAddrV4, port: u16, neighbour: MacAddr },
        Delivered { endpoint: MacAddr, port: u16, vid: VlanId, pcp: Priority8, queue: Priority8 },
        Punted(a: PuntReason), Dropped(a: DropReason),
    }
}

// The released `DropReason` is the public one of `dmux_wire`. It lacks the codes of later reasons.
twin! { DropReason, internal::DropReason, |reason| reason.into(), |reason| DropReason::from_code(reason.code()) }

impl Outcome {
    /// The egress port, if the packet is sent.
    pub fn port(&self) -> Option<u16> {
        Twin::<inner::Outcome>::inner(*self).port()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Twin::<inner::Outcome>::inner(*self).fmt(f)
    }
}

/// A lookup in one table: the keys that match the packet, by descending precedence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    keys: Vec<Key>,
}

impl Lookup {
    fn from_inner(lookup: inner::Lookup) -> Self {
        Self { keys: lookup.keys.into_iter().filter_map(Key::released).collect() }
    }

    /// A lookup by exact match.
    pub fn one(key: impl Into<Key>) -> Self {
        Self { keys: vec![key.into()] }
    }

    /// A longest-prefix match of an address. `key` makes the key of each prefix.
    pub fn longest(address: Ipv4Addr, key: impl Fn(Prefix<Ipv4Addr>) -> Key) -> Self {
        Self::from_inner(inner::Lookup::longest(address, |prefix| key(prefix).into()))
    }

    /// The keys, by descending precedence.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// The table's name.
    pub fn table(&self) -> &'static str {
        self.keys.first().map_or("", Key::table_name)
    }

    /// The matching entry with the highest precedence.
    pub fn best(&self, entry: impl FnMut(&Key) -> Option<Entry>) -> Option<Entry> {
        self.keys.iter().find_map(entry)
    }
}

/// A stage that the packet passed, with the matching entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hop {
    pub lookup: Lookup,
    pub hit: Option<Entry>,
}

/// A walk, in progress or complete: [`next`](Self::next) returns the keys to look up, and [`found`](Self::found) takes
/// the entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Walk {
    walk: inner::Walk,
    hops: Vec<Hop>,
}

impl Walk {
    /// The packet; for a frame from a metalink, as converted by the stages so far.
    pub fn question(&self) -> &Question {
        self.walk.question()
    }

    /// The hash bucket of the client, if one was looked up.
    pub fn bucket(&self) -> Option<u16> {
        self.walk.bucket()
    }

    /// The selected router, whether or not it is reachable.
    pub fn router(&self) -> Option<RouterIndex> {
        self.walk.router()
    }

    /// The draining router in the client's bucket, if any.
    pub fn leaving(&self) -> Option<Leaving> {
        self.walk.leaving()
    }

    /// The draining router for which the client's state is needed. No lookup is possible until then.
    pub fn awaited_presence(&self) -> Option<Leaving> {
        self.walk.awaited_presence()
    }

    /// Wraps an inner walk, and advances it to the next lookup that the released keys can express.
    fn from_inner(mut walk: inner::Walk) -> Self {
        // The caller cannot look up keys of tables that were added after the release, so those lookups miss.
        while let Some(lookup) = walk.next()
            && lookup.keys.iter().all(|key| key.released().is_none())
        {
            walk.found(lookup, None);
        }

        let mut hops = Vec::new();
        for hop in walk.hops() {
            let lookup = Lookup::from_inner(hop.lookup.clone());
            if !lookup.keys.is_empty() {
                hops.push(Hop { lookup, hit: hop.hit.and_then(Entry::released) });
            }
        }
        Self { walk, hops }
    }

    /// Advances the inner walk, and converts its hops again.
    fn step(&mut self, step: impl FnOnce(&mut inner::Walk)) {
        step(&mut self.walk);
        *self = Self::from_inner(self.walk.clone());
    }

    /// Starts at the packet's arrival.
    pub fn new(question: Question) -> Self {
        Self::from_inner(inner::Walk::new(question))
    }

    /// Runs a complete walk with this source of entries and the client's state at a draining router.
    pub fn through(question: Question, presence: Presence, entry: impl Fn(&Key) -> Option<Entry>) -> Self {
        Self::new(question).finish(presence, entry)
    }

    /// Completes a walk in the same way.
    pub fn finish(self, presence: Presence, entry: impl Fn(&Key) -> Option<Entry>) -> Self {
        Self::from_inner(self.walk.finish(presence, |key| entry(&key.released()?).map(Into::into)))
    }

    /// The walk of a router's answer to a packet from a metalink. `None` for other packets.
    pub fn back(&self) -> Option<Self> {
        self.walk.back().map(Self::from_inner)
    }

    /// Provides the client's state at the draining router of [`awaited_presence`](Self::awaited_presence).
    pub fn set_presence(&mut self, presence: Presence) {
        self.step(|walk| walk.set_presence(presence));
    }

    /// Provides that state, as read from this cell.
    pub fn set_presence_of_cell(&mut self, cell: u32, presence: Presence) {
        self.step(|walk| walk.set_presence_of_cell(cell, presence));
    }

    /// The next lookup; `None` at the end, and while the client's state at a draining router is needed.
    pub fn next(&self) -> Option<Lookup> {
        self.walk.next().map(Lookup::from_inner)
    }

    /// Provides the result of [`next`](Self::next).
    pub fn found(&mut self, lookup: Lookup, hit: Option<Entry>) {
        self.step(|walk| walk.found(inner::Lookup { keys: inner_all(&lookup.keys) }, hit.map(Into::into)));
    }

    /// The stages so far.
    pub fn hops(&self) -> &[Hop] {
        &self.hops
    }

    /// The result; `None` while lookups remain. One that [`Outcome`] lacks counts as a drop for `no_route`.
    pub fn outcome(&self) -> Option<Outcome> {
        Some(Twin::released(self.walk.outcome()?).unwrap_or(Outcome::Dropped(DropReason::NoRoute)))
    }
}

/// Gives a reason for each router of the destination's protocol.
pub fn explain(
    model: &Model,
    local: &LocalState,
    to: Destination,
    choice: Option<&Choice>,
    walk: &Walk,
) -> Explanation {
    inner::explain(model, local, to, choice, &walk.walk)
}
