//! BGP and BFD with the routers of a site, as state machines without IO or clock.
//!
//! Not for direct use: programs find the same items in `dmux_controller::announce`.

pub mod bfd;
pub mod bgp;

use std::collections::BTreeSet;

use dmux_wire::Ipv4Prefix;

/// This gateway's announcement to the neighbours of its site.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Announcement {
    /// The controller has just started, and it is unknown whether the switch forwards. Neighbours keep the routes of
    /// the previous process (RFC 4724).
    #[default]
    Undecided,
    /// These prefixes lead to the gateway. All others are withdrawn.
    Prefixes {
        prefixes: BTreeSet<Ipv4Prefix>,
        /// The gateway will withdraw them soon: neighbours have to prefer other gateways (RFC 8326).
        draining: bool,
    },
}

/// The same for the IPv6 prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Ipv6Announcement {
    #[default]
    Undecided,
    Withdrawn,
    Prefix {
        prefix: dmux_wire::internal::Ipv6Prefix,
        draining: bool,
    },
}
