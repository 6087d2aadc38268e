//! The replicated state and its queries.
//!
//! [`State`] is what a snapshot contains. [`Model`] adds the indexes, and is what the rest of the controller reads.
//! This file has its queries about gateways and registrations; each other subject has its queries in its own file.
//!
//! A *registration* is the entry of a protocol router, at the gateway that receives its keepalives. Clients ask for a
//! [`Destination`], and the switch distributes them over the routers that *serve* it by a *set* of hash buckets. A
//! *peer* is another operator's cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddrV4;
use std::ops::Bound;

use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use serde::{Deserialize, Serialize};

use super::access::Access;
use super::capacity::CapacityTotals;
use super::certified::Certifiers;
use super::dampening::Flaps;
use super::filters::Filters;
use super::index::Index;
use super::journal::Journal;
use super::machines::MachinesState;
use super::peering::PeeringState;
use super::revocation::Revocations;
use super::tombstones::Tombstones;
use super::user_entries::UserEntries;
use super::{
    AnycastPrefix, Change, Config, Gateway, Group, GroupAddress, Ipv4Prefix, Latency, Level, MemberSettings, NodeId,
    Registration, RegistrationKey, Scopes, SwitchOwner,
};
use crate::coordinates::Coordinate;

/// Maximum router indices, and so registrations: the size of the `router` table.
pub const MAX_REGISTRATIONS: usize = 131_072;
/// Maximum set ids, and so (protocol, provider) pairs: this many sets of [`DEFAULT_BUCKETS`](super::DEFAULT_BUCKETS)
/// use [`MAX_BUCKETS`](super::MAX_BUCKETS).
pub const MAX_DESTINATIONS: usize = 512;
/// Maximum length of a router's name in bytes.
pub const MAX_ROUTER_NAME: usize = 64;

/// Index of a router in every switch's `router` table: 1 to [`MAX_REGISTRATIONS`], unique among registrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RouterIndex(pub u32);

/// Id of a (protocol, provider) pair, from which the ids of its sets in every switch's `bucket` table are derived: 1 to
/// [`MAX_DESTINATIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SetId(pub u32);

impl fmt::Display for RouterIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for SetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The destination of a client's packets: a protocol, of one provider or of any.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Destination {
    pub protocol: ProtocolId,
    /// The provider, or [`ProviderId::ANY`].
    pub provider: ProviderId,
}

impl Destination {
    /// The routers of all providers of a protocol.
    pub const fn any(protocol: ProtocolId) -> Self {
        Self { protocol, provider: ProviderId::ANY }
    }

    /// The two destinations that a registration serves: its provider's and "any".
    pub fn served_by(registration: &Registration) -> [Self; 2] {
        let protocol = registration.key.protocol;
        [Self { protocol, provider: registration.provider }, Self::any(protocol)]
    }
}

/// A registration and its router index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    /// Its index in every switch's `router` table. Constant for the life of the registration.
    pub router: RouterIndex,
    pub registration: Registration,
}

/// The contents of a snapshot. [`format`](super::format) has the rules for changes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct State {
    /// The format version that all controllers of the cluster support. Snapshots are written in it and carry it as
    /// their version.
    #[serde(skip)]
    pub(super) level: Level,
    /// The log index of the last applied command.
    pub(super) applied: u64,
    pub(super) config: Config,
    pub(super) gateways: BTreeMap<GatewayId, Gateway>,
    /// The controller that may write to each gateway's switch.
    pub(super) owners: BTreeMap<GatewayId, SwitchOwner>,
    /// Boxed, because up to half of a map's slots are empty.
    pub(super) registrations: BTreeMap<RegistrationKey, Box<Registered>>,
    /// The set id of each destination that has a router.
    pub(super) sets: BTreeMap<Destination, SetId>,
    /// Round trips between gateways, by the measuring gateway and its target.
    pub(super) latencies: BTreeMap<(GatewayId, GatewayId), Latency>,
    /// The last sequence numbers of removed registrations, against replays.
    pub(super) tombstones: Tombstones,
    /// Round trips in µs between registered routers and their gateways.
    pub(super) router_rtts: BTreeMap<RegistrationKey, u32>,
    /// Registrations that an operator drains, regardless of their routers' requests.
    pub(super) drains: BTreeSet<RegistrationKey>,
    /// The penalties of routers that have left or changed recently.
    pub(super) flaps: Flaps,
    /// Time of each registration's last move between gateways, in ms since the Unix epoch.
    pub(super) moves: BTreeMap<RegistrationKey, u64>,
    pub(super) revocations: Revocations,
    /// The last assigned index: the search for a free one starts after it, so that an index is reused as late as
    /// possible.
    pub(super) last_router: u32,
    /// The last assigned set id, for the same purpose.
    pub(super) last_set: u32,
    pub(super) coordinates: BTreeMap<GatewayId, Coordinate>,
    /// Access LANs, and the bandwidth that is promised on them.
    pub(super) access: Access,
    #[serde(default)]
    pub(super) groups: BTreeMap<GroupAddress, Group>,
    /// For each anycast group, the prefixes whose clients another group serves. Groups without any are left out.
    #[serde(default)]
    pub(super) scopes: BTreeMap<GroupAddress, Scopes>,
    /// Anycast prefixes that only some gateways announce.
    #[serde(default)]
    pub(super) prefixes: BTreeMap<Ipv4Prefix, AnycastPrefix>,
    /// Gateways that an operator drains.
    #[serde(default)]
    pub(super) drained: BTreeSet<GatewayId>,
    /// Operators' settings of group members.
    #[serde(default)]
    pub(super) members: BTreeMap<GroupAddress, BTreeMap<SocketAddrV4, MemberSettings>>,
    #[serde(default)]
    pub(super) peering: PeeringState,
    /// The hosts that have joined by a token.
    #[serde(default)]
    pub(super) machines: MachinesState,
    #[serde(default)]
    pub(super) filters: Filters,
    /// The last port of each anycast group that has a range of ports.
    #[serde(default)]
    pub(super) last_ports: BTreeMap<GroupAddress, u16>,
    #[serde(default)]
    pub(super) ipv6: super::ipv6::Ipv6State,
    /// The CA behind each router, and behind each host with a virtual link.
    #[serde(default)]
    pub(super) certifiers: Certifiers,
    /// The entries of tables that users have added to the P4 program.
    #[serde(default)]
    pub(super) user_entries: UserEntries,
}

/// The replicated state, its indexes, the capacity totals of its access links, and a journal of recent changes. Models
/// are equal if their states are.
#[derive(Debug, Clone, Default)]
pub struct Model {
    pub(super) state: State,
    pub(super) index: Index,
    pub(super) totals: CapacityTotals,
    pub(super) journal: Journal,
}

impl PartialEq for Model {
    fn eq(&self, other: &Self) -> bool {
        self.state == other.state
    }
}

impl Eq for Model {}

impl Model {
    /// The state before the first command, with the default configuration.
    pub fn new() -> Self {
        Self::default()
    }

    /// The log index of the last applied command; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.state.applied
    }

    /// The cluster's format version. Where `apply` differs from an older release, it does so from this version on.
    pub fn level(&self) -> Level {
        self.state.level
    }

    /// The changes after log index `index`. `None` if the journal does not reach back that far, or if `index` lies
    /// before the snapshot that this model was restored from: then plan from scratch. May contain duplicates.
    pub fn changes_after(&self, index: u64) -> Option<Vec<Change>> {
        self.journal.since(index)
    }

    /// The cluster's configuration.
    pub fn config(&self) -> &Config {
        &self.state.config
    }

    /// The gateways, by id.
    pub fn gateways(&self) -> impl Iterator<Item = &Gateway> {
        self.state.gateways.values()
    }

    /// A gateway of this cluster.
    pub fn gateway(&self, id: GatewayId) -> Option<&Gateway> {
        self.state.gateways.get(&id)
    }

    /// Whether the gateway exists and belongs to this node.
    pub fn is_held_by(&self, id: GatewayId, node: NodeId) -> bool {
        self.gateway(id).is_some_and(|gateway| gateway.node == node)
    }

    /// Whether an operator drains the gateway.
    pub fn is_gateway_drained(&self, id: GatewayId) -> bool {
        self.state.drained.contains(&id)
    }

    /// The controller that may write to a gateway's switch.
    pub fn owner(&self, gateway: GatewayId) -> Option<&SwitchOwner> {
        self.state.owners.get(&gateway)
    }

    /// The registrations, by key. Routers that are imported from peers are among them.
    pub fn registrations(&self) -> impl ExactSizeIterator<Item = &Registered> {
        self.state.registrations.values().map(Box::as_ref)
    }

    /// The registrations in key order, from a bound on.
    pub fn registrations_from(&self, from: Bound<RegistrationKey>) -> impl Iterator<Item = &Registered> {
        self.state.registrations.range((from, Bound::Unbounded)).map(|(_, registered)| &**registered)
    }

    /// The registration with this key, own or imported from a peer.
    pub fn registration(&self, key: &RegistrationKey) -> Option<&Registered> {
        self.state.registrations.get(key).map(Box::as_ref)
    }

    /// The registrations that a gateway owns, by key.
    pub fn registrations_at(&self, gateway: GatewayId) -> impl Iterator<Item = &Registered> {
        self.index.keys_at(gateway).filter_map(|key| self.registration(key))
    }

    /// Whether an operator drains the registration, regardless of its router's requests.
    pub fn is_drained(&self, key: &RegistrationKey) -> bool {
        self.state.drains.contains(key)
    }

    /// Every destination with a registration, and its set id.
    pub fn destinations(&self) -> impl ExactSizeIterator<Item = (Destination, SetId)> {
        self.state.sets.iter().map(|(&destination, &set)| (destination, set))
    }

    /// The set id of a destination.
    pub fn set(&self, destination: Destination) -> Option<SetId> {
        self.state.sets.get(&destination).copied()
    }

    /// The gateways with a registration that serves the destination, by id.
    pub fn gateways_serving(&self, destination: Destination) -> impl Iterator<Item = GatewayId> {
        self.index.gateways_serving(destination)
    }

    /// Number of registrations that serve the destination, by gateway. The cost does not depend on that number.
    pub fn serving_counts(&self, destination: Destination) -> impl Iterator<Item = (GatewayId, usize)> {
        self.index.counts(destination)
    }

    /// The registrations at one gateway that serve the destination, by key.
    pub fn serving(&self, destination: Destination, gateway: GatewayId) -> impl Iterator<Item = &Registered> {
        self.index.serving(destination, gateway).filter_map(|key| self.registration(key))
    }

    /// The recorded round trip from one gateway's switch to another's.
    pub fn latency(&self, from: GatewayId, to: GatewayId) -> Option<&Latency> {
        self.state.latencies.get(&(from, to))
    }

    /// The draining registrations, by key: they keep their clients and get no new ones.
    pub fn draining(&self) -> impl Iterator<Item = &Registered> {
        self.index.draining().filter_map(|key| self.registration(key))
    }

    /// Whether any registration that serves the destination drains.
    pub fn drains(&self, destination: Destination) -> bool {
        self.index.drains(destination)
    }

    /// Whether all registrations at the gateway that serve the destination drain.
    pub fn all_drain(&self, destination: Destination, gateway: GatewayId) -> bool {
        self.index.all_drain(destination, gateway)
    }

    /// The registrations at one gateway that serve the destination and whose round trip is known, with that in µs, the
    /// closest first.
    pub fn closest(&self, destination: Destination, gateway: GatewayId) -> impl Iterator<Item = (u32, &Registered)> {
        let closest = self.index.closest(destination, gateway);
        closest.filter_map(|(rtt, key)| Some((*rtt, self.registration(key)?)))
    }

    /// The recorded round trip in µs between a router and its gateway.
    pub fn router_rtt(&self, key: &RegistrationKey) -> Option<u32> {
        self.state.router_rtts.get(key).copied()
    }

    /// The network coordinate that a gateway has published.
    pub fn coordinate(&self, gateway: GatewayId) -> Option<&Coordinate> {
        self.state.coordinates.get(&gateway)
    }

    /// Every recorded round trip.
    pub fn latencies(&self) -> impl Iterator<Item = (GatewayId, GatewayId, &Latency)> {
        self.state.latencies.iter().map(|(&(from, to), latency)| (from, to, latency))
    }
}
