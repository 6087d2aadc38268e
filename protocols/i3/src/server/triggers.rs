//! The triggers that a server stores. A *trigger* sends the packets for an identifier to a host, or on to other
//! identifiers. It has a *lease*, and expires unless its owner inserts it again.
//!
//! An identifier has a prefix and a suffix of 128 bits each. A packet goes to the triggers with exactly its prefix, and
//! among these to the ones whose suffix matches best. Several hosts may have triggers for one identifier, and all get a
//! copy.

use std::collections::HashMap;
use std::time::Duration;

use dmux_kit::router::PATH_LEN;
use serde::{Deserialize, Serialize};

use crate::id::{Id, Name};
use crate::message::{Error, MAX_TRIGGERS};

/// Lifetime of a trigger that is not renewed.
pub const LEASE: Duration = Duration::from_secs(30);
/// Maximum number of triggers of a server.
const CAPACITY: usize = 1 << 22;

/// Where a trigger sends its packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Destination {
    /// The return path of a host, which is the address at which servers reach it.
    Path([u8; PATH_LEN]),
    /// Further identifiers, which the packet visits in order.
    Stack(Box<[Id]>),
}

#[derive(Debug)]
struct Trigger {
    suffix: u128,
    /// The host that may replace or remove it.
    owner: Name,
    destination: Destination,
    /// The end of its lease, in seconds.
    until: u32,
}

/// All triggers of a server, by the prefixes of their identifiers.
#[derive(Debug, Default)]
pub struct Triggers {
    by_prefix: HashMap<u128, Vec<Trigger>>,
    count: usize,
}

impl Triggers {
    pub fn count(&self) -> usize {
        self.count
    }

    /// Inserts or renews a host's trigger.
    pub fn insert(&mut self, now: Duration, id: Id, owner: Name, destination: Destination) -> Result<(), Error> {
        let trigger = Trigger { suffix: id.suffix, owner, destination, until: seconds(now + LEASE) };
        self.remove(id, owner);

        let is_prefix_full = self.by_prefix.get(&id.prefix).is_some_and(|same| same.len() >= MAX_TRIGGERS);
        if self.count >= CAPACITY || is_prefix_full {
            return Err(Error::TooManyTriggers);
        }

        // Most prefixes have one trigger.
        self.by_prefix.entry(id.prefix).or_insert_with(|| Vec::with_capacity(1)).push(trigger);
        self.count += 1;
        Ok(())
    }

    /// Removes a host's trigger. Those of other hosts for the same identifier stay.
    pub fn remove(&mut self, id: Id, owner: Name) {
        let Some(same) = self.by_prefix.get_mut(&id.prefix) else { return };
        self.count -= same.extract_if(.., |trigger| trigger.suffix == id.suffix && trigger.owner == owner).count();
        if same.is_empty() {
            self.by_prefix.remove(&id.prefix);
        }
    }

    /// The destinations of a packet for `id`: those of the triggers with the same prefix and the longest match of the
    /// suffix. Among equally long matches the later bits decide, so that all packets for `id` go to the same suffix.
    pub fn matching(&self, now: Duration, id: Id) -> impl Iterator<Item = &Destination> {
        let alive =
            self.by_prefix.get(&id.prefix).into_iter().flatten().filter(move |trigger| trigger.until > seconds(now));

        // The longer the common beginning of two suffixes, the smaller is their XOR.
        let best = alive.clone().map(|trigger| trigger.suffix).min_by_key(|suffix| suffix ^ id.suffix);
        alive.filter(move |trigger| Some(trigger.suffix) == best).map(|trigger| &trigger.destination)
    }

    /// Frees the triggers whose leases have ended.
    pub fn expire(&mut self, now: Duration) {
        self.by_prefix.retain(|_, same| {
            self.count -= same.extract_if(.., |trigger| trigger.until <= seconds(now)).count();
            !same.is_empty()
        });
    }
}

fn seconds(time: Duration) -> u32 {
    time.as_secs() as u32
}
