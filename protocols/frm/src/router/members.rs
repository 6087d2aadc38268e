//! The members of each multicast group among a router's own hosts. The hosts' reports change them, and the router asks
//! them for the receivers of each packet.
//!
//! The router with its hosts is a *domain*. Other domains learn of its groups from a Bloom filter, which this module
//! keeps in step with the members. A host is known by its *return path*, the address at which the router reaches it.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use dmux_kit::router::ReturnPath;

use super::group_filter::{Key, MAX_KEYS, OwnFilter};
use crate::ip::Packet;
use crate::membership::SourceFilter;

/// The hosts that have joined each group, and the Bloom filter that announces these groups to other domains.
#[derive(Debug)]
pub struct Members {
    /// For each group, the return paths of its members, with the sources that they want.
    groups: HashMap<IpAddr, BTreeMap<ReturnPath, SourceFilter>>,
    /// It counts the hosts that want each key, so a key stays until the last of them leaves.
    pub filter: OwnFilter,
    /// The number of groups and sources that all hosts have asked for.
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

    /// The number of groups with members.
    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// Sets the sources that a host wants. Without any, it leaves the group.
    pub fn set(&mut self, path: ReturnPath, group: IpAddr, wanted: SourceFilter) {
        // The new keys are added before the old ones are removed, so that the filter does not change for those that
        // stay.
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

    /// Lets a host leave a group.
    pub fn leave(&mut self, path: ReturnPath, group: IpAddr) {
        self.set(path, group, SourceFilter::default());
    }

    /// The hosts that want a packet, sorted.
    pub fn receivers(&self, packet: &Packet<'_>) -> impl Iterator<Item = ReturnPath> {
        let members = self.groups.get(&packet.destination).into_iter().flatten();
        members.filter(|(_, wanted)| wanted.accepts(packet.source)).map(|(path, _)| *path)
    }
}

/// A host's keys in the domain's filter: one for each included source, or one for the whole group. Other domains do not
/// learn of excluded sources, so their packets are dropped here.
fn keys(group: IpAddr, wanted: &SourceFilter) -> impl Iterator<Item = Key> {
    let (whole_group, included) =
        if wanted.excludes { (Some(Key::new(group, None)), None) } else { (None, Some(&wanted.sources)) };
    let source_keys = included.into_iter().flatten().map(move |source| Key::new(group, Some(*source)));
    source_keys.chain(whole_group)
}
