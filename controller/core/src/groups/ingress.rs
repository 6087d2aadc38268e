//! The ingress proxy: this gateway's knowledge of the other gateways at which each anycast group has members (backend
//! servers). These gateways, with their member counts, are the group's *locations*. The switch sends clients there.
//!
//! Each group has a few *rendezvous proxies*, gateways that collect the member counts of all gateways. This gateway
//! asks every other gateway for the changes in its collection, and [`IngressProxy::at`] merges the answers. A proxy
//! numbers its changes, and begins a new *era* when it may have lost some.
//!
//! After a restart, the locations that the switch still has are *adopted*, so that flows survive until the proxies
//! answer. `Proxies` owns this role, and passes the answers to it.

use std::collections::{BTreeMap, BTreeSet};

use dmux_tables::internal::AnyEntry;
use dmux_wire::GatewayId;

use super::records;
use super::rendezvous::NOWHERE;
use super::rendezvous::{MembersByGateway, MembershipDelta, rendezvous_proxies};
use crate::model::GroupAddress;

/// The reports of one rendezvous proxy.
#[derive(Debug, Clone, Default)]
struct ProxyReport {
    era: u64,
    /// The number of the last change that this gateway has.
    seen: u64,
    groups: BTreeMap<GroupAddress, MembersByGateway>,
    /// Whether its controller answered the last request.
    is_answering: bool,
}

/// This gateway in its role as an ingress proxy.
#[derive(Debug, Clone, Default)]
pub struct IngressProxy {
    /// What each other gateway has answered so far. A gateway that has never answered has no entry.
    reports: BTreeMap<GatewayId, ProxyReport>,
    /// The locations that the switch had when this controller started.
    adopted: BTreeMap<GroupAddress, MembersByGateway>,
    /// The switch had lost its tables, so `adopted` comes from its flows. It lacks the gateways to which none leads.
    is_adopted_incomplete: bool,
    /// Gateways whose switches answer no probes. Nobody reports counts to such a gateway, so if its controller still
    /// answers, its collection may be outdated.
    unreachable: BTreeSet<GatewayId>,
    /// The groups whose locations may have changed since the last [`take_changes`](Self::take_changes).
    changed: BTreeSet<GroupAddress>,
}

impl IngressProxy {
    /// The era and the number of the last change that this gateway has from another one, for the next request to it.
    pub fn seen(&self, by: GatewayId) -> (u64, u64) {
        self.reports.get(&by).map_or((0, 0), |report| (report.era, report.seen))
    }

    /// Handles a gateway's answer; `None` if there are no changes. Returns whether that gateway has begun a new
    /// era, and so may have lost the member counts that this one has reported to it.
    pub fn handle_changes(&mut self, by: GatewayId, delta: Option<MembershipDelta>) -> bool {
        let report = self.reports.entry(by).or_default();
        if !report.is_answering {
            report.is_answering = true;
            self.changed.extend(report.groups.keys().chain(self.adopted.keys()));
        }
        let Some(delta) = delta else { return false };

        let is_new_era = report.era != delta.era;
        report.era = delta.era;
        report.seen = delta.seen;
        let is_complete_list = delta.all;
        if is_complete_list {
            self.changed.extend(report.groups.keys());
            report.groups.clear();
        }
        for (group, locations) in delta.groups {
            self.changed.insert(group);
            if locations.is_empty() {
                report.groups.remove(&group);
            } else {
                report.groups.insert(group, locations);
            }
        }
        is_new_era
    }

    /// Records that a gateway does not answer. Its reports are used only for groups without an answering proxy.
    pub fn silent(&mut self, by: GatewayId) {
        if let Some(report) = self.reports.get_mut(&by)
            && report.is_answering
        {
            report.is_answering = false;
            self.changed.extend(report.groups.keys());
        }
    }

    /// Marks a group's locations as possibly changed, as after a change in this gateway's own collection.
    pub fn mark_changed(&mut self, group: GroupAddress) {
        self.changed.insert(group);
    }

    /// Marks the locations of all groups as possibly changed.
    pub fn mark_all_changed(&mut self) {
        let reported = self.reports.values().flat_map(|report| report.groups.keys());
        self.changed.extend(reported.chain(self.adopted.keys()));
    }

    /// The locations of a group according to a proxy, or `None` if that proxy does not answer.
    pub(super) fn report(&self, by: GatewayId, group: GroupAddress) -> Option<&MembersByGateway> {
        let report = self.reports.get(&by)?;
        if report.is_answering { Some(report.groups.get(&group).unwrap_or(NOWHERE)) } else { None }
    }

    /// Sets the gateways that answer no probes.
    pub(super) fn set_unreachable(&mut self, gateways: BTreeSet<GatewayId>) {
        self.unreachable = gateways;
    }

    /// Drops the reports of removed gateways.
    pub fn retain(&mut self, is_gateway: impl Fn(GatewayId) -> bool) {
        for (_, report) in self.reports.extract_if(.., |gateway, _| !is_gateway(*gateway)) {
            self.changed.extend(report.groups.keys());
        }
    }

    /// Restores the locations from a switch's entries, so that existing flows survive a restart of the controller.
    /// `gateway` finds a gateway by its address.
    pub fn adopt_entries<'a>(
        &mut self,
        held: impl Iterator<Item = &'a AnyEntry>,
        gateway: impl Fn(std::net::Ipv4Addr) -> Option<GatewayId>,
    ) {
        for (group, in_switch) in records::read(held) {
            let locations =
                in_switch.gateways.into_iter().filter_map(|(address, count)| Some((gateway(address)?, count)));
            self.adopted.insert(group, locations.collect());
            self.changed.insert(group);
        }
    }

    /// Notes that the adopted locations are only those of the flows that a restarted switch has kept.
    pub(super) fn mark_adopted_incomplete(&mut self) {
        self.is_adopted_incomplete = true;
    }

    /// The other gateways with members of a group. The group's rendezvous proxies are chosen from `gateways`.
    ///
    /// The last argument is about this gateway: its id, the locations that it has as a rendezvous proxy, and whether it
    /// has run for long enough to have received all reports.
    ///
    /// The result has three sources: the reports of other proxies, the locations that this gateway has collected, and
    /// the adopted ones that no report has replaced yet.
    pub fn at(
        &self,
        group: GroupAddress,
        gateways: impl IntoIterator<Item = GatewayId>,
        (own_id, own_locations, has_started_up): (GatewayId, &MembersByGateway, bool),
    ) -> MembersByGateway {
        let proxies = rendezvous_proxies(group, gateways);
        let has_answering_proxy = proxies.iter().any(|proxy| match self.reports.get(proxy) {
            Some(report) => report.is_answering,
            // This gateway does not ask itself, so it has no report of its own.
            None => *proxy == own_id && has_started_up,
        });

        // Outdated reports are better than none, so they count while no proxy of the group answers.
        let mut locations = MembersByGateway::new();
        for (by, report) in &self.reports {
            let is_current = report.is_answering && !self.unreachable.contains(by);
            if (is_current || !has_answering_proxy)
                && let Some(reported) = report.groups.get(&group)
            {
                merge_into(&mut locations, reported);
            }
        }
        merge_into(&mut locations, own_locations);

        if let Some(adopted) = self.adopted.get(&group) {
            // The rendezvous proxies also list gateways that have failed, which the first probes have yet to detect. So
            // at first only the gateways that the switch already uses count. Without a complete list of those, a failed
            // gateway does less harm than a missing one, whose connections the switch would not find and would reset.
            if !has_started_up && !self.is_adopted_incomplete {
                locations.retain(|gateway, _| adopted.contains_key(gateway));
            }

            // An adopted location stays until a report can replace it. A gateway whose controller is away still serves,
            // but cannot report that.
            let has_proxy_ever_answered = proxies.iter().any(|proxy| self.reports.contains_key(proxy));
            for (&gateway, &count) in adopted {
                // If only this gateway is left as a proxy, it has the counts of each controller that has answered.
                let has_reported_here = has_answering_proxy && self.reports.contains_key(&gateway);
                let is_replaced = has_proxy_ever_answered || has_reported_here;
                if !is_replaced {
                    locations.entry(gateway).or_insert(count);
                }
            }
        }

        locations.remove(&own_id);
        locations
    }

    /// The groups with possibly changed locations since the last call.
    pub fn take_changes(&mut self) -> BTreeSet<GroupAddress> {
        std::mem::take(&mut self.changed)
    }
}

/// Adds the locations that one proxy reports. Of two counts for a gateway, the one with the better members holds.
fn merge_into(locations: &mut MembersByGateway, reported: &MembersByGateway) {
    for (&gateway, &count) in reported {
        let merged = locations.entry(gateway).or_default();
        *merged = merged.merge(count);
    }
}

#[cfg(test)]
mod tests {
    use super::super::Count;
    use super::*;

    const HERE: GatewayId = GatewayId(1);

    fn members(members: u32) -> Count {
        Count { members, backups: 0 }
    }

    #[test]
    fn only_answering_rendezvous_proxies_count() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let [first, second] = [GatewayId(2), GatewayId(3)];
        let all = [HERE, first, second];
        let nothing = MembersByGateway::new();
        let mut proxy = IngressProxy::default();
        let at = |proxy: &IngressProxy, is_told| proxy.at(web, all, (HERE, &nothing, is_told));
        let says = |at: MembersByGateway| Some(MembershipDelta { era: 5, seen: 1, all: true, groups: vec![(web, at)] });

        proxy.adopted.insert(web, [(second, members(1))].into());
        assert_eq!(at(&proxy, false), [(second, members(1))].into(), "no reports yet");
        assert_eq!(at(&proxy, true), [(second, members(1))].into(), "the other controllers are away");
        assert!(proxy.handle_changes(first, says([(HERE, members(2)), (second, members(3))].into())));
        assert_eq!(proxy.take_changes(), [web].into());
        assert_eq!(at(&proxy, false), [(second, members(3))].into());
        assert!(!proxy.handle_changes(first, None));
        assert_eq!((proxy.take_changes(), proxy.seen(first)), ([].into(), (5, 1)));

        proxy.silent(first);
        assert_eq!(proxy.take_changes(), [web].into());
        assert_eq!(at(&proxy, false), [(second, members(3))].into(), "no other proxy answers");
        assert_eq!(at(&proxy, true), nothing);
        proxy.handle_changes(second, says(nothing.clone()));
        assert_eq!(at(&proxy, false), nothing);
        proxy.retain(|gateway| gateway != first);
        assert_eq!(proxy.take_changes(), [web].into());
    }

    #[test]
    fn during_the_start_only_a_complete_list_of_adopted_gateways_excludes_others() {
        let web: GroupAddress = "198.51.100.20:80/tcp".parse().unwrap();
        let [adopted, other] = [GatewayId(2), GatewayId(3)];
        let both: MembersByGateway = [(adopted, members(1)), (other, members(1))].into();
        let has_started_up = false;
        let at = |proxy: &IngressProxy| proxy.at(web, [HERE, adopted, other], (HERE, NOWHERE, has_started_up));

        let mut proxy = IngressProxy::default();
        proxy.adopted.insert(web, [(adopted, members(1))].into());
        let report = MembershipDelta { era: 5, seen: 1, all: true, groups: vec![(web, both.clone())] };
        proxy.handle_changes(adopted, Some(report));
        assert_eq!(at(&proxy), [(adopted, members(1))].into());

        proxy.mark_adopted_incomplete();
        assert_eq!(at(&proxy), both);
    }
}
