//! The packets that a router with `--internet-only` has dropped, as its status has them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Numbers of dropped packets since the router's start. Reasons that have not occurred are missing.
pub type Denials = BTreeMap<Denial, u64>;

/// Reason why a client's packet is dropped. Its text completes "packets were dropped because".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Denial {
    OwnMachine,
    LocalNetwork,
    OtherClient,
    PrivateAddress,
    SpecialAddress,
    NoRoute,
    ForeignSource,
    Gateway,
    /// A reason of a later release.
    #[serde(other)]
    Other,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OwnMachine => "a client sent them to the router's machine",
            Self::LocalNetwork => "a client sent them to a local network of the router's machine",
            Self::OtherClient => "a client sent them to another client",
            Self::PrivateAddress => "a client sent them to a private address",
            Self::SpecialAddress => "a client sent them to a link-local, multicast or other special address",
            Self::NoRoute => "the router's machine has no IPv6 route to their destination",
            Self::ForeignSource => "a client sent them from an address that is not its own",
            Self::Gateway => "a client sent them to the machine of a gateway",
            Self::Other => "the router does not allow them",
        })
    }
}
