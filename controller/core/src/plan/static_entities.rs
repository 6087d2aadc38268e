//! What a switch needs besides table entries and meters: multicast groups, and subscriptions to P4Runtime digests.
//! *Fixture* and *static entity* both mean one of these.
//!
//! They depend only on the gateway's ports and on the switch's program. So the planner calls [`site_entities`] only
//! when it plans from scratch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use dmux_tables::{LanSourceDigest, MulticastGroup, PortId, SuspicionDigest, ViolationDigest};

use super::entries;
use super::site_change::PlannedSite;
use crate::model::MAX_COPIES;

/// Configuration of a digest (P4Runtime §9.8). Each list is limited in size, and waits for further messages until a
/// timeout. The switch does not repeat a message until its list is acknowledged or the acknowledgement times out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestRate {
    /// Maximum messages in a list.
    pub list: u16,
    /// Maximum time that a message waits for further ones.
    pub wait: Duration,
    /// Time for which a repeated message is suppressed while its list is not acknowledged.
    pub ack: Duration,
}

impl DigestRate {
    /// Differs from every planned configuration.
    pub(super) const UNKNOWN: Self = Self { list: 0, wait: Duration::ZERO, ack: Duration::ZERO };
}

/// For learned MAC addresses. Short, because frames to an address are flooded until it is learned.
pub const MAC_LEARNING_DIGESTS: DigestRate =
    DigestRate { list: 64, wait: Duration::from_millis(10), ack: Duration::from_secs(1) };

/// For hosts that exceed the rate of their virtual link (*metalink*). Not urgent: the switch sends at most one message
/// a second for each.
pub const VIOLATION_DIGESTS: DigestRate =
    DigestRate { list: 256, wait: Duration::from_millis(100), ack: Duration::from_secs(1) };

/// For backend servers whose clients get no answers. A failover waits for this message, and BMv2 keeps a list that is
/// not full for 100 to 200 ms. So one message fills a list.
const SUSPICION_DIGESTS: DigestRate =
    DigestRate { list: 1, wait: Duration::from_millis(1), ack: Duration::from_millis(100) };

/// The digests that controllers enable in every program.
pub const DIGESTS: [u32; 2] = [LanSourceDigest::ID, ViolationDigest::ID];

/// Identifies a multicast group or a digest subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FixtureKey {
    /// A multicast group.
    Group(MulticastGroup),
    /// The subscription to a digest, by digest id.
    Digest(u32),
}

impl fmt::Display for FixtureKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(group) => write!(f, "multicast group {group}"),
            Self::Digest(id) => write!(f, "digest {id:#010x}"),
        }
    }
}

/// A multicast group or a digest subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StaticEntity {
    /// Copies frames to these ports. A group in the switch with any other kind of replica reads as a group without
    /// ports, which is never planned.
    Group(MulticastGroup, BTreeSet<PortId>),
    /// Enables the digest with this id. `None` if the switch does not report the configuration, and so perhaps not
    /// whether the digest is enabled.
    Digest(u32, Option<DigestRate>),
}

impl StaticEntity {
    /// The key.
    pub fn key(&self) -> FixtureKey {
        match self {
            Self::Group(group, _) => FixtureKey::Group(*group),
            Self::Digest(id, _) => FixtureKey::Digest(*id),
        }
    }
}

/// The base of the ids of the multicast groups that copy a packet to several servers of an anycast group. Access links
/// use lower ids, and the P4Runtime server of BMv2 (PI) reserves those from 0x8000.
const COPY_GROUPS_BASE: u16 = 0x7f00;

/// The multicast group that makes this number of copies.
pub(super) fn copy_group(copies: u8) -> MulticastGroup {
    MulticastGroup(COPY_GROUPS_BASE + u16::from(copies))
}

/// The static configuration of a site: a multicast group that floods each LAN (*access link*), digests if there are
/// access links, and the groups for copies if the program supports them.
pub(super) fn site_entities(site: &PlannedSite, makes_copies: bool) -> BTreeMap<FixtureKey, StaticEntity> {
    let mut entities = Vec::new();
    for (index, link) in site.links() {
        entities.push(StaticEntity::Group(entries::flood_group(index), link.port_ids().collect()));
    }
    if makes_copies {
        for copies in 2..=MAX_COPIES {
            // The port is the number of the copy; the packet does not leave by it.
            let ports = (1..=copies).filter_map(|copy| PortId::new(copy.into())).collect();
            entities.push(StaticEntity::Group(copy_group(copies), ports));
        }
    }

    if !site.config.access_links.is_empty() {
        entities.push(StaticEntity::Digest(LanSourceDigest::ID, Some(MAC_LEARNING_DIGESTS)));
        entities.push(StaticEntity::Digest(ViolationDigest::ID, Some(VIOLATION_DIGESTS)));
    }
    if site.has_suspicions {
        entities.push(StaticEntity::Digest(SuspicionDigest::ID, Some(SUSPICION_DIGESTS)));
    }

    entities.into_iter().map(|entity| (entity.key(), entity)).collect()
}
