//! For the crates of dmux: any release may change it.
//!
//! `dmux-controller` re-exports this crate's public modules to users, so whatever is public in them has to stay for
//! ever. Items that only dmux's own crates need are private there, and are reached through this module. [`explain`],
//! [`model`] and [`plan`] are here in their current form, while users get the released form from
//! [`compat`](crate::compat).

use std::collections::BTreeSet;

use crate::admission::chain::Authorities;
use crate::model::Fingerprint;

pub use crate::admission::Refused;
pub use crate::admission::expiry::{SITE_AUTHORITY, SeenCertificate, is_of_site, warn_from};
pub use crate::model::certified::{AuthorityRecord, Certified};
pub use crate::model::format::{decode, encode};
pub use crate::model::ipv6::{Ipv6View, scope_command};
pub use crate::model::policy::{PolicyEffect, is_automatic};
pub use crate::model::uplink::UplinkUse;
pub use crate::next_hops::ipv6::Ipv6Resolver;
pub use crate::next_hops::neighbour::Contact as NextHopContact;
pub use crate::observed::NOT_EXPIRED;
pub use crate::probing::stamps::ClockUnit;
pub use crate::provisional::Provisional;
pub use crate::registration::diagnosis::{Diagnosis, Server};
pub use crate::site::ipv6::{Ipv6Route, Ipv6Site};
pub use crate::site::next_hop_cells::{Reachability, own_cells, routes_by};
pub use crate::{explain, model, plan};
pub use dmux_controller_routing::Ipv6Announcement;

/// Counts of the flows of anycast groups in the switch.
pub mod census {
    pub use crate::groups::census::*;
    pub use crate::groups::flow_owners::*;
}

/// The limit on log lines about the members of anycast groups.
pub mod change_log {
    pub use crate::groups::change_log::*;
}

/// Machines that have joined by a token.
pub mod machines {
    pub use crate::model::machines::hosts::MAX_SUBNETS;
    pub use crate::model::machines::invitations::TokenMaker;
    pub use crate::model::machines::member_grants::MemberGrants;
    pub use crate::model::machines::removal::RemovedMachine;
    pub use crate::model::machines::view::{MachinesView, Standing};
}

/// The authorities without those that have one of these keys. The result may trust nobody.
pub fn authorities_without(all: &Authorities, keys: &BTreeSet<Fingerprint>) -> Authorities {
    all.without(keys)
}

/// Whether an authority of `before` is missing in `after`.
pub fn is_authority_removed(before: &Authorities, after: &Authorities) -> bool {
    !after.include(before)
}

/// Messages between controllers about anycast groups.
pub mod messages {
    pub use crate::groups::messages::*;
}

/// Checks of routers and members on the path of their clients.
pub mod path_checks {
    pub use crate::path_checks::*;
}

/// The members of anycast groups.
pub mod members {
    pub use crate::groups::member_state::{IDLE_LEASE, ServerReport};
    pub use crate::groups::remote::{Contact, RemoteMembers};
}

/// Statistics of anycast groups.
pub mod statistics {
    pub use crate::groups::statistics::*;
}

/// The rates of a site's links.
pub mod lines {
    pub use crate::site::lines::*;
}

/// The kernel's queue in front of a slow switch.
pub mod switch_input {
    pub use crate::site::switch_input::*;
}

/// ICMPv6 errors for punted packets.
pub mod icmpv6 {
    pub use crate::arp_icmp::icmpv6::*;
}

/// The entries of the tables that users have added to the P4 program.
pub mod user_tables {
    pub use crate::model::user_entries::*;
    pub use crate::user_tables::*;
}
