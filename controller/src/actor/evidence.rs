//! What has been seen to come through the switch. `witness` collects it, and the promises of `dmux status`
//! (`api/status/promises/`) judge it.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_wire::GatewayId;

use super::access::endpoint_watch::EndpointFault;
use crate::internal::model::{Destination, Endpoint, GroupAddress};
use crate::internal::path_checks::tunnels::Tunnel;

/// The most recent sign that something works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Sign {
    /// `what` is a sentence.
    Seen { what: &'static str, age: Duration },
    /// Checks are under way, and none has been answered.
    #[default]
    Awaited,
    /// Checks have gone unanswered for longer than any line takes.
    Missing,
    /// There is no way to get one. The text completes "not checked:".
    Unobtainable(&'static str),
}

impl Sign {
    /// The sign of something that works if either of two does: the later one that is seen, or else one that is unobtainable.
    /// A missing one leaves the other as it is, because the part that has failed has its own finding.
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
