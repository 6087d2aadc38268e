//! The evidence that the path of clients through this gateway works. `dmux status` calls a part of that path healthy
//! only if something has recently been seen to pass it, such as the answer to an ARP request or to a check. A [`Sign`]
//! is the latest such observation for one part.
//!
//! This file has only the types. `witness` fills them in when the actor is asked, and `api/status/promises/` judges
//! them.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_wire::GatewayId;

use super::access::endpoint_watch::EndpointFault;
use crate::internal::model::{Destination, Endpoint, GroupAddress};
use crate::internal::path_checks::tunnels::Tunnel;

/// The most recent sign that something works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Sign {
    /// Something has passed, `age` ago. `what` says what it was, as a sentence for the operator.
    Seen { what: &'static str, age: Duration },
    /// Checks are under way, and none has been answered.
    #[default]
    Awaited,
    /// Checks have gone unanswered for longer than the round trip of any link.
    Missing,
    /// This part cannot be checked. The text names it, and is printed after "not checked:".
    Unobtainable(&'static str),
}

impl Sign {
    /// Combines the signs of two alternatives, of which one is enough. The more recent `Seen` wins, and otherwise an
    /// `Unobtainable`. If `other` is only awaited or missing, `self` stays, because a failed part is reported by
    /// itself.
    pub fn or(self, other: Self) -> Self {
        match (self, other) {
            (Self::Seen { age: own_age, .. }, Self::Seen { age: other_age, .. }) if other_age < own_age => other,
            (Self::Seen { .. }, _) => self,
            (_, Self::Seen { .. } | Self::Unobtainable(_)) => other,
            (_, Self::Awaited | Self::Missing) => self,
        }
    }
}

/// A tunnel to another gateway.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TunnelEvidence {
    pub sign: Sign,
    /// If the sign is missing: a group whose new clients take the tunnel.
    pub affects: Option<GroupAddress>,
}

/// A sign for each part of the clients' path through this gateway.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// The way between the switch and this controller.
    pub cpu_port: Sign,
    /// The next hops with an address, by name.
    pub next_hops: BTreeMap<String, Sign>,
    pub ipv6_next_hops: BTreeMap<String, Sign>,
    /// The probed gateways.
    pub paths: BTreeMap<GatewayId, Sign>,
    /// The tunnels by which clients of groups are sent to other gateways.
    pub tunnels: BTreeMap<Tunnel, TunnelEvidence>,
    /// The routers that serve each protocol and provider.
    pub protocols: BTreeMap<Destination, Sign>,
    /// The groups with members at any gateway.
    pub groups: BTreeMap<GroupAddress, Sign>,
    /// The ports at which endpoints have spoken.
    pub lan_ports: BTreeMap<u16, Sign>,
    /// The endpoints whose frames get lost.
    pub endpoint_faults: Vec<(Endpoint, EndpointFault)>,
}
