//! One step of a packet's [walk](super::Walk): the lookup in one table.
//!
//! `dmux explain` follows a packet through the entries that the controller has planned, or through those that the
//! switch has. Both can be asked for the entry with a given key, but not for the entry that matches a packet. So a
//! lookup lists all keys that would match, such as every prefix of an address, and the first that has an entry wins.

use std::net::{Ipv4Addr, Ipv6Addr};

use dmux_tables::internal::Prefix;
use dmux_wire::internal::Ipv6Prefix;

use crate::model::Ipv4Prefix;
use crate::plan::{Entry, Key};

/// A lookup in one table: the keys that match the packet, by descending precedence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    pub(crate) keys: Vec<Key>,
}

impl Lookup {
    /// A lookup by exact match.
    pub fn one(key: impl Into<Key>) -> Self {
        Self { keys: vec![key.into()] }
    }

    /// A longest-prefix match of an address. `key` makes the key of each prefix.
    pub fn longest(address: Ipv4Addr, key: impl Fn(Prefix<Ipv4Addr>) -> Key) -> Self {
        let prefix = |length| Prefix::new(Ipv4Prefix::containing(address, length).address(), length);
        Self { keys: (0..=32).rev().filter_map(prefix).map(key).collect() }
    }

    /// As [`longest`](Self::longest), for an IPv6 address.
    #[doc(hidden)]
    pub fn longest_ipv6(address: Ipv6Addr, key: impl Fn(Prefix<Ipv6Addr>) -> Key) -> Self {
        let prefix = |length| Prefix::new(Ipv6Prefix::containing(address, length).address(), length);
        Self { keys: (0..=128).rev().filter_map(prefix).map(key).collect() }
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

/// A stage that the packet passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hop {
    /// The lookup.
    pub lookup: Lookup,
    /// The matching entry; `None` for a miss.
    pub hit: Option<Entry>,
}
