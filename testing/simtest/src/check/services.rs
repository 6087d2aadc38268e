//! Two invariants for all faults, which `Checks::during` checks:
//!
//! - A switch that could use a live member of the anycast group sends new flows only to live members.
//! - An endpoint that has got its *metalink*, a leased share of its gateway's LAN, can use it.
//!
//! A *site* is one gateway: a switch with its controller. A switch sends a new flow to a *target*: one of the members
//! that have joined at its site, or another gateway, whose switch then selects a member. A controller *checks* its own
//! members by probes. A switch whose controller is off goes on forwarding, so its members are *unchecked*.
//!
//! Controllers need time to react, so each finding is a `TemporaryViolation`: it fails the run only if it lasts.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_controller::internal::Ipv6View;
use dmux_controller::model::Transport;

use super::TemporaryViolation;
use super::answered::ANSWERED_WITHIN;
use crate::endpoint::Endpoint;
use crate::group_paths::{Arrival, serves_ipv6, site_of_live_server, targets};
use crate::node::Node;
use crate::topology::{self, ACCESS_PORT, SERVERS, Site};
use crate::world::World;

/// Maximum time without a live member, from the last restart or change of a server. It stands above the sum of the
/// time until another controller's member counts are overdue (12 s), and the silence after which that gateway's members
/// are unchecked (10 s).
pub(super) const SERVED_WITHIN: Duration = Duration::from_secs(25);

/// The sites at one moment.
pub(super) struct Sites<'a> {
    pub world: &'a World,
    pub nodes: &'a [Node],
    /// The sites whose switches work, and have a controller in charge.
    pub operational: Vec<Site>,
}

/// A target of new flows that does not answer.
pub(super) struct DeadEnd {
    /// `None` if the switch has no target at all.
    pub target: Option<Ipv4Addr>,
    /// No controller can detect it. The target is a gateway without a controller, and a check from another gateway
    /// either finds a live member there, or is impossible because the group is for UDP.
    pub is_undetectable: bool,
}

/// How many of the flows in a tunnel to another gateway reach a live member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answered {
    None,
    Some,
    All,
}

impl<'a> Sites<'a> {
    /// Finds the operational sites.
    pub fn of(world: &'a World, nodes: &'a [Node]) -> Self {
        let mut operational = Vec::new();
        for (site, node) in nodes.iter().enumerate() {
            let is_in_charge =
                node.read_serving_state(|model| node.owns_gateway(model)) == Some(true) && node.may_write_switch();
            if is_in_charge && world.switch(site).is_healthy() {
                operational.push(site);
            }
        }
        Self { world, nodes, operational }
    }

    /// A text that changes whenever a controller or switch restarts, or a server comes or goes. Violations are
    /// identified by their texts, so with this in it, each such event begins the allowed time anew.
    pub fn describe_restarts(&self) -> String {
        let starts_of = |site: &Site| (self.nodes[*site].process(), self.world.switch(*site).start_number());
        let starts: Vec<_> = self.operational.iter().map(starts_of).collect();
        format!("starts {starts:?}, servers {:?}", self.world.answering_servers.lock())
    }

    /// The operational sites that have the group.
    pub fn operational_with_group(&self) -> impl Iterator<Item = Site> {
        let has_group = |site: &Site| self.nodes[*site].read_serving_state(|model| model.has_groups()) == Some(true);
        self.operational.iter().copied().filter(has_group)
    }

    /// Whether a server answers, and is reachable from a site.
    fn answers(&self, site: Site, server: Ipv4Addr) -> bool {
        site_of_live_server(self.world, server).is_some_and(|home| self.world.net.is_lossless(site, home))
    }

    /// Follows the flows that the switch of `from` tunnels to that of `to`.
    fn answered_through(&self, from: Site, to: Site) -> Answered {
        let members = targets(self.world, to, Arrival::InTunnel);
        let live = members.iter().filter(|member| self.answers(to, **member)).count();
        if live == 0 || !self.world.net.is_lossless(from, to) {
            Answered::None
        } else if live < members.len() {
            Answered::Some
        } else {
            Answered::All
        }
    }

    /// The targets of a site's switch that do not answer all new flows.
    pub fn dead_ends(&self, site: Site) -> Vec<DeadEnd> {
        let targets = targets(self.world, site, Arrival::FromClient);
        if targets.is_empty() {
            return vec![DeadEnd { target: None, is_undetectable: false }];
        }

        let is_udp = self.world.setup().group.is_some_and(|group| group.transport == Transport::Udp);
        let mut dead_ends = Vec::new();
        for target in targets {
            if let Some(other) = self.world.site_of_gateway(target) {
                let answered = self.answered_through(site, other);
                if answered != Answered::All {
                    let is_undetectable = !self.operational.contains(&other) && (answered == Answered::Some || is_udp);
                    dead_ends.push(DeadEnd { target: Some(target), is_undetectable });
                }
            } else if !self.answers(site, target) {
                dead_ends.push(DeadEnd { target: Some(target), is_undetectable: false });
            }
        }
        dead_ends
    }

    /// The sites that drop the group's IPv6 clients, or send clients to a dead end although they could use a live
    /// member.
    pub fn unserved_groups(&self) -> Vec<TemporaryViolation> {
        let mut texts = Vec::new();
        for site in self.operational_with_group() {
            if self.drops_ipv6_clients(site) {
                texts.push(format!("site {site} drops IPv6 clients ({})", self.describe_restarts()));
            }

            let has_checked = self.can_use_checked_member(site);
            let has_unchecked = self.can_use_unchecked_gateway(site);
            for DeadEnd { target, is_undetectable } in self.dead_ends(site) {
                // A checked member must be preferred to any dead end. An unchecked gateway can be preferred only to one
                // that the controller is able to detect.
                if has_checked || (has_unchecked && !is_undetectable) {
                    let restarts = self.describe_restarts();
                    texts.push(format!(
                        "site {site} could use a live member, and sends clients to {target:?} ({restarts})"
                    ));
                }
            }
        }
        texts.into_iter().map(|text| TemporaryViolation::new(text, SERVED_WITHIN)).collect()
    }

    /// Whether a site's controller knows another gateway. That is assumed while the controller is off.
    fn knows(&self, site: Site, other: Site) -> bool {
        self.nodes[site].read_serving_state(|model| model.gateway(topology::gateway(other)).is_some()).unwrap_or(true)
    }

    /// Whether a site can send flows to another one, or is that site.
    fn can_tunnel(&self, site: Site, other: Site) -> bool {
        if other == site {
            return true;
        }
        self.knows(site, other) && self.knows(other, site) && self.world.net.is_lossless(site, other)
    }

    /// Whether the group has an IPv6 address, and a site's switch lacks an entry for that.
    fn drops_ipv6_clients(&self, site: Site) -> bool {
        // The model stores a group's IPv6 address under its IPv4 address, and a run has only one group.
        let ipv4_address = self.nodes[site].read_serving_state(|model| Ipv6View(model).given().keys().next().copied());
        let Some(ipv4_address) = ipv4_address.flatten() else { return false };
        // The switch must also accept the clients that each known gateway tunnels to it.
        (0..self.nodes.len()).any(|from| self.knows(site, from) && !serves_ipv6(self.world, site, ipv4_address, from))
    }

    /// Whether a site can use a live server that joins at an operational gateway, which checks it.
    fn can_use_checked_member(&self, site: Site) -> bool {
        SERVERS.map(topology::address).any(|server| {
            let Some(joins_at) = self.world.uplink(server).map(|uplink| uplink.routed_to) else { return false };
            let is_checked = self.operational_with_group().any(|other| other == joins_at);
            is_checked && self.can_tunnel(site, joins_at) && self.answers(joins_at, *server.ip())
        })
    }

    /// Whether a site can use a gateway whose controller is off, and whose switch has only live members.
    fn can_use_unchecked_gateway(&self, site: Site) -> bool {
        let mut without_controller = (0..self.nodes.len()).filter(|other| self.nodes[*other].store().is_none());
        without_controller
            .any(|other| self.can_tunnel(site, other) && self.answered_through(site, other) == Answered::All)
    }

    /// An endpoint that has got its metalink can use it, unless its gateway has learned of the end of the lease.
    pub fn dead_metalinks(&self, endpoints: &[Endpoint]) -> Vec<TemporaryViolation> {
        let mut violations = Vec::new();
        for &site in &self.operational {
            let Some(endpoint) = endpoints.get(site) else { continue };
            // The path from a site to itself stands for its LAN.
            if endpoint.is_running()
                && self.world.net.is_lossless(site, site)
                && self.is_metalink_broken(site, endpoint)
            {
                let text =
                    format!("the metalink at site {site} carries nothing (starts {:?})", self.nodes[site].process());
                violations.push(TemporaryViolation::new(text, ANSWERED_WITHIN));
            }
        }
        violations
    }

    fn is_metalink_broken(&self, site: Site, endpoint: &Endpoint) -> bool {
        if endpoint.has_metalink() {
            return self.world.switch(site).count_metalinks(ACCESS_PORT, endpoint.mac()) != Some(1);
        }

        // The endpoint must not give up a metalink that its gateway still has.
        let is_known =
            self.nodes[site].read_serving_state(|model| model.metalinks_of(topology::gateway(site)).next().is_some());
        endpoint.has_had_metalink() && is_known == Some(true)
    }
}
