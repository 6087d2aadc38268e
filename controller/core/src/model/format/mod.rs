//! Serialisation format of the replicated state, commands and replies. It can grow while controllers of several
//! releases form one cluster.
//!
//! All data is postcard, which writes no names: a struct is its fields in order, and an enum is the number of its
//! variant. Each release that adds something has a new format version, its [`Level`]. The *cluster's level* is the
//! highest one that all its controllers support, and they all write in that. `types.txt` lists what each level
//! contains, so the same Rust types read and write every level.
//!
//! # To add something
//! 1. Add a field at the end of its struct or variant, with `#[serde(default)]`: data of an older level gets that
//!    value. Add a variant at the end of its enum.
//! 2. Do not remove, rename, move or retype anything. Obsolete fields and variants stay and are ignored.
//! 3. Add a line to `types.txt` under [`Level::NEWEST`]; a test prints it.
//! 4. All controllers have to compute the same state, also those of the previous release. So where `apply` changes, use
//!    the new behaviour only if `self.level()` has reached the new level. A new variant of [`Reply`](super::Reply) is
//!    such a change too. Below its level, a new [`Refusal`](super::Refusal) travels as its text.
//! 5. A command that the cluster's level lacks, or that sets a field which it lacks, is not proposed:
//!    [`Store::propose`](dmux_raft_store::Store::propose) reports which controllers to upgrade. Code that proposes
//!    without an operator's request checks the level first.
//!
//! The level of a release is frozen: later additions get the next one (raft-store/FORMAT.md lists them).

mod read;
mod types;
mod write;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod trace;

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use read::Reader;
use write::Writer;

/// A version of the format, also used as the version of snapshots. Increases by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Level(pub u8);

impl Level {
    /// The first version with upgrades. Every cluster starts with it.
    pub const V15: Self = Self(15);
    /// Adds commands that raise the format version, transfer a gateway, expire or adopt a router without a penalty, and
    /// clear a penalty.
    pub const V16: Self = Self(16);
    /// Adds anycast groups.
    pub const V17: Self = Self(17);
    /// Adds policies of anycast groups.
    pub const V18: Self = Self(18);
    /// Adds scopes of anycast groups, and anycast prefixes that some gateways announce.
    pub const V19: Self = Self(19);
    /// Adds draining of gateways and of group members, and operators' weights of members.
    pub const V20: Self = Self(20);
    /// Adds peering with other clusters.
    pub const V21: Self = Self(21);
    /// Adds the reasons of refusals of peering.
    pub const V22: Self = Self(22);
    /// Adds machines that join by a token, filters, and ranges of ports. A renewed certificate is no flap.
    pub const V23: Self = Self(23);
    /// Adds the IPv6 prefix, and IPv6 addresses, scopes and filters.
    pub const V24: Self = Self(24);
    /// Adds the removal of machines, and the makers of invitations. A revocation ends invitations.
    pub const V25: Self = Self(25);
    /// Adds the withdrawal of a group from a machine.
    pub const V26: Self = Self(26);
    /// Adds the capacities of uplinks. A metanet's policy applies to the renewals of the metalinks that it has
    /// admitted.
    pub const V27: Self = Self(27);
    /// Adds the CAs of routers and metalinks, which end with their CA, and the IPv6 addresses of the gateways'
    /// machines.
    pub const V28: Self = Self(28);
    /// Adds the entries of users' tables, meters and multicast groups.
    pub const V29: Self = Self(29);

    /// The oldest version that this program supports.
    pub const FIRST: Self = Self::V15;
    pub const NEWEST: Self = Self::V29;

    /// Whether this program supports the version.
    pub fn is_known(self) -> bool {
        (Self::FIRST..=Self::NEWEST).contains(&self)
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The error for data that cannot be written or read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FormatError {
    /// A controller of an older release could not read it.
    #[error("the cluster's format has level {level}, which has no {what}: upgrade all controllers first")]
    Lacks {
        /// The missing variant or field.
        what: String,
        level: Level,
    },
    /// Written by a newer release.
    #[error(
        "it has format level {0}, and this release knows {first} to {newest}: upgrade this controller",
        first = Level::FIRST,
        newest = Level::NEWEST
    )]
    Unknown(Level),
    /// There are bytes after the value.
    #[error("{0} bytes are left over")]
    LeftOver(usize),
    /// Not a valid encoding of the type.
    #[error("{0}")]
    Postcard(#[from] postcard::Error),
    /// An error of a type's own `Serialize` or `Deserialize`.
    #[error("{0}")]
    Custom(String),
}

/// Appends a value to `out` in a format version. Omits the fields that this version lacks. If one of them is not zero,
/// the bytes come with an error that names it, and the caller decides whether the loss matters.
pub(super) fn write<T: Serialize>(
    value: &T,
    level: Level,
    out: Vec<u8>,
) -> Result<(Vec<u8>, Option<FormatError>), FormatError> {
    match types::older_types(level) {
        None if level == Level::NEWEST => Ok((postcard::to_extend(value, out)?, None)),
        None => Err(FormatError::Unknown(level)),
        Some(older) => Writer::write(value, older, out),
    }
}

/// Appends a value to `out` in a format version. Fails if that version cannot represent the value.
pub fn encode<T: Serialize + DeserializeOwned>(value: &T, level: Level, out: Vec<u8>) -> Result<Vec<u8>, FormatError> {
    let start = out.len();
    let (out, left_out) = write(value, level, out)?;
    if let Some(left_out) = left_out {
        // The omitted value may still be the default, which need not be zero.
        let read: T = decode(&out[start..], level)?;
        if postcard::to_stdvec(&read)? != postcard::to_stdvec(value)? {
            return Err(left_out);
        }
    }
    Ok(out)
}

/// The inverse of [`encode`]. Fields that the version lacks have their default.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], level: Level) -> Result<T, FormatError> {
    let (value, rest) = match types::older_types(level) {
        None if level == Level::NEWEST => postcard::take_from_bytes(bytes)?,
        None => return Err(FormatError::Unknown(level)),
        Some(older) => Reader::read(bytes, older)?,
    };
    if rest.is_empty() { Ok(value) } else { Err(FormatError::LeftOver(rest.len())) }
}
