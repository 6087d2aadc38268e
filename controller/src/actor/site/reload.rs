//! Adoption of a reloaded site configuration, in steps between which the switch forwards all packets.
//!
//! 1. New ports are added to the plan, and new next hops are resolved, while the routes stay.
//! 2. The plan gets the new site, with spare numbers for next hops and access links.
//! 3. When the switch has that plan, they get their final numbers.
//!
//! The *plan* is the set of entries that the switch should have. Its entries refer to next hops and access links (LANs
//! of endpoints) by number, and the new configuration may number them differently. *Spare* numbers are ones that the
//! running configuration does not use, so that old and new entries can be in the switch together. The actor calls
//! `on_file` for step 1, and `tick` in each run of its loop for the others.

use std::sync::Arc;
use std::time::Duration;

use dmux_tables::internal::{Table, TrafficClassTable};
use tokio::sync::oneshot;

use super::next_hops::NextHops;
use crate::actor::access::attachment::EndpointAttachment;
use crate::actor::access::mac_learning::MacLearning;
use crate::actor::context::Context;
use crate::actor::observations::Observations;
use crate::config::{ConfigFile, RoutingConfig};
use crate::internal::plan::{State, TrafficClasses};
use crate::selection::LocalState;
use crate::switch::io::Sizes;

/// Maximum time of the first step, which also waits for the last step of an earlier reload.
const MAX_PREPARATION: Duration = Duration::from_secs(5);

/// The subsystems with state that depends on the site.
pub(crate) struct SiteUsers<'a> {
    pub next_hops: &'a mut NextHops,
    pub observations: &'a mut Observations,
    pub mac_learning: &'a mut MacLearning,
    pub attachment: &'a mut EndpointAttachment,
}

/// A reload in its first step.
#[derive(Debug)]
struct PendingReload {
    file: Arc<ConfigFile>,
    deadline: Duration,
    adopted: oneshot::Sender<()>,
}

/// Adopts reloaded configurations, one at a time.
#[derive(Debug, Default)]
pub(crate) struct SiteReload {
    pending: Option<PendingReload>,
}

impl SiteReload {
    /// Begins the first step. `adopted` receives the end of the second.
    pub fn on_file(
        &mut self,
        cx: &mut Context,
        next_hops: &mut NextHops,
        now: Duration,
        file: Arc<ConfigFile>,
        adopted: oneshot::Sender<()>,
    ) {
        let running = &cx.config.site;
        let is_new = |number| running.ports.iter().all(|port| port.number != number);
        let mut site = running.clone();
        site.ports.extend(file.site.ports.iter().filter(|port| is_new(port.number)).cloned());
        if site != *running {
            cx.replan(|planner, model| planner.replace_site(model, site, planner.local().clone()));
        }
        next_hops.prepare(&file);
        self.pending = Some(PendingReload { file, deadline: now + MAX_PREPARATION, adopted });
    }

    /// Takes the step that is due. Has to follow the reconciler's tick, because the reconciler's state is stale between
    /// a change of the plan and that tick. Returns when to call again.
    pub fn tick(&mut self, cx: &mut Context, users: SiteUsers<'_>, now: Duration) -> Option<Duration> {
        // The third step, once the reconciler has nothing more to write.
        if cx.planner.uses_spare_numbers()
            && matches!(cx.reconciler.status().state, State::Synced | State::Refused | State::Disconnected)
        {
            cx.replan(|planner, model| planner.leave_spare_numbers(model));
            return Some(now);
        }

        // The second step, once the first one is complete or has taken too long.
        let deadline = self.pending.as_ref()?.deadline;
        let is_writing = cx.reconciler.status().state == State::Writing;
        let is_prepared = users.next_hops.is_prepared() && !cx.planner.uses_spare_numbers() && !is_writing;
        if !is_prepared && now < deadline {
            return Some(deadline);
        }
        let PendingReload { file, adopted, .. } = self.pending.take()?;
        adopt(cx, users, &file);
        // The receiver is dropped only when the controller stops.
        let _ = adopted.send(());
        Some(now)
    }
}

/// The second step: plans the new site, and makes the file the current configuration.
fn adopt(cx: &mut Context, users: SiteUsers<'_>, file: &ConfigFile) {
    let SiteUsers { next_hops, observations, mac_learning, attachment } = users;
    next_hops.adopt_prepared(observations);
    if file.site != cx.config.site || observations.next_hops != cx.planner.local().next_hops {
        attachment.endpoints.set_site(&file.site);
        let local = LocalState {
            next_hops: observations.next_hops.clone(),
            stations: Arc::new(mac_learning.set_site(&file.site)),
            ..cx.planner.local().clone()
        };
        cx.replan(|planner, model| planner.replace_site(model, file.site.clone(), local));
        attachment.provisioning.mark_changed();
    }

    let addresses = file.routing.port_addresses.values().map(|own| own.address).collect();
    cx.replan(|planner, model| planner.set_port_addresses(model, addresses));
    if let Some(classes) = traffic_classes(&cx.table_sizes, &file.routing) {
        cx.replan(|planner, model| planner.set_traffic_classes(model, classes));
    }
    cx.config = Arc::new(file.controller.clone());
}

/// The settings for queues and DSCP marks; `None` if the program has no table for them.
pub(crate) fn traffic_classes(sizes: &Sizes, routing: &RoutingConfig) -> Option<TrafficClasses> {
    let classes =
        TrafficClasses { metalink_dscp: routing.metalink_dscp, has_port_rates: !routing.port_rates.is_empty() };
    if sizes.contains_key(&TrafficClassTable::TABLE_ID) { Some(classes) } else { None }
}
