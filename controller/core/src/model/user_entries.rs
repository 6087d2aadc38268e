//! The entries of the tables, meters and multicast groups that users have added to the P4 program.
//!
//! They are stored by names, with the values as the user wrote them, because gateways may run different programs and a
//! program may change. Each controller translates them for its own switch (`crate::user_tables`).
//!
//! Entries are grouped by *resource*, such as one table. While a resource has an entry here, controllers delete all
//! others from it; a resource without entries is left alone. A *slot* is one key in a resource. It can have an entry
//! for all gateways, and entries for single gateways, which take precedence.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dmux_wire::GatewayId;
use serde::{Deserialize, Serialize};

use super::{Model, Refusal, Reply};

/// Maximum number of entries in the cluster. An entry for named gateways counts once for each of them.
pub const MAX_USER_ENTRIES: usize = 65_536;
/// Maximum encoded size of one entry with its id.
const MAX_ENTRY_BYTES: usize = 4096;

/// A part of a switch whose whole content the cluster decides, once it has an entry for it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    Table(String),
    DefaultAction(String),
    Meter(String),
    MulticastGroups,
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table(table) => write!(f, "table {table}"),
            Self::DefaultAction(table) => write!(f, "default action of table {table}"),
            Self::Meter(meter) => write!(f, "meter {meter}"),
            Self::MulticastGroups => f.write_str("multicast groups"),
        }
    }
}

/// Identifies a stored entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryId {
    pub resource: Resource,
    /// The entry's key in a form that is the same for all its spellings. Not for display.
    pub slot: String,
    /// `None`: for all gateways that have no entry of their own in this slot.
    pub gateway: Option<GatewayId>,
}

impl EntryId {
    /// Whether the ids differ at most in their gateways.
    pub fn has_same_slot(&self, other: &Self) -> bool {
        self.resource == other.resource && self.slot == other.slot
    }
}

/// Names with their values as text, sorted by name.
pub type NamedValues = Vec<(String, String)>;

/// The key of an entry, as the user wrote it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EntryKey {
    /// `priority` is 0 in a table without priorities.
    Table {
        table: String,
        matches: NamedValues,
        priority: u32,
    },
    DefaultAction {
        table: String,
    },
    MeterCell {
        meter: String,
        index: u32,
    },
    MulticastGroup {
        group: u32,
    },
}

/// An action with its arguments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionCall {
    pub name: String,
    pub params: NamedValues,
}

/// The two rates per second and the two bursts of a meter (RFC 2698), in the meter's unit: bytes or packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeterRates {
    pub cir: u64,
    pub cburst: u64,
    pub pir: u64,
    pub pburst: u64,
}

/// One copy that a multicast group makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Replica {
    pub port: u32,
    /// Tells egress which of several copies to one port it has.
    pub instance: u32,
}

/// An entry. Its kind of key decides which other fields it may have; `Program::check` refuses the rest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserEntry {
    pub key: EntryKey,
    pub action: Option<ActionCall>,
    pub rates: Option<MeterRates>,
    pub replicas: Vec<Replica>,
}

/// The gateways whose switches may still have a removed entry of a resource.
///
/// A resource without entries is left alone. So without this record, a switch whose controller is down during the
/// removal of the last entry would keep that entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Leftovers {
    /// The log index of the last removal.
    revision: u64,
    gateways: BTreeSet<GatewayId>,
}

/// All entries of users.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserEntries {
    /// The log index of the last change of `entries`.
    revision: u64,
    entries: BTreeMap<EntryId, UserEntry>,
    leftovers: BTreeMap<Resource, Leftovers>,
    /// The log index of the last change of each resource that has entries, so that controllers can skip the others.
    revisions: BTreeMap<Resource, u64>,
}

impl UserEntries {
    /// The log index of the last change. 0 before the first.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The entries by id. In each slot, the entry for all gateways comes before those for named ones.
    pub fn all(&self) -> &BTreeMap<EntryId, UserEntry> {
        &self.entries
    }

    /// The resources that have entries, each with the log index of its last change.
    pub fn resources(&self) -> &BTreeMap<Resource, u64> {
        &self.revisions
    }

    /// The entries of one resource, by id.
    pub fn of<'a>(&'a self, resource: &'a Resource) -> impl Iterator<Item = (&'a EntryId, &'a UserEntry)> {
        let first = EntryId { resource: resource.clone(), slot: String::new(), gateway: None };
        self.entries.range(first..).take_while(move |(id, _)| id.resource == *resource)
    }

    /// Those of them that a gateway's switch should have.
    pub fn at<'a>(&'a self, gateway: GatewayId, resource: &'a Resource) -> Vec<(&'a EntryId, &'a UserEntry)> {
        let mut effective: Vec<(&EntryId, &UserEntry)> = Vec::new();
        for (id, entry) in self.of(resource) {
            if id.gateway.is_some_and(|named| named != gateway) {
                continue;
            }
            // The gateway's own entry directly follows the one for all gateways, and replaces it.
            if effective.last().is_some_and(|(for_all, _)| for_all.has_same_slot(id)) {
                effective.pop();
            }
            effective.push((id, entry));
        }
        effective
    }

    fn note_change(&mut self, resource: &Resource, index: u64) {
        self.revision = index;
        if self.of(resource).next().is_some() {
            self.revisions.insert(resource.clone(), index);
        } else {
            self.revisions.remove(resource);
        }
    }

    /// The resources in which a gateway's switch may still have removed entries.
    pub fn leftovers_at(&self, gateway: GatewayId) -> impl Iterator<Item = &Resource> {
        let unconfirmed = self.leftovers.iter().filter(move |(_, leftovers)| leftovers.gateways.contains(&gateway));
        unconfirmed.map(|(resource, _)| resource)
    }
}

/// The entries of users in a model. Not a method, which would become part of the released interface of [`Model`].
pub fn user_entries(model: &Model) -> &UserEntries {
    &model.state.user_entries
}

impl Model {
    /// Adds an entry, or replaces the one with the same id.
    pub(super) fn put_user_entry(&mut self, id: &EntryId, entry: &UserEntry) -> Result<Reply, Refusal> {
        if let Some(gateway) = id.gateway {
            self.known_gateway(gateway)?;
        }
        let size = postcard::to_stdvec(&(id, entry)).map_or(usize::MAX, |bytes| bytes.len());
        if size > MAX_ENTRY_BYTES {
            return Err(Refusal::EntryTooLarge(MAX_ENTRY_BYTES));
        }

        let stored = &mut self.state.user_entries;
        match stored.entries.get(id) {
            Some(known) if known == entry => return Ok(Reply::Done),
            None if stored.entries.len() >= MAX_USER_ENTRIES => return Err(Refusal::TooManyEntries(MAX_USER_ENTRIES)),
            _ => {}
        }
        stored.entries.insert(id.clone(), entry.clone());
        stored.note_change(&id.resource, self.state.applied);
        Ok(Reply::Done)
    }

    /// Removes an entry, and notes the gateways whose switches still have to delete it.
    pub(super) fn remove_user_entry(&mut self, id: &EntryId) -> Result<Reply, Refusal> {
        let stored = &mut self.state.user_entries;
        if stored.entries.remove(id).is_none() {
            return Ok(Reply::Done);
        }
        stored.note_change(&id.resource, self.state.applied);

        let leftovers = stored.leftovers.entry(id.resource.clone()).or_default();
        leftovers.revision = stored.revision;
        if let Some(gateway) = id.gateway {
            leftovers.gateways.insert(gateway);
        } else {
            leftovers.gateways.extend(self.state.gateways.keys());
        }
        Ok(Reply::Done)
    }

    /// Records that a gateway's switch has none of the entries that were removed from a resource up to `revision`. A
    /// later removal may have left a further entry behind, so then the gateway stays listed.
    pub(super) fn confirm_emptied(
        &mut self,
        gateway: GatewayId,
        resource: &Resource,
        revision: u64,
    ) -> Result<Reply, Refusal> {
        let all = &mut self.state.user_entries.leftovers;
        if let Some(leftovers) = all.get_mut(resource)
            && leftovers.revision <= revision
        {
            leftovers.gateways.remove(&gateway);
        }
        all.retain(|_, leftovers| !leftovers.gateways.is_empty());
        Ok(Reply::Done)
    }

    /// Removes the entries and the leftovers of a removed gateway.
    pub(super) fn forget_user_entries(&mut self, gone: GatewayId) {
        let stored = &mut self.state.user_entries;
        let removed = stored.entries.extract_if(.., |id, _| id.gateway == Some(gone));
        let resources: BTreeSet<Resource> = removed.map(|(id, _)| id.resource).collect();
        for resource in &resources {
            stored.note_change(resource, self.state.applied);
        }

        for leftovers in stored.leftovers.values_mut() {
            leftovers.gateways.remove(&gone);
        }
        stored.leftovers.retain(|_, leftovers| !leftovers.gateways.is_empty());
    }
}
