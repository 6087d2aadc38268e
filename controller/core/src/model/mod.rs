//! The replicated state, on which all controllers agree by Raft.
//!
//! [`Model`] is a value and [`Model::apply_command`] a pure function of it: the same commands in the same order give
//! the same model, and the same snapshot bytes, on every controller. It reads no clock (commands carry their time
//! stamps) and iterates over ordered maps only. Each file adds the commands and queries of its subject to [`Model`].
//!
//! ```text
//! Command ──apply──▶ State (in snapshots) ──▶ Index, CapacityTotals (derived, rebuilt on restore)
//!                      └──▶ Journal (recent changes; not part of the state) ──▶ plan::Planner
//! ```
//!
//! | subject | files |
//! | --- | --- |
//! | the state and its stored form | `state.rs`, `snapshot.rs`, `format/` |
//! | commands | `command.rs`, `refusal.rs`, `apply.rs` |
//! | gateways, and the cluster's configuration | `gateway.rs`, `gateway_commands.rs`, `config.rs` |
//! | protocol routers | `registration.rs`, `register.rs`, `tombstones.rs`, `dampening.rs` |
//! | keys and CAs | `revocation.rs`, `certified.rs` |
//! | access LANs | `access.rs`, `uplink.rs`, `metanet.rs`, `shared.rs` |
//! | their hosts' virtual links | `metalink.rs`, `lease.rs`, `policy.rs`, `numbers.rs` |
//! | anycast groups | `group.rs`, `scope.rs`, `filters.rs`, `member_settings.rs`, `anycast_prefix.rs`, `ipv6.rs` |
//! | other clusters, joined machines, users' tables | `peering/`, `machines/`, `user_entries.rs` |

mod access;
mod anycast_prefix;
mod apply;
mod capacity;
pub(crate) mod certified;
mod command;
mod config;
mod dampening;
#[doc(hidden)]
pub mod filters;
mod fingerprint;
pub(crate) mod format;
mod gateway;
mod gateway_commands;
mod group;
mod id_allocator;
mod index;
pub(crate) mod ipv6;
mod journal;
mod lease;
#[doc(hidden)]
pub mod machines;
mod member_settings;
mod metalink;
mod metanet;
mod numbers;
#[doc(hidden)]
pub mod peering;
pub(crate) mod policy;
mod refusal;
mod register;
mod registration;
mod revocation;
mod scope;
mod shared;
mod snapshot;
mod state;
pub mod table_sizes;
mod tombstones;
pub(crate) mod uplink;
pub(crate) mod user_entries;

pub use access::{
    AccessLink, DEFAULT_LONG_LEASE_MS, DEFAULT_SHORT_LEASE_MS, Endpoint, LinkKey, LinkUse, MAX_ACCESS_LINKS,
    MAX_LEASE_MS, MAX_LINK_NAME, MAX_RATE, MIN_LEASE_MS, OutOfProfile, check_link_name,
};
pub use anycast_prefix::{AnycastPrefix, MAX_PREFIXES};
pub use command::{Command, MAX_RENEWALS, Reply};
pub use config::{
    Config, DEFAULT_ALL_PAIRS, DEFAULT_BUCKETS, DEFAULT_MARGIN_MS, DrainTimers, MAX_BUCKETS, MAX_BUCKETS_PER_SET,
    MAX_MARGIN_MS, MAX_PROTOCOLS, MAX_SERVICES, MIN_BUCKETS_PER_SET, Policy, ProtocolConfig, Timers,
};
pub use dampening::{Dampening, Flap, MAX_FLAPPING, Penalty};
pub use dmux_wire::{Ipv4Prefix, PrefixError};
pub use fingerprint::{Fingerprint, FingerprintError};
pub use format::{FormatError, Level};
pub use gateway::{Gateway, Latency, LatencySample, MAX_GATEWAY_NAME, MAX_GATEWAYS, NodeId, SwitchOwner, is_news};
pub(crate) use gateway_commands::is_host;
pub use group::{Group, GroupAddress, GroupPolicy, MAX_COPIES, MAX_GROUP_NAME, MAX_GROUPS, NoGroupAddress, Transport};
pub(crate) use id_allocator::IdAllocator;
pub use journal::{Change, MAX_JOURNAL};
pub use lease::{LeaseKind, MAX_WAITING, WAIT_GRACE_MS};
pub use member_settings::{MAX_MEMBER_SETTINGS, MemberSettings};
pub use metalink::{Claim, Limit, MAX_GIVE_BACK_REASON, MAX_METALINKS, Metalink, MetalinkId, Owner};
pub use metanet::{Admission, MAX_LISTED, MAX_METANET_NAME, MAX_METANETS, Metanet, MetanetUse};
pub use numbers::{Cell, MAX_QUARANTINED_MLIS, METALINK_CELLS, MLI_QUARANTINE_MS, Mli, ReleasedMetalink};
pub use refusal::Refusal;
pub use register::MOVE_HOLD_INTERVALS;
pub use registration::{MAX_ROUTER_CHAIN, Registration, RegistrationKey};
pub use revocation::{MAX_REVOCATION_NOTE, MAX_REVOCATIONS, MAX_REVOKED_ROUTERS, Revocation, RevokedRouter};
pub use scope::{MAX_SCOPES, Scopes};
pub use snapshot::{SNAPSHOT_VERSION, SnapshotError};
pub use state::{
    Destination, MAX_DESTINATIONS, MAX_REGISTRATIONS, MAX_ROUTER_NAME, Model, Registered, RouterIndex, SetId,
};
pub use tombstones::{MAX_TOMBSTONES, TOMBSTONE_MS};

#[cfg(test)]
mod tests;
