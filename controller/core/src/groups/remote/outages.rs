//! Gateways whose switches answer no probes, and how long the TCP connections to their members wait for them.
//!
//! Such a gateway gets no new flows. But it may only be restarting, so it keeps its TCP connections for
//! [`TCP_PATIENCE`], whatever the other gateways report about its members meanwhile. Then its flows become *movable*:
//! other members may take them. That happens already after [`RESTART_PATIENCE`] if its servers have moved, that is if
//! as many members have joined at other gateways since as it had.
//!
//! ```text
//!  no probe is answered          RESTART_PATIENCE                         TCP_PATIENCE
//!  ────────┬─────────────────────────────┬────────────────────────────────────┬──────────▶ time
//!          │ connections wait            │ they wait unless the servers moved │ movable
//! ```
//!
//! `RemoteMembers::set_contacts` advances the outages. A *member* is a backend server of an anycast group, and a
//! group's *locations* are the gateways with members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;

use super::{Contact, REPORT_TIME, RemoteMembers, counts_at, silenced};
use crate::groups::{Count, MembersByGateway, TCP_PATIENCE};
use crate::model::{GroupAddress, Transport};

/// Time in which a busy gateway restarts, or a paused one resumes. Its servers may move meanwhile, but their flows with
/// SNAT can only continue through this gateway, so they wait. A flow with direct server return can continue through
/// another gateway. So the time ends before TCP's retransmission at about 25 s.
pub(super) const RESTART_PATIENCE: Duration = Duration::from_secs(20);

/// A gateway whose switch answers no probes.
#[derive(Debug)]
pub(super) struct Outage {
    since: Duration,
    /// The switch answers again since then. Its reports may take [`REPORT_TIME`] longer.
    ended: Option<Duration>,
    /// It has lasted for [`TCP_PATIENCE`].
    exceeds_tcp_patience: bool,
    /// It has lasted for [`RESTART_PATIENCE`].
    exceeds_restart_patience: bool,
    /// For each group of `last_counts`, the members at all other gateways shortly before the outage began.
    pub(super) members_elsewhere: BTreeMap<GroupAddress, u32>,
    /// The counts of TCP groups when it began. A gateway that is cut off itself loses all reports.
    last_counts: BTreeMap<GroupAddress, Count>,
}

impl Outage {
    /// Whether the gateway answers again, and no connection has to wait for its reports any longer.
    fn is_over(&self, now: Duration) -> bool {
        let Some(ended) = self.ended else { return false };
        self.exceeds_tcp_patience || now >= ended + REPORT_TIME
    }
}

impl RemoteMembers {
    /// Begins, advances and ends the outages. `contacts` has all other gateways, and `unreachable` those that answer no
    /// probes.
    pub(super) fn follow_outages(
        &mut self,
        now: Duration,
        contacts: &BTreeMap<GatewayId, Contact>,
        unreachable: &BTreeSet<GatewayId>,
    ) {
        // The outages of the gateways that answer again end, and are dropped when nothing waits for them.
        for (_, outage) in self.outages.iter_mut().filter(|(gateway, _)| !unreachable.contains(gateway)) {
            outage.ended.get_or_insert(now);
        }
        let ended: Vec<_> = self
            .outages
            .extract_if(.., |gateway, outage| outage.is_over(now) || !contacts.contains_key(gateway))
            .collect();
        for (gateway, outage) in ended {
            self.changed.extend(outage.last_counts.into_keys());
            if outage.exceeds_tcp_patience {
                self.changed.extend(self.tcp_counts_at(gateway).into_keys());
            }
        }

        for &gateway in unreachable.iter().filter(|gateway| contacts.contains_key(gateway)) {
            match self.outages.get_mut(&gateway) {
                None => {
                    let outage = self.begin_outage(now, gateway);
                    self.outages.insert(gateway, outage);
                }
                // The gateway has failed again before its outage was over.
                Some(outage) if outage.ended.is_some() => {
                    outage.since = now;
                    outage.ended = None;
                    outage.exceeds_restart_patience = false;
                }
                Some(outage) if !outage.exceeds_tcp_patience && now >= outage.since + TCP_PATIENCE => {
                    outage.exceeds_tcp_patience = true;
                    self.changed.extend(std::mem::take(&mut outage.last_counts).into_keys());
                    self.changed.extend(self.tcp_counts_at(gateway).into_keys());
                }
                Some(outage) if !outage.exceeds_restart_patience && now >= outage.since + RESTART_PATIENCE => {
                    outage.exceeds_restart_patience = true;
                    self.changed.extend(outage.last_counts.keys());
                }
                Some(_) => {}
            }
        }
    }

    /// Adds the gateways in an outage to a group's locations, and marks those for which flows wait no longer.
    pub(super) fn apply_outages(&self, group: GroupAddress, locations: &mut MembersByGateway) {
        for (&gateway, outage) in &self.outages {
            // If the reports lack the gateway, its members stay as silent ones, which keep their flows.
            if let Some(&last) = outage.last_counts.get(&group) {
                locations.entry(gateway).or_insert(silenced(last));
            }

            let is_given_up = outage.exceeds_tcp_patience || self.have_moved(gateway, outage, group, locations);
            if is_given_up
                && group.transport == Transport::Tcp
                && let Some(count) = locations.get_mut(&gateway)
            {
                *count = count.with_movable_flows(true);
            }
        }
    }

    fn begin_outage(&mut self, now: Duration, gateway: GatewayId) -> Outage {
        let last_counts = self.tcp_counts_at(gateway);
        // Servers may have moved before the probes noticed the failure. They must count as arrivals, too.
        let recent = self.recent_joins.gained_elsewhere(now, gateway);

        let mut members_elsewhere = BTreeMap::new();
        for &group in last_counts.keys() {
            let present = self.members_elsewhere(gateway, group, &self.at(group));
            members_elsewhere.insert(group, present.saturating_sub(recent.get(&group).copied().unwrap_or(0)));
        }
        Outage {
            since: now,
            ended: None,
            exceeds_tcp_patience: false,
            exceeds_restart_patience: false,
            members_elsewhere,
            last_counts,
        }
    }

    /// The members of a group at all gateways but one. `all` are the counts of the other gateways. Silent members are
    /// included, or the end of a drain would look like a server that has moved.
    fn members_elsewhere(&self, gateway: GatewayId, group: GroupAddress, all: &MembersByGateway) -> u32 {
        let others = all.iter().filter(|(at, _)| **at != gateway).map(|(_, count)| count.total());
        others.fold(self.own_members.get(&group).copied().unwrap_or(0), u32::saturating_add)
    }

    /// Whether the servers of a gateway that does not answer have joined at others.
    fn have_moved(&self, gateway: GatewayId, outage: &Outage, group: GroupAddress, all: &MembersByGateway) -> bool {
        let Some(last) = outage.last_counts.get(&group) else { return false };
        let Some(before) = outage.members_elsewhere.get(&group) else { return false };
        let arrivals = self.members_elsewhere(gateway, group, all).saturating_sub(*before);
        outage.ended.is_none() && outage.exceeds_restart_patience && arrivals >= last.total()
    }

    /// A gateway's counts of the TCP groups.
    fn tcp_counts_at(&self, gateway: GatewayId) -> BTreeMap<GroupAddress, Count> {
        let mut counts = match self.kept.get(&gateway) {
            Some(kept) => kept.counts.clone(),
            None => counts_at(&self.reported, gateway).collect(),
        };
        counts.retain(|group, _| group.transport == Transport::Tcp);
        counts
    }
}
