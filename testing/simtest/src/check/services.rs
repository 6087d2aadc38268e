//! The rule of `answered.rs` for groups and metalinks.

use std::net::Ipv4Addr;
use std::time::Duration;

use dmux_controller::internal::Ipv6View;
use dmux_controller::model::Transport;

use super::TemporaryViolation;
use super::answered::ANSWERED_WITHIN;
use crate::endpoint::Endpoint;
use crate::group_paths::{home_of, serves_ipv6, targets};
use crate::node::Node;
use crate::topology::{self, ACCESS_PORT, SERVERS, Site};
use crate::world::World;

/// Maximum time without a live member, from the last restart or change of a server. It stands above the sum of a long
/// poll's timeout (12 s) and the silence after which a gateway's members are unchecked (10 s).
pub(super) const SERVED_WITHIN: Duration = Duration::from_secs(25);

/// The sites at one moment.
pub(super) struct Sites<'a> {
    pub world: &'a World,
    pub nodes: &'a [Node],
    /// Those whose switches work, and are controlled.
    pub operational: Vec<Site>,
}

/// A target of new flows that does not answer.
pub(super) struct DeadEnd {
    pub target: Option<Ipv4Addr>,
    /// No controller can detect it: its gateway has none, and a check from afar finds a live member, or needs a question.
    pub is_hidden: bool,
}

impl<'a> Sites<'a> {
    pub fn of(world: &'a World, nodes: &'a [Node]) -> Self {
        let is_operational = |site: &Site| {
            let (gateway, node) = (topology::gateway(*site), nodes[*site].process().0);
            let owns = nodes[*site].known(|model| {
                model.is_held_by(gateway, node) && model.owner(gateway).is_some_and(|owner| owner.node == node)
            });
            owns == Some(true) && nodes[*site].has_announced() && world.switch(*site).works()
        };
        Self { world, nodes, operational: (0..nodes.len()).filter(is_operational).collect() }
    }

    /// Changes with each restart, and so begins another violation.
    pub fn starts(&self) -> String {
        let starts: Vec<_> = self
            .operational
            .iter()
            .map(|site| (self.nodes[*site].process(), self.world.switch(*site).boot()))
            .collect();
        format!("starts {starts:?}, servers {:?}", self.world.answering.lock())
    }

    /// The operational sites that have the group.
    pub fn with_group(&self) -> impl Iterator<Item = Site> {
        let has_group = |site: &Site| self.nodes[*site].known(|model| model.has_groups()) == Some(true);
        self.operational.iter().copied().filter(has_group)
    }

    fn answers(&self, site: Site, server: Ipv4Addr) -> bool {
        home_of(self.world, server).is_some_and(|home| self.world.net.connects(site, home))
    }

    /// Whether any and whether all of the flows in a tunnel are answered.
    fn through(&self, from: Site, to: Site) -> (bool, bool) {
        let members = targets(self.world, to, true);
        let live =
            members.iter().filter(|member| self.world.net.connects(from, to) && self.answers(to, **member)).count();
        (live > 0, live > 0 && live == members.len())
    }

    pub fn dead_ends(&self, site: Site) -> Vec<DeadEnd> {
        let is_udp = self.world.setup().group.is_some_and(|group| group.transport == Transport::Udp);
        let dead_end = |target| match self.world.site_of(target) {
            Some(other) => {
                let (any, all) = self.through(site, other);
                (!all).then_some(DeadEnd {
                    target: Some(target),
                    is_hidden: !self.operational.contains(&other) && (any || is_udp),
                })
            }
            None => (!self.answers(site, target)).then_some(DeadEnd { target: Some(target), is_hidden: false }),
        };
        let targets = targets(self.world, site, false);
        let nowhere = targets.is_empty().then_some(DeadEnd { target: None, is_hidden: false });
        targets.into_iter().filter_map(dead_end).chain(nowhere).collect()
    }

    pub fn unserved_groups(&self) -> Vec<TemporaryViolation> {
        let mut violations = Vec::new();
        for site in self.with_group() {
            let knows = |site: Site, other| {
                self.nodes[site].known(|model| model.gateway(topology::gateway(other)).is_some()) != Some(false)
            };
            let connects = |other| {
                other == site || knows(site, other) && knows(other, site) && self.world.net.connects(site, other)
            };
            let twin = self.nodes[site].known(|model| Ipv6View(model).given().keys().next().copied()).flatten();
            if twin.is_some_and(|twin| {
                (0..self.nodes.len()).any(|from| knows(site, from) && !serves_ipv6(self.world, site, twin, from))
            }) {
                violations.push((format!("site {} drops IPv6 clients ({})", site + 1, self.starts()), SERVED_WITHIN));
            }
            let has_checked = SERVERS.map(topology::address).any(|server| {
                let at = self.world.port(server).map(|port| port.path);
                self.with_group().any(|other| Some(other) == at && connects(other) && self.answers(other, *server.ip()))
            });
            let has_unchecked = (0..self.nodes.len())
                .any(|other| self.nodes[other].store().is_none() && connects(other) && self.through(site, other).1);

            for DeadEnd { target, .. } in
                self.dead_ends(site).into_iter().filter(|end| has_checked || has_unchecked && !end.is_hidden)
            {
                let text = format!(
                    "site {} could use a live member, and sends clients to {target:?} ({})",
                    site + 1,
                    self.starts()
                );
                violations.push((text, SERVED_WITHIN));
            }
        }
        violations
    }

    /// An endpoint that has got its metalink can use it, unless its gateway has learned of the end of the lease.
    pub fn dead_metalinks(&self, endpoints: &[Endpoint]) -> Vec<TemporaryViolation> {
        let is_dead = |site: &&Site| {
            let Some(endpoint) = endpoints.get(**site).filter(|endpoint| endpoint.is_running()) else { return false };
            let (is_held, was_held) = endpoint.holds();
            let is_known = self.nodes[**site]
                .known(|model| model.metalinks_of(topology::gateway(**site)).next().is_some())
                == Some(true);
            let works = is_held && self.world.switch(**site).metalinks_of(ACCESS_PORT, endpoint.mac()) == Some(1);
            !works && (is_held || was_held && is_known) && self.world.net.connects(**site, **site)
        };
        let text = |site: &Site| {
            format!("the metalink at site {} carries nothing (starts {:?})", site + 1, self.nodes[*site].process())
        };
        self.operational.iter().filter(is_dead).map(|site| (text(site), ANSWERED_WITHIN)).collect()
    }
}
