//! Gateways whose switches answer no probes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dmux_wire::GatewayId;

use super::{Contact, REPORT_TIME, RemoteMembers, live_members};
use crate::groups::{Count, MembersByGateway, TCP_PATIENCE};
use crate::model::{GroupAddress, Transport};

/// Time in which a busy gateway restarts, or a paused one resumes. Its servers move meanwhile, but their translated flows go
/// on when it is back. It ends before TCP's retransmission at about 25 s, with which a direct flow continues elsewhere.
pub(super) const RESTART_PATIENCE: Duration = Duration::from_secs(20);

/// A gateway whose switch answers no probes.
#[derive(Debug)]
pub(super) struct Outage {
    since: Duration,
    /// The switch answers again since then. Its reports may take [`REPORT_TIME`] longer.
    ended: Option<Duration>,
    /// It has lasted for [`TCP_PATIENCE`].
    pub(super) is_long: bool,
    /// It has lasted for [`RESTART_PATIENCE`].
    is_no_restart: bool,
    /// The live members of these groups at all other gateways, shortly before it began.
    pub(super) members_beside: BTreeMap<GroupAddress, u32>,
    /// The counts of TCP groups when it began. A gateway that is cut off itself loses all reports.
    pub(super) last_counts: BTreeMap<GroupAddress, Count>,
}

impl Outage {
    /// Whether the gateway answers again, and no connection has to wait for its reports any longer.
    fn is_over(&self, now: Duration) -> bool {
        let Some(ended) = self.ended else { return false };
        self.is_long || now >= ended + REPORT_TIME
    }
}

impl RemoteMembers {
    pub(super) fn follow_outages(
        &mut self,
        now: Duration,
        contacts: &BTreeMap<GatewayId, Contact>,
        unreachable: &BTreeSet<GatewayId>,
    ) {
        for (_, outage) in self.outages.iter_mut().filter(|(gateway, _)| !unreachable.contains(gateway)) {
            outage.ended.get_or_insert(now);
        }
        let ended: Vec<_> = self
            .outages
            .extract_if(.., |gateway, outage| outage.is_over(now) || !contacts.contains_key(gateway))
            .collect();
        for (gateway, outage) in ended {
            self.changed.extend(outage.last_counts.into_keys());
            if outage.is_long {
                self.changed.extend(self.tcp_counts_at(gateway).into_keys());
            }
        }

        for &gateway in unreachable.iter().filter(|gateway| contacts.contains_key(gateway)) {
            match self.outages.get_mut(&gateway) {
                None => {
                    let outage = self.begin_outage(now, gateway);
                    self.outages.insert(gateway, outage);
                }
                Some(outage) if outage.ended.is_some() => {
                    outage.since = now;
                    outage.ended = None;
                    outage.is_no_restart = false;
                }
                Some(outage) if !outage.is_long && now >= outage.since + TCP_PATIENCE => {
                    outage.is_long = true;
                    self.changed.extend(std::mem::take(&mut outage.last_counts).into_keys());
                    self.changed.extend(self.tcp_counts_at(gateway).into_keys());
                }
                Some(outage) if !outage.is_no_restart && now >= outage.since + RESTART_PATIENCE => {
                    outage.is_no_restart = true;
                    self.changed.extend(outage.last_counts.keys());
                }
                Some(_) => {}
            }
        }
    }

    fn begin_outage(&mut self, now: Duration, gateway: GatewayId) -> Outage {
        let last_counts = self.tcp_counts_at(gateway);
        let recent = self.recent_joins.beside(now, gateway);

        let mut members_beside = BTreeMap::new();
        for &group in last_counts.keys() {
            let present = self.members_beside(gateway, group, &self.at(group));
            members_beside.insert(group, present.saturating_sub(recent.get(&group).copied().unwrap_or(0)));
        }
        Outage { since: now, ended: None, is_long: false, is_no_restart: false, members_beside, last_counts }
    }

    /// The live members of a group at all gateways but one. `all` are the counts of the other gateways.
    fn members_beside(&self, gateway: GatewayId, group: GroupAddress, all: &MembersByGateway) -> u32 {
        let others = all.iter().filter(|(at, _)| **at != gateway).map(|(_, count)| live_members(*count));
        others.fold(self.own_members.get(&group).copied().unwrap_or(0), u32::saturating_add)
    }

    /// Whether the servers of a gateway that does not answer have joined at others.
    pub(super) fn have_moved(
        &self,
        gateway: GatewayId,
        outage: &Outage,
        group: GroupAddress,
        all: &MembersByGateway,
    ) -> bool {
        let (Some(last), Some(before)) = (outage.last_counts.get(&group), outage.members_beside.get(&group)) else {
            return false;
        };
        let arrivals = self.members_beside(gateway, group, all).saturating_sub(*before);
        outage.ended.is_none() && outage.is_no_restart && arrivals >= last.total()
    }

    fn tcp_counts_at(&self, gateway: GatewayId) -> BTreeMap<GroupAddress, Count> {
        let mut counts = match self.kept.get(&gateway) {
            Some(kept) => kept.counts.clone(),
            None => self.reported.iter().filter_map(|(group, at)| Some((*group, *at.get(&gateway)?))).collect(),
        };
        counts.retain(|group, _| group.transport == Transport::Tcp);
        counts
    }
}
