//! MAC learning for the access LANs: maps each MAC address to a port, so that the switch forwards frames instead of
//! flooding them.
//!
//! ```text
//!               digest from the switch (`lan_source` missed)              idle in the switch, or evicted
//!     unknown ────────────────────────────────────────────▶ known at a port ────────────────────────▶ unknown
//!                                                             ▲         │
//!                                                             └─────────┘ digest from another port: it moved
//! ```
//!
//! A *digest* is the message by which the switch reports a frame from an unknown source.
//!
//! Ageing is left to the switch, which sees every frame: a `lan_source` entry has an idle timeout ([`AGEING_TIME`]),
//! and the switch sends (and repeats, P4Runtime §16.4) a notification when no frame hit the entry for that long. So an
//! active host causes no messages and no writes, and the controller needs no timers. Digests are untrusted, because a
//! host can send frames from any address. Each *access link*, that is each LAN, has a fixed share of the table and of
//! the learning rate, so that forged addresses affect that link only.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_mechanisms::RateLimiter;
use dmux_tables::internal::{AccessLinkIndex, AnyEntry, LanForwardAction, LanForwardKey, LanSourceKey, PortId, VlanId};
use dmux_wire::MacAddr;
use thiserror::Error;

use crate::site::SiteConfig;

#[doc(hidden)]
pub use crate::compat::mac_table::*;

/// Maximum learned MAC addresses of all access links. Below the size of the switch's tables, because new entries are
/// inserted before the old ones, or those of an evicted address, are deleted.
pub const MAX_LEARNED_MACS: usize = 12_000;
/// Maximum addresses learned or moved per second, on all access links. The switch repeats the digests of the rest.
pub const LEARN_PER_SECOND: u32 = 500;
/// Maximum burst of learned or moved addresses.
pub const LEARN_BURST: u32 = 1_000;
/// Ageing time (IEEE 802.1Q, 8.8.3: bridges use 300 s by default).
pub const AGEING_TIME: Duration = Duration::from_secs(300);

/// A host's MAC address on one VLAN of an access link. VLANs learn independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LanMac {
    /// The access link.
    pub link: AccessLinkIndex,
    /// The VLAN id; 0 for untagged frames.
    pub vid: VlanId,
    /// The MAC address.
    pub mac: MacAddr,
}

/// Reason why a MAC address was not learned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum LearnError {
    /// The port does not belong to the link: the digest is from before a change of the site configuration.
    #[error("its port does not belong to the access link")]
    Port,
    /// The address belongs to the gateway.
    #[error("its address is the gateway's own")]
    Own,
    /// A multicast address, or zero.
    #[error("its address is not a unicast MAC address")]
    Group,
    /// The provisioned VLAN, that of the channels with a promised rate, connects to the gateway only, so it needs no
    /// learning.
    #[error("nothing is bridged on the provisioned VLAN")]
    Provisioned,
    /// The rate limit is reached; see [`LEARN_PER_SECOND`].
    #[error("this access link learns no more addresses at present, because of the rate limit")]
    Rate,
}

#[derive(Debug, Clone, Copy)]
struct LearnedPort {
    port: PortId,
    last_digest: DigestTime,
}

/// The time of a digest. The serial number orders the digests of the same instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DigestTime {
    at: Duration,
    serial: u64,
}

/// Where an address comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// Any host can cause digests, so their rate is limited.
    Digest,
    /// The address was learned before: by an earlier controller, or under an earlier configuration.
    Restored,
}

/// The part of the table for one access link.
#[derive(Debug)]
struct LinkTable {
    ports: BTreeSet<PortId>,
    /// The VLAN on which nothing is learned: see [`LearnError::Provisioned`].
    provisioned: Option<VlanId>,
    /// Addresses of the link, by their last digest.
    by_age: BTreeSet<(DigestTime, LanMac)>,
    /// Limits the addresses that are learned or moved.
    learning_limit: RateLimiter,
}

/// The MAC address table of the access LANs.
#[derive(Debug)]
pub struct MacTable {
    links: BTreeMap<AccessLinkIndex, LinkTable>,
    /// The gateway's own MAC addresses.
    own: BTreeSet<MacAddr>,
    known: BTreeMap<LanMac, LearnedPort>,
    /// Changes since the last [`MacTable::take_changes`].
    changes: BTreeMap<LanMac, Option<PortId>>,
    /// Serial number of digests.
    digest_serial: u64,
}

impl MacTable {
    /// An empty table for a site.
    pub fn new(site: &SiteConfig) -> Self {
        let mut links = BTreeMap::new();
        for (index, lan) in site.links() {
            let table = LinkTable {
                ports: lan.port_ids().collect(),
                provisioned: lan.provisioned(),
                by_age: BTreeSet::new(),
                learning_limit: RateLimiter::default(),
            };
            links.insert(index, table);
        }
        Self {
            links,
            own: site.ports.iter().map(|port| port.mac).collect(),
            known: BTreeMap::new(),
            changes: BTreeMap::new(),
            digest_serial: 0,
        }
    }

    /// The table for a changed site, with the addresses that are still valid at their ports. Its changes list them all.
    #[doc(hidden)]
    pub fn for_site(&self, site: &SiteConfig) -> Self {
        let mut table = Self::new(site);
        for (station, known) in &self.known {
            // The index of an access link is its position in the file, which may have changed.
            if let Some((link, _)) = site.links().find(|(_, link)| link.ports.contains(&known.port.get())) {
                // Rejected addresses are dropped, such as those of a VLAN that has become the provisioned one.
                let _ = table.learn_at(known.last_digest.at, LanMac { link, ..*station }, known.port, Source::Restored);
            }
        }
        table
    }

    /// Number of learned addresses.
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Whether no address is learned.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Maximum addresses of one access link.
    fn capacity_per_link(&self) -> usize {
        (MAX_LEARNED_MACS / self.links.len().max(1)).max(1)
    }

    /// Learns an address: the switch reported a frame from an unknown source at this port.
    pub fn heard(&mut self, now: Duration, station: LanMac, port: PortId) -> Result<(), LearnError> {
        self.learn_at(now, station, port, Source::Digest)
    }

    fn learn_at(&mut self, now: Duration, station: LanMac, port: PortId, source: Source) -> Result<(), LearnError> {
        let capacity = self.capacity_per_link();
        let link_count = self.links.len();
        let link =
            self.links.get_mut(&station.link).filter(|link| link.ports.contains(&port)).ok_or(LearnError::Port)?;
        if self.own.contains(&station.mac) {
            return Err(LearnError::Own);
        }
        if station.mac.is_multicast() || station.mac == MacAddr::ZERO {
            return Err(LearnError::Group);
        }
        if link.provisioned == Some(station.vid) {
            return Err(LearnError::Provisioned);
        }

        let before = self.known.get(&station).copied();
        let is_new_or_moved = before.is_none_or(|known| known.port != port);
        if is_new_or_moved && source == Source::Digest && !link.take_token(now, link_count) {
            return Err(LearnError::Rate);
        }

        // A new address at a full link evicts the one with the oldest digest.
        if let Some(known) = before {
            link.by_age.remove(&(known.last_digest, station));
        } else if link.by_age.len() >= capacity
            && let Some((_, oldest)) = link.by_age.pop_first()
        {
            self.known.remove(&oldest);
            self.changes.insert(oldest, None);
        }

        self.digest_serial += 1;
        let heard = DigestTime { at: now, serial: self.digest_serial };
        link.by_age.insert((heard, station));
        self.known.insert(station, LearnedPort { port, last_digest: heard });
        if is_new_or_moved {
            self.changes.insert(station, Some(port));
        }
        Ok(())
    }

    /// Ages out an address that sent no frame at this port for [`AGEING_TIME`]. Ignored if the address has moved
    /// meanwhile.
    pub fn age_out(&mut self, port: PortId, vid: VlanId, mac: MacAddr) {
        let Some((&index, link)) = self.links.iter_mut().find(|(_, link)| link.ports.contains(&port)) else { return };
        let station = LanMac { link: index, vid, mac };
        if let Some(known) = self.known.get(&station).copied().filter(|known| known.port == port) {
            link.by_age.remove(&(known.last_digest, station));
            self.known.remove(&station);
            self.changes.insert(station, None);
        }
    }

    /// Restores the table from a switch's entries, so that a restarted controller does not cause flooding.
    pub fn adopt_entries<'a>(&mut self, now: Duration, held: impl Iterator<Item = &'a AnyEntry> + Clone) {
        let sources: BTreeSet<LanSourceKey> = held
            .clone()
            .filter_map(|entry| if let AnyEntry::LanSource(key, _) = entry { Some(*key) } else { None })
            .collect();
        for entry in held {
            let AnyEntry::LanForward(LanForwardKey { link, vid, dst }, LanForwardAction::ToPort { port }) = *entry
            else {
                continue;
            };
            let station = LanMac { link, vid, mac: dst };
            // A learned address has two entries: `lan_forward` for frames to it, and `lan_source` for those from it.
            // Both must exist. And an address that a digest has reported already is newer than the switch's entries.
            if sources.contains(&LanSourceKey { port, vid, src: dst }) && !self.known.contains_key(&station) {
                // The next write deletes rejected entries from the switch.
                let _ = self.learn_at(now, station, port, Source::Restored);
            }
        }
    }

    /// Changes since the last call: the port of each new or moved address, `None` for removed ones.
    pub fn take_changes(&mut self) -> BTreeMap<LanMac, Option<PortId>> {
        std::mem::take(&mut self.changes)
    }
}

impl LinkTable {
    /// Whether the rate limit allows one more change. Each access link has an equal share.
    fn take_token(&mut self, now: Duration, link_count: usize) -> bool {
        let interval = Duration::from_secs(1) / LEARN_PER_SECOND;
        self.learning_limit.admits(now, interval * link_count.max(1) as u32, interval * LEARN_BURST)
    }
}

#[cfg(test)]
mod tests;
