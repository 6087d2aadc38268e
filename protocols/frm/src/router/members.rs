//! The members of each group in this domain.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use dmux_kit::router::ReturnPath;

use super::group_filter::{Key, MAX_KEYS, OwnFilter};
use crate::ip::Packet;
use crate::membership::SourceFilter;

#[derive(Debug)]
pub struct Members {
    groups: HashMap<IpAddr, BTreeMap<ReturnPath, SourceFilter>>,
    pub filter: OwnFilter,
    /// The groups and sources of all hosts.
    entries: usize,
}

impl Members {
    pub fn new(salt: u64) -> Self {
        Self { groups: HashMap::new(), filter: OwnFilter::new(salt), entries: 0 }
    }

    /// The number of entries that hosts may still add.
    pub fn room(&self) -> usize {
        MAX_KEYS.saturating_sub(self.entries)
    }

    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Sets the sources that a host wants. Without any, it leaves the group.
    pub fn set(&mut self, path: ReturnPath, group: IpAddr, wanted: SourceFilter) {
        self.entries += wanted.entries();
        keys(group, &wanted).for_each(|key| self.filter.add(key));
        let members = self.groups.entry(group).or_default();
        let before = if wanted.entries() > 0 { members.insert(path, wanted) } else { members.remove(&path) };
        if members.is_empty() {
            self.groups.remove(&group);
        }
        let before = before.unwrap_or_default();
        self.entries -= before.entries();
        keys(group, &before).for_each(|key| self.filter.remove(key));
    }

    /// The hosts that want a packet, sorted.
    pub fn receivers(&self, packet: &Packet<'_>) -> impl Iterator<Item = ReturnPath> {
        let members = self.groups.get(&packet.destination).into_iter().flatten();
        members.filter(|(_, wanted)| wanted.accepts(packet.source)).map(|(path, _)| *path)
    }
}

/// A host's keys in the domain's filter. Excluded sources are dropped in this domain only.
fn keys(group: IpAddr, wanted: &SourceFilter) -> impl Iterator<Item = Key> {
    let included = wanted.sources.iter().filter(|_| !wanted.excludes).copied().map(Some);
    included.chain(wanted.excludes.then_some(None)).map(move |source| Key::new(group, source))
}
