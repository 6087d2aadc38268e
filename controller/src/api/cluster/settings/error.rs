//! The reasons why `dmux apply` refuses its files. It reports the first one that it finds, and changes nothing.
//!
//! `--prune` also removes the objects that the files omit. Entries are those of the tables that users add to the P4
//! program; they may come as TOML, or as the runtime JSON of p4lang/tutorials.

use std::fmt::Display;
use std::net::Ipv6Addr;

use thiserror::Error;

use super::pieces::MAX_TOKENS;
use crate::api::backend::FORMAT_TOO_OLD;
use crate::api::names::{UnknownGateway, UnprintableName};
use crate::api::user_tables::changes::NoRoom;

/// A mistake in the files, or in the command's options.
#[derive(Debug, Error)]
pub(super) enum SettingsError {
    /// `line` names the file, too.
    #[error("{line}: {fault}")]
    InFile { line: String, fault: Fault },
    /// The cluster refuses a change that no line asks for, which has this `description`.
    #[error("--prune: {description}: {fault}")]
    Removal { description: String, fault: Fault },
    #[error(
        "--prune would remove all other settings, because runtime JSON has only entries; add the file of your settings, \
         or empty the table with `dmux entry remove TABLE --all`"
    )]
    PruneWithOnlyJson,
    #[error("--gateway: {0}")]
    GatewayOption(UnknownGateway),
    #[error("--gateway is for the entries of your own tables, and the files have none; omit it")]
    GatewayOptionWithoutEntries,
}

/// What is wrong with one object.
#[derive(Debug, Error)]
pub(super) enum Fault {
    #[error("this object has more than {MAX_TOKENS} words and signs; is it the right file?")]
    ObjectTooLong,
    #[error("a cluster has no room for this many objects of one kind")]
    TooManyObjects,
    #[error("{first_line} has this object already; remove one")]
    Duplicate { first_line: String },
    #[error("{FORMAT_TOO_OLD}")]
    FormatTooOld,

    // Names.
    #[error(transparent)]
    Name(#[from] UnprintableName),
    #[error(transparent)]
    UnknownGateway(#[from] UnknownGateway),
    #[error("there is no peer {0:?}; begin with `dmux peer invite`")]
    UnknownPeer(String),
    #[error("there is no group {0:?}; give a name or an address of [[groups]]")]
    UnknownGroup(String),
    #[error("several groups have the name {0:?}; give the address of one")]
    AmbiguousGroup(String),

    // Prefixes and addresses.
    #[error("missing field `registration`")]
    NoRegistrationAddress,
    #[error("a cluster has one IPv6 prefix, which has no further keys")]
    Ipv6Prefix,
    #[error("{first_line} gives the groups at this address {address}; they share one")]
    OtherIpv6Address { first_line: String, address: Ipv6Addr },

    // Entries of users' tables.
    #[error("`gateways` is empty; name some, or omit the key to mean all")]
    EmptyGateways,
    #[error("a default action has neither `match` nor `priority`; omit them")]
    DefaultWithKeyInToml,
    #[error("a default action has neither \"match\" nor \"priority\"; omit them")]
    DefaultWithKeyInJson,
    #[error("field {0} takes one value, or a pair if its match kind is lpm, ternary or range")]
    MatchValues(String),
    #[error("dmux keeps no clone sessions; use a multicast group")]
    CloneSession,
    #[error(transparent)]
    NoRoom(#[from] NoRoom),

    /// The message of a parser, of the check against the P4 program, or of the cluster's state machine.
    #[error("{0}")]
    Other(String),
}

impl Fault {
    pub fn other(why: impl Display) -> Self {
        Self::Other(why.to_string())
    }
}
