//! The invariant that `dmux status` reports a critical problem exactly if clients fail. The check compares the
//! controllers' findings with what the switches' tables would do to clients:
//!
//! - A protocol must be critical at a site if new clients there do not all reach live routers, and it has had routers
//!   recently. It must not be critical if they all do.
//! - Some site must call the anycast group critical if any switch has a dead end that a controller can detect. None may
//!   if no switch has a dead end. One site is enough, because `dmux status` joins the findings of all.
//!
//! Gateways tunnel the clients of a *protocol* to the *routers* that have registered for it, and spread the flows to an
//! *anycast group's* address over its servers.
//!
//! A *site* is one gateway: a switch with its controller. Only the *operational* ones count, where both work. A switch
//! has a *dead end* if it sends new flows to a server or gateway that does not answer them all, or nowhere.
//!
//! `Checks::during` calls it. A wrong status is allowed for a while, because controllers need time to notice a change.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
use std::time::Duration;

use dmux_controller::model::Destination;
use dmux_wire::ProtocolId;

use super::TemporaryViolation;
use super::answered::tunnels_of_new_clients;
use super::services::{SERVED_WITHIN, Sites};
use crate::router::Router;
use crate::switch::ControllerProcess;
use crate::topology::{self, PROTOCOLS, Site};
use crate::world::World;

/// Interval of the comparisons, which are costly.
const INTERVAL: Duration = Duration::from_secs(1);
/// For this long after a protocol has lost its last router, the status must assume that it still has clients. It is
/// a little less than the hour for which controllers remember that (`PROTOCOL_REMEMBERED_MS`).
const REMEMBERED_FOR: Duration = Duration::from_mins(55);

/// The state between two comparisons.
#[derive(Default)]
pub(super) struct StatusCheck {
    compare_at: Duration,
    /// The result of the last comparison.
    violations: Vec<TemporaryViolation>,
    /// The last time at which a controller's process had routers of a protocol. A restarted one need not remember.
    had_routers: BTreeMap<(ControllerProcess, ProtocolId), Duration>,
}

impl StatusCheck {
    /// The protocols and groups about which the status is wrong.
    pub async fn wrong_reports(&mut self, sites: &Sites<'_>, routers: &[Router]) -> Vec<TemporaryViolation> {
        if sites.world.now() >= self.compare_at {
            self.compare_at = sites.world.now() + INTERVAL;
            self.violations = self.compare(sites, routers).await;
        }
        self.violations.clone()
    }

    async fn compare(&mut self, sites: &Sites<'_>, routers: &[Router]) -> Vec<TemporaryViolation> {
        let mut subjects = Vec::new();
        let mut is_group_critical = false;
        for &site in &sites.operational {
            // These are the texts of the critical problems that this controller would report.
            let causes = sites.nodes[site].critical_causes().await.unwrap_or_default();
            if causes.iter().any(|cause| cause.contains("group")) {
                is_group_critical = true;
            }

            for protocol in PROTOCOLS {
                let must_have_clients = self.note_and_recall_routers(sites, site, protocol);
                let is_served = is_served(sites.world, site, protocol, routers);
                let cause = format!("protocol {protocol} has no live router");
                let is_critical = causes.iter().any(|found| found.split(':').next() == Some(&cause));
                let is_false_alarm = is_critical && is_served;
                let is_missed = !is_critical && !is_served && must_have_clients;
                if is_false_alarm || is_missed {
                    subjects.push(format!("protocol {protocol} at site {site} (served: {is_served})"));
                }
            }
        }

        // A dead end that no controller can detect may be reported or not.
        let dead_ends: Vec<_> = sites.operational_with_group().flat_map(|site| sites.dead_ends(site)).collect();
        let is_false_alarm = is_group_critical && dead_ends.is_empty();
        let is_missed = !is_group_critical && dead_ends.iter().any(|end| !end.is_undetectable);
        if is_false_alarm || is_missed {
            subjects.push(format!("the group (reported as critical: {is_group_critical})"));
        }

        // A violation is identified by its text. With the restarts in it, each of them begins the allowed time anew.
        let texts = subjects
            .into_iter()
            .map(|subject| format!("the status is wrong about {subject}, {}", sites.describe_restarts()));
        texts.map(|text| TemporaryViolation::new(text, SERVED_WITHIN)).collect()
    }

    /// Notes whether a site's controller knows routers of a protocol. Returns whether it has known any recently.
    fn note_and_recall_routers(&mut self, sites: &Sites<'_>, site: Site, protocol: ProtocolId) -> bool {
        let node = &sites.nodes[site];
        let now = sites.world.now();
        let key = (node.process(), protocol);
        if node.read_serving_state(|model| model.gateways_serving(Destination::any(protocol)).next().is_some())
            == Some(true)
        {
            self.had_routers.insert(key, now);
        }
        self.had_routers.get(&key).is_some_and(|at| now < *at + REMEMBERED_FOR)
    }
}

/// Whether a site's switch sends all new clients of a protocol to routers that run and are reachable.
fn is_served(world: &World, site: Site, protocol: ProtocolId, routers: &[Router]) -> bool {
    let is_running =
        |to: SocketAddrV4| (0..routers.len()).any(|n| topology::address(n) == to && routers[n].is_running());
    // One address for each router that gets new clients, or `None` if the switch lacks an entry that it needs.
    let used = tunnels_of_new_clients(world, site, Destination::any(protocol));
    !used.is_empty() && used.into_iter().all(|to| to.is_some_and(|to| is_running(to) && world.reaches(site, to)))
}
