//! `dmux status` is critical exactly if clients fail. It joins the findings of all gateways, and so does this check.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_controller::model::Destination;
use dmux_wire::ProtocolId;

use super::TemporaryViolation;
use super::answered::tunnels;
use super::services::{SERVED_WITHIN, Sites};
use crate::router::Router;
use crate::topology;

const INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a protocol without routers must count as having clients.
const MISSED_FOR: Duration = Duration::from_mins(55);

#[derive(Default)]
pub(super) struct StatusCheck {
    next: Duration,
    violations: Vec<TemporaryViolation>,
    /// The last time at which a controller's process had routers of a protocol.
    had_routers: BTreeMap<((u64, u64), ProtocolId), Duration>,
}

impl StatusCheck {
    pub async fn false_verdicts(&mut self, sites: &Sites<'_>, routers: &[Router]) -> Vec<TemporaryViolation> {
        if sites.world.now() >= self.next {
            self.next = sites.world.now() + INTERVAL;
            self.violations = self.compare(sites, routers).await;
        }
        self.violations.clone()
    }

    async fn compare(&mut self, sites: &Sites<'_>, routers: &[Router]) -> Vec<TemporaryViolation> {
        let Sites { world, nodes, .. } = sites;
        let mut wrong = Vec::new();
        let mut is_group_critical = false;
        for &site in &sites.operational {
            let causes = nodes[site].failing_clients().await.unwrap_or_default();
            is_group_critical |= causes.iter().any(|cause| cause.contains("group"));

            let reaches = |n| world.port(topology::address(n)).is_some_and(|port| world.net.connects(site, port.home));
            let answers = |to| {
                (0..routers.len()).any(|n| Some(topology::address(n)) == to && routers[n].is_running() && reaches(n))
            };
            for protocol in [41, 42].map(ProtocolId) {
                let any = Destination::any(protocol);
                let key = (nodes[site].process(), protocol);
                if nodes[site].known(|model| model.gateways_serving(any).next().is_some()) == Some(true) {
                    self.had_routers.insert(key, world.now());
                }

                let used = tunnels(world, site, any);
                let is_served = !used.is_empty() && used.into_iter().all(answers);
                let has_clients = self.had_routers.get(&key).is_some_and(|at| world.now() < *at + MISSED_FOR);
                let cause = format!("protocol {protocol} has no live router");
                let is_critical = causes.iter().any(|found| found.split(':').next() == Some(&cause));
                if is_critical == is_served && (is_served || has_clients) {
                    wrong.push(format!("protocol {protocol} at site {} (served: {is_served})", site + 1));
                }
            }
        }

        let dead_ends: Vec<_> = sites.with_group().flat_map(|site| sites.dead_ends(site)).collect();
        if if is_group_critical { dead_ends.is_empty() } else { dead_ends.iter().any(|end| !end.is_hidden) } {
            wrong.push(format!("the group (served: {is_group_critical})"));
        }
        wrong
            .into_iter()
            .map(|what| (format!("the status is wrong about {what}, {}", sites.starts()), SERVED_WITHIN))
            .collect()
    }
}
